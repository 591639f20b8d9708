//! The superblock stores the log's identity and geometry, and evidence of what the log contained.
//!
//! Each record proves that the records before it were durable, but if the end of the log is lost,
//! so is that evidence. The superblock therefore keeps its own copy of the promised ballot and the
//! newest segment's number, and its [`Watermark`] records how far the log is durable.
//!
//! The superblock is the only part of a log that is overwritten in place, so its area holds two
//! copies of [`COPY_BYTES`] each. An update writes and persists one copy and then the other, so at
//! least one is always valid. We overwrite the known good copy last, because an earlier crash may
//! have left the other one torn.

use crate::api::{Diverged, Identity, StorageBackend};
use crate::boot::Boot;
use crate::error::OpenError;
use crate::format::{
    FORMAT_NEWEST, FORMAT_OLDEST, Geometry, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, STATED_MAX,
    WORD_BYTES, u32_at, u64_at,
};
use crate::medium::{Area, Medium, read_around_errors};
use crate::shutdowns::UnsafeShutdowns;
use crate::watermark::{self, Watermark};
use bytes::Bytes;
use quorate_consensus::{Ballot, Incarnation, NodeId, Slot, checksum};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The area's name.
pub(crate) const NAME: &str = crate::api::SUPERBLOCK_NAME;
/// The area's name during creation. Ignored after a crash.
pub(crate) const NAME_UNFINISHED: &str = "superblock.new";
/// The size of one copy.
const COPY_BYTES: usize = 32 << 10;
const COPIES: u64 = 2;
/// Offset of the bootstrap record in a copy.
const BOOTSTRAP_RECORD_OFFSET: usize = 160;
/// Offset of the checksum, which covers the fields before it and the bootstrap record.
const CHECKSUM_OFFSET: usize = 152;
/// The size of the area.
const AREA_BYTES: u64 = COPY_BYTES as u64 * COPIES;
/// The largest bootstrap record.
pub(crate) const BOOTSTRAP_RECORD_BYTES_MAX: usize =
    watermark::OFFSETS[0] - BOOTSTRAP_RECORD_OFFSET;

const MAGIC: [u8; 8] = *b"QUORLOG\0";

/// The contents of the superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Superblock {
    /// The log's format. All readable formats have the same fields.
    pub(crate) format: u32,
    /// Incremented by each write. The copy with the higher generation is current.
    pub(crate) generation: u64,
    pub(crate) node: NodeId,
    pub(crate) kind: StorageBackend,
    pub(crate) alignment: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) incarnation: Incarnation,
    /// How many times the log has been opened.
    pub(crate) epoch: u32,
    /// Where the log ended when it was last opened. From this position on, records from earlier
    /// openings are invalid.
    pub(crate) opened_at: u64,
    /// The position below which everything was durable at the time of this write.
    pub(crate) durable: u64,
    /// Segments with lower numbers were trimmed.
    pub(crate) first_segment: u64,
    /// The boot ID at the time the log was formatted, if the medium does not survive reboots. It is
    /// never updated, because once records may be missing, that stays true.
    pub(crate) boot: Boot,
    /// Corruption below this position has been repaired.
    pub(crate) repaired: u64,
    /// The newest segment. It is recorded before that segment gets a record; 0 before the first.
    pub(crate) last_segment: u64,
    /// The highest promise that the log has reported as durable.
    pub(crate) promised: Ballot,
    /// A checkpoint has replaced the entries below this slot, so they may differ from the chosen
    /// values.
    pub(crate) valid_from: Slot,
    /// Whether recovery found the end of the log lost, and no repair has completed since. Without
    /// this flag, later records would hide that we don't know how much was lost.
    pub(crate) end_lost: bool,
    /// Whether this recovery found no valid watermark, in which case `durable` is an upper bound.
    /// Only used for messages, and not stored.
    pub(crate) watermark_lost: bool,
    /// The device's counter at the last opening, on persistent memory that has one.
    pub(crate) unsafe_shutdowns: Option<UnsafeShutdowns>,
    /// Whether the replica's state was found to have diverged.
    pub(crate) diverged: Option<Diverged>,
    /// Not 0 if the replica has given up its votes and kept its data. The storage incarnation that
    /// peers see is `incarnation` plus this number.
    pub(crate) renewals: u32,
    pub(crate) bootstrap_record: Option<Bytes>,
}

