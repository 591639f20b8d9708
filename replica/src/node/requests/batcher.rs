//! [`Batcher`] collects commands into the batches that a leader proposes.
//!
//! It does not access any other part of the replica. The event loop tells it what may be proposed,
//! and proposes what it returns (see `proposals.rs`).
//!
//! If the local session's next commands are worth a slot of their own, the buffer that their
//! callers wrote becomes the log entry. Otherwise the waiting groups from all sources are copied
//! into one entry. Both kinds of buffer come from the transport's pool.

use crate::node::requests::batch_buffer::BatchBuffer;
use crate::node::requests::sessions::{Moment, Sessions};
use crate::options::COMMAND_BYTES_LIMIT;
use crate::state::resolution::has_unresolved;
use bytes::Bytes;
use quorate_consensus::batch::{BATCH_HEADER_BYTES, Part, take_group};
use quorate_consensus::{Ballot, Payload, Slot, Stamp, Value, ValueKind};
use std::collections::VecDeque;

/// The maximum total size of forwarded commands, enough for several followers' windows. Further
/// commands are dropped, and their follower detects the gap and resends them.
const FORWARDED_BYTES_MAX: usize = 96 << 20;
/// The maximum size of one part of a resolved batch. Nothing else commits until the last part, so
/// larger parts would gain little.
const PART_BYTES_MAX: usize = 1 << 20;

/// The commands that are waiting on a leader, and the batch that it is building.
#[derive(Default)]
pub(crate) struct Batcher {
    /// Groups that followers have forwarded, and their size.
    forwarded: VecDeque<Bytes>,
    forwarded_bytes: usize,
    buffer: BatchBuffer,
    /// Newest timestamp that this replica assigned as leader.
    stamp: Stamp,
    /// Recognizes commands that the leader resolves before it proposes them (rule S13).
    is_unresolved: Option<fn(&[u8]) -> bool>,
    /// The next batch, if it contains such a command. No other batch may overtake it.
    held: Option<Held>,
    /// Whether the last batch was held.
    was_held: bool,
    /// Whether the newest batch came from the `Leadership`, whose session is in `epochs`.
    was_of_epoch: bool,
    /// The number of consecutive batches in which the followers went first.
    turns_of_followers: usize,
    /// Whether remote clients come before the local session.
    is_proxy_first: bool,
}

/// What the next batch may contain.
pub(crate) struct Allowance<'a> {
    pub(crate) at: Moment,
    /// See [`Stamp::fraction_ns`].
    pub(crate) fraction_ns: Option<u32>,
    /// This replica's ballot, if it is the leader.
    pub(crate) leads: Option<Ballot>,
    /// The batch's approximate maximum size. With 0, it only contains its timestamp.
    pub(crate) bytes_max: usize,
    /// Number of other replicas, which may all forward commands.
    pub(crate) followers: usize,
    /// Groups that precede all others.
    pub(crate) prefix: &'a [u8],
}

/// A batch that was built.
pub(crate) struct BuiltBatch {
    /// `None` if the batch is held back.
    pub(crate) value: Option<Value>,
    pub(crate) commands: u64,
}

/// Where commands wait for a batch.
#[derive(Clone, Copy)]
enum Source {
    Local,
    Followers,
    Proxy,
}

/// A batch that has not been proposed yet. It is lost if leadership is lost, just as a proposed
/// batch can be.
enum Held {
    /// It waits until all earlier slots are applied.
    Waiting(Value),
    /// A task has a copy of it.
    Resolving(Value),
    /// `resolved` may be proposed for `slot` only.
    Resolved { original: Value, resolved: Value, slot: Slot },
    /// Like `Resolved`, for a batch that spans several entries (see `state/parts.rs`). `sent` bytes
    /// of it have been proposed. `slot` is for the next part or, after the last part, for the
    /// original.
    Spanning { original: Value, resolved: Value, slot: Slot, sent: usize },
}

impl Batcher {
    pub(crate) fn new(is_unresolved: Option<fn(&[u8]) -> bool>, buffer: BatchBuffer) -> Self {
        Self { is_unresolved, buffer, ..Self::default() }
    }

    /// Queues complete groups from another sender. Returns false if there is no space for them.
    pub(crate) fn take_forwarded(&mut self, groups: Bytes) -> bool {
        let has_room = self.forwarded_bytes + groups.len() <= FORWARDED_BYTES_MAX;
        if has_room {
            self.forwarded_bytes += groups.len();
            self.forwarded.push_back(groups);
        }
        has_room
    }

