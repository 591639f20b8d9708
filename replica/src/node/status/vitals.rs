//! The parts of a replica's health that its peers must know, and the checks of its surroundings.

use crate::node::parts::Parts;
use crate::status::verdict::{has_healthy_majority, is_fully_connected};
use crate::status::{Availability, Problem, Severity, Status};
use quorate_consensus::{Nanos, NodeId, RowFlags};

/// The bit of a row's application tag that says that the sender is healthy.
const HEALTHY: u32 = 1;
/// The bit that says that the sender is connected to every voter.
const CONNECTED: u32 = 2;
/// The bits that are left for the application.
pub(crate) const APPLICATION_BITS: u32 = !(HEALTHY | CONNECTED);

const DIRECTORY_INTERVAL: Nanos = Nanos::from_millis(200);

/// What the replica has found out about itself, as of its last status.
#[derive(Default)]
pub(crate) struct Vitals {
    /// The replica's own bits of the application tag.
    pub(crate) tag: u32,
    pub(crate) is_directory_gone: bool,
    /// Whether a fault of its own keeps the replica from serving. Its rows then ask the leader to
    /// give it neither the leadership nor a vote (rules E9, C5). It still campaigns, because a bad
    /// leader is better than none.
    pub(crate) is_unfit: bool,
    /// Whether that fault lasts until somebody fixes it, so that a leader should hand over. A slow
    /// disk or command does not count, because the core measures those against the successor's.
    pub(crate) has_lasting_fault: bool,
    /// Whether the other healthy voters are a majority by themselves.
    has_healthy_majority: bool,
    next_directory_check: Nanos,
    /// The configured members that have been voters since this process started. This way we don't
    /// report a member that an operator removes later.
    seen_voters: Vec<NodeId>,
}

impl Vitals {
    /// Whether a write could commit without being durable, because writes to a deleted file still
    /// succeed.
    #[inline]
    pub(crate) fn lacks_durable_majority(&self) -> bool {
        self.is_directory_gone && !self.has_healthy_majority
    }

    /// Makes the next status check the directory, because somebody is waiting for an answer.
    pub(crate) fn recheck_directory(&mut self) {
        self.next_directory_check = Nanos(0);
    }
}

/// Returns whether the sender of a row is healthy, and whether it is connected to every voter.
pub(super) fn of_peer(flags: RowFlags) -> (bool, bool) {
    (flags.app_tag() & HEALTHY != 0, flags.app_tag() & CONNECTED != 0)
}

/// Whether the sender of a row cannot lead because of a problem, and not merely by choice.
pub(crate) fn is_unfit(flags: RowFlags) -> bool {
    flags.has(RowFlags::NOT_ELIGIBLE) && flags.app_tag() & HEALTHY == 0
}

/// Whether the replica's problem makes it unfit. Problems that a bad leader causes must not, or
/// that leader would have no successor. The core already knows about outright failures.
fn has_own_fault(status: &Status) -> bool {
    use Problem::*;
    match status.problem {
        Some(DiskStalled { .. } | StateMachineSlow { .. } | FrontEndSlow { .. } | Restoring) => {
            true
        }
        // Under heavy load, a new voter may be behind for as long as the load lasts.
        Some(StateMachineBehind { .. }) => status.votes,
        _ => false,
    }
}

impl Parts {
    /// Updates the [`Vitals`] from a status that is about to be published.
    pub(super) fn check_vitals(&mut self, status: &Status) {
        self.check_directory();
        if status.recovered_from.is_some() {
            self.check_recovery(status);
        }

        let is_healthy = status.leader.is_some()
            && status.availability != Availability::Unavailable
            && status.problem.as_ref().is_none_or(Problem::is_warning)
            && self.env.shared.health.find(Severity::UnsafeToRestart).is_none();
        let bit = |bit, is_set| if is_set { bit } else { 0 };
        let tag = bit(HEALTHY, is_healthy) | bit(CONNECTED, is_fully_connected(status));

        let vitals = &mut self.metrics.vitals;
        vitals.has_healthy_majority = has_healthy_majority(status);
        vitals.has_lasting_fault = self.env.shared.health.find(Severity::NotReady).is_some();
        vitals.is_unfit = has_own_fault(status) || vitals.has_lasting_fault;
        if std::mem::replace(&mut vitals.tag, tag) != tag {
            // The periodic checks send the tag, so a quiescent replica must not fall asleep yet.
            self.checked_at = Nanos(0);
        }
    }

    /// Checks that the log is still in place, unless that was done just before.
    pub(crate) fn check_directory(&mut self) {
        let (now, log, vitals) = (self.env.now(), self.log.get(), &mut self.metrics.vitals);
        if now < vitals.next_directory_check {
            return;
        }
        vitals.next_directory_check = now + DIRECTORY_INTERVAL;
        // If the directory can't be examined, the previous answer stands.
        let Ok(is_in_place) = log.is_in_place() else { return };
        vitals.is_directory_gone = !is_in_place;
        let directory = vitals.is_directory_gone.then(|| log.directory()).flatten();
        let problem =
            directory.map(|path| Problem::DirectoryGone { directory: path.display().to_string() });
        self.env.shared.report_problems("quorate.directory", Vec::from_iter(problem));
    }

    /// A recovery leaves a single voter, and it is easy to forget to add the others again.
    fn check_recovery(&mut self, status: &Status) {
        // A replica that is still catching up would judge an outdated configuration.
        let is_current = status.leader.is_some() && status.votes && !status.is_replaying();
        let members = status.configuration.as_ref().filter(|_| is_current);
        let problem = members.and_then(|members| {
            let seen = &mut self.metrics.vitals.seen_voters;
            let mut missing = self.env.options.internal.contacts.clone();
            missing.retain(|node| !seen.contains(node));
            let is_voter = |node: &mut NodeId| members.voters.iter().any(|it| it.node == *node);
            seen.extend(missing.extract_if(.., is_voter));
            let voters = members.voters.len();
            // Other hosts may take the place of a shard's lost ones, and nobody edits its list.
            let own = &self.env.options.internal;
            let is_complete =
                missing.is_empty() || own.shard.is_some() && voters >= own.contacts.len();
            (!is_complete).then_some(Problem::RecoveryUnfinished { voters, missing })
        });
        self.env.shared.report_problems("quorate.recovery", Vec::from_iter(problem));
    }
}