/// Why a copy cannot be used.
#[derive(PartialEq, Eq, Debug)]
enum Unreadable {
    Corrupt,
    Version(u32),
}

impl Superblock {
    /// The format of a new segment. Without a bootstrap record, the log may still switch to an
    /// older format, whose releases must then be able to read the segments that it already has.
    pub(crate) fn segment_format(&self) -> u32 {
        if self.bootstrap_record.is_some() { self.format } else { FORMAT_OLDEST }
    }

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
        bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.generation.to_le_bytes());
        bytes[24..26].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[26] = match self.kind {
            StorageBackend::File => 1,
            StorageBackend::Emulated => 2,
            StorageBackend::Memory => 3,
            StorageBackend::Dax => 4,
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
        bytes[133] = u8::from(self.diverged.is_some());
        // Older releases ignore this byte, and so still see that the state has diverged.
        bytes[135] = u8::from(self.diverged == Some(Diverged::FromLeader));
        if let Some(UnsafeShutdowns { dimms, count }) = self.unsafe_shutdowns {
            bytes[134] = 1;
            bytes[136..144].copy_from_slice(&dimms.to_le_bytes());
            bytes[144..152].copy_from_slice(&count.to_le_bytes());
        }
        bytes[BOOTSTRAP_RECORD_OFFSET..].copy_from_slice(bootstrap_record);
        let checksum = checksum_of(&bytes);
        bytes[CHECKSUM_OFFSET..BOOTSTRAP_RECORD_OFFSET].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        if bytes.len() < BOOTSTRAP_RECORD_OFFSET || bytes[0..8] != MAGIC {
            return Err(Unreadable::Corrupt);
        }

        let bootstrap_record_bytes = u32_at(bytes, 76) as usize;
        let used = bytes.get(
            ..BOOTSTRAP_RECORD_OFFSET + bootstrap_record_bytes.min(BOOTSTRAP_RECORD_BYTES_MAX),
        );
        let whole = used.is_some_and(|used| checksum_of(used) == u64_at(bytes, CHECKSUM_OFFSET));
        let version = u32_at(bytes, 8);

        // All versions have the magic number and the version at the same offsets. Another version's
        // checksum may fail here, so a version number in a plausible range is reported even then.
        let is_readable = (FORMAT_OLDEST..=FORMAT_NEWEST).contains(&version);
        if !is_readable && (whole || version.abs_diff(FORMAT_NEWEST) < 1000) {
            return Err(Unreadable::Version(version));
        }

        if !whole {
            return Err(Unreadable::Corrupt);
        }

        let kind = match bytes[26] {
            1 => StorageBackend::File,
            2 => StorageBackend::Emulated,
            3 => StorageBackend::Memory,
            4 => StorageBackend::Dax,
            _ => return Err(Unreadable::Corrupt),
        };

        let boot = Boot(u128::from(u64_at(bytes, 88)) << 64 | u128::from(u64_at(bytes, 80)));
        let bootstrap_record = &bytes[BOOTSTRAP_RECORD_OFFSET
            ..BOOTSTRAP_RECORD_OFFSET + bootstrap_record_bytes.min(BOOTSTRAP_RECORD_BYTES_MAX)];
        let superblock = Self {
            format: version,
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
            watermark_lost: false,
            unsafe_shutdowns: (bytes[134] == 1)
                .then(|| UnsafeShutdowns { dimms: u64_at(bytes, 136), count: u64_at(bytes, 144) }),
            diverged: match (bytes[133], bytes[135]) {
                (1, 1) => Some(Diverged::FromLeader),
                (1, _) => Some(Diverged::FromMajority),
                _ => None,
            },
            bootstrap_record: (bytes[27] == 1).then(|| Bytes::copy_from_slice(bootstrap_record)),
        };

        if superblock.is_plausible() { Ok(superblock) } else { Err(Unreadable::Corrupt) }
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

    /// Raises `durable` to the watermark. An unknown watermark could have had any value, so we
    /// assume the worst: that the newest segment was full of acknowledged records.
    fn apply_watermark(&mut self, watermark: Option<u64>) {
        let upper_bound = self.geometry().position(self.last_segment + 1, 0);
        self.durable = self.durable.max(watermark.unwrap_or(upper_bound));
        self.watermark_lost = watermark.is_none();
    }

    /// Switches to a new storage incarnation, unless the device's counter rules out an unsafe
    /// shutdown since the log was last opened. Returns whether it switched.
    ///
    /// An unsafe shutdown can lose promises as well as entries, and no repair can bring a promise
    /// back, so the log counts as rolled back (rule A11). The new incarnation is derived from the
    /// old state, so that read-only tools see the same one as the next open will.
    fn apply_unsafe_shutdowns(&mut self, now: Option<UnsafeShutdowns>) -> bool {
        let before = std::mem::replace(&mut self.unsafe_shutdowns, now);
        let has_changed = before.is_some() && before != now;
        if has_changed {
            self.renewals = self.renewals.wrapping_add(checksum::of(&self.encode()) as u32 | 1);
        }
        has_changed
    }
}

