//! Scans a log from start to end, and decides what each invalid range means.
//!
//! The hard part is to tell corruption from a write that was interrupted by a crash. Batch `n + 1`
//! is only written after batch `n` has been synced, and every header in batch `n + 1` records where
//! batch `n` ended (the `durable` field). That lets us put each invalid range into one of three
//! classes:
//!
//! - **Corruption.** A later header has a `durable` position beyond the range. A later segment's
//!   header and the superblock count as evidence too. The range was synced, so its records may have
//!   been acknowledged before the storage lost them. Payloads, old contents of a recycled file and
//!   other logs cannot fake such a header, because checksums include the position and the log's
//!   incarnation (its random ID).
//! - **Torn tail.** Nothing shows that the range was ever durable: either its sync never finished,
//!   or nothing was written afterwards. We treat everything from the range on as unacknowledged and
//!   truncate it, including valid records in the same batch.
//! - **Clean end.** Like a torn tail, but with no sign of a write.
//!
//! No header follows the last batch, so for the end of the log we rely on the superblock. It
//! records the newest segment, which must be present and complete, and its watermark records how
//! far the log is durable. One case is misclassified. After a power failure the watermark may be
//! stale, and if all batches above it are corrupt while the segment still has the right size and
//! header, that looks like a torn tail.
//!
//! If the device cannot read a range (`EIO`), the evidence may have been in that range. A tail with
//! an unreadable range therefore always counts as corruption, never as a torn tail. The corruption
//! extends to the next readable record, or to the end of the segment.
//!
//! Valid records that an earlier recovery truncated can still be on disk past the end of the log,
//! and must be ignored. To recognize them, we count how often the log has been opened and store
//! that count in each record. Leftover records have a lower count than newer ones. The superblock
//! also stores the position where writing began after the log was last opened.

use crate::api::End;
use crate::format::{Geometry, HEADER_BYTES, Header, Kind, SegmentHeader, WORD_BYTES};
use crate::medium::{Area, read_around_errors, read_or_zero};
use crate::superblock::Superblock;
use quorate_consensus::checksum;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A segment file.
#[derive(Clone, Debug)]
pub(crate) struct Present {
    pub(crate) number: u64,
    pub(crate) area: Arc<dyn Area>,
}

/// What a scan reports, in log order.
pub(crate) enum Event<'a> {
    /// The beginning of a segment.
    Segment,
    /// A valid record and its value.
    Record { header: &'a Header, position: u64, payload: &'a [u8] },
    /// A corrupt range that was once durable.
    Corruption(Gap),
}

/// A corrupt range of positions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Gap {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) what: &'static str,
    pub(crate) lost: Lost,
}

/// What was lost in a gap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lost {
    /// The value of one entry. Its header is valid.
    Entry(Header),
    /// An unknown number of records.
    Records,
    /// No record was lost, only a segment header, whose contents are also stored elsewhere.
    Nothing,
}

/// The end of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Tail {
    /// The position after the last record.
    pub(crate) end: u64,
    /// The range of positions after `end` that was written but never became durable. The upper
    /// bound is exclusive.
    pub(crate) torn: (u64, u64),
    /// The last segment with valid contents.
    pub(crate) last_segment: Option<u64>,
    /// The highest opening number of any record.
    pub(crate) epoch: u32,
    /// Whether the log ends in a gap. If so, no record bounds the slots that were lost.
    pub(crate) ends_corrupt: bool,
}

impl Tail {
    pub(crate) fn verdict(&self) -> End {
        match self.torn.1 - self.torn.0 {
            0 => End::Clean,
            bytes => End::TornTail { bytes },
        }
    }
}

