//! The log: opening, appending, flushing, trimming.

mod properties;
mod superblock;

use crate::api::{Durability, LogOptions, LogStatistics, Lsn, Record, Recovered};
use crate::error::Failure;
use crate::error::{LogError, OpenError};
use crate::format::{Geometry, Header, Kind, record_bytes};
use crate::index::Index;
use crate::maintenance::Maintenance;
use crate::medium::{Area, Medium, open_medium};
use crate::recovery::{self, Segment};
use crate::segments::Retired;
use crate::segments::{SegmentAllocator, ZeroFill, segment_name};
use crate::sync::executor::SyncExecutor;
use crate::sync::group::{Group, Outcome, STAGED_BYTES_MAX};
use crate::sync::staging::Staging;
use crate::sync::sync_thread::{Driver, SyncSteps, SyncThread};
use crate::sync::worker::Wake;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Entry, Incarnation, Slot, Value, ensures, requires};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Without a sync thread only one flush in this number is timed: a flush takes less time than two
/// clock reads.
const FLUSHES_PER_SAMPLE: u64 = 16;

static NO_VALUE: Value = Value::noop();

/// The durable log of one replica, for use by one thread. See the crate documentation.
#[derive(Debug)]
pub struct Log {
    medium: Arc<dyn Medium>,
    pub(crate) geometry: Geometry,
    allocator: Arc<SegmentAllocator>,
    /// In log order, never empty. Records are appended to the last one.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) index: Index,
    writer: Writer,
    epoch: u32,
    /// The position behind the last record.
    end: u64,
    /// Offset of the next record in the last segment.
    offset: u64,
    /// The current batch; `None` between batches.
    batch: Option<Batch>,
    /// The position below which everything is durable.
    durable_end: u64,
    promised: Ballot,
    commit_slot: Slot,
    last_slot: Slot,
    appended: Lsn,
    durable: Lsn,
    statistics: LogStatistics,
    /// The reason of a fatal failure. The log accepts no more records.
    poisoned: Option<Arc<str>>,
    /// The error of the last append or flush that found no space.
    full: Option<Arc<str>>,
    buggify: Buggify,
}

#[derive(Clone, Copy, Debug)]
struct Batch {
    /// Offset of the first record.
    offset: u64,
    /// The position behind the previous batch.
    previous_end: u64,
}

#[derive(Debug)]
enum Writer {
    /// A flush writes and persists on the caller's thread.
    Direct(Staging),
    /// A flush submits the staged records to a sync thread.
    Grouped(Grouped),
}

#[derive(Debug)]
struct Grouped {
    thread: SyncThread,
    /// The group that is being filled. It has no other reference.
    staged: Arc<Group>,
    /// An empty group for reuse.
    spare: Option<Arc<Group>>,
    /// Whether a flush was requested while the sync thread was busy.
    flush_wanted: bool,
}

