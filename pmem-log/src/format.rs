//! How records and segment headers are encoded and addressed. See `docs/internals/log-format.md`
//! for the format.

use quorate_consensus::{Ballot, Incarnation, Slot, ValueKind, checksum, prng};

/// The oldest log format that this release reads. The superblock stores a log's format.
pub const FORMAT_OLDEST: u32 = 4;
/// The newest log format. A log keeps its format until [`crate::Log::migrate`] raises it.
pub const FORMAT_NEWEST: u32 = 6;
/// The first log format whose segments state the format that they were written in.
const FORMAT_IN_SEGMENTS: u32 = 6;
/// The size of a record header, and of a segment header.
pub(crate) const HEADER_BYTES: usize = 72;
/// Both headers end in the checksum of their other bytes.
const CHECKSUM_OFFSET: usize = 64;
/// The alignment of records, and of stores to a mapped medium.
pub(crate) const WORD_BYTES: u64 = 8;
/// The largest segment. Recovery reads one segment at a time into memory.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The largest value that every log accepts, whatever its segment size. This is twice what replicas
/// can send.
const VALUE_BYTES_MAX: u64 = 64 << 20;
/// The smallest segment.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 16 << 10;

/// Limit for positions and slots in headers, so that sums of a few of them do not overflow. At a
/// gigabyte per second a log reaches it after a century.
pub(crate) const STATED_MAX: u64 = 1 << 62;

const RECORD_MAGIC: [u8; 4] = *b"QREC";
const SEGMENT_MAGIC: [u8; 8] = *b"QLOGSEG\0";

/// Converts between log positions and offsets within segments.
///
/// A position is `segment number * segment_bytes + offset`, and identifies one byte of the log
/// forever.
///
/// A record that is larger than a segment gets its own *extended* segment. That file's size is a
/// multiple of `segment_bytes`, and it uses up that many segment numbers. A replica can therefore
/// store anything that another replica proposes, even if their segment sizes differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Geometry {
    pub(crate) incarnation: Incarnation,
    pub(crate) segment_bytes: u64,
    /// Batches begin at multiples of this many bytes. It is 8 if the medium writes single words,
    /// and a page if it writes whole pages, so that no write touches a page that holds acknowledged
    /// records.
    pub(crate) alignment: u64,
}

impl Geometry {
    pub(crate) fn position(&self, number: u64, offset: u64) -> u64 {
        number * self.segment_bytes + offset
    }

    pub(crate) fn number(&self, position: u64) -> u64 {
        position / self.segment_bytes
    }

    pub(crate) fn offset(&self, position: u64) -> u64 {
        position % self.segment_bytes
    }

    pub(crate) fn align_up(&self, position: u64) -> u64 {
        debug_assert!(self.alignment.is_power_of_two(), "an alignment of {}", self.alignment);
        (position + self.alignment - 1) & !(self.alignment - 1)
    }

    /// Offset of the first record in a segment.
    pub(crate) fn first_offset(&self) -> u64 {
        self.align_up(HEADER_BYTES as u64)
    }

    /// The largest payload of a record.
    pub(crate) fn payload_bytes_max(&self) -> u64 {
        VALUE_BYTES_MAX.max(self.segment_bytes - self.first_offset() - HEADER_BYTES as u64)
    }

    /// The size of the segment in a file of `file_bytes`. The two differ if the file is corrupt.
    pub(crate) fn extent(&self, file_bytes: u64) -> u64 {
        (file_bytes.min(SEGMENT_BYTES_MAX) / self.segment_bytes).max(1) * self.segment_bytes
    }

    /// Whether a segment of `extent` bytes may have a record of `bytes` at `offset`. Only its first
    /// record may extend beyond the normal segment size, so that the start of any record identifies
    /// its file.
    pub(crate) fn fits(&self, extent: u64, offset: u64, bytes: u64) -> bool {
        offset + bytes <= if offset == self.first_offset() { extent } else { self.segment_bytes }
    }

    /// The checksum of `bytes`, seeded with the log's incarnation and the position. Bytes that were
    /// written for another log or position are not valid here.
    #[inline]
    pub(crate) fn checksum(&self, position: u64, bytes: &[u8]) -> u64 {
        checksum::seeded(self.incarnation.0 ^ prng::mix(position), bytes)
    }

    /// Stores the checksum of a header.
    #[inline]
    fn seal(&self, position: u64, header: &mut [u8; HEADER_BYTES]) {
        let (fields, checksum) = header.split_at_mut(CHECKSUM_OFFSET);
        checksum.copy_from_slice(&self.checksum(position, fields).to_le_bytes());
    }

    fn is_sealed(&self, position: u64, header: &[u8; HEADER_BYTES]) -> bool {
        u64_at(header, CHECKSUM_OFFSET) == self.checksum(position, &header[..CHECKSUM_OFFSET])
    }
}

