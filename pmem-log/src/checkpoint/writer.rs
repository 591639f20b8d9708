//! Writes checkpoints, either from a byte stream or from blocks sent by a peer.

use super::block::{BLOCK_BYTES, BlockHeader, HEADER_BYTES, OTHER_IMAGE, Progress};
use super::parts::PartWriter;
use super::{Checkpoint, CheckpointError, CheckpointId, reader};
use crate::medium::Medium;
use std::sync::Arc;

/// The number of blocks between two syncs. We keep it small because the log's syncs on the same
/// device have to wait for a checkpoint's dirty data.
const BLOCKS_PER_SYNC: u64 = 16;

/// A checkpoint whose blocks are all durable, for [`super::CheckpointStore::install`].
#[derive(Debug)]
pub struct Finished {
    pub(super) checkpoint: Checkpoint,
}

/// Writes a new checkpoint. Every error is permanent.
#[derive(Debug)]
pub struct CheckpointWriter {
    parts: PartWriter,
    progress: Progress,
    /// The current block: space for its header, and the payload so far.
    block: Vec<u8>,
    poisoned: Option<CheckpointError>,
}

impl CheckpointWriter {
    pub(super) fn new(medium: Arc<dyn Medium>, id: CheckpointId) -> Self {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        block.resize(HEADER_BYTES, 0);
        Self {
            parts: PartWriter::new(medium, id.slot),
            progress: Progress::new(id),
            block,
            poisoned: None,
        }
    }

    /// The checkpoint's ID.
    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.progress.id
    }

    /// The size of the image so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.progress.bytes + (self.block.len() - HEADER_BYTES) as u64
    }

    /// Appends to the image.
    ///
    /// # Errors
    /// [`CheckpointError::Full`] or [`CheckpointError::Failed`]: both are permanent.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), CheckpointError> {
        while !bytes.is_empty() {
            if self.block.len() == BLOCK_BYTES {
                self.put(false)?;
            }
            let taken = bytes.len().min(BLOCK_BYTES - self.block.len());
            self.block.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
        }
        Ok(())
    }

    fn put(&mut self, last: bool) -> Result<(), CheckpointError> {
        let header = self.progress.header(&self.block[HEADER_BYTES..], last);
        self.block[..HEADER_BYTES].copy_from_slice(&header.encode());
        let written = put(&mut self.parts, &mut self.progress, &self.block, &mut self.poisoned);
        self.block.truncate(HEADER_BYTES);
        written
    }

    /// Completes the image. All of it is durable when this returns.
    ///
    /// # Errors
    /// Same as [`CheckpointWriter::write`]. On an error, the blocks are removed.
    pub fn finish(mut self) -> Result<Finished, CheckpointError> {
        let finished = self.put(true).and_then(|()| self.parts.persist());
        match finished {
            Ok(()) => Ok(Finished { checkpoint: self.progress.checkpoint() }),
            Err(error) => {
                self.parts.remove();
                Err(error)
            }
        }
    }

    /// Removes the blocks.
    pub fn abandon(self) {
        self.parts.remove();
    }
}

/// Writes the blocks of a checkpoint that a peer sends.
#[derive(Debug)]
pub struct CheckpointReceiver {
    parts: PartWriter,
    progress: Progress,
    poisoned: Option<CheckpointError>,
}

impl CheckpointReceiver {
    pub(super) fn new(medium: Arc<dyn Medium>, id: CheckpointId) -> Self {
        let parts = PartWriter::new(medium, id.slot);
        Self { parts, progress: Progress::new(id), poisoned: None }
    }

    /// Resumes after at most `blocks` existing blocks, which are verified again.
    pub(super) fn resume(
        medium: &Arc<dyn Medium>,
        id: CheckpointId,
        blocks: u64,
    ) -> std::io::Result<Self> {
        let progress = reader::progress(medium, id, blocks)?;
        let parts = PartWriter::resume(Arc::clone(medium), id.slot, progress.next)?;
        Ok(Self { parts, progress, poisoned: None })
    }

    /// The checkpoint's ID.
    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.progress.id
    }

    /// The index of the next block.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.progress.next
    }

    /// Whether the last block was received.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.progress.ended
    }

    /// Whether a write or sync has failed. If so, no more blocks are accepted.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.poisoned.is_some()
    }

    /// Writes complete blocks, starting with the one at index [`CheckpointReceiver::next`]. They
    /// are durable when this returns.
    ///
    /// # Errors
    /// [`CheckpointError::Corrupt`] if a block is not valid. The blocks before it are kept, and a
    /// valid copy is accepted later. The same holds for [`CheckpointError::OtherImage`].
    /// [`CheckpointError::Full`] and [`CheckpointError::Failed`] are permanent.
    pub fn take(&mut self, mut blocks: &[u8]) -> Result<(), CheckpointError> {
        let slot = self.progress.id.slot;
        while !blocks.is_empty() {
            let corrupted =
                |what| CheckpointError::Corrupt { slot, block: self.progress.next, what };
            let header = BlockHeader::decode(blocks);
            let header =
                header.ok_or_else(|| corrupted("the block header does not match its checksum"))?;
            let block =
                blocks.get(..header.bytes()).ok_or_else(|| corrupted("the block is truncated"))?;
            put(&mut self.parts, &mut self.progress, block, &mut self.poisoned)?;
            blocks = &blocks[header.bytes()..];
        }
        self.parts.persist().inspect_err(|error| self.poisoned = Some(error.clone()))
    }

    /// Completes the checkpoint.
    ///
    /// # Errors
    /// [`CheckpointError::Failed`] after an earlier failure, [`CheckpointError::Corrupt`] if blocks
    /// are missing.
    pub fn finish(mut self) -> Result<Finished, CheckpointError> {
        if let Some(error) = self.poisoned.take() {
            return Err(error);
        }
        if !self.progress.ended {
            let slot = self.progress.id.slot;
            let block = self.progress.next;
            return Err(CheckpointError::Corrupt {
                slot,
                block,
                what: "the block has not been received",
            });
        }
        self.parts.persist()?;
        Ok(Finished { checkpoint: self.progress.checkpoint() })
    }

    /// Removes the blocks.
    pub fn abandon(self) {
        self.parts.remove();
    }
}

fn put(
    parts: &mut PartWriter,
    progress: &mut Progress,
    block: &[u8],
    poisoned: &mut Option<CheckpointError>,
) -> Result<(), CheckpointError> {
    if let Some(error) = poisoned {
        return Err(error.clone());
    }

    let mut after = *progress;
    let slot = progress.id.slot;
    let index = progress.next;
    after.take(block).map_err(|what| match what {
        OTHER_IMAGE => CheckpointError::OtherImage { slot },
        _ => CheckpointError::Corrupt { slot, block: index, what },
    })?;
    let written = parts.write(index, block).and_then(|()| {
        if after.next.is_multiple_of(BLOCKS_PER_SYNC) { parts.persist() } else { Ok(()) }
    });
    match written {
        Ok(()) => *progress = after,
        Err(ref error) => *poisoned = Some(error.clone()),
    }

    written
}
