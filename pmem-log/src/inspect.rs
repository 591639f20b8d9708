//! Inspects a log offline, while no replica has it open. Nothing here modifies the log.

use crate::api::{Corruption, End, Identity, StorageBackend};
use crate::boot::Boot;
use crate::checkpoint::CheckpointStore;
use crate::error::OpenError;
use crate::format::{Geometry, Header, Kind, WORD_BYTES};
use crate::medium::{Medium, open_read_only, read_padded};
use crate::recovery::{Gather, check_unused, is_empty_segment, list};
use crate::scan::{Event, Gap, Lost, Present, Tail, scan};
use crate::segments::segment_name;
use crate::superblock::{self, SuperblockStore};
use quorate_consensus::{Ballot, Slot, ValueKind};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A record and its location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordSummary {
    /// The segment's number.
    pub segment: u64,
    /// Offset in the segment.
    pub offset: u64,
    /// The kind of value; `None` for a promise.
    pub value_kind: Option<ValueKind>,
    /// The entry's slot. For a promise, the highest slot appended before it.
    pub slot: Slot,
    /// The entry's ballot, or the promised ballot.
    pub ballot: Ballot,
    /// The highest slot known to be chosen when the record was staged.
    pub commit_slot: Slot,
    /// The highest ballot promised or accepted, including this record.
    pub promised: Ballot,
    /// The position below which everything was durable before the record's batch was written.
    pub durable: u64,
    /// The size of the value.
    pub payload_bytes: usize,
    /// The checksum of the value.
    pub value_checksum: u64,
    /// How many times the log had been opened when the record was written.
    pub epoch: u32,
}

/// A summary of a whole log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The owner of the log.
    pub identity: Identity,
    /// The storage backend, according to the superblock.
    pub medium: StorageBackend,
    /// Segment size in bytes.
    pub segment_bytes: u64,
    /// The number of times the log was opened.
    pub openings: u32,
    /// The number of segments.
    pub segments: u64,
    /// The number of valid records, including promises.
    pub records: u64,
    /// The number of valid entries. A slot that was written twice counts twice.
    pub entries: u64,
    /// The total size of their values.
    pub payload_bytes: u64,
    /// The highest ballot promised or accepted in the valid records. If records are lost, recovery
    /// may find a higher one in the superblock.
    pub promised: Ballot,
    /// The highest slot known to be chosen.
    pub commit_slot: Slot,
    /// The lowest and the highest slot with an entry.
    pub slots: Option<(Slot, Slot)>,
    /// The position after the last valid record: segment number × segment size + offset.
    pub ends_at: u64,
    /// The position below which everything was durable, according to the superblock.
    pub durable: u64,
    /// How the log ends.
    pub end: End,
    /// Corrupt ranges that were once durable, including those that a later record repaired.
    pub corrupted: Vec<Corruption>,
    /// Whether one of the superblock's two copies is invalid. This is not listed in `corrupted`,
    /// because a crash during a write has the same effect. Both copies are rewritten on the next
    /// open.
    pub superblock_copy_invalid: bool,
    /// Whether a copy of the watermark is corrupt. It is rewritten on the next open. If both copies
    /// are corrupt, the end of the log is unknown, and `corrupted` reports that.
    pub watermark_copy_invalid: bool,
    /// Whether the persistent memory's unsafe shutdown count has changed since the log was last
    /// opened. If so, flushed writes may be lost, and `identity` has a new storage incarnation.
    pub unsafe_shutdown: bool,
    /// Whether the machine has rebooted since the log was formatted, and the storage backend does
    /// not survive reboots. Records may then be missing from the end, with nothing to show it.
    pub lost_by_reboot: bool,
}

impl Report {
    /// Whether no durable data is known to be missing. Data lost in a reboot leaves no trace in the
    /// log, so check [`Report::lost_by_reboot`] as well.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.corrupted.iter().all(|corruption| !corruption.missing)
    }
}

/// Reads a whole log, verifies every checksum, and summarizes it.
///
/// # Errors
/// If the directory is not a log, cannot be read, or is in use by a replica.
pub fn verify(directory: &Path) -> Result<Report, OpenError> {
    inspect(directory, &mut |_| {})
}

/// Like [`verify`], but also calls `each` for every valid record, in log order.
///
/// # Errors
/// Same as [`verify`].
pub fn inspect(
    directory: &Path,
    each: &mut dyn FnMut(&RecordSummary),
) -> Result<Report, OpenError> {
    inspect_on(&open_read_only(directory)?, &mut |record, _| each(record))
}

