//! The reading end of a ring, at the follower.

use super::free_list::FreeList;
use super::{
    CHECKSUM_OFFSET, HEADER_BYTES, PAD_MAGIC, RECORD_MAGIC, RECORD_VALUES_MAX, TABLE_ENTRY_BYTES,
    VALUE_BYTES_MAX, check_ring_length, header_checksum, record_bytes, trailer_at,
};
use crate::integrity::{mix, word32, word64};
use crate::{RegionId, Transport};
use bytes::BytesMut;
use quorate_consensus::{
    Accept, Ballot, Incarnation, Nanos, Payload, Slot, Value, ValueKind, checksum,
};

/// How long a record may have a valid trailer but invalid checksums before we declare it corrupt.
/// Until then its middle may still be on its way, because fabrics with adaptive routing deliver
/// packets out of order, and devices retransmit lost packets.
pub const MISMATCH_TIMEOUT: Nanos = Nanos::from_millis(1000);
/// The size of buffers for payloads. A buffer is freed when all values in it are dropped.
const ARENA_CHUNK_BYTES: usize = 256 << 10;
/// Payloads of at least this size get their own buffer.
const OWN_MEMORY_BYTES: usize = 16 << 10;

/// Reads the records of one peer from a ring. Call [`RingReader::reset`] at each
/// [`crate::Event::LinkUp`] of the data channel.
#[derive(Debug)]
pub struct RingReader {
    region: RegionId,
    ring_length: usize,
    incarnation: Incarnation,
    /// Absolute position of the next record.
    position: u64,
    /// Its offset in the ring.
    offset: usize,
    /// Sequence of the next record.
    sequence: u64,
    /// Time of the first mismatch of the next record.
    mismatch_since: Option<Nanos>,
    table: Vec<u8>,
    arena: BytesMut,
    free_list: FreeList,
    /// The parts of an incomplete value.
    fragments: BytesMut,
}

/// The writer violated the format. The caller must reset the link.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RingError {
    /// The record's trailer is valid, but its checksums have been wrong for [`MISMATCH_TIMEOUT`].
    #[error(
        "replication record {sequence} at ring position {position} is corrupt (checksum \
         mismatch); if this keeps happening, check the network and both hosts' memory"
    )]
    Corrupt {
        /// Channel sequence of the record.
        sequence: u64,
        /// Absolute position of the record.
        position: u64,
    },
    /// The checksum is valid but the contents are not, which means that the writer has a bug.
    #[error(
        "replication record {sequence} at ring position {position} is malformed ({what}); check \
         that both replicas run compatible releases, and if they do, report this as a bug"
    )]
    Malformed {
        /// Channel sequence of the record.
        sequence: u64,
        /// Absolute position of the record.
        position: u64,
        /// A description of the error.
        what: &'static str,
    },
}

enum Step {
    /// There is no complete record.
    Nothing,
    /// We skipped a pad, or stored a fragment that does not complete its value yet.
    Continue,
    /// A record was read.
    Record,
}

