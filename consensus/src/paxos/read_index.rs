//! Linearizable reads by read-index (Raft thesis, section 6.4; etcd's `ReadOnlySafe`).
//!
//! The leader records its commit slot and sends a ping in its rows. A quorum that answers without a
//! higher promise proves that no later leader had a value chosen before the read arrived. Reads
//! that arrive during a ping share the next one.

use super::Paxos;
use crate::role::{Leader, Role};
use crate::trace::trace;
use crate::{Message, Nanos, NodeId, Slot, requires};
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// Local reads with tickets up to `through` may run when `slot` is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadReady {
    /// The highest released ticket.
    pub through: u64,
    /// The slot to apply first.
    pub slot: Slot,
}

/// Reads that one confirmation releases.
#[derive(Clone, Debug, Default)]
struct Batch {
    /// The highest local ticket.
    local: Option<u64>,
    /// The highest request ID of each peer.
    peers: Vec<(NodeId, u64)>,
}

/// The request of a follower to its leader.
#[derive(Clone, Debug)]
struct Forwarded {
    id: u64,
    /// The reads that the answer releases.
    batch: Batch,
    deadline: Nanos,
}

/// Reads in all stages.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    /// The newest local ticket.
    tickets: u64,
    waiting: Batch,
    /// Leader: reads that arrived before the last clock reading. A lease that is valid now covers
    /// them.
    aged: Batch,
    /// Leader: the ping in progress, the commit slot when it was sent, and its reads.
    confirming: Option<(u64, Slot, Batch)>,
    /// Follower: the request in progress.
    forwarded: Option<Forwarded>,
    /// The newest request ID.
    requests: u64,
    /// The newest ping of this replica as a leader.
    pub(super) newest_ping: u64,
    ready: VecDeque<ReadReady>,
}

impl Reads {
    /// Request IDs start at a random number. A delayed answer to a request from before a restart
    /// then matches no new request.
    pub(super) fn new(seed: u64) -> Self {
        Self { requests: seed >> 1, ..Self::default() }
    }

    /// Whether any read waits.
    pub(super) fn is_pending(&self) -> bool {
        self.has_unconfirmed() || self.confirming.is_some() || self.forwarded.is_some()
    }

    /// Whether reads wait that no ping covers yet.
    fn has_unconfirmed(&self) -> bool {
        !self.waiting.is_empty() || !self.aged.is_empty()
    }

    /// The clock was read after all waiting reads arrived.
    pub(super) fn age(&mut self) {
        if !self.waiting.is_empty() {
            let waiting = core::mem::take(&mut self.waiting);
            self.aged.merge(waiting);
        }
    }

    /// The link to `peer` changed. Its requests are dropped, since the peer may have been restarted
    /// and may reuse their IDs.
    pub(super) fn forget_peer(&mut self, peer: NodeId) {
        self.waiting.peers.retain(|(node, _)| *node != peer);
        self.aged.peers.retain(|(node, _)| *node != peer);
        if let Some((_, _, batch)) = &mut self.confirming {
            batch.peers.retain(|(node, _)| *node != peer);
        }
        if let Some(Forwarded { batch, .. }) = &mut self.forwarded {
            batch.peers.retain(|(node, _)| *node != peer);
        }
    }

    /// The forwarded reads wait again.
    fn take_back_forwarded(&mut self) {
        if let Some(Forwarded { batch, .. }) = self.forwarded.take() {
            let later = core::mem::replace(&mut self.waiting, batch);
            self.waiting.merge(later);
        }
    }
}

impl Batch {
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
            // Messages arrive in order, and a restarted peer begins with another ID.
            Some((_, held)) => *held = id,
            None => self.peers.push((node, id)),
        }
    }
}

impl Paxos {
    /// Requests a linearizable read. [`Paxos::poll_read`] releases the returned ticket. While no
    /// leader is known the read waits.
    pub fn read_index(&mut self, now: Nanos) -> u64 {
        self.wake_up(now);
        self.reads.tickets += 1;
        self.reads.waiting.local = Some(self.reads.tickets);
        trace!(self.settings.trace, "read {}", self.reads.tickets);
        self.reads.tickets
    }

    /// Whether the pending reads need only another clock reading.
    pub(super) fn do_reads_need_clock(&self) -> bool {
        self.reads.has_unconfirmed() && self.holds_lease()
    }

    /// Starts the reads requested by [`Paxos::read_index`]. Called once for all reads of a turn.
    pub fn start_reads(&mut self) {
        if !self.reads.has_unconfirmed() {
            return;
        }
        if self.holds_lease() {
            let batch = core::mem::take(&mut self.reads.aged);
            return self.release_reads(batch, self.commit_slot);
        }
        match self.role.leader().map(|leader| leader.barrier) {
            Some(barrier) => self.start_ping(barrier),
            None => self.forward_reads(),
        }
    }

    /// Sends a ping for all waiting reads, unless one is in progress.
    fn start_ping(&mut self, barrier: Slot) {
        // A new leader's commit slot may be behind what an earlier leader acknowledged.
        let readable = self.commit_slot >= self.readable_from(barrier);
        if self.reads.confirming.is_some() || !readable {
            return;
        }
        // Below the barrier only local reads are answered (rule W7). A peer may need the barrier
        // itself to repair its log (rule A8).
        let all = self.commit_slot >= barrier;
        let local = self.reads.aged.local.max(self.reads.waiting.local);
        if !all && local.is_none() {
            return;
        }

        let ping = self.next_ping();
        self.reads.age();
        let mut batch = core::mem::take(&mut self.reads.aged);
        if !all {
            self.reads.waiting.peers = core::mem::take(&mut batch.peers);
        }
        self.reads.confirming = Some((ping, self.commit_slot, batch));
        self.peers.mark_rows_due();
        self.confirm_reads();
    }

