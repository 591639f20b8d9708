//! Checkpoints: slots that are known chosen although their values are not available.

use super::Paxos;
use crate::role::Role;
use crate::trace::trace;
use crate::{Ballot, Configurations, Nanos, NodeId, PersistNumber, Slot, ensures, requires};

impl Paxos {
    /// The ballot to send with a snapshot: no slot up to the commit slot of this replica was first
    /// chosen under a higher one (rule L7).
    #[must_use]
    pub fn snapshot_ballot(&self) -> Ballot {
        let ballot = self.acceptor.promised();
        trace!(self.settings.trace, "snapshot {} {ballot}", self.commit_slot);
        ballot
    }

    /// A peer sends a snapshot with its [`Paxos::snapshot_ballot`]. Promises that ballot, and
    /// returns whether the promise is durable. Only then may the snapshot be written (rule L7).
    pub fn on_snapshot_ballot(&mut self, now: Nanos, ballot: Ballot) -> bool {
        self.advance_clock(now);
        !self.eligibility.log_failed
            && self.promise_learned_ballot(ballot)
            && self.is_promise_durable()
    }

    /// The persist that must be durable before a checkpoint of the applied slot is (rule K9).
    #[must_use]
    pub fn checkpoint_barrier(&self) -> PersistNumber {
        trace!(self.settings.trace, "snapshot {} {}", self.commit_slot, self.acceptor.promised());
        self.acceptor.emitted()
    }

    /// The state machine was restored from a durable checkpoint of `slot`: a local one after a
    /// start, or the snapshot of a peer.
    ///
    /// A checkpoint covers chosen slots only, so every slot up to `slot` is known chosen (rules K1,
    /// K3). The promise and the accepted slots above it are unchanged. If `slot` was not known
    /// chosen before, the log need not contain the chosen values up to it, and is no longer read
    /// for peers.
    ///
    /// # Panics
    /// If the state machine has applied more already.
    pub fn on_checkpoint(&mut self, now: Nanos, slot: Slot, configurations: Configurations) {
        self.now = self.now.max(now);
        requires!(always, K3, slot >= self.applied_slot, "a state machine never moves back");
        let is_news = slot > self.commit_slot;
        if is_news {
            if let Role::Leader(_) = self.role {
                self.step_down("a checkpoint contains slots that it did not commit");
            }
            trace!(self.settings.trace, "checkpoint {slot}");
            self.commit_slot = slot;
            self.catch_up.trim_log(slot.next());
            self.acceptor.window.begin_at(slot.next());
            self.acceptor.chosen_through(slot);
            self.acceptor.mark();
            self.adopt_configurations(slot, configurations);
            self.catch_up.note_progress(self.now);
            self.peers.mark_rows_due();
        } else {
            self.restore_history(slot, &configurations);
        }
        self.applied_slot = slot;
        ensures!(
            checked,
            K3,
            self.commit_slot >= slot && self.acceptor.accepted_slot() >= slot,
            "a checkpoint covers chosen slots only"
        );
        ensures!(
            checked,
            K4,
            !is_news || self.catch_up.log_first > slot,
            "superseded slots are read from no log"
        );

        self.after_apply();
        if let Role::Adopting(_) = self.role
            && is_news
        {
            self.restart_election_timer();
            self.continue_adoption();
        }
    }

    /// The applied values may differ from those of the other replicas (rule D3): no peer receives
    /// them from this replica any longer.
    pub fn discard_applied_values(&mut self) {
        self.acceptor.window.begin_at(self.applied_slot.next());
        self.catch_up.trim_log(self.applied_slot.next());
    }

    /// The log was trimmed, and starts at `first`.
    pub fn on_log_trimmed(&mut self, first: Slot) {
        self.catch_up.trim_log(first);
    }

    /// The first slot that the log can deliver.
    #[must_use]
    pub fn log_first(&self) -> Slot {
        self.catch_up.log_first
    }

    /// The minimum slot of the snapshot that this replica needs. None while a log may still deliver
    /// the next slot (rule K6).
    #[must_use]
    pub fn snapshot_needed(&self) -> Option<Slot> {
        if self.eligibility.log_failed || matches!(self.role, Role::Leader(_)) {
            return None;
        }
        // A witness uses only the configurations of a snapshot (rule W2).
        if self.settings.witness {
            return self.is_catch_up_stalled().then_some(self.commit_slot.next());
        }
        let next = self.applied_slot.next();
        if next < self.catch_up.log_first && next < self.acceptor.window.first() {
            return Some(self.catch_up.log_first.previous());
        }

        // A peer may have the slot and fail to deliver it, for example because its disk hangs. It
        // remains a source, but is no reason to ignore the snapshot of a peer that trimmed its log.
        let first = self.commit_slot.next();
        let is_trimmed = self.peers_ahead().any(|peer| peer.log_first > first);
        let mut others = self.peers_ahead().filter(|peer| peer.log_first <= first);
        (is_trimmed && others.all(|peer| peer.lacks == first)).then_some(first)
    }

    /// A peer that may have a snapshot of `at_least` or later. Avoids the leader, and the peer
    /// `failed`, if there is a choice.
    #[must_use]
    pub fn snapshot_source(&self, at_least: Slot, failed: Option<NodeId>) -> Option<NodeId> {
        let within = self.settings.election_timeout_min;
        let able = self.peers.iter().filter(|peer| {
            peer.row.applied_slot >= at_least
                && peer.is_alive(self.now, within)
                && !peer.is_witness()
        });
        self.preferred_source(able, failed)
    }
}
