//! Reads and writes a checkpoint as a stream of blocks. This is the backup format.

use super::block::{BLOCK_MAGIC, BLOCK_PAYLOAD_BYTES, BlockHeader, HEADER_BYTES, Progress};
use super::{CheckpointId, legacy};
use std::io::{self, Read, Write};

/// Reads the image from a stream of blocks, as returned by [`super::CheckpointStore::blocks`].
///
/// Every block is verified. It is an error if the stream ends early or continues after its last
/// block.
#[derive(Debug)]
pub struct BlockStream<R> {
    input: R,
    progress: Progress,
    /// The current block.
    block: Vec<u8>,
    /// Position in the current block.
    at: usize,
    /// The running checksum of a backup in format 1.
    legacy_crc: u32,
}

impl<R: Read> BlockStream<R> {
    /// Reads the first block.
    ///
    /// # Errors
    /// Fails if the stream is not a valid checkpoint, or if reading the input fails. The same
    /// applies to all later reads.
    pub fn new(mut input: R) -> io::Result<Self> {
        let mut block = Vec::new();
        let header = read_header(&mut input, &mut block)?;
        let mut stream =
            Self { input, progress: Progress::new(header.id), block, at: 0, legacy_crc: 0 };
        stream.read_payload(&header)?;
        Ok(stream)
    }

    /// The checkpoint's ID.
    #[must_use]
    pub fn id(&self) -> CheckpointId {
        self.progress.id
    }

    /// Reads and verifies the rest of the current block.
    fn read_payload(&mut self, header: &BlockHeader) -> io::Result<()> {
        fill(&mut self.input, &mut self.block, header.bytes())?;
        let index = self.progress.next;
        legacy::upgrade(&mut self.block, &mut self.legacy_crc, &self.progress)
            .and_then(|()| self.progress.take(&self.block))
            .map_err(|what| {
                invalid(format!(
                    "the backup is corrupt in block {index}: {what}. Copy it again, or use another \
                 backup"
                ))
            })?;
        self.at = HEADER_BYTES;

        if self.progress.ended && self.input.read(&mut [0])? > 0 {
            return Err(invalid(
                "the backup has unexpected data after its last block. Check that nothing else was \
                 written to the same file or pipe"
                    .into(),
            ));
        }
        Ok(())
    }
}

impl<R: Read> Read for BlockStream<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at == self.block.len() {
            if self.progress.ended {
                return Ok(0);
            }
            let header = read_header(&mut self.input, &mut self.block)?;
            self.read_payload(&header)?;
        }
        let taken = into.len().min(self.block.len() - self.at);
        into[..taken].copy_from_slice(&self.block[self.at..self.at + taken]);
        self.at += taken;
        Ok(taken)
    }
}

/// Encodes an image of unknown size into the blocks that [`BlockStream`] reads.
#[derive(Debug)]
pub struct BlockSink<W> {
    output: W,
    progress: Progress,
    /// The payload of the current block.
    payload: Vec<u8>,
}

impl<W: Write> BlockSink<W> {
    /// Starts the image with this ID.
    pub fn new(output: W, id: CheckpointId) -> Self {
        Self { output, progress: Progress::new(id), payload: Vec::new() }
    }

    /// Appends to the image.
    ///
    /// # Errors
    /// Fails if writing to the output fails. The output is then unusable.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            if self.payload.len() == BLOCK_PAYLOAD_BYTES {
                self.write_block(false)?;
            }
            let taken = bytes.len().min(BLOCK_PAYLOAD_BYTES - self.payload.len());
            self.payload.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
        }
        Ok(())
    }

    /// Writes the last block and flushes the output. Readers reject a stream without that block.
    ///
    /// # Errors
    /// Fails if writing to the output fails.
    pub fn finish(mut self) -> io::Result<()> {
        self.write_block(true)?;
        self.output.flush()
    }

    fn write_block(&mut self, is_last: bool) -> io::Result<()> {
        let header = self.progress.header(&self.payload, is_last);
        self.output.write_all(&header.encode())?;
        self.output.write_all(&self.payload)?;
        self.progress.next += 1;
        self.progress.checksum = header.image_checksum;
        self.payload.clear();
        Ok(())
    }
}

