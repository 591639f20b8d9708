//! What an open log reports about itself.

use super::Log;
use crate::api::{Durability, LogStatistics, Lsn, MediumKind};
use crate::index::Place;
use crate::medium::Medium;
use quorate_consensus::Slot;
use std::sync::Arc;

impl Log {
    /// The kind of medium.
    #[must_use]
    pub fn medium(&self) -> MediumKind {
        self.medium.profile().kind
    }

    /// The failure that an acknowledged record survives.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.medium.durability()
    }

    /// The medium, for a [`crate::CheckpointStore`] beside the log.
    #[must_use]
    pub fn shared_medium(&self) -> Arc<dyn Medium> {
        Arc::clone(&self.medium)
    }

    /// The lowest slot from which every slot up to the last one can be read; the slot after the
    /// last one if there is none.
    #[must_use]
    pub fn first_slot(&self) -> Slot {
        self.first_slot_through(self.last_slot)
    }

    /// As [`Log::first_slot`], without regard to the slots above `last`.
    #[must_use]
    pub fn first_slot_through(&self, last: Slot) -> Slot {
        self.index.first_without_a_hole(last.min(self.last_slot))
    }

    /// The lowest slot that has not been trimmed. Unlike [`Log::first_slot`], this takes constant
    /// time, but there may be holes above it.
    #[must_use]
    pub fn first_untrimmed_slot(&self) -> Slot {
        self.index.first().unwrap_or(self.last_slot.next())
    }

    /// The slot after the highest one that [`Log::trim_keeping`] would remove with these arguments.
    #[must_use]
    pub fn first_slot_if_trimmed(&self, below: Slot, tail_bytes: u64) -> Slot {
        let trimmed = self.segments.iter().take(self.trimmable_segments(below, tail_bytes));
        trimmed.map(|segment| segment.last_slot.next()).max().unwrap_or(Slot::ZERO)
    }

    /// The lowest slot above `slot` whose newest record was found lost when the log was opened, and
    /// was not written again.
    #[must_use]
    pub fn first_damaged_above(&self, slot: Slot) -> Option<Slot> {
        self.index.first_damaged(slot.next())
    }

    /// The size of one segment.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.geometry.segment_bytes
    }

    /// The total size of the segments, without spares.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let first = self.segments.front().map_or(0, |first| first.number);
        (self.next_number() - first) * self.geometry.segment_bytes
    }

    /// The bytes that can be appended even if the disk is full: the rest of the newest segment,
    /// and the next one if its file exists already.
    #[must_use]
    pub fn preallocated_bytes(&self) -> u64 {
        let end = self.next_number() + u64::from(self.allocator.has_spare());
        self.geometry.position(end, 0).saturating_sub(self.end)
    }

    /// The approximate size of the records above the first slot, up to the second one.
    #[must_use]
    pub fn bytes_between(&self, above: Slot, through: Slot) -> u64 {
        let position = |slot| match self.index.find(slot).map(|run| run.place) {
            Some(Place::Written { position, .. }) => Some(position),
            _ => None,
        };
        let first =
            self.segments.front().map_or(0, |first| self.geometry.position(first.number, 0));
        let from = position(above).unwrap_or(first);
        position(through).unwrap_or(self.end).saturating_sub(from)
    }

    /// Counters since the log was opened.
    #[must_use]
    pub fn statistics(&self) -> LogStatistics {
        self.statistics
    }

    /// Whether the last write found no space. [`Log::append`], [`Log::flush`] and [`Log::durable`]
    /// retry it.
    #[must_use]
    pub fn full(&self) -> bool {
        self.full.is_some()
    }

    /// The system's error behind [`Log::full`].
    #[must_use]
    pub fn shortage(&self) -> Option<Arc<str>> {
        self.full.clone()
    }

    /// The size of the records that wait for the sync thread, or that it is writing. `None` on a
    /// medium without one, where [`Log::flush`] leaves nothing behind.
    #[must_use]
    pub fn unsynced_bytes(&self) -> Option<usize> {
        let super::Writer::Grouped(grouped) = &self.writer else { return None };
        Some(grouped.staged.len() + grouped.thread.unfinished().map_or(0, |group| group.len()))
    }

    /// The size of the largest value: at least 64 MiB, whatever the size of a segment.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        usize::try_from(self.geometry.payload_bytes_max()).unwrap_or(usize::MAX)
    }

    /// The last record appended.
    #[must_use]
    pub fn appended(&self) -> Lsn {
        self.appended
    }
}
