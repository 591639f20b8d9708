//! The load generator. All clients run on one thread, because they compete with the servers for CPU
//! cores.

use crate::machine::{cpu_seconds, settle};
use crate::process::{Process, ids};
use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;

/// Time before the measurement starts.
const WARM_UP: Duration = Duration::from_millis(300);
/// How long clients may overrun the planned duration of a load.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum wait for the background work that a load leaves behind.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a reply after which a [`Prompter`] requests acknowledgements.
const PROMPT_AFTER: Duration = Duration::from_millis(2);
/// Keys have the same format as in redis-benchmark: a prefix followed by digits.
const PREFIX: &str = "key:";
const DIGITS: usize = 12;

/// Returns the key with the given number.
pub(crate) fn key(number: u64) -> String {
    format!("{PREFIX}{number:0DIGITS$}")
}

/// The server or cluster under load.
pub(crate) struct Server {
    pub(crate) address: String,
    /// The processes whose CPU time counts.
    pub(crate) processes: Vec<u32>,
    /// The process that listens on the address.
    leader: u32,
}

impl Server {
    /// A server whose first process listens on `address`.
    pub(crate) fn new(address: String, processes: &[Process]) -> Self {
        Self { address, processes: ids(processes), leader: processes[0].id() }
    }

    /// A cluster with its leader at `address`. `addresses` are in the order of `members`.
    pub(crate) fn among(
        address: String,
        addresses: &[String],
        members: &[Process],
    ) -> Result<Self> {
        let index = addresses.iter().position(|member| *member == address);
        let index = index.with_context(|| format!("the leader {address} is not a member"))?;
        Ok(Self { address, processes: ids(members), leader: members[index].id() })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Set,
    /// `SET`, with `WAIT 1` at the end of each pipeline: one replica has received the writes.
    SetAndWait,
    /// `SET`, with `WAITAOF 1 1` at the end of each pipeline: the primary and one replica have
    /// synced the writes.
    SetAndWaitAof,
    Get,
}

impl Operation {
    /// The request that ends each pipeline.
    fn trailer(self) -> &'static str {
        match self {
            Self::Set | Self::Get => "",
            Self::SetAndWait => "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n",
            Self::SetAndWaitAof => "*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n0\r\n",
        }
    }