    #[inline]
    pub(crate) fn has_forwarded(&self) -> bool {
        !self.forwarded.is_empty()
    }

    #[inline]
    pub(crate) fn stamp_ms(&self) -> u64 {
        self.stamp.ms
    }

    /// Drops everything that is tied to the leadership. It is up to the senders to resend forwarded
    /// commands. A timestamp above `applied_ms` may be lost, so it must not count as covering a
    /// deadline.
    pub(crate) fn on_leader_change(&mut self, applied_ms: u64) {
        self.forwarded.clear();
        self.forwarded_bytes = 0;
        self.held = None;
        self.stamp = Stamp { ms: self.stamp.ms.min(applied_ms), fraction_ns: None };
    }

    /// Builds a batch. Its commands count as sent from now on.
    #[inline]
    pub(crate) fn next(&mut self, sessions: &mut Sessions, allowed: &Allowance<'_>) -> BuiltBatch {
        // Rule T1.
        let now = Stamp { ms: allowed.at.stamp_ms, fraction_ns: allowed.fraction_ns };
        let fraction_ns = self.stamp.fraction_ns.or(now.fraction_ns.map(|_| 0));
        self.stamp = now.max(Stamp { fraction_ns, ..self.stamp });
        let at = Moment { stamp_ms: self.stamp.ms, ..allowed.at };
        // A `Leadership`'s commands get their own batches, which alternate with the others. Few
        // applications use it, and this keeps it out of `gather`, which runs for every commit.
        let has_others =
            || sessions.local.is_due() || sessions.proxy.is_due() || self.has_forwarded();
        self.was_of_epoch = sessions.epochs.is_due() && !(self.was_of_epoch && has_others());

        let (mut bytes, commands) = if allowed.bytes_max == 0 {
            (self.finish(), 0)
        } else if self.was_of_epoch
            && let Some(session) = sessions.epochs.leading(allowed.leads)
        {
            self.put(&[]);
            let taken = session.take_due(&mut self.buffer, allowed.bytes_max, at);
            session.on_sent(taken, at);
            (self.finish(), taken.commands.into())
        } else {
            self.gather(sessions, allowed, at)
        };
        if !allowed.prefix.is_empty() {
            let (stamp, groups) = bytes.split_at(BATCH_HEADER_BYTES);
            bytes = [stamp, allowed.prefix, groups].concat().into();
        }

        let value = Value::new(ValueKind::Commands, bytes);
        self.was_held = self.is_unresolved.is_some_and(|it| has_unresolved(&value, it));
        if self.was_held {
            self.held = Some(Held::Waiting(value));
            return BuiltBatch { value: None, commands };
        }
        BuiltBatch { value: Some(value), commands }
    }

    /// The order of the sources for the next batch. Often only the first source fits, so we rotate
    /// them. All followers share one queue, so that queue goes first once per follower.
    fn next_order(&mut self, followers: usize) -> [Source; 3] {
        let [first, second] = match self.is_proxy_first {
            true => [Source::Proxy, Source::Local],
            false => [Source::Local, Source::Proxy],
        };
        if self.has_forwarded() && self.turns_of_followers < followers {
            self.turns_of_followers += 1;
            return [Source::Followers, first, second];
        }
        self.turns_of_followers = 0;
        self.is_proxy_first = !self.is_proxy_first;
        [first, second, Source::Followers]
    }

