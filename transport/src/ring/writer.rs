//! The writing end of a ring, at the leader.

use super::{
    HEADER_BYTES, PAD_MAGIC, RECORD_BYTES_SOFT_MAX, RECORD_MAGIC, RECORD_VALUES_MAX,
    TABLE_ENTRY_BYTES, TRAILER_BYTES, check_ring_length, record_bytes, trailer_at,
};
use crate::integrity::{mix, seeded_crc};
use crate::{OpNumber, PostError, RegionId, Transport};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Incarnation, NodeId, Slot, Value};

/// The size of buffers for headers and trailers.
const ARENA_CHUNK_BYTES: usize = 64 << 10;
const ZEROS: [u8; 8] = [0; 8];

/// Writes records to the ring of this replica at one peer.
///
/// Call [`RingWriter::reset`] at each [`crate::Event::LinkUp`] of the data channel.
#[derive(Debug)]
pub struct RingWriter {
    region: RegionId,
    ring_length: usize,
    incarnation: Incarnation,
    /// Absolute position of the next record.
    tail: u64,
    /// Absolute position up to which the reader has returned the space.
    consumed: u64,
    /// Sequence of the next record.
    sequence: u64,
    arena: BytesMut,
    /// The pieces of the current record. Empty between calls, to reuse the storage.
    pieces: Vec<Bytes>,
    buggify: Buggify,
}

/// The result of [`RingWriter::ship`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shipped {
    /// The number of the write, for [`crate::Event::Completed`].
    pub op: OpNumber,
    /// The number of values in the record, at least one.
    pub count: usize,
}

/// An error of [`RingWriter::ship`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShipError {
    /// The reader has not returned enough space yet. Retry after its next row.
    #[error("the ring is full: a record of {needed} bytes, {free} free")]
    NoCredit {
        /// The size of the record, and of the pad before it.
        needed: usize,
        /// The free space.
        free: usize,
    },
    /// The value is larger than the ring.
    #[error("a value of {length} bytes does not fit a ring of {ring_length}")]
    TooLarge {
        /// The size of the value.
        length: usize,
        /// The size of the ring.
        ring_length: usize,
    },
    /// There was no value.
    #[error("a record carries at least one value")]
    Empty,
    /// The transport rejected the write.
    #[error(transparent)]
    Post(#[from] PostError),
}

/// The space for the next record.
struct Place {
    offset: usize,
    /// The largest size of the record.
    budget: usize,
}

impl RingWriter {
    /// For `region` of a peer, which the peer has registered with `ring_length` bytes. Requires a
    /// [`RingWriter::reset`] before the first record.
    ///
    /// # Panics
    /// If `ring_length` is not a multiple of 64 from 1 KiB to 4 GiB.
    #[must_use]
    pub fn new(region: RegionId, ring_length: usize) -> Self {
        check_ring_length(ring_length);
        Self {
            region,
            ring_length,
            incarnation: Incarnation(0),
            tail: 0,
            consumed: 0,
            sequence: 1,
            arena: BytesMut::new(),
            pieces: Vec::new(),
            buggify: Buggify::default(),
        }
    }

    /// Adds fault injection, for the simulator.
    #[must_use]
    pub fn with_buggify(self, buggify: Buggify) -> Self {
        Self { buggify, ..self }
    }

