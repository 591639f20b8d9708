//! A log's sync worker, which writes groups, retires segments and prepares the next segment.

use crate::error::Failure;
use crate::log::nanos_since;
use crate::medium::Area;
use crate::segments::Retired;
use crate::segments::{SegmentAllocator, ZeroFill};
use crate::side_file::Overwrite;
use crate::sync::group::{Piece, SyncGroup, WriteResult};
use crate::sync::mailbox::{Mailbox, SyncTask};
use quorate_consensus::Nanos;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

/// The next segment is only filled with zeros while the mean group size is at most this.
///
/// One in every [`PREPARE_EVERY`] groups is followed by a fill step, so that the next segment is
/// ready by the time a 64 MiB segment is full. Filling doubles the bytes written, and for large
/// groups that costs more than it saves. On ext4, the first write to reserved blocks is 50 percent
/// slower at 4 KiB, but only 5 to 7 percent slower at 256 KiB and 1 MiB.
const PREPARE_AFTER_BYTES_MAX: usize = 32 << 10;
const PREPARE_EVERY: u64 = 4;
/// Each group contributes one part in this many to the mean size.
const RECENT_GROUPS: usize = 16;

/// Called by the sync thread when a sync finishes.
pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// The worker's state. It runs on the log's own thread, on a [`crate::SyncExecutor`], or in a
/// simulator.
pub(crate) struct Worker {
    mailbox: Arc<Mailbox>,
    allocator: Arc<SegmentAllocator>,
    /// The segment written last.
    current: (u64, Arc<dyn Area>),
    wake: Wake,
    /// The durable pieces of the current group. A full disk can interrupt it between two pieces.
    finished: usize,
    /// Whether the next segment still needs preparation.
    prepare: bool,
    /// The number of groups written.
    groups: u64,
    /// Exponential moving average of their size.
    mean_group_bytes: usize,
    /// Dropped with the worker, before waiting threads are notified.
    alive: Option<Arc<()>>,
}

impl Worker {
    /// `current` is the segment that the log appends to.
    pub(crate) fn new(
        mailbox: Arc<Mailbox>,
        allocator: Arc<SegmentAllocator>,
        current: (u64, Arc<dyn Area>),
        wake: Wake,
    ) -> Self {
        Self {
            mailbox,
            allocator,
            current,
            wake,
            finished: 0,
            prepare: true,
            groups: 0,
            mean_group_bytes: 0,
            alive: None,
        }
    }

    /// Whether a task is available.
    pub(crate) fn is_due(&self) -> bool {
        let messages = self.mailbox.lock();
        messages.group.is_some()
            || messages.overwrite.is_some()
            || !messages.retirements.is_empty()
            || messages.stop
            || self.should_prepare()
    }

    /// The size of the group that the next task writes.
    pub(crate) fn due_bytes(&self) -> usize {
        self.mailbox.lock().group.as_ref().map_or(0, |group| group.len())
    }

    /// Large groups need all of the disk's bandwidth, even if there are short pauses between them.
    fn should_prepare(&self) -> bool {
        self.prepare && self.mean_group_bytes <= PREPARE_AFTER_BYTES_MAX
    }

    /// Runs the next task, if there is one; returns whether the worker continues after it.
    pub(crate) fn step(&mut self) -> Option<bool> {
        // A simulator charges a sync for each step, which an overwrite doesn't need.
        let overwrite = self.mailbox.lock().overwrite.take();
        overwrite.into_iter().for_each(Overwrite::run);
        let task = self.mailbox.lock().next_task(self.should_prepare())?;
        Some(self.run_task(task))
    }

    /// Sets a token that is dropped with the worker.
    pub(crate) fn set_alive(&mut self, alive: Arc<()>) {
        self.alive = Some(alive);
    }

    /// Reports a panic as a failure of the log.
    pub(crate) fn report_panic(&self) {
        // Without an outcome the log would wait forever for the group in flight.
        let result =
            Err(Failure::Fatal("the sync thread panicked; this is a bug, please report it".into()));
        self.report(WriteResult { made: Vec::new(), syncs: 0, nanos: 0, result });
    }

    /// Runs tasks until the log stops the worker or a write fails.
    pub(crate) fn run(mut self) {
        let started_at = Instant::now();
        loop {
            let task = self.wait_for_task(started_at);
            if !self.run_task(task) {
                return;
            }
        }
    }

