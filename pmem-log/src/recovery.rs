//! Opens a log, either by formatting an empty directory or by recovering an existing log.

use crate::api::{Corruption, Durability, LogOptions, Needed, Recovered, StorageBackend};
use crate::boot::Boot;
use crate::checkpoint::is_checkpoint;
use crate::error::OpenError;
use crate::format::{
    FORMAT_NEWEST, Geometry, Header, Kind, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, STATED_MAX,
};
use crate::history::{self, Skipped};
use crate::index::Index;
use crate::medium::{Area, Medium};
use crate::scan::{Event, Gap, Lost, Present, Tail, scan};
use crate::segments::{SegmentAllocator, ZeroFill, is_spare, segment_name, segment_number};
use crate::superblock::{self, Superblock, SuperblockStore};
use quorate_consensus::{Ballot, Incarnation, Run, Slot};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// Directory entries that file systems create automatically.
const FILE_SYSTEM_NAMES: [&str; 1] = ["lost+found"];

/// A segment of an open log.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    /// `None` until the sync thread has created it.
    pub(crate) area: Option<Arc<dyn Area>>,
    /// The highest slot in the segment, or among the lost records that follow its last intact one.
    pub(crate) last_slot: Slot,
}

/// A recovered log, ready for appends.
pub(crate) struct Opened {
    pub(crate) geometry: Geometry,
    pub(crate) allocator: SegmentAllocator,
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) index: Index,
    /// The first slot of each leading segment that is not in the index.
    pub(crate) skipped: VecDeque<Slot>,
    /// The position after the last record.
    pub(crate) end: u64,
    /// Offset of the next batch in the last segment; the segment size if it is full.
    pub(crate) offset: u64,
    pub(crate) epoch: u32,
    pub(crate) recovered: Recovered,
}

/// Opens the log on `medium`, and formats the medium if it is empty.
pub(crate) fn open(
    medium: &Arc<dyn Medium>,
    options: &LogOptions,
    fresh: Incarnation,
    needed: Needed,
) -> Result<Opened, OpenError> {
    let names = medium.names().map_err(|source| io_error(medium, "list", "", source))?;
    let store = if names.iter().any(|name| name == superblock::NAME) {
        let store = SuperblockStore::open(medium.as_ref())?;
        check(medium, options, &store.current)?;
        store
            .make_durable(medium.as_ref())
            .map_err(|source| io_error(medium, "sync", superblock::NAME, source))?
    } else {
        format(medium, options, fresh, &names)?
    };

    let lost_by_reboot = lost_by_reboot(medium.as_ref(), &store.current);
    let geometry = store.current.geometry();
    let (mut segments, trimmed) = list(medium, &store.current, &names)?;
    for name in &trimmed {
        medium.remove(name).map_err(|source| io_error(medium, "remove", name, source))?;
    }

    let skipped = history::skip(&store.current, &mut segments, needed);
    let mut scanned = store.current.clone();
    if !skipped.segments.is_empty() {
        scanned.first_segment = segments[0].number;
    }
    let found = Found::read(medium, geometry, &scanned, &segments)
        .map_err(|source| io_error(medium, "read", "", source))?;
    truncate_tail(medium, geometry, &mut segments, &found.tail)?;

    // The allocator assumes that the promise is already in the superblock, so write it first.
    let mut store = store;
    found
        .begin_epoch(&mut store, segments.last())
        .map_err(|source| io_error(medium, "write", superblock::NAME, source))?;

    let spares: Vec<_> = names.into_iter().filter(|name| is_spare(name)).collect();
    let allocator = SegmentAllocator::new(Arc::clone(medium), geometry, store, &spares)
        .map_err(|source| io_error(medium, "open the spare log segments in", "", source))?;
    let mut opened = found.finish(medium, geometry, allocator, skipped, segments)?;
    opened.recovered.lost_by_reboot = lost_by_reboot;
    Ok(opened)
}

/// The contents of a log that was opened read-only.
pub(crate) struct Contents {
    pub(crate) geometry: Geometry,
    pub(crate) kind: StorageBackend,
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) index: Index,
    pub(crate) recovered: Recovered,
}

