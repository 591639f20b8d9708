//! Encodes an image into blocks on demand, without storing it as a checkpoint.

use super::CheckpointId;
use super::block::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, HEADER_BYTES, Progress};
use std::io;

/// Encodes the blocks of an image of known size, in any order. It keeps 8 bytes per block.
#[derive(Debug)]
pub struct BlockEncoder {
    id: CheckpointId,
    bytes: u64,
    /// The checksum of the image up to the end of each block that has been read.
    checksums: Vec<u64>,
}

impl BlockEncoder {
    /// An encoder for an image of `bytes`.
    #[must_use]
    pub fn new(id: CheckpointId, bytes: u64) -> Self {
        Self { id, bytes, checksums: Vec::new() }
    }

    /// The ID in the blocks.
    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.id
    }

    /// The size of the image.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of blocks, at least one.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.bytes.div_ceil(BLOCK_PAYLOAD_BYTES as u64).max(1)
    }

    /// Returns the blocks from `first` on, in the same form as [`super::CheckpointStore::blocks`].
    ///
    /// `read` fills a buffer from an offset in the image. A block's checksum covers all earlier
    /// blocks, so any of them that were never read are read too.
    ///
    /// # Errors
    /// Fails if `read` fails, or if a block has changed since it was last read.
    pub fn blocks(
        &mut self,
        first: u64,
        bytes_max: usize,
        mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        if first >= self.count() {
            return Ok(out);
        }
        for index in first.min(self.checksums.len() as u64)..self.count() {
            if !out.is_empty() && out.len() + BLOCK_BYTES > bytes_max {
                break;
            }
            self.append(index, &mut out, &mut read)?;
            if index < first {
                out.clear();
            }
        }
        Ok(out)
    }

    fn append(
        &mut self,
        index: u64,
        out: &mut Vec<u8>,
        read: &mut impl FnMut(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let offset = index * BLOCK_PAYLOAD_BYTES as u64;
        let length = (self.bytes - offset).min(BLOCK_PAYLOAD_BYTES as u64) as usize;
        let start = out.len();
        out.resize(start + HEADER_BYTES + length, 0);
        let (room, payload) = out[start..].split_at_mut(HEADER_BYTES);
        read(offset, payload)?;

        let checksum = self.checksums[..index as usize].last().copied().unwrap_or(0);
        let before = Progress { next: index, checksum, ..Progress::new(self.id) };
        let header = before.header(payload, index + 1 == self.count());
        match self.checksums.get(index as usize) {
            None => self.checksums.push(header.image_checksum),
            Some(known) if *known == header.image_checksum => {}
            Some(_) => {
                return Err(io::Error::other(
                    "the snapshot's files changed while they were being read; a state machine \
                     must not modify them",
                ));
            }
        }
        room.copy_from_slice(&header.encode());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::CheckpointStore;
    use crate::medium::MappedMedium;
    use quorate_consensus::Slot;
    use std::sync::Arc;

    const ID: CheckpointId = CheckpointId { slot: Slot(7), digest: 8, cluster: 9 };

    fn encode(encoder: &mut BlockEncoder, image: &[u8], first: u64) -> io::Result<Vec<u8>> {
        encoder.blocks(first, 2 * BLOCK_BYTES, |offset, into| {
            into.copy_from_slice(&image[offset as usize..][..into.len()]);
            Ok(())
        })
    }

    #[test]
    fn blocks_in_any_order_equal_those_of_a_stored_checkpoint() {
        for bytes in [0, 1, BLOCK_PAYLOAD_BYTES, 4 * BLOCK_PAYLOAD_BYTES + 1] {
            let image: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
            let mut store = CheckpointStore::open(Arc::new(MappedMedium::memory()), 1).unwrap();
            let mut writer = store.create(ID).unwrap();
            writer.write(&image).unwrap();
            let stored = store.install(writer.finish().unwrap(), Slot::ZERO).unwrap();

            let mut encoder = BlockEncoder::new(ID, bytes as u64);
            assert_eq!(encoder.count(), stored.blocks);
            for first in [2, 0, 5, 4, 1] {
                let expected = store.blocks(&stored, first, 2 * BLOCK_BYTES).unwrap();
                assert!(
                    encode(&mut encoder, &image, first).unwrap() == expected,
                    "{bytes} {first}"
                );
            }
        }
    }

    #[test]
    fn an_image_that_changes_is_an_error() {
        let mut encoder = BlockEncoder::new(ID, 3);
        encode(&mut encoder, b"abc", 0).unwrap();
        encode(&mut encoder, b"abd", 0).unwrap_err();
    }
}