impl Log {
    /// Opens the log in `options.directory`, and formats the directory if it is empty.
    ///
    /// `fresh` is the incarnation of a newly formatted log. `wake` is called on the sync thread for
    /// each finished sync; media without a sync thread never call it. An existing log keeps its
    /// segment size.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Result<(Self, Recovered), OpenError> {
        let medium = open_medium(options.medium, &options.directory)?;
        Self::open_on(medium, options, fresh, wake)
    }

    /// Opens the log on `medium`. `options.directory` and `options.medium` are ignored.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_on(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Result<(Self, Recovered), OpenError> {
        Self::open_by(medium, options, fresh, wake, Driver::Thread)
    }

    /// Opens the log in `options.directory` like [`Log::open`], but syncs on the threads of
    /// `executor`. For processes with many logs.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_with(
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
        executor: &dyn SyncExecutor,
    ) -> Result<(Self, Recovered), OpenError> {
        let medium = open_medium(options.medium, &options.directory)?;
        Self::open_by(medium, options, fresh, wake, Driver::Executor(executor))
    }

    /// Opens the log on `medium` without a sync thread, for simulators.
    ///
    /// The caller runs each task of the sync thread with [`SyncSteps::step`]. Each [`Log::durable`]
    /// retries a write to a full disk.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_stepped(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        steps: &SyncSteps,
    ) -> Result<(Self, Recovered), OpenError> {
        Self::open_by(medium, options, fresh, Arc::new(|| {}), Driver::Steps(steps))
    }

    fn open_by(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        wake: Wake,
        driver: Driver<'_>,
    ) -> Result<(Self, Recovered), OpenError> {
        let steps = match driver {
            Driver::Steps(steps) => Some(steps),
            Driver::Thread | Driver::Executor(_) => None,
        };

        let opened = recovery::open(&medium, options, fresh)?;
        let allocator = Arc::new(opened.allocator);
        let writer = Writer::new(&medium, &allocator, &opened.segments, wake, driver)?;
        let mut log = Self {
            medium,
            geometry: opened.geometry,
            allocator,
            segments: opened.segments,
            index: opened.index,
            writer,
            epoch: opened.epoch,
            end: opened.end,
            offset: opened.offset,
            batch: None,
            durable_end: opened.end,
            promised: opened.recovered.promised,
            commit_slot: opened.recovered.commit_slot,
            last_slot: opened.recovered.last_slot,
            appended: Lsn(0),
            durable: Lsn(0),
            statistics: LogStatistics::default(),
            poisoned: None,
            full: None,
            buggify: steps.map(|steps| steps.buggify.clone()).unwrap_or_default(),
        };

        // The header behind a gap bounds what the gap can have held, and with it the slots that
        // count as damaged. At the end of the log there is none yet, so the present promise has
        // served as that bound. If the next record were a higher promise, the next opening would
        // doubt entries that this one has trusted, and that no repair has therefore replaced.
        if opened.recovered.end_lost {
            // A failure has poisoned the log, which its next call reports.
            let _ = log.repeat_promise();
        }
        Ok((log, opened.recovered))
    }

    /// Stages a record. `commit_slot` is the highest chosen slot known to the caller. It is
    /// stored in the record's header, for recovery.
    ///
    /// # Errors
    /// [`LogError::Full`] or [`LogError::WouldBlock`]: the record was not staged, retry later.
    /// [`LogError::TooLarge`]. [`LogError::Poisoned`]: permanent.
    pub fn append(&mut self, record: &Record, commit_slot: Slot) -> Result<Lsn, LogError> {
        self.check()?;
        let (kind, slot, ballot, value) = match record {
            Record::Promise(ballot) => (Kind::Promise, self.last_slot, *ballot, &NO_VALUE),
            Record::Entry(Entry { slot, ballot, value }) => {
                (Kind::Entry(value.kind), *slot, *ballot, value)
            }
        };

        let bytes = value.bytes.len();
        let bytes_max = self.value_bytes_max();
        if bytes > bytes_max {
            return Err(LogError::TooLarge { bytes, bytes_max });
        }

        self.make_room(record_bytes(bytes as u64))?;
        self.commit_slot = self.commit_slot.max(commit_slot);
        self.promised = self.promised.max(ballot);
        let position = self.put(kind, slot, ballot, value)?;
        if let Kind::Entry(_) = kind {
            self.index.insert(slot, position);
            self.last_slot = self.last_slot.max(slot);
            if let Some(segment) = self.segments.back_mut() {
                segment.last_slot = segment.last_slot.max(slot);
            }
        }

        self.appended.0 += 1;
        self.statistics.records += 1;
        self.statistics.payload_bytes += bytes as u64;
        self.describe_staged();

        ensures!(
            checked,
            A5,
            self.durable < self.appended && self.promised >= ballot,
            "a record is durable after it was appended, and carries its promise"
        );

        Ok(self.appended)
    }

    /// Tells the sync thread what becomes durable with the staged records.
    fn describe_staged(&mut self) {
        if let Writer::Grouped(grouped) = &mut self.writer {
            let staged = grouped.staged_mut();
            staged.lsn = self.appended;
            staged.end = self.end;
            staged.promised = self.promised;
        }
    }

    /// Drops the entries above `last_slot`.
    ///
    /// Every record states the last slot before it, so any next one tells recovery. In case none
    /// follows, the promise is repeated.
    fn truncate(&mut self, last_slot: Slot) -> Result<(), LogError> {
        self.index.truncate(last_slot);
        self.last_slot = last_slot;
        self.repeat_promise()
    }

    /// Stages a record that only states the promise and the last slot. It is not the caller's, and
    /// has no [`Lsn`].
    fn repeat_promise(&mut self) -> Result<(), LogError> {
        let written = self
            .make_room(record_bytes(0))
            .and_then(|()| self.put(Kind::Promise, self.last_slot, self.promised, &NO_VALUE));
        match written {
            Ok(_) => self.describe_staged(),
            // A start without this record finds the old damage and repairs it again, which is safe.
            Err(LogError::Full { .. } | LogError::WouldBlock) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Starts to make all staged records durable.
    ///
    /// Without a sync thread, one persist makes them durable before this returns. With one, a sync
    /// starts now, or on the next call of this or of [`Log::durable`] after the current sync.
    ///
    /// # Errors
    /// [`LogError::Poisoned`]. A full disk is not an error: the records stay staged.
    pub fn flush(&mut self) -> Result<(), LogError> {
        self.check()?;
        match &mut self.writer {
            Writer::Direct(_) => match self.persist_batch() {
                Err(LogError::Full { .. }) => Ok(()),
                done => done,
            },
            Writer::Grouped(grouped) => {
                grouped.flush_wanted = true;
                self.advance()
            }
        }
    }

    /// The last durable record. Never blocks. Starts the next sync if one was requested and the
    /// previous one has finished.
    ///
    /// # Errors
    /// [`LogError::Poisoned`] after a failed sync: permanent.
    pub fn durable(&mut self) -> Result<Lsn, LogError> {
        self.check()?;
        self.advance()?;
        Ok(self.durable)
    }

    /// Flushes, and blocks until the record is durable.
    ///
    /// # Errors
    /// As [`Log::flush`]; [`LogError::Full`] if the disk is full: the records stay staged.
    pub fn wait_durable(&mut self, lsn: Lsn) -> Result<(), LogError> {
        let lsn = lsn.min(self.appended);
        self.flush()?;
        while self.durable()? < lsn {
            let full = match &self.writer {
                Writer::Direct(_) => self.full.clone(),
                Writer::Grouped(grouped) => grouped.thread.full(),
            };
            if let Some(what) = full {
                return Err(LogError::Full { what });
            }
            if let Writer::Grouped(grouped) = &mut self.writer {
                grouped.flush_wanted = true;
                grouped.thread.wait();
            }
        }

        Ok(())
    }

    /// Removes records of slots below `below`, in whole segments. Their files are reused. The
    /// promise and the commit slot are kept.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn trim(&mut self, below: Slot) -> Result<(), LogError> {
        self.trim_keeping(below, 0)
    }

    /// On a mapped medium, takes the page faults of the current segment and of the next one now,
    /// and those of later ones in the [`Maintenance`]. Otherwise one in about 20 short records
    /// meets a fault, which takes longer than a commit by one-sided writes. Both segments occupy
    /// memory from now on.
    pub fn prefault(&self) {
        if let Writer::Direct(_) = self.writer {
            self.allocator.prefaults.store(true, Ordering::Relaxed);
            written_directly(&self.segments).touch(self.offset);
            // An error occurs again, and is reported, when the segment is needed.
            while let Ok(true) = self.allocator.prepare() {}
        }
    }

    /// Moves segment creation and removal to the caller's thread.
    ///
    /// `notify` is called, on either thread of the log, when [`Maintenance`] has work. If the
    /// caller is late, the log does the work itself.
    pub fn maintenance(&self, notify: Arc<dyn Fn() + Send + Sync>) -> Maintenance {
        Maintenance::new(Arc::clone(&self.allocator), notify)
    }

    /// Keeps up to `bytes` of trimmed segments for reuse, and never fewer than two. Surplus ones
    /// are removed, by the [`Maintenance`] if there is one.
    ///
    /// A new segment is filled with zeros first, which doubles the bytes written. To avoid that,
    /// pass at least as much as one trim frees.
    pub fn keep_spares(&self, bytes: u64) {
        self.allocator.keep_spares(bytes);
    }

    /// As [`Log::trim`], but keeps the newest segments up to `tail_bytes`, rounded up, for replicas
    /// that are slightly behind.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn trim_keeping(&mut self, below: Slot, tail_bytes: u64) -> Result<(), LogError> {
        self.check()?;
        let count = self.trimmable_segments(below, tail_bytes);
        let mut retired = Vec::new();
        while retired.len() < count
            && let Some(first) = self.segments.front()
            && let Some(area) = first.area.clone()
        {
            requires!(
                checked,
                K5,
                first.last_slot < below && first.number < self.current().number,
                "a trimmed segment is below the requested slot, and is not the current one"
            );
            retired.push(Retired { number: first.number, area });
            self.segments.pop_front();
        }

        if retired.is_empty() {
            return Ok(());
        }
        let Some(first) = self.segments.front() else {
            return Ok(());
        };
        let first = first.number;
        self.index.trim(self.geometry.position(first, 0), below);
        match &self.writer {
            Writer::Grouped(grouped) => {
                grouped.thread.retire(first, retired);
                Ok(())
            }
            Writer::Direct(_) => {
                let retired = self.allocator.retire(first, retired);
                retired.map_err(|error| self.fail(&Failure::of_sync(&error)))
            }
        }
    }

    /// How many of the oldest segments [`Log::trim_keeping`] may remove.
    fn trimmable_segments(&self, below: Slot, tail_bytes: u64) -> usize {
        let tail = tail_bytes.div_ceil(self.geometry.segment_bytes);
        let is_trimmable = |(first, next): &(&Segment, &Segment)| {
            self.next_number() - next.number >= tail && self.can_retire(first, next, below)
        };
        self.segments.iter().zip(self.segments.iter().skip(1)).take_while(is_trimmable).count()
    }

    fn can_retire(&self, segment: &Segment, next: &Segment, below: Slot) -> bool {
        // The next segment must hold a durable record: it repeats the promise of this one.
        let next_record = self.geometry.position(next.number, self.geometry.first_offset());
        segment.last_slot < below && next_record < self.durable_end
    }

    /// Flushes, waits, and records the durable end in the superblock, so that later damage to the
    /// last batch is detected. Dropping a log does the same without the flush.
    ///
    /// # Errors
    /// As [`Log::wait_durable`].
    pub fn close(mut self) -> Result<(), LogError> {
        self.wait_durable(self.appended)?;
        self.seal()
    }

    fn check(&self) -> Result<(), LogError> {
        match &self.poisoned {
            None => Ok(()),
            Some(reason) => Err(LogError::Poisoned { reason: Arc::clone(reason) }),
        }
    }

    /// Converts a failure into an error. A fatal failure poisons the log.
    fn fail(&mut self, failure: &Failure) -> LogError {
        match failure {
            Failure::Full(what) => {
                self.full = Some(Arc::clone(what));
                LogError::Full { what: Arc::clone(what) }
            }
            Failure::Fatal(reason) => {
                tracing::error!(%reason, "the log failed: it accepts no more records");
                let reason = self.poisoned.get_or_insert_with(|| Arc::clone(reason));
                LogError::Poisoned { reason: Arc::clone(reason) }
            }
        }
    }
}