/// Reads a log's contents without modifying the medium. `boot` returns the machine's current boot
/// ID, and is only called if the log does not survive reboots.
pub(crate) fn read_contents(
    medium: &Arc<dyn Medium>,
    boot: impl FnOnce() -> Result<Boot, OpenError>,
) -> Result<Contents, OpenError> {
    let names = medium.names().map_err(|source| io_error(medium, "list", "", source))?;
    if !names.iter().any(|name| name == superblock::NAME) {
        // If the directory contains other parts of a log, this gives a more precise error.
        check_unused(medium, &names)?;
        let found = names.first().cloned().unwrap_or_default();
        return Err(OpenError::NotALog { directory: medium.path(""), found });
    }

    let superblock = SuperblockStore::open(medium.as_ref())?.current;
    let geometry = superblock.geometry();
    let (present, _) = list(medium, &superblock, &names)?;
    let found = Found::read(medium, geometry, &superblock, &present)
        .map_err(|source| io_error(medium, "read", "", source))?;
    let mut recovered = found.recovered(&superblock);
    let kind = superblock.kind;
    if kind.durability() < Durability::PowerFailure {
        recovered.lost_by_reboot = superblock.boot != boot()?;
    }

    let segments = present
        .into_iter()
        .zip(found.last_slots)
        .map(|(at, last_slot)| Segment { number: at.number, area: Some(at.area), last_slot })
        .collect();
    Ok(Contents { geometry, kind, segments, index: found.index, recovered })
}

/// Whether the machine has rebooted since the log was formatted, on a medium that does not survive
/// reboots. If so, the newest records may be missing, and the remaining ones would not show it.
fn lost_by_reboot(medium: &dyn Medium, superblock: &Superblock) -> bool {
    let lost_by_reboot =
        medium.durability() < Durability::PowerFailure && superblock.boot != medium.boot();
    if lost_by_reboot {
        let directory = medium.path("");
        tracing::warn!(
            ?directory,
            "the machine was restarted since this log was created, and its storage backend does \
             not survive a reboot, so recent writes may be missing. See the replica's status for \
             what to do"
        );
    }
    lost_by_reboot
}

fn io_error(
    medium: &Arc<dyn Medium>,
    action: &'static str,
    name: &str,
    source: io::Error,
) -> OpenError {
    OpenError::Io { action, path: medium.path(name), source }
}

fn format(
    medium: &Arc<dyn Medium>,
    options: &LogOptions,
    fresh: Incarnation,
    names: &[String],
) -> Result<SuperblockStore, OpenError> {
    check_unused(medium, names)?;
    create_superblock(medium, options, fresh, Slot::ZERO)
}

/// Checks that the medium contains no log, no parts of a log, and no other files.
pub(crate) fn check_unused(medium: &Arc<dyn Medium>, names: &[String]) -> Result<(), OpenError> {
    if names.iter().any(|name| segment_number(name).is_some()) {
        return Err(OpenError::SuperblockCorrupt {
            path: medium.path(superblock::NAME),
            what: "the directory has segment files but no superblock",
        });
    }

    if names.iter().any(|name| is_checkpoint(name)) {
        return Err(OpenError::SuperblockCorrupt {
            path: medium.path(superblock::NAME),
            what: "the directory has checkpoints but no superblock, for example because a \
                 restore was interrupted",
        });
    }

    let is_known = |name: &String| {
        is_spare(name)
            || name == superblock::NAME_UNFINISHED
            || FILE_SYSTEM_NAMES.contains(&name.as_str())
    };
    if let Some(found) = names.iter().find(|name| !is_known(name)) {
        return Err(OpenError::NotALog { directory: medium.path(""), found: found.clone() });
    }
    Ok(())
}