/// The checksum of a copy that ends with its bootstrap record.
fn checksum_of(copy: &[u8]) -> u64 {
    checksum::seeded(checksum::of(&copy[..CHECKSUM_OFFSET]), &copy[BOOTSTRAP_RECORD_OFFSET..])
}

/// The unsafe shutdown count, if it matters for this kind of log. It does not for `file`, where a
/// sync also drains the memory controller.
pub(crate) fn unsafe_shutdowns(
    medium: &dyn Medium,
    kind: StorageBackend,
) -> Result<Option<UnsafeShutdowns>, OpenError> {
    if kind != StorageBackend::Dax {
        return Ok(None);
    }
    let action = "read the unsafe shutdown count of the persistent memory under";
    medium.unsafe_shutdowns().map_err(|source| OpenError::Io {
        action,
        path: medium.path(""),
        source,
    })
}

/// The superblock and its area.
#[derive(Debug)]
pub(crate) struct SuperblockStore {
    area: Arc<dyn Area>,
    /// The index of a valid copy. The other copy may be corrupt.
    whole_copy: u64,
    pub(crate) findings: Findings,
    pub(crate) current: Superblock,
}

/// What was wrong with the superblock's file when it was read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Findings {
    /// One of the superblock's copies was invalid. A crash can cause this.
    pub(crate) invalid_copy: bool,
    /// At least one of the watermark's copies was invalid. Only corruption causes this.
    pub(crate) invalid_watermark: bool,
    /// The device's unsafe shutdown count has changed.
    pub(crate) unsafe_shutdown: bool,
    /// The file is truncated or has a bad block, so it cannot be repaired in place.
    needs_new_file: bool,
}

impl SuperblockStore {
    /// Writes the first superblock of a log. The area gets its name after the write.
    pub(crate) fn create(medium: &dyn Medium, superblock: Superblock) -> io::Result<Self> {
        let area = medium.create(NAME_UNFINISHED, AREA_BYTES)?;
        let mut store =
            Self { area, whole_copy: 1, findings: Findings::default(), current: superblock };
        store.reset_watermark()?;
        store.write()?;
        medium.rename(NAME_UNFINISHED, NAME)?;
        Ok(store)
    }

    /// Reads the superblock. The newer valid copy is current.
    pub(crate) fn open(medium: &dyn Medium) -> Result<Self, OpenError> {
        let path = medium.path(NAME);
        let io_error = |source| OpenError::Io { action: "read", path: path.clone(), source };
        let area = medium.open(NAME).map_err(io_error)?;
        let mut file = vec![0; AREA_BYTES as usize];
        let unreadable = read_around_errors(area.as_ref(), &mut file).map_err(io_error)?;

        let mut newest: Option<(u64, Superblock)> = None;
        let mut version = None;
        let mut valid_copies = 0;
        for (copy, bytes) in (0..).zip(file.chunks(COPY_BYTES)) {
            match Superblock::decode(bytes) {
                Ok(found) => {
                    valid_copies += 1;
                    if newest.as_ref().is_none_or(|(_, n)| n.generation < found.generation) {
                        newest = Some((copy, found));
                    }
                }
                Err(Unreadable::Corrupt) => {}
                Err(Unreadable::Version(found)) => version = Some(found),
            }
        }

        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        match (newest, version) {
            (Some((whole_copy, mut current)), _) => {
                let watermark = Watermark::new(Arc::clone(&area), current.geometry());
                let watermarks = watermark.decode(&file, current.durable);
                current.apply_watermark(watermarks.into_iter().flatten().max());
                let shutdowns = unsafe_shutdowns(medium, current.kind)?;
                let findings = Findings {
                    invalid_copy: valid_copies < COPIES,
                    invalid_watermark: watermarks.contains(&None),
                    unsafe_shutdown: current.apply_unsafe_shutdowns(shutdowns),
                    needs_new_file: area.bytes() < AREA_BYTES || !unreadable.is_empty(),
                };
                Ok(Self { area, whole_copy, findings, current })
            }
            (None, Some(found)) if found < FORMAT_OLDEST => {
                Err(OpenError::ObsoleteVersion { directory, found })
            }
            (None, Some(found)) => {
                Err(OpenError::UnknownVersion { directory, found, readable: FORMAT_NEWEST })
            }
            (None, None) => Err(OpenError::SuperblockCorrupt {
                path: path.clone(),
                what: "both copies of the superblock are corrupt",
            }),
        }
    }