/// Placement of records.
impl Log {
    /// Ensures space for a record of `bytes`, in a new segment if necessary.
    ///
    /// On `file` a full disk shows only later, in the sync thread. Records are therefore accepted
    /// until `STAGED_BYTES_MAX` of them wait. The log is then full if that thread has met a
    /// shortage, and otherwise only slow.
    fn make_room(&mut self, bytes: u64) -> Result<(), LogError> {
        if let Writer::Grouped(grouped) = &self.writer {
            let what = grouped.thread.full();
            if grouped.staged.len() >= STAGED_BYTES_MAX {
                let what = what.or_else(|| self.full.clone()).ok_or(LogError::WouldBlock)?;
                return Err(self.fail(&Failure::Full(what)));
            }
        }

        if self.buggify.has(Point::StagedFull) {
            return Err(self.fail(&Failure::Full("injected: no space".into())));
        }

        let used = self.offset > self.geometry.first_offset();
        let fits = self.offset + bytes <= self.geometry.segment_bytes
            || self.geometry.fits(self.current_extent(), self.offset, bytes);
        if !fits || used && self.buggify.has(Point::EarlyRoll) {
            self.roll(bytes)?;
        }

        if matches!(&self.writer, Writer::Direct(staging) if staging.is_empty()) {
            self.full = None;
        }

        Ok(())
    }

