//! The watermark records how far the log is durable. It is stored outside the log's segments.
//!
//! Without it, corruption in the last batches would look like a write that never finished. We write
//! it after each sync, before the records are acknowledged. We don't sync the watermark itself,
//! because that would double the cost of a batch. It is therefore exact after a process crash, but
//! after a power failure it is only as recent as the last write-back of its page.
//!
//! A watermark is one aligned 8-byte word, which neither a disk nor persistent memory can tear. An
//! invalid watermark therefore always means corruption, and never an ordinary power failure. There
//! are two identical copies on different pages, so one bad page does no harm.

use crate::format::{Geometry, STATED_MAX, WORD_BYTES, u32_at};
use crate::medium::Area;
use std::io;
use std::sync::Arc;

/// The offsets of the copies in the superblock's file: the last page of each half.
pub(crate) const OFFSETS: [usize; 2] = [28 << 10, 60 << 10];

/// Writes and decodes the watermark of one log.
#[derive(Debug)]
pub(crate) struct Watermark {
    area: Arc<dyn Area>,
    geometry: Geometry,
}

impl Watermark {
    pub(crate) fn new(area: Arc<dyn Area>, geometry: Geometry) -> Self {
        Self { area, geometry }
    }

    /// Writes both copies, without syncing them.
    pub(crate) fn write(&self, durable: u64) -> io::Result<()> {
        let bytes = self.encode((durable / WORD_BYTES) as u32);
        OFFSETS.iter().try_for_each(|offset| self.area.write(*offset as u64, &bytes))
    }

    /// The position in each copy, from the contents of the whole file; `None` for an invalid copy.
    ///
    /// A copy only has enough bits for the position modulo 32 GiB. We take the candidate closest to
    /// `near`, the superblock's durable position. The two are at most a few segments apart, because
    /// each new segment syncs this file.
    pub(crate) fn decode(&self, file: &[u8], near: u64) -> [Option<u64>; 2] {
        OFFSETS.map(|offset| {
            let words = u32_at(file, offset);
            let distance = words.wrapping_sub((near / WORD_BYTES) as u32).cast_signed();
            let position = (near / WORD_BYTES).checked_add_signed(distance.into())? * WORD_BYTES;
            let is_valid = file[offset..].starts_with(&self.encode(words));
            (is_valid && position < STATED_MAX).then_some(position)
        })
    }

    fn encode(&self, words: u32) -> [u8; WORD_BYTES as usize] {
        let checksum = self.geometry.checksum(0, &words.to_le_bytes());
        (checksum << 32 | u64::from(words)).to_le_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::medium::{MappedMedium, Medium};
    use quorate_consensus::Incarnation;

    #[test]
    fn positions_are_exact_on_both_sides_of_a_wraparound() {
        let area = MappedMedium::memory().create("superblock", 64 << 10).unwrap();
        let geometry =
            Geometry { incarnation: Incarnation(7), segment_bytes: 1 << 30, alignment: 8 };
        let watermark = Watermark::new(Arc::clone(&area), geometry);
        let mut file = vec![0; 64 << 10];
        assert_eq!(watermark.decode(&file, 1 << 30), [None; 2]);

        for position in [(32 << 30) - 8, 32 << 30, (1 << 50) + 8] {
            watermark.write(position).unwrap();
            area.read(0, &mut file).unwrap();
            for near in [position - (4 << 30), position, position + (4 << 30)] {
                assert_eq!(watermark.decode(&file, near), [Some(position); 2]);
            }
        }
    }
}
