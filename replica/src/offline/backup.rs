//! Backs up a durable state machine's storage directly, without a running replica.

use crate::checkpoint::{Contents, IMAGE_PIECE_BYTES, OpenSnapshot, StoredPosition};
use crate::state::durable::Durable;
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::{PROTOCOL_NAMED_DATA, Slot};
use quorate_pmem_log::BLOCK_BYTES;
use std::io::{self, Write};

impl Durable {
    /// Writes the storage's last commit to `out` as a backup, flushes `out`, and returns the
    /// commit's slot. This needs neither a replica nor a log, so you can use it to rescue a state
    /// whose log has been lost.
    ///
    /// The backup lacks any commands that were acknowledged after that commit, which is up to about
    /// 200 ms or 2 MiB worth of them.
    ///
    /// # Errors
    /// Fails if the storage or `out` fails, or with [`io::ErrorKind::NotFound`] if the storage is
    /// new. The partial output cannot be restored.
    pub fn backup(mut self, mut out: impl Write) -> io::Result<Slot> {
        let is_new = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "there is nothing to back up: no replica has committed anything to this storage \
                 yet. Check that it is the right one",
            )
        };
        let mut preamble = StoredPosition::stored_in(&mut self)?.ok_or_else(is_new)?.preamble;
        preamble.head.contents = Contents::Files;
        if preamble.head.configurations.latest().protocol >= PROTOCOL_NAMED_DATA {
            preamble.application = Some(self.identity().encode());
        }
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
