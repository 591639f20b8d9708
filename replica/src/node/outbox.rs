//! Commands on their way to the log. A leader collects them into batches and proposes those; any
//! other replica forwards them to the leader.

use super::clients::Clients;
use super::inbox::Forwarded;
use super::parts::Proposer;
use crate::arena;
use crate::client::local_session::Taken;
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::batch::{BATCH_HEADER_BYTES, NewCluster};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Message, Nanos, NodeId, Slot, Value, ValueKind};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

/// Batches under construction and in flight.
#[derive(Default)]
pub(crate) struct Outbox {
    /// The known leader.
    leader: Option<Ballot>,
    /// The replica that receives commands at present (rule R15).
    target: Option<NodeId>,
    buffer: BytesMut,
    /// Newest time stamp that this replica assigned as leader, in milliseconds since 1970.
    pub(super) stamp_ms: u64,
    /// Own proposals that are not applied, for the commit latency.
    proposed: VecDeque<(Slot, Nanos)>,
}

/// The next batch to propose.
struct Batch {
    value: Value,
    /// Commands of the local session.
    local: Taken,
    /// Commands of remote sessions.
    proxied: u64,
}

impl Batch {
    fn new(bytes: Bytes, local: Taken, proxied: u64) -> Self {
        let checksum = crc32c::crc32c(&bytes);
        Self { value: Value { kind: ValueKind::Commands, checksum, bytes }, local, proxied }
    }

    /// The same batch with `group` as its first group.
    fn preceded_by(self, group: &[u8]) -> Self {
        let (stamp, groups) = self.value.bytes.split_at(BATCH_HEADER_BYTES);
        Self::new([stamp, group, groups].concat().into(), self.local, self.proxied)
    }
}

impl Outbox {
    /// Builds a batch of about `bytes_max`: a time stamp, then groups of the local session, of
    /// followers and of remote clients.
    fn next_batch(
        &mut self,
        clients: &mut Clients,
        forwarded: &mut Forwarded,
        time_ms: u64,
        bytes_max: usize,
    ) -> Batch {
        // Rule T1.
        self.stamp_ms = self.stamp_ms.max(time_ms);
        if let Some((bytes, local)) = clients.local.take_in_place(self.stamp_ms) {
            return Batch::new(bytes, local, 0);
        }

        arena::reserve(&mut self.buffer, BATCH_HEADER_BYTES);
        self.buffer.put_u64_le(self.stamp_ms);

        let mut local = Taken::default();
        if clients.local.is_due() {
            local = clients.local.take_due(&mut self.buffer, bytes_max);
        }
        while let Some(groups) = forwarded.pop_if(|groups| self.has_room(groups.len(), bytes_max)) {
            arena::reserve(&mut self.buffer, groups.len());
            self.buffer.put_slice(&groups);
        }
        let mut proxied = 0;
        while let Some((group, count)) = clients.proxy.next_due()
            && self.has_room(group.len(), bytes_max)
        {
            arena::reserve(&mut self.buffer, group.len());
            self.buffer.put_slice(&group);
            clients.proxy.on_sent();
            proxied += u64::from(count);
        }

        Batch::new(arena::take(&mut self.buffer), local, proxied)
    }

    /// Whether `length` more bytes fit the batch. An empty batch accepts any length.
    fn has_room(&self, length: usize, bytes_max: usize) -> bool {
        self.buffer.len() <= BATCH_HEADER_BYTES || self.buffer.len() + length <= bytes_max
    }

    /// Whether `peer` receives the commands of this replica.
    pub(super) fn forwards_to(&self, peer: NodeId) -> bool {
        self.target == Some(peer)
    }

    /// Removes the proposals up to `slot`. Returns their times.
    pub(super) fn take_proposed(&mut self, slot: Slot) -> Option<Nanos> {
        self.proposed.pop_front_if(|(proposed, _)| *proposed <= slot).map(|(_, at)| at)
    }
}

