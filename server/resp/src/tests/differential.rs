//! A differential test that sends generated requests to both Quorate and Redis, and expects
//! identical reply bytes. It is skipped if `redis-server` (7.x) is not on the `PATH`.
//!
//! The generator avoids requests whose replies differ by design:
//!
//! - random or unordered replies, and TTLs in milliseconds;
//! - `SET` with an expiry time in the past, because Redis counts the expired key;
//! - `MULTI` or `WATCH` inside a transaction, which aborts it as in Valkey.

use super::*;
use crate::commands::lookup;
use quorate::sockets::{Listener, Port};
use quorate_consensus::prng::Prng;
use quorate_support::server::client::encode;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;

/// Number of sequences, unless `QUORATE_SEQUENCES` is set.
const SEQUENCES: u64 = 3_000;
const COMMANDS_PER_SEQUENCE: u64 = 12;
const MARK: &[u8] = b"$9\r\n--marks--\r\n";

/// Redis and Quorate name different limits when an edit would make a string too long.
const THEIR_STRING_LIMIT: &str = "maximum allowed size (proto-max-bulk-len)";
const OUR_STRING_LIMIT: &str = "maximum allowed size (an edit can grow a string to 8388608 bytes. \
                                Split it across several keys)";

pub(super) struct Redis(Child);

impl Drop for Redis {
    fn drop(&mut self) {
        // The process may have ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Redis {
    /// Starts Redis on a free loopback port. `None` if it is not installed.
    pub(super) async fn start() -> Option<(Redis, SocketAddr)> {
        Self::start_in(&std::env::temp_dir()).await
    }

    /// The same with the data in `directory`.
    pub(super) async fn start_in(directory: &std::path::Path) -> Option<(Redis, SocketAddr)> {
        Self::launch("redis-server", directory).await
    }

    /// The same with any compatible server.
    pub(super) async fn launch(
        program: &str,
        directory: &std::path::Path,
    ) -> Option<(Redis, SocketAddr)> {
        let address: SocketAddr = quorate_rig::loopback_addresses(1)[0].parse().expect("valid");
        let child = Command::new(program)
            .args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()])
            .args(["--save", "", "--appendonly", "no", "--dir"])
            .arg(directory)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        let redis = Redis(child);
        let deadline = Instant::now() + DEADLINE;
        while TcpStream::connect(address).await.is_err() {
            assert!(Instant::now() < deadline, "{program} does not answer");
            tokio::task::yield_now().await;
        }
        Some((redis, address))
    }
}

/// Random numbers that are the same in every run.
pub(super) struct Random(pub(super) Prng);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.below(from.len() as u64) as usize]
    }
}

