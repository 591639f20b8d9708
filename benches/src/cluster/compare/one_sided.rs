//! Row 15: commits by one-sided writes between two processes, each spinning on its own core.
//!
//! The leader's thread is also the client: a separate client thread would need a third core.

use super::{Comparison, Helper, Missing, seconds};
use crate::machine::median_us;
use crate::process::{loopback, unused};
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use quorate::log::Log;
use quorate::{Handle, LeaderEligibility, LogOptions, MediumKind, Node, NodeOptions, Replica};
use quorate_benches_report::{Sample, Unit, Work};
use quorate_consensus::{Incarnation, Nanos, NodeId};
use quorate_replica::Clock;
use quorate_rig::machines::Nothing;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tempfile::TempDir;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const START_TIMEOUT: Duration = Duration::from_secs(30);
const WARM_UP: Duration = Duration::from_millis(100);

pub(super) fn measure(run: &mut Comparison) -> Result<()> {
    let allowed = sched_getaffinity(None)?;
    let allowed: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
    let [first, .., last] = allowed[..] else {
        return Err(Missing { peer: "two cores", remedy: "use a larger machine".into() }.into());
    };
    let addresses = [unused(loopback(run.port(0)))?, unused(loopback(run.port(1)))?];
    // Commits are short, and the log is not trimmed.
    let time = run.args.time / 3;

    for medium in ["memory", "emulated"] {
        let name = format!("shm p50, {medium}");
        run.compare(
            Work::new(15, &name, "flag", Unit::Microseconds),
            || commit_latency(medium, &addresses, [first, last], time),
            || flag_round_trip([first, last], time),
        )?;
    }
    Ok(())
}

/// Starts new replicas for each turn: spinning ones would disturb the turn of the peer.
fn commit_latency(
    medium: &str,
    [first, second]: &[String; 2],
    cores: [usize; 2],
    time: Duration,
) -> Result<Sample> {
    let directory = TempDir::with_prefix_in("quorate-benches-", "/dev/shm")?;
    let (path, time) = (directory.path().to_string_lossy(), time.as_secs_f64().to_string());
    let start = |node: NodeId, core: usize| {
        let (node, core) = (node.0.to_string(), core.to_string());
        Helper::start(&["one-sided", &node, &core, medium, &path, &time, first, second])
    };

    let _follower = start(FOLLOWER, cores[1])?;
    let output = start(LEADER, cores[0])?.output()?;
    let (value, cpu_us) = serde_json::from_str(&output).context("the leader has no result")?;
    Ok(Sample { value, cpu_us, leader_cpu_us: None })
}

fn pin_thread(core: usize) -> Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(None, &cores).with_context(|| format!("cannot run on core {core}"))
}

#[derive(Debug, Args)]
pub(crate) struct ReplicaArgs {
    node: u16,
    core: usize,
    medium: MediumKind,
    directory: PathBuf,
    #[arg(value_parser = seconds)]
    time: Duration,
    members: Vec<String>,
}

/// Runs a replica. The leader prints the median latency and the CPU time of a commit.
pub(super) fn run_replica(args: &ReplicaArgs) -> Result<()> {
    let mut replica = SpinningReplica::start(args)?;
    pin_thread(args.core)?;
    if args.node == FOLLOWER.0 {
        loop {
            replica.step();
        }
    }

    while !replica.leads_over_shared_memory() {
        ensure!(replica.start.elapsed() < START_TIMEOUT, "no connection over shared memory");
        replica.step();
    }
    median_us(WARM_UP, || replica.commit())?;

    let mut commits = 0.0;
    let p50_us = median_us(args.time, || {
        commits += 1.0;
        replica.commit()
    })?;
    ensure!(replica.leads_over_shared_memory(), "the connection over shared memory broke");

    // Both replicas occupy their core all the time.
    let cpu_us = 2.0 * args.time.as_secs_f64() * 1e6 / commits;
    println!("{}", serde_json::to_string(&(p50_us, cpu_us))?);
    Ok(())
}

struct SpinningReplica {
    node: Node,
    handle: Handle,
    start: Instant,
    start_wall_ms: u64,
}

impl SpinningReplica {
    fn start(args: &ReplicaArgs) -> Result<Self> {
        let id = NodeId(args.node);
        let builder = Replica::builder(args.node).members(&args.members);
        let transport = builder.shared_memory(args.directory.join("device")).build_transport()?;

        let log = LogOptions {
            directory: args.directory.join(format!("log-{}", args.node)),
            medium: args.medium,
            node: id,
            segment_bytes: quorate::SEGMENT_BYTES,
        };
        let (log, recovered) = Log::open(&log, Incarnation(quorate::random()), Arc::new(|| ()))?;

        let mut options = NodeOptions::new(id, vec![LEADER, FOLLOWER], quorate::random());
        options.consensus.protocol = quorate::PROTOCOL_NEWEST;
        options.leader_eligible = LeaderEligibility::new(move || id == LEADER);
        let node = Node::new(options, transport, log, recovered, Box::new(Nothing))?;
        let start_wall_ms = UNIX_EPOCH.elapsed()?.as_millis() as u64;
        Ok(Self { handle: node.handle(), node, start: Instant::now(), start_wall_ms })
    }

    fn step(&mut self) {
        let now = Nanos(self.start.elapsed().as_nanos() as u64);
        self.node.step(Clock { now, wall_ms: self.start_wall_ms + now.0 / 1_000_000 });
    }

    fn leads_over_shared_memory(&mut self) -> bool {
        self.node.core().is_some_and(|core| core.is_leader())
            && self.node.transport().status(FOLLOWER).carrier == "shm"
    }

    /// Proposes a command and runs until its reply.
    fn commit(&mut self) -> Result<()> {
        let mut pending = pin!(self.handle.propose(&[7; 64]));
        loop {
            self.step();
            let context = &mut Context::from_waker(Waker::noop());
            if let Poll::Ready(reply) = pending.as_mut().poll(context) {
                return Ok(reply.map(drop)?);
            }
        }
    }
}

/// A counter in its own pair of cache lines.
#[derive(Default)]
#[repr(align(128))]
struct Flag(AtomicU64);

impl Flag {
    const CLOSED: u64 = u64::MAX;

    fn set(&self, value: u64) {
        self.0.store(value, Ordering::Release);
    }

    fn wait_above(&self, previous: u64) -> u64 {
        loop {
            match self.0.load(Ordering::Acquire) {
                value if value > previous => return value,
                _ => std::hint::spin_loop(),
            }
        }
    }
}

/// The round trip between two threads, which moves the same cache lines as between processes.
fn flag_round_trip(cores: [usize; 2], time: Duration) -> Result<Sample> {
    let (request, reply) = (Flag::default(), Flag::default());
    let echo = || {
        let (pinned, mut number) = (pin_thread(cores[1]), 0);
        while number != Flag::CLOSED {
            number = request.wait_above(number);
            reply.set(number);
        }
        pinned
    };
    let measure = || {
        pin_thread(cores[0])?;
        let mut number = 0;
        median_us(time, || {
            request.set(number + 1);
            number = reply.wait_above(number);
            Ok(())
        })
    };

    std::thread::scope(|scope| {
        let echo = scope.spawn(echo);
        let latency = scope.spawn(measure).join();
        request.set(Flag::CLOSED);
        echo.join().expect("the thread does not panic")?;
        latency.expect("the thread does not panic").map(Sample::from)
    })
}
