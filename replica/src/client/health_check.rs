//! Collects the evidence for a [`Verdict`]. If clients haven't just committed a write, a check asks
//! the replica for an empty one, which we call a probe.
//!
//! The checks must also answer when the event loop hangs, and their callers may have no async
//! runtime. They therefore share a thread, which only exists while one of them is waiting.

use crate::client::handle::Handle;
use crate::client::health::Examination;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::{Pending, ReplySender};
use crate::state::guard::guard;
use crate::status::verdict::{Scope, evidence_slot, first_obstacle, has_own_write, judge};
use crate::status::{Availability, EVIDENCE_TIMEOUT, Problem, Report, Verdict};
use quorate_consensus::Slot;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How often the checks look at the status.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Minimum time between two probes. We rate-limit them because unauthenticated HTTP requests can
/// trigger them.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often reading the metrics starts a check.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// Further callers are rejected with [`Reason::Busy`].
const WAITING_MAX: usize = 4096;

/// The health checks of one replica.
#[derive(Default)]
pub(super) struct Checks {
    waiting: Vec<Check>,
    has_thread: bool,
    probed_at: Option<Instant>,
    /// When the latest cluster-wide check started.
    started_at: Option<Instant>,
    /// What the latest cluster-wide check that has ended was waiting for.
    ended: Option<Evidence>,
}

#[derive(Clone, Copy)]
struct Evidence {
    slot: Slot,
    asked_at: Instant,
}

/// Who reads a verdict.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    Operator,
    /// Probes have no login, so they must not see the state machine's own text.
    Anyone,
}

impl Audience {
    /// `problems` as this audience may see them.
    pub(super) fn shown(self, problems: &[Problem]) -> Vec<Problem> {
        let show = if self == Self::Operator { Problem::clone } else { Problem::redacted };
        problems.iter().map(show).collect()
    }
}

struct Check {
    number: u64,
    scope: Scope,
    audience: Audience,
    evidence: Evidence,
    /// Receives the outcome, unless the check only serves the metrics.
    reply: Option<Box<dyn FnOnce(Verdict) + Send>>,
}

impl Check {
    /// The verdict, unless waiting could still change it. The status is newer than check `seen`.
    fn conclude(&self, examination: &Examination, seen: u64, was_absent: bool) -> Option<Verdict> {
        let Examination { status, problems, .. } = examination;
        let Evidence { slot, asked_at } = self.evidence;
        let has_write = has_own_write(status, slot, Duration::ZERO) && !was_absent;
        let verdict = judge(status, &self.audience.shown(problems), slot, has_write);
        let is_reached = match self.scope {
            Scope::Replica => verdict.ready,
            Scope::Cluster => verdict.safe_to_stop,
        };
        // Waiting won't turn a learner into a voter or clear an obstacle, so we stop as soon as we
        // know whether writes work. If there is no leader we keep waiting, because an election
        // takes less time than the timeout.
        let is_unfit = !status.votes || first_obstacle(problems, self.scope).is_some();
        let has_failed = status.availability == Availability::Unavailable;
        let is_final = is_unfit && status.leader.is_some() && (has_write || has_failed);
        let is_decided = seen >= self.number && (is_reached || is_final);
        (is_decided || asked_at.elapsed() >= EVIDENCE_TIMEOUT).then_some(verdict)
    }
}

impl Handle {
    /// Checks this replica and its cluster, and resolves to a [`Report`] with a [`Verdict`]. This
    /// is what `quorate status` shows. It includes the text of the state machine's panics and
    /// errors, which may quote your data.
    ///
    /// If there is no recent write, the replica commits an empty one. The answer comes within
    /// [`EVIDENCE_TIMEOUT`], even if the replica hangs or has stopped.
    #[must_use]
    pub fn health(&self) -> Pending<Report> {
        let handle = self.clone();
        self.check(Scope::Cluster, Audience::Operator, move |it| Report {
            verdict: Some(it),
            ..handle.report()
        })
    }

    /// Like [`Handle::health`], but only waits for [`Verdict::ready`], so that a voter that is down
    /// does not delay the answer. This is what `/ready` shows. It leaves out the state machine's
    /// own text, so you can serve it without a login.
    #[must_use]
    pub fn readiness(&self) -> Pending<Verdict> {
        self.check(Scope::Replica, Audience::Anyone, |verdict| verdict)
    }

