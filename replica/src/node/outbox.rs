//! Commands on their way to the log. A leader collects them into batches and proposes those; any
//! other replica forwards them to the leader.

use super::clients::Clients;
use super::inbox::Forwarded;
use crate::arena;
use crate::client::local_session::{LocalSession, Taken};
use bytes::BytesMut;
use quorate_consensus::batch::BATCH_HEADER_BYTES;
use quorate_consensus::{Ballot, Nanos, NodeId, Paxos, Payload, Slot, Value, ValueKind};
use quorate_transport::integrity::crc32c;
use std::collections::VecDeque;

/// Batches under construction and in flight.
#[derive(Default)]
pub(crate) struct Outbox {
    /// The known leader.
    pub(super) leader: Option<Ballot>,
    /// The replica that receives commands at present (rule R14).
    pub(super) target: Option<NodeId>,
    pub(super) buffer: BytesMut,
    /// Newest time stamp that this replica assigned as leader, in milliseconds since 1970.
    pub(super) stamp_ms: u64,
    /// Own proposals that are not applied, for the commit latency.
    pub(super) proposed: VecDeque<(Slot, Nanos)>,
    /// Whether the last batch was one of the epoch.
    pub(super) was_fenced: bool,
    /// The next batch, if the state machine resolves it first (rule S13). No other may overtake it.
    pub(super) held: Option<Held>,
    /// Whether the last batch was held.
    pub(super) was_held: bool,
    /// Number of batches for which sources have competed.
    turns: usize,
}

/// Where commands wait for a batch.
#[derive(Clone, Copy)]
enum Source {
    Local,
    Followers,
    Proxy,
}

/// The next batch to propose.
pub(super) struct Batch {
    pub(super) value: Value,
    /// Commands of the local session, or of that of the epoch.
    pub(super) local: Option<Taken>,
    /// Commands of remote sessions.
    pub(super) proxied: u64,
}

/// A batch that is not proposed yet. It is lost with the leadership, as a proposed one may be.
pub(super) enum Held {
    /// It waits until all earlier slots are applied.
    Waiting(Value),
    /// A task has a copy of it.
    Resolving(Value),
    /// `resolved` may be proposed for `slot`, and for no other one.
    Resolved { original: Value, resolved: Value, slot: Slot },
}

impl Batch {
    #[inline]
    fn new(bytes: Payload, local: Option<Taken>, proxied: u64) -> Self {
        let checksum = crc32c(&bytes);
        Self { value: Value { kind: ValueKind::Commands, checksum, bytes }, local, proxied }
    }

    /// The same batch with `group` as its first group.
    pub(super) fn preceded_by(self, group: &[u8]) -> Self {
        let (stamp, groups) = self.value.bytes.split_at(BATCH_HEADER_BYTES);
        Self::new([stamp, group, groups].concat().into(), self.local, self.proxied)
    }
}

impl Outbox {
    /// Whether the state machine can resolve the held batch now.
    #[inline]
    pub(super) fn is_resolution_due(&self, core: &Paxos) -> bool {
        matches!(self.held, Some(Held::Waiting(_))) && core.applied_slot() >= core.last_slot()
    }

    /// Whether the next batch should not be built yet. One held batch is usually followed by
    /// another, which would wait for the earlier slots anyway, and could take no later commands.
    #[inline]
    pub(super) fn is_collecting(&self, core: &Paxos) -> bool {
        self.was_held && core.applied_slot() < core.last_slot()
    }

    /// Builds a batch of about `bytes_max`: a time stamp, then groups of the local session, of
    /// followers and of remote clients. The three take turns to be first, so that none starves.
    pub(super) fn next_batch(
        &mut self,
        clients: &mut Clients,
        forwarded: &mut Forwarded,
        time_ms: u64,
        bytes_max: usize,
    ) -> Batch {
        // Rule T1.
        self.stamp_ms = self.stamp_ms.max(time_ms);
        let mut all = [Source::Local, Source::Followers, Source::Proxy];
        let mut sources = &all[..1];
        if !forwarded.is_empty() || clients.proxy.is_due() {
            self.turns += 1;
            all.rotate_left(self.turns % 3);
            sources = &all;
        }

        let mut local = None;
        let mut proxied = 0;
        for source in sources {
            match source {
                Source::Local if !clients.local.is_due() => {}
                Source::Local => {
                    if self.buffer.is_empty()
                        && let Some((bytes, taken)) = clients.local.take_in_place(self.stamp_ms)
                    {
                        return Batch::new(bytes.into(), Some(taken), 0);
                    }
                    if self.has_room(clients.local.due_bytes(), bytes_max) {
                        let room = bytes_max.saturating_sub(self.buffer.len());
                        self.put(&[]);
                        local = Some(clients.local.take_due(&mut self.buffer, room));
                    }
                }
                Source::Followers => {
                    while let Some(next) = forwarded.pop_if(|it| self.has_room(it.len(), bytes_max))
                    {
                        self.put(&next);
                    }
                }
                Source::Proxy => {
                    while let Some((group, count)) = clients.proxy.next_due()
                        && self.has_room(group.len(), bytes_max)
                    {
                        self.put(&group);
                        clients.proxy.on_sent();
                        proxied += u64::from(count);
                    }
                }
            }
        }
        self.put(&[]);
        Batch::new(arena::take_payload(&mut self.buffer), local, proxied)
    }

    /// A batch of about `bytes_max` with the due commands of `session` only.
    pub(super) fn next_batch_of(
        &mut self,
        session: &LocalSession,
        time_ms: u64,
        bytes_max: usize,
    ) -> Batch {
        self.stamp_ms = self.stamp_ms.max(time_ms);
        self.put(&[]);
        let taken = session.take_due(&mut self.buffer, bytes_max);
        Batch::new(arena::take_payload(&mut self.buffer), Some(taken), 0)
    }

    /// A batch with a time stamp and no command.
    pub(super) fn next_tick(&mut self, time_ms: u64) -> Batch {
        self.stamp_ms = self.stamp_ms.max(time_ms);
        self.put(&[]);
        Batch::new(arena::take_payload(&mut self.buffer), None, 0)
    }

    /// Appends groups to the batch, behind its time stamp.
    #[inline(always)]
    fn put(&mut self, groups: &[u8]) {
        let is_first = self.buffer.is_empty();
        arena::reserve(&mut self.buffer, usize::from(is_first) * BATCH_HEADER_BYTES + groups.len());
        if is_first {
            self.buffer.extend_from_slice(&self.stamp_ms.to_le_bytes());
        }
        self.buffer.extend_from_slice(groups);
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

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::client::leadership::EpochState;
    use crate::node::epoch::Epochs;
    use bytes::Bytes;

    // Rule T1.
    #[test]
    fn batches_have_increasing_time_stamps_and_respect_the_size_limit() {
        let mut outbox = Outbox::default();
        let epochs = Epochs::new(9, Nanos(0), tokio::sync::watch::Sender::new(EpochState::None));
        let mut clients = Clients::new(LocalSession::new(9, 1, Nanos(0)), epochs);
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