    /// Collects groups from the local session, followers and remote clients. Returns the batch and
    /// its number of commands.
    #[inline]
    fn gather(
        &mut self,
        sessions: &mut Sessions,
        allowed: &Allowance<'_>,
        at: Moment,
    ) -> (Payload, u64) {
        let Sessions { local, proxy, .. } = sessions;
        let bytes_max = allowed.bytes_max;
        let order =
            (self.has_forwarded() || proxy.is_due()).then(|| self.next_order(allowed.followers));
        let sources = order.as_ref().map_or(&[Source::Local][..], |order| order);

        let mut commands = 0;
        for source in sources {
            match source {
                Source::Local if !local.is_due() => {}
                Source::Local => {
                    // Nothing can be added to such a batch, but the other sources come first in
                    // later ones.
                    if self.buffer.is_empty()
                        && let Some((bytes, taken)) =
                            local.take_in_place(sources.len() - 1, at, self.stamp)
                    {
                        local.on_sent(taken, at);
                        return (bytes.into(), taken.commands.into());
                    }
                    if self.has_room(local.due_bytes(), bytes_max) {
                        let room = bytes_max.saturating_sub(self.buffer.len());
                        self.put(&[]);
                        let taken = local.take_due(&mut self.buffer, room, at);
                        local.on_sent(taken, at);
                        commands += u64::from(taken.commands);
                    }
                }
                Source::Followers => {
                    while self
                        .forwarded
                        .front()
                        .is_some_and(|it| self.has_room(it.len(), bytes_max))
                        && let Some(groups) = self.forwarded.pop_front()
                    {
                        self.forwarded_bytes -= groups.len();
                        self.put(&groups);
                        let mut rest = &groups[..];
                        while let Some(group) = take_group(&mut rest) {
                            commands += u64::from(group.header.count);
                        }
                    }
                }
                Source::Proxy => proxy.send_due(|group| {
                    let has_room = self.has_room(group.bytes.len(), bytes_max);
                    if has_room {
                        self.put(&group.bytes);
                        commands += u64::from(group.count);
                    }
                    has_room
                }),
            }
        }
        (self.finish(), commands)
    }

    /// Appends groups to the batch, after its timestamp. With no groups, this only starts the
    /// batch, for a session that then writes into the buffer itself.
    #[inline(always)]
    fn put(&mut self, groups: &[u8]) {
        if self.buffer.is_empty() {
            self.buffer.put([&self.stamp.to_bytes(), groups]);
        } else {
            self.buffer.put([groups]);
        }
    }

    #[inline]
    fn finish(&mut self) -> Payload {
        if self.buffer.is_empty() {
            self.put(&[]);
        }
        self.buffer.take_payload()
    }

    /// Whether `length` more bytes fit the batch. An empty batch accepts any length.
    fn has_room(&self, length: usize, bytes_max: usize) -> bool {
        self.buffer.len() <= BATCH_HEADER_BYTES || self.buffer.len() + length <= bytes_max
    }
}

/// Rule S13. `is_caught_up` says whether this replica has applied all slots that it has proposed.
impl Batcher {
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Whether a batch may be built now. A held batch is usually followed by another, which cannot
    /// be resolved until the earlier slots are applied. If we wait until then to build it, it
    /// collects more commands.
    #[inline]
    pub(crate) fn can_build(&self, is_caught_up: bool) -> bool {
        self.held.is_none() && (!self.was_held || is_caught_up)
    }

    /// Whether the state machine can resolve the held batch now.
    #[inline]
    pub(crate) fn is_resolution_due(&self, is_caught_up: bool) -> bool {
        matches!(self.held, Some(Held::Waiting(_))) && is_caught_up
    }

    /// A copy of the held batch for the state machine, if its resolution is due.
    pub(crate) fn begin_resolution(&mut self, is_caught_up: bool) -> Option<Value> {
        let is_due = self.is_resolution_due(is_caught_up);
        let Held::Waiting(batch) = self.held.take_if(|_| is_due)? else { return None };
        self.held = Some(Held::Resolving(batch.clone()));
        Some(batch)
    }

    /// Called when the state machine has resolved the batch for `slot`. If the batch has grown by
    /// more than `growth_max`, it spans several entries. `growth_max` is the cluster's command size
    /// limit, so a short command with large effects adds no more to an entry than the largest
    /// command could.
    pub(crate) fn on_resolved(&mut self, resolved: Value, slot: Slot, growth_max: usize) {
        // Otherwise a leader change has dropped it.
        let Some(Held::Resolving(original)) = &self.held else { return };
        let original = original.clone();
        let fits =
            resolved.bytes.len() <= COMMAND_BYTES_LIMIT.min(original.bytes.len() + growth_max);
        self.held = Some(match fits {
            true => Held::Resolved { original, resolved, slot },
            false => Held::Spanning { original, resolved, slot, sent: 0 },
        });
    }

    #[inline]
    pub(crate) fn has_resolved(&self) -> bool {
        matches!(self.held, Some(Held::Resolved { .. } | Held::Spanning { .. }))
    }