/// Scans all records of `segments`, which are in order.
pub(crate) fn scan(
    geometry: Geometry,
    superblock: &Superblock,
    segments: &[Present],
    sink: &mut dyn FnMut(Event<'_>),
) -> io::Result<Tail> {
    let end = geometry.position(superblock.first_segment, 0);
    let tail = Tail { end, torn: (end, end), last_segment: None, epoch: 0, ends_corrupt: false };
    let mut scanner = Scanner {
        geometry,
        superblock,
        segments,
        sink,
        tail,
        buffer: Vec::new(),
        lost: Vec::new(),
        stopped: false,
        newest: superblock.last_segment,
        is_newest_whole: false,
    };

    for index in 0..segments.len() {
        scanner.scan_segment(index)?;
        if scanner.stopped {
            break;
        }
    }

    if scanner.newest >= superblock.first_segment && !scanner.is_newest_whole {
        // It may have been full.
        let end = geometry.position(scanner.newest + 1, 0);
        scanner.report_gap(end, "the newest segment is missing, truncated or replaced");
    }
    let what = match superblock.watermark_lost {
        true => {
            "the marker for the end of the log (the watermark) is corrupt, so acknowledged records \
             may be missing from here on"
        }
        false => "records that had been written to disk are missing",
    };
    scanner.report_gap(superblock.durable, what);

    Ok(scanner.tail)
}

struct Scanner<'a> {
    geometry: Geometry,
    superblock: &'a Superblock,
    segments: &'a [Present],
    sink: &'a mut dyn FnMut(Event<'_>),
    tail: Tail,
    /// The contents of the current segment.
    buffer: Vec<u8>,
    /// Offsets that the device could not read. The buffer contains zeros there.
    lost: Vec<Range<u64>>,
    /// Whether the log ended before its last segment.
    stopped: bool,
    /// The newest segment that the log is known to have created.
    newest: u64,
    /// Whether that segment's file has the right size, and a valid header or record.
    is_newest_whole: bool,
}

/// What is at an offset.
enum Found {
    Whole(Header),
    /// The header is valid, its payload is not.
    BadPayload(Header),
    Nothing,
}

