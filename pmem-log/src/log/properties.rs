//! Accessors for an open log's state and statistics.

use super::Log;
use crate::api::{Durability, LogStatistics, Lsn, SUPERBLOCK_NAME, StorageBackend};
use crate::index::Place;
use crate::medium::Medium;
use crate::segments::segment_name;
use quorate_consensus::Slot;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

impl Log {
    /// The storage backend.
    #[must_use]
    pub fn medium(&self) -> StorageBackend {
        self.medium.profile().kind
    }

    /// The worst failure that an acknowledged record survives.
    #[must_use]
    pub fn durability(&self) -> Durability {
        self.medium.durability()
    }

    /// The log's medium, so that a [`crate::CheckpointStore`] can share it.
    #[must_use]
    pub fn shared_medium(&self) -> Arc<dyn Medium> {
        Arc::clone(&self.medium)
    }

    /// The log's directory, or `None` if it is in memory.
    #[must_use]
    pub fn directory(&self) -> Option<PathBuf> {
        let superblock = self.medium.path(SUPERBLOCK_NAME);
        superblock.parent().filter(|_| self.medium() != StorageBackend::Memory).map(PathBuf::from)
    }

    /// Whether a restart would find this log. It is false once the directory was moved or replaced,
    /// or if the superblock or the first or last segment was deleted.
    ///
    /// # Errors
    /// If the directory cannot be examined.
    pub fn is_in_place(&self) -> io::Result<bool> {
        let created = || self.segments.iter().filter(|segment| segment.area.is_some());
        let ends = [created().next(), created().next_back()];
        let ends: Vec<_> = ends.into_iter().flatten().map(|it| segment_name(it.number)).collect();
        let names: Vec<_> = ends.iter().map(String::as_str).chain([SUPERBLOCK_NAME]).collect();
        self.medium.is_in_place(&names)
    }

    /// The lowest slot from which every slot up to the last one can be read. If there is no such
    /// slot, returns the slot after the last one.
    #[must_use]
    pub fn first_slot(&self) -> Slot {
        self.first_slot_through(self.last_slot)
    }

    /// Like [`Log::first_slot`], but ignores the slots above `last`.
    #[must_use]
    pub fn first_slot_through(&self, last: Slot) -> Slot {
        self.index.first_without_a_hole(last.min(self.last_slot))
    }

    /// The lowest slot that has not been trimmed. Unlike [`Log::first_slot`], this takes constant
    /// time, but there may be holes above it.
    #[must_use]
    pub fn first_untrimmed_slot(&self) -> Slot {
        self.skipped.front().copied().or(self.index.first()).unwrap_or(self.last_slot.next())
    }

    /// The slot after the highest one that [`Log::trim_keeping`] would remove with these arguments.
    #[must_use]
    pub fn first_slot_if_trimmed(&self, below: Slot, tail_bytes: u64) -> Slot {
        let trimmed = self.segments.iter().take(self.trimmable_segments(below, tail_bytes));
        trimmed.map(|segment| segment.last_slot.next()).max().unwrap_or(Slot::ZERO)
    }

    /// The lowest slot above `slot` whose newest record was found to be lost when the log was
    /// opened, and has not been rewritten since.
    #[must_use]
    pub fn first_corrupt_above(&self, slot: Slot) -> Option<Slot> {
        self.index.first_corrupt(slot.next())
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

    /// How many bytes can be appended even if the disk is full. This is the rest of the newest
    /// segment, plus the next segment if its file already exists.
    #[must_use]
    pub fn preallocated_bytes(&self) -> u64 {
        let end = self.next_number() + u64::from(self.allocator.has_spare());
        self.geometry.position(end, 0).saturating_sub(self.end)
    }

    /// The approximate size of the records for the slots above `above`, up to and including
    /// `through`.
    #[must_use]
    pub fn bytes_between(&self, above: Slot, through: Slot) -> u64 {
        let position = |slot| match self.index.find(slot).map(|run| run.place) {
            Some(Place::Written { position, .. }) => Some(position),
            _ => self.skipped_position(slot),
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

    /// Whether the last write ran out of space. [`Log::append`], [`Log::flush`] and
    /// [`Log::durable`] retry it.
    #[must_use]
    pub fn full(&self) -> bool {
        self.full.is_some()
    }

    /// The OS error that caused [`Log::full`].
    #[must_use]
    pub fn shortage(&self) -> Option<Arc<str>> {
        self.full.clone()
    }

    /// The size of the records that are waiting for the sync thread or being written by it. Returns
    /// `None` if the backend has no sync thread, because [`Log::flush`] then leaves nothing
    /// pending.
    #[must_use]
    pub fn unsynced_bytes(&self) -> Option<usize> {
        let super::Writer::Grouped(grouped) = &self.writer else { return None };
        Some(grouped.staged.len() + grouped.thread.unfinished().map_or(0, |group| group.len()))
    }

    /// The size of the largest value that the log accepts. It is at least 64 MiB, whatever the
    /// segment size.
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