    /// Persists the superblock that we read. A crashed process may have left it visible but not
    /// durable, and recovery is about to remove files and overwrite the other copy based on it.
    /// This also repairs the file, so that it has two copies of everything again.
    pub(crate) fn make_durable(self, medium: &dyn Medium) -> io::Result<Self> {
        let Findings { invalid_watermark, needs_new_file, unsafe_shutdown, .. } = self.findings;
        let path = medium.path(NAME);
        if invalid_watermark || needs_new_file {
            tracing::warn!(?path, "the superblock file is corrupt; rewriting it. Check the disk");
        }
        if unsafe_shutdown {
            tracing::error!(
                ?path,
                "the unsafe shutdown count of the persistent memory has changed or is no longer \
                 available, so flushed writes may be lost; this replica keeps its data, but cannot \
                 vote until you re-add it under the same ID"
            );
        }

        if needs_new_file {
            return Self::create(medium, self.current);
        }
        self.area.adopt(0, AREA_BYTES)?;
        if invalid_watermark {
            self.reset_watermark()?;
        }
        Ok(self)
    }

    pub(crate) fn watermark(&self) -> Watermark {
        Watermark::new(Arc::clone(&self.area), self.current.geometry())
    }

    /// Writes and persists a valid watermark, so that no later crash can leave an invalid one.
    fn reset_watermark(&self) -> io::Result<()> {
        self.watermark().write(self.current.durable)?;
        let first = watermark::OFFSETS[0] as u64;
        self.area.persist(first, AREA_BYTES - first)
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
            format: 5,
            generation: 4,
            node: NodeId(3),
            kind: StorageBackend::Memory,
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
            watermark_lost: false,
            unsafe_shutdowns: Some(UnsafeShutdowns { dimms: 12, count: 13 }),
            diverged: Some(Diverged::FromMajority),
            renewals: 2,
            bootstrap_record: Some(Bytes::from_static(b"bootstrapped by three")),
        }
    }

    /// A release from before the second flag must not serve such a state either.
    #[test]
    fn yielding_also_sets_the_diverged_flag() {
        let sample = Superblock { diverged: Some(Diverged::FromLeader), ..superblock() };
        let bytes = sample.encode();
        assert_eq!(bytes[133], 1);
        assert_eq!(Superblock::decode(&bytes), Ok(sample));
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
                Err(Unreadable::Corrupt),
                "{index}"
            );
        }
    }

    #[test]
    fn one_corrupt_copy_is_tolerated_and_two_are_not() {
        let medium = MappedMedium::memory();
        let superblock = Superblock { unsafe_shutdowns: None, ..superblock() };
        let mut store = SuperblockStore::create(&medium, superblock).unwrap();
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
        assert!(matches!(error, OpenError::SuperblockCorrupt { .. }), "{error}");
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
        let kinds = [
            StorageBackend::File,
            StorageBackend::Emulated,
            StorageBackend::Memory,
            StorageBackend::Dax,
        ];
        let encodings = kinds.map(|kind| {
            let end_lost = kind == StorageBackend::File;
            let diverged = (kind == StorageBackend::Emulated).then_some(Diverged::FromMajority);
            let sample = Superblock { generation: 11, kind, end_lost, diverged, ..superblock() };
            let bytes = sample.encode();
            assert_eq!(Superblock::decode(&bytes), Ok(sample));
            bytes
        });
        quorate_support::assert_recorded("log-superblocks.hex", encodings);
    }
}
