//! The ring buffer that ships the log to a follower. One remote writer fills it with
//! self-validating records.
//!
//! The leader owns a ring in each follower ([`crate::RegionId::inbox`]) and appends records with
//! one-sided writes. The follower polls the ring and validates each record. It frees space by
//! publishing a *credit* in its row, the status block that it writes to the leader. The credit is
//! the absolute position up to which it has copied everything, plus the length of its ring. The
//! first credit of an epoch (one connection of the channel) therefore tells the writer how long the
//! ring is, so replicas can use different lengths.
//!
//! # Record format
//! All numbers are little endian. A record starts at a multiple of [`ALIGNMENT`].
//!
//! | at | field |
//! | --- | --- |
//! | 0 | magic and version, u32 |
//! | 4 | length of all payloads, u32 |
//! | 8 | channel sequence, u64: 1 for the first record of an epoch of the channel |
//! | 16 | ballot, packed, u64 |
//! | 24 | slot of the first value, u64 |
//! | 32 | the leader's `commit_slot`, u64 |
//! | 40 | count of values, u32 |
//! | 44 | in a fragment, the bytes of the value before it; otherwise zero, u32 |
//! | 48 | low half of the record's absolute position, u32 |
//! | 52 | in a fragment, the length of the whole value; otherwise zero, u32 |
//! | 56 | checksum of bytes 0..56 and the table, seeded with the incarnation, u64 |
//! | 64 | table: for each value kind u8, three zeros, length u32, checksum u64 |
//! | … | payloads, then zeros up to a multiple of 8 |
//! | … | trailer, u64: `mix(incarnation, sequence, length)` |
//!
//! A pad record is a header with its own magic number. Its length is the number of bytes to skip,
//! up to the end of the ring. No record extends beyond that end.
//!
//! # Fragments
//! A value that does not fit into the ring is split into *fragments*, which are sent as consecutive
//! records. A fragment's checksum covers its own part, except that the last fragment carries the
//! proposer's checksum of the whole value. The reader returns the value when it is complete. The
//! writer may abandon a value if it loses leadership, so the reader drops the fragments when it
//! sees a record that does not continue them.
//!
//! # Validation
//! Space is not zeroed before it is reused. Leftovers from an earlier lap have an older sequence
//! number, and leftovers from an earlier epoch have a different incarnation, so neither the
//! header's checksum nor the trailer matches. Each payload has the checksum that its proposer
//! computed. The parts of a record can arrive in any order (contract TC2), so the reader treats it
//! as "not there yet" until all of them match.
//!
//! A late write from an earlier epoch can overwrite a record. To the reader, it then looks as if
//! the record never arrived. The writer notices that the reader acknowledges later writes but
//! returns no credit, and resets the channel.

mod free_list;
mod reader;
mod writer;

use quorate_consensus::{Incarnation, checksum};

pub use reader::{MISMATCH_TIMEOUT, RingError, RingReader};
pub use writer::{RingWriter, ShipError, Shipped};

/// The alignment of records: a cache line.
pub const ALIGNMENT: usize = 64;
/// The largest number of values in a record. [`RingWriter::ship`] splits longer runs.
pub const RECORD_VALUES_MAX: usize = 4096;
/// Once a record has one value, it does not grow beyond this payload size. This lets the reader
/// process the first megabyte while the second is still in flight.
pub const RECORD_BYTES_SOFT_MAX: usize = 1 << 20;

/// The largest value. Catch-up and elections must be able to send a value in a single message.
const VALUE_BYTES_MAX: usize = crate::codec::MESSAGE_BYTES_MAX;

const RECORD_MAGIC: u32 = u32::from_le_bytes(*b"QR\x02A");
const PAD_MAGIC: u32 = u32::from_le_bytes(*b"QR\x02P");
const HEADER_BYTES: usize = 64;
const CHECKSUM_OFFSET: usize = 56;
const TABLE_ENTRY_BYTES: usize = 16;
const TRAILER_BYTES: usize = 8;

/// The checksum of a header and its table. It does not match in another epoch (contract TC5).
#[inline]
fn header_checksum(incarnation: Incarnation, header: &[u8], table: &[u8]) -> u64 {
    let covered: &[u8; CHECKSUM_OFFSET] = header.first_chunk().expect("a whole header");
    let seed = checksum::seeded_array(incarnation.0, covered);
    match <&[u8; TABLE_ENTRY_BYTES]>::try_from(table) {
        Ok(single_entry) => checksum::seeded_array(seed, single_entry),
        Err(_) => checksum::seeded(seed, table),
    }
}

/// Offset of the trailer in a record.
#[must_use]
pub const fn trailer_at(count: usize, payload: usize) -> usize {
    (HEADER_BYTES + count * TABLE_ENTRY_BYTES + payload).next_multiple_of(8)
}

/// The space that a record takes in the ring.
const fn record_bytes(count: usize, payload: usize) -> usize {
    (trailer_at(count, payload) + TRAILER_BYTES).next_multiple_of(ALIGNMENT)
}

/// Whether this is a valid ring length. It must be a multiple of 64, at least 1 KiB (enough for a
/// pad and a small record), and less than 4 GiB.
#[must_use]
pub const fn is_ring_length(length: usize) -> bool {
    length >= 16 * ALIGNMENT && length.is_multiple_of(ALIGNMENT) && length <= u32::MAX as usize
}

fn check_ring_length(ring_length: usize) {
    assert!(
        is_ring_length(ring_length),
        "invalid ring length {ring_length}: it must be at least 1 KiB, less than 4 GiB, and a \
         multiple of {ALIGNMENT} bytes"
    );
}
