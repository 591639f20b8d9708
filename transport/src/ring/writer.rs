//! The writing end of a ring, at the leader.

use super::{
    CHECKSUM_OFFSET, HEADER_BYTES, PAD_MAGIC, RECORD_BYTES_SOFT_MAX, RECORD_MAGIC,
    RECORD_VALUES_MAX, TABLE_ENTRY_BYTES, TRAILER_BYTES, VALUE_BYTES_MAX, check_ring_length,
    header_checksum, record_bytes, trailer_at,
};
use crate::integrity::mix;
use crate::{OpNumber, PostError, RegionId, Signaling, Transport};
use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Incarnation, NodeId, Slot, Value, checksum};

/// The size of buffers for the copied parts of long records.
const ARENA_CHUNK_BYTES: usize = 64 << 10;
/// A record up to this length is written in one piece.
const INLINE_BYTES_MAX: usize = 512;
/// Shorter payloads are copied, which is cheaper than sending them as separate pieces.
const SHARED_BYTES_MIN: usize = 256;

/// Writes records into the ring that one peer keeps for this replica.
///
/// Call [`RingWriter::reset`] at each [`crate::Event::LinkUp`] of the data channel.
#[derive(Debug)]
pub struct RingWriter {
    region: RegionId,
    ring_length: usize,
    incarnation: Incarnation,
    /// Absolute position of the next record.
    tail: u64,
    /// Its offset in the ring.
    offset: usize,
    /// Absolute position up to which the reader has returned the space.
    consumed: u64,
    /// Sequence of the next record.
    sequence: u64,
    signaling: Signaling,
    /// The buffer for a short record.
    short: Box<[u8; INLINE_BYTES_MAX]>,
    arena: BytesMut,
    /// The pieces of the current record. Empty between calls, to reuse the storage.
    pieces: Vec<Bytes>,
    /// The value that the last record has left incomplete.
    fragmented: Option<Fragmented>,
    buggify: Buggify,
}

/// A value that has been sent in part. A ballot proposes only one value per slot, so those two
/// identify it.
#[derive(Clone, Copy, Debug)]
struct Fragmented {
    ballot: Ballot,
    slot: Slot,
    sent: usize,
}

/// The result of [`RingWriter::ship`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shipped {
    /// The number of the write, for [`crate::Event::Completed`].
    pub op: OpNumber,
    /// The number of values that the record completes: 0 for a fragment other than the last.
    pub count: usize,
}

/// Why [`RingWriter::ship`] shipped nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShipError {
    /// The reader has not returned enough space yet. Retry after its next row.
    #[error(
        "the follower's ring buffer is full: the record needs {needed} bytes, but only {free} are \
         free; retry when the follower has read more"
    )]
    NoCredit {
        /// The size of the record, and of the pad before it.
        needed: usize,
        /// The free space.
        free: usize,
    },
    /// The value is larger than any replica accepts.
    #[error(
        "a value of {length} bytes is too large to replicate (the limit is {VALUE_BYTES_MAX} \
         bytes); split it into smaller values"
    )]
    TooLarge {
        /// The size of the value.
        length: usize,
    },
    /// There was no value.
    #[error("cannot send a record without values; this is a bug in the caller")]
    Empty,
    /// The transport rejected the write.
    #[error(transparent)]
    Post(#[from] PostError),
}

/// The contents of a record.
#[derive(Clone, Copy)]
struct Size {
    count: usize,
    /// Bytes of all payloads.
    payload: usize,
}

impl Size {
    const fn table_end(self) -> usize {
        HEADER_BYTES + self.count * TABLE_ENTRY_BYTES
    }

    /// The number of bytes to write.
    const fn end(self) -> usize {
        trailer_at(self.count, self.payload) + TRAILER_BYTES
    }

