//! Presents a durable state machine's snapshot as a checkpoint's blocks.

use super::Preamble;
use crate::state::durable::Snapshot;
use crate::state::files::PackedFiles;
use quorate_pmem_log::BlockEncoder;
use std::io;

/// A snapshot that peers and backups read.
pub(crate) struct OpenSnapshot {
    pub(crate) encoder: BlockEncoder,
    image: PackedFiles,
    /// Keeps the files from changing, so it must be dropped after them.
    _snapshot: Box<dyn Snapshot>,
}

impl OpenSnapshot {
    pub(crate) fn open(preamble: Preamble, mut snapshot: Box<dyn Snapshot>) -> io::Result<Self> {
        let id = preamble.head.id;
        let image = PackedFiles::new(preamble.into_bytes().into(), snapshot.files()?)?;
        Ok(Self { encoder: BlockEncoder::new(id, image.bytes()), image, _snapshot: snapshot })
    }

    /// See [`BlockEncoder::blocks`].
    pub(crate) fn blocks(&mut self, first: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.encoder.blocks(first, bytes_max, |offset, into| self.image.read_at(offset, into))
    }
}
