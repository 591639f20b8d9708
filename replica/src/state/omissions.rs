//! Tracks which commands in the log did not take effect (rule S12).
//!
//! The log also contains retries, commands that followed a gap in their session's sequence numbers,
//! and commands that were deferred or skipped. Whether a command was executed depends on the
//! session table and on the size of earlier replies, so a log reader cannot work it out. The
//! replicated state therefore records where each run of omitted commands begins and ends. Such runs
//! are rare; a leader change causes a few.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::Slot;
use std::collections::VecDeque;

/// Number of runs that are remembered.
pub(crate) const RUNS_MAX: usize = 4096;
const PLACE_BYTES: usize = 12;

/// A command's place in the log: its slot, and the number of client commands before it in that
/// slot.
pub(crate) type Place = (Slot, u32);

/// The runs of commands that were not executed.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Omissions {
    /// The first omitted command of a run, then the next executed one, and so on.
    boundaries: VecDeque<Place>,
    /// Runs in slots before this one may have been forgotten.
    known_from: Slot,
}

impl Omissions {
    /// Records whether the commands from `place` on are executed.
    #[inline]
    pub(crate) fn note(&mut self, place: Place, is_executed: bool) {
        if is_executed != self.boundaries.len().is_multiple_of(2) {
            self.add_boundary(place);
        }
    }

    #[cold]
    fn add_boundary(&mut self, place: Place) {
        self.boundaries.push_back(place);
        if self.boundaries.len() > 2 * RUNS_MAX {
            self.known_from = self.boundaries[1].0.next();
            self.boundaries.drain(..2);
        }
    }

    /// The first slot for which [`Omissions::is_executed`] is accurate.
    pub(crate) fn known_from(&self) -> Slot {
        self.known_from
    }

    pub(crate) fn is_executed(&self, place: Place) -> bool {
        self.boundaries.partition_point(|boundary| *boundary <= place).is_multiple_of(2)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.boundaries.is_empty()
    }

    /// Little endian: the first known slot u64, then slot u64 and number u32 of each boundary.
    pub(crate) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u64_le(self.known_from.0);
        for (slot, number) in &self.boundaries {
            out.put_u64_le(slot.0);
            out.put_u32_le(*number);
        }
        out
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let known_from = Slot(bytes.try_get_u64_le().ok()?);
        let count = bytes.len() / PLACE_BYTES;
        let places = (0..count).map(|_| (Slot(bytes.get_u64_le()), bytes.get_u32_le()));
        let boundaries = places.collect();
        (bytes.is_empty() && count <= 2 * RUNS_MAX).then_some(Self { boundaries, known_from })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Rule S12.
    #[test]
    fn the_oldest_runs_are_forgotten_and_the_others_remain_right() {
        let mut omissions = Omissions::default();
        let last = RUNS_MAX as u64 + 10;
        for slot in (1..=last).map(Slot) {
            for number in 0..4 {
                omissions.note((slot, number), number % 3 == 0);
            }
        }

        assert_eq!(omissions.known_from(), Slot(11));
        assert_eq!(Omissions::decode(omissions.encode().freeze()).as_ref(), Some(&omissions));
        for slot in (11..=last).map(Slot) {
            let executed = [0, 1, 2, 3].map(|number| omissions.is_executed((slot, number)));
            assert_eq!(executed, [true, false, false, true]);
        }
    }
}
