//! Group commit: records that are staged during one sync are written by the next.
//!
//! There are two [`SyncGroup`]s. The log's thread fills one while the sync thread writes and syncs
//! the other. Both threads share a group by `Arc`, so that entries in flight can be read. The sync
//! thread drops its reference before it reports; the log's thread can then reuse the buffer.

use crate::api::Lsn;
use crate::error::Failure;
use crate::medium::Area;
use quorate_consensus::Ballot;
use std::sync::Arc;

/// `append` refuses records once this many bytes are staged. A single record may exceed the limit,
/// so that the largest value can always be staged.
pub(crate) const STAGED_BYTES_MAX: usize = 16 << 20;

/// Records on their way to the medium.
#[derive(Debug, Default)]
pub(crate) struct SyncGroup {
    bytes: Vec<u8>,
    /// In log order. Each piece is persisted before the next is written.
    pub(crate) pieces: Vec<Piece>,
    /// The last record of the group.
    pub(crate) lsn: Lsn,
    /// The position after the last record.
    pub(crate) end: u64,
    /// The promise in the last record.
    pub(crate) promised: Ballot,
}

/// A batch within one segment.
#[derive(Debug)]
pub(crate) struct Piece {
    pub(crate) segment: u64,
    pub(crate) previous_end: u64,
    /// Offset in the segment.
    pub(crate) offset: u64,
    /// Range in [`SyncGroup::bytes`].
    from: usize,
    to: usize,
}

impl Piece {
    /// The segment offset just after this piece.
    pub(crate) fn end(&self) -> u64 {
        self.offset + (self.to - self.from) as u64
    }
}

impl SyncGroup {
    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.pieces.clear();
    }

    /// Begins a batch.
    pub(crate) fn begin(&mut self, segment: u64, previous_end: u64, offset: u64) {
        let from = self.bytes.len();
        self.pieces.push(Piece { segment, previous_end, offset, from, to: from });
    }

    /// Appends to the current batch.
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        if let Some(piece) = self.pieces.last_mut() {
            piece.to = self.bytes.len();
        }
    }

    /// Pads the current batch with zeros to a multiple of `alignment`; returns the padding bytes.
    pub(crate) fn pad(&mut self, alignment: u64) -> u64 {
        let Some(piece) = self.pieces.last_mut() else { return 0 };
        let length = piece.to - piece.from;
        let padded = length.next_multiple_of(alignment as usize);
        self.bytes.resize(piece.from + padded, 0);
        piece.to = self.bytes.len();
        (padded - length) as u64
    }

    /// Writes one piece to the area of its segment, and makes it durable.
    pub(crate) fn write_piece(&self, piece: &Piece, area: &dyn Area) -> Result<(), Failure> {
        let bytes = &self.bytes[piece.from..piece.to];
        area.write(piece.offset, bytes).map_err(|error| Failure::of_write(&error))?;
        let synced = area.persist(piece.offset, bytes.len() as u64);
        synced.map_err(|error| Failure::of_sync(&error))
    }

    /// The bytes from `offset` of a segment, if the group contains them.
    pub(crate) fn slice(&self, segment: u64, offset: u64, length: usize) -> Option<&[u8]> {
        let mut pieces = self.pieces.iter().rev();
        let piece = pieces.find(|piece| piece.segment == segment && piece.offset <= offset)?;
        let from = piece.from + usize::try_from(offset - piece.offset).ok()?;
        (from + length <= piece.to).then(|| &self.bytes[from..from + length])
    }
}

/// The result of writing a group.
#[derive(Debug)]
pub(crate) struct WriteResult {
    /// Segments that were created for it.
    pub(crate) made: Vec<(u64, Arc<dyn Area>)>,
    pub(crate) syncs: u64,
    pub(crate) nanos: u64,
    pub(crate) result: Result<(), Failure>,
}
