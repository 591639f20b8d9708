//! Reads from files that may be truncated or have bad blocks.

use super::Area;
use crate::error::is_lost;
use std::io;
use std::ops::Range;

/// After a read error, we retry in pieces of this size. The page cache and most devices lose at
/// least this much at a time.
const PIECE_BYTES: usize = 4096;

/// Fills `buffer` from the start of `area`, with zeros for missing and unreadable bytes. Returns
/// the unreadable ranges.
pub(crate) fn read_around_errors(
    area: &dyn Area,
    buffer: &mut [u8],
) -> io::Result<Vec<Range<u64>>> {
    if !read_or_zero(area, 0, buffer)? {
        return Ok(Vec::new());
    }

    let mut lost: Vec<Range<u64>> = Vec::new();
    for (piece, from) in buffer.chunks_mut(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
        if read_or_zero(area, from, piece)? {
            let to = from + piece.len() as u64;
            match lost.last_mut().filter(|last| last.end == from) {
                Some(last) => last.end = to,
                None => lost.push(from..to),
            }
        }
    }

    Ok(lost)
}

/// Like [`read_padded`], but if the device cannot read the range, fills `into` with zeros and
/// returns `true`.
pub(crate) fn read_or_zero(area: &dyn Area, offset: u64, into: &mut [u8]) -> io::Result<bool> {
    match read_padded(area, offset, into) {
        Err(error) if is_lost(&error) => {
            into.fill(0);
            Ok(true)
        }
        read => read.map(|()| false),
    }
}

/// Reads from a file. Bytes past the end of a short file read as zero.
pub(crate) fn read_padded(area: &dyn Area, offset: u64, into: &mut [u8]) -> io::Result<()> {
    pad(area, offset, into).map_or(Ok(()), |into| area.read(offset, into))
}

/// Zeroes the part of `into` that is past the end of the file. Returns the rest, if any.
pub(crate) fn pad<'a>(area: &dyn Area, offset: u64, into: &'a mut [u8]) -> Option<&'a mut [u8]> {
    let there = area.bytes().saturating_sub(offset).min(into.len() as u64) as usize;
    into[there..].fill(0);
    (there > 0).then(|| &mut into[..there])
}
