//! Reading checkpoints. Every block is verified.

use super::block::{BLOCK_BYTES, BlockHeader, HEADER_BYTES, Progress};
use super::parts::{part_name, place};
use super::{Checkpoint, CheckpointError, CheckpointId};
use crate::medium::{Area, Medium};
use quorate_consensus::Slot;
use quorate_consensus::checksum;
use std::io::{self, Read};
use std::sync::Arc;

/// Reads the blocks of one checkpoint, without verification.
struct Source<'a> {
    medium: &'a Arc<dyn Medium>,
    slot: Slot,
    current: Option<(u32, Arc<dyn Area>)>,
}

impl<'a> Source<'a> {
    fn new(medium: &'a Arc<dyn Medium>, slot: Slot) -> Self {
        Self { medium, slot, current: None }
    }

    /// Reads a block. The bytes after a short block are unspecified.
    fn read(&mut self, block: u64, into: &mut Vec<u8>) -> io::Result<()> {
        let (part, offset) = place(block);
        if self.current.as_ref().is_none_or(|(current, _)| *current != part) {
            self.current = Some((part, self.medium.open(&part_name(self.slot, part))?));
        }
        if into.len() != BLOCK_BYTES {
            *into = vec![0; BLOCK_BYTES];
        }
        let Some((_, area)) = &self.current else { return Ok(()) };
        read_with_retry(area.as_ref(), offset, into)
    }
}

/// Callers discard a checkpoint that they cannot read. It may be their only one, so we retry
/// instead of giving up after a single failed read.
pub(super) fn read_with_retry(area: &dyn Area, offset: u64, into: &mut [u8]) -> io::Result<()> {
    area.read(offset, into).or_else(|_| area.read(offset, into))
}

/// Streams a checkpoint's image. Errors from [`Read`] wrap a [`CheckpointError`].
#[derive(Debug)]
pub struct CheckpointReader {
    medium: Arc<dyn Medium>,
    checkpoint: Checkpoint,
    progress: Progress,
    current: Option<(u32, Arc<dyn Area>)>,
    block: Vec<u8>,
    /// The range of `block` that was not returned yet.
    at: usize,
    end: usize,
}

impl CheckpointReader {
    pub(super) fn new(
        medium: Arc<dyn Medium>,
        checkpoint: Checkpoint,
    ) -> Result<Self, CheckpointError> {
        let progress = Progress::new(checkpoint.id);
        Ok(Self { medium, checkpoint, progress, current: None, block: Vec::new(), at: 0, end: 0 })
    }

    /// Reads and verifies the next block; returns whether there was one.
    fn load(&mut self) -> Result<bool, CheckpointError> {
        if self.progress.ended {
            return Ok(false);
        }

        let slot = self.checkpoint.id.slot;
        let block = self.progress.next;
        let corrupted = |what| CheckpointError::Corrupt { slot, block, what };
        let mut source = Source { current: self.current.take(), ..Source::new(&self.medium, slot) };
        let read = source.read(block, &mut self.block);
        self.current = source.current.take();
        read.map_err(|error| CheckpointError::of_read(slot, &error))?;
        let header = self.progress.take(&self.block).map_err(corrupted)?;
        let whole = if header.last {
            let log_from = self.checkpoint.log_from;
            Checkpoint { log_from, ..self.progress.checkpoint() } == self.checkpoint
        } else {
            self.progress.next < self.checkpoint.blocks
        };

        if !whole {
            return Err(corrupted(
                "the checkpoint's length differs from the length that was recorded when it was \
                 written",
            ));
        }

        (self.at, self.end) = (HEADER_BYTES, header.bytes());
        Ok(true)
    }

    /// Verifies the next block without returning its contents. Returns whether there was one.
    ///
    /// # Errors
    /// As for [`super::CheckpointStore::verify`].
    pub fn skip_block(&mut self) -> Result<bool, CheckpointError> {
        let is_loaded = self.load()?;
        self.at = self.end;
        Ok(is_loaded)
    }

    pub(super) fn skip_to_end(&mut self) -> Result<(), CheckpointError> {
        while self.load()? {}
        Ok(())
    }
}

impl Read for CheckpointReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at == self.end {
            if !self.load().map_err(io::Error::other)? {
                return Ok(0);
            }
        }
        let taken = into.len().min(self.end - self.at);
        into[..taken].copy_from_slice(&self.block[self.at..self.at + taken]);
        self.at += taken;
        Ok(taken)
    }
}

/// See [`super::CheckpointStore::blocks`].
pub(super) fn blocks(
    medium: &Arc<dyn Medium>,
    checkpoint: &Checkpoint,
    first: u64,
    bytes_max: usize,
) -> Result<Vec<u8>, CheckpointError> {
    let slot = checkpoint.id.slot;
    let mut source = Source::new(medium, slot);
    let mut out = Vec::new();
    let mut block = Vec::new();
    for index in first..checkpoint.blocks {
        if !out.is_empty() && out.len() + BLOCK_BYTES > bytes_max {
            break;
        }
        source.read(index, &mut block).map_err(|error| CheckpointError::of_read(slot, &error))?;
        let corrupted = |what| CheckpointError::Corrupt { slot, block: index, what };
        // The image checksum is not verified: that would require all earlier blocks.
        let header = BlockHeader::decode(&block)
            .filter(|header| header.id == checkpoint.id && header.index == index)
            .ok_or_else(|| corrupted("the block header does not match its checksum"))?;
        let payload = &block[HEADER_BYTES..header.bytes()];
        if checksum::of(payload) != header.checksum
            || header.last != (index + 1 == checkpoint.blocks)
        {
            return Err(corrupted("the block's contents do not match their checksum"));
        }
        out.extend_from_slice(&block[..header.bytes()]);
    }

    Ok(out)
}

/// Returns the ID and the number of valid blocks of an incomplete checkpoint (one without a
/// certificate), or `None` if its first block is invalid.
pub(super) fn partial(
    medium: &Arc<dyn Medium>,
    slot: Slot,
) -> io::Result<Option<(CheckpointId, u64)>> {
    let mut block = Vec::new();
    if Source::new(medium, slot).read(0, &mut block).is_err() {
        return Ok(None);
    }
    let Some(header) = BlockHeader::decode(&block).filter(|header| header.id.slot == slot) else {
        return Ok(None);
    };
    let found = progress(medium, header.id, u64::MAX)?;
    Ok((found.next > 0).then_some((found.id, found.next)))
}

/// Reads up to `blocks` valid blocks from the beginning.
pub(super) fn progress(
    medium: &Arc<dyn Medium>,
    id: CheckpointId,
    blocks: u64,
) -> io::Result<Progress> {
    let mut source = Source::new(medium, id.slot);
    let mut progress = Progress::new(id);
    let mut block = Vec::new();
    while progress.next < blocks && !progress.ended {
        match source.read(progress.next, &mut block) {
            Ok(()) if progress.take(&block).is_ok() => {}
            // The caller requests this block from a peer again.
            _ => break,
        }
    }

    Ok(progress)
}