/// Writes the first superblock, which turns the medium into a log.
pub(crate) fn create_superblock(
    medium: &Arc<dyn Medium>,
    options: &LogOptions,
    incarnation: Incarnation,
    valid_from: Slot,
) -> Result<SuperblockStore, OpenError> {
    let profile = medium.profile();
    let bytes = options.segment_bytes;
    if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes)
        || !bytes.is_multiple_of(profile.alignment)
    {
        let what = format!(
            "invalid log segment size of {bytes} bytes: it must be between {SEGMENT_BYTES_MIN} \
             and {SEGMENT_BYTES_MAX}, and a multiple of {}",
            profile.alignment
        );
        return Err(OpenError::InvalidOption { what });
    }

    let superblock = Superblock {
        format: FORMAT_NEWEST,
        generation: 0,
        node: options.node,
        kind: profile.kind,
        alignment: profile.alignment,
        segment_bytes: bytes,
        incarnation,
        epoch: 0,
        // The first segment is number 1, so that position 0 is never valid.
        opened_at: bytes,
        durable: bytes,
        first_segment: 1,
        boot: medium.boot(),
        repaired: 0,
        last_segment: 0,
        promised: Ballot::ZERO,
        valid_from,
        end_lost: false,
        watermark_lost: false,
        unsafe_shutdowns: superblock::unsafe_shutdowns(medium.as_ref(), profile.kind)?,
        diverged: None,
        renewals: 0,
        bootstrap_record: None,
    };

    SuperblockStore::create(medium.as_ref(), superblock)
        .map_err(|source| io_error(medium, "create a log in", "", source))
}

/// Compares the superblock with the options.
fn check(
    medium: &Arc<dyn Medium>,
    options: &LogOptions,
    superblock: &Superblock,
) -> Result<(), OpenError> {
    let directory = medium.path("");
    let asked = medium.profile();
    if superblock.node != options.node {
        return Err(OpenError::OtherNode {
            directory,
            found: superblock.node,
            asked: options.node,
        });
    }

    if superblock.kind != asked.kind || superblock.alignment != asked.alignment {
        let found = superblock.kind;
        let asked = asked.kind;
        return Err(OpenError::OtherStorageBackend { directory, found, asked });
    }

    Ok(())
}

/// Opens the segments, in order. Also returns the names of trimmed segments whose files remain.
pub(crate) fn list(
    medium: &Arc<dyn Medium>,
    superblock: &Superblock,
    names: &[String],
) -> Result<(Vec<Present>, Vec<String>), OpenError> {
    let mut present = Vec::new();
    let mut trimmed = Vec::new();
    for name in names {
        let Some(number) = segment_number(name) else { continue };
        if number > STATED_MAX / superblock.segment_bytes {
            // Positions in this segment would overflow, so the log cannot have created the file.
            return Err(OpenError::NotALog { directory: medium.path(""), found: name.clone() });
        }
        if number < superblock.first_segment {
            trimmed.push(name.clone());
            continue;
        }
        let area = medium.open(name).map_err(|source| io_error(medium, "open", name, source))?;
        present.push(Present { number, area });
    }

    present.sort_by_key(|segment| segment.number);
    Ok((present, trimmed))
}

/// Whether recovery removes the last segment.
///
/// It is removed if no record in it is valid and the file is shorter than a segment, since the log
/// does not append to short files. An empty segment between two others would look like the end of
/// the log.
pub(crate) fn is_empty_segment(geometry: Geometry, tail: &Tail, last: &Present) -> bool {
    let start = geometry.position(last.number, 0);
    tail.last_segment.is_none_or(|kept| last.number > kept)
        || (tail.end <= start && last.area.bytes() != geometry.extent(last.area.bytes()))
}

/// Truncates the torn tail and persists the records before it. A crashed process may have left
/// complete records that were never persisted, and the log relies on them from now on.
fn truncate_tail(
    medium: &Arc<dyn Medium>,
    geometry: Geometry,
    segments: &mut Vec<Present>,
    tail: &Tail,
) -> Result<(), OpenError> {
    while let Some(last) = segments.pop_if(|last| is_empty_segment(geometry, tail, last)) {
        let name = segment_name(last.number);
        medium.remove(&name).map_err(|source| io_error(medium, "remove", &name, source))?;
    }

    let Some(last) = segments.last() else { return Ok(()) };
    let start = geometry.position(last.number, 0);
    let file_bytes = last.area.bytes();
    let torn_end = (tail.torn.1.max(start) - start).min(file_bytes);
    let cut = geometry.align_up(tail.torn.0.max(start) - start);
    let written = (tail.end.max(start) - start).max(torn_end).min(file_bytes);
    let truncate = || {
        if cut < torn_end {
            let zeros = vec![0; (torn_end - cut) as usize];
            last.area.write(cut, &zeros)?;
        }
        last.area.adopt(0, written)
    };

    let name = segment_name(last.number);
    truncate().map_err(|source| io_error(medium, "truncate", &name, source))
}

