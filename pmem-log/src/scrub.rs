//! The scrubber rereads and verifies durable entries while the log is open.
//!
//! A running replica rarely reads its log. Without scrubbing, corruption would go unnoticed until a
//! restart, and after a power failure all replicas would discover it at the same time.

use crate::format::Geometry;
use crate::index::{Index, Place};
use crate::log::Log;
use crate::reader::EntrySource;
use crate::recovery::Segment;
use quorate_consensus::Slot;
use std::collections::VecDeque;
use std::ops::Range;

/// The approximate size of a piece.
const PIECE_BYTES: u64 = 1 << 20;

/// Consecutive entries of one segment, which any thread can verify.
#[derive(Debug)]
pub struct ScrubPiece {
    geometry: Geometry,
    segment: VecDeque<Segment>,
    index: Index,
    first: Slot,
    last: Slot,
    /// The offsets of its first record and of the first record of its last run.
    offsets: Range<u64>,
}

impl Log {
    /// Returns the next entries to verify, from slot `first` up to at most `last`, which must be
    /// durable. Returns `None` if the log has no intact entry in that range.
    #[must_use]
    pub fn scrub_piece(&self, first: Slot, last: Slot) -> Option<ScrubPiece> {
        let mut piece: Option<ScrubPiece> = None;
        for (start, run) in self.index.runs_from(first) {
            let start = start.max(first);
            if start > last {
                break;
            }
            let Place::Written { position, .. } = run.place else { continue };
            let number = self.geometry.number(position);
            let offset = self.geometry.offset(position);

            let piece = match &mut piece {
                Some(piece) if piece.continues_at(start, number, offset) => piece,
                Some(_) => break,
                None => piece.insert(self.empty_piece(start, number, offset)?),
            };
            piece.index.insert_run(start, run);
            piece.last = Slot(run.last).min(last);
            piece.offsets.end = offset;
        }
        piece
    }

    fn empty_piece(&self, first: Slot, number: u64, offset: u64) -> Option<ScrubPiece> {
        let area = self.segments.iter().find(|segment| segment.number == number)?.area.clone();
        Some(ScrubPiece {
            geometry: self.geometry,
            segment: VecDeque::from([Segment { number, area, last_slot: Slot::ZERO }]),
            index: Index::default(),
            first,
            last: first.previous(),
            offsets: offset..offset,
        })
    }
}

impl ScrubPiece {
    fn continues_at(&self, slot: Slot, number: u64, offset: u64) -> bool {
        slot == self.last.next()
            && self.segment[0].number == number
            && (self.offsets.end..self.offsets.start + PIECE_BYTES).contains(&offset)
    }

    /// Reads up to a mebibyte of entries from the device, at least one entry, and verifies their
    /// checksums. Returns the slot at which the scrub continues.
    ///
    /// # Errors
    /// Returns the first slot if it appears to be corrupt or unreadable. The log may simply have
    /// reused the segment in the meantime, so confirm with [`Log::read`].
    pub fn verify(&self) -> Result<Slot, Slot> {
        if let Some(area) = &self.segment[0].area {
            area.evict(self.offsets.start, 2 * PIECE_BYTES);
        }
        let geometry = self.geometry;
        let segments = &self.segment;
        let index = &self.index;
        let source = EntrySource { geometry, segments, index, log: None, blocking: true };

        let mut entries = Vec::new();
        let read = source.read(self.first, PIECE_BYTES as usize, &mut entries);
        let last = read.ok().and(entries.last()).ok_or(self.first)?;
        Ok(last.slot.min(self.last).next())
    }
}