    /// Returns the resolved batch or its next part, if it is meant for `next_slot`.
    #[cold]
    pub(crate) fn take_resolved(&mut self, next_slot: Slot) -> Option<Value> {
        let (value, held) = match self.held.take()? {
            // A configuration has taken the slot. Until it is chosen, a later leader could put
            // something else before the batch.
            Held::Resolved { original, slot, .. } | Held::Spanning { original, slot, .. }
                if slot != next_slot =>
            {
                (None, Some(Held::Waiting(original)))
            }
            Held::Resolved { resolved, .. } => (Some(resolved), None),
            // The original comes last, and marks the slot at which the joined parts are applied
            // instead of it. Parts that are followed by anything else are dropped (see
            // `state/parts.rs`).
            Held::Spanning { original, resolved, sent, .. } if sent == resolved.bytes.len() => {
                (Some(original), None)
            }
            Held::Spanning { original, resolved, slot, sent } => {
                // Always use at least two parts, so that short batches exercise the same code as
                // long ones.
                let total = resolved.bytes.len();
                let end = total.min(sent + PART_BYTES_MAX.min(total.div_ceil(2)));
                let bytes = &resolved.bytes[sent..end];
                let bytes = Part { total: total as u32, offset: sent as u32, bytes }.to_batch();
                let part = Value::new(ValueKind::Commands, bytes);
                (
                    Some(part),
                    Some(Held::Spanning { original, resolved, slot: slot.next(), sent: end }),
                )
            }
            held => (None, Some(held)),
        };
        self.held = held;
        value
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use crate::node::requests::sessions::fixtures::{self, at, items};
    use bytes::BytesMut;
    use quorate_consensus::Nanos;
    use quorate_consensus::batch::GroupHeader;

    /// A group of 42 bytes with one command.
    fn group(command: &str) -> Bytes {
        let mut group = BytesMut::new();
        GroupHeader::new(7, 1, 1, 2).encode(&mut group);
        group.extend_from_slice(&items(&[command]));
        group.freeze()
    }

    fn next(batcher: &mut Batcher, ms: u64, bytes_max: usize) -> Option<Value> {
        let mut sessions = fixtures::sessions();
        sessions.local.on_opened(Nanos(0));
        let allowed = Allowance {
            at: at(ms),
            fraction_ns: None,
            leads: None,
            bytes_max,
            followers: 2,
            prefix: &[],
        };
        batcher.next(&mut sessions, &allowed).value
    }

    #[test]
    fn each_follower_gets_as_many_turns_as_the_leader() {
        let mut batcher = Batcher::default();
        batcher.take_forwarded(group("a"));
        let mut turns = [0; 3];
        for _ in 0..100 {
            turns[batcher.next_order(4)[0] as usize] += 1;
        }
        let sources = [Source::Local, Source::Proxy, Source::Followers];
        assert_eq!(sources.map(|source| turns[source as usize]), [10, 10, 80]);
    }

    // Rule T1.
    #[test]
    fn batches_have_increasing_time_stamps_and_respect_the_size_limit() {
        let mut batcher = Batcher::default();
        assert!(["a", "b", "c"].map(group).into_iter().all(|it| batcher.take_forwarded(it)));

        let batches = [(700, 100), (700, 0), (600, 1)];
        let batches = batches.map(|(ms, bytes)| next(&mut batcher, ms, bytes).unwrap().bytes);
        assert_eq!(batches.each_ref().map(|batch| batch.len()), [8 + 84, 8, 8 + 42]);
        assert!(batches.iter().all(|batch| batch[..8] == 700u64.to_le_bytes()));
        assert!(!batcher.has_forwarded());
    }

    // Rule S13.
    #[test]
    fn a_batch_is_resolved_again_if_its_slot_was_taken() {
        let mut batcher = Batcher::new(Some(|command| command == b"s"), BatchBuffer::default());
        batcher.take_forwarded(group("s"));
        assert!(next(&mut batcher, 1, 100).is_none() && !batcher.can_build(true));
        assert!(batcher.begin_resolution(false).is_none());

        for (slot, is_proposed) in [(5, false), (6, true)] {
            let batch = batcher.begin_resolution(true).unwrap();
            batcher.on_resolved(batch, Slot(slot), 0);
            assert_eq!(batcher.take_resolved(Slot(6)).is_some(), is_proposed);
        }
        assert!(batcher.can_build(true));
    }
}
