//! A resolved batch that spans several log entries, and is applied as one (rule S13).
//!
//! The leader proposes the pieces of the resolved batch, each as a [`Part`] in a slot of its own,
//! and behind them the batch as it was before. Applying a part only collects it. If all have been
//! collected, the resolved batch is applied in the place of the original.
//!
//! # Why nothing can come between
//!
//! The replacements are right only on the state for which they were resolved. A part changes
//! nothing in that state, and any other value drops what was collected. So does the barrier with
//! which each leader begins (rule P6), and parts of two leaders are therefore never joined. If
//! parts are missing, the original is applied, as when a state machine has replaced nothing.
//!
//! # Why the original is in the log
//!
//! It has the same groups and as many commands as the resolved batch. Readers of the log therefore
//! need not know of parts, and miss no command.

use bytes::{Bytes, BytesMut};
use quorate_consensus::batch::Part;
use quorate_consensus::{Payload, Value, ValueKind};
use std::collections::VecDeque;

/// Maximum length of a resolved batch. Each replica holds it in memory a few times.
pub(crate) const RESOLVED_BYTES_MAX: usize = 1 << 30;

/// The parts that were applied since the last other value.
///
/// A checkpoint contains them, since it cannot wait for the last one: a peer may need it before
/// there is a quorum that commits any further value. A clone shares their bytes.
#[derive(Clone, Default, Debug)]
pub(crate) struct Parts {
    /// The batches of the parts, as they are in the log.
    batches: VecDeque<Payload>,
    /// The length of their pieces together, and that of the whole.
    length: usize,
    total: u32,
}

impl Parts {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Takes note of the next committed value. Returns the batch to apply in its place, if any.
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
        // A part is out of sequence if a slot before it holds another value, as when an operator
        // has skipped that slot. Such a part is dropped like those before it, so that the original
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

    /// What replaces the batch behind these values, with a checkpoint before each.
    fn replacement(values: &[Value]) -> Option<Bytes> {
        let mut parts = Parts::default();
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
