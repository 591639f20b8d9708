//! The load generator. All clients share one thread, because they share the cores with the servers.

use crate::machine::{cpu_seconds, settle};
use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;

/// Time before the measurement starts.
const WARM_UP: Duration = Duration::from_millis(300);
/// Time by which clients may exceed the duration of their load.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum wait for the background work that a load leaves behind.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Keys are those of redis-benchmark: a prefix and digits.
const PREFIX: &str = "key:";
const DIGITS: usize = 12;

/// The key with a number.
pub(crate) fn key(number: u64) -> String {
    format!("{PREFIX}{number:0DIGITS$}")
}

/// The receiver of a load.
pub(crate) struct Server {
    pub(crate) address: String,
    /// The processes whose CPU time counts.
    pub(crate) processes: Vec<u32>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Set,
    /// `SET` and `WAIT 1` in one packet: synchronous replication in Redis.
    SetAndWait,
    Get,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    /// Random ones of this number of keys, until the time is over.
    Random(u64),
    /// Each of them once.
    Each(u64),
}

/// A closed loop: each connection sends a pipeline, waits for all replies, and sends the next.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) operation: Operation,
    pub(crate) connections: usize,
    pub(crate) depth: usize,
    pub(crate) keys: Keys,
    pub(crate) value_bytes: usize,
    /// Duration of the measurement, without the warm-up.
    pub(crate) time: Duration,
}

pub(crate) struct LoadResult {
    /// Start of the measurement, after the warm-up.
    from: Instant,
    time: Duration,
    /// Commands with a reply, warm-up included: the base of the CPU time per command.
    total: u64,
    /// Commands with a reply during the measurement.
    measured: u64,
    /// Nanoseconds from the first byte of a pipeline to its last reply.
    latency: Histogram<u64>,
    cpu_seconds: f64,
}

impl LoadResult {
    /// Commands per second.
    pub(crate) fn rate(&self) -> f64 {
        self.measured as f64 / self.time.as_secs_f64()
    }

    pub(crate) fn latency_us(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1e3
    }

    /// CPU time of the servers per command.
    pub(crate) fn cpu_us(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.total as f64
    }
}

/// The result that all clients of a load write to.
#[derive(Clone)]
pub(crate) struct Recorder(Rc<RefCell<LoadResult>>);

impl Recorder {
    fn start(time: Duration) -> Result<Self> {
        let latency = Histogram::new_with_max(TIMEOUT.as_nanos() as u64, 3)?;
        let from = Instant::now() + WARM_UP;
        let result = LoadResult { from, time, total: 0, measured: 0, latency, cpu_seconds: 0.0 };
        Ok(Self(Rc::new(RefCell::new(result))))
    }

    /// Records replies that have just arrived. Returns whether the measurement continues.
    pub(crate) fn record(&self, sent: Instant, commands: usize) -> bool {
        let (mut result, now) = (self.0.borrow_mut(), Instant::now());
        let continues = now < result.from + result.time;
        result.total += commands as u64;
        if now >= result.from {
            result.measured += if continues { commands as u64 } else { 0 };
            result.latency.saturating_record((now - sent).as_nanos() as u64);
        }
        continues
    }
}

impl Load {
    /// Runs the load with the Redis protocol.
    pub(crate) fn run(&self, server: &Server) -> Result<LoadResult> {
        let handshake = async |stream| Ok(stream);
        self.run_with(server, handshake, |stream, number, recorder| {
            Client::new(*self, stream, number).run(recorder)
        })
    }

    /// Runs one `client` for each numbered connection. The handshakes are not measured.
    pub(crate) fn run_with<C, F: Future<Output = Result<()>> + 'static>(
        &self,
        server: &Server,
        handshake: impl AsyncFn(TcpStream) -> Result<C>,
        client: impl Fn(C, u64, Recorder) -> F,
    ) -> Result<LoadResult> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let streams = runtime.block_on(self.connect(&server.address, handshake))?;
        let cpu_before = cpu_seconds(&server.processes);
        let recorder = Recorder::start(self.time)?;

        LocalSet::new().block_on(&runtime, async {
            let mut clients = JoinSet::new();
            for (number, stream) in (0..).zip(streams) {
                clients.spawn_local(client(stream, number, recorder.clone()));
            }
            let outcomes = timeout(self.time + TIMEOUT, clients.join_all()).await;
            outcomes.context("the server does not reply")?.into_iter().collect::<Result<()>>()
        })?;

        // Deferred work, such as a checkpoint, belongs to this load and not to the next one.
        settle(&server.processes, SETTLE_TIMEOUT);
        let mut result = Rc::into_inner(recorder.0).context("a client still runs")?.into_inner();
        result.cpu_seconds = cpu_seconds(&server.processes) - cpu_before;
        Ok(result)
    }

    async fn connect<C>(
        &self,
        address: &str,
        handshake: impl AsyncFn(TcpStream) -> Result<C>,
    ) -> Result<Vec<C>> {
        let mut streams = Vec::new();
        for _ in 0..self.connections {
            let stream = TcpStream::connect(address).await;
            let stream = stream.with_context(|| format!("cannot connect to {address}"))?;
            stream.set_nodelay(true)?;
            streams.push(timeout(TIMEOUT, handshake(stream)).await??);
        }
        Ok(streams)
    }
}