    /// Ends the batch and continues in a new segment, with room for a record of `bytes`.
    fn roll(&mut self, bytes: u64) -> Result<(), LogError> {
        let number = self.next_number();
        let area = match &mut self.writer {
            Writer::Direct(_) => {
                self.persist_batch()?;
                let bytes = self.geometry.first_offset() + bytes;
                let area = self.allocator.create(number, self.end, bytes, ZeroFill::Partial);
                let area = area.map_err(|error| self.fail(&Failure::of_write(&error)))?;
                self.full = None;
                Some(area)
            }
            Writer::Grouped(grouped) => {
                let padding = grouped.staged_mut().pad(self.geometry.alignment);
                self.statistics.bytes_written += padding;
                None
            }
        };

        self.batch = None;
        self.index.break_run();
        self.segments.push_back(Segment { number, area, last_slot: Slot::ZERO });
        self.offset = self.geometry.first_offset();
        Ok(())
    }

    /// The size of the last segment. One that holds a record larger than `segment_bytes` is a
    /// multiple of that, and takes as many numbers, since a position is computed from the number.
    /// Until the sync thread has created its file, the size follows from the staged records.
    fn current_extent(&self) -> u64 {
        let file_bytes = self.current().area.as_ref().map_or(0, |area| area.bytes());
        let used = self.offset.next_multiple_of(self.geometry.segment_bytes);
        self.geometry.extent(file_bytes).max(used)
    }

