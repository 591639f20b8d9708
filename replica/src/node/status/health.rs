//! Picks the most urgent problem for the replica's status.

use crate::node::Phase;
use crate::node::integrity::divergence::Agreement;
use crate::node::parts::Parts;
use crate::status::{PeerStatus, Problem};
use quorate_consensus::{Nanos, Paxos};
use std::mem::discriminant;

/// The clock skew at which we report a problem. It is generous because rows can be a few seconds
/// late under overload.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// Work that makes no progress for this long is reported.
pub(crate) const STALL_MAX: Nanos = Nanos::from_millis(2_000);

impl Parts {
    /// Returns the most urgent problem. Causes take priority over their effects. For example, a
    /// replica with a failed log may also have no leader, but the operator needs to look at the
    /// disk.
    pub(crate) fn problem(&self, phase: &Phase) -> Option<Problem> {
        if phase.core().is_none() && self.application.has_failed() {
            return self.application.failure().cloned();
        }
        let local = self
            .log_problem()
            .or_else(|| self.application.failure().cloned())
            .or_else(|| {
                let cause = self.checkpoints.fetch().failure()?.into();
                Some(Problem::SnapshotNotStored { cause })
            })
            .or_else(|| self.divergence())
            .or_else(|| self.application.problem(phase.core(), self.env.now()));
        local.or_else(|| match phase {
            Phase::Bootstrapping(bootstrap) => Some(bootstrap.problem(self.env.now())),
            Phase::Running { core, .. } => self
                .checkpoints
                .is_restoring()
                .then_some(Problem::Restoring)
                .or_else(|| self.lost_state(core))
                .or_else(|| self.missing_state(core))
                .or_else(|| self.membership_problem(core))
                .or_else(|| self.commit_problem(core))
                .or_else(|| self.apply_problem(core))
                .or_else(|| self.outage_problem(core))
                .or_else(|| leadership_problem(core))
                .or_else(|| self.checkpoint_problem())
                .or_else(|| self.retention_problem(core))
                .or_else(|| self.throttle.slowed_for().map(|peer| Problem::WritesSlowed { peer }))
                .or_else(|| self.scrub_problem())
                .or_else(|| self.clock_problem())
                .or_else(|| self.time_problem()),
        })
    }

    fn log_problem(&self) -> Option<Problem> {
        if let Some(problem) = self.retirement.problem() {
            return Some(problem.clone());
        }
        if self.application.is_outdated() {
            return Some(Problem::Outdated);
        }
        if let Some(cause) = self.log.failure() {
            // A failed restore also closes the log, but the disk is not to blame.
            if self.checkpoints.has_restore_failed() {
                return Some(Problem::RestoreFailed { cause: cause.into() });
            }
            return Some(Problem::LogFailed { cause: cause.into() });
        }
        if let Some(cause) = self.log.shortage() {
            // The operating system's message starts with a capital letter.
            let mut cause = cause.to_owned();
            if let Some(first) = cause.get_mut(..1) {
                first.make_ascii_lowercase();
            }
            return Some(Problem::LogFull { cause });
        }
        let stalled = self.log.stalled_for(self.env.now());
        if stalled >= STALL_MAX {
            return Some(Problem::DiskStalled { seconds: stalled.0 / 1_000_000_000 });
        }
        let (slot, cause) = self.log.peer_reads().unreadable.clone()?;
        Some(Problem::LogUnreadable { slot, cause })
    }

    fn divergence(&self) -> Option<Problem> {
        match self.divergence.agreement() {
            Agreement::Diverged(slot) | Agreement::Yielded(slot) => {
                Some(Problem::Diverged { slot, can_rebuild: self.checkpoints.are_supported() })
            }
            Agreement::Rebuilding | Agreement::Replacing => Some(Problem::Rebuilding),
            Agreement::Trusted => {
                let (peer, slot) = self.divergence.unsettled(self.env.now())?;
                Some(Problem::StatesDiffer { peer, slot })
            }
        }
    }

    fn commit_problem(&self, core: &Paxos) -> Option<Problem> {
        let waiting = self.env.now().since(self.metrics.commits.waiting_since?);
        let seconds = waiting.0 / 1_000_000_000;
        (waiting >= STALL_MAX && core.leader().is_some()).then_some(Problem::NoCommit { seconds })
    }

    fn apply_problem(&self, core: &Paxos) -> Option<Problem> {
        let wait = self.metrics.apply_wait.get();
        let slots = core.commit_slot().0.saturating_sub(core.applied_slot().0);
        let seconds = wait.0 / 1_000_000_000;
        (wait >= STALL_MAX && slots > 0).then_some(Problem::StateMachineBehind { slots, seconds })
    }

    /// Reports that the replica is unavailable when none of the known causes applies.
    fn outage_problem(&self, core: &Paxos) -> Option<Problem> {
        let now = self.env.now();
        let seconds = now.since(self.monitor.outage_began_at()?).0 / 1_000_000_000;
        // When the cause has gone, it takes one more probe to end the outage. That wait is not a
        // new problem, and the replica is not healthy yet either.
        let silent_for = now.since(self.clients.sessions.local.silent_since().unwrap_or(now));
        if silent_for < STALL_MAX
            && let Some(cause) = self.metrics.problem.as_ref().filter(|it| !it.is_warning())
        {
            return Some(cause.clone());
        }
        Some(if core.leader().is_some() { Problem::NoReply { seconds } } else { Problem::NoLeader })
    }

    fn scrub_problem(&self) -> Option<Problem> {
        let is_replaced = self.scrub.corrupt_slot() <= self.checkpoints.newest_slot();
        (!is_replaced).then_some(Problem::ScrubFoundCorruption)
    }

