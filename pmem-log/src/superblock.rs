//! The superblock: the log's identity and geometry, and the evidence of what the log contained.
//!
//! A record proves that the records before it were durable, but that evidence is lost with the end
//! of the log. The superblock therefore repeats the promise, the number of the newest segment and,
//! in its [`Watermark`], the durable end.
//!
//! It is the only part of a log that is overwritten, so the area holds two copies of
//! [`COPY_BYTES`]. A change writes and persists one copy, then the other. At any time at least one
//! of them is valid. The valid copy that was read is written last, since a crash may have left the
//! other one torn.

use crate::api::{Identity, MediumKind};
use crate::boot::Boot;
use crate::error::{OpenError, is_lost};
use crate::format::{
    FORMAT_VERSION, Geometry, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, STATED_MAX, WORD_BYTES, u32_at,
    u64_at,
};
use crate::medium::{Area, Medium};
use bytes::Bytes;
use quorate_consensus::{Ballot, Incarnation, NodeId, Slot};
use quorate_ffi::crc::crc32c;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The area's name.
pub(crate) const NAME: &str = "superblock";
/// The area's name during creation. Ignored after a crash.
pub(crate) const NAME_UNFINISHED: &str = "superblock.new";
/// The size of one copy.
const COPY_BYTES: usize = 32 << 10;
const COPIES: u64 = 2;
/// Offset of the bootstrap record in a copy.
const BOOTSTRAP_RECORD_OFFSET: usize = 136;
/// The size of the area.
const AREA_BYTES: u64 = COPY_BYTES as u64 * COPIES;
/// The watermark has the last page of the area for itself: a torn write of it damages no copy.
const WATERMARK_PAGE_BYTES: usize = 4096;
const WATERMARK_OFFSET: u64 = AREA_BYTES - WATERMARK_PAGE_BYTES as u64;
const WATERMARK_BYTES: usize = 16;
/// The largest bootstrap record.
pub(crate) const BOOTSTRAP_RECORD_BYTES_MAX: usize =
    COPY_BYTES - BOOTSTRAP_RECORD_OFFSET - WATERMARK_PAGE_BYTES;

const MAGIC: [u8; 8] = *b"QUORLOG\0";

/// The contents of the superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Superblock {
    /// Incremented by each write. The copy with the higher generation is current.
    pub(crate) generation: u64,
    pub(crate) node: NodeId,
    pub(crate) kind: MediumKind,
    pub(crate) alignment: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) incarnation: Incarnation,
    /// The number of the last opening.
    pub(crate) epoch: u32,
    /// The log's end when that opening began. Records of earlier openings are invalid from here on.
    pub(crate) opened_at: u64,
    /// The position below which everything was durable at the time of this write.
    pub(crate) durable: u64,
    /// Segments with lower numbers were trimmed.
    pub(crate) first_segment: u64,
    /// The machine's boot when the log was formatted, on a medium that does not survive a reboot.
    /// Never changed: once records may be missing, that remains so.
    pub(crate) boot: Boot,
    /// Damage below this position was repaired.
    pub(crate) repaired: u64,
    /// The newest segment. It is recorded before that segment gets a record; 0 before the first.
    pub(crate) last_segment: u64,
    /// The highest promise that the log has reported as durable.
    pub(crate) promised: Ballot,
    /// A checkpoint replaced the entries below this slot. They need not be the chosen values.
    pub(crate) valid_from: Slot,
    /// Whether an opening found the end of the log lost, and no repair has completed since. Later
    /// records would otherwise hide that the extent of the loss is unknown.
    pub(crate) end_lost: bool,
    /// Whether the file was found cut short, without its watermark. Not stored.
    pub(crate) is_cut_short: bool,
    /// Whether the state of the replica was found to differ from that of a majority.
    pub(crate) diverged: bool,
    /// Not 0 if the replica has given up its votes and kept its data. The storage incarnation that
    /// peers see is `incarnation` plus this number.
    pub(crate) renewals: u32,
    pub(crate) bootstrap_record: Option<Bytes>,
}