    fn release_reads(&mut self, batch: Batch, slot: Slot) {
        requires!(
            checked,
            R1,
            self.is_leader() && slot <= self.commit_slot,
            "a leader releases reads at a committed slot"
        );
        if batch.is_empty() {
            return;
        }
        if let Some(through) = batch.local {
            trace!(self.settings.trace, "ready {through} {slot}");
            self.reads.ready.push_back(ReadReady { through, slot });
        }
        let newest = self.role.leader().map_or(slot, Leader::newest_slot);
        for (node, id) in batch.peers {
            // It reads after it has applied `slot`.
            if let Some(peer) = self.peers.get_mut(node) {
                peer.row_due |= peer.commit_due;
            }
            self.outbox.send(node, Message::ReadIndexReply { id, slot: Some(slot), newest });
        }
    }

    /// A follower requests the slot of its reads, and of those of peers without contact to the
    /// leader.
    fn forward_reads(&mut self) {
        if self.other_leader().is_none() {
            // Only to a leader, so that no request runs in a circle.
            for (node, id) in core::mem::take(&mut self.reads.waiting.peers) {
                self.reject_read(node, id);
            }
        }
        let target = self.request_target().filter(|target| *target != self.settings.node);
        let Some(target) = target else { return };
        if self.reads.forwarded.is_some() || self.reads.waiting.is_empty() {
            return;
        }

        self.reads.requests += 1;
        let id = self.reads.requests;
        let batch = core::mem::take(&mut self.reads.waiting);
        let deadline = self.now + self.settings.election_timeout_min;
        self.reads.forwarded = Some(Forwarded { id, batch, deadline });
        self.outbox.send(target, Message::ReadIndex { id });
    }

    /// The next release of local reads.
    pub fn poll_read(&mut self) -> Option<ReadReady> {
        self.reads.ready.pop_front()
    }

    /// Releases the reads of the leader's ping if a quorum has answered it.
    pub(super) fn confirm_reads(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let Some((ping, slot, _)) = &self.reads.confirming else {
            if self.commit_slot >= self.readable_from(leader.barrier) {
                self.start_reads();
            }
            return;
        };
        let (ping, slot) = (*ping, *slot);

        // Every quorum that elects a later leader intersects one that commits.
        let confirmed = self.configurations.is_commit_quorum_from(slot.next(), |member| {
            let has_answered =
                |member| leader.progress_of(member).is_some_and(|progress| progress.pong >= ping);
            self.is_me(member) || has_answered(member)
        });
        if !confirmed || self.acceptor.promised() != leader.ballot {
            return;
        }
        let Some((_, _, batch)) = self.reads.confirming.take() else { return };
        self.release_reads(batch, slot);
        self.start_reads();
    }

    pub(super) fn on_read_index(&mut self, from: NodeId, id: u64) {
        let can_forward = self.other_leader().is_some_and(|leader| leader != from);
        if self.is_leader() || can_forward {
            self.reads.waiting.add_peer(from, id);
            self.start_reads();
        } else {
            self.reject_read(from, id);
        }
    }

    /// Replies that this replica neither leads nor has contact to a leader.
    fn reject_read(&mut self, from: NodeId, id: u64) {
        self.outbox.send(from, Message::ReadIndexReply { id, slot: None, newest: Slot::ZERO });
    }

    pub(super) fn on_read_index_reply(&mut self, id: u64, slot: Option<Slot>, newest: Slot) {
        let Some(forwarded) = self.reads.forwarded.as_mut().filter(|request| request.id == id)
        else {
            return;
        };
        let Some(slot) = slot else {
            // The sender has no contact to a leader. The timer repeats the request.
            forwarded.id = 0;
            forwarded.deadline = self.now + Nanos::MILLISECOND;
            return;
        };

        let batch = core::mem::take(&mut forwarded.batch);
        self.reads.forwarded = None;
        for (node, id) in batch.peers {
            self.outbox.send(node, Message::ReadIndexReply { id, slot: Some(slot), newest });
        }
        if let Some(through) = batch.local {
            trace!(self.settings.trace, "ready {through} {slot}");
            self.reads.ready.push_back(ReadReady { through, slot });
            self.on_newest_slot_known(through, newest);
        }
        self.start_reads();
    }

    pub(super) fn on_read_timer(&mut self) {
        if self.reads.forwarded.as_ref().is_some_and(|request| self.now >= request.deadline) {
            self.retry_forwarded_reads();
        }
    }

    /// Forwards the reads again, to the current leader.
    pub(super) fn retry_forwarded_reads(&mut self) {
        self.reads.take_back_forwarded();
        self.start_reads();
    }

    /// This replica no longer leads: its local reads wait for the next leader, and peers are
    /// notified.
    pub(super) fn drop_leader_reads(&mut self) {
        let confirming = self.reads.confirming.take().map(|(_, _, batch)| batch);
        let aged = core::mem::take(&mut self.reads.aged);
        let waiting = core::mem::take(&mut self.reads.waiting);
        for batch in confirming.into_iter().chain([aged, waiting]) {
            self.reads.waiting.local = self.reads.waiting.local.max(batch.local);
            for (node, id) in batch.peers {
                self.reject_read(node, id);
            }
        }
    }
}
