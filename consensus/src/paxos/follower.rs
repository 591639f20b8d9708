//! The follower's side of phase 2: accepts records, and learns which slots are chosen.

use super::catch_up::CatchUp;
use super::membership::Members;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::fence::{Fence, HeldEvent};
use crate::trace::trace;
use crate::{Accept, Ballot, Message, NodeId, Row, Slot, ensures, old};

/// A record that does not continue the accepted slots: the channel lost data, or the peer is
/// faulty. The caller resets the channel, and the leader then continues from our row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// The slot that was due.
    pub expected: Slot,
    /// The first slot of the record.
    pub found: Slot,
}

impl core::fmt::Display for Gap {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "expected slot {}, received slot {}", self.expected, self.found)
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
    /// The ballot is settled before any value is looked at: a lower one is refused, and a higher
    /// one is promised. Values are then accepted only without a gap, since a vote covers all slots
    /// up to its own. The commit slot of the record comes last, because it may refer to the values
    /// that the same record has just brought.
    pub(super) fn on_accept(&mut self, from: NodeId, accept: &mut Accept) -> Result<(), Gap> {
        self.timers.leave_quiescence(self.state);
        let ballot = accept.ballot;
        let promised = self.state.acceptor.promised();
        // A replica whose log failed does not vote, so it sends no Nack to a deposed leader either.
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

        // A record that is read behind a fence may be old: it is no sign of a working leader.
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

    /// A row of a leader arrived: its heartbeat.
    ///
    /// Rows of a ballot below the own promise are ignored. Otherwise this replica follows the
    /// sender, answers its ping, and learns its commit slot. A row has no values, so it leads to a
    /// promise only in the one case in which no record will.
    pub(super) fn on_leader_row(&mut self, from: NodeId, row: Row) {
        let ballot = row.promised;
        let own_ballot = self.state.role.leader().map_or(Ballot::ZERO, |leader| leader.ballot);
        if ballot.node != from || ballot < self.state.acceptor.promised() || own_ballot >= ballot {
            return;
        }
        self.transitions().follow(ballot);

        // If other followers sent us everything that this leader proposed, no record arrives that
        // implies a promise. Without one our answers to its pings would not count.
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

    /// Answers a new read-index ping of the leader in our next row.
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

    /// The leader of `ballot` reports the slots up to `commit` as chosen. Our values are the chosen
    /// ones only as far as we accepted them under the same ballot.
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
    /// Our vote changed: the owner of its ballot counts it.
    pub(super) fn mark_row_due_to_leader(&mut self) {
        self.peers.mark_row_due(self.acceptor.accepted_ballot().node);
    }
}
