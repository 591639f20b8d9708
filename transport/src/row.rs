//! Encodes the row that a replica publishes to each peer. A row carries the replica's vote, ring
//! credit and heartbeat in a single write.
//!
//! All numbers are little endian:
//!
//! | offset | content |
//! | --- | --- |
//! | 0 | checksum of all that follows, seeded with the channel's incarnation |
//! | 8 | low halves of the sequence and of the sender's wall clock (two u32) |
//! | 16 | promised ballot, accepted ballot, accepted slot, ring credit, commit slot, applied slot |
//! | 64 | heartbeat, ping, pong, the granted and the requested lease (two u32) |
//! | 96 | flags, storage incarnation, high halves of the sequence and of the clock (two u32) |
//! | 120 | oldest and newest supported application version (two u32) |
//!
//! A row is valid if its checksum matches and its sequence is higher than the last one. A torn or
//! old row is ignored, and the next one overwrites it.
//!
//! The last part (from offset 96) rarely changes. A row that is sent for a vote leaves that part
//! out, which makes the write short enough for Intel, Broadcom and Alibaba NICs to send inline.
//! Every heartbeat includes it, because a late write from an earlier connection may have
//! overwritten it (contract TC5).

use crate::integrity::{word32, word64};
use crate::{OpNumber, PostError, RegionId, Signaling, Transport};
use quorate_consensus::buggify::Point;
use quorate_consensus::{
    Ballot, Buggify, Incarnation, Nanos, NodeId, Row, RowFlags, Slot, Versions, checksum,
};

/// The size of a row, and of the region [`RegionId::row`].
pub const ROW_BYTES: usize = 128;
/// The size of a row without the part that changes rarely.
pub const VOTE_BYTES: usize = 96;
/// The sequence and the clock are split in halves, so that a vote has space for a 64-bit checksum.
const LOW_HALVES: usize = 8;
const HIGH_HALVES: usize = 112;
const VERSIONS: usize = 120;
/// A row is rarely torn at a moment that doesn't depend on its write, so we audit it by the clock.
const AUDIT_INTERVAL: Nanos = Nanos::from_millis(5);
/// An audit that finds a new invalid row adds this much suspicion, and a new valid one takes 1 off.
const SUSPICION_PER_ROW: u32 = 4;
const SUSPICION_MAX: u32 = 6 * SUSPICION_PER_ROW;

/// Publishes this replica's row to one peer.
#[derive(Debug)]
pub struct RowWriter {
    region: RegionId,
    incarnation: Incarnation,
    sequence: u64,
    /// The heartbeat and the rarely changing words of the last row in this epoch.
    posted: Option<[u64; 5]>,
    buggify: Buggify,
}

impl RowWriter {
    /// Creates a writer for `local`'s rows. Each peer receives them in its [`RegionId::row`] region
    /// for `local`.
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
    /// [`PostError`], if nothing could be posted. There is no need to resend this row, because the
    /// next one contains the same or newer information.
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
        let high_halves = row.clock_ms >> 32 << 32 | sequence >> 32;
        let versions = u64::from(row.versions.newest) << 32 | u64::from(row.versions.oldest);
        let words = [
            0,
            row.clock_ms << 32 | u64::from(sequence as u32),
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
            high_halves,
            versions,
        ];
        let mut words = words.map(u64::to_le_bytes);
        let bytes = words.as_flattened_mut();
        let checksum = row_checksum(self.incarnation, bytes);
        bytes[..8].copy_from_slice(&checksum.to_le_bytes());

        let rare = Some([row.heartbeat, row.flags.0, row.incarnation.0, high_halves, versions]);
        let length = if rare == self.posted { VOTE_BYTES } else { ROW_BYTES };
        let op = transport.write_inline(peer, self.region, 0, &bytes[..length], Signaling::Lazy)?;
        self.sequence = sequence;
        self.posted = rare;
        Ok(op)
    }
}