    fn checkpoint_problem(&self) -> Option<Problem> {
        Some(Problem::CheckpointFailed { cause: self.checkpoints.error()?.into() })
    }

    fn retention_problem(&self, core: &Paxos) -> Option<Problem> {
        let (peer, bytes) = self.checkpoints.log_holder(self.log.get(), core.log_first())?;
        Some(Problem::LogHeld { peer, bytes })
    }

    fn clock_problem(&self) -> Option<Problem> {
        let ahead_ms = self.time.clock_skew_ms(self.env.clock);
        (ahead_ms.unsigned_abs() >= CLOCK_SKEW_MS_MAX).then_some(Problem::ClockSkew { ahead_ms })
    }

    fn time_problem(&self) -> Option<Problem> {
        let ahead_ms = u64::try_from(self.time.skew_ms()).ok()?;
        (ahead_ms >= CLOCK_SKEW_MS_MAX).then_some(Problem::TimeAhead { ahead_ms })
    }

    /// Whether this replica has lost a part of its log.
    fn lost_state(&self, core: &Paxos) -> Option<Problem> {
        let recovered = self.log.recovered();
        if core.has_writes_in_doubt() {
            return Some(Problem::WritesInDoubt);
        }
        if core.is_repairing() {
            let parts = recovered.corrupted.len().max(1);
            return Some(Problem::LogCorrupt { parts, end_lost: recovered.end_lost });
        }
        recovered.lost_by_reboot.then_some(Problem::LogLostByReboot)
    }

    /// Whether a durable state machine is older than the log, and no peer sends a snapshot.
    fn missing_state(&self, core: &Paxos) -> Option<Problem> {
        let (storage, fetch) = (self.checkpoints.storage(), self.checkpoints.fetch());
        let storage = storage.as_ref().filter(|_| !fetch.is_active())?;
        let stored = storage.committed().max(core.applied_slot());
        let log_first = core.log_first();
        (stored.next() < log_first).then_some(Problem::StateMissing { stored, log_first })
    }

    /// Whether this replica used to be a member but no longer is. A joining replica does not count
    /// as removed, even though it replays configurations from before it was added.
    pub(crate) fn is_removed(&self, core: &Paxos) -> bool {
        self.was_member && core.is_removed()
    }

    fn membership_problem(&self, core: &Paxos) -> Option<Problem> {
        let latest = core.configurations().latest();
        let supported = self.env.options.protocol;
        if latest.protocol > supported {
            return Some(Problem::ProtocolTooOld { active: latest.protocol, supported });
        }
        if self.is_removed(core) {
            return Some(Problem::Removed);
        }

        if core.votes() || is_learner(core) {
            return None;
        }
        let node = core.node();
        if !latest.names(node) {
            let is_fetching = self.checkpoints.fetch().is_active();
            return Some(if is_fetching { Problem::Restoring } else { Problem::NotMember });
        }
        Some(match self.divergence.rollback.found() {
            Some((peer, slot)) => Problem::RolledBack { node, peer, slot },
            None => Problem::VoteLost { node },
        })
    }
}

/// Whether `problem` is a reason to check that commands still commit (rule S16).
pub(crate) fn may_stop_commands(problem: &Problem) -> bool {
    use Problem::*;
    matches!(
        problem,
        ProtocolTooOld { .. }
            | LogFull { .. }
            | DiskStalled { .. }
            | StateMissing { .. }
            | StateMachineSlow { .. }
            | FrontEndSlow { .. }
            | Restoring
            | NotMember
            | NoCommit { .. }
    )
}

/// Logs when a problem begins or ends, if nothing else does. Most problems are logged by the event
/// that causes them, but these only arise as time passes.
pub(crate) fn log_change(old: Option<&Problem>, new: Option<&Problem>) {
    use Problem::*;
    let is_gradual = |problem: &&Problem| {
        matches!(
            problem,
            DiskStalled { .. }
                | StatesDiffer { .. }
                | StateMissing { .. }
                | StateMachineSlow { .. }
                | StateMachineBehind { .. }
                | FrontEndSlow { .. }
                | NoCommit { .. }
                | NoReply { .. }
                | LogHeld { .. }
                | WritesSlowed { .. }
                | LeasesSuspended
                | ClockSkew { .. }
                | TimeAhead { .. }
        )
    };
    if old.map(discriminant) == new.map(discriminant) {
        return;
    }
    if let Some(problem) = new.filter(is_gradual) {
        tracing::warn!("{problem}");
    } else if new.is_none() && old.filter(is_gradual).is_some() {
        tracing::info!("the problem has ended; this replica is healthy again");
    }
}

/// Reports the first link that has fallen back from its configured transport. Any other problem
/// takes priority.
pub(crate) fn transport_problem(peers: &[PeerStatus]) -> Option<Problem> {
    let PeerStatus { node, link, .. } = peers.iter().find(|peer| peer.link.is_fallback())?;
    let configured = link.configured_transport.to_owned();
    Some(Problem::TransportFallback { peer: *node, configured, cause: link.last_error.clone() })
}

fn is_learner(core: &Paxos) -> bool {
    core.configurations().latest().learners.iter().any(|learner| learner.node == core.node())
}

fn leadership_problem(core: &Paxos) -> Option<Problem> {
    if is_learner(core) {
        // It takes no part in elections or leases.
        return None;
    }
    if core.is_lease_suspended() {
        return Some(Problem::LeasesSuspended);
    }
    core.leader().is_none().then_some(Problem::NoLeader)
}