/// Why a copy cannot be used.
#[derive(PartialEq, Eq, Debug)]
enum Unreadable {
    Damaged,
    Version(u32),
}

impl Superblock {
    pub(crate) fn identity(&self) -> Identity {
        let Self { node, incarnation, bootstrap_record, .. } = self;
        Identity {
            node: *node,
            incarnation: Incarnation(incarnation.0.wrapping_add(self.renewals.into())),
            bootstrap_record: bootstrap_record.clone(),
        }
    }

    pub(crate) fn geometry(&self) -> Geometry {
        Geometry {
            incarnation: self.incarnation,
            segment_bytes: self.segment_bytes,
            alignment: self.alignment,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let bootstrap_record = self.bootstrap_record.as_deref().unwrap_or_default();
        let mut bytes = vec![0; BOOTSTRAP_RECORD_OFFSET + bootstrap_record.len()];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.generation.to_le_bytes());
        bytes[24..26].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[26] = match self.kind {
            MediumKind::File => 1,
            MediumKind::Emulated => 2,
            MediumKind::Memory => 3,
            MediumKind::Dax => 4,
        };

        bytes[27] = u8::from(self.bootstrap_record.is_some());
        bytes[28..32].copy_from_slice(&(self.alignment as u32).to_le_bytes());
        bytes[32..40].copy_from_slice(&self.incarnation.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.segment_bytes.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.durable.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.opened_at.to_le_bytes());
        bytes[64..72].copy_from_slice(&self.first_segment.to_le_bytes());
        bytes[72..76].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[76..80].copy_from_slice(&(bootstrap_record.len() as u32).to_le_bytes());
        bytes[80..96].copy_from_slice(&self.boot.0.to_le_bytes());
        bytes[96..104].copy_from_slice(&self.repaired.to_le_bytes());
        bytes[104..112].copy_from_slice(&self.last_segment.to_le_bytes());
        bytes[112..120].copy_from_slice(&self.promised.pack().to_le_bytes());
        bytes[120..128].copy_from_slice(&self.valid_from.0.to_le_bytes());
        bytes[128..132].copy_from_slice(&self.renewals.to_le_bytes());
        bytes[132] = u8::from(self.end_lost);
        bytes[133] = u8::from(self.diverged);
        bytes[BOOTSTRAP_RECORD_OFFSET..].copy_from_slice(bootstrap_record);
        let checksum = crc32c(&bytes[16..]);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        if bytes.len() < BOOTSTRAP_RECORD_OFFSET || bytes[0..8] != MAGIC {
            return Err(Unreadable::Damaged);
        }

        let bootstrap_record_bytes = u32_at(bytes, 76) as usize;
        let used = bytes.get(
            16..BOOTSTRAP_RECORD_OFFSET + bootstrap_record_bytes.min(BOOTSTRAP_RECORD_BYTES_MAX),
        );
        let whole = used.is_some_and(|used| crc32c(used) == u32_at(bytes, 12));
        let version = u32_at(bytes, 8);

        // All versions have the magic number, the version and the checksum at the same offsets. A
        // later version may have its length elsewhere, so that the checksum fails here: a version
        // number in a plausible range is reported even then.
        if version != FORMAT_VERSION && (whole || version.abs_diff(FORMAT_VERSION) < 1000) {
            return Err(Unreadable::Version(version));
        }

        if !whole {
            return Err(Unreadable::Damaged);
        }

        let kind = match bytes[26] {
            1 => MediumKind::File,
            2 => MediumKind::Emulated,
            3 => MediumKind::Memory,
            4 => MediumKind::Dax,
            _ => return Err(Unreadable::Damaged),
        };

        let boot = Boot(u128::from(u64_at(bytes, 88)) << 64 | u128::from(u64_at(bytes, 80)));
        let bootstrap_record = &bytes[BOOTSTRAP_RECORD_OFFSET
            ..BOOTSTRAP_RECORD_OFFSET + bootstrap_record_bytes.min(BOOTSTRAP_RECORD_BYTES_MAX)];
        let superblock = Self {
            generation: u64_at(bytes, 16),
            node: NodeId(u16::from_le_bytes([bytes[24], bytes[25]])),
            kind,
            alignment: u64::from(u32_at(bytes, 28)),
            segment_bytes: u64_at(bytes, 40),
            incarnation: Incarnation(u64_at(bytes, 32)),
            epoch: u32_at(bytes, 72),
            opened_at: u64_at(bytes, 56),
            durable: u64_at(bytes, 48),
            first_segment: u64_at(bytes, 64),
            boot,
            repaired: u64_at(bytes, 96),
            last_segment: u64_at(bytes, 104),
            promised: Ballot::unpack(u64_at(bytes, 112)),
            valid_from: Slot(u64_at(bytes, 120)),
            renewals: u32_at(bytes, 128),
            end_lost: bytes[132] == 1,
            is_cut_short: false,
            diverged: bytes[133] == 1,
            bootstrap_record: (bytes[27] == 1).then(|| Bytes::copy_from_slice(bootstrap_record)),
        };

        if superblock.is_plausible() { Ok(superblock) } else { Err(Unreadable::Damaged) }
    }

