//! The row that a replica publishes to one peer: its vote, ring credit and heartbeat, in one write.
//!
//! All numbers are little endian:
//!
//! | offset | content |
//! | --- | --- |
//! | 0 | CRC-32C of the incarnation of the channel and all that follows (u32) |
//! | 4 | low half of the sender's wall clock (u32) |
//! | 8 | sequence |
//! | 16 | promised ballot, accepted ballot, accepted slot, ring credit, commit slot, applied slot |
//! | 64 | heartbeat, ping, pong, the granted and the requested lease (two u32) |
//! | 96 | flags, storage incarnation, high half of the clock |
//!
//! A row is valid if its checksum matches and its sequence is higher than the last one. A torn or
//! old row is ignored, and the next one overwrites it.
//!
//! The last part changes rarely. A vote leaves it out, and is then short enough to be sent inline
//! by Intel's, Broadcom's and Alibaba's cards. Each heartbeat includes it, since a late write of an
//! earlier epoch may have overwritten it (contract TC5).

use crate::integrity::{seeded_crc, word32, word64};
use crate::{OpNumber, PostError, RegionId, Signaling, Transport};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Incarnation, NodeId, Row, RowFlags, Slot};

/// The size of a row, and of the region [`RegionId::row`].
pub const ROW_BYTES: usize = 120;
/// The size of a row without the part that changes rarely.
pub const VOTE_BYTES: usize = 96;

/// Publishes this replica's row to one peer.
#[derive(Debug)]
pub struct RowWriter {
    region: RegionId,
    incarnation: Incarnation,
    sequence: u64,
    /// The heartbeat and the last three words of the last row in this epoch.
    posted: Option<[u64; 4]>,
    buggify: Buggify,
}

impl RowWriter {
    /// For the rows of `local`. Its peers receive them in [`RegionId::row`] of `local`.
    #[must_use]
    pub fn new(local: NodeId) -> Self {
        Self {
            region: RegionId::row(local),
            incarnation: Incarnation(0),
            sequence: 0,
            posted: None,
            buggify: Buggify::default(),
        }
    }

    /// Adds fault injection, for the simulator.
    #[must_use]
    pub fn with_buggify(self, buggify: Buggify) -> Self {
        Self { buggify, ..self }
    }

    /// Restarts in a new epoch of the data channel.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.sequence = 0;
        self.posted = None;
    }

    /// Posts a row, and the credit for the peer's ring. Replaces the last row.
    ///
    /// # Errors
    /// [`PostError`]: nothing was posted. The next row contains the same information or newer.
    pub fn publish(
        &mut self,
        transport: &mut dyn Transport,
        peer: NodeId,
        row: &Row,
        credit: u64,
    ) -> Result<OpNumber, PostError> {
        if self.buggify.has(Point::RefusedRow) {
            return Err(PostError::Full(peer));
        }

        let sequence = self.sequence + 1;
        let words = [
            row.clock_ms << 32,
            sequence,
            row.promised.pack(),
            row.accepted_ballot.pack(),
            row.accepted_slot.0,
            credit,
            row.commit_slot.0,
            row.applied_slot.0,
            row.heartbeat,
            row.ping,
            row.pong,
            u64::from(row.lease_asked) << 32 | u64::from(row.lease_granted),
            row.flags.0,
            row.incarnation.0,
            row.clock_ms >> 32,
        ];
        let mut words = words.map(u64::to_le_bytes);
        let bytes = words.as_flattened_mut();
        let crc = seeded_crc(self.incarnation, &[&bytes[4..]]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());

        let rare = Some([row.heartbeat, row.flags.0, row.incarnation.0, row.clock_ms >> 32]);
        let length = if rare == self.posted { VOTE_BYTES } else { ROW_BYTES };
        let op = transport.write_inline(peer, self.region, 0, &bytes[..length], Signaling::Lazy)?;
        self.sequence = sequence;
        self.posted = rare;
        Ok(op)
    }
}

/// Reads the row that one peer publishes here.
#[derive(Debug)]
pub struct RowReader {
    region: RegionId,
    incarnation: Incarnation,
    /// The sequence of the last valid row.
    sequence: u64,
}

impl RowReader {
    /// For the row of `peer`, in this replica's [`RegionId::row`] of `peer`, of [`ROW_BYTES`].
    #[must_use]
    pub fn new(peer: NodeId) -> Self {
        Self { region: RegionId::row(peer), incarnation: Incarnation(0), sequence: 0 }
    }

    /// Restarts in a new epoch of the data channel.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.sequence = 0;
    }

    /// Whether a new row may have arrived. Reads one word.
    #[inline]
    #[must_use]
    pub fn is_ready(&self, transport: &dyn Transport) -> bool {
        transport.load(self.region, 8) > self.sequence
    }

    /// Returns the row and the credit for the ring at the peer, if the row is valid and new.
    #[inline]
    pub fn poll(&mut self, transport: &dyn Transport) -> Option<(Row, u64)> {
        if self.is_ready(transport) { self.read(transport) } else { None }
    }

    fn read(&mut self, transport: &dyn Transport) -> Option<(Row, u64)> {
        let mut bytes = [0; ROW_BYTES];
        transport.copy_out(self.region, 0, &mut bytes);
        let sequence = word64(&bytes, 8);
        if sequence <= self.sequence {
            return None;
        }
        if seeded_crc(self.incarnation, &[&bytes[4..]]) != word32(&bytes, 0) {
            return None;
        }

        self.sequence = sequence;
        let row = Row {
            promised: Ballot::unpack(word64(&bytes, 16)),
            accepted_ballot: Ballot::unpack(word64(&bytes, 24)),
            accepted_slot: Slot(word64(&bytes, 32)),
            commit_slot: Slot(word64(&bytes, 48)),
            applied_slot: Slot(word64(&bytes, 56)),
            heartbeat: word64(&bytes, 64),
            ping: word64(&bytes, 72),
            pong: word64(&bytes, 80),
            lease_granted: word32(&bytes, 88),
            lease_asked: word32(&bytes, 92),
            flags: RowFlags(word64(&bytes, 96)),
            incarnation: Incarnation(word64(&bytes, 104)),
            clock_ms: word64(&bytes, 112) << 32 | u64::from(word32(&bytes, 4)),
        };
        Some((row, word64(&bytes, 40)))
    }
}
