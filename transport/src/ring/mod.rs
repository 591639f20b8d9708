//! Log shipping: a ring of self-validating records, filled by one remote writer.
//!
//! The leader owns a ring in each follower ([`crate::RegionId::inbox`]) and appends records with
//! one-sided writes. The follower polls the ring and validates each record. It returns space by
//! publishing, in its row, the absolute position up to which it has copied everything.
//!
//! # Record format
//! Little endian. A record starts at a multiple of [`ALIGNMENT`].
//!
//! | at | field |
//! | --- | --- |
//! | 0 | magic and version, u32 |
//! | 4 | length of all payloads, u32 |
//! | 8 | channel sequence, u64: 1 for the first record of an epoch of the channel |
//! | 16 | ballot, packed, u64 |
//! | 24 | slot of the first value, u64 |
//! | 32 | the leader's `commit_slot`, u64 |
//! | 40 | count of values, u32; 44: zero |
//! | 48 | absolute position of the record, u64; 56: zero |
//! | 60 | CRC-32C of incarnation, bytes 0..60 and the table, u32 |
//! | 64 | table: for each value kind u8, three zeros, length u32, CRC-32C u32 |
//! | … | payloads, then zeros up to a multiple of 8 |
//! | … | trailer, u64: `mix(incarnation, sequence, length)` |
//!
//! A pad record is a header with its own magic number. Its length is the number of bytes to skip,
//! up to the end of the ring. No record extends beyond that end.
//!
//! # Validation
//! Space is not zeroed before it is reused. Bytes of an earlier lap have an earlier sequence, and
//! bytes of an earlier epoch another incarnation, so that neither the header's checksum nor the
//! trailer matches. Each payload has the checksum that its proposer computed. The parts of a record
//! can arrive in any order (contract TC2): the record is "not there yet" until all of them match.
//!
//! A late write of an earlier epoch can destroy a record. For the reader, the record is then never
//! there. The writer detects it: the reader acknowledges later writes, but returns no credit. The
//! writer then resets the channel.

mod reader;
mod writer;

pub use reader::{MISMATCH_TIMEOUT, RingError, RingReader};
pub use writer::{RingWriter, ShipError, Shipped};

/// The alignment of records: a cache line.
pub const ALIGNMENT: usize = 64;
/// The largest number of values in a record. [`RingWriter::ship`] splits longer runs.
pub const RECORD_VALUES_MAX: usize = 4096;
/// A record with at least one value does not grow beyond this payload size. The reader can then
/// process the first megabyte while the second one is in flight.
pub const RECORD_BYTES_SOFT_MAX: usize = 1 << 20;

const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"QR\x01A");
const PAD_MAGIC: u32 = u32::from_le_bytes(*b"QR\x01P");
const HEADER_BYTES: usize = 64;
const TABLE_ENTRY_BYTES: usize = 12;
const TRAILER_BYTES: usize = 8;

/// Offset of the trailer in a record.
#[must_use]
pub const fn trailer_at(count: usize, payload: usize) -> usize {
    (HEADER_BYTES + count * TABLE_ENTRY_BYTES + payload).next_multiple_of(8)
}

/// The space that a record takes in the ring.
const fn record_bytes(count: usize, payload: usize) -> usize {
    (trailer_at(count, payload) + TRAILER_BYTES).next_multiple_of(ALIGNMENT)
}

/// Panics unless a ring of this length can hold a pad and a small record.
fn check_ring_length(ring_length: usize) {
    assert!(
        ring_length >= 16 * ALIGNMENT
            && ring_length.is_multiple_of(ALIGNMENT)
            && ring_length <= u32::MAX as usize,
        "a ring has 1 KiB to 4 GiB, a multiple of {ALIGNMENT} bytes; got {ring_length}"
    );
}
