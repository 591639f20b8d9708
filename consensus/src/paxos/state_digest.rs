//! The digest by which the model checker (`tests/model`) recognizes equal states.
//!
//! Two replicas with the same digest react to the same events with the same effects, if
//! * the clock stops, or jumps beyond every timeout;
//! * leases, reads and quiescence are disabled;
//! * rows are published whenever they contain news, not only when they are due;
//! * every candidate has seen all rounds, and receives the pre-votes that it requests.
//!
//! The digest therefore replaces times by "within the timeout or not", and omits counters such as
//! heartbeats, pings, versions and random waits.

use super::Paxos;
use crate::role::{Leader, Progress, Role, Transfer};
use crate::{Nanos, Row, RowFlags};
use core::hash::{Hash, Hasher};

impl Paxos {
    /// Feeds everything that determines later effects to `hasher`.
    pub fn hash_canonical<H: Hasher>(&self, hasher: &mut H) {
        let is_over = |deadline: Nanos| self.state.now >= deadline;
        let is_recent =
            |at: Nanos| self.state.now.since(at) < self.state.settings.election_timeout_min;
        (&self.state.configurations, self.state.commit_slot, self.state.applied_slot).hash(hasher);
        (self.state.leader.ballot, self.state.leader.last_contact.is_some_and(is_recent))
            .hash(hasher);
        let eligibility = &self.state.eligibility;
        (eligibility.state_intact, eligibility.may_lead, eligibility.log_failed).hash(hasher);
        self.state.membership.hash_canonical(hasher);
        self.state.acceptor.hash_canonical(hasher);

        for peer in self.state.peers.iter() {
            (peer.node, peer.row.canonical()).hash(hasher);
            (peer.last_contact.is_some_and(is_recent), peer.row_is_current).hash(hasher);
            (peer.linked, peer.removal_deadline.map(is_over), peer.lacks).hash(hasher);
            (peer.log_first, peer.written).hash(hasher);
        }
        self.catch_up.hash_canonical(self.state.now, hasher);
        self.state.outbox.hash_canonical(hasher);
        self.fence.hash(hasher);
        self.state.role.hash_canonical(self.state.now, hasher);
    }
}

impl Row {
    /// The part of a row that matters while leases, reads and quiescence are disabled.
    #[must_use]
    pub fn canonical(&self) -> impl Hash + Eq + Copy + use<> {
        let flags = RowFlags::LEADING
            | RowFlags::STATE_LOST
            | RowFlags::LOG_FAILED
            | RowFlags::NOT_ELIGIBLE
            | RowFlags::PASSIVE;
        let vote = (self.accepted_ballot, self.accepted_slot);
        (self.promised, vote, self.commit_slot, self.flags.0 & flags, self.incarnation)
    }
}

impl Role {
    fn hash_canonical<H: Hasher>(&self, now: Nanos, hasher: &mut H) {
        core::mem::discriminant(self).hash(hasher);
        match self {
            Self::Follower => {}
            Self::PreCandidate(candidate) => candidate.hash(hasher),
            Self::Candidate(candidate) => candidate.hash(hasher),
            Self::Adopting(adopting) => adopting.hash(hasher),
            Self::Leader(leader) => leader.hash_canonical(now, hasher),
        }
    }
}

impl Leader {
    fn hash_canonical<H: Hasher>(&self, now: Nanos, hasher: &mut H) {
        (self.ballot, self.barrier, self.next_slot).hash(hasher);
        for progress in &self.progress {
            let Progress { node, next, incarnation, matched, .. } = progress;
            (node, next, incarnation, matched).hash(hasher);
            (progress.passive, progress.behind_reported).hash(hasher);
        }
        let transfer = self.transfer.as_ref();
        let transfer = transfer.map(|&Transfer { to, deadline, closing, requested, resigns }| {
            (to, now >= deadline, closing, requested, resigns)
        });
        transfer.hash(hasher);
    }
}