    /// The first number that no segment takes.
    fn next_number(&self) -> u64 {
        self.current().number + self.current_extent() / self.geometry.segment_bytes
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("a log has a segment: recovery makes one")
    }

    /// Writes a record at the end, where space was ensured; returns its position.
    fn put(
        &mut self,
        kind: Kind,
        slot: Slot,
        ballot: Ballot,
        value: &Value,
    ) -> Result<u64, LogError> {
        let payload = &value.bytes;
        let number = self.current().number;
        let begins = self.batch.is_none();
        let batch =
            *self.batch.get_or_insert(Batch { offset: self.offset, previous_end: self.end });
        let offset = self.offset;
        let position = self.geometry.position(number, offset);
        let header = Header {
            kind,
            payload_bytes: payload.len() as u32,
            slot,
            overlap: Header::overlap(slot, self.last_slot),
            ballot,
            commit_slot: self.commit_slot,
            promised: self.promised,
            durable: batch.previous_end,
            value_checksum: value.checksum,
            epoch: self.epoch,
        };

        let bytes = header.encode(&self.geometry, position);
        let written = match &mut self.writer {
            Writer::Direct(staging) => {
                staging.put(written_directly(&self.segments), offset, &bytes, payload)
            }
            Writer::Grouped(grouped) => {
                grouped.stage(begins.then_some((number, batch)), &bytes, payload);
                Ok(())
            }
        };

        if let Err(error) = written {
            return Err(self.fail(&Failure::of_write(&error)));
        }

        self.offset += header.bytes();
        self.end = position + header.bytes();
        self.statistics.bytes_written += header.bytes();
        Ok(position)
    }