    /// Whether the values are in range, so that computations with them do not overflow.
    fn is_plausible(&self) -> bool {
        let Self { alignment, segment_bytes, .. } = *self;
        (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment_bytes)
            && alignment.is_power_of_two()
            && (WORD_BYTES..=SEGMENT_BYTES_MIN / 2).contains(&alignment)
            && segment_bytes.is_multiple_of(alignment)
            && (1..STATED_MAX / segment_bytes).contains(&self.first_segment)
            && self.last_segment < STATED_MAX / segment_bytes
            && self.valid_from.0 < STATED_MAX
            && self.durable < STATED_MAX
            && self.opened_at < STATED_MAX
    }
}

/// The durable end of the log, written after each sync and before its records are acknowledged.
///
/// The watermark itself is not synced, which would double the cost of a batch. It is exact after a
/// crash of the process. After a power failure it is as old as the kernel's write-back of its page,
/// or torn and ignored. It never names a position that was not durable.
#[derive(Debug)]
pub(crate) struct Watermark {
    area: Arc<dyn Area>,
    geometry: Geometry,
}

impl Watermark {
    pub(crate) fn write(&self, durable: u64) -> io::Result<()> {
        let mut bytes = [0; WATERMARK_BYTES];
        bytes[..8].copy_from_slice(&durable.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.geometry.checksum(durable, &[]).to_le_bytes());
        self.area.write(WATERMARK_OFFSET, &bytes)
    }

    /// The position; 0 if it is missing or invalid.
    fn read(&self) -> io::Result<u64> {
        let mut bytes = [0; WATERMARK_BYTES];
        if self.area.bytes() >= AREA_BYTES {
            match self.area.read(WATERMARK_OFFSET, &mut bytes) {
                Err(error) if is_lost(&error) => return Ok(0),
                read => read?,
            }
        }
        let durable = u64_at(&bytes, 0);
        let is_valid = u32_at(&bytes, 8) == self.geometry.checksum(durable, &[]);
        Ok(if is_valid && durable < STATED_MAX { durable } else { 0 })
    }
}

/// The superblock and its area.
#[derive(Debug)]
pub(crate) struct SuperblockStore {
    area: Arc<dyn Area>,
    /// The index of a valid copy. The other copy may be damaged.
    whole_copy: u64,
    /// Whether one of the copies was invalid when they were read.
    pub(crate) found_invalid_copy: bool,
    pub(crate) current: Superblock,
}

impl SuperblockStore {
    /// Writes the first superblock of a log. The area gets its name after the write.
    pub(crate) fn create(medium: &dyn Medium, superblock: Superblock) -> io::Result<Self> {
        let area = medium.create(NAME_UNFINISHED, AREA_BYTES)?;
        let mut store =
            Self { area, whole_copy: 1, found_invalid_copy: false, current: superblock };
        store.write()?;
        medium.rename(NAME_UNFINISHED, NAME)?;
        Ok(store)
    }

