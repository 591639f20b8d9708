//! Trims the log by removing old segments.

use super::{Log, Writer};
use crate::error::{Failure, LogError};
use crate::recovery::Segment;
use crate::segments::Retired;
use quorate_consensus::{Slot, requires};

impl Log {
    /// Removes records of slots below `below`, in whole segments. Their files are reused. The
    /// promise and the commit slot are kept.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn trim(&mut self, below: Slot) -> Result<(), LogError> {
        self.trim_keeping(below, 0)
    }

    /// Like [`Log::trim`], but keeps the newest segments up to `tail_bytes`, rounded up, for
    /// replicas that are slightly behind.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn trim_keeping(&mut self, below: Slot, tail_bytes: u64) -> Result<(), LogError> {
        self.check()?;
        let count = self.trimmable_segments(below, tail_bytes);
        let mut retired = Vec::new();
        while retired.len() < count
            && let Some(first) = self.segments.front()
            && let Some(area) = first.area.clone()
        {
            requires!(
                checked,
                K5,
                first.last_slot < below && first.number < self.current().number,
                "a trimmed segment is below the requested slot, and is not the current one"
            );
            retired.push(Retired { number: first.number, area });
            self.segments.pop_front();
            self.skipped.pop_front();
        }

        if retired.is_empty() {
            return Ok(());
        }
        let Some(first) = self.segments.front() else {
            return Ok(());
        };
        let first = first.number;
        self.index.trim(self.geometry.position(first, 0), below);
        match &self.writer {
            Writer::Grouped(grouped) => {
                grouped.thread.retire(first, retired);
                Ok(())
            }
            Writer::Direct(_) => {
                let retired = self.allocator.retire(first, retired);
                retired.map_err(|error| self.fail(&Failure::of_sync(&error)))
            }
        }
    }

    /// How many of the oldest segments [`Log::trim_keeping`] may remove.
    pub(super) fn trimmable_segments(&self, below: Slot, tail_bytes: u64) -> usize {
        let tail = tail_bytes.div_ceil(self.geometry.segment_bytes);
        let is_trimmable = |(first, next): &(&Segment, &Segment)| {
            self.next_number() - next.number >= tail && self.can_retire(first, next, below)
        };
        self.segments.iter().zip(self.segments.iter().skip(1)).take_while(is_trimmable).count()
    }

    fn can_retire(&self, segment: &Segment, next: &Segment, below: Slot) -> bool {
        // The next segment must hold a durable record, because that record repeats this segment's
        // promise.
        let next_record = self.geometry.position(next.number, self.geometry.first_offset());
        segment.last_slot < below && next_record < self.durable_end
    }
}
