//! Fuzzes the Redis protocol, both in the request parser alone and over whole client connections.

use crate::Input;
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use quorate_resp::pubsub::{self, Broker, Publisher};
use quorate_resp::wire::parser::{Parser, ParserLimits};
use quorate_resp::{
    Administration, Backend, Commands, Connection, Freshness, Introspection, Outages, RedisSession,
    Settings, Statistics, SubmitError,
};
use quorate_store::{Limits, Store, frame};
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

const LIMITS: ParserLimits = ParserLimits { max_bulk_bytes: 4096, max_request_bytes: 8192 };
const STORE_LIMITS: Limits = Limits { max_value_bytes: 64 << 10, max_reply_bytes: 64 << 10 };
const PIPE_BYTES: usize = 1 << 20;

/// Parses a stream of requests in one piece and in several. Both must return the same requests and
/// the same error. The first two bytes select the lengths of the pieces.
pub fn resp_parser(data: &[u8]) {
    let mut input = Input::new(data);
    let first = 1 + usize::from(input.u8());
    let second = 1 + usize::from(input.u8() % 16);
    let bytes = input.rest();
    let whole = parse(bytes, &[usize::MAX]);
    assert_eq!(whole, parse(bytes, &[first, second]), "the result depends on packet boundaries");
}

type Requests = Vec<Vec<Vec<u8>>>;

fn parse(bytes: &[u8], lengths: &[usize]) -> (Requests, Option<String>) {
    let mut parser = Parser::new(LIMITS);
    let mut start = 0;
    let mut end = 0;
    let mut requests = Vec::new();
    let mut lengths = lengths.iter().cycle();
    loop {
        match parser.next(&bytes[start..end]) {
            Err(violation) => return (requests, Some(violation.to_string())),
            Ok(Some(length)) => {
                assert!(length > 0 && length <= end - start, "a request has an invalid length");
                let args = parser.args(&bytes[start..end]);
                assert!(args.total_bytes() <= length);
                requests.push(args.iter().map(<[u8]>::to_vec).collect());
                start += length;
            }
            Ok(None) if end == bytes.len() => return (requests, None),
            Ok(None) => {
                let more = lengths.next().copied().unwrap_or(usize::MAX);
                end = end.saturating_add(more).min(bytes.len());
            }
        }
    }
}

/// Store without replication.
#[derive(Clone, Debug)]
struct Single {
    store: Arc<Mutex<Store>>,
    publisher: Arc<Publisher>,
    broker: Arc<Broker>,
}

impl Single {
    fn run(
        &self,
        (count, commands): (usize, &[u8]),
        run: impl Fn(&mut Store, &[u8], &mut BytesMut),
    ) -> Result<Bytes, SubmitError> {
        let mut store: MutexGuard<'_, Store> = self.store.lock();
        let mut rest = commands;
        let mut replies = BytesMut::new();
        let mut found = 0;
        while let Some(command) = frame::take_bytes(&mut rest) {
            frame::put_framed(&mut replies, |out| run(&mut store, command, out));
            found += 1;
        }

        assert!(rest.is_empty() && found == count, "the batch's count is wrong");
        Ok(replies.freeze())
    }
}

impl Backend for Single {
    fn size_limits(&self) -> quorate_resp::SizeLimits {
        let ParserLimits { max_bulk_bytes, max_request_bytes } = LIMITS;
        quorate_resp::SizeLimits {
            max_bulk_bytes,
            max_request_bytes,
            max_command_bytes: 4096,
            ..Default::default()
        }
    }

    async fn write(&self, count: usize, commands: Commands) -> Result<Bytes, SubmitError> {
        self.run((count, &commands), |store, command, out| {
            let now = store.time_ms() + 1;
            // Behave like a leader without an interpreter: an unresolved script is sent again.
            let resolved = store.resolve(now, &[command], 8 << 20, &mut ());
            let command = resolved.first().and_then(Option::as_deref).unwrap_or(command);
            self.publisher.observe(store, |store| store.apply(now, command, out));
        })
    }

    async fn read(&self, count: usize, queries: &[u8], _: Freshness) -> Result<Bytes, SubmitError> {
        self.run((count, queries), |store, query, out| {
            if quorate_store::is_trial(query) {
                store.run_trial(0, query, &mut (), out);
            } else if !self.broker.query(query, out) {
                store.query(0, query, out);
            }
        })
    }

    fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    fn applied_slot(&self) -> u64 {
        0
    }
}

impl Outages for Single {}

impl Administration for Single {
    fn status_json(&self) -> String {
        "{}".to_owned()
    }
}

impl Introspection for Single {
    fn info(&self) -> String {
        "# Replication\r\nrole:master\r\n".to_owned()
    }