/// Templates: `K` a key, `V` a value, `I` an integer, `F` a float, `W` a small value, `N` a small
/// offset, `E` an option that sets a deadline, `D` a whole command about deadlines.
const GENERAL: &[&str] = &[
    "GET K",
    "STRLEN K",
    "GETRANGE K N N",
    "SUBSTR K N N",
    "MGET K K K",
    "EXISTS K K",
    "TOUCH K",
    "TYPE K",
    "DBSIZE",
    "KEYS K",
    "SCAN 0 MATCH K COUNT 1000",
    "SCAN 0 TYPE hash COUNT 1000",
    "SET K V",
    "SET K V NX",
    "SET K V XX",
    "SET K V GET",
    "SET K V NX GET",
    "SET K V XX GET",
    "SET K V KEEPTTL",
    "SET K V E",
    "SET K V E GET",
    "SET K V XX E",
    "SET K V E KEEPTTL",
    "SET K V NX XX",
    "SET K V FOO",
    "SET K V EX",
    "SET K V EX I",
    "SET K V EX V",
    "SETNX K V",
    "SETEX K 0 V",
    "SETEX K V V",
    "PSETEX K -1 V",
    "GETSET K V",
    "GETEX K",
    "GETEX K E",
    "GETEX K PERSIST",
    "GETEX K PERSIST E",
    "GETEX K EX 0",
    "GETEX K EX 9223372036854775807",
    "GETEX K FOO",
    "MSET K V K V",
    "MSET K V K",
    "MSETNX K V K V",
    "INCR K",
    "DECR K",
    "INCRBY K I",
    "DECRBY K I",
    "INCRBY K V",
    "APPEND K V",
    "SETRANGE K N V",
    "SETRANGE K 99999999999 V",
    "PERSIST K",
    "D",
    "D",
    "D",
    "EXPIRE K 1000 FOO",
    "EXPIRE K 1000 NX XX",
    "EXPIRE K 1000 GT LT",
    "EXPIRE K V",
    "EXPIRE K 9223372036854775807",
    "PEXPIRE K 9223372036854775807",
    "EXPIREAT K 9223372036854775807",
    "PING",
    "PING V",
    "PING V V",
    "ECHO V",
    "SELECT 0",
    "SELECT 1",
    "SELECT 16",
    "SELECT V",
    "foo",
    "foo V K",
    "GET",
    "GET K K",
    "SET K",
    "SCAN x",
    "SCAN 0 COUNT 0",
    "SCAN 0 COUNT 1.5",
    "SCAN 0 FOO V",
    "SCAN 0 MATCH",
    "CLIENT FOO",
    "CLIENT SETNAME K",
    "CLIENT GETNAME",
    "CLIENT SETNAME",
    "WAIT x 0",
    "WAIT 0 -1",
    "CONFIG GET save",
    "CONFIG GET maxmemory-policy",
    "CONFIG SET maxmemory-policy noeviction",
    "CLUSTER INFO",
    "SCRIPT LOAD return(KEYS[1])",
    "EVALSHA c25612b82607a58c0a27b966f5ea53f2556fcb4e 1 K",
    "CONFIG GET",
    "CONFIG FOO",
    "COMMAND GETKEYS MSET K V K V",
    "COMMAND GETKEYS PING",
    "COMMAND FOO",
    "READONLY V",
    "HELLO 9",
    "HELLO V",
    "AUTH V",
    "QUIT-NOT",
    "MULTI",
    "MULTI",
    "EXEC",
    "EXEC",
    "DISCARD",
    "UNWATCH",
    "WATCH",
];
const REMOVING: &[&str] = &[
    "DEL K",
    "DEL K K",
    "UNLINK K",
    "GETDEL K",
    "RENAME K K",
    "RENAMENX K K",
    "EXPIRE K -1",
    "PEXPIREAT K 1",
    "EXPIREAT K -9",
    "GETEX K EXAT 1",
    "FLUSHALL",
    "FLUSHDB ASYNC",
    "FLUSHALL FOO",
    "WATCH K",
    "WATCH K K",
];
/// Templates for sequences with floats.
const FLOATING: &[&str] = &[
    "SET K W",
    "INCRBYFLOAT K F",
    "INCRBYFLOAT K F",
    "INCRBYFLOAT K F",
    "INCRBYFLOAT K W",
    "INCR K",
    "GET K",
    "STRLEN K",
    "MULTI",
    "EXEC",
];
const SMALL_VALUES: &[&str] = &["1", "-2.5", "abc", "", "1e2", "010", "3.5", " 1", "0.0625"];
const KEYS: &[&str] = &["a", "b", "c", "key with space", ""];
const VALUES: &[&str] = &[
    "x",
    "10",
    "-3",
    "",
    "hello world",
    "9223372036854775807",
    "3.5",
    "010",
    "1e2",
    "a\r\nb",
    "\0",
];
const INTEGERS: &[&str] =
    &["1", "-1", "0", "100", "9223372036854775807", "-9223372036854775808", "1.5", "+1", " 1"];
const FLOATS: &[&str] = &["0.5", "-1.25", "3", "1e3", "0", "inf", "-inf", "nan", "abc", "0.125"];
const OFFSETS: &[&str] = &["0", "1", "3", "-1", "-2", "-9", "9", "20"];
/// Templates that set a relative deadline if their argument happens to be valid.
const RELATIVE: &[&str] = &["SET K V EX I", "SET K V EX V", "SETEX K V V", "EXPIRE K V"];