/// The result of a scan.
pub(crate) struct Found {
    index: Index,
    promised: Ballot,
    commit_slot: Slot,
    /// The last slot according to the record headers, which also account for lost and trimmed
    /// records.
    highest: Slot,
    /// Whether some records were lost, and no later record bounds their slots.
    is_unbounded: bool,
    /// The highest slot of each segment, in order.
    last_slots: Vec<Slot>,
    pub(crate) corrupted: Vec<Corruption>,
    /// How many of them, from the front, the superblock lists as repaired.
    repaired: usize,
    tail: Tail,
}

impl Found {
    fn read(
        medium: &Arc<dyn Medium>,
        geometry: Geometry,
        superblock: &Superblock,
        segments: &[Present],
    ) -> io::Result<Self> {
        let mut gather = Gather::new(medium, superblock);
        let tail = scan(geometry, superblock, segments, &mut |event| gather.take(&event))?;
        let mut found = gather.finish(Slot::ZERO);
        found.tail = tail;
        if found.index.first_corrupt(Slot::ZERO).is_none() {
            found.corrupted.drain(..found.repaired);
        }
        found.corrupted.retain(|corruption| corruption.missing || !corruption.exact);
        Ok(found)
    }

    fn recovered(&self, superblock: &Superblock) -> Recovered {
        let last_slot = self.index.last().unwrap_or(Slot::ZERO).max(self.highest);
        Recovered {
            identity: superblock.identity(),
            promised: self.promised,
            end_lost: superblock.end_lost || self.is_unbounded,
            diverged: superblock.diverged,
            lost_by_reboot: false,
            valid_from: superblock.valid_from,
            commit_slot: self.commit_slot,
            intact_through: self.index.first_corrupt(Slot::ZERO).map_or(last_slot, Slot::previous),
            first_slot: self.index.first().unwrap_or(last_slot.next()),
            last_slot,
            end: self.tail.verdict(),
            corrupted: self.corrupted.clone(),
        }
    }

    /// Records in the superblock that the log was opened again. `last` is the newest remaining
    /// segment.
    fn begin_epoch(&self, store: &mut SuperblockStore, last: Option<&Present>) -> io::Result<()> {
        let current = &mut store.current;
        current.epoch = current.epoch.max(self.tail.epoch).saturating_add(1);
        current.opened_at = self.tail.end;
        current.durable = self.tail.end;
        current.last_segment = current.last_segment.max(last.map_or(0, |last| last.number));
        current.promised = self.promised;
        current.end_lost |= self.is_unbounded;
        store.write()
    }

    /// Builds the open log.
    fn finish(
        self,
        medium: &Arc<dyn Medium>,
        geometry: Geometry,
        allocator: SegmentAllocator,
        skipped: Skipped,
        present: Vec<Present>,
    ) -> Result<Opened, OpenError> {
        let scanned = present
            .into_iter()
            .zip(self.last_slots.iter().copied())
            .map(|(at, last_slot)| Segment { number: at.number, area: Some(at.area), last_slot });
        let mut segments: VecDeque<Segment> = skipped.segments.into_iter().chain(scanned).collect();
        let skipped = skipped.first_slots.into();

        let end = self.tail.end;
        let superblock = allocator.superblock().current.clone();
        let epoch = superblock.epoch;
        let offset = append_offset(medium, geometry, &allocator, &mut segments, end)?;
        let recovered = self.recovered(&superblock);
        let mut index = self.index;

        // There may be truncated records up to the next boundary. Readers must not step through
        // them on their way from the last record to the next one.
        index.break_run();

        Ok(Opened { geometry, allocator, segments, index, skipped, end, offset, epoch, recovered })
    }
}