    /// Restarts in a new epoch of the data channel, with position 0 and sequence 1.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.tail = 0;
        self.consumed = 0;
        self.sequence = 1;
    }

    /// The largest value that can be shipped now; 0 if the ring is full.
    #[must_use]
    pub fn room(&self) -> usize {
        let free = self.free();
        let to_end = self.to_end();
        let contiguous = free.min(to_end).max(free.saturating_sub(to_end));
        // The record of a single value that fills the contiguous space.
        contiguous.saturating_sub(HEADER_BYTES + TABLE_ENTRY_BYTES + TRAILER_BYTES)
    }

    /// Bytes that were shipped and not returned yet.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.tail - self.consumed
    }

    /// Updates the credit from the peer's row. Returns `false`, and ignores the position, if it is
    /// not possible in this epoch: lower than before, or beyond the last record.
    pub fn set_consumed(&mut self, position: u64) -> bool {
        let sane = position >= self.consumed && position <= self.tail;
        if sane {
            self.consumed = position;
        }
        sane
    }

    /// Ships the longest run from the start of `values` that fits one record and the credit. The
    /// caller repeats the call with the rest.
    ///
    /// The payloads are not copied, and keep the checksums that the proposer computed.
    ///
    /// # Errors
    /// [`ShipError`]: no value was shipped.
    pub fn ship<'v>(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        ballot: Ballot,
        first: Slot,
        commit: Slot,
        values: impl IntoIterator<Item = &'v Value>,
    ) -> Result<Shipped, ShipError> {
        let mut values = values.into_iter().peekable();
        let length = values.peek().ok_or(ShipError::Empty)?.bytes.len();
        if self.buggify.has(Point::NoCredit) {
            return Err(ShipError::NoCredit { needed: record_bytes(1, length), free: self.free() });
        }

        let place = self.place(transport, peer, length)?;
        self.pieces.clear();
        self.reserve_arena();
        let start = self.arena.len();
        self.arena.put_bytes(0, HEADER_BYTES);
        let mut count = 0;
        let mut payload = 0;

        // The header is the first piece, and is completed last.
        self.pieces.push(Bytes::new());
        for value in values {
            let grown = payload + value.bytes.len();
            let full = count == RECORD_VALUES_MAX
                || count > 0 && self.buggify.has(Point::ShortRecord)
                || record_bytes(count + 1, grown) > place.budget
                || grown > RECORD_BYTES_SOFT_MAX;
            if count > 0 && full {
                break;
            }
            self.push_value(value);
            (count, payload) = (count + 1, grown);
        }

        let head = &mut self.arena[start..];
        head[0..4].copy_from_slice(&RECORD_MAGIC.to_le_bytes());
        head[4..8].copy_from_slice(&(payload as u32).to_le_bytes());
        head[16..24].copy_from_slice(&ballot.pack().to_le_bytes());
        head[24..32].copy_from_slice(&first.0.to_le_bytes());
        head[32..40].copy_from_slice(&commit.0.to_le_bytes());
        head[40..44].copy_from_slice(&(count as u32).to_le_bytes());
        self.seal_header(start);
        self.pieces[0] = self.arena.split().freeze();
        self.push_trailer(count, payload);
        let posted = transport.write(peer, self.region, place.offset, &self.pieces);
        self.pieces.clear();
        let op = posted?;
        self.advance(record_bytes(count, payload));
        Ok(Shipped { op, count })
    }

    /// Finds space for a record whose first value has `length` bytes. If the record does not fit
    /// before the end of the ring, a pad is sent, and the record starts at offset 0.
    ///
    /// The pad is sent even if the record must then wait for credit. Otherwise a record larger than
    /// half of the ring might never fit.
    fn place(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        length: usize,
    ) -> Result<Place, ShipError> {
        let ring_length = self.ring_length;
        let too_large = ShipError::TooLarge { length, ring_length };
        if length > ring_length || record_bytes(1, length) > ring_length {
            return Err(too_large);
        }

        let needed = record_bytes(1, length);
        let to_end = self.to_end();
        if needed > to_end {
            if self.free() < to_end {
                return Err(ShipError::NoCredit { needed: needed + to_end, free: self.free() });
            }
            self.pad(transport, peer)?;
        }

        let budget = self.free().min(self.to_end());
        if needed > budget {
            return Err(ShipError::NoCredit { needed, free: self.free() });
        }

        Ok(Place { offset: self.offset(), budget })
    }

    fn pad(&mut self, transport: &mut dyn Transport, peer: NodeId) -> Result<(), PostError> {
        let to_end = self.to_end();
        self.reserve_arena();
        let start = self.arena.len();
        self.arena.put_bytes(0, HEADER_BYTES);
        let head = &mut self.arena[start..];
        head[0..4].copy_from_slice(&PAD_MAGIC.to_le_bytes());
        head[4..8].copy_from_slice(&(to_end as u32).to_le_bytes());
        self.seal_header(start);
        let header = self.arena.split().freeze();
        transport.write(peer, self.region, self.offset(), &[header])?;
        self.advance(to_end);
        Ok(())
    }

    /// Completes a header: the common fields, and the checksum over everything from `start` on.
    fn seal_header(&mut self, start: usize) {
        let (header, table) = self.arena[start..].split_at_mut(HEADER_BYTES);
        header[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        header[48..56].copy_from_slice(&self.tail.to_le_bytes());
        let crc = seeded_crc(self.incarnation, &[&header[..60], table]);
        header[60..64].copy_from_slice(&crc.to_le_bytes());
    }

    fn push_value(&mut self, value: &Value) {
        self.arena.put_u32_le(u32::from(value.kind as u8));
        self.arena.put_u32_le(value.bytes.len() as u32);
        self.arena.put_u32_le(value.checksum);
        if !value.bytes.is_empty() {
            self.pieces.push(value.bytes.clone());
        }
    }

    fn push_trailer(&mut self, count: usize, payload: usize) {
        let end = HEADER_BYTES + count * TABLE_ENTRY_BYTES + payload;
        self.arena.put_slice(&ZEROS[..trailer_at(count, payload) - end]);
        self.arena.put_u64_le(mix(self.incarnation.0, self.sequence, payload as u64));
        self.pieces.push(self.arena.split().freeze());
    }

    fn advance(&mut self, length: usize) {
        self.tail += length as u64;
        self.sequence += 1;
        debug_assert!(self.in_flight() <= self.ring_length as u64, "shipped beyond the credit");
    }

    fn reserve_arena(&mut self) {
        let largest = HEADER_BYTES + 8 * TABLE_ENTRY_BYTES + 2 * TRAILER_BYTES;
        if self.arena.capacity() < largest && !self.arena.try_reclaim(ARENA_CHUNK_BYTES) {
            self.arena = BytesMut::with_capacity(ARENA_CHUNK_BYTES);
        }
        self.arena.clear();
    }

    fn offset(&self) -> usize {
        (self.tail % self.ring_length as u64) as usize
    }

    fn to_end(&self) -> usize {
        self.ring_length - self.offset()
    }

    fn free(&self) -> usize {
        self.ring_length - self.in_flight() as usize
    }
}
