//! The log itself: appending and flushing.

mod history;
mod open;
mod properties;
mod superblock;
mod trim;

use crate::api::{Durability, LogStatistics, Lsn, Record};
use crate::error::{Failure, LogError};
use crate::format::{Geometry, Header, Kind, record_bytes};
use crate::index::Index;
use crate::maintenance::MaintenanceThread;
use crate::medium::{Area, Medium};
use crate::recovery::Segment;
use crate::segments::{SegmentAllocator, ZeroFill};
use crate::side_file::SideFile;
use crate::sync::group::{STAGED_BYTES_MAX, SyncGroup, WriteResult};
use crate::sync::staging::Staging;
use crate::sync::sync_thread::SyncThread;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Ballot, Buggify, Entry, Slot, Value, ensures};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Without a sync thread, we only time one in this many flushes, because reading the clock twice
/// takes longer than the flush itself.
const FLUSHES_PER_SAMPLE: u64 = 16;

static NO_VALUE: Value = Value::noop();

/// One replica's durable log, to be used from a single thread. See the crate documentation for an
/// example.
#[derive(Debug)]
pub struct Log {
    medium: Arc<dyn Medium>,
    pub(crate) geometry: Geometry,
    allocator: Arc<SegmentAllocator>,
    /// In log order, never empty. Records are appended to the last one.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) index: Index,
    /// The first slot of each leading segment that recovery has skipped.
    skipped: VecDeque<Slot>,
    writer: Writer,
    maintenance: Option<MaintenanceThread>,
    /// The offset in the last segment at which the allocator needs to hear of the log's progress.
    milestone: u64,
    epoch: u32,
    /// The position after the last record.
    end: u64,
    /// Offset of the next record in the last segment.
    offset: u64,
    /// The current batch; `None` between batches.
    batch: Option<BatchStart>,
    /// The position below which everything is durable.
    durable_end: u64,
    promised: Ballot,
    commit_slot: Slot,
    last_slot: Slot,
    appended: Lsn,
    durable: Lsn,
    statistics: LogStatistics,
    /// Set after a fatal failure, with its reason. The log then accepts no more records.
    poisoned: Option<Arc<str>>,
    /// The error from the last append or flush that ran out of space.
    full: Option<Arc<str>>,
    /// Whether recovery found the end of the log lost, and we have not repeated its promise yet.
    ends_in_gap: bool,
    buggify: Buggify,
}

#[derive(Clone, Copy, Debug)]
struct BatchStart {
    /// Offset of the first record.
    offset: u64,
    /// The position after the previous batch.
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
    /// The group being filled. This is the only reference to it.
    staged: Arc<SyncGroup>,
    /// An empty group for reuse.
    spare: Option<Arc<SyncGroup>>,
    /// Whether a flush was requested while the sync thread was busy.
    flush_wanted: bool,
}

impl Log {
    /// Stages a record. `commit_slot` is the highest chosen slot known to the caller. It is stored
    /// in the record's header, for recovery.
    ///
    /// # Errors
    /// After [`LogError::Full`] or [`LogError::WouldBlock`] the record was not staged, and you can
    /// retry later. [`LogError::TooLarge`] means that the value exceeds the size limit.
    /// [`LogError::Poisoned`] is permanent.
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

        if self.ends_in_gap {
            self.repeat_promise()?;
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
    /// Every record states the last slot before it, so recovery learns of the truncation from
    /// whichever record comes next. We repeat the promise to make sure that there is one.
    fn truncate(&mut self, last_slot: Slot) -> Result<(), LogError> {
        self.index.truncate(last_slot);
        self.last_slot = last_slot;
        match self.repeat_promise() {
            // Without this record, the next start finds the old corruption and repairs it again,
            // which is safe.
            Err(LogError::Full { .. } | LogError::WouldBlock) => Ok(()),
            done => done,
        }
    }

    /// Stages a record that only states the promise and the last slot. It is internal to the log
    /// and gets no [`Lsn`].
    #[cold]
    fn repeat_promise(&mut self) -> Result<(), LogError> {
        self.make_room(record_bytes(0))?;
        self.put(Kind::Promise, self.last_slot, self.promised, &NO_VALUE)?;
        self.ends_in_gap = false;
        self.describe_staged();
        Ok(())
    }

    /// Starts making all staged records durable.
    ///
    /// Without a sync thread, a single persist makes them durable before this returns. With a sync
    /// thread, a sync starts now. If one is already running, the next sync starts with the first
    /// call to `flush` or [`Log::durable`] after it finishes.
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

    /// Returns the last durable record, without blocking. Also starts the next sync if one was
    /// requested and the previous one has finished.
    ///
    /// # Errors
    /// [`LogError::Poisoned`] after a failed sync. This is permanent.
    pub fn durable(&mut self) -> Result<Lsn, LogError> {
        self.check()?;
        self.advance()?;
        Ok(self.durable)
    }

    /// Flushes, and blocks until the record is durable.
    ///
    /// # Errors
    /// Same as [`Log::flush`], plus [`LogError::Full`] if the disk is full. The records then stay
    /// staged.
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

    /// Prefaults the pages of the current and the next segment now, and makes the maintenance
    /// prefault later segments. This only applies to memory-mapped backends.
    ///
    /// Without it, about one in 20 short records hits a page fault, which takes longer than a whole
    /// commit with one-sided writes. The cost is that both segments use memory from now on.
    pub fn prefault(&self) {
        if let Writer::Direct(_) = self.writer {
            self.allocator.prefaults.store(true, Ordering::Relaxed);
            written_directly(&self.segments).touch(self.offset, self.geometry.segment_bytes);
            // Ignore errors: they recur, and are reported, when the segment is needed.
            while let Ok(true) = self.allocator.prepare() {}
        }
    }

    /// Keeps up to `bytes` of trimmed segments for reuse, and never fewer than two. Any others are
    /// removed, by [`crate::Maintenance`] if it is in use.
    ///
    /// A new segment is filled with zeros first, which doubles the bytes written. To avoid that,
    /// pass at least as much as one trim frees.
    pub fn keep_spares(&self, bytes: u64) {
        self.allocator.keep_spares(bytes);
    }

    /// Replaces the contents of `file` without a sync, so that they survive a crash of the process
    /// but perhaps not of the machine. If the log has a sync thread, the caller never waits for the
    /// disk. A failure leaves the old contents or none, and is only logged.
    pub fn overwrite(&self, file: &SideFile, contents: &[u8]) {
        let overwrite = file.overwrite(contents);
        match &self.writer {
            Writer::Direct(_) => overwrite.run(),
            Writer::Grouped(grouped) => grouped.thread.overwrite(overwrite),
        }
    }

    /// The commit slot that the newest record states, or that recovery has found.
    #[must_use]
    pub fn commit_slot(&self) -> Slot {
        self.commit_slot
    }

    /// Flushes, waits, and records the durable end in the superblock, so that later corruption of
    /// the last batch is detected. Dropping a log does the same without the flush.
    ///
    /// # Errors
    /// Same as [`Log::wait_durable`].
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
                tracing::error!(
                    %reason,
                    "writing to the log failed, so it accepts no more records. Check the disk, \
                     then restart the replica"
                );
                let reason = self.poisoned.get_or_insert_with(|| Arc::clone(reason));
                LogError::Poisoned { reason: Arc::clone(reason) }
            }
        }
    }
}