/// The size of a record with this payload.
pub(crate) fn record_bytes(payload: u64) -> u64 {
    HEADER_BYTES as u64 + payload.next_multiple_of(WORD_BYTES)
}

/// The kind of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A promise. The record consists of a header only.
    Promise,
    /// An accepted entry. The payload is its value.
    Entry(ValueKind),
}

/// A record header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) payload_bytes: u32,
    /// The entry's slot. For a promise, the highest slot appended before it.
    pub(crate) slot: Slot,
    /// The number of slots from `slot` up to the highest one appended earlier. This is 0 unless an
    /// entry is being rewritten. It saturates at [`u16::MAX`].
    pub(crate) overlap: u16,
    /// The entry's ballot, or the promised ballot.
    pub(crate) ballot: Ballot,
    /// The highest slot known to be chosen when the record was staged.
    pub(crate) commit_slot: Slot,
    /// The highest ballot promised or accepted, including this record. Every record repeats it, so
    /// that a lost or trimmed promise can be recovered.
    pub(crate) promised: Ballot,
    /// The end of the previous batch. Everything below it was durable before this batch was
    /// written.
    pub(crate) durable: u64,
    /// The checksum of the payload, computed by the proposer.
    pub(crate) value_checksum: u64,
    /// How many times the log had been opened when the record was written. This tells it apart from
    /// older records that recovery has truncated.
    pub(crate) epoch: u32,
}

impl Header {
    pub(crate) fn bytes(&self) -> u64 {
        record_bytes(u64::from(self.payload_bytes))
    }

    /// The value of [`Header::overlap`] for a record of `slot`.
    pub(crate) fn overlap(slot: Slot, highest_before: Slot) -> u16 {
        u16::try_from(highest_before.next().0.saturating_sub(slot.0)).unwrap_or(u16::MAX)
    }

    /// An upper bound for the slots of all earlier records, intact or lost, except for those that a
    /// repair has dropped. Returns `None` if the bound is unknown.
    pub(crate) fn highest_before(&self) -> Option<Slot> {
        let end = self.slot.0 + u64::from(self.overlap);
        (self.overlap < u16::MAX).then_some(Slot(end.saturating_sub(1)))
    }

    pub(crate) fn encode(&self, geometry: &Geometry, position: u64) -> [u8; HEADER_BYTES] {
        let (kind, value_kind) = match self.kind {
            Kind::Promise => (1, 0),
            Kind::Entry(value) => (2, value as u8),
        };

        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&RECORD_MAGIC);
        bytes[4..8].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[8] = kind;
        bytes[9] = value_kind;
        bytes[10..12].copy_from_slice(&self.overlap.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.slot.0.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.ballot.pack().to_le_bytes());
        bytes[32..40].copy_from_slice(&self.commit_slot.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.promised.pack().to_le_bytes());
        bytes[48..56].copy_from_slice(&self.durable.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.value_checksum.to_le_bytes());
        geometry.seal(position, &mut bytes);
        bytes
    }

    /// Decodes the header at `position`; `None` if the bytes are not a valid header.
    pub(crate) fn decode(bytes: &[u8], geometry: &Geometry, position: u64) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        if bytes[0..4] != RECORD_MAGIC || !geometry.is_sealed(position, bytes) {
            return None;
        }

        let kind = match bytes[8] {
            1 => Kind::Promise,
            2 => Kind::Entry(ValueKind::from_u8(bytes[9])?),
            _ => return None,
        };

        let header = Self {
            kind,
            payload_bytes: u32_at(bytes, 12),
            slot: Slot(u64_at(bytes, 16)),
            overlap: u16::from_le_bytes([bytes[10], bytes[11]]),
            ballot: Ballot::unpack(u64_at(bytes, 24)),
            commit_slot: Slot(u64_at(bytes, 32)),
            promised: Ballot::unpack(u64_at(bytes, 40)),
            durable: u64_at(bytes, 48),
            value_checksum: u64_at(bytes, 56),
            epoch: u32_at(bytes, 4),
        };

        header.is_plausible_at(position).then_some(header)
    }

    /// Whether the fields are consistent with each other and with the position.
    fn is_plausible_at(&self, position: u64) -> bool {
        self.durable <= position && self.slot.0 < STATED_MAX && self.commit_slot.0 < STATED_MAX
    }

    /// A quick check before [`Header::decode`], which rules out most offsets in a corrupt range.
    pub(crate) fn has_magic_at(bytes: &[u8], offset: usize) -> bool {
        bytes.get(offset..offset + 4).is_some_and(|magic| magic == RECORD_MAGIC)
    }
}

