//! Keeps a checkpoint for the operator before a peer's replaces it. No replica reads the copy, and
//! a restore refuses one that a crash has left incomplete.

use super::block::{BLOCK_BYTES, HEADER_BYTES};
use super::{Checkpoint, CheckpointStore};
use std::io;

/// The file that [`CheckpointStore::keep_as_backup`] writes.
pub const REPLACED_BACKUP: &str = "replaced.backup";

impl CheckpointStore {
    /// Copies a checkpoint that is about to be replaced to the file [`REPLACED_BACKUP`], in the
    /// format of a backup. That file holds only the latest copy.
    ///
    /// # Errors
    /// If the checkpoint cannot be read or the medium fails. There is then no such file.
    pub fn keep_as_backup(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let _ = self.medium.remove(REPLACED_BACKUP);
        let bytes = checkpoint.bytes + checkpoint.blocks * HEADER_BYTES as u64;
        let area = self.medium.create(REPLACED_BACKUP, bytes)?;
        let copy = |index| {
            let block = self.blocks(checkpoint, index, 0).map_err(io::Error::other)?;
            area.write(index * BLOCK_BYTES as u64, &block)
        };
        let copied =
            (0..checkpoint.blocks).try_for_each(copy).and_then(|()| area.persist(0, bytes));
        copied.inspect_err(|_| drop(self.medium.remove(REPLACED_BACKUP)))
    }
}