    /// Makes the batch durable with one persist, on a medium without a sync thread.
    fn persist_batch(&mut self) -> Result<(), LogError> {
        let Some(batch) = self.batch else { return Ok(()) };
        let Writer::Direct(staging) = &mut self.writer else { return Ok(()) };
        let timed = self.statistics.flushes.is_multiple_of(FLUSHES_PER_SAMPLE);
        let begin = timed.then(Instant::now);
        let area = written_directly(&self.segments);
        if let Err(error) = staging.store(area) {
            return Err(self.fail(&Failure::of_write(&error)));
        }

        if let Err(error) = area.persist(batch.offset, self.offset - batch.offset) {
            return Err(self.fail(&Failure::of_sync(&error)));
        }
        if let Err(failure) = self.allocator.record_durable(self.end, self.promised) {
            return Err(self.fail(&failure));
        }

        self.statistics.flushes += 1;
        if let Some(begin) = begin {
            self.statistics.last_flush_nanos = nanos_since(begin);
        }

        self.full = None;
        self.durable = self.appended;
        self.durable_end = self.end;
        self.end_batch(0);
        Ok(())
    }

    /// Ends a batch with `padding` bytes. The next one begins on a boundary of the medium.
    fn end_batch(&mut self, padding: u64) {
        self.statistics.bytes_written += padding;
        self.batch = None;
        self.offset = self.geometry.align_up(self.offset);
    }

    /// Processes the outcome of the last sync, and starts the next one if it was requested.
    fn advance(&mut self) -> Result<(), LogError> {
        let Writer::Grouped(grouped) = &mut self.writer else { return Ok(()) };
        if let Some((outcome, group)) = grouped.thread.poll() {
            self.on_synced(outcome, group)?;
        }

        let Writer::Grouped(grouped) = &mut self.writer else { return Ok(()) };
        if grouped.flush_wanted && grouped.thread.is_idle() {
            grouped.flush_wanted = false;
            if !grouped.staged.is_empty() {
                let (group, padding) = grouped.take_staged(self.geometry.alignment);
                grouped.thread.submit(group);
                self.end_batch(padding);
            }
        }

        Ok(())
    }

    fn on_synced(&mut self, outcome: Outcome, group: Option<Arc<Group>>) -> Result<(), LogError> {
        self.statistics.flushes += outcome.syncs;
        self.statistics.last_flush_nanos = outcome.nanos;
        for (number, area) in outcome.made {
            let made = self.segments.iter_mut().find(|segment| segment.number == number);
            if let Some(segment) = made {
                segment.area = Some(area);
            }
        }

        let Writer::Grouped(grouped) = &mut self.writer else { return Ok(()) };
        if let Some(reason) = grouped.thread.retire_failure() {
            return Err(self.fail(&Failure::Fatal(reason)));
        }

        match (outcome.result, group) {
            (Ok(()), Some(mut group)) => {
                ensures!(
                    checked,
                    A5,
                    group.lsn >= self.durable && group.lsn <= self.appended,
                    "the durable point moves forward, to what was appended"
                );
                self.durable = group.lsn;
                self.durable_end = group.end;
                self.full = None;
                if let Some(group_mut) = Arc::get_mut(&mut group) {
                    group_mut.clear();
                    grouped.spare = Some(group);
                }
                Ok(())
            }
            (Err(Failure::Full(what)), _) => {
                self.full = Some(what);
                Ok(())
            }
            (Err(failure), _) => Err(self.fail(&failure)),
            (Ok(()), None) => Ok(()),
        }
    }

