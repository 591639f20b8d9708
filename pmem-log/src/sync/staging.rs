//! The staging buffer for storage backends that have no sync thread.
//!
//! Small records are collected and stored together when they are flushed, so that the medium
//! receives whole cache lines in order. Storing them one by one would be slow, because every locked
//! instruction in between, such as an atomic reference count, waits for the pending non-temporal
//! stores.
//!
//! Payloads of 4 KiB or more are stored immediately. `ffi/src/cache.rs` explains why the stores are
//! non-temporal.

use crate::format::{HEADER_BYTES, WORD_BYTES};
use crate::medium::Area;
use quorate_consensus::Payload;
use std::io;

/// Payloads of at least this size are stored immediately. Copying them costs more than it saves.
const LARGE_BYTES: usize = 4 << 10;
/// The buffer is stored when it reaches this size.
const STAGED_BYTES_MAX: usize = 32 << 10;

/// Records at the end of the last segment that are not stored yet.
#[derive(Debug, Default)]
pub(crate) struct Staging {
    bytes: Vec<u8>,
    /// Offset of the first byte in the segment.
    offset: u64,
}

impl Staging {
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Adds a record at `offset`, directly after the staged ones. On an error, the record is not
    /// staged.
    pub(crate) fn put(
        &mut self,
        area: &dyn Area,
        offset: u64,
        header: &[u8; HEADER_BYTES],
        payload: &Payload,
    ) -> io::Result<()> {
        if self.bytes.len() >= STAGED_BYTES_MAX {
            self.store(area)?;
        }

        if self.bytes.is_empty() {
            self.offset = offset;
        }

        let before = self.bytes.len();
        debug_assert_eq!(self.offset + before as u64, offset, "a record is out of place");
        self.bytes.extend_from_slice(header);
        let Some(payload) = payload.as_shared().filter(|bytes| bytes.len() >= LARGE_BYTES) else {
            self.bytes.extend_from_slice(payload);
            let padded = self.bytes.len().next_multiple_of(WORD_BYTES as usize);
            self.bytes.extend_from_slice(&[0; WORD_BYTES as usize]);
            self.bytes.truncate(padded);
            return Ok(());
        };

        let stored = self.store(area);
        let stored = stored.and_then(|()| area.write_shared(offset + HEADER_BYTES as u64, payload));

        // After an error the staged bytes still end before this record.
        self.bytes.truncate(before);
        stored
    }

    /// Stores the staged bytes. After an error they stay staged, for a retry.
    pub(crate) fn store(&mut self, area: &dyn Area) -> io::Result<()> {
        if !self.bytes.is_empty() {
            area.write(self.offset, &self.bytes)?;
            self.bytes.clear();
        }
        Ok(())
    }

    /// The bytes from `offset` of the segment, if they are staged.
    pub(crate) fn slice(&self, offset: u64, length: usize) -> Option<&[u8]> {
        let from = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        self.bytes.get(from..from.checked_add(length)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::medium::{MappedMedium, Medium};

    #[test]
    fn small_records_are_stored_together_and_large_ones_immediately() {
        let area = MappedMedium::memory().create("segment", 1 << 20).expect("memory");
        let mut staging = Staging::default();
        let mut expected = Vec::new();
        for (number, size) in [10, 100, 5000, 8, 4096, 0, 4095].into_iter().enumerate() {
            let header = [number as u8; HEADER_BYTES];
            let payload = Payload::from(vec![number as u8 + 100; size]);
            let offset = 64 + expected.len() as u64;
            staging.put(area.as_ref(), offset, &header, &payload).expect("room");
            let large = size >= LARGE_BYTES;
            assert_eq!(staging.slice(offset, HEADER_BYTES).is_none(), large, "{size}");
            expected.extend_from_slice(&header);
            expected.extend_from_slice(&payload);
            expected.resize(expected.len().next_multiple_of(8), 0);
        }

        staging.store(area.as_ref()).expect("room");
        let mut stored = vec![0; expected.len()];
        area.read(64, &mut stored).expect("reads");
        assert!(stored == expected);
        assert_eq!(staging.slice(64, 8), None, "it is stored");
    }
}