impl Proposer<'_> {
    /// Adjusts replicated time by the newest applied time stamp and the wall clocks of all voters.
    pub(super) fn adjust_time(&mut self) {
        if !self.time.is_due(self.env.now()) {
            return;
        }
        self.links.compare_clocks(self.env.now());
        let offset = |node| {
            let is_own = node == self.env.options.consensus.node;
            if is_own { Some(self.env.clock.offset()) } else { self.links.clock_offset(node) }
        };
        let voters = self.core.configurations().latest().electors();
        let clocks = voters.map(|member| offset(member.node));
        self.time.adjust(self.env.now(), self.application.summary.time_ms, clocks);
    }

    /// Proposes waiting commands, or forwards them to the leader.
    pub(super) fn send_commands(&mut self) {
        if self.env.role.is_witness() {
            return;
        }
        let leader = self.core.leader_ballot();
        let target = self.core.request_target();
        if leader != self.outbox.leader {
            self.on_leader_change(leader);
        } else if target != self.outbox.target {
            self.clients.resend(self.env.now());
        }
        self.outbox.target = target;

        if self.core.is_leader() {
            self.propose_batches();
        } else if let Some(target) = target {
            self.forward(target);
        }
    }

    fn on_leader_change(&mut self, leader: Option<Ballot>) {
        self.outbox.leader = leader;
        self.env.shared.leader.store(leader.map_or(0, |ballot| ballot.node.0), Ordering::Relaxed);
        self.metrics.counters.leader_changes += 1;

        // The previous leader may have lost commands. Those that followers forwarded to this
        // replica are theirs to send again.
        self.clients.resend(self.env.now());
        self.inbox.forwarded.clear();
        self.outbox.proposed.clear();
        self.metrics.stages.abandon();
    }

    fn propose_batches(&mut self) {
        if self.log.is_full()
            || self.application.is_backlogged(self.core, self.env, self.divergence)
        {
            return;
        }
        while self.is_batch_due() {
            let short = self.env.buggify(Point::ShortBatch);
            let bytes_max = if short { 1 } else { self.env.options.batch_bytes_max };
            // The turn may have begun long before these commands arrived.
            let now = self.env.precise_now();
            let time_ms = self.time.at(now);
            let received_at = self.clients.local.due_since().unwrap_or(self.env.now());
            let forwarded = &mut self.inbox.forwarded;
            let mut batch = self.outbox.next_batch(self.clients, forwarded, time_ms, bytes_max);
            if let Some(command) = self.new_cluster_command() {
                batch = batch.preceded_by(&command.to_group());
            }

            let Some(slot) = self.core.propose(batch.value) else { return };
            self.metrics.stages.on_proposed(slot, received_at, now);
            if batch.local.commands > 0 {
                self.clients.local.on_sent(batch.local, self.env.now());
            }
            if self.outbox.proposed.len() < self.env.options.consensus.window_slots_max as usize {
                self.outbox.proposed.push_back((slot, self.env.now()));
            }

            let commands = u64::from(batch.local.commands) + batch.proxied;
            let commands = commands + self.inbox.forwarded.take_command_count();
            self.metrics.counters.batches_proposed += 1;
            self.metrics.counters.commands_proposed += commands;
            self.metrics.histograms.batch.record(commands);
        }
    }

    /// The command that must precede all others, if this cluster took over the state of another one
    /// (rule N9). Every batch begins with it until one is applied: any of them may be lost.
    fn new_cluster_command(&self) -> Option<NewCluster> {
        let record = self.record;
        let has_taken_over = record.origin.is_some() || record.recovered_from.is_some();
        let is_due = has_taken_over && self.application.summary.entered != record.cluster;
        is_due.then_some(NewCluster { cluster: record.cluster })
    }

    /// Whether there is something to propose, and the window has room.
    fn is_batch_due(&self) -> bool {
        let is_due = self.clients.local.is_due()
            || !self.inbox.forwarded.is_empty()
            || self.clients.proxy.is_due()
            || self.tick_is_due();
        is_due
            && self.core.can_propose()
            // With the first committed entry, a quorum has sent its clocks.
            && (self.time.has_majority() || self.core.has_committed_barrier())
            && self.has_quorum_the_backup()
            && !self.env.buggify(Point::SmallWindow)
    }

    /// Whether a quorum has the state from which a restored cluster began (rule N8). Until then the
    /// loss of one disk could lose it, and with it every acknowledged command.
    fn has_quorum_the_backup(&self) -> bool {
        let Some(origin) = self.record.origin else {
            return true;
        };
        if self.new_cluster_command().is_none() {
            return true;
        }
        self.core.configurations().latest().is_quorum(|member| {
            let applied = match member.node == self.core.node() {
                true => Some(self.core.applied_slot()),
                false => self.core.peer_row(member.node).map(|(row, _)| row.applied_slot),
            };
            applied >= Some(origin.slot)
        })
    }

    /// Whether a deadline of the state machine has passed that no time stamp covers.
    fn tick_is_due(&self) -> bool {
        let deadline = self.application.summary.deadline_ms;
        deadline
            .is_some_and(|due| self.outbox.stamp_ms < due && due <= self.time.at(self.env.now()))
    }

    /// Forwards waiting commands to `target`. What cannot be sent now remains due.
    fn forward(&mut self, target: NodeId) {
        if !self.links.is_control_up(target) {
            return;
        }
        while self.clients.local.is_due() {
            let buffer = &mut self.outbox.buffer;
            let taken = self.clients.local.take_due(buffer, self.env.options.batch_bytes_max);
            let message = Message::Forward { groups: arena::take(buffer) };
            if self.links.send(target, &message).is_err() {
                return;
            }
            self.clients.local.on_sent(taken, self.env.now());
        }
        while let Some((groups, _)) = self.clients.proxy.next_due() {
            if self.links.send(target, &Message::Forward { groups }).is_err() {
                return;
            }
            self.clients.proxy.on_sent();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::client::local_session::LocalSession;

    // Rule T1.
    #[test]
    fn batches_have_increasing_time_stamps_and_respect_the_size_limit() {
        let mut outbox = Outbox::default();
        let mut clients = Clients::new(LocalSession::new(9, 1, Nanos(0)));
        clients.local.on_opened();
        let mut forwarded = Forwarded::default();
        for group in [[1; 40], [2; 40], [3; 40]] {
            forwarded.push(Bytes::copy_from_slice(&group), 1);
        }

        let first = outbox.next_batch(&mut clients, &mut forwarded, 700, 100).value.bytes;
        let second = outbox.next_batch(&mut clients, &mut forwarded, 600, 1).value.bytes;
        assert_eq!((first.len(), second.len()), (8 + 80, 8 + 40));
        assert_eq!((&first[..8], &second[..8]), (&700u64.to_le_bytes()[..], &first[..8]));
        assert!(forwarded.is_empty());
    }
}
