//! Reads the blocks of format 1, so that backups from before the switch to XXH3 still restore.
//!
//! Format 1 differs only in its checksums, which are CRC-32C. That is sound for a backup: the file
//! is written once, from start to end, so it can never contain a mix of old and new blocks, which a
//! CRC might miss.

use super::block::{BlockHeader, HEADER_BYTES, Progress};
use crate::format::u32_at;
use crc32c::{crc32c, crc32c_append};

/// Decodes a header of format 1. The checksums in the result have no meaning.
pub(super) fn decode_header(header: &[u8]) -> Option<BlockHeader> {
    let is_valid = header[52] == 1 && crc32c(&header[8..HEADER_BYTES]) == u32_at(header, 4);
    if is_valid { BlockHeader::decode_fields(header) } else { None }
}

/// If `block` has format 1, verifies it and converts it in place. `image_crc` is the running CRC of
/// the image, and `progress` describes the blocks before this one.
pub(super) fn upgrade(
    block: &mut [u8],
    image_crc: &mut u32,
    progress: &Progress,
) -> Result<(), &'static str> {
    let (header, payload) = block.split_at_mut(HEADER_BYTES);
    let Some(BlockHeader { id, index, last, .. }) = decode_header(header) else { return Ok(()) };

    *image_crc = crc32c_append(*image_crc, payload);
    if *image_crc != u32_at(header, 48) {
        return Err("the block's contents do not match their checksum");
    }
    header.copy_from_slice(&BlockHeader { id, index, ..progress.header(payload, last) }.encode());
    Ok(())
}
