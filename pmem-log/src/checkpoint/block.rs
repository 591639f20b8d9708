//! The encoding of checkpoint blocks, and of the certificate that marks a checkpoint as complete.

use super::{Checkpoint, CheckpointId};
use crate::format::{u32_at, u64_at};
use quorate_consensus::{Slot, checksum};

/// The size of a full block, including its header.
pub const BLOCK_BYTES: usize = 64 << 10;
/// The size of a block's header.
pub(super) const HEADER_BYTES: usize = 64;
/// The image bytes in a full block.
pub const BLOCK_PAYLOAD_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;
/// The size of a certificate.
pub(super) const CERTIFICATE_BYTES: usize = 128;

pub(super) const BLOCK_MAGIC: [u8; 4] = *b"QCKB";
const CERTIFICATE_MAGIC: [u8; 8] = *b"QCKPT\0\0\0";
const VERSION: u8 = 2;
const LAST: u8 = 1;

/// The error for an intact block whose chained checksum does not follow from the earlier blocks.
pub(super) const OTHER_IMAGE: &str = "the block comes from a different copy of the checkpoint";

/// The header of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BlockHeader {
    pub(super) id: CheckpointId,
    pub(super) index: u64,
    pub(super) length: u32,
    /// The checksum of the payload.
    pub(super) checksum: u64,
    /// The [`chain`]ed checksum of all blocks up to and including this one.
    pub(super) image_checksum: u64,
    pub(super) last: bool,
}

impl BlockHeader {
    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&BLOCK_MAGIC);
        bytes[8..16].copy_from_slice(&self.id.slot.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.id.digest.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.id.cluster.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.index.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.length.to_le_bytes());
        bytes[44..52].copy_from_slice(&self.checksum.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.image_checksum.to_le_bytes());
        bytes[52] = VERSION;
        bytes[53] = if self.last { LAST } else { 0 };
        let checksum = checksum::of(&bytes[8..]) as u32;
        bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes a header. Returns `None` if it is corrupt or has a different version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let is_valid = bytes[0..4] == BLOCK_MAGIC
            && bytes[52] == VERSION
            && checksum::of(&bytes[8..]) as u32 == u32_at(bytes, 4);
        if is_valid { Self::decode_fields(bytes) } else { None }
    }

    /// Decodes a header whose checksum the caller has verified.
    pub(super) fn decode_fields(bytes: &[u8]) -> Option<Self> {
        let length = u32_at(bytes, 40);
        let last = bytes[53] == LAST;

        // Only the last block may be short, so that the position of a block follows from its index.
        let fits = if last {
            length as usize <= BLOCK_PAYLOAD_BYTES
        } else {
            length as usize == BLOCK_PAYLOAD_BYTES
        };

        if bytes[53] > LAST || !fits {
            return None;
        }

        Some(Self {
            id: CheckpointId {
                slot: Slot(u64_at(bytes, 8)),
                digest: u64_at(bytes, 16),
                cluster: u64_at(bytes, 24),
            },
            index: u64_at(bytes, 32),
            length,
            checksum: u64_at(bytes, 44),
            image_checksum: u64_at(bytes, 56),
            last,
        })
    }

    /// The size of header and payload.
    pub(super) fn bytes(&self) -> usize {
        HEADER_BYTES + self.length as usize
    }
}

/// Extends an image's checksum with the checksum of its next block.
fn chain(image: u64, block: u64) -> u64 {
    checksum::of([image, block].map(u64::to_le_bytes).as_flattened())
}

/// Tracks how much of an image has been read or written so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub(super) id: CheckpointId,
    /// The index of the next block.
    pub(super) next: u64,
    /// Size and checksum of the image so far.
    pub(super) bytes: u64,
    pub(super) checksum: u64,
    /// Whether the last block was added.
    pub(super) ended: bool,
}

impl Progress {
    pub(super) fn new(id: CheckpointId) -> Self {
        Self { id, next: 0, bytes: 0, checksum: 0, ended: false }
    }

    /// The header of the next block, for this payload.
    pub(super) fn header(&self, payload: &[u8], last: bool) -> BlockHeader {
        let checksum = checksum::of(payload);
        BlockHeader {
            id: self.id,
            index: self.next,
            length: payload.len() as u32,
            checksum,
            image_checksum: chain(self.checksum, checksum),
            last,
        }
    }

    /// Adds the next block, if it is valid and continues the image.
    ///
    /// # Errors
    /// Returns a description of what is wrong with the block.
    pub(super) fn take(&mut self, block: &[u8]) -> Result<BlockHeader, &'static str> {
        let header =
            BlockHeader::decode(block).ok_or("the block header does not match its checksum")?;
        if header.id != self.id {
            return Err("the block belongs to another checkpoint");
        }

        if self.ended || header.index != self.next {
            return Err("the block is out of order, so blocks are missing or repeated");
        }

        let payload = block.get(HEADER_BYTES..header.bytes()).ok_or("the block is truncated")?;
        if checksum::of(payload) != header.checksum {
            return Err("the block's contents do not match their checksum");
        }
        if chain(self.checksum, header.checksum) != header.image_checksum {
            return Err(OTHER_IMAGE);
        }