/// The checksum of a row, excluding the first word, which is where the checksum goes.
#[inline]
fn row_checksum(incarnation: Incarnation, row: &[u8]) -> u64 {
    let covered: &[u8; ROW_BYTES - 8] = row.last_chunk().expect("a whole row");
    checksum::seeded_array(incarnation.0, covered)
}

/// Reads the row that one peer publishes here.
#[derive(Debug)]
pub struct RowReader {
    region: RegionId,
    incarnation: Incarnation,
    /// The sequence of the last valid row.
    sequence: u64,
    audit: Audit,
}

#[derive(Debug, Default)]
struct Audit {
    due: Nanos,
    /// The checksum that the last audit found, and the one that it computed.
    checksums: [u64; 2],
    suspicion: u32,
}

impl RowReader {
    /// Creates a reader for `peer`'s row, which arrives in this replica's [`RegionId::row`] region
    /// for `peer`. That region must be [`ROW_BYTES`] long.
    #[must_use]
    pub fn new(peer: NodeId) -> Self {
        Self {
            region: RegionId::row(peer),
            incarnation: Incarnation(0),
            sequence: 0,
            audit: Audit::default(),
        }
    }

    /// Restarts in a new epoch of the data channel.
    pub fn reset(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.sequence = 0;
        self.audit = Audit::default();
    }

    /// Whether so many of the recent rows were invalid that tearing cannot explain it.
    #[inline]
    pub fn is_garbled(&mut self, transport: &dyn Transport, now: Nanos) -> bool {
        now >= self.audit.due && self.audit(transport, now)
    }

    #[cold]
    fn audit(&mut self, transport: &dyn Transport, now: Nanos) -> bool {
        let mut bytes = [0; ROW_BYTES];
        transport.copy_out(self.region, 0, &mut bytes);
        let found @ [stored, computed] =
            [word64(&bytes, 0), row_checksum(self.incarnation, &bytes)];
        let Audit { due, checksums, suspicion } = &mut self.audit;
        *due = now + AUDIT_INTERVAL;
        if std::mem::replace(checksums, found) != found {
            let is_valid = stored == computed;
            *suspicion =
                if is_valid { suspicion.saturating_sub(1) } else { *suspicion + SUSPICION_PER_ROW };
        }
        let is_garbled = *suspicion >= SUSPICION_MAX;
        if is_garbled {
            *suspicion = 0;
        }
        is_garbled
    }

    /// Whether a new row may have arrived. Reads one word while the row is unchanged.
    #[inline]
    #[must_use]
    pub fn is_ready(&self, transport: &dyn Transport) -> bool {
        let low = transport.load(self.region, LOW_HALVES) as u32;
        low != self.sequence as u32
            && transport.load(self.region, HIGH_HALVES) << 32 | u64::from(low) > self.sequence
    }

    /// Returns the row and the credit for the ring at the peer, if the row is valid and new.
    #[inline]
    pub fn poll(&mut self, transport: &dyn Transport) -> Option<(Row, u64)> {
        if self.is_ready(transport) { self.read(transport) } else { None }
    }

    /// Like [`RowReader::poll`], for a caller that has just checked [`RowReader::is_ready`].
    pub fn read(&mut self, transport: &dyn Transport) -> Option<(Row, u64)> {
        let mut bytes = [0; ROW_BYTES];
        transport.copy_out(self.region, 0, &mut bytes);
        let [sequence, clock_ms] = [0, 4].map(|at| {
            u64::from(word32(&bytes, HIGH_HALVES + at)) << 32
                | u64::from(word32(&bytes, LOW_HALVES + at))
        });
        if sequence <= self.sequence {
            return None;
        }
        if row_checksum(self.incarnation, &bytes) != word64(&bytes, 0) {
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
            clock_ms,
            versions: Versions {
                oldest: word32(&bytes, VERSIONS),
                newest: word32(&bytes, VERSIONS + 4),
            },
        };
        Some((row, word64(&bytes, 40)))
    }
}