struct Client {
    load: Load,
    stream: TcpStream,
    /// Requests of equal length. Only the digits of their keys change.
    pipeline: Vec<u8>,
    /// Offset of the digits in each request.
    digits: usize,
    /// The last random number, or the next key of [`Keys::Each`].
    state: u64,
}

impl Client {
    fn new(load: Load, stream: TcpStream, connection: u64) -> Self {
        let key_length = PREFIX.len() + DIGITS;
        let value = format!("${}\r\n{}\r\n", load.value_bytes, "x".repeat(load.value_bytes));
        let (head, tail) = match load.operation {
            Operation::Get => ("*2\r\n$3\r\nGET", String::new()),
            Operation::Set => ("*3\r\n$3\r\nSET", value),
            Operation::SetAndWait => {
                ("*3\r\n$3\r\nSET", value + "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n")
            }
        };
        let head = format!("{head}\r\n${key_length}\r\n{PREFIX}");
        let request = format!("{head}{}\r\n{tail}", "0".repeat(DIGITS));
        let state = match load.keys {
            Keys::Random(_) => fastrand::u64(1..),
            Keys::Each(_) => connection,
        };
        let pipeline = request.repeat(load.depth).into_bytes();
        Self { load, stream, pipeline, digits: head.len(), state }
    }

    async fn run(mut self, recorder: Recorder) -> Result<()> {
        let mut replies = vec![0; 16 << 10];
        loop {
            self.choose_keys();
            let sent = Instant::now();
            self.stream.write_all(&self.pipeline).await?;
            self.read_replies(&mut replies).await?;

            let has_time = recorder.record(sent, self.load.depth);
            let continues = match self.load.keys {
                Keys::Random(_) => has_time,
                Keys::Each(keys) => self.state < keys,
            };
            if !continues {
                return Ok(());
            }
        }
    }

    fn choose_keys(&mut self) {
        let length = self.pipeline.len() / self.load.depth;
        for index in 0..self.load.depth {
            let mut key = self.next_key();
            let start = index * length + self.digits;
            for digit in self.pipeline[start..start + DIGITS].iter_mut().rev() {
                *digit = b'0' + (key % 10) as u8;
                key /= 10;
            }
        }
    }

    fn next_key(&mut self) -> u64 {
        match self.load.keys {
            // Xorshift: the keys must be spread, not unpredictable.
            Keys::Random(keys) => {
                self.state ^= self.state << 13;
                self.state ^= self.state >> 7;
                self.state ^= self.state << 17;
                self.state % keys
            }
            Keys::Each(keys) => {
                let key = self.state.min(keys - 1);
                self.state += self.load.connections as u64;
                key
            }
        }
    }

    /// Reads the replies of a pipeline. A value is followed by a second line end.
    async fn read_replies(&mut self, buffer: &mut [u8]) -> Result<()> {
        let lines = match self.load.operation {
            Operation::Set => 1,
            Operation::Get | Operation::SetAndWait => 2,
        };
        let mut missing = self.load.depth * lines;
        while missing > 0 {
            let length = self.stream.read(buffer).await?;
            let received = &buffer[..length];
            if received.is_empty() {
                bail!("the server closed the connection");
            }
            // No value contains it, and all keys that are read exist.
            if received.contains(&b'-') {
                let text = String::from_utf8_lossy(received);
                let error = text.lines().find(|line| line.contains('-'));
                bail!("error reply: {}", error.unwrap_or_default());
            }
            missing -= received.iter().filter(|byte| **byte == b'\n').count();
        }
        Ok(())
    }
}