    /// Records the durable end in the superblock, which unlike the watermark is synced.
    fn seal(&mut self) -> Result<(), LogError> {
        self.check()?;
        let written = {
            let mut store = self.allocator.superblock();
            if store.current.durable == self.durable_end {
                return Ok(());
            }
            store.current.durable = self.durable_end;
            store.write()
        };
        written.map_err(|error| self.fail(&Failure::of_sync(&error)))
    }

    /// The bytes of this range, if they are staged or in flight.
    pub(crate) fn unwritten(&self, number: u64, offset: u64, length: usize) -> Option<&[u8]> {
        let grouped = match &self.writer {
            Writer::Direct(staging) if number == self.current().number => {
                return staging.slice(offset, length);
            }
            Writer::Direct(_) => return None,
            Writer::Grouped(grouped) => grouped,
        };
        let staged = grouped.staged.slice(number, offset, length);
        staged.or_else(|| grouped.thread.unfinished()?.slice(number, offset, length))
    }

    /// Whether read-ahead pays: where each read is a system call.
    pub(crate) fn reads_ahead(&self) -> bool {
        self.medium.durability() > Durability::Volatile
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if let Writer::Grouped(grouped) = &mut self.writer {
            grouped.thread.stop();
        }
        let sealed = self.advance().and_then(|()| self.seal());
        if let (Err(error), None) = (sealed, &self.poisoned) {
            tracing::warn!(%error, "the durable end of the log was not recorded");
        }
    }
}

impl Writer {
    fn new(
        medium: &Arc<dyn Medium>,
        allocator: &Arc<SegmentAllocator>,
        segments: &VecDeque<Segment>,
        wake: Wake,
        driver: Driver<'_>,
    ) -> Result<Self, OpenError> {
        let current = segments.back().and_then(|last| Some((last.number, last.area.clone()?)));
        let current = match current {
            Some(current) if medium.profile().sync_thread => current,
            _ => return Ok(Self::Direct(Staging::default())),
        };
        let path = medium.path(&segment_name(current.0));
        let thread = SyncThread::start(Arc::clone(allocator), current, wake, driver)
            .map_err(|source| OpenError::Io { action: "start a thread for", path, source })?;
        let staged = Arc::default();
        Ok(Self::Grouped(Grouped { thread, staged, spare: None, flush_wanted: false }))
    }
}

impl Grouped {
    fn staged_mut(&mut self) -> &mut Group {
        Arc::get_mut(&mut self.staged).expect("the staged group has no other reference")
    }

    fn stage(&mut self, begins: Option<(u64, Batch)>, header: &[u8], payload: &[u8]) {
        let group = self.staged_mut();
        if let Some((number, batch)) = begins {
            group.begin(number, batch.previous_end, batch.offset);
        }
        group.put(header);
        group.put(payload);
        group.pad(crate::format::WORD_BYTES);
    }

    /// Pads the staged group and replaces it by an empty one. Also returns the bytes of padding.
    fn take_staged(&mut self, alignment: u64) -> (Arc<Group>, u64) {
        let padding = self.staged_mut().pad(alignment);
        let empty = self.spare.take().unwrap_or_default();
        (std::mem::replace(&mut self.staged, empty), padding)
    }
}

/// The area of the last segment, on a medium without a sync thread.
fn written_directly(segments: &VecDeque<Segment>) -> &dyn Area {
    let area = segments.back().and_then(|last| last.area.as_ref());
    area.expect("without a sync thread, segments are created before use").as_ref()
}

fn nanos_since(begin: Instant) -> u64 {
    u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