/// Placement of records.
impl Log {
    /// Makes sure that there is space for a record of `bytes`, starting a new segment if necessary.
    ///
    /// With the `file` backend, only the sync thread finds out that the disk is full, and it does
    /// so later. We therefore accept records until `STAGED_BYTES_MAX` bytes are waiting. At that
    /// point the log counts as full if the sync thread has run out of space, and as merely slow
    /// otherwise.
    fn make_room(&mut self, bytes: u64) -> Result<(), LogError> {
        if let Writer::Grouped(grouped) = &self.writer {
            let what = grouped.thread.full();
            if grouped.staged.len() >= STAGED_BYTES_MAX {
                let what = what.or_else(|| self.full.clone()).ok_or(LogError::WouldBlock)?;
                return Err(self.fail(&Failure::Full(what)));
            }
        }

        if self.buggify.has(Point::StagedFull) {
            return Err(
                self.fail(&Failure::Full("no space left (a fault injected for testing)".into()))
            );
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

    /// Ends the batch and continues in a new segment that is large enough for a record of `bytes`.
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
        self.milestone = 0;
        Ok(())
    }

    /// The size of the last segment. A segment that holds a record larger than `segment_bytes` is a
    /// multiple of that size. It uses up as many segment numbers, because positions are computed
    /// from the number. Until the sync thread has created the file, we derive the size from the
    /// staged records.
    fn current_extent(&self) -> u64 {
        let file_bytes = self.current().area.as_ref().map_or(0, |area| area.bytes());
        let used = self.offset.next_multiple_of(self.geometry.segment_bytes);
        self.geometry.extent(file_bytes).max(used)
    }

    /// The first unused segment number.
    fn next_number(&self) -> u64 {
        self.current().number + self.current_extent() / self.geometry.segment_bytes
    }

    fn current(&self) -> &Segment {
        self.segments.back().expect("a log has a segment: recovery makes one")
    }

    /// Writes a record at the end of the log and returns its position. The caller has made space
    /// for it.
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
            *self.batch.get_or_insert(BatchStart { offset: self.offset, previous_end: self.end });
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
        if self.offset >= self.milestone {
            self.milestone = self.allocator.on_progress(self.offset);
        }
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

    fn on_synced(
        &mut self,
        outcome: WriteResult,
        group: Option<Arc<SyncGroup>>,
    ) -> Result<(), LogError> {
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

    /// Records the durable end in the superblock. Unlike the watermark, the superblock is synced.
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

    /// Whether read-ahead is worthwhile, which it is when every read is a system call.
    pub(crate) fn reads_ahead(&self) -> bool {
        self.medium.durability() > Durability::Volatile
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.maintenance = None;
        if let Writer::Grouped(grouped) = &mut self.writer {
            grouped.thread.stop();
        }
        let sealed = self.advance().and_then(|()| self.seal());
        if let (Err(error), None) = (sealed, &self.poisoned) {
            tracing::warn!(
                %error,
                "could not record where the log ends while closing it; this does not affect the \
                 records already written, but check the disk for errors and free space"
            );
        }
    }
}

impl Grouped {
    fn staged_mut(&mut self) -> &mut SyncGroup {
        Arc::get_mut(&mut self.staged).expect("the staged group has no other reference")
    }

    fn stage(&mut self, begins: Option<(u64, BatchStart)>, header: &[u8], payload: &[u8]) {
        let group = self.staged_mut();
        if let Some((number, batch)) = begins {
            group.begin(number, batch.previous_end, batch.offset);
        }
        group.put(header);
        group.put(payload);
        group.pad(crate::format::WORD_BYTES);
    }

    /// Pads the staged group and replaces it by an empty one. Also returns the bytes of padding.
    fn take_staged(&mut self, alignment: u64) -> (Arc<SyncGroup>, u64) {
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

pub(crate) fn nanos_since(begin: Instant) -> u64 {
    u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
