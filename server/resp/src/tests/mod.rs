//! Tests that run the front end against an in-process store.

mod absences;
mod collections;
mod commands;
mod connection;
mod databases;
mod differential;
mod exchange;
mod limits;
mod operators;
mod pipelines;
mod random_scripts;
mod script_batches;
mod scripts;
mod subscriptions;
mod users;

use crate::pubsub::{self, Broker, Publisher};
use crate::*;
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use quorate::front_end::Absences;
use quorate::sockets::{ClientThreads, Entrance, EventLoops, Listener};
use quorate_store::{Limits, Store, frame};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum time to wait for expected bytes.
const DEADLINE: Duration = Duration::from_secs(100);

/// The arguments that make this test binary act as a script worker.
///
/// With several threads, the test harness prints a warning about any test that has run for a
/// minute. The sandboxed process is not allowed to write, so the harness would then kill it,
/// possibly in the middle of a script.
const WORKER: &[&str] = &["--ignored", "--test-threads=1", "--exact", "tests::worker"];

#[test]
#[ignore = "the child process of the tests with scripts"]
fn worker() {
    // Fails if it was not started by a test.
    let _ = crate::scripts::serve_scripts();
}

/// A store with a clock that the test controls, and counters of calls.
#[derive(Clone)]
pub(super) struct Single(Arc<Inner>);

struct Inner {
    store: Mutex<Store>,
    publisher: Publisher,
    broker: Arc<Broker>,
    now_ms: AtomicU64,
    runner: Mutex<crate::scripts::Runner>,
    writes: AtomicUsize,
    reads: AtomicUsize,
    stale_reads: AtomicUsize,
    freshness: Mutex<Vec<Freshness>>,
    /// Reads wait for these locks, before and after they are executed.
    before_reads: tokio::sync::Mutex<()>,
    after_reads: tokio::sync::Mutex<()>,
    /// How long a write stays in flight, so that several writes can overlap.
    write_delay_ms: AtomicU64,
    /// Number of commands that one call answers. The replies to others are empty.
    replies_max: AtomicUsize,
    /// The error of the next calls.
    failure: Mutex<Option<SubmitError>>,
    absences: Mutex<Absences>,
    application_version: Mutex<u32>,
    max_command_bytes: AtomicUsize,
}

impl Single {
    pub(super) fn new(now_ms: u64) -> Single {
        let (publisher, dispatcher) = pubsub::new(Default::default());
        tokio::spawn(dispatcher.run());
        Single(Arc::new(Inner {
            store: Mutex::new(Store::new(Limits::default())),
            runner: Mutex::new(crate::scripts::Runner::new(
                &Settings::default(),
                publisher.broker(),
                WORKER,
            )),
            broker: publisher.broker(),
            publisher,
            now_ms: AtomicU64::new(now_ms),
            writes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            stale_reads: AtomicUsize::new(0),
            freshness: Mutex::default(),
            before_reads: tokio::sync::Mutex::default(),
            after_reads: tokio::sync::Mutex::default(),
            write_delay_ms: AtomicU64::new(0),
            replies_max: AtomicUsize::new(usize::MAX),
            failure: Mutex::new(None),
            absences: Mutex::default(),
            application_version: Mutex::new(quorate_store::VERSION),
            max_command_bytes: AtomicUsize::new(SizeLimits::default().max_command_bytes),
        }))
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.0.store.lock()
    }

    pub(super) fn set_time(&self, now_ms: u64) {
        self.0.now_ms.store(now_ms, Ordering::SeqCst);
        self.0.publisher.observe(&mut self.store(), |store| store.advance(now_ms));
    }

    fn limit_replies(&self, replies_max: usize) {
        self.0.replies_max.store(replies_max, Ordering::SeqCst);
    }

    fn limit_commands(&self, bytes: usize) {
        self.0.max_command_bytes.store(bytes, Ordering::SeqCst);
    }