    fn time_limit(&self) -> Duration {
        Duration::ZERO
    }
}

thread_local! {
    static RUNTIME: OnceCell<Runtime> = const { OnceCell::new() };
}

/// Sends the input over a connection in pieces, then closes it. The connection must terminate, and
/// every reply must be well-formed. The first two bytes select the length of the pieces.
pub fn resp_session(data: &[u8]) {
    let mut input = Input::new(data);
    let piece_bytes = 1 + input.below(4096);
    let bytes = input.rest();

    let output = RUNTIME.with(|runtime| {
        let runtime = runtime.get_or_init(|| {
            let built = Builder::new_current_thread().enable_time().build();
            built.expect("the runtime starts")
        });
        runtime.block_on(run_connection(bytes, piece_bytes))
    });

    let mut rest = &output[..];
    while !rest.is_empty() {
        let from = rest;
        assert!(take_reply(&mut rest, 0).is_some(), "not a reply: {}", from.escape_ascii());
    }
}

async fn run_connection(bytes: &[u8], piece_bytes: usize) -> Vec<u8> {
    let settings = Settings {
        max_batch_commands: 16,
        max_batch_bytes: 2048,
        write_timeout: Duration::from_secs(30),
        ..Settings::default()
    };

    let (publisher, dispatcher) = pubsub::new(Default::default());
    tokio::spawn(dispatcher.run());
    let store = Arc::new(Mutex::new(Store::new(STORE_LIMITS)));
    let broker = publisher.broker();
    let backend = Single { store, publisher: Arc::new(publisher), broker };
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    let session = RedisSession::new(1, None, Arc::new(Statistics::default()), Arc::new(settings));
    let (_stop, stopped) = watch::channel(false);
    let connection = Connection::new(server, backend, session, stopped);

    let (mut replies, mut requests) = tokio::io::split(client);
    let send = async {
        for piece in bytes.chunks(piece_bytes) {
            if requests.write_all(piece).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        // The server may have closed the connection already.
        let _ = requests.shutdown().await;
    };

    let mut output = Vec::new();
    let receive = replies.read_to_end(&mut output);
    let (_, _, received) = tokio::join!(connection.serve(), send, receive);
    received.expect("an in-memory pipe does not fail");
    output
}

/// Consumes one RESP2 or RESP3 reply. `None` if it is incomplete or malformed.
fn take_reply(input: &mut &[u8], depth: u32) -> Option<()> {
    let (&kind, rest) = input.split_first()?;
    let end = rest.windows(2).position(|pair| pair == b"\r\n")?;
    let line = &rest[..end];
    let rest = &rest[end + 2..];
    *input = rest;

    let number = || std::str::from_utf8(line).ok()?.parse::<i64>().ok();
    match kind {
        b'+' | b'-' => (!line.contains(&b'\n') && !line.contains(&b'\r')).then_some(()),
        b':' => number().map(drop),
        b'_' => line.is_empty().then_some(()),
        b'#' => (line == b"t" || line == b"f").then_some(()),
        b',' | b'(' => (!line.is_empty()).then_some(()),
        b'$' | b'=' | b'!' => {
            let Ok(length) = usize::try_from(number()?) else {
                return (line == b"-1").then_some(());
            };
            let rest = rest.get(length..)?.strip_prefix(b"\r\n")?;
            *input = rest;
            Some(())
        }
        b'*' | b'%' | b'~' | b'>' if depth < 8 => {
            let Ok(count) = usize::try_from(number()?) else {
                return (line == b"-1").then_some(());
            };
            let elements = if kind == b'%' { 2 * count } else { count };
            (0..elements).try_for_each(|_| take_reply(input, depth + 1))
        }
        _ => None,
    }
}

/// Requests of every kind, as arrays and inline.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let lines = include_str!("../requests.txt");
    let arrays: Vec<Vec<u8>> = lines.lines().map(array).collect();
    let mut seeds: Vec<Vec<u8>> =
        arrays.chunks(6).map(|some| [&b"\x09\x03"[..], &some.concat()].concat()).collect();
    seeds.push([b"\xff\x0f", lines.replace('\n', "\r\n").as_bytes()].concat());
    seeds.push([&b"\xff\x07"[..], &arrays.concat()].concat());
    seeds.push(
        b"\x02\x01set a \"x\\x41\\n\" ex 'it\\'s'\r\n*-1\r\n*0\r\n\r\n*1\r\n$-1\r\n".to_vec(),
    );
    seeds
}

fn array(line: &str) -> Vec<u8> {
    let words: Vec<&str> = line.split_whitespace().collect();
    quorate_support::server::client::encode(&words)
}
