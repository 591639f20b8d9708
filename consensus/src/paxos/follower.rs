//! The follower's side of phase 2: accepts records, and learns which slots are chosen.

use super::Paxos;
use crate::fence::HeldEvent;
use crate::role::Role;
use crate::trace::trace;
use crate::{Accept, Ballot, Message, Nanos, NodeId, Row, RowFlags, Slot, ensures, old};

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

impl Paxos {
    /// A record arrived on the data channel. Takes the values out of `accept`.
    ///
    /// # Errors
    /// [`Gap`]: reset the channel.
    pub fn on_accept(&mut self, now: Nanos, from: NodeId, accept: &mut Accept) -> Result<(), Gap> {
        self.advance_clock(now);
        self.leave_quiescence();
        let ballot = accept.ballot;
        let promised = self.acceptor.promised();
        // A replica whose log failed does not vote, so it sends no Nack to a deposed leader either.
        if ballot.node != from || accept.values.is_empty() || self.eligibility.log_failed {
            accept.values.clear();
            return Ok(());
        }
        if ballot < promised {
            self.outbox.send(from, Message::Nack { ballot, promised });
            accept.values.clear();
            return Ok(());
        }
        if ballot > promised {
            // The sender has won phase 1, so a record implies a promise of its ballot.
            let held = || HeldEvent::Accept { from, accept: core::mem::take(accept) };
            let Some(cleared) = self.fence.clear_for_record(from, held) else { return Ok(()) };
            self.acceptor.promise(ballot, cleared);
        }
        if self.lacks_payloads(&accept.values) {
            accept.values.clear();
            return Err(Gap {
                expected: self.acceptor.accepted_slot().next(),
                found: accept.first,
            });
        }

        // A record that is read behind a fence may be old: it is no sign of a working leader.
        if !self.fence.is_waiting() {
            self.follow(ballot);
            if let Some(peer) = self.peers.get_mut(from) {
                peer.last_contact = Some(self.now);
            }
        }

        self.acceptor.begin(ballot, self.commit_slot);
        let expected = self.acceptor.accepted_slot().next();
        if accept.first > expected {
            accept.values.clear();
            self.acceptor.mark();
            return Err(Gap { expected, found: accept.first });
        }
        let mut slot = accept.first;
        for value in accept.values.drain(..) {
            if slot > self.acceptor.accepted_slot() {
                self.note_value(slot, &value);
                let stored = self.stored_form(value);
                self.acceptor.accept(slot, stored);
            }
            slot = slot.next();
        }
        ensures!(
            checked,
            A2,
            self.acceptor.promised() <= ballot && self.acceptor.accepted_ballot() == ballot,
            "a record is accepted under its own ballot, which is promised"
        );

        self.learn_commit(ballot, accept.commit_slot);
        self.catch_up.raise_target(self.now, self.commit_slot, accept.commit_slot);
        if self.acceptor.mark() {
            self.mark_row_due_to_leader();
        }
        Ok(())
    }

    /// A peer's row arrived: its vote, heartbeat, commit slot and read-index ping.
    pub fn on_row(&mut self, now: Nanos, from: NodeId, row: Row) {
        self.advance_clock(now);
        let Some(peer) = self.peers.get_mut(from) else { return };
        let before = core::mem::replace(&mut peer.row, row);
        peer.row_is_current = true;
        peer.note_vote();
        peer.last_contact = Some(self.now);

        self.election.observe_round(row.promised.round);
        self.revoke_pre_vote(from, row.promised);
        self.catch_up.raise_target(self.now, self.commit_slot, row.commit_slot);
        self.check_heartbeat_rate(from, row.heartbeat);

        if row.flags.has(RowFlags::LEADING) {
            self.on_leader_row(from, row);
        } else if before.flags.has(RowFlags::LEADING) && self.leader.node() == Some(from) {
            // The leader stepped down: no need to wait for an election timeout.
            self.on_leader_lost();
            self.election.expire_within(self.now, self.settings.election_timeout_min);
        }
        if let Role::Leader(_) = self.role {
            self.on_follower_row(from, row);
        }
        self.update_quiescence(from, before, row);
    }

    pub(super) fn on_leader_row(&mut self, from: NodeId, row: Row) {
        let ballot = row.promised;
        let own_ballot = self.role.leader().map_or(Ballot::ZERO, |leader| leader.ballot);
        if ballot.node != from || ballot < self.acceptor.promised() || own_ballot >= ballot {
            return;
        }
        self.follow(ballot);

        // If other followers sent us everything that this leader proposed, no record arrives that
        // implies a promise. Without one our answers to its pings would not count.
        let knows_all = row.accepted_ballot == ballot && row.accepted_slot <= self.commit_slot;
        if knows_all && ballot > self.acceptor.promised() && !self.eligibility.log_failed {
            let held = || HeldEvent::LeaderRow { from, row };
            let Some(cleared) = self.fence.clear(held) else { return };
            self.acceptor.promise(ballot, cleared);
        }
        self.answer_ping(from, ballot, &row);

        let before = self.commit_slot;
        self.learn_commit(ballot, row.commit_slot);
        if self.commit_slot != before {
            self.acceptor.mark();
        }
    }

    /// Answers a new read-index ping of the leader in our next row.
    fn answer_ping(&mut self, from: NodeId, ballot: Ballot, row: &Row) {
        let is_new = self.peers.get(from).is_some_and(|peer| row.ping > peer.ping_seen);
        if !is_new || ballot != self.acceptor.promised() {
            return;
        }
        let lease_granted = self.grant_lease(ballot, row.lease_asked);
        trace!(self.settings.trace, "pong {ballot} {} {lease_granted} {}", row.ping, self.now.0);
        if let Some(peer) = self.peers.get_mut(from) {
            peer.ping_seen = row.ping;
            peer.lease_granted = lease_granted;
            peer.row_due = true;
        }
    }

    /// The leader of `ballot` reports the slots up to `commit` as chosen. Our values are the chosen
    /// ones only as far as we accepted them under the same ballot.
    fn learn_commit(&mut self, ballot: Ballot, commit: Slot) {
        if ballot != self.acceptor.accepted_ballot() {
            return;
        }
        let known = commit.min(self.acceptor.accepted_slot());
        let before = old!(self.commit_slot);
        if known > self.commit_slot {
            self.commit_slot = known;
            trace!(self.settings.trace, "commit {ballot} {known}");
            ensures!(
                checked,
                L1,
                self.acceptor.accepted_ballot() == ballot
                    && self.acceptor.accepted_slot() >= self.commit_slot
                    && before.is_none_or(|before| before < self.commit_slot),
                "the commit slot stays within the slots accepted under the leader's ballot"
            );
            self.on_commit_moved();
            self.catch_up.note_progress(self.now);
        }
    }

    /// Our vote changed: the owner of its ballot counts it.
    pub(super) fn mark_row_due_to_leader(&mut self) {
        self.peers.mark_row_due(self.acceptor.accepted_ballot().node);
    }
}
