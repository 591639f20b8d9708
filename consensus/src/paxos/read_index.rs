//! Linearizable reads using a read index (Raft thesis, section 6.4; etcd's `ReadOnlySafe`).
//!
//! The leader records its commit slot and pings its peers through its rows (the status blocks that
//! it publishes to them). If a quorum answers and none of them has promised a higher ballot, then
//! no newer leader had committed anything when the read arrived. The recorded slot therefore
//! includes every acknowledged write. Reads that arrive while a ping is outstanding wait for the
//! next ping, and all share it.

use super::lease::Lease;
use super::state::State;
use crate::role::{Leader, Role};
use crate::trace::trace;
use crate::{Message, Nanos, NodeId, Slot, requires};
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Says that local reads with tickets up to `through` may run once `slot` has been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadReady {
    /// The highest released ticket.
    pub through: u64,
    /// The slot to apply first.
    pub slot: Slot,
}

/// Reads that one confirmation releases.
#[derive(Clone, Debug, Default)]
struct ReadRound {
    /// The highest local ticket.
    local: Option<u64>,
    /// The highest request ID of each peer.
    peers: Vec<(NodeId, u64)>,
}

/// Reads that wait until a quorum has answered a ping of the leader.
#[derive(Clone, Debug)]
struct Confirming {
    ping: u64,
    /// The commit slot when the ping was sent.
    slot: Slot,
    batch: ReadRound,
}

/// A follower's request to its leader.
#[derive(Clone, Debug)]
struct Forwarded {
    id: u64,
    /// The reads that the answer releases.
    batch: ReadRound,
    deadline: Nanos,
}

/// All pending reads, whatever stage they are in.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    /// The newest local ticket.
    tickets: u64,
    waiting: ReadRound,
    /// Leader: reads that arrived before the last clock reading. A lease that is valid now covers
    /// them.
    aged: ReadRound,
    /// Leader: the ping in progress.
    confirming: Option<Confirming>,
    /// Follower: the request in progress.
    forwarded: Option<Forwarded>,
    /// The newest request ID.
    requests: u64,
    /// A valid lease replaces the ping.
    pub(super) lease: Lease,
    pub(super) ready: VecDeque<ReadReady>,
}

impl Reads {
    /// Request IDs start at a random number, so that a delayed answer to a request from before a
    /// restart does not match a new request.
    pub(super) fn new(seed: u64) -> Self {
        Self { requests: seed >> 1, ..Self::default() }
    }

    /// Whether any read is waiting.
    pub(super) fn is_pending(&self) -> bool {
        self.has_unconfirmed() || self.confirming.is_some() || self.forwarded.is_some()
    }

    /// Whether any waiting reads are not covered by a ping yet.
    fn has_unconfirmed(&self) -> bool {
        !self.waiting.is_empty() || !self.aged.is_empty()
    }

    /// Records that the clock has been read since all waiting reads arrived.
    pub(super) fn age(&mut self) {
        if !self.waiting.is_empty() {
            let waiting = core::mem::take(&mut self.waiting);
            self.aged.merge(waiting);
        }
    }

    /// Drops `peer`'s requests when its link changes, because it may have restarted and may reuse
    /// their IDs.
    pub(super) fn forget_peer(&mut self, peer: NodeId) {
        self.waiting.peers.retain(|(node, _)| *node != peer);
        self.aged.peers.retain(|(node, _)| *node != peer);
        if let Some(Confirming { batch, .. }) = &mut self.confirming {
            batch.peers.retain(|(node, _)| *node != peer);
        }
        if let Some(Forwarded { batch, .. }) = &mut self.forwarded {
            batch.peers.retain(|(node, _)| *node != peer);
        }
    }

    /// Moves the forwarded reads back to the waiting stage.
    fn take_back_forwarded(&mut self) {
        if let Some(Forwarded { batch, .. }) = self.forwarded.take() {
            let later = core::mem::replace(&mut self.waiting, batch);
            self.waiting.merge(later);
        }
    }
}

impl ReadRound {
    fn is_empty(&self) -> bool {
        self.local.is_none() && self.peers.is_empty()
    }

    fn merge(&mut self, later: Self) {
        self.local = self.local.max(later.local);
        for (node, id) in later.peers {
            self.add_peer(node, id);
        }
    }