    /// Reads the superblock. The newer valid copy is current.
    pub(crate) fn open(medium: &dyn Medium) -> Result<Self, OpenError> {
        let path = medium.path(NAME);
        let io_error = |source| OpenError::Io { action: "read", path: path.clone(), source };
        let area = medium.open(NAME).map_err(io_error)?;
        let mut newest: Option<(u64, Superblock)> = None;
        let mut version = None;
        let mut valid_copies = 0;
        for copy in 0..COPIES {
            let start = copy * COPY_BYTES as u64;
            let length = area.bytes().saturating_sub(start).min(COPY_BYTES as u64);
            if length == 0 {
                continue;
            }
            let mut bytes = vec![0; length as usize];
            match area.read(start, &mut bytes) {
                // Use the other copy. The range of the second one includes the watermark's page, so
                // it is also given up if only that page is unreadable.
                Err(error) if is_lost(&error) => bytes.fill(0),
                read => read.map_err(io_error)?,
            }
            match Superblock::decode(&bytes) {
                Ok(found) => {
                    valid_copies += 1;
                    if newest.as_ref().is_none_or(|(_, n)| n.generation < found.generation) {
                        newest = Some((copy, found));
                    }
                }
                Err(Unreadable::Damaged) => {}
                Err(Unreadable::Version(found)) => version = Some(found),
            }
        }

        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        match (newest, version) {
            (Some((whole_copy, current)), _) => {
                let found_invalid_copy = valid_copies < COPIES;
                let mut store = Self { area, whole_copy, found_invalid_copy, current };
                let durable = store.watermark().read().map_err(io_error)?;
                store.current.durable = store.current.durable.max(durable);
                // No crash shortens the file, and only the watermark vouches for the last batches.
                store.current.is_cut_short = store.area.bytes() < AREA_BYTES;
                store.current.end_lost |= store.current.is_cut_short;
                Ok(store)
            }
            (None, Some(found)) => {
                Err(OpenError::UnknownVersion { directory, found, readable: FORMAT_VERSION })
            }
            (None, None) => Err(OpenError::SuperblockDamaged {
                path: path.clone(),
                what: "both copies of the superblock are damaged",
            }),
        }
    }

    /// Persists what was read. A crashed process may have left it visible but not durable, and
    /// recovery removes files and overwrites the other copy because of it.
    /// A file that was cut short is replaced, so that it has two copies again.
    pub(crate) fn make_durable(self, medium: &dyn Medium) -> io::Result<Self> {
        if self.area.bytes() < AREA_BYTES {
            return Self::create(medium, self.current);
        }
        self.area.adopt(0, AREA_BYTES)?;
        Ok(self)
    }

    pub(crate) fn watermark(&self) -> Watermark {
        Watermark { area: Arc::clone(&self.area), geometry: self.current.geometry() }
    }

    /// Writes and persists `current`: one copy after the other, the valid one last.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        // Saturation is only possible with a forged generation, and then the first copy is used.
        self.current.generation = self.current.generation.saturating_add(1);
        let bytes = self.current.encode();
        let last = self.whole_copy;
        for copy in [COPIES - 1 - last, last] {
            let start = copy * COPY_BYTES as u64;
            self.area.write(start, &bytes)?;
            self.area.persist(start, bytes.len() as u64)?;
            // If the other copy fails, the next write must begin with it.
            self.whole_copy = copy;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::medium::MappedMedium;

    fn superblock() -> Superblock {
        Superblock {
            generation: 4,
            node: NodeId(3),
            kind: MediumKind::Memory,
            alignment: 8,
            segment_bytes: 1 << 20,
            incarnation: Incarnation(0x1234_5678_9abc_def0),
            epoch: 7,
            opened_at: 5_000_000,
            durable: 6_000_000,
            first_segment: 4,
            boot: Boot(0x0123_4567_89ab_cdef_0fed_cba9_8765_4321),
            repaired: 4_500_000,
            last_segment: 5,
            promised: Ballot { round: 9, node: NodeId(2) },
            valid_from: Slot(77),
            end_lost: true,
            is_cut_short: false,
            diverged: true,
            renewals: 2,
            bootstrap_record: Some(Bytes::from_static(b"bootstrapped by three")),
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let whole = superblock().encode();
        assert_eq!(Superblock::decode(&whole), Ok(superblock()));
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Superblock::decode(&bytes).is_err(), "bit {bit}");
        }
        for length in 0..whole.len() {
            assert!(Superblock::decode(&whole[..length]).is_err(), "length {length}");
        }
    }