/// The offset of the next batch in the last segment. Creates a segment if there is none to append
/// to.
fn append_offset(
    medium: &Arc<dyn Medium>,
    geometry: Geometry,
    allocator: &SegmentAllocator,
    segments: &mut VecDeque<Segment>,
    end: u64,
) -> Result<u64, OpenError> {
    if let Some(last) = segments.back() {
        let file_bytes = last.area.as_ref().map_or(0, |area| area.bytes());
        let extent = geometry.extent(file_bytes);
        let start = geometry.position(last.number, 0);
        let begin = start + geometry.first_offset();
        if end <= start + extent {
            return Ok(match file_bytes == extent {
                true => geometry.align_up(end.max(begin)) - start,
                // The log does not append to a shortened file.
                false => extent,
            });
        }
    }

    let number = geometry.number(end - 1) + 1;
    let area = allocator
        .create(number, end, geometry.segment_bytes, ZeroFill::Complete)
        .map_err(|source| io_error(medium, "create", &segment_name(number), source))?;
    segments.push_back(Segment { number, area: Some(area), last_slot: Slot::ZERO });
    Ok(geometry.first_offset())
}

/// Builds the index and the corruption report during a scan.
pub(crate) struct Gather<'a> {
    medium: &'a Arc<dyn Medium>,
    superblock: &'a Superblock,
    found: Found,
    epoch: u32,
    /// The newest entries that have consecutive slots and one ballot.
    run: Option<Run>,
    /// Indexes of corruption reports whose slots we can only determine from the next header.
    open_gaps: Vec<usize>,
    /// Whether one of them is not known to be repaired.
    is_open_gap_new: bool,
    /// Index of the segment with the newest valid header. Open gaps begin after that header.
    header_segment: usize,
}

impl<'a> Gather<'a> {
    pub(crate) fn new(medium: &'a Arc<dyn Medium>, superblock: &'a Superblock) -> Self {
        let tail = Tail { end: 0, torn: (0, 0), last_segment: None, epoch: 0, ends_corrupt: false };
        let found = Found {
            index: Index::default(),
            promised: superblock.promised,
            commit_slot: Slot::ZERO,
            highest: Slot::ZERO,
            is_unbounded: false,
            last_slots: Vec::new(),
            corrupted: Vec::new(),
            repaired: 0,
            tail,
        };
        let open_gaps = Vec::new();
        Self {
            medium,
            superblock,
            found,
            epoch: 0,
            run: None,
            open_gaps,
            is_open_gap_new: false,
            header_segment: 0,
        }
    }

    /// Returns the result, without the tail. An entry does not count as missing if it was rewritten
    /// later, or if it is at or below `covered` and so replaced by a checkpoint.
    pub(crate) fn finish(mut self, covered: Slot) -> Found {
        let at_the_end = self.open_gaps.clone();
        // This applies even below the last repair, because that repair's records may be among the
        // lost ones.
        if let Some(first) = at_the_end.first() {
            self.is_open_gap_new = true;
            self.found.repaired = self.found.repaired.min(*first);
        }
        self.close_gaps(None, self.found.promised);

        let mut found = self.found;
        let is_end_lost = found.is_unbounded || self.superblock.end_lost;
        for (at, corruption) in found.corrupted.iter_mut().enumerate() {
            let lacks = |(first, last): (Slot, Slot)| {
                covered < last && found.index.is_corrupt(first.max(covered.next()), last)
            };
            let may_be_the_end =
                at_the_end.contains(&at) || !corruption.exact && at >= found.repaired;
            corruption.missing =
                corruption.slots.is_some_and(lacks) || is_end_lost && may_be_the_end;
        }
        found
    }

    /// Ends a scan of the log's first segments, which the record with the header `next` follows.
    /// Returns their index, and the highest slot of each.
    pub(crate) fn finish_before(mut self, next: &Header) -> (Index, Vec<Slot>) {
        self.close_gaps(next.highest_before(), next.promised);
        (self.found.index, self.found.last_slots)
    }

    pub(crate) fn take(&mut self, event: &Event<'_>) {
        match event {
            Event::Segment => {
                self.found.last_slots.push(Slot::ZERO);
                self.found.index.break_run();
            }
            Event::Record { header, position, .. } => self.header(header, Some(*position)),
            Event::Corruption(gap) => self.corruption(gap),
        }
    }