    fn add_peer(&mut self, node: NodeId, id: u64) {
        match self.peers.iter_mut().find(|(peer, _)| *peer == node) {
            // Messages arrive in order, and a restarted peer starts from a different ID, so the
            // latest ID always wins.
            Some((_, held)) => *held = id,
            None => self.peers.push((node, id)),
        }
    }
}

impl Reads {
    /// Adds a local read, and returns its ticket.
    pub(super) fn add_read(&mut self, state: &State) -> u64 {
        self.tickets += 1;
        self.waiting.local = Some(self.tickets);
        trace!(state.settings.trace, "read {}", self.tickets);
        self.tickets
    }

    /// Whether the pending reads need only another clock reading.
    pub(super) fn do_reads_need_clock(&self, state: &State) -> bool {
        self.has_unconfirmed() && self.lease.holds_lease(state)
    }

    /// See [`Paxos::start_reads`](super::Paxos::start_reads).
    #[inline]
    pub(super) fn start_reads(&mut self, state: &mut State) {
        if self.has_unconfirmed() {
            self.start_unconfirmed_reads(state);
        }
    }

    fn start_unconfirmed_reads(&mut self, state: &mut State) {
        if self.lease.holds_lease(state) {
            trace!(state.settings.trace, "lease {}", state.now.0);
            let batch = core::mem::take(&mut self.aged);
            return self.release_reads(state, batch, state.commit_slot);
        }
        match state.role.leader().map(|leader| leader.barrier) {
            Some(barrier) => self.start_ping(state, barrier),
            None => self.forward_reads(state),
        }
    }

    /// Sends a ping for all waiting reads, unless one is in progress.
    fn start_ping(&mut self, state: &mut State, barrier: Slot) {
        // A new leader's commit slot may be behind what an earlier leader acknowledged.
        if self.confirming.is_some() || state.commit_slot < barrier {
            return;
        }

        let ping = self.lease.next_ping(state);
        self.age();
        let batch = core::mem::take(&mut self.aged);
        self.confirming = Some(Confirming { ping, slot: state.commit_slot, batch });
        state.peers.mark_rows_due();
        self.confirm_reads(state);
    }

    fn release_reads(&mut self, state: &mut State, batch: ReadRound, slot: Slot) {
        requires!(
            checked,
            R1,
            state.is_leader() && slot <= state.commit_slot,
            "a leader releases reads at a committed slot"
        );
        if batch.is_empty() {
            return;
        }
        if let Some(through) = batch.local {
            trace!(state.settings.trace, "ready {through} {slot}");
            self.ready.push_back(ReadReady { through, slot });
        }
        let newest = state.role.leader().map_or(slot, Leader::newest_slot);
        for (node, id) in batch.peers {
            // The peer will run its reads once it has applied `slot`.
            if let Some(peer) = state.peers.get_mut(node) {
                peer.row_due |= peer.commit_due;
            }
            state.outbox.send(node, Message::ReadIndexReply { id, slot: Some(slot), newest });
        }
    }

    /// Asks the leader for a read index, for our own reads and for those from peers that cannot
    /// reach the leader.
    fn forward_reads(&mut self, state: &mut State) {
        if state.other_leader().is_none() {
            // Only forward to a leader, so that requests cannot go around in a loop.
            for (node, id) in core::mem::take(&mut self.waiting.peers) {
                self.reject_read(state, node, id);
            }
        }
        let target = state.request_target().filter(|target| *target != state.settings.node);
        let Some(target) = target else { return };
        if self.forwarded.is_some() || self.waiting.is_empty() {
            return;
        }

        self.requests += 1;
        let id = self.requests;
        let batch = core::mem::take(&mut self.waiting);
        let deadline = state.now + state.settings.election_timeout_min;
        self.forwarded = Some(Forwarded { id, batch, deadline });
        state.outbox.send(target, Message::ReadIndex { id });
    }

    /// Releases the reads covered by the leader's ping, if a quorum has answered it.
    #[inline]
    pub(super) fn confirm_reads(&mut self, state: &mut State) {
        if self.confirming.is_some() || self.has_unconfirmed() {
            self.confirm_waiting_reads(state);
        }
    }

