//! How checkpoints affect the protocol. The slots that a checkpoint covers are known to be chosen,
//! even though their values may no longer be in any log.

use super::catch_up::CatchUp;
use super::learner::Learner;
use super::state::State;
use crate::role::Role;
use crate::trace::trace;
use crate::{
    Ballot, Configurations, Nanos, NodeId, PersistNumber, RowFlags, Slot, ensures, requires,
};
use alloc::vec::Vec;

impl Learner<'_> {
    /// See [`Paxos::on_snapshot_ballot`](super::Paxos::on_snapshot_ballot).
    pub(super) fn on_snapshot_ballot(&mut self, ballot: Ballot) -> bool {
        !self.state.eligibility.log_failed
            && self.timers.rounds.admits(ballot.round)
            && self.promise_learned_ballot(ballot)
            && self.state.is_promise_durable()
    }

    /// See [`Paxos::on_checkpoint`](super::Paxos::on_checkpoint).
    pub(super) fn on_checkpoint(&mut self, now: Nanos, slot: Slot, configurations: Configurations) {
        self.state.now = self.state.now.max(now);
        requires!(always, K3, slot >= self.state.applied_slot, "a state machine never moves back");
        let is_news = slot > self.state.commit_slot;
        if is_news {
            if let Role::Leader(_) = self.state.role {
                self.transitions().step_down("a checkpoint contains slots that it did not commit");
            }
            trace!(self.state.settings.trace, "checkpoint {slot}");
            self.state.commit_slot = slot;
            self.catch_up.trim_log(slot.next());
            self.state.acceptor.window.begin_at(slot.next());
            self.state.acceptor.chosen_through(slot);
            self.state.acceptor.mark();
            self.members().adopt_configurations(slot, configurations);
            self.catch_up.note_progress(self.state.now);
            self.state.peers.mark_rows_due();
        } else {
            self.members().restore_history(slot, &configurations);
        }
        self.state.applied_slot = slot;
        ensures!(
            checked,
            K3,
            self.state.commit_slot >= slot && self.state.acceptor.accepted_slot() >= slot,
            "a checkpoint covers chosen slots only"
        );
        ensures!(
            checked,
            K4,
            !is_news || self.catch_up.log_first > slot,
            "superseded slots are read from no log"
        );

        self.after_apply();
        if let Role::Adopting(_) = self.state.role
            && is_news
        {
            self.timers.restart_election_timer(self.state);
            self.adopter().continue_adoption();
        }
    }
}

impl CatchUp {
    /// Whether the next slot to apply has already been trimmed from the log, for example because a
    /// checkpoint was lost.
    pub(super) fn lacks_trimmed_slots(&self, state: &State) -> bool {
        let next = state.applied_slot.next();
        next < self.log_first && next < state.acceptor.window.first()
    }

    /// See [`Paxos::snapshot_needed`](super::Paxos::snapshot_needed).
    pub(super) fn snapshot_needed(&self, state: &State) -> Option<Slot> {
        if state.eligibility.log_failed {
            return None;
        }
        // The slots are known to be chosen, and only the state machine is missing them. This can
        // happen to a leader too, and if it is the only voter, it cannot hand over to anyone else.
        if self.lacks_trimmed_slots(state) {
            return Some(self.log_first.previous());
        }
        if matches!(state.role, Role::Leader(_)) {
            return None;
        }

        // A peer may have the slot but fail to deliver it, for example because its disk is stalled.
        // It remains a source, but must not keep us from fetching a snapshot from a peer that has
        // trimmed its log.
        let first = state.commit_slot.next();
        let is_trimmed = state.peers_ahead().any(|peer| peer.log_first > first);
        let mut others = state.peers_ahead().filter(|peer| peer.log_first <= first);
        (is_trimmed && others.all(|peer| peer.lacks == first)).then_some(first)
    }
}

impl State {
    /// The ballot to send with a snapshot. No slot up to this replica's commit slot was first
    /// chosen under a higher ballot (rule L7).
    #[must_use]
    pub fn snapshot_ballot(&self) -> Ballot {
        let ballot = self.acceptor.promised();
        trace!(self.settings.trace, "snapshot {} {ballot}", self.commit_slot);
        ballot
    }

    /// The persist that must be durable before a checkpoint of the applied slot may become durable
    /// (rule K9).
    #[must_use]
    pub fn checkpoint_barrier(&self) -> PersistNumber {
        trace!(self.settings.trace, "snapshot {} {}", self.commit_slot, self.acceptor.promised());
        self.acceptor.emitted()
    }

    /// Whether `peer` has sent a row in the last `within`, or is connected and quiescent.
    #[must_use]
    pub fn is_peer_reachable(&self, peer: NodeId, within: Nanos) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.is_reachable(self.now, within))
    }

    /// The peers that may have a snapshot of `at_least` or later, best first. All replicas use the
    /// same order, so that they share one snapshot: followers by ID, then the leader (rule K17).
    #[must_use]
    pub fn snapshot_sources(&self, at_least: Slot) -> Vec<NodeId> {
        let within = self.settings.election_timeout_min;
        let mut able: Vec<_> = self
            .peers
            .iter()
            .filter(|peer| peer.row.applied_slot >= at_least && peer.is_reachable(self.now, within))
            .collect();
        able.sort_by_key(|peer| (peer.row.flags.has(RowFlags::LEADING), peer.node));
        able.into_iter().map(|peer| peer.node).collect()
    }
}