/// Like [`inspect`], but also passes each record's value.
///
/// # Errors
/// Same as [`inspect`].
pub fn export(
    directory: &Path,
    each: &mut dyn FnMut(&RecordSummary, &[u8]),
) -> Result<Report, OpenError> {
    inspect_on(&open_read_only(directory)?, each)
}

/// Like [`export`], but works on any medium. The medium is not modified.
///
/// # Errors
/// Same as [`export`].
pub fn inspect_on(
    medium: &Arc<dyn Medium>,
    each: &mut dyn FnMut(&RecordSummary, &[u8]),
) -> Result<Report, OpenError> {
    Ok(Reading::new(medium, each)?.report)
}

/// The changes that recovery would make to a log. Recovery only removes data that was already
/// trimmed, or that is not known to have been durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Truncation {
    /// The current contents of the log.
    pub report: Report,
    /// Files that would be removed, and why.
    pub removed: Vec<(PathBuf, &'static str)>,
    /// The torn tail, if there is one.
    pub cut: Option<Cut>,
}

/// A torn tail: a write at the end of the log that never completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The file.
    pub file: PathBuf,
    /// Offset of its first byte. Nothing from there on is known to have been durable.
    pub from: u64,
    /// The offset where the visible writes end.
    pub to: u64,
    /// Offset from which recovery writes zeros: `from`, rounded up to the medium's alignment. The
    /// bytes before it remain, but are never read.
    pub zeros_from: u64,
    /// The records in the tail that have a valid header. Their batch is incomplete.
    pub records: Vec<RecordSummary>,
}

/// Reports what opening the log in `directory` would change, without changing anything.
///
/// # Errors
/// Same as [`verify`].
pub fn truncation(directory: &Path) -> Result<Truncation, OpenError> {
    let medium = open_read_only(directory)?;
    let Reading { report, tail, geometry, segments, retired } =
        Reading::new(&medium, &mut |_, _| {})?;
    let trimmed = "it is left over from an earlier trim of the log";
    let mut removed: Vec<_> = retired.iter().map(|name| (medium.path(name), trimmed)).collect();

    let mut left = segments.as_slice();
    while let Some((last, before)) = left.split_last()
        && is_empty_segment(geometry, &tail, last)
    {
        let file = file_of(&medium, last.number);
        removed.push((file, "it contains no durable records"));
        left = before;
    }

    let torn_in = if tail.torn.0 < tail.torn.1 { left.last() } else { None };
    let cut = torn_in.map(|segment| {
        let start = geometry.position(segment.number, 0);
        let from = tail.torn.0 - start;
        let to = (tail.torn.1 - start).min(segment.area.bytes());
        let records = headers_between(segment, &geometry, from, to).map_err(|source| {
            let path = file_of(&medium, segment.number);
            OpenError::Io { action: "read", path, source }
        })?;
        let file = file_of(&medium, segment.number);
        Ok(Cut { file, from, to, zeros_from: geometry.align_up(from), records })
    });

    Ok(Truncation { report, removed, cut: cut.transpose()? })
}

/// The records with a valid header in the range `from..to` of a segment.
fn headers_between(
    segment: &Present,
    geometry: &Geometry,
    from: u64,
    to: u64,
) -> io::Result<Vec<RecordSummary>> {
    let mut bytes = vec![0; to.saturating_sub(from) as usize];
    read_padded(segment.area.as_ref(), from, &mut bytes)?;
    let offsets = (0..bytes.len()).step_by(WORD_BYTES as usize);
    let found = offsets.filter_map(|at| {
        let position = geometry.position(segment.number, from + at as u64);
        let header = Header::decode(&bytes[at..], geometry, position)?;
        Some(summary(geometry, &header, position))
    });
    Ok(found.collect())
}

/// The result of reading a whole log.
struct Reading {
    report: Report,
    tail: Tail,
    geometry: Geometry,
    segments: Vec<Present>,
    /// Names of trimmed segments whose files remain.
    retired: Vec<String>,
}