    fn fail_with(&self, failure: Option<SubmitError>) {
        *self.0.failure.lock() = failure;
    }

    /// The numbers of writes and reads since the last call.
    fn take_calls(&self) -> (usize, usize) {
        let take = |counter: &AtomicUsize| counter.swap(0, Ordering::SeqCst);
        (take(&self.0.writes), take(&self.0.reads))
    }

    /// Waits until this number of reads has begun since the last call.
    async fn expect_reads(&self, count: usize) {
        let begun = async {
            while self.0.reads.load(Ordering::SeqCst) < count {
                tokio::task::yield_now().await;
            }
        };
        timeout(DEADLINE, begun).await.expect("in time");
        assert_eq!(self.take_calls().1, count);
    }

    fn run(
        &self,
        count: usize,
        commands: &[u8],
        mut run: impl FnMut(&mut Store, u64, &[u8], &mut BytesMut),
    ) -> Result<Bytes, SubmitError> {
        if let Some(failure) = self.0.failure.lock().clone() {
            return Err(failure);
        }
        self.store().set_version(*self.0.application_version.lock());
        let mut replies = BytesMut::new();
        let mut rest = commands;
        let mut found = 0;
        while let Some(command) = frame::take_bytes(&mut rest) {
            let now = self.0.now_ms.load(Ordering::SeqCst);
            if found < self.0.replies_max.load(Ordering::SeqCst) {
                frame::put_framed(&mut replies, |out| run(&mut self.store(), now, command, out));
            }
            found += 1;
        }
        assert!(rest.is_empty());
        assert_eq!(found, count, "the count of a batch is the number of its frames");
        Ok(replies.freeze())
    }
}

impl Backend for Single {
    fn size_limits(&self) -> SizeLimits {
        let max_command_bytes = self.0.max_command_bytes.load(Ordering::SeqCst);
        SizeLimits { max_command_bytes, ..SizeLimits::default() }
    }

    async fn write(&self, count: usize, commands: Commands) -> Result<Bytes, SubmitError> {
        self.0.writes.fetch_add(1, Ordering::SeqCst);
        if let delay_ms @ 1.. = self.0.write_delay_ms.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        self.run(count, &commands, |store, now, command, out| {
            let mut runner = self.0.runner.lock();
            quorate_store::Interpreter::begin_batch(
                &mut *runner,
                *self.0.application_version.lock(),
            );
            let effects = store.resolve(now, &[command], 8 << 20, &mut *runner).pop().flatten();
            let command = effects.as_deref().unwrap_or(command);
            self.0.publisher.observe(store, |store| store.apply(now, command, out));
        })
    }

    async fn read(
        &self,
        count: usize,
        queries: &[u8],
        freshness: Freshness,
    ) -> Result<Bytes, SubmitError> {
        self.0.reads.fetch_add(1, Ordering::SeqCst);
        self.0.freshness.lock().push(freshness);
        self.0.stale_reads.fetch_add(usize::from(freshness == Freshness::Stale), Ordering::SeqCst);
        drop(self.0.before_reads.lock().await);
        let replies = self.run(count, queries, |store, now, query, out| {
            if quorate_store::is_trial(query) {
                let mut runner = self.0.runner.lock();
                quorate_store::Interpreter::begin_batch(&mut *runner, self.application_version());
                store.run_trial(now, query, &mut *runner, out);
            } else if !self.0.broker.query(query, out) {
                store.query(now, query, out);
            }
        });
        drop(self.0.after_reads.lock().await);
        replies
    }

    fn application_version(&self) -> u32 {
        *self.0.application_version.lock()
    }

    fn broker(&self) -> &Arc<Broker> {
        &self.0.broker
    }

    fn applied_slot(&self) -> u64 {
        17
    }
}

impl Outages for Single {
    fn is_unavailable(&self) -> bool {
        matches!(*self.0.failure.lock(), Some(SubmitError::Unavailable))
    }