pub(super) struct Generator {
    pub(super) random: Random,
    /// Whether the deadlines of the sequence are absolute or relative. Mixing them would make
    /// replies depend on the clock.
    pub(super) absolute: bool,
    pub(super) floating: bool,
    /// Whether scripts call the commands.
    pub(super) scripted: bool,
}

impl Generator {
    pub(super) fn sequence(&mut self) -> Vec<Vec<String>> {
        let mut is_open = false;
        let is_allowed = |command: &Vec<String>| match command[0].as_str() {
            "MULTI" => !std::mem::replace(&mut is_open, true),
            "WATCH" => !is_open,
            name => {
                is_open &= !matches!(name, "EXEC" | "DISCARD");
                true
            }
        };
        (0..COMMANDS_PER_SEQUENCE).map(|_| self.command()).filter(is_allowed).collect()
    }

    fn command(&mut self) -> Vec<String> {
        let removing = self.random.below(6) == 0;
        let templates = match removing {
            _ if self.floating => FLOATING,
            true => REMOVING,
            false => GENERAL,
        };
        let template = self.random.pick(templates);
        if self.absolute && RELATIVE.contains(&template) {
            return self.command();
        }
        let command: Vec<String> = template.split(' ').flat_map(|word| self.word(word)).collect();
        if !self.scripted {
            return command;
        }
        // Scripts call only commands that name their keys. Lua has no exact integers above 2^53.
        let is_callable = lookup(command[0].as_bytes()).is_some_and(|spec| spec.has_keys());
        if !is_callable
            || command[0] == "WATCH"
            || command.iter().any(|word| word.contains("922337"))
        {
            return self.command();
        }
        let call = ["EVAL", "return redis.pcall(unpack(ARGV))", "0"].map(str::to_owned);
        call.into_iter().chain(command).collect()
    }

    fn word(&mut self, word: &str) -> Vec<String> {
        let random = &mut self.random;
        let one = match word {
            "K" => random.pick(KEYS),
            "V" => random.pick(VALUES),
            "I" => random.pick(INTEGERS),
            "W" => random.pick(SMALL_VALUES),
            "F" => random.pick(FLOATS),
            "N" => random.pick(OFFSETS),
            "E" => {
                let option = match self.absolute {
                    true => random.pick(&["EXAT 9999999999", "PXAT 9999999999999", "exat 0"]),
                    false => random.pick(&["EX 1000", "PX 2000000", "px 0", "Ex -1"]),
                };
                return option.split(' ').map(str::to_owned).collect();
            }
            "D" => return self.deadline(),
            other => other,
        };
        vec![one.to_owned()]
    }

    /// A command of the `EXPIRE` or `TTL` family.
    fn deadline(&mut self) -> Vec<String> {
        let random = &mut self.random;
        let key = random.pick(KEYS).to_owned();
        let text = match self.absolute {
            true => random.pick(&[
                "EXPIREAT @ 9999999999",
                "PEXPIREAT @ 9999999999500",
                "EXPIREAT @ 9999999990 LT",
                "EXPIREAT @ 9999999995 GT",
                "EXPIREAT @ 9999999995 NX",
                "EXPIREAT @ 9999999995 XX",
                "EXPIRETIME @",
                "PEXPIRETIME @",
            ]),
            false => random.pick(&[
                "EXPIRE @ 1000",
                "PEXPIRE @ 3000000",
                "EXPIRE @ 500 LT",
                "EXPIRE @ 1000 NX",
                "EXPIRE @ 1000 XX",
                "TTL @",
                "TTL @",
            ]),
        };
        text.split(' ')
            .map(|word| if word == "@" { key.clone() } else { word.to_owned() })
            .collect()
    }
}