impl RingReader {
    /// Reads from `region` of this replica, registered with `ring_length` bytes.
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
            position: 0,
            offset: 0,
            sequence: 1,
            mismatch_since: None,
            table: Vec::new(),
            arena: BytesMut::new(),
            free_list: FreeList::default(),
            fragments: BytesMut::new(),
        }
    }

    /// Restarts in a new epoch of the data channel. Records of earlier epochs are ignored.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.position = 0;
        self.offset = 0;
        self.sequence = 1;
        self.mismatch_since = None;
        self.fragments = BytesMut::new();
    }

    /// Frees the buffers that are kept for long values, if none has arrived for a second. Call this
    /// periodically.
    pub fn free_idle_buffers(&mut self, now: Nanos) {
        self.free_list.trim(now);
    }

    /// The absolute position up to which everything was copied.
    #[must_use]
    pub const fn consumed(&self) -> u64 {
        self.position
    }

    /// The absolute position up to which the writer may write.
    #[must_use]
    pub const fn credit(&self) -> u64 {
        self.position + self.ring_length as u64
    }

    /// Whether the last poll found a record with a valid trailer and an invalid checksum. The
    /// caller should poll again soon, even without a hint.
    #[must_use]
    pub const fn suspicious(&self) -> bool {
        self.mismatch_since.is_some()
    }

    /// Whether the next record may have arrived. Reads one word.
    #[inline]
    #[must_use]
    pub fn is_ready(&self, transport: &dyn Transport) -> bool {
        transport.load(self.region, self.offset + 8) == self.sequence
    }

    /// Reads the next record into `into`, if it is complete.
    ///
    /// The storage of `into.values` is reused. The payload is copied once, and the copy is
    /// validated. If there is no record, or on an error, the contents of `into` are unspecified.
    ///
    /// # Errors
    /// [`RingError`]: the caller must reset the channel; see [`Transport::reset`].
    #[inline]
    pub fn poll(
        &mut self,
        transport: &dyn Transport,
        now: Nanos,
        into: &mut Accept,
    ) -> Result<bool, RingError> {
        // Don't let a writer that ignores its credit keep this thread in the loop.
        let credit = self.credit();
        while self.position < credit && self.is_ready(transport) {
            match self.step(transport, now, into)? {
                Step::Nothing => return Ok(false),
                Step::Continue => {}
                Step::Record => return Ok(true),
            }
        }
        Ok(false)
    }

    #[inline(never)]
    fn step(
        &mut self,
        transport: &dyn Transport,
        now: Nanos,
        into: &mut Accept,
    ) -> Result<Step, RingError> {
        let offset = self.offset;
        let mut header = [0; HEADER_BYTES];
        transport.copy_out(self.region, offset, &mut header);
        // Rejects old laps, old epochs and incomplete headers.
        if word64(&header, 8) != self.sequence || word32(&header, 48) != self.position as u32 {
            return Ok(Step::Nothing);
        }
        match word32(&header, 0) {
            PAD_MAGIC => Ok(self.skip_pad(&header, offset)),
            RECORD_MAGIC => self.take_record(transport, now, &header, offset, into),
            _ => Ok(Step::Nothing),
        }
    }

    fn skip_pad(&mut self, header: &[u8; HEADER_BYTES], offset: usize) -> Step {
        let whole =
            header_checksum(self.incarnation, header, &[]) == word64(header, CHECKSUM_OFFSET);
        let to_end = self.ring_length - offset;
        if !whole || word32(header, 4) as usize != to_end {
            return Step::Nothing;
        }
        self.advance(to_end);
        Step::Continue
    }

    fn take_record(
        &mut self,
        transport: &dyn Transport,
        now: Nanos,
        header: &[u8; HEADER_BYTES],
        offset: usize,
        into: &mut Accept,
    ) -> Result<Step, RingError> {
        let payload = word32(header, 4) as usize;
        let count = word32(header, 40) as usize;

        // Check the lengths first: they determine all later offsets.
        if count > RECORD_VALUES_MAX
            || payload > self.ring_length
            || record_bytes(count, payload) > self.ring_length - offset
        {
            return Ok(Step::Nothing);
        }

        let trailer = transport.load(self.region, offset + trailer_at(count, payload));
        if trailer != mix(self.incarnation.0, self.sequence, payload as u64) {
            return Ok(Step::Nothing);
        }

        self.table.resize(count * TABLE_ENTRY_BYTES, 0);
        let table_at = offset + HEADER_BYTES;
        transport.copy_out(self.region, table_at, &mut self.table);
        if header_checksum(self.incarnation, header, &self.table) != word64(header, CHECKSUM_OFFSET)
        {
            return self.mismatch(now);
        }

        self.check_table(payload)?;
        into.values.clear();
        let payload_at = table_at + self.table.len();
        let is_valid = if word32(header, 52) == 0 {
            if !self.fragments.is_empty() {
                self.fragments = BytesMut::new();
            }
            self.copy_values(transport, payload_at, &mut into.values)
        } else {
            self.copy_fragment(transport, header, payload_at, &mut into.values)?
        };
        if !is_valid {
            return self.mismatch(now);
        }

        into.ballot = Ballot::unpack(word64(header, 16));
        into.first = Slot(word64(header, 24));
        into.commit_slot = Slot(word64(header, 32));
        self.advance(record_bytes(count, payload));
        Ok(if into.values.is_empty() { Step::Continue } else { Step::Record })
    }

    /// Adds the part at `offset` to the incomplete value, and moves that to `values` if it was the
    /// last one. Returns `false` if the checksum does not match.
    #[cold]
    fn copy_fragment(
        &mut self,
        transport: &dyn Transport,
        header: &[u8; HEADER_BYTES],
        offset: usize,
        values: &mut Vec<Value>,
    ) -> Result<bool, RingError> {
        let [length, before, total] = [4, 44, 52].map(|at| word32(header, at) as usize);
        let is_next = before == 0 || before == self.fragments.len();
        let is_single = self.table.len() == TABLE_ENTRY_BYTES;
        if !is_next || !is_single || before + length > total || total > VALUE_BYTES_MAX {
            return Err(self.malformed(
                "it is part of a large value, but does not follow the parts received so far",
            ));
        }
        if before == 0 {
            self.fragments = BytesMut::with_capacity(total);
        }

        let bytes = &mut self.fragments;
        transport.append_out(self.region, offset, length, bytes);
        let is_last = bytes.len() == total;
        let checksum = checksum::of(if is_last { bytes } else { &bytes[before..] });
        if checksum != word64(&self.table, 8) {
            bytes.truncate(before);
            return Ok(false);
        }

        if is_last {
            let kind = ValueKind::from_u8(self.table[0]).expect("the table was checked");
            values.push(Value { kind, checksum, bytes: std::mem::take(bytes).freeze().into() });
        }
        Ok(true)
    }

    fn malformed(&self, what: &'static str) -> RingError {
        RingError::Malformed { sequence: self.sequence, position: self.position, what }
    }

    /// Checks a table whose checksum is valid, so any error is the writer's fault.
    fn check_table(&self, payload: usize) -> Result<(), RingError> {
        let malformed = |what| Err(self.malformed(what));

        if self.table.is_empty() {
            return malformed("it contains no values");
        }

        let mut sum = 0u64;
        for entry in self.table.as_chunks::<TABLE_ENTRY_BYTES>().0 {
            if ValueKind::from_u8(entry[0]).is_none() || entry[1..4] != [0; 3] {
                return malformed("it contains an unknown kind of value");
            }
            sum += u64::from(word32(entry, 4));
        }

        if sum != payload as u64 {
            return malformed("its values do not add up to its length");
        }

        Ok(())
    }

    fn copy_payload(&mut self, transport: &dyn Transport, offset: usize, length: usize) -> Payload {
        if length <= <Payload>::INLINE_BYTES_MAX {
            let copy = |place: &mut [u8]| transport.copy_out(self.region, offset, place);
            return Payload::inline_with(length, copy);
        }

        if length >= OWN_MEMORY_BYTES {
            let copy = |own: &mut BytesMut| transport.append_out(self.region, offset, length, own);
            return self.free_list.bytes_with(length, copy).into();
        }

        self.arena.clear();
        if self.arena.capacity() < length && !self.arena.try_reclaim(ARENA_CHUNK_BYTES) {
            self.arena = BytesMut::with_capacity(ARENA_CHUNK_BYTES);
        }

        transport.append_out(self.region, offset, length, &mut self.arena);
        self.arena.split().freeze().into()
    }

    /// Copies the values that begin at `offset`. Returns `false` if a checksum does not match.
    fn copy_values(
        &mut self,
        transport: &dyn Transport,
        mut offset: usize,
        values: &mut Vec<Value>,
    ) -> bool {
        for at in (0..self.table.len()).step_by(TABLE_ENTRY_BYTES) {
            let entry = &self.table[at..];
            let kind = ValueKind::from_u8(entry[0]).expect("the table was checked");
            let length = word32(entry, 4) as usize;
            let checksum = word64(entry, 8);
            let bytes = self.copy_payload(transport, offset, length);
            if checksum::of(&bytes) != checksum {
                return false;
            }
            values.push(Value { kind, checksum, bytes });
            offset += length;
        }
        true
    }

    fn mismatch(&mut self, now: Nanos) -> Result<Step, RingError> {
        let since = *self.mismatch_since.get_or_insert(now);
        if now.since(since) < MISMATCH_TIMEOUT {
            return Ok(Step::Nothing);
        }
        Err(RingError::Corrupt { sequence: self.sequence, position: self.position })
    }

    fn advance(&mut self, length: usize) {
        self.position += length as u64;
        self.offset += length;
        if self.offset == self.ring_length {
            self.offset = 0;
        }
        self.sequence += 1;
        self.mismatch_since = None;
    }
}
