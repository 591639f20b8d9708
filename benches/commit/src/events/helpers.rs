//! The state machine of the event benchmark, and the processes other than the leader's.

use crate::COMMAND;
use anyhow::{Context as _, Result, ensure};
use quorate::events::Feed;
use quorate::options::StorageBackend;
use quorate::{BytesMut, CheckpointView, Client, Context, Position, Replica, StateMachine};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::io::{self, BufRead, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::Sender;
use std::time::Duration;
use tokio::task::JoinSet;

pub(super) const TOPIC: &str = "events";

/// Emits 64 bytes for each command, and reports when it applies an empty one.
struct Emitter(Option<Sender<Duration>>);

impl StateMachine for Emitter {
    fn apply(&mut self, context: &Context, command: &[u8], _: &mut BytesMut) {
        if let Some(applied) = self.0.as_ref().filter(|_| command.is_empty()) {
            let _ = applied.send(clock(ClockId::Monotonic));
        }
        context.emit(TOPIC, &COMMAND);
    }

    /// Returns the CPU time of the replica's thread.
    fn query(&self, _: &Context, _: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(&clock(ClockId::ThreadCPUTime).as_nanos().to_le_bytes());
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

/// Unlike an `Instant`, this can be compared between processes.
pub(super) fn clock(id: ClockId) -> Duration {
    clock_gettime(id).try_into().expect("clocks are not negative")
}

/// A thousand clients need more files than the usual soft limit. Children inherit the new one.
pub(super) fn raise_file_limit() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

pub(super) fn start_replica(
    node: u16,
    members: &[String],
    applied: Option<Sender<Duration>>,
) -> Result<Replica> {
    let builder = Replica::builder(node)
        .members(members)
        .clients("127.0.0.1:0")
        .storage_backend(StorageBackend::Memory)
        // Polling would count as CPU time.
        .adjust(|options| options.unstable.spin = Duration::ZERO)
        .leader_eligible(move || node == 1);
    Ok(builder.start(Emitter(applied))?)
}

/// Returns when each of the next `events` events arrived.
pub(super) fn receive(feed: &mut Feed, events: usize) -> Result<Vec<Duration>> {
    (0..events).map(|_| Ok(feed.wait().map(|_| clock(ClockId::Monotonic))?)).collect()
}

/// A child process, which is killed when this is dropped.
pub(super) struct Helper {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Helper {
    /// Runs this program with another command, and waits until it is ready.
    pub(super) fn start(command: &str, arguments: &[String]) -> Result<Self> {
        let mut program = Command::new(std::env::current_exe()?);
        program.arg(command).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = program.spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no pipe")?).lines();
        let mut helper = Self { child, lines };
        ensure!(helper.line()? == "ready", "the {command} did not start");
        Ok(helper)
    }

    /// Waits until every subscriber has all events. Returns when the first subscriber got each.
    pub(super) fn receipts(&mut self) -> Result<Vec<Duration>> {
        self.line()?.split_whitespace().map(|it| Ok(Duration::from_nanos(it.parse()?))).collect()
    }

    pub(super) fn freeze(&self) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), Signal::STOP)?)
    }

    fn line(&mut self) -> Result<String> {
        Ok(self.lines.next().context("a helper process has failed")??)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs replicas 2 and 3 until standard input is closed.
///
/// # Errors
/// If a replica cannot start.
pub fn run_followers(members: &[String]) -> Result<()> {
    let _replicas = [start_replica(2, members, None)?, start_replica(3, members, None)?];
    println!("ready");
    Ok(io::read_to_string(io::stdin()).map(drop)?)
}

/// Has `count` clients, each with its own connection, receive `events` events.
///
/// # Errors
/// If a client cannot connect, or its feed fails.
pub fn run_subscribers(address: &str, after: Position, count: usize, events: usize) -> Result<()> {
    let clients = (0..count).map(|_| {
        let client = Client::connect([address])?;
        let feed = client.subscribe_to(TOPIC, after);
        client.barrier().wait()?;
        Ok((client, feed))
    });
    // The clients outlive the feeds, so that closing them is not part of the measurement.
    let (_clients, mut feeds): (Vec<Client>, Vec<Feed>) = clients.collect::<Result<_>>()?;
    println!("ready");

    let first = feeds.pop().map(|mut feed| std::thread::spawn(move || receive(&mut feed, events)));
    tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
        let others = feeds.into_iter().map(|mut feed| async move {
            for _ in 0..events {
                feed.next().await?;
            }
            anyhow::Ok(())
        });
        others.collect::<JoinSet<_>>().join_all().await.into_iter().collect::<Result<()>>()
    })?;
    let receipts = match first {
        Some(thread) => thread.join().ok().context("the subscriber has panicked")??,
        None => Vec::new(),
    };
    let receipts: Vec<String> = receipts.iter().map(|it| it.as_nanos().to_string()).collect();
    println!("{}", receipts.join(" "));
    Ok(io::read_to_string(io::stdin()).map(drop)?)
}
