//! Measures commit latency between two processes.

use crate::COMMAND;
use crate::cluster::{Cluster, FOLLOWER, LEADER, Mode, Nothing};
use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use quorate::Failure;
use quorate::front_end::{FrontEnd, LocalClient};
use std::num::NonZeroU32;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A run starts with an unrecorded closed-loop warm-up, during which the replicas' queues grow to
/// their usual size.
const WARM_UP_NANOS: u64 = 100_000_000;
const LATENCY_NANOS_MAX: u64 = 60_000_000_000;

/// When the client proposes.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Each reply triggers the next command.
    ClosedLoop,
    /// Commands per second. Latency counts from the scheduled time of a command, so a stall also
    /// shows in all commands that it delays (no coordinated omission).
    FixedRate(NonZeroU32),
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names are the quantiles and units")]
pub struct Latency {
    pub p50_us: f64,
    pub p95_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub commands_per_second: f64,
}

/// Runs the leader in this process for `time`. `follower` must pass the arguments that we append on
/// to [`follow`].
///
/// # Errors
/// If a replica cannot start, a command fails, or the replicas do not use shared memory.
pub fn measure(mode: Mode, load: Load, time: Duration, mut follower: Command) -> Result<Latency> {
    let (cluster, _directory) = Cluster::create(mode)?;
    follower.args(cluster.to_arguments()).stdin(Stdio::piped());
    let mut follower = follower.spawn().context("cannot start the follower")?;

    let latency = lead(&cluster, load, time);
    // `wait` first closes the follower's standard input, which makes it exit.
    follower.wait()?;
    latency
}

/// Runs the follower until the standard input closes.
///
/// # Errors
/// If the arguments are not those from [`measure`], or the replica cannot start.
pub fn follow(arguments: &[String]) -> Result<()> {
    let _replica = Cluster::from_arguments(arguments)?.builder(FOLLOWER)?.start(Nothing)?;
    std::io::read_to_string(std::io::stdin())?;
    Ok(())
}

fn lead(cluster: &Cluster, load: Load, time: Duration) -> Result<Latency> {
    let start = Arc::new(OnceLock::new());
    let (report, result) = channel();
    let client = Client {
        start: Arc::clone(&start),
        interval_nanos: match load {
            Load::ClosedLoop => None,
            Load::FixedRate(rate) => Some((1_000_000_000 / u64::from(rate.get())).max(1)),
        },
        next_nanos: Some(0),
        end_nanos: WARM_UP_NANOS + u64::try_from(time.as_nanos())?,
        in_flight: 0,
        latencies: Histogram::new_with_max(LATENCY_NANOS_MAX, 3)?,
        report,
    };

    let leader = cluster.builder(LEADER)?.front_end(client).start(Nothing)?;
    cluster.wait_until_connected(&leader)?;
    start.get_or_init(Instant::now);
    let latencies = result.recv().context("the leader stopped")?.context("a command failed")?;
    ensure!(cluster.is_connected(&leader), "the connection over shared memory broke");
    ensure!(
        !latencies.is_empty(),
        "no command was scheduled within {time:?}; measure for longer or raise the rate"
    );

    let quantile_us = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
    Ok(Latency {
        p50_us: quantile_us(0.5),
        p95_us: quantile_us(0.95),
        p99_us: quantile_us(0.99),
        p999_us: quantile_us(0.999),
        commands_per_second: latencies.len() as f64 / time.as_secs_f64(),
    })
}

/// The client. Times are relative to `start`, and the ID of a command is the time when it was due.
struct Client {
    /// Set when the cluster is ready.
    start: Arc<OnceLock<Instant>>,
    /// `None` in a closed loop.
    interval_nanos: Option<u64>,
    /// When the next command is due. `None` while a closed loop awaits a reply, and at the end.
    next_nanos: Option<u64>,
    end_nanos: u64,
    in_flight: u64,
    latencies: Histogram<u64>,
    report: Sender<Result<Histogram<u64>, Failure>>,
}

impl Client {
    fn now_nanos(&self) -> Option<u64> {
        self.start.get().map(|start| start.elapsed().as_nanos() as u64)
    }

    fn schedule(&mut self, due_nanos: Option<u64>) {
        self.next_nanos = due_nanos.filter(|due| *due < self.end_nanos);
    }
}

impl FrontEnd for Client {
    fn poll(&mut self, _: bool) -> bool {
        self.next_nanos.is_some_and(|due| self.now_nanos().is_some_and(|now| due <= now))
    }

    fn run(&mut self, client: &mut LocalClient) {
        let Some(now) = self.now_nanos() else { return };
        while let Some((due, outcome)) = client.next_outcome() {
            self.in_flight -= 1;
            match outcome {
                Ok(_) if due < WARM_UP_NANOS => {}
                Ok(_) => self.latencies.saturating_record(now - due),
                Err(failure) => drop(self.report.send(Err(failure))),
            }
            if self.interval_nanos.is_none() || due < WARM_UP_NANOS {
                self.schedule(Some(now));
            }
        }

        while let Some(due) = self.next_nanos.filter(|due| *due <= now) {
            client.propose(due, &COMMAND);
            self.in_flight += 1;
            let interval_nanos = if due < WARM_UP_NANOS { None } else { self.interval_nanos };
            self.schedule(interval_nanos.map(|interval| due + interval));
        }

        if self.in_flight == 0 && self.next_nanos.is_none() {
            drop(self.report.send(Ok(self.latencies.clone())));
        }
    }
}