impl Scanner<'_> {
    /// Reads one segment, and reports its records and any corruption.
    ///
    /// A missing segment header can mean two things. If the superblock, a record in this segment or
    /// a later segment proves that the header was once durable, it is corrupt, and the scan reports
    /// that and continues. Without such proof, the crash happened while the file was being created,
    /// and the log ends before it.
    fn scan_segment(&mut self, index: usize) -> io::Result<()> {
        let number = self.segments[index].number;
        let segment = &self.segments[index];
        self.lost = load(segment, &self.geometry, &mut self.buffer)?;
        (self.sink)(Event::Segment);

        let start = self.geometry.position(number, 0);
        let own = SegmentHeader::decode(&self.buffer, &self.geometry, number);
        match own {
            Some(header) => self.report_gap(header.previous_end, "part of the log is missing"),
            None if self.superblock.durable > start
                || number <= self.superblock.last_segment
                || self.proves_durable_here(number, 0, 0)
                || self.proves_durable_later(index, start)? =>
            {
                let to = start + HEADER_BYTES as u64;
                let what = "the segment header is corrupt";
                (self.sink)(Event::Corruption(Gap { from: start, to, what, lost: Lost::Nothing }));
                let first = self.record_at(number, self.geometry.first_offset());
                if self.is_unreadable_from(0) && !matches!(first, Found::Whole(_)) {
                    // Neither the segment's header nor its first record contains the end of the
                    // previous segment.
                    self.report_gap(to, UNREADABLE);
                }
            }
            // Nothing in the file was ever durable: the log did not create it.
            None => {
                self.stopped = true;
                return Ok(());
            }
        }

        self.tail.last_segment = Some(number);
        if index == 0 && number == self.superblock.first_segment {
            // The previous segment was trimmed, but this one records where it ended.
            let mut stated =
                previous_ends(&self.segments[0], &self.geometry)?.into_iter().flatten();
            self.tail.end = stated.next().map_or(start, |durable| durable.min(start));
        }

        let recycled = own.is_none_or(|header| header.recycled);
        self.scan_records(index, recycled)?;

        if number >= self.newest {
            let is_own = own.is_some() || self.tail.end > start && !self.tail.ends_corrupt;
            self.newest = number;
            self.is_newest_whole = is_own && self.has_its_size(&self.segments[index]);
        }
        Ok(())
    }

    /// Whether the current segment's file still has the size it was created with. An extended
    /// segment was created large enough for its first record.
    fn has_its_size(&self, segment: &Present) -> bool {
        let offset = self.geometry.first_offset();
        let position = self.geometry.position(segment.number, offset);
        let first = Header::decode(&self.buffer[offset as usize..], &self.geometry, position);
        let needed = first.map_or(0, |header| offset + header.bytes());
        segment.area.bytes()
            >= needed.next_multiple_of(self.geometry.segment_bytes).max(self.geometry.segment_bytes)
    }

    fn scan_records(&mut self, index: usize, recycled: bool) -> io::Result<()> {
        let number = self.segments[index].number;
        let mut offset = self.geometry.first_offset();

        loop {
            let found = self.record_at(number, offset);
            if let Found::Whole(header) = found {
                offset = self.emit_record(number, offset, header);
                continue;
            }
            if let Some(next) = self.next_batch(number, offset) {
                offset = next;
                continue;
            }
            if self.next_segment_follows(index)? {
                return Ok(());
            }

            if let Found::BadPayload(header) = found {
                // The header is valid, and may prove that records before it are missing.
                self.report_gap(header.durable, "records between valid ones are corrupt");
            }
            if !self.was_durable(index, offset)? {
                let torn_end = self.torn_end(number, offset, &found, recycled);
                let start = self.geometry.position(number, 0);
                self.tail.torn = (start + offset, start + torn_end);
                self.stopped = true;
                return Ok(());
            }

            match self.skip_corruption(number, offset, &found) {
                Some(next) => offset = next,
                // The next segment or the superblock tells us where the corruption ends. If the
                // device cannot read the rest of this segment, the log continues in a new one.
                // Otherwise a header that becomes readable again later could claim new bytes as its
                // value.
                None => {
                    if self.is_unreadable_from(offset) {
                        let end = self.geometry.position(number, self.buffer.len() as u64);
                        self.report_gap(end, UNREADABLE);
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Whether there is evidence that the log was durable beyond its last record. If so, an invalid
    /// range at `offset` is corruption. Otherwise it is a torn tail.
    fn was_durable(&self, index: usize, offset: u64) -> io::Result<bool> {
        let number = self.segments[index].number;
        let end = self.tail.end;
        Ok(self.superblock.durable > end
            || self.is_unreadable_from(offset)
            || self.proves_durable_here(number, offset + WORD_BYTES, end)
            || self.proves_durable_later(index, end)?)
    }

    /// Reports a valid record, and returns the offset after it.
    fn emit_record(&mut self, number: u64, offset: u64, header: Header) -> u64 {
        let position = self.geometry.position(number, offset);
        self.check_gap_before(position, &header);
        let from = offset as usize + HEADER_BYTES;
        let payload = &self.buffer[from..from + header.payload_bytes as usize];
        (self.sink)(Event::Record { header: &header, position, payload });

        self.tail.end = position + header.bytes();
        self.tail.ends_corrupt = false;
        self.tail.epoch = self.tail.epoch.max(header.epoch);
        offset + header.bytes()
    }

    /// Reports a gap before the record at `position`, unless that record directly follows the last
    /// one, or begins the batch that does.
    fn check_gap_before(&mut self, position: u64, header: &Header) {
        let what = "records between valid ones are corrupt";
        self.report_gap(header.durable, what);
        let end = self.tail.end;
        let begins = position == self.geometry.align_up(end)
            || self.geometry.offset(position) == self.geometry.first_offset();
        if position != end && !(begins && header.durable == end) {
            self.report_gap(position, what);
        }
    }

    /// Whether the device failed to read a byte at or after `offset`.
    fn is_unreadable_from(&self, offset: u64) -> bool {
        self.lost.last().is_some_and(|lost| lost.end > offset)
    }

    /// Reports everything below `durable` that we have not read as corrupt.
    fn report_gap(&mut self, durable: u64, what: &'static str) {
        if durable > self.tail.end {
            let start = self.geometry.position(self.geometry.number(self.tail.end), 0);
            let within = |lost: &Range<u64>| {
                start + lost.start < durable && start + lost.end > self.tail.end
            };
            let what = if self.lost.iter().any(within) { UNREADABLE } else { what };
            let gap = Gap { from: self.tail.end, to: durable, what, lost: Lost::Records };
            (self.sink)(Event::Corruption(gap));
            self.tail.end = durable;
            self.tail.ends_corrupt = true;
        }
    }

    /// The offset of the next batch, if it begins at the next boundary and follows the last record.
    /// The bytes between are padding, or were truncated by an earlier recovery.
    fn next_batch(&self, number: u64, offset: u64) -> Option<u64> {
        let aligned = self.geometry.align_up(offset);
        if aligned == offset {
            return None;
        }
        let header = self.header(number, aligned)?;
        (header.durable == self.tail.end).then_some(aligned)
    }

    /// Whether the next segment continues where the last record ended.
    fn next_segment_follows(&self, index: usize) -> io::Result<bool> {
        let Some(next) = self.segments.get(index + 1) else { return Ok(false) };
        let starts = previous_ends(next, &self.geometry)?;
        Ok(starts.into_iter().flatten().any(|durable| durable == self.tail.end))
    }

    /// Skips a corrupt range. Returns `None` if the rest of the segment contains no record.
    fn skip_corruption(&mut self, number: u64, offset: u64, found: &Found) -> Option<u64> {
        let position = self.geometry.position(number, offset);
        if let Found::BadPayload(header) = found {
            self.check_gap_before(position, header);
            let to = position + header.bytes();
            let lost = match header.kind {
                Kind::Entry(_) => Lost::Entry(*header),
                Kind::Promise => Lost::Records,
            };
            let what = "the value does not match its checksum";
            (self.sink)(Event::Corruption(Gap { from: position, to, what, lost }));
            self.tail.end = to;
            // The header of an entry repeats the promise.
            self.tail.ends_corrupt = lost == Lost::Records;
            return Some(offset + header.bytes());
        }

        let mut ahead = candidates(&self.buffer, offset + WORD_BYTES);
        ahead.find(|next| self.header(number, *next).is_some())
    }

    fn record_at(&self, number: u64, offset: u64) -> Found {
        let Some(header) = self.header(number, offset) else { return Found::Nothing };
        let from = offset as usize + HEADER_BYTES;
        let payload = self.buffer.get(from..from + header.payload_bytes as usize);
        // The buffer has zeros in place of unreadable bytes. They match the checksum if the value
        // has zeros there too, but the record still cannot be read back.
        let overlaps =
            |lost: &Range<u64>| lost.start < offset + header.bytes() && offset < lost.end;
        match payload {
            _ if self.lost.iter().any(overlaps) => Found::BadPayload(header),
            Some(payload) if checksum::of(payload) == header.value_checksum => Found::Whole(header),
            _ => Found::BadPayload(header),
        }
    }

    /// Decodes a header. Ignores headers that an earlier recovery truncated.
    fn header(&self, number: u64, offset: u64) -> Option<Header> {
        let bytes = self.buffer.get(offset as usize..)?;
        let position = self.geometry.position(number, offset);
        let header = Header::decode(bytes, &self.geometry, position)?;
        let since_opening =
            position < self.superblock.opened_at || header.epoch >= self.superblock.epoch;
        let fits = self.geometry.fits(self.buffer.len() as u64, offset, header.bytes());
        (header.epoch >= self.tail.epoch && since_opening && fits).then_some(header)
    }

    /// Whether a header from `offset` on proves that the log was durable beyond `end`.
    fn proves_durable_here(&self, number: u64, offset: u64, end: u64) -> bool {
        proves_durable(&self.buffer, &self.geometry, number, offset, end)
    }

    /// The same for the segments after `index`. The first bytes nearly always suffice.
    fn proves_durable_later(&self, index: usize, end: u64) -> io::Result<bool> {
        for next in &self.segments[index + 1..] {
            if previous_ends(next, &self.geometry)?
                .into_iter()
                .flatten()
                .any(|durable| durable > end)
            {
                return Ok(true);
            }
        }

        for next in &self.segments[index + 1..] {
            let mut buffer = Vec::new();
            let lost = load(next, &self.geometry, &mut buffer)?;
            if !lost.is_empty() || proves_durable(&buffer, &self.geometry, next.number, 0, end) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the end of the torn tail. In a new segment, any nonzero byte is a sign of a write. In
    /// a recycled segment only headers are, because other bytes may be old. A tail that the last
    /// recovery truncated is not reported again.
    fn torn_end(&self, number: u64, offset: u64, found: &Found, recycled: bool) -> u64 {
        let mut torn_end = match found {
            Found::BadPayload(header) => offset + header.bytes(),
            _ => offset,
        };

        for at in candidates(&self.buffer, offset + WORD_BYTES) {
            if let Some(header) = self.header(number, at) {
                torn_end = torn_end.max(at + header.bytes());
            }
        }

        let truncated_before = self.superblock.opened_at == self.tail.end;
        let from = if truncated_before { self.geometry.align_up(offset) } else { offset };
        if !recycled {
            let written = written_end(&self.buffer, from);
            // The alignment of `from` alone is no sign of a write.
            torn_end = if written > from { torn_end.max(written) } else { torn_end };
        }

        torn_end
    }
}

/// Whether a header from `offset` on has a `durable` position beyond `end`.
fn proves_durable(buffer: &[u8], geometry: &Geometry, number: u64, offset: u64, end: u64) -> bool {
    candidates(buffer, offset.max(geometry.first_offset())).any(|at| {
        let header =
            Header::decode(&buffer[at as usize..], geometry, geometry.position(number, at));
        header.is_some_and(|header| header.durable > end)
    })
}

/// A page of zeros, for comparison.
static ZEROS: [u8; 4096] = [0; 4096];

/// The offsets from `from` on that begin like a header. Skips pages of zeros, which most of the
/// last segment consists of.
fn candidates(buffer: &[u8], from: u64) -> impl Iterator<Item = u64> {
    let mut at = from as usize;
    std::iter::from_fn(move || {
        while at + HEADER_BYTES <= buffer.len() {
            if at.is_multiple_of(ZEROS.len()) && buffer[at..].starts_with(&ZEROS) {
                at += ZEROS.len();
                continue;
            }
            let found = at;
            at += WORD_BYTES as usize;
            if Header::has_magic_at(buffer, found) {
                return Some(found as u64);
            }
        }

        None
    })
}

/// The offset after the last nonzero byte, or `from` if there is none.
fn written_end(buffer: &[u8], from: u64) -> u64 {
    let mut rest = buffer.get(from as usize..).unwrap_or_default();
    while rest.ends_with(&ZEROS) {
        rest = &rest[..rest.len() - ZEROS.len()];
    }
    let last = rest.iter().rposition(|byte| *byte != 0);
    from + last.map_or(0, |last| last as u64 + 1)
}

/// The end of the previous segment, according to this segment's header and to its first record.
/// `None` for a part that cannot be read.
fn previous_ends(segment: &Present, geometry: &Geometry) -> io::Result<[Option<u64>; 2]> {
    let mut bytes = [0; HEADER_BYTES];
    let lost = read_or_zero(segment.area.as_ref(), 0, &mut bytes)?;
    let own = if lost { None } else { SegmentHeader::decode(&bytes, geometry, segment.number) };
    let lost = read_or_zero(segment.area.as_ref(), geometry.first_offset(), &mut bytes)?;
    let position = geometry.position(segment.number, geometry.first_offset());
    let first = if lost { None } else { Header::decode(&bytes, geometry, position) };
    Ok([own.map(|header| header.previous_end), first.map(|header| header.durable)])
}

/// Reads a whole segment into `buffer`. Missing and unreadable bytes are zero. Returns the
/// unreadable ranges. The buffer is reused: a new allocation per segment took longer than reading
/// and checking.
fn load(
    segment: &Present,
    geometry: &Geometry,
    buffer: &mut Vec<u8>,
) -> io::Result<Vec<Range<u64>>> {
    let area = segment.area.as_ref();
    let bytes = geometry.extent(area.bytes()) as usize;
    if buffer.len() != bytes {
        *buffer = vec![0; bytes];
    }
    let lost = read_around_errors(area, buffer)?;
    if !lost.is_empty() {
        tracing::error!(
            segment = segment.number,
            ?lost,
            "the disk could not read part of the log; treating that part as corrupt. Check the \
             disk"
        );
    }
    Ok(lost)
}

/// Describes corruption in a range that the device cannot read.
const UNREADABLE: &str = "the device cannot read it";
