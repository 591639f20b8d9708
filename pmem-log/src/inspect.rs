//! Inspection of a log that no replica has open. The log is not changed.

use crate::api::{Damage, End, Identity, MediumKind};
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
    /// The number of the opening that wrote the record.
    pub epoch: u32,
}

/// A summary of a whole log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The owner of the log.
    pub identity: Identity,
    /// The medium in the superblock.
    pub medium: MediumKind,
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
    /// The position behind the last valid record: segment number × segment size + offset.
    pub ends_at: u64,
    /// The position below which everything was durable, according to the superblock.
    pub durable: u64,
    /// The state of the log's end.
    pub end: End,
    /// Damaged ranges that had been durable, including those that a later record repaired.
    pub damaged: Vec<Damage>,
    /// Whether one of the superblock's two copies is invalid. This is not among `damaged`, since a
    /// crash during a write has the same result. The next opening writes both copies again.
    pub superblock_copy_invalid: bool,
    /// Whether a copy of the watermark is corrupt. The next opening rewrites it. If both copies
    /// are, the end of the log is unknown, and `damaged` reports that.
    pub watermark_copy_invalid: bool,
    /// Whether the unsafe shutdown count of the persistent memory has changed since the last
    /// opening. Flushed writes may be lost, so `identity` has a new storage incarnation.
    pub unsafe_shutdown: bool,
    /// Whether the machine was restarted since the log was formatted, on a medium that does not
    /// survive that. Records may be missing at the end, without a trace.
    pub lost_by_reboot: bool,
}

impl Report {
    /// Whether no durable data is known to be missing. A loss by a reboot leaves no trace in the
    /// log, so check [`Report::lost_by_reboot`] as well.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.damaged.iter().all(|damage| !damage.missing)
    }
}

/// Reads a whole log, verifies every checksum, and summarizes it.
///
/// # Errors
/// If the directory is not a log, cannot be read, or is in use by a replica.
pub fn verify(directory: &Path) -> Result<Report, OpenError> {
    inspect(directory, &mut |_| {})
}

/// As [`verify`], and calls `each` for every valid record in log order.
///
/// # Errors
/// As [`verify`].
pub fn inspect(
    directory: &Path,
    each: &mut dyn FnMut(&RecordSummary),
) -> Result<Report, OpenError> {
    inspect_on(&open_read_only(directory)?, &mut |record, _| each(record))
}

/// As [`inspect`], and also passes each record's value.
///
/// # Errors
/// As [`inspect`].
pub fn export(
    directory: &Path,
    each: &mut dyn FnMut(&RecordSummary, &[u8]),
) -> Result<Report, OpenError> {
    inspect_on(&open_read_only(directory)?, each)
}

/// As [`export`], on any medium. The medium is not changed.
///
/// # Errors
/// As [`export`].
pub fn inspect_on(
    medium: &Arc<dyn Medium>,
    each: &mut dyn FnMut(&RecordSummary, &[u8]),
) -> Result<Report, OpenError> {
    Ok(Reading::new(medium, each)?.report)
}

/// The changes that recovery would make to a log. It removes only what was trimmed, or is not known
/// to have been durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Truncation {
    /// The current contents of the log.
    pub report: Report,
    /// Files that would be removed, and why.
    pub removed: Vec<(PathBuf, &'static str)>,
    /// The torn tail, if there is one.
    pub cut: Option<Cut>,
}

/// A torn tail.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The file.
    pub file: PathBuf,
    /// Offset of its first byte. Nothing from there on is known to have been durable.
    pub from: u64,
    /// Offset of its end, as far as writes are visible.
    pub to: u64,
    /// Offset from which recovery writes zeros: `from`, rounded up to the medium's alignment. The
    /// bytes before it remain, but are never read.
    pub zeros_from: u64,
    /// Records with a valid header. Their batch is incomplete.
    pub records: Vec<RecordSummary>,
}

/// Returns the changes that opening the log in `directory` would make. Makes none.
///
/// # Errors
/// As [`verify`].
pub fn truncation(directory: &Path) -> Result<Truncation, OpenError> {
    let medium = open_read_only(directory)?;
    let Reading { report, tail, geometry, segments, retired } =
        Reading::new(&medium, &mut |_, _| {})?;
    let trimmed = "it was trimmed: the superblock has a higher first segment";
    let mut removed: Vec<_> = retired.iter().map(|name| (medium.path(name), trimmed)).collect();

    let mut left = segments.as_slice();
    while let Some((last, before)) = left.split_last()
        && is_empty_segment(geometry, &tail, last)
    {
        let file = file_of(&medium, last.number);
        removed.push((file, "it contains no durable record, or it is short and empty"));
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
            // This names the cause if the directory has other parts of a log.
            check_unused(medium, &names)?;
            let found = names.first().map_or("no superblock", String::as_str).to_owned();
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
            Event::Damage(gap) if gap.lost == Lost::Nothing => {
                report.damaged.push(harmless_damage(medium, &geometry, &gap));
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
        // Damage below the newest checkpoint still counts until the next start gives up those
        // entries: peers catch up from them, and the older checkpoint needs them.
        let replaced = checkpoints.log_from().max(superblock.valid_from).previous();
        report.damaged.extend(gather.finish(covered.min(replaced)).damaged);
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
            damaged: Vec::new(),
            superblock_copy_invalid: store.findings.invalid_copy,
            watermark_copy_invalid: store.findings.invalid_watermark,
            unsafe_shutdown: store.findings.unsafe_shutdown,

            // Without a boot ID, assume a restart.
            lost_by_reboot: superblock.kind == MediumKind::Emulated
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

/// The report of a damaged segment header, whose contents are known from other places.
fn harmless_damage(medium: &Arc<dyn Medium>, geometry: &Geometry, gap: &Gap) -> Damage {
    Damage {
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
