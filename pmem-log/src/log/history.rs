//! Access to the segments that recovery has skipped.

use super::Log;
use crate::error::LogError;
use crate::history::first_header;
use crate::recovery::Gather;
use crate::scan::{Present, scan};
use crate::superblock::Superblock;
use quorate_consensus::Slot;

impl Log {
    /// Whether `slot` is in the log, but cannot be read before [`Log::index_history`].
    #[must_use]
    pub fn is_skipped(&self, slot: Slot) -> bool {
        self.skipped_position(slot).is_some()
    }

    /// The start of the skipped segment that holds `slot`.
    pub(super) fn skipped_position(&self, slot: Slot) -> Option<u64> {
        let at = self.skipped.partition_point(|first| *first <= slot).checked_sub(1)?;
        let segment = &self.segments[at];
        (slot <= segment.last_slot).then(|| self.geometry.position(segment.number, 0))
    }

    /// Reads and verifies the segments that recovery has skipped, so that their entries can be
    /// read. This blocks. Corrupt entries among them read as [`LogError::Corrupt`].
    ///
    /// # Errors
    /// [`LogError::Unreadable`]. The log is then unchanged.
    pub fn index_history(&mut self) -> Result<(), LogError> {
        let present = |at: usize| {
            let segment = &self.segments[at];
            Some(Present { number: segment.number, area: segment.area.clone()? })
        };
        let skipped: Vec<Present> = (0..self.skipped.len()).filter_map(present).collect();
        let Some((first, last)) = skipped.first().zip(skipped.last()) else { return Ok(()) };
        let unreadable = |what: String| LogError::Unreadable { what: what.into() };
        let next = present(skipped.len())
            .and_then(|next| first_header(self.geometry, next.number, next.area.as_ref()))
            .ok_or_else(|| unreadable("the record after the history is corrupt".into()))?;

        // Scan them as a log of their own, which ends where the next record says it does.
        let superblock = Superblock {
            first_segment: first.number,
            last_segment: last.number,
            durable: next.durable,
            ..self.allocator.superblock().current.clone()
        };
        let mut gather = Gather::new(&self.medium, &superblock);
        scan(self.geometry, &superblock, &skipped, &mut |event| gather.take(&event))
            .map_err(|error| unreadable(error.to_string()))?;

        let (mut index, last_slots) = gather.finish_before(&next);
        index.overlay(&self.index);
        index.truncate(self.last_slot);
        self.index = index;
        for (segment, last_slot) in self.segments.iter_mut().zip(last_slots) {
            segment.last_slot = segment.last_slot.max(last_slot);
        }
        self.skipped.clear();
        Ok(())
    }
}