    /// Lines in the replies to a pipeline of `depth` commands and its trailer.
    fn reply_lines(self, depth: usize) -> usize {
        match self {
            Self::Set => depth,
            Self::SetAndWait => depth + 1,
            // An array of two numbers.
            Self::SetAndWaitAof => depth + 3,
            // A length and a value.
            Self::Get => depth * 2,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    /// Pick random keys out of this many, until time is up.
    Random(u64),
    /// Use each of this many keys once.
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
    leader_cpu_seconds: f64,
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

    /// CPU time of the leader per command.
    pub(crate) fn leader_cpu_us(&self) -> f64 {
        self.leader_cpu_seconds * 1e6 / self.total as f64
    }
}

/// The result that all clients of a load write to.
#[derive(Clone)]
pub(crate) struct Recorder(Rc<RefCell<LoadResult>>);

impl Recorder {
    fn start(time: Duration) -> Result<Self> {
        let latency = Histogram::new_with_max(TIMEOUT.as_nanos() as u64, 3)?;
        let from = Instant::now() + WARM_UP;
        let result = LoadResult {
            from,
            time,
            total: 0,
            measured: 0,
            latency,
            cpu_seconds: 0.0,
            leader_cpu_seconds: 0.0,
        };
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
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let streams = runtime.block_on(self.connect(&server.address))?;
        let cpu_before = cpu_seconds(&server.processes);
        let leader_cpu_before = cpu_seconds(&[server.leader]);
        let recorder = Recorder::start(self.time)?;

        LocalSet::new().block_on(&runtime, async {
            let mut clients = JoinSet::new();
            for (number, stream) in (0..).zip(streams) {
                clients.spawn_local(Client::new(*self, stream, number).run(recorder.clone()));
            }
            let outcomes = timeout(self.time + TIMEOUT, clients.join_all()).await;
            outcomes
                .context("timed out waiting for the server to reply")?
                .into_iter()
                .collect::<Result<()>>()
        })?;

        // Wait for deferred work, such as a checkpoint, so that it is charged to this load and not
        // the next.
        settle(&server.processes, SETTLE_TIMEOUT);
        let mut result =
            Rc::into_inner(recorder.0).context("a client is still running")?.into_inner();
        result.cpu_seconds = cpu_seconds(&server.processes) - cpu_before;
        result.leader_cpu_seconds = cpu_seconds(&[server.leader]) - leader_cpu_before;
        Ok(result)
    }

    async fn connect(&self, address: &str) -> Result<Vec<TcpStream>> {
        let mut streams = Vec::new();
        for _ in 0..self.connections {
            let stream = TcpStream::connect(address).await;
            let stream = stream.with_context(|| format!("cannot connect to {address}"))?;
            stream.set_nodelay(true)?;
            streams.push(stream);
        }
        Ok(streams)
    }
}

/// A connection that makes a primary request acknowledgements from its replicas.
///
/// A Valkey replica answers the request that `WAITAOF` causes before it has synced the write. It
/// reports the sync with its next acknowledgement, which takes up to a second if all clients are
/// waiting. Without prompts, the benchmark would measure that timer.
struct Prompter(BufReader<TcpStream>);

impl Prompter {
    /// `WAIT` needs a preceding write. `PUBLISH` is one that is replicated, but not synced.
    async fn prompt(&mut self) -> Result<()> {
        self.0.write_all(b"PUBLISH prompt x\r\nWAIT 1 0\r\n").await?;
        for _ in 0..2 {
            self.0.read_line(&mut String::new()).await?;
        }
        Ok(())
    }
}

struct Client {
    load: Load,
    stream: TcpStream,
    /// The number of the connection, from 0.
    number: u64,
    /// Requests of equal length, and the trailer. Only the digits of their keys change.
    pipeline: Vec<u8>,
    /// Offset of the digits in each request.
    digits: usize,
    /// The last random number, or the next key of [`Keys::Each`].
    state: u64,
}

impl Client {
    fn new(load: Load, stream: TcpStream, number: u64) -> Self {
        let key_length = PREFIX.len() + DIGITS;
        let value = format!("${}\r\n{}\r\n", load.value_bytes, "x".repeat(load.value_bytes));
        let (head, tail) = match load.operation {
            Operation::Get => ("*2\r\n$3\r\nGET", String::new()),
            Operation::Set | Operation::SetAndWait | Operation::SetAndWaitAof => {
                ("*3\r\n$3\r\nSET", value)
            }
        };
        let head = format!("{head}\r\n${key_length}\r\n{PREFIX}");
        let request = format!("{head}{}\r\n{tail}", "0".repeat(DIGITS));
        let state = match load.keys {
            Keys::Random(_) => fastrand::u64(1..),
            Keys::Each(_) => number,
        };
        let pipeline = (request.repeat(load.depth) + load.operation.trailer()).into_bytes();
        Self { load, stream, number, pipeline, digits: head.len(), state }
    }

    async fn run(mut self, recorder: Recorder) -> Result<()> {
        // One prompter suffices: it is needed only when all clients are waiting.
        let mut prompter = None;
        if matches!(self.load.operation, Operation::SetAndWaitAof) && self.number == 0 {
            let stream = TcpStream::connect(self.stream.peer_addr()?).await?;
            prompter = Some(Prompter(BufReader::new(stream)));
        }

        let mut replies = vec![0; 16 << 10];
        loop {
            self.choose_keys();
            let sent = Instant::now();
            self.stream.write_all(&self.pipeline).await?;
            self.read_replies(&mut replies, &mut prompter).await?;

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
        let length = (self.pipeline.len() - self.load.operation.trailer().len()) / self.load.depth;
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

    /// Reads the replies of a pipeline.
    async fn read_replies(
        &mut self,
        buffer: &mut [u8],
        prompter: &mut Option<Prompter>,
    ) -> Result<()> {
        let mut missing = self.load.operation.reply_lines(self.load.depth);
        while missing > 0 {
            if let Some(prompter) = prompter {
                while timeout(PROMPT_AFTER, self.stream.peek(&mut [0])).await.is_err() {
                    prompter.prompt().await?;
                }
            }

            let length = self.stream.read(buffer).await?;
            let received = &buffer[..length];
            if received.is_empty() {
                bail!("the server closed the connection");
            }
            // A `-` can only start an error: no value contains one, and all keys that we read
            // exist.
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
