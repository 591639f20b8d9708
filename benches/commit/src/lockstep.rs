//! Runs two replicas in one process and strictly alternates their threads, so that instruction
//! counts do not depend on timing.
//!
//! The two front ends pass a baton back and forth. Each commit therefore consists of exactly four
//! steps: a leader iteration that proposes, a follower iteration, a leader iteration that commits,
//! and one call to the leader's front end.
//!
//! Don't rename `keep_in_step` or `Stepper::run`: `.ci/instructions` splits its profile at calls to
//! these functions.

use crate::COMMAND;
use crate::cluster::{Cluster, FOLLOWER, LEADER, Mode, Nothing};
use anyhow::{Context, Result, ensure};
use quorate::Failure;
use quorate::front_end::{FrontEnd, LocalClient};
use quorate::options::NodeOptions;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Commits that run before counting starts, so that buffers reach their final size.
const WARM_UP_COMMITS: u64 = 2_000;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Runs `commits` commits in lockstep. With `pauses`, it prints a line after the warm-up and waits
/// for one on standard input, so that a profiler can start.
///
/// # Errors
/// If a replica cannot start, a command fails, or the replicas do not use shared memory.
pub fn run_lockstep(mode: Mode, commits: u64, pauses: bool) -> Result<()> {
    let (cluster, _directory) = Cluster::create(mode)?;
    let shared = Arc::new(Shared::default());
    let (report, results) = channel();
    let start = |node| -> Result<_> {
        let stepper = Stepper {
            node,
            shared: Arc::clone(&shared),
            phase: Phase::Starting,
            commits_total: WARM_UP_COMMITS + commits,
            commits: 0,
            pauses,
            report: report.clone(),
        };
        Ok(cluster.builder(node)?.adjust(slow_timers).front_end(stepper).start(Nothing)?)
    };

    let leader = start(LEADER)?;
    let _follower = start(FOLLOWER)?;
    cluster.wait_until_connected(&leader)?;
    shared.has_started.store(true, Ordering::Relaxed);
    let wait = || results.recv_timeout(TIMEOUT).context("the replicas made no progress");
    let outcome = wait().and_then(|outcome| outcome.context("a command failed"));
    // Release the baton, because a replica that is waiting for it cannot shut down.
    shared.release();
    outcome?;

    ensure!(cluster.is_connected(&leader), "the connection over shared memory broke");
    Ok(())
}

/// Keeps timers from firing between commits, which are slow under a profiler.
fn slow_timers(options: &mut NodeOptions) {
    options.heartbeat_interval = Duration::from_millis(1_000);
    options.unstable.commit_notice_delay = Duration::from_millis(1_000);
    options.election_timeout_min = Duration::from_millis(3_000);
    options.unstable.election_timeout_max = Some(Duration::from_millis(3_100));
    options.request_timeout = TIMEOUT;
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Baton {
    #[default]
    Leader,
    Follower,
    /// Both threads run freely.
    Released,
}

#[derive(Default)]
struct Shared {
    has_started: AtomicBool,
    baton: Mutex<Baton>,
    passed: Condvar,
}

impl Shared {
    /// Passes the baton from `own` to `other`, and blocks until it returns.
    fn pass(&self, own: Baton, other: Baton) {
        let mut baton = self.baton.lock().expect("no holder panics");
        if *baton == own {
            *baton = other;
            self.passed.notify_all();
        }
        drop(self.passed.wait_while(baton, |baton| *baton == other));
    }

    fn release(&self) {
        *self.baton.lock().expect("no holder panics") = Baton::Released;
        self.passed.notify_all();
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Committing,
    Done,
}

/// The front end of either replica. The leader's front end also acts as the client.
struct Stepper {
    node: u16,
    shared: Arc<Shared>,
    phase: Phase,
    commits_total: u64,
    commits: u64,
    pauses: bool,
    report: Sender<Result<(), Failure>>,
}

impl Stepper {
    /// Returns whether the first command is due.
    #[inline(never)]
    fn keep_in_step(&mut self) -> bool {
        match self.phase {
            Phase::Starting if self.shared.has_started.load(Ordering::Relaxed) => {
                self.phase = Phase::Committing;
                return self.node == LEADER;
            }
            Phase::Committing if self.node == LEADER => self.step_leader(),
            Phase::Committing => self.shared.pass(Baton::Follower, Baton::Leader),
            Phase::Starting | Phase::Done => {}
        }
        false
    }

    fn step_leader(&mut self) {
        if self.commits >= WARM_UP_COMMITS && std::mem::take(&mut self.pauses) {
            println!("warmed up");
            let _ = std::io::stdin().read_line(&mut String::new());
        }
        if self.commits == self.commits_total {
            self.phase = Phase::Done;
            drop(self.report.send(Ok(())));
        } else {
            self.shared.pass(Baton::Leader, Baton::Follower);
        }
    }
}

impl FrontEnd for Stepper {
    fn poll(&mut self, _: bool) -> bool {
        self.keep_in_step()
    }

    fn run(&mut self, client: &mut LocalClient) {
        if let Some((_, outcome)) = client.next_outcome() {
            self.commits += 1;
            if let Err(failure) = outcome {
                drop(self.report.send(Err(failure)));
            }
        }
        if self.commits < self.commits_total {
            client.propose(self.commits, &COMMAND);
        }
    }
}