    fn absences(&self) -> Absences {
        *self.0.absences.lock()
    }

    fn outage_timeout(&self) -> Duration {
        Duration::from_secs(2)
    }
}

impl Administration for Single {
    fn status_json(&self) -> String {
        "{\"role\":\"leader\"}".to_owned()
    }
}

impl Introspection for Single {
    fn info(&self) -> String {
        "# Replication\r\nrole:master\r\n".to_owned()
    }

    fn time_limit(&self) -> Duration {
        self.store().time_limit()
    }
}

/// A client on one end of a pipe, a connection on the other.
pub(super) struct Client {
    pub(super) stream: DuplexStream,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
    stop: watch::Sender<bool>,
}

impl Client {
    pub(super) fn connect(backend: &Single) -> Client {
        Client::connect_with(backend, Settings::default(), 1 << 20)
    }

    fn connect_with(backend: &Single, settings: Settings, pipe_bytes: usize) -> Client {
        let session = RedisSession::new(1, None, Arc::default(), Arc::new(settings));
        Client::connect_as(backend, session, pipe_bytes)
    }

    fn connect_as(backend: &Single, session: RedisSession, pipe_bytes: usize) -> Client {
        let runner =
            crate::scripts::Runner::new(&session.settings, Arc::clone(&backend.0.broker), WORKER);
        *backend.0.runner.lock() = runner;
        let (stream, server) = tokio::io::duplex(pipe_bytes);
        let (stop, stopped) = watch::channel(false);
        let connection = Connection::new(server, backend.clone(), session, stopped);
        Client { stream, task: tokio::spawn(connection.serve()), stop }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        let sent = timeout(DEADLINE, self.stream.write_all(bytes)).await;
        sent.expect("in time").expect("the connection is open");
    }

    /// Reads as many bytes as expected and compares them.
    #[track_caller]
    fn expect(&mut self, expected: &str) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            let mut got = vec![0; expected.len()];
            let mut filled = 0;
            while filled < got.len() {
                match timeout(DEADLINE, self.stream.read(&mut got[filled..])).await {
                    Ok(Ok(0)) | Err(_) => break,
                    Ok(read) => filled += read.expect("the connection is open"),
                }
            }
            let got = String::from_utf8_lossy(&got[..filled]);
            assert_eq!(got, expected, "at {caller}");
        }
    }

    /// Sends one inline command and compares its reply.
    #[track_caller]
    fn check(&mut self, command: &str, expected: &str) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let line = format!("{command}\r\n");
        let expected = expected.to_owned();
        async move {
            self.send(line.as_bytes()).await;
            // If the marker comes right after the reply, no extra reply was sent.
            self.send(b"ECHO mark\r\n").await;
            let mut got = Vec::new();
            let mark = b"$4\r\nmark\r\n";
            while !got.ends_with(mark) {
                let read = timeout(DEADLINE, self.stream.read_buf(&mut got)).await;
                assert_ne!(read.expect("in time").expect("open"), 0, "closed after {line:?}");
            }
            let got = String::from_utf8_lossy(&got[..got.len() - mark.len()]).into_owned();
            assert_eq!(got, expected, "{line:?} at {caller}");
        }
    }

    /// Waits until the connection closes. Returns the remaining output.
    async fn read_to_end(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let read = timeout(DEADLINE, self.stream.read_to_end(&mut rest)).await;
        read.expect("closed in time").expect("readable");
        rest
    }

    /// The result of the connection's task.
    async fn ended(self) -> std::io::Result<()> {
        timeout(DEADLINE, self.task).await.expect("ends in time").expect("does not panic")
    }
}

/// Serves `listener` as the server does, with two event loops.
fn entrance(listener: Listener, settings: &Settings) -> Entrance {
    let loops = EventLoops::start(ClientThreads::choose(2), false, Duration::ZERO);
    Entrance::new(listener, settings.limits()).with_loops(loops.expect("threads start").into())
}