    /// A client that waits for each reply sends its next command soon after a sync. Polling for it
    /// takes this thread's wake-up off that command's latency.
    fn wait_for_task(&self, started_at: Instant) -> SyncTask {
        loop {
            let now = Nanos(nanos_since(started_at));
            let mut messages = self.mailbox.lock();
            if let Some(task) = messages.next_task(self.should_prepare()) {
                messages.spin.on_work(now);
                return task;
            }
            if messages.spin.continues(now) {
                drop(messages);
                thread::yield_now();
            } else {
                self.mailbox.changed.wait(&mut messages);
            }
        }
    }

    /// Returns whether the worker continues.
    fn run_task(&mut self, task: SyncTask) -> bool {
        match task {
            SyncTask::Stop => false,
            SyncTask::Retire(first_segment, retired) => {
                self.retire(first_segment, retired);
                true
            }
            SyncTask::PrepareSegment => {
                self.prepare = self.prepare_step();
                true
            }
            SyncTask::Overwrite(overwrite) => {
                overwrite.run();
                true
            }
            SyncTask::Write(group) => self.write_and_report(group),
        }
    }

    fn write_and_report(&mut self, group: Arc<SyncGroup>) -> bool {
        let segment_before = self.current.0;
        let bytes = group.len();
        let outcome = self.write(&group);
        let fatal = matches!(outcome.result, Err(Failure::Fatal(_)));

        // The log's thread reuses the buffer once it has the only reference.
        drop(group);
        self.report(outcome);
        if fatal {
            return false;
        }

        // Under constant load the worker is never idle, so preparation also runs between groups.
        // The next group waits for each step: see `PREPARE_AFTER_BYTES_MAX`.
        self.prepare |= self.current.0 != segment_before;
        self.groups += 1;
        self.mean_group_bytes =
            (self.mean_group_bytes * (RECENT_GROUPS - 1) + bytes) / RECENT_GROUPS;
        if self.should_prepare() && self.groups.is_multiple_of(PREPARE_EVERY) {
            self.prepare = self.prepare_step();
        }
        true
    }

    /// Runs one step of preparing the next segment, and returns whether more steps are needed.
    /// Errors are only logged, because they recur, and are reported, when the segment is needed.
    fn prepare_step(&self) -> bool {
        self.allocator.prepare().unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot preallocate the next log segment; will try again when it is needed. Check \
                 the disk and its free space"
            );
            false
        })
    }

    fn retire(&self, first_segment: u64, retired: Vec<Retired>) {
        if let Err(error) = self.allocator.retire(first_segment, retired) {
            tracing::error!(%error, "cannot recycle or remove old log segments. Check the disk");
            let reason = || error.to_string().into();
            self.mailbox.lock().retire_failure.get_or_insert_with(reason);
            (self.wake)();
        }
    }

    fn write(&mut self, group: &SyncGroup) -> WriteResult {
        let begin = Instant::now();
        let mut made = Vec::new();
        let first = self.finished;
        let result = self.write_pieces(group, &mut made);
        let syncs = (self.finished - first) as u64;
        if result.is_ok() {
            self.finished = 0;
        }

        WriteResult { made, syncs, nanos: nanos_since(begin), result }
    }

    fn write_pieces(
        &mut self,
        group: &SyncGroup,
        made: &mut Vec<(u64, Arc<dyn Area>)>,
    ) -> Result<(), Failure> {
        for piece in &group.pieces[self.finished..] {
            if piece.segment != self.current.0 {
                let Piece { segment, previous_end, .. } = *piece;
                let area =
                    self.allocator.create(segment, previous_end, piece.end(), ZeroFill::Partial);
                let area = area.map_err(|error| Failure::of_write(&error))?;
                made.push((piece.segment, Arc::clone(&area)));
                self.current = (piece.segment, area);
            }

            group.write_piece(piece, self.current.1.as_ref())?;
            self.finished += 1;
        }
        self.allocator.record_durable(group.end, group.promised)
    }

    fn report(&self, outcome: WriteResult) {
        self.mailbox.publish(outcome);
        (self.wake)();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if thread::panicking() {
            self.report_panic();
        }
        self.alive = None;
        self.mailbox.changed.notify_all();
    }
}