    /// Like [`Handle::readiness`], but waits for [`Verdict::safe_to_stop`]. This is what
    /// `/ready/cluster` shows.
    #[must_use]
    pub fn cluster_readiness(&self) -> Pending<Verdict> {
        self.check(Scope::Cluster, Audience::Anyone, |verdict| verdict)
    }

    pub(super) fn check<T: Send + 'static>(
        &self,
        scope: Scope,
        audience: Audience,
        convert: impl FnOnce(Verdict) -> T + Send + 'static,
    ) -> Pending<T> {
        let (sender, receiver): (ReplySender<T>, _) = oneshot::channel();
        let reply = move |verdict| drop(sender.send(Ok(convert(verdict))));
        match self.begin_check(scope, audience, Some(Box::new(reply))) {
            Ok(()) => Pending::receiving(receiver),
            Err(reason) => Pending::known(Err(Failure::Rejected(reason))),
        }
    }

    fn begin_check(
        &self,
        scope: Scope,
        audience: Audience,
        reply: Option<Box<dyn FnOnce(Verdict) + Send>>,
    ) -> Result<(), Reason> {
        let evidence = Evidence { slot: evidence_slot(&self.status()), asked_at: Instant::now() };
        let mut checks = self.shared.health.checks.lock();
        if checks.waiting.len() >= WAITING_MAX {
            return Err(Reason::Busy);
        }
        if !checks.has_thread {
            let handle = self.clone();
            quorate_ffi::thread::spawn("quorate-health", move || handle.run_checks())
                .map_err(|error| Reason::Unhealthy(format!("cannot start a thread: {error}")))?;
            checks.has_thread = true;
        }
        if scope == Scope::Cluster {
            checks.started_at = Some(evidence.asked_at);
        }
        let number = self.shared.health.checks_begun.fetch_add(1, Ordering::AcqRel) + 1;
        checks.waiting.push(Check { number, scope, audience, evidence, reply });
        self.shared.wake();
        Ok(())
    }

    fn run_checks(&self) {
        let health = &self.shared.health;
        loop {
            let waiting = std::mem::take(&mut health.checks.lock().waiting);
            let seen = health.checks_seen.load(Ordering::Acquire);
            let examination = self.shared.examine();
            for check in waiting {
                match check.conclude(&examination, seen, self.absences().is_recent()) {
                    Some(verdict) => self.end_check(check, verdict),
                    None => health.checks.lock().waiting.push(check),
                }
            }

            let mut checks = health.checks.lock();
            if checks.waiting.is_empty() {
                checks.has_thread = false;
                return;
            }
            let status = &examination.status;
            let lacks_evidence = |check: &Check| {
                check.number <= seen || !has_own_write(status, check.evidence.slot, Duration::ZERO)
            };
            let is_due = checks.probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
            if is_due && status.leader.is_some() && checks.waiting.iter().any(lacks_evidence) {
                checks.probed_at = Some(Instant::now());
                health.wants_probe.store(true, Ordering::Relaxed);
                self.shared.wake();
            }
            drop(checks);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn end_check(&self, check: Check, verdict: Verdict) {
        if check.scope == Scope::Cluster {
            self.shared.health.checks.lock().ended = Some(check.evidence);
        }
        if let Some(reply) = check.reply {
            // This runs the application's callbacks, which must not end all later checks.
            let _ = guard(|| reply(verdict));
        }
    }

    /// Judges the current status by the evidence that the last check asked for, which has had its
    /// time to arrive. Starts the next check if it is due.
    pub(super) fn current_verdict(&self, examination: &Examination) -> Verdict {
        let checks = self.shared.health.checks.lock();
        let (ended, started_at) = (checks.ended, checks.started_at);
        drop(checks);
        if started_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            // After an error, the next call tries again.
            let _ = self.begin_check(Scope::Cluster, Audience::Anyone, None);
        }

        let Examination { status, problems, .. } = examination;
        let (slot, has_write) = match ended {
            Some(Evidence { slot, asked_at }) => {
                (slot, has_own_write(status, slot, asked_at.elapsed()))
            }
            None => (Slot::ZERO, status.availability == Availability::Serving),
        };
        judge(status, problems, slot, has_write)
    }
}
