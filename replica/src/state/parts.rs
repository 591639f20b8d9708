//! Handles a resolved batch that spans several log entries but is applied as one (rule S13). A
//! batch is resolved when the leader has executed its commands in advance and replaced them with
//! their effects (see `resolution.rs`).
//!
//! The leader splits the resolved batch into pieces, and proposes each piece as a [`Part`] in its
//! own slot. After them it proposes the original, unresolved batch. When a replica applies a part,
//! it just stores it for later. If all parts have been collected when the original arrives, the
//! resolved batch is applied instead of the original.
//!
//! # Why nothing can come in between
//!
//! The effects are only valid for the state that they were computed from. A part does not change
//! that state, and any other value discards the parts collected so far. That includes the no-op
//! (barrier) that each new leader starts with (rule P6), so parts from two leaders are never
//! joined. If any part is missing, the original is applied, just as if the state machine had
//! replaced nothing.
//!
//! # Why the original is in the log
//!
//! The original has the same groups and the same number of commands as the resolved batch. Log
//! readers therefore see every command without having to know about parts.

use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::Part;
use quorate_consensus::{Payload, Value, ValueKind};
use std::collections::VecDeque;

/// Maximum length of a resolved batch. Each replica holds it in memory a few times.
pub(crate) const RESOLVED_BYTES_MAX: usize = 1 << 30;

/// The parts that were applied since the last value of any other kind.
///
/// A checkpoint includes them, because it cannot wait for the last part: a peer may need the
/// checkpoint before there is a quorum to commit anything further. Clones share the parts' bytes.
#[derive(Clone, Default, Debug)]
pub(crate) struct SplitBatch {
    /// The batches of the parts, as they are in the log.
    batches: VecDeque<Payload>,
    /// The total length of the pieces so far, and the length of the whole batch.
    length: usize,
    total: u32,
}

impl SplitBatch {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Processes the next committed value. Returns the batch to apply instead of it, if any.
    #[inline]
    pub(crate) fn on_value(&mut self, value: &Value) -> Option<Bytes> {
        let is_batch = value.kind == ValueKind::Commands;
        if is_batch && self.add(&value.bytes) || self.is_empty() {
            return None;
        }
        let parts = std::mem::take(self);
        (is_batch && parts.length == parts.total as usize).then(|| parts.join())
    }

    /// Collects `batch` if it is a part, and returns whether it is one.
    #[inline]
    pub(crate) fn add(&mut self, batch: &Payload) -> bool {
        let Some(Part { total, offset, bytes }) = Part::of_batch(batch) else { return false };
        // A part is out of sequence if a slot before it holds another value, for example because an
        // operator skipped that slot. We drop it along with the earlier parts, so that the original
        // is applied. It still counts as a part, which has no commands and replaces nothing.
        let follows = (total, offset as usize) == (self.total, self.length);
        if !follows {
            *self = Self { total, ..Self::default() };
        }
        if follows || offset == 0 {
            self.length += bytes.len();
            self.batches.push_back(batch.clone());
        }
        true
    }

    /// Takes the batch of the first part, for a checkpoint.
    pub(crate) fn pop(&mut self) -> Option<Payload> {
        self.batches.pop_front()
    }

    #[cold]
    fn join(self) -> Bytes {
        let mut whole = BytesMut::with_capacity(self.length);
        for batch in self.batches {
            whole.extend_from_slice(Part::of_batch(&batch).map_or(&[], |part| part.bytes));
        }
        whole.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(bytes: Bytes) -> Value {
        Value { kind: ValueKind::Commands, checksum: 0, bytes: bytes.into() }
    }

    fn part(offset: u32, bytes: &[u8]) -> Value {
        batch(Part { total: 6, offset, bytes }.to_batch())
    }

    /// Returns what replaces the batch that follows these values, taking a checkpoint before each
    /// value.
    fn replacement(values: &[Value]) -> Option<Bytes> {
        let mut parts = SplitBatch::default();
        for value in values {
            let mut stored = std::mem::take(&mut parts);
            while let Some(batch) = stored.pop() {
                assert!(parts.add(&batch));
            }
            assert_eq!(parts.on_value(value), None);
        }
        let whole = parts.on_value(&batch(Bytes::from_static(b"original")));
        assert!(parts.is_empty());
        whole
    }

    // Rule S13.
    #[test]
    fn only_all_parts_in_consecutive_slots_replace_a_batch() {
        let [first, second, third] = [part(0, b"ab"), part(2, b"cd"), part(4, b"ef")];
        let all = [first.clone(), first.clone(), second.clone(), third.clone()];
        assert_eq!(replacement(&all).as_deref(), Some(&b"abcdef"[..]));

        let barrier = Value::noop;
        assert_eq!(replacement(&all[..3]), None);
        assert_eq!(replacement(&all[2..]), None);
        assert_eq!(replacement(&[first.clone(), barrier(), second.clone(), third.clone()]), None);
        assert_eq!(replacement(&[first, second, third, barrier()]), None);
    }
}