    #[test]
    fn implausible_fields_with_a_valid_checksum_are_rejected() {
        let forgeries: [fn(&mut Superblock); 9] = [
            |superblock| superblock.alignment = 0,
            |superblock| superblock.alignment = 24,
            |superblock| superblock.alignment = 1 << 20,
            |superblock| superblock.segment_bytes = 0,
            |superblock| superblock.segment_bytes = 5 << 40,
            |superblock| superblock.first_segment = 0,
            |superblock| superblock.first_segment = 1 << 44,
            |superblock| superblock.durable = u64::MAX,
            |superblock| superblock.opened_at = u64::MAX,
        ];

        for (index, forge) in forgeries.iter().enumerate() {
            let mut superblock = superblock();
            forge(&mut superblock);
            assert_eq!(
                Superblock::decode(&superblock.encode()),
                Err(Unreadable::Damaged),
                "{index}"
            );
        }
    }

    #[test]
    fn one_damaged_copy_is_tolerated_and_two_are_not() {
        let medium = MappedMedium::memory();
        let mut store = SuperblockStore::create(&medium, superblock()).unwrap();
        store.current.durable += 1;
        store.write().unwrap();
        let expected = store.current.clone();
        let area = medium.open(NAME).unwrap();
        for copy in 0..COPIES {
            let mut saved = [0; 8];
            area.read(copy * COPY_BYTES as u64 + 48, &mut saved).unwrap();
            area.write(copy * COPY_BYTES as u64 + 48, &[0xff; 8]).unwrap();
            assert_eq!(SuperblockStore::open(&medium).unwrap().current, expected);
            area.write(copy * COPY_BYTES as u64 + 48, &saved).unwrap();
        }

        area.write(48, &[0xff; 8]).unwrap();
        area.write(COPY_BYTES as u64 + 48, &[0xff; 8]).unwrap();
        let error = SuperblockStore::open(&medium).unwrap_err();
        assert!(matches!(error, OpenError::SuperblockDamaged { .. }), "{error}");
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let medium = MappedMedium::memory();
        let _store = SuperblockStore::create(&medium, superblock()).unwrap();
        let area = medium.open(NAME).unwrap();
        for copy in 0..COPIES {
            let mut word = [0; 8];
            area.read(copy * COPY_BYTES as u64 + 8, &mut word).unwrap();
            word[0] = 9;
            area.write(copy * COPY_BYTES as u64 + 8, &word).unwrap();
        }
        let error = SuperblockStore::open(&medium).unwrap_err();
        assert!(matches!(error, OpenError::UnknownVersion { found: 9, .. }), "{error}");
    }

    #[test]
    fn superblocks_have_the_recorded_format() {
        let kinds = [MediumKind::File, MediumKind::Emulated, MediumKind::Memory, MediumKind::Dax];
        let encodings = kinds.map(|kind| {
            let end_lost = kind == MediumKind::File;
            let diverged = kind == MediumKind::Emulated;
            let sample = Superblock { generation: 11, kind, end_lost, diverged, ..superblock() };
            let bytes = sample.encode();
            assert_eq!(Superblock::decode(&bytes), Ok(sample));
            bytes
        });
        quorate_support_checks::assert_recorded("log-superblocks.hex", encodings);
    }
}
