//! A backup from the storage of a durable state machine, without its replica.

use crate::checkpoint::{Contents, IMAGE_PIECE_BYTES, OpenSnapshot, StoredPosition};
use crate::state::durable::Durable;
use quorate_consensus::Slot;
use quorate_pmem_log::BLOCK_BYTES;
use std::io::{self, Write};

impl Durable {
    /// Writes the last commit of the storage to `out` as a backup, flushes that, and returns its
    /// slot. It needs no replica and no log, and so saves a state that no log continues any more.
    ///
    /// Commands that were acknowledged after that commit are missing: about 200 ms or 2 MiB.
    ///
    /// # Errors
    /// If the storage or `out` fails, and [`io::ErrorKind::NotFound`] if the storage is new. What
    /// was written then cannot be restored.
    pub fn backup(mut self, mut out: impl Write) -> io::Result<Slot> {
        let is_new = || io::Error::new(io::ErrorKind::NotFound, "the storage has no commit");
        let mut preamble = StoredPosition::stored_in(&mut self)?.ok_or_else(is_new)?.preamble;
        preamble.head.contents = Contents::Files;
        let slot = preamble.head.id.slot;
        let mut snapshot = OpenSnapshot::open(preamble, self.machine().snapshot()?)?;

        let mut next = 0;
        while next < snapshot.encoder.count() {
            let blocks = snapshot.blocks(next, IMAGE_PIECE_BYTES)?;
            out.write_all(&blocks)?;
            next += blocks.len().div_ceil(BLOCK_BYTES) as u64;
        }
        out.flush()?;
        Ok(slot)
    }
}