    /// Adds the next valid header. `position` is where its record is, or `None` if the value was
    /// lost.
    fn header(&mut self, header: &Header, position: Option<u64>) {
        if header.epoch != self.epoch {
            // There may be truncated records between two openings, and readers must not step
            // through them.
            self.epoch = header.epoch;
            self.found.index.break_run();
        }
        self.close_gaps(header.highest_before(), header.promised);
        self.header_segment = self.found.last_slots.len().saturating_sub(1);

        let Header { slot, ballot, .. } = *header;
        let found = &mut self.found;
        found.promised = found.promised.max(header.promised);
        found.commit_slot = found.commit_slot.max(header.commit_slot);
        if let Some(last) = header.highest_before() {
            if last < found.highest {
                // A repair has dropped the entries above (`Log::mark_repaired`).
                found.index.truncate(last);
            }
            found.highest = last;
        }
        found.highest = found.highest.max(slot);
        if header.kind == Kind::Promise {
            return;
        }

        match position {
            Some(position) => found.index.insert(slot, position),
            None => found.index.mark_corrupt(slot, slot),
        }
        if let Some(last) = found.last_slots.last_mut() {
            *last = slot.max(*last);
        }
        match &mut self.run {
            Some(run) if run.ballot == ballot && run.last.next() == slot => run.last = slot,
            run => *run = Some(Run { first: slot, last: slot, ballot }),
        }
    }

    /// Marks the slots whose newest record may have been in one of the gaps since the last header.
    /// `highest` and `promised` are upper bounds for the lost records' slots and ballots.
    ///
    /// Each appended slot is either one above the previous slot, or restarts above the known commit
    /// slot when a new leader re-proposes the open slots. A gap therefore cannot contain a slot
    /// that is at or below both the entry before the gap and the commit slot known at that point.
    /// Entries under the ballot `promised` are exempt too, because a lost record for their slot had
    /// the same ballot, and therefore the same value.
    fn close_gaps(&mut self, highest: Option<Slot>, promised: Ballot) {
        if self.open_gaps.is_empty() {
            return;
        }
        let found = &mut self.found;
        found.is_unbounded |= std::mem::take(&mut self.is_open_gap_new) && highest.is_none();

        let previous = self.run.map_or(Slot::ZERO, |run| run.last);
        let first = previous.min(found.commit_slot).next();
        let last = highest.or(found.index.last()).unwrap_or(Slot::ZERO);
        let mut ranges = match self.run {
            Some(run) if run.ballot == promised => {
                vec![(first, run.first.previous()), (run.last.next(), last)]
            }
            _ => vec![(first, last)],
        };
        ranges.retain(|(first, last)| first <= last);
        for (first, last) in &ranges {
            found.index.mark_corrupt(*first, *last);
        }

        let slots = ranges.first().zip(ranges.last()).map(|(low, high)| (low.0, high.1));
        // The gap is the only evidence that these slots were lost. If its segment were trimmed
        // before a checkpoint covers them, the next recovery would assume that they were trimmed as
        // well.
        if let Some(((_, lost), last)) = slots.zip(found.last_slots.get_mut(self.header_segment)) {
            *last = lost.max(*last);
        }
        for gap in self.open_gaps.drain(..) {
            found.corrupted[gap].slots = slots;
            found.corrupted[gap].ballot = promised;
        }
    }

    fn corruption(&mut self, gap: &Gap) {
        let geometry = self.superblock.geometry();
        let mut corruption = Corruption {
            file: self.medium.path(&segment_name(geometry.number(gap.from))),
            offset: geometry.offset(gap.from),
            length: gap.to - gap.from,
            slots: None,
            ballot: Ballot::ZERO,
            exact: false,
            missing: true,
            what: gap.what.to_owned(),
        };

        let is_repaired = gap.to <= self.superblock.repaired;
        match gap.lost {
            Lost::Entry(header) => {
                self.header(&header, None);
                corruption.slots = Some((header.slot, header.slot));
                corruption.ballot = header.ballot;
                corruption.exact = true;
            }
            Lost::Records => {
                self.found.index.break_run();
                self.open_gaps.push(self.found.corrupted.len());
                self.is_open_gap_new |= !is_repaired;
            }
            // Only a segment header is corrupt. No slot is affected, and the next record repeats
            // its contents.
            Lost::Nothing => {
                return tracing::warn!(
                    file = %corruption.file.display(),
                    offset = corruption.offset,
                    what = %corruption.what,
                    "found a corrupt header in a log file; no entries depend on it. Check the disk"
                );
            }
        }

        self.found.corrupted.push(corruption);
        self.found.repaired += usize::from(is_repaired);
    }
}