    /// Whether a record may grow to this size, if the ring has `budget` bytes for it.
    const fn fits(self, budget: usize) -> bool {
        self.count <= RECORD_VALUES_MAX
            && self.payload <= RECORD_BYTES_SOFT_MAX
            && record_bytes(self.count, self.payload) <= budget
    }
}

impl RingWriter {
    /// Creates a writer for a `region` that the peer has registered with `ring_length` bytes. Call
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
            offset: 0,
            consumed: 0,
            sequence: 1,
            signaling: Signaling::Lazy,
            short: Box::new([0; INLINE_BYTES_MAX]),
            arena: BytesMut::new(),
            pieces: Vec::new(),
            fragmented: None,
            buggify: Buggify::default(),
        }
    }

    /// Adds fault injection, for the simulator.
    #[must_use]
    pub fn with_buggify(self, buggify: Buggify) -> Self {
        Self { buggify, ..self }
    }

    /// Sets when the completion of a record is reported. [`Signaling::Lazy`] by default.
    #[must_use]
    pub fn with_signaling(self, signaling: Signaling) -> Self {
        Self { signaling, ..self }
    }

    /// Restarts in a new epoch of the data channel, with position 0 and sequence 1.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.tail = 0;
        self.offset = 0;
        self.consumed = 0;
        self.sequence = 1;
        self.fragmented = None;
    }

    /// Changes the length of the ring to the one that the reader has announced in this epoch.
    ///
    /// # Panics
    /// If a record was already shipped in this epoch, or if [`RingWriter::new`] would reject the
    /// length.
    pub fn set_ring_length(&mut self, ring_length: usize) {
        check_ring_length(ring_length);
        assert_eq!(self.tail, 0, "the length of a ring is set before its first record");
        self.ring_length = ring_length;
    }

    /// The largest value that can be shipped now in one record; 0 if the ring is full.
    #[must_use]
    pub fn room(&self) -> usize {
        let free = self.free();
        let to_end = self.to_end();
        let contiguous = free.min(to_end).max(free.saturating_sub(to_end));
        // The record of a single value that fills the contiguous space.
        contiguous.saturating_sub(HEADER_BYTES + TABLE_ENTRY_BYTES + TRAILER_BYTES)
    }

    /// The bytes that were shipped and whose space the reader has not returned yet.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.tail - self.consumed
    }

    /// Updates the credit from the peer's row. Returns `false` and ignores the position if it is
    /// impossible in this epoch, because it is lower than before or beyond the last record.
    pub fn set_consumed(&mut self, position: u64) -> bool {
        let sane = position >= self.consumed && position <= self.tail;
        if sane {
            self.consumed = position;
        }
        sane
    }

    /// Ships the longest run from the start of `values` that fits one record and the credit. The
    /// caller repeats the call with the rest. If the first value is larger than the ring, each call
    /// ships one fragment of it.
    ///
    /// The payloads keep the checksums that the proposer computed. A short record is written in one
    /// piece. Long payloads are not copied.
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
        values: impl IntoIterator<Item = &'v Value, IntoIter: Clone>,
    ) -> Result<Shipped, ShipError> {
        let values = values.into_iter();
        let mut rest = values.clone();
        let value = rest.next().ok_or(ShipError::Empty)?;
        let length = value.bytes.len();
        if self.buggify.has(Point::NoCredit) {
            return Err(ShipError::NoCredit { needed: record_bytes(1, length), free: self.free() });
        }

        if record_bytes(1, length) > self.ring_length {
            return self.ship_fragment(transport, peer, ballot, first, commit, value);
        }

        let budget = self.make_room(transport, peer, length)?;
        let mut size = Size { count: 1, payload: length };
        for value in rest {
            let grown = Size { count: size.count + 1, payload: size.payload + value.bytes.len() };
            if !grown.fits(budget) || self.buggify.has(Point::ShortRecord) {
                break;
            }
            size = grown;
        }

        let values = values.take(size.count);
        let fields = [ballot.pack(), first.0, commit.0, size.count as u64];
        let header = self.header(RECORD_MAGIC, size.payload, fields);
        let op = if size.end() <= INLINE_BYTES_MAX {
            self.write_short(transport, peer, &header, size, values)
        } else {
            self.write_long(transport, peer, &header, size, values)
        }?;
        self.advance(record_bytes(size.count, size.payload));
        self.fragmented = None;
        Ok(Shipped { op, count: size.count })
    }

    /// Ships the next part of `value`. Each part uses a quarter of the ring, so that several can be
    /// in flight while the reader copies one.
    #[cold]
    fn ship_fragment(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        ballot: Ballot,
        slot: Slot,
        commit: Slot,
        value: &Value,
    ) -> Result<Shipped, ShipError> {
        let length = value.bytes.len();
        if length > VALUE_BYTES_MAX {
            return Err(ShipError::TooLarge { length });
        }
        let before = self.fragmented.filter(|it| (it.ballot, it.slot) == (ballot, slot));
        let before = before.unwrap_or(Fragmented { ballot, slot, sent: 0 });
        let sent = length.min(before.sent + self.ring_length / 4);
        let size = Size { count: 1, payload: sent - before.sent };
        self.make_room(transport, peer, size.payload)?;

        let is_last = sent == length;
        let bytes = Bytes::from(value.bytes.clone()).slice(before.sent..sent);
        let checksum = if is_last { value.checksum } else { checksum::of(&bytes) };
        let part = Value { kind: value.kind, checksum, bytes: bytes.into() };

        let fields = [ballot.pack(), slot.0, commit.0, (before.sent as u64) << 32 | 1];
        let mut header = self.header(RECORD_MAGIC, size.payload, fields);
        header[52..56].copy_from_slice(&(length as u32).to_le_bytes());
        let op = self.write_long(transport, peer, &header, size, std::iter::once(&part))?;
        self.advance(record_bytes(1, size.payload));
        self.fragmented = (!is_last).then_some(Fragmented { sent, ..before });
        Ok(Shipped { op, count: usize::from(is_last) })
    }

    /// Assembles a record in one buffer, which the transport copies.
    #[inline]
    fn write_short<'v>(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        header: &[u8; HEADER_BYTES],
        size: Size,
        values: impl Iterator<Item = &'v Value>,
    ) -> Result<OpNumber, PostError> {
        let trailer = self.trailer(size);
        let record = &mut self.short[..size.end()];
        // The zeros before the trailer are a part of this word; payloads overwrite the rest.
        record[size.end() - 2 * TRAILER_BYTES..].copy_from_slice([[0; 8], trailer].as_flattened());
        record[..HEADER_BYTES].copy_from_slice(header);

        let mut at = size.table_end();
        for (index, value) in values.enumerate() {
            let entry_at = HEADER_BYTES + index * TABLE_ENTRY_BYTES;
            record[entry_at..][..TABLE_ENTRY_BYTES].copy_from_slice(&table_entry(value));
            record[at..][..value.bytes.len()].copy_from_slice(&value.bytes);
            at += value.bytes.len();
        }
        seal(self.incarnation, &mut record[..size.table_end()]);
        transport.write_inline(peer, self.region, self.offset, record, self.signaling)
    }

    /// Writes a record in pieces: the long payloads, and the bytes between them.
    #[inline(never)]
    fn write_long<'v>(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        header: &[u8; HEADER_BYTES],
        size: Size,
        values: impl Iterator<Item = &'v Value> + Clone,
    ) -> Result<OpNumber, PostError> {
        let copied = values.clone().filter(|value| own_piece(value).is_none());
        let copied_bytes: usize = copied.map(|value| value.bytes.len()).sum();
        self.reserve_arena(size.end() - size.payload + copied_bytes);
        self.arena.extend_from_slice(header);
        for value in values.clone() {
            self.arena.extend_from_slice(&table_entry(value));
        }
        seal(self.incarnation, &mut self.arena);

        for value in values {
            let Some(piece) = own_piece(value) else {
                self.arena.extend_from_slice(&value.bytes);
                continue;
            };
            if !self.arena.is_empty() {
                self.pieces.push(self.arena.split().freeze());
            }
            self.pieces.push(piece.clone());
        }
        let padding = size.end() - TRAILER_BYTES - size.table_end() - size.payload;
        self.arena.put_bytes(0, padding);
        self.arena.extend_from_slice(&self.trailer(size));
        self.pieces.push(self.arena.split().freeze());

        let posted = transport.write(peer, self.region, self.offset, &self.pieces);
        self.pieces.clear();
        posted
    }

    /// Returns the space for a record whose first value has `length` bytes. If the record does not
    /// fit before the end of the ring, a pad is sent, and the record starts at offset 0.
    ///
    /// The pad is sent even if the record must then wait for credit. Otherwise a record larger than
    /// half of the ring might never fit.
    #[inline]
    fn make_room(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        length: usize,
    ) -> Result<usize, ShipError> {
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

        Ok(budget)
    }

    #[cold]
    fn pad(&mut self, transport: &mut dyn Transport, peer: NodeId) -> Result<(), PostError> {
        let to_end = self.to_end();
        let mut header = self.header(PAD_MAGIC, to_end, [0; 4]);
        seal(self.incarnation, &mut header);
        transport.write_inline(peer, self.region, self.offset, &header, Signaling::Lazy)?;
        self.advance(to_end);
        Ok(())
    }

    /// The header of the next record, without its checksum. `fields` are its bytes 16 to 48.
    #[inline]
    fn header(&self, magic: u32, length: usize, fields: [u64; 4]) -> [u8; HEADER_BYTES] {
        let start = (length as u64) << 32 | u64::from(magic);
        let [ballot, first, commit, count] = fields;
        let position = u64::from(self.tail as u32);
        let words = [start, self.sequence, ballot, first, commit, count, position, 0];
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        header
    }

    #[inline]
    fn trailer(&self, size: Size) -> [u8; TRAILER_BYTES] {
        mix(self.incarnation.0, self.sequence, size.payload as u64).to_le_bytes()
    }

    #[inline]
    fn advance(&mut self, length: usize) {
        self.tail += length as u64;
        self.offset += length;
        if self.offset == self.ring_length {
            self.offset = 0;
        }
        self.sequence += 1;
        debug_assert!(self.in_flight() <= self.ring_length as u64, "shipped beyond the credit");
    }

    fn reserve_arena(&mut self, needed: usize) {
        let chunk = needed.max(ARENA_CHUNK_BYTES);
        if self.arena.capacity() < needed && !self.arena.try_reclaim(chunk) {
            self.arena = BytesMut::with_capacity(chunk);
        }
    }

    fn to_end(&self) -> usize {
        self.ring_length - self.offset
    }

    fn free(&self) -> usize {
        self.ring_length - self.in_flight() as usize
    }
}

/// The payload of `value`, if it is long enough to be written without a copy.
fn own_piece(value: &Value) -> Option<&Bytes> {
    value.bytes.as_shared().filter(|bytes| bytes.len() >= SHARED_BYTES_MIN)
}

#[inline]
fn table_entry(value: &Value) -> [u8; TABLE_ENTRY_BYTES] {
    let fields = [(value.bytes.len() as u64) << 32 | u64::from(value.kind as u8), value.checksum];
    let mut entry = [0; TABLE_ENTRY_BYTES];
    entry.copy_from_slice(fields.map(u64::to_le_bytes).as_flattened());
    entry
}

/// Stores the checksum of a header and the table that follows it.
#[inline]
fn seal(incarnation: Incarnation, head: &mut [u8]) {
    let (header, table) = head.split_at_mut(HEADER_BYTES);
    let checksum = header_checksum(incarnation, header, table);
    header[CHECKSUM_OFFSET..].copy_from_slice(&checksum.to_le_bytes());
}
