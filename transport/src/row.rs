//! The row that a replica publishes to one peer: its vote, ring credit and heartbeat, in one write
//! of two cache lines.
//!
//! Each line is little endian: one half of the sender's wall clock (u32), a CRC-32C of the
//! incarnation and the rest of the line (u32), and seven words: the sequence, and six fields of the
//! row. The first line contains the low half of the clock, promised ballot, accepted ballot,
//! accepted slot, ring credit, heartbeat and flags. The second contains the high half, commit
//! slot, applied slot, ping, pong, the granted and the requested lease (two u32), and the storage
//! incarnation.
//!
//! Earlier releases ignore the clock, and send the low half of the sequence in both of its places.
//!
//! A row is valid if both checksums match and both lines have the same sequence, which must be
//! higher than the last one. A torn or old row is ignored, and the next one overwrites it.

use crate::integrity::{seeded_crc, word32, word64};
use crate::{OpNumber, PostError, RegionId, Signaling, Transport};
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Incarnation, NodeId, Row, RowFlags, Slot};

/// The size of a row, and of the region [`RegionId::row`].
pub const ROW_BYTES: usize = 2 * LINE_BYTES;
const LINE_BYTES: usize = 64;

/// Publishes this replica's row to one peer.
#[derive(Debug)]
pub struct RowWriter {
    region: RegionId,
    incarnation: Incarnation,
    sequence: u64,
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
        let first = [
            row.promised.pack(),
            row.accepted_ballot.pack(),
            row.accepted_slot.0,
            credit,
            row.heartbeat,
            row.flags.0,
        ];

        let lease = u64::from(row.lease_asked) << 32 | u64::from(row.lease_granted);
        let epoch = row.incarnation.0;
        let second = [row.commit_slot.0, row.applied_slot.0, row.ping, row.pong, lease, epoch];
        let lines = [
            line(self.incarnation, sequence, row.clock_ms as u32, first),
            line(self.incarnation, sequence, (row.clock_ms >> 32) as u32, second),
        ];
        let bytes = lines.as_flattened();
        let op = transport.write_inline(peer, self.region, 0, bytes, Signaling::Lazy)?;
        self.sequence = sequence;
        Ok(op)
    }
}

#[inline(always)]
fn line(incarnation: Incarnation, sequence: u64, clock: u32, words: [u64; 6]) -> [u8; LINE_BYTES] {
    let mut line = [0; LINE_BYTES];
    line[0..4].copy_from_slice(&clock.to_le_bytes());
    line[8..16].copy_from_slice(&sequence.to_le_bytes());
    for (place, word) in line[16..].chunks_exact_mut(8).zip(words) {
        place.copy_from_slice(&word.to_le_bytes());
    }
    let crc = seeded_crc(incarnation, &[&line[0..4], &line[8..]]);
    line[4..8].copy_from_slice(&crc.to_le_bytes());
    line
}

/// The sender's wall clock; 0 if an earlier release sent the row.
fn clock_ms(first: &[u8], second: &[u8], sequence: u64) -> u64 {
    let low = word32(first, 0);
    let high = word32(second, 0);
    let is_sequence = low == sequence as u32 && high == low;
    if is_sequence { 0 } else { u64::from(high) << 32 | u64::from(low) }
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
        let (first, second) = bytes.split_at(LINE_BYTES);
        let sequence = word64(first, 8);
        if sequence <= self.sequence || word64(second, 8) != sequence {
            return None;
        }

        if !self.checks(first) || !self.checks(second) {
            return None;
        }

        self.sequence = sequence;
        let row = Row {
            promised: Ballot::unpack(word64(first, 16)),
            accepted_ballot: Ballot::unpack(word64(first, 24)),
            accepted_slot: Slot(word64(first, 32)),
            commit_slot: Slot(word64(second, 16)),
            applied_slot: Slot(word64(second, 24)),
            heartbeat: word64(first, 48),
            ping: word64(second, 32),
            pong: word64(second, 40),
            flags: RowFlags(word64(first, 56)),
            lease_asked: word32(second, 52),
            lease_granted: word32(second, 48),
            clock_ms: clock_ms(first, second, sequence),
            incarnation: Incarnation(word64(second, 56)),
        };

        Some((row, word64(first, 40)))
    }

    #[inline(always)]
    fn checks(&self, line: &[u8]) -> bool {
        let crc = seeded_crc(self.incarnation, &[&line[0..4], &line[8..]]);
        crc == word32(line, 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_is_unknown_in_rows_of_earlier_releases() {
        let read = |sequence: u64, clock: [u32; 2]| {
            let [first, second] = clock.map(|half| line(Incarnation(1), sequence, half, [0; 6]));
            clock_ms(&first, &second, sequence)
        };
        assert_eq!(read(7, [5, 400]), 400 << 32 | 5);
        assert_eq!(read(7 << 32 | 9, [9, 9]), 0);
    }
}