/// The header of a segment, at its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    /// The log's format when it began this segment, which is the format of the segment's records.
    /// Formats 4 and 5 have the same segments, and both read as 5.
    pub(crate) format: u32,
    pub(crate) number: u64,
    /// The position after the last record before this segment.
    pub(crate) previous_end: u64,
    /// Whether the file was used for another segment before, and may contain old records.
    pub(crate) recycled: bool,
}

impl SegmentHeader {
    pub(crate) fn encode(&self, geometry: &Geometry) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..8].copy_from_slice(&SEGMENT_MAGIC);
        if self.format >= FORMAT_IN_SEGMENTS {
            bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        }
        bytes[16..24].copy_from_slice(&self.number.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.previous_end.to_le_bytes());
        bytes[32] = u8::from(self.recycled);
        geometry.seal(geometry.position(self.number, 0), &mut bytes);
        bytes
    }

    /// Decodes the header of segment `number`; `None` if the bytes are not that header.
    pub(crate) fn decode(bytes: &[u8], geometry: &Geometry, number: u64) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        if bytes[0..8] != SEGMENT_MAGIC
            || !geometry.is_sealed(geometry.position(number, 0), bytes)
            || u64_at(bytes, 16) != number
        {
            return None;
        }
        // The superblock is migrated first, so a log that opens has no segment of a newer format.
        let format = match u32_at(bytes, 8) {
            0 => FORMAT_IN_SEGMENTS - 1,
            format @ FORMAT_IN_SEGMENTS..=FORMAT_NEWEST => format,
            _ => return None,
        };
        let previous_end = u64_at(bytes, 24);
        // The previous segment ended before this one began.
        let in_order = previous_end <= geometry.position(number, 0);
        in_order.then(|| Self { format, number, previous_end, recycled: bytes[32] == 1 })
    }
}

/// The little-endian `u32` at `offset`, which must be in range.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(word)
}

/// The little-endian `u64` at `offset`, which must be in range.
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::NodeId;

    const GEOMETRY: Geometry =
        Geometry { incarnation: Incarnation(77), segment_bytes: 1 << 16, alignment: 8 };

    fn header() -> Header {
        Header {
            kind: Kind::Entry(ValueKind::Commands),
            payload_bytes: 13,
            overlap: 2,
            slot: Slot(4),
            ballot: Ballot { round: 9, node: NodeId(2) },
            commit_slot: Slot(3),
            promised: Ballot { round: 10, node: NodeId(1) },
            durable: 65_000,
            value_checksum: 0xdead_beef,
            epoch: 5,
        }
    }

    #[test]
    fn a_header_is_valid_only_at_its_position_and_in_its_log() {
        let bytes = header().encode(&GEOMETRY, 65_600);
        assert_eq!(Header::decode(&bytes, &GEOMETRY, 65_600), Some(header()));
        assert_eq!(Header::decode(&bytes, &GEOMETRY, 65_608), None);
        let other = Geometry { incarnation: Incarnation(78), ..GEOMETRY };
        assert_eq!(Header::decode(&bytes, &other, 65_600), None);
        assert_eq!(Header::decode(&bytes[..HEADER_BYTES - 1], &GEOMETRY, 65_600), None);
    }

    #[test]
    fn inconsistent_headers_with_a_valid_checksum_are_rejected() {
        let position = 65_600;
        let inconsistent = [
            Header { durable: position + 1, ..header() },
            Header { durable: u64::MAX, ..header() },
            Header { slot: Slot(u64::MAX), ..header() },
            Header { commit_slot: Slot(STATED_MAX), ..header() },
        ];
        for header in inconsistent {
            let bytes = header.encode(&GEOMETRY, position);
            assert_eq!(Header::decode(&bytes, &GEOMETRY, position), None, "{header:?}");
        }
        let segment =
            SegmentHeader { format: 6, number: 3, previous_end: u64::MAX, recycled: false };
        assert_eq!(SegmentHeader::decode(&segment.encode(&GEOMETRY), &GEOMETRY, 3), None);
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_detected() {
        let whole = header().encode(&GEOMETRY, 65_600);
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(&bytes, &GEOMETRY, 65_600), None, "bit {bit}");
        }
        let segment = SegmentHeader { format: 6, number: 3, previous_end: 190_000, recycled: true };
        let whole = segment.encode(&GEOMETRY);
        assert_eq!(SegmentHeader::decode(&whole, &GEOMETRY, 3), Some(segment));
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&bytes, &GEOMETRY, 3), None, "bit {bit}");
        }
    }

    #[test]
    fn headers_have_the_recorded_format() {
        let record = Header { overlap: 6, ..header() };
        let segment = SegmentHeader { format: 5, number: 3, previous_end: 190_000, recycled: true };
        let encodings = [record.encode(&GEOMETRY, 65_600), segment.encode(&GEOMETRY)];
        quorate_support::assert_recorded("log-headers.hex", encodings);
    }
}