impl Reading {
    fn new(
        medium: &Arc<dyn Medium>,
        each: &mut dyn FnMut(&RecordSummary, &[u8]),
    ) -> Result<Self, OpenError> {
        let directory = medium.path("");
        let io_error = |source| OpenError::Io { action: "read", path: directory.clone(), source };
        let names = medium.names().map_err(io_error)?;
        if !names.iter().any(|name| name == superblock::NAME) {
            // If the directory contains other parts of a log, this gives a more precise error.
            check_unused(medium, &names)?;
            let found = names.first().cloned().unwrap_or_default();
            return Err(OpenError::NotALog { directory, found });
        }

        let store = SuperblockStore::open(medium.as_ref())?;
        let superblock = &store.current;
        let (segments, retired) = list(medium, superblock, &names)?;
        let geometry = superblock.geometry();
        let mut report = Report::before_reading(&store, segments.len() as u64);
        let mut gather = Gather::new(medium, superblock);
        let tail = scan(geometry, superblock, &segments, &mut |event| match event {
            // No record is lost.
            Event::Corruption(gap) if gap.lost == Lost::Nothing => {
                report.corrupted.push(harmless_corruption(medium, &geometry, &gap));
            }
            Event::Record { header, position, payload } => {
                gather.take(&event);
                each(&report.take(&geometry, header, position), payload);
            }
            event => gather.take(&event),
        });

        let tail = tail.map_err(io_error)?;
        (report.ends_at, report.end) = (tail.end, tail.verdict());
        let checkpoints = CheckpointStore::open_read_only(Arc::clone(medium)).map_err(io_error)?;
        let covered = checkpoints.installed().last().map_or(Slot::ZERO, |newest| newest.id.slot);
        // Corruption below the newest checkpoint still counts until the next start drops those
        // entries, because peers catch up from them and the older checkpoint needs them.
        let replaced = checkpoints.log_from().max(superblock.valid_from).previous();
        report.corrupted.extend(gather.finish(covered.min(replaced)).corrupted);
        Ok(Self { report, tail, geometry, segments, retired })
    }
}

impl Report {
    fn before_reading(store: &SuperblockStore, segments: u64) -> Self {
        let superblock = &store.current;
        Self {
            identity: superblock.identity(),
            medium: superblock.kind,
            segment_bytes: superblock.segment_bytes,
            openings: superblock.epoch,
            segments,
            records: 0,
            entries: 0,
            payload_bytes: 0,
            promised: Ballot::ZERO,
            commit_slot: Slot::ZERO,
            slots: None,
            ends_at: 0,
            durable: superblock.durable,
            end: End::Clean,
            corrupted: Vec::new(),
            superblock_copy_invalid: store.findings.invalid_copy,
            watermark_copy_invalid: store.findings.invalid_watermark,
            unsafe_shutdown: store.findings.unsafe_shutdown,

            // Without a boot ID, assume that the machine has rebooted.
            lost_by_reboot: superblock.kind == StorageBackend::Emulated
                && Boot::current().ok() != Some(superblock.boot),
        }
    }

    /// Adds a valid record.
    fn take(&mut self, geometry: &Geometry, header: &Header, position: u64) -> RecordSummary {
        self.records += 1;
        self.promised = self.promised.max(header.promised);
        self.commit_slot = self.commit_slot.max(header.commit_slot);
        if let Kind::Entry(_) = header.kind {
            let slot = header.slot;
            let (low, high) = self.slots.unwrap_or((slot, slot));
            self.slots = Some((low.min(slot), high.max(slot)));
            self.entries += 1;
            self.payload_bytes += u64::from(header.payload_bytes);
        }
        summary(geometry, header, position)
    }
}

/// Reports a corrupt segment header. It is harmless, because its contents are also stored
/// elsewhere.
fn harmless_corruption(medium: &Arc<dyn Medium>, geometry: &Geometry, gap: &Gap) -> Corruption {
    Corruption {
        file: file_of(medium, geometry.number(gap.from)),
        offset: geometry.offset(gap.from),
        length: gap.to - gap.from,
        slots: None,
        ballot: Ballot::ZERO,
        exact: false,
        missing: false,
        what: gap.what.to_owned(),
    }
}

fn summary(geometry: &Geometry, header: &Header, position: u64) -> RecordSummary {
    RecordSummary {
        segment: geometry.number(position),
        offset: geometry.offset(position),
        value_kind: match header.kind {
            Kind::Promise => None,
            Kind::Entry(kind) => Some(kind),
        },

        slot: header.slot,
        ballot: header.ballot,
        commit_slot: header.commit_slot,
        promised: header.promised,
        durable: header.durable,
        payload_bytes: header.payload_bytes as usize,
        value_checksum: header.value_checksum,
        epoch: header.epoch,
    }
}

fn file_of(medium: &Arc<dyn Medium>, segment: u64) -> PathBuf {
    medium.path(&segment_name(segment))
}
