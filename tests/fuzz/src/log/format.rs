//! An independent implementation of the format in `docs/internals/log-format.md`. The fuzz targets
//! use it as an oracle, and to compute checksums for forged headers.

use super::{INCARNATION, SEGMENT_BYTES};
use crate::medium::Image;
use quorate_consensus::{Ballot, Slot, checksum, prng};

pub(super) const HEADER_BYTES: usize = 72;
pub(super) const COPY_BYTES: usize = 32 << 10;
const BOOTSTRAP_RECORD_OFFSET: usize = 160;
const WATERMARK_OFFSETS: [usize; 2] = [28 << 10, 60 << 10];

/// A record's header with a valid checksum.
#[derive(Clone, Debug)]
pub(super) struct RecordHeader {
    pub(super) name: String,
    pub(super) offset: usize,
    /// Position of the record in the log.
    pub(super) position: u64,
    /// Length of header and payload in bytes.
    pub(super) length: usize,
    pub(super) is_entry: bool,
    pub(super) slot: Slot,
    pub(super) ballot: Ballot,
    pub(super) promised: Ballot,
    pub(super) durable: u64,
    pub(super) value_checksum: u64,
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

/// The number in a segment's name.
pub(super) fn number(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("segment-")?, 16).ok()
}

/// The checksum of bytes at a position of the log.
pub(super) fn checksum(position: u64, bytes: &[u8]) -> u64 {
    checksum::seeded(INCARNATION.0 ^ prng::mix(position), bytes)
}

/// The checksum of the used part of a superblock.
pub(super) fn superblock_checksum(used: &[u8]) -> u64 {
    checksum::seeded(checksum::of(&used[..152]), &used[BOOTSTRAP_RECORD_OFFSET..])
}

/// All record headers in the image, ordered by position, including those of overwritten records.
pub(super) fn headers(image: &Image) -> Vec<RecordHeader> {
    let mut found = Vec::new();
    for (name, bytes) in image {
        let Some(number) = number(name) else { continue };
        for offset in (0..bytes.len().saturating_sub(HEADER_BYTES - 1)).step_by(8) {
            let position = number.saturating_mul(SEGMENT_BYTES).saturating_add(offset as u64);
            found.extend(header(name, &bytes[offset..offset + HEADER_BYTES], offset, position));
        }
    }
    found.sort_by_key(|header| header.position);
    found
}

fn header(name: &str, bytes: &[u8], offset: usize, position: u64) -> Option<RecordHeader> {
    if !bytes.starts_with(b"QREC") || u64_at(bytes, 64) != checksum(position, &bytes[..64]) {
        return None;
    }
    let payload = u32_at(bytes, 12) as usize;
    Some(RecordHeader {
        name: name.to_owned(),
        offset,
        position,
        length: HEADER_BYTES + payload.next_multiple_of(8),
        is_entry: bytes[8] == 2,
        slot: Slot(u64_at(bytes, 16)),
        ballot: Ballot::unpack(u64_at(bytes, 24)),
        promised: Ballot::unpack(u64_at(bytes, 40)),
        durable: u64_at(bytes, 48),
        value_checksum: u64_at(bytes, 56),
    })
}

/// The valid copies of the superblock, each without its unused end.
pub(super) fn superblocks(image: &Image) -> Vec<&[u8]> {
    let bytes = image.get("superblock").map_or(&[][..], Vec::as_slice);
    bytes
        .chunks(COPY_BYTES)
        .filter_map(|copy| {
            let record_bytes = copy.get(76..80).map(|_| u32_at(copy, 76) as usize)?;
            let record_bytes = record_bytes.min(COPY_BYTES - BOOTSTRAP_RECORD_OFFSET);
            let used = copy.get(..BOOTSTRAP_RECORD_OFFSET + record_bytes)?;
            let is_valid = used.starts_with(b"QUORLOG\0")
                && u32_at(used, 8) == 5
                && u64_at(used, 152) == superblock_checksum(used);
            is_valid.then_some(used)
        })
        .collect()
}

/// The highest position that any remaining header or superblock records as durable.
pub(super) fn durable_position(image: &Image) -> u64 {
    let records = headers(image).into_iter().map(|header| header.durable);
    let copies = superblocks(image).into_iter().map(|copy| u64_at(copy, 48));
    let segments = image.iter().filter_map(|(name, bytes)| {
        let position = number(name)?.checked_mul(SEGMENT_BYTES)?;
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(b"QLOGSEG\0")
            && u64_at(bytes, 64) == checksum(position, &bytes[..64]);
        is_valid.then(|| u64_at(bytes, 24))
    });

    // These logs are too short for the watermark to wrap around.
    let watermark = WATERMARK_OFFSETS.into_iter().filter_map(|at| {
        let bytes = image.get("superblock")?.get(at..at + 8)?;
        (u32_at(bytes, 4) == checksum(0, &bytes[..4]) as u32)
            .then(|| u64::from(u32_at(bytes, 0)) * 8)
    });

    records.chain(copies).chain(segments).chain(watermark).max().unwrap_or(0)
}
