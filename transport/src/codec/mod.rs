//! The wire format for [`Message`](quorate_consensus::Message)s on the control channel.
//!
//! All numbers are little endian. Every message has this layout:
//!
//! | at | field |
//! | --- | --- |
//! | 0 | magic `QM`, version u8, type u8 |
//! | 4 | length of the fixed part, u32 |
//! | 8 | checksum of the fixed part, seeded with bytes 0..8, u64 |
//! | 16 | the fixed part: the fields in the order of `encode.rs`, then bytes or a table of values |
//! | … | the payloads of the values in the table, one after the other |
//!
//! The checksum covers everything except the payloads. Each payload has its own checksum, which its
//! proposer computed. Decoding verifies all checksums and avoids copying, so most values are slices
//! of the message.

mod decode;
mod encode;

pub use decode::{DecodeError, decode};
pub use encode::{EncodeError, encode, encoded_len};

/// The largest size of a message: 32 MiB.
pub const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The size of an [`quorate_consensus::Entry`] in a message, without its payload.
pub const ENTRY_OVERHEAD_BYTES: usize = 32;
/// The largest size of a message without its entries, runs and bytes.
pub const MESSAGE_OVERHEAD_BYTES: usize = 72;

const MAGIC: [u8; 2] = *b"QM";
/// The wire version that messages are written in. Every peer that connects can read it, as long as
/// no later version has changed the message.
const VERSION: u8 = crate::WIRE_VERSIONS.oldest;
const PREFIX_BYTES: usize = 16;
const RUN_BYTES: usize = 24;

/// The type of a message. Never reuse a number.
mod kind {
    pub(super) const PRE_VOTE: u8 = 1;
    pub(super) const PRE_VOTE_REPLY: u8 = 2;
    pub(super) const PREPARE: u8 = 3;
    pub(super) const PROMISE: u8 = 4;
    pub(super) const NACK: u8 = 5;
    pub(super) const FETCH: u8 = 6;
    pub(super) const VALUES: u8 = 7;
    pub(super) const BEHIND: u8 = 8;
    pub(super) const CATCH_UP_REQUEST: u8 = 9;
    pub(super) const CATCH_UP_REPLY: u8 = 10;
    pub(super) const FORWARD: u8 = 11;
    pub(super) const READ_INDEX: u8 = 12;
    pub(super) const READ_INDEX_REPLY: u8 = 13;
    pub(super) const FRESH: u8 = 14;
    pub(super) const BOOTSTRAP_RECORD: u8 = 15;
    pub(super) const GOODBYE: u8 = 16;
    pub(super) const SNAPSHOT_REQUEST: u8 = 17;
    pub(super) const SNAPSHOT_REPLY: u8 = 18;
    pub(super) const COPY_REQUEST: u8 = 19;
    pub(super) const COPIES: u8 = 20;
    pub(super) const VOTE_SEEN: u8 = 21;
    pub(super) const DIGEST: u8 = 22;
    pub(super) const MEMBERS_REQUEST: u8 = 23;
    pub(super) const MEMBERS_REFUSAL: u8 = 24;
    pub(super) const ACTIVATE: u8 = 25;
    pub(super) const SNAPSHOT_STATUS: u8 = 26;
    pub(super) const LEAD: u8 = 32;
    pub(super) const INIT: u8 = 33;
    pub(super) const CLIENT_ADDRESS: u8 = 34;
    /// `FRESH`, preceded by the cluster that its backup was taken from.
    pub(super) const FRESH_WITH_SOURCE: u8 = 35;
    pub(super) const LINEAGE: u8 = 36;
}

#[cfg(test)]
mod tests;