        self.next += 1;
        self.bytes += u64::from(header.length);
        self.checksum = header.image_checksum;
        self.ended = header.last;
        Ok(header)
    }

    /// The complete checkpoint, after the last block.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        let Self { id, next: blocks, bytes, checksum, .. } = *self;
        Checkpoint { id, blocks, bytes, checksum, log_from: Slot::ZERO }
    }
}

/// The certificate identifies a checkpoint. It is written once all blocks are durable.
pub(super) struct Certificate;

impl Certificate {
    pub(super) fn encode(checkpoint: &Checkpoint) -> [u8; CERTIFICATE_BYTES] {
        let mut bytes = [0; CERTIFICATE_BYTES];
        bytes[0..8].copy_from_slice(&CERTIFICATE_MAGIC);
        bytes[8..12].copy_from_slice(&u32::from(VERSION).to_le_bytes());
        bytes[16..24].copy_from_slice(&checkpoint.id.slot.0.to_le_bytes());
        bytes[24..32].copy_from_slice(&checkpoint.id.digest.to_le_bytes());
        bytes[32..40].copy_from_slice(&checkpoint.id.cluster.to_le_bytes());
        bytes[40..48].copy_from_slice(&checkpoint.blocks.to_le_bytes());
        bytes[48..56].copy_from_slice(&checkpoint.bytes.to_le_bytes());
        bytes[56..64].copy_from_slice(&checkpoint.checksum.to_le_bytes());
        bytes[12..16].copy_from_slice(&(BLOCK_BYTES as u32).to_le_bytes());
        bytes[64..72].copy_from_slice(&checkpoint.log_from.0.to_le_bytes());
        let checksum = checksum::of(&bytes[..120]);
        bytes[120..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let bytes = bytes.get(..CERTIFICATE_BYTES)?;
        let whole = bytes[0..8] == CERTIFICATE_MAGIC
            && u32_at(bytes, 8) == u32::from(VERSION)
            && checksum::of(&bytes[..120]) == u64_at(bytes, 120)
            && u32_at(bytes, 12) as usize == BLOCK_BYTES;

        let checkpoint = Checkpoint {
            id: CheckpointId {
                slot: Slot(u64_at(bytes, 16)),
                digest: u64_at(bytes, 24),
                cluster: u64_at(bytes, 32),
            },
            blocks: u64_at(bytes, 40),
            bytes: u64_at(bytes, 48),
            checksum: u64_at(bytes, 56),
            log_from: Slot(u64_at(bytes, 64)),
        };

        // Every block except the last is full.
        let full = checkpoint.blocks.checked_sub(1)?.checked_mul(BLOCK_PAYLOAD_BYTES as u64)?;
        let rest = checkpoint.bytes.checked_sub(full)?;
        (whole && rest <= BLOCK_PAYLOAD_BYTES as u64).then_some(checkpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id() -> CheckpointId {
        CheckpointId { slot: Slot(77), digest: 0x1234_5678, cluster: 9 }
    }

    #[test]
    fn every_flipped_bit_of_a_block_and_of_a_certificate_is_detected() {
        let payload = b"the last block may be short";
        let header = Progress::new(id()).header(payload, true);
        let mut block = header.encode().to_vec();
        block.extend_from_slice(payload);
        assert_eq!(Progress::new(id()).take(&block), Ok(header));
        for bit in 0..block.len() * 8 {
            let mut flipped = block.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Progress::new(id()).take(&flipped).is_err(), "bit {bit}");
        }

        let checkpoint =
            Checkpoint { id: id(), blocks: 3, bytes: 140_000, checksum: 5, log_from: Slot(3) };
        let bytes = Certificate::encode(&checkpoint);
        assert_eq!(Certificate::decode(&bytes), Some(checkpoint));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Certificate::decode(&flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn a_block_is_accepted_only_in_order_and_for_its_image() {
        let payload = vec![7; BLOCK_PAYLOAD_BYTES];
        let mut progress = Progress::new(id());
        let mut first = progress.header(&payload, false).encode().to_vec();
        first.extend_from_slice(&payload);
        progress.take(&first).unwrap();
        assert_eq!(
            progress.take(&first),
            Err("the block is out of order, so blocks are missing or repeated")
        );
        let mut other = Progress { checksum: 1, ..progress }.header(b"x", true).encode().to_vec();
        other.push(b'x');
        assert_eq!(progress.take(&other), Err(OTHER_IMAGE));
        let elsewhere = CheckpointId { digest: 1, ..id() };
        let mut foreign =
            Progress { id: elsewhere, ..progress }.header(b"x", true).encode().to_vec();
        foreign.push(b'x');
        assert_eq!(progress.take(&foreign), Err("the block belongs to another checkpoint"));
    }

    /// The recorded checkpoints have only one block.
    #[test]
    fn later_blocks_and_certificates_have_the_recorded_format() {
        let progress = Progress { next: 2, checksum: 5, ..Progress::new(id()) };
        let header = |last| progress.header(b"payload", last).encode().to_vec();
        let checkpoint =
            Checkpoint { id: id(), blocks: 3, bytes: 140_000, checksum: 5, log_from: Slot(4) };
        let encodings = [header(false), header(true), Certificate::encode(&checkpoint).to_vec()];
        quorate_support::assert_recorded("log-checkpoints.hex", encodings);
    }
}
