//! Recognizes the coverage scenarios that concern elections.

use crate::coverage::{Coverage, Scenario};
use std::collections::BTreeSet;

#[derive(Default)]
pub(crate) struct Elections {
    candidates: BTreeSet<usize>,
    /// The candidates that lacked committed slots when they began to campaign.
    lagging: BTreeSet<usize>,
    /// Whether there have been two candidates at once since the last leader was elected.
    has_duel: bool,
    /// The replicas that still led, possibly under a lease, when another one was elected.
    old_leaders: BTreeSet<usize>,
}

impl Elections {
    /// Records that `node` is a candidate. Returns whether its campaign has just begun.
    pub(crate) fn note_candidate(
        &mut self,
        node: usize,
        is_lagging: bool,
        coverage: &mut Coverage,
    ) -> bool {
        let is_new = self.candidates.insert(node);
        if is_new && is_lagging {
            self.lagging.insert(node);
            coverage.inject(Scenario::LaggingLeader);
        }
        if self.candidates.len() > 1 && !self.has_duel {
            self.has_duel = true;
            coverage.inject(Scenario::DuelingCandidates);
        }
        is_new
    }

    /// Records that `node` has won an election.
    pub(crate) fn note_elected(&mut self, node: usize, coverage: &mut Coverage) {
        if self.lagging.contains(&node) {
            coverage.observe(Scenario::LaggingLeader);
        }
        if std::mem::take(&mut self.has_duel) {
            coverage.observe(Scenario::DuelingCandidates);
        }
    }

    /// Records that `node` is not a candidate.
    pub(crate) fn end_campaign(&mut self, node: usize) {
        self.candidates.remove(&node);
        self.lagging.remove(&node);
    }

    /// Records that `node` still leads, although another replica has just been elected.
    pub(crate) fn note_old_leader(&mut self, node: usize, coverage: &mut Coverage) {
        self.old_leaders.insert(node);
        coverage.inject(Scenario::ElectionDuringLease);
    }

    /// Records that `node` has read its clock again, and serves no lease reads.
    pub(crate) fn note_no_lease(&mut self, node: usize, coverage: &mut Coverage) {
        if self.old_leaders.remove(&node) {
            coverage.observe(Scenario::ElectionDuringLease);
        }
    }

    pub(crate) fn note_crash(&mut self, node: usize) {
        self.end_campaign(node);
        self.old_leaders.remove(&node);
    }
}