fn read_header(input: &mut impl Read, block: &mut Vec<u8>) -> io::Result<BlockHeader> {
    block.clear();
    let filled = fill(input, block, HEADER_BYTES);
    // Check the magic first, so that a short file of another kind isn't reported as incomplete.
    if block.iter().zip(&BLOCK_MAGIC).any(|(found, expected)| found != expected) {
        return Err(invalid(
            "the file is not a backup, or it is corrupt. Check the path, and decompress or \
             decrypt the file first if necessary"
                .into(),
        ));
    }
    filled?;
    BlockHeader::decode(block).or_else(|| legacy::decode_header(block)).ok_or_else(|| {
        invalid(
            "the backup is corrupt, or was written by a newer release. Try the release that wrote \
             it, or use another backup"
                .into(),
        )
    })
}

/// Extends `block` to `length` bytes.
fn fill(input: &mut impl Read, block: &mut Vec<u8>, length: usize) -> io::Result<()> {
    let missing = length.saturating_sub(block.len());
    input.take(missing as u64).read_to_end(block)?;
    if block.len() < length {
        return Err(invalid(
            "the backup is incomplete: the data ends before its last block. Copy it again, or use \
             another backup"
                .into(),
        ));
    }
    Ok(())
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::CheckpointStore;
    use crate::medium::MappedMedium;
    use quorate_consensus::Slot;
    use std::sync::Arc;

    /// An image of three blocks, and the blocks.
    fn backup() -> (Vec<u8>, Vec<u8>) {
        let mut store = CheckpointStore::open(Arc::new(MappedMedium::memory()), 1).unwrap();
        let id = CheckpointId { slot: Slot(7), digest: 8, cluster: 9 };
        let image: Vec<u8> = (0..2 * BLOCK_PAYLOAD_BYTES + 100).map(|at| at as u8).collect();
        let mut writer = store.create(id).unwrap();
        writer.write(&image).unwrap();
        let checkpoint = store.install(writer.finish().unwrap(), Slot::ZERO).unwrap();
        let blocks = store.blocks(&checkpoint, 0, usize::MAX).unwrap();
        (image, blocks)
    }

    fn read(blocks: &[u8]) -> io::Result<Vec<u8>> {
        let mut image = Vec::new();
        BlockStream::new(blocks)?.read_to_end(&mut image)?;
        Ok(image)
    }

    #[test]
    fn a_sink_writes_the_same_blocks_as_a_stored_checkpoint() {
        let (image, stored) = backup();
        let id = BlockStream::new(&stored[..]).unwrap().id();
        let write = |image: &[u8]| {
            let mut blocks = Vec::new();
            let mut sink = BlockSink::new(&mut blocks, id);
            image.chunks(1000).for_each(|piece| sink.write(piece).unwrap());
            sink.finish().unwrap();
            blocks
        };
        assert!(write(&image) == stored);
        for length in [0, BLOCK_PAYLOAD_BYTES] {
            assert!(read(&write(&image[..length])).unwrap() == image[..length]);
        }
    }

    #[test]
    fn only_a_complete_and_intact_backup_is_read() {
        let (image, blocks) = backup();
        assert_eq!(read(&blocks).unwrap(), image);

        let error = |blocks: &[u8]| read(blocks).unwrap_err().to_string();
        for length in [0, 3, HEADER_BYTES, 1000, crate::BLOCK_BYTES, blocks.len() - 1] {
            assert!(error(&blocks[..length]).contains("incomplete"), "length {length}");
        }
        for at in [0, 20, 70, crate::BLOCK_BYTES + 70, blocks.len() - 1] {
            let mut changed = blocks.clone();
            changed[at] ^= 1;
            assert!(error(&changed).contains("corrupt"), "byte {at}");
        }
        assert!(error(&[&blocks[..], b"x"].concat()).contains("after its last block"));
        assert!(error(&[b'x'; 100]).contains("not a backup"));
        assert!(error(b"hi").contains("not a backup"));
    }
}