    fn confirm_waiting_reads(&mut self, state: &mut State) {
        let Role::Leader(leader) = &state.role else { return };
        let Some(Confirming { ping, slot, .. }) = self.confirming else {
            if state.commit_slot >= leader.barrier {
                self.start_reads(state);
            }
            return;
        };

        // Every quorum that elects a later leader intersects this one.
        let confirmed = state.configurations.is_quorum_from(slot.next(), |member| {
            let has_answered =
                |member| leader.progress_of(member).is_some_and(|progress| progress.pong >= ping);
            state.is_me(member) || has_answered(member)
        });
        if !confirmed || state.acceptor.promised() != leader.ballot {
            return;
        }
        let Some(Confirming { batch, .. }) = self.confirming.take() else { return };
        trace!(state.settings.trace, "confirm {ping} {}", batch.local.unwrap_or(0));
        self.release_reads(state, batch, slot);
        self.start_reads(state);
    }

    pub(super) fn on_read_index(&mut self, state: &mut State, from: NodeId, id: u64) {
        let can_forward = state.other_leader().is_some_and(|leader| leader != from);
        if state.is_leader() || can_forward {
            self.waiting.add_peer(from, id);
            self.start_reads(state);
        } else {
            self.reject_read(state, from, id);
        }
    }

    /// Replies that this replica is not the leader and is not in contact with one.
    fn reject_read(&mut self, state: &mut State, from: NodeId, id: u64) {
        state.outbox.send(from, Message::ReadIndexReply { id, slot: None, newest: Slot::ZERO });
    }

    pub(super) fn on_read_index_reply(
        &mut self,
        state: &mut State,
        id: u64,
        slot: Option<Slot>,
        newest: Slot,
    ) {
        let Some(forwarded) = self.forwarded.as_mut().filter(|request| request.id == id) else {
            return;
        };
        let Some(slot) = slot else {
            // The sender is not in contact with a leader. The timer will retry the request.
            forwarded.id = 0;
            forwarded.deadline = state.now + Nanos::MILLISECOND;
            return;
        };

        let batch = core::mem::take(&mut forwarded.batch);
        self.forwarded = None;
        for (node, id) in batch.peers {
            state.outbox.send(node, Message::ReadIndexReply { id, slot: Some(slot), newest });
        }
        if let Some(through) = batch.local {
            trace!(state.settings.trace, "ready {through} {slot}");
            self.ready.push_back(ReadReady { through, slot });
            state.on_newest_slot_known(through, newest);
        }
        self.start_reads(state);
    }

    pub(super) fn on_read_timer(&mut self, state: &mut State) {
        if self.forwarded.as_ref().is_some_and(|request| state.now >= request.deadline) {
            self.retry_forwarded_reads(state);
        }
    }

    /// Forwards the reads again, to the current leader.
    pub(super) fn retry_forwarded_reads(&mut self, state: &mut State) {
        self.take_back_forwarded();
        self.start_reads(state);
    }

    /// Called when this replica stops leading. Its local reads wait for the next leader, and peers
    /// with pending reads are notified.
    pub(super) fn drop_leader_reads(&mut self, state: &mut State) {
        let confirming = self.confirming.take().map(|confirming| confirming.batch);
        let aged = core::mem::take(&mut self.aged);
        let waiting = core::mem::take(&mut self.waiting);
        for batch in confirming.into_iter().chain([aged, waiting]) {
            self.waiting.local = self.waiting.local.max(batch.local);
            for (node, id) in batch.peers {
                self.reject_read(state, node, id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ballot;

    #[test]
    fn reads_of_a_follower_share_a_request_and_ignore_the_answer_to_an_earlier_one() {
        let mut state = State::of_three();
        state.leader.ballot = Some(Ballot { round: 1, node: NodeId(2) });
        let mut reads = Reads::new(0);
        reads.add_read(&state);
        let through = reads.add_read(&state);
        reads.start_reads(&mut state);
        assert_eq!(state.outbox.poll_message(), Some((NodeId(2), Message::ReadIndex { id: 1 })));

        state.now = state.settings.election_timeout_min;
        reads.on_read_timer(&mut state);
        assert_eq!(state.outbox.poll_message(), Some((NodeId(2), Message::ReadIndex { id: 2 })));
        reads.on_read_index_reply(&mut state, 1, Some(Slot(4)), Slot(4));
        assert!(reads.ready.is_empty());
        reads.on_read_index_reply(&mut state, 2, Some(Slot(5)), Slot(5));
        assert_eq!(reads.ready, [ReadReady { through, slot: Slot(5) }]);
    }
}