/// Sends the requests and reads up to a marker. We send `DISCARD` first, because an open
/// transaction would queue the marker.
pub(super) async fn ask(stream: &mut TcpStream, requests: &[u8]) -> Vec<u8> {
    stream.write_all(requests).await.expect("open");
    stream.write_all(b"DISCARD\r\n*2\r\n$4\r\nECHO\r\n$9\r\n--marks--\r\n").await.expect("open");
    let mut got = Vec::new();
    while !got.ends_with(MARK) {
        let read = timeout(DEADLINE, stream.read_buf(&mut got)).await;
        let shown = String::from_utf8_lossy(&got);
        assert_ne!(read.expect("in time").expect("readable"), 0, "closed after {shown}");
    }
    got
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "very slow"]
async fn long_replies_to_generated_requests_match_redis() {
    let Some((_redis, redis_address)) = Redis::start().await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    let backend = Single::new(0);
    let listener = Listener::open("127.0.0.1:0", Port::Clients).expect("loopback");
    let address = listener.local_addr().expect("bound");
    let settings = Arc::new(Settings::default());
    let never = std::future::pending();
    tokio::spawn(serve(
        entrance(listener, &Settings::default()),
        backend.clone(),
        settings,
        Arc::default(),
        never,
    ));

    let (mut theirs, mut ours) = connect(redis_address, address).await;
    let sequences = std::env::var("QUORATE_SEQUENCES")
        .map_or(SEQUENCES, |text| text.parse().expect("QUORATE_SEQUENCES is a number"));
    for seed in 0..sequences {
        if seed == sequences / 2 {
            (theirs, ours) = connect(redis_address, address).await;
            let hello = b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n";
            ask(&mut theirs, hello).await;
            ask(&mut ours, hello).await;
        }

        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
        backend.set_time(now.as_millis() as u64);

        let absolute = seed % 2 == 0;
        let random = Random(Prng::new(seed));
        let floating = seed % 8 == 7;
        let scripted = seed % 8 == 5;
        let mut generator = Generator { random, absolute, floating, scripted };
        let commands = generator.sequence();
        let requests: Vec<u8> = commands.iter().flat_map(|command| encode(command)).collect();
        let expected = ask(&mut theirs, &requests).await;
        let got = ask(&mut ours, &requests).await;
        assert_eq!(
            String::from_utf8_lossy(&got),
            String::from_utf8_lossy(&expected).replace(THEIR_STRING_LIMIT, OUR_STRING_LIMIT),
            "ours (left) and Redis' (right) on {commands:?} (sequence {seed})"
        );

        // Reset both servers.
        let clean = b"UNWATCH\r\nFLUSHALL\r\nCLIENT SETNAME \"\"\r\n";
        ask(&mut theirs, clean).await;
        ask(&mut ours, clean).await;
    }
}

pub(super) async fn connect(theirs: SocketAddr, ours: SocketAddr) -> (TcpStream, TcpStream) {
    let connect = |address| async move { TcpStream::connect(address).await.expect("accepts") };
    (connect(theirs).await, connect(ours).await)
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn the_commands_of_the_store_have_the_arities_and_categories_of_redis() {
    let Some((_redis, address)) = Redis::start().await else {
        quorate_support::skip("redis-server is not installed");
        return;
    };
    let mut redis = TcpStream::connect(address).await.expect("accepts");
    // Redis 7.0 lacks the first two, and has categories only for the subcommands of the others.
    let others = ["delex", "delifeq", "memory", "xgroup", "xinfo"];
    for operation in quorate_store::OPERATIONS.iter().filter(|it| !others.contains(&it.name)) {
        let reply =
            ask(&mut redis, format!("COMMAND INFO {}\r\n", operation.name).as_bytes()).await;
        let reply = String::from_utf8(reply).expect("text");
        let arity = reply.lines().find_map(|line| line.strip_prefix(':')?.parse().ok());
        let categories = reply.lines().filter_map(|line| line.strip_prefix("+@"));
        let categories = categories.filter_map(quorate_store::category::named).sum::<u32>();
        assert_eq!(
            (arity, categories),
            (Some(operation.arity), operation.categories),
            "{operation:?}"
        );
        assert_eq!(reply.contains("+denyoom"), operation.adds_data, "{operation:?}");
    }
}
