//! The follower's side of phase 2. It accepts the leader's records and learns which slots are
//! chosen.

use super::catch_up::CatchUp;
use super::membership::Members;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::fence::{Fence, HeldEvent};
use crate::trace::trace;
use crate::{Accept, Ballot, Message, NodeId, Row, Slot, ensures, old};

/// A record did not follow on from the accepted slots, so either the channel lost data or the peer
/// is faulty. The caller must reset the channel. The leader then resumes from the position in our
/// row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// The slot that we expected next.
    pub expected: Slot,
    /// The first slot of the record.
    pub found: Slot,
}

impl core::fmt::Display for Gap {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(
            f,
            "the leader's records skipped some slots: expected slot {}, but received slot {}",
            self.expected, self.found
        )
    }
}

/// Phase 2 as an acceptor.
pub(super) struct Follower<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Follower<'_> {
    /// See [`Paxos::on_accept`](super::Paxos::on_accept).
    ///
    /// We check the ballot before looking at any value: a lower one is refused, and a higher one is
    /// promised. We then accept the values only if they leave no gap, because a vote covers all
    /// slots up to its own. The record's commit slot is handled last, since it may refer to values
    /// in this very record.
    pub(super) fn on_accept(&mut self, from: NodeId, accept: &mut Accept) -> Result<(), Gap> {
        self.timers.leave_quiescence(self.state);
        let ballot = accept.ballot;
        let promised = self.state.acceptor.promised();
        // A replica whose log has failed does not vote, so it does not send a Nack to a deposed
        // leader either.
        let is_valid = ballot.node == from && self.timers.rounds.admits(ballot.round);
        if !is_valid || accept.values.is_empty() || self.state.eligibility.log_failed {
            accept.values.clear();
            return Ok(());
        }
        if ballot < promised {
            self.state.outbox.send(from, Message::Nack { ballot, promised });
            accept.values.clear();
            return Ok(());
        }
        if ballot > promised {
            // The sender has won phase 1, so a record implies a promise of its ballot.
            let held = || HeldEvent::Accept { from, accept: core::mem::take(accept) };
            let Some(cleared) = self.fence.clear_for_record(from, held) else { return Ok(()) };
            self.state.acceptor.promise(ballot, cleared);
        }

        // A record that we read while fencing may be old, so it does not show that the leader is
        // alive.
        if !self.fence.is_waiting() {
            self.transitions().follow(ballot);
            if let Some(peer) = self.state.peers.get_mut(from) {
                peer.last_contact = Some(self.state.now);
            }
        }

        self.state.acceptor.begin(ballot, self.state.commit_slot);
        let expected = self.state.acceptor.accepted_slot().next();
        if accept.first > expected {
            accept.values.clear();
            self.state.acceptor.mark();
            return Err(Gap { expected, found: accept.first });
        }
        let mut slot = accept.first;
        for value in accept.values.drain(..) {
            if slot > self.state.acceptor.accepted_slot() {
                self.state.note_value(slot, &value);
                self.state.acceptor.accept(slot, value);
            }
            slot = slot.next();
        }
        ensures!(
            checked,
            A2,
            self.state.acceptor.promised() <= ballot
                && self.state.acceptor.accepted_ballot() == ballot,
            "a record is accepted under its own ballot, which is promised"
        );

        self.learn_commit(ballot, accept.commit_slot);
        self.catch_up.raise_target(self.state.now, self.state.commit_slot, accept.commit_slot);
        if self.state.acceptor.mark() {
            self.state.mark_row_due_to_leader();
        }
        Ok(())
    }

    /// Handles a row from a leader, which doubles as its heartbeat.
    ///
    /// Rows with a ballot below our promise are ignored. Otherwise we follow the sender, answer its
    /// ping and learn its commit slot. A row carries no values, so it only makes us promise the
    /// ballot in the one case where no record will do so.
    pub(super) fn on_leader_row(&mut self, from: NodeId, row: Row) {
        let ballot = row.promised;
        let own_ballot = self.state.role.leader().map_or(Ballot::ZERO, |leader| leader.ballot);
        if ballot.node != from || ballot < self.state.acceptor.promised() || own_ballot >= ballot {
            return;
        }
        self.transitions().follow(ballot);

        // If other followers have already sent us everything that this leader proposed, no record
        // will arrive to imply a promise. Without that promise, our answers to its pings would not
        // count.
        let knows_all =
            row.accepted_ballot == ballot && row.accepted_slot <= self.state.commit_slot;
        if knows_all
            && ballot > self.state.acceptor.promised()
            && !self.state.eligibility.log_failed
        {
            let held = || HeldEvent::LeaderRow { from, row };
            let Some(cleared) = self.fence.clear(held) else { return };
            self.state.acceptor.promise(ballot, cleared);
        }
        self.answer_ping(from, ballot, &row);

        let before = self.state.commit_slot;
        self.learn_commit(ballot, row.commit_slot);
        if self.state.commit_slot != before {
            self.state.acceptor.mark();
        }
    }

    /// Answers the leader's new read-index ping in our next row.
    fn answer_ping(&mut self, from: NodeId, ballot: Ballot, row: &Row) {
        let is_new = self.state.peers.get(from).is_some_and(|peer| row.ping > peer.ping_seen);
        if !is_new || ballot != self.state.acceptor.promised() {
            return;
        }
        let lease_granted = self.reads.lease.grant_lease(self.state, ballot, row.lease_asked);
        trace!(
            self.state.settings.trace,
            "pong {ballot} {} {lease_granted} {}", row.ping, self.state.now.0
        );
        if let Some(peer) = self.state.peers.get_mut(from) {
            peer.ping_seen = row.ping;
            peer.lease_granted = lease_granted;
            peer.row_due = true;
        }
    }

    /// Learns that the leader of `ballot` reports the slots up to `commit` as chosen. We only know
    /// that our values are the chosen ones as far as we accepted them under that same ballot.
    fn learn_commit(&mut self, ballot: Ballot, commit: Slot) {
        if ballot != self.state.acceptor.accepted_ballot() {
            return;
        }
        let known = commit.min(self.state.acceptor.accepted_slot());
        let before = old!(self.state.commit_slot);
        if known > self.state.commit_slot {
            self.state.commit_slot = known;
            trace!(self.state.settings.trace, "commit {ballot} {known}");
            ensures!(
                checked,
                L1,
                self.state.acceptor.accepted_ballot() == ballot
                    && self.state.acceptor.accepted_slot() >= self.state.commit_slot
                    && before.is_none_or(|before| before < self.state.commit_slot),
                "the commit slot stays within the slots accepted under the leader's ballot"
            );
            self.members().on_commit_moved();
            self.catch_up.note_progress(self.state.now);
        }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

impl State {
    /// Schedules a row for the leader that counts our vote, because the vote has changed.
    pub(super) fn mark_row_due_to_leader(&mut self) {
        self.peers.mark_row_due(self.acceptor.accepted_ballot().node);
    }
}
