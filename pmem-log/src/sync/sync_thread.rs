//! The log's handle to its sync worker, and the different ways to run that worker.

use crate::error::Failure;
use crate::medium::Area;
use crate::segments::Retired;
use crate::segments::SegmentAllocator;
use crate::side_file::Overwrite;
use crate::sync::executor::{SyncExecutor, SyncWorker};
use crate::sync::group::{SyncGroup, WriteResult};
use crate::sync::mailbox::Mailbox;
use crate::sync::worker::{Wake, Worker};
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::spin::Spin;
use quorate_consensus::{Buggify, Nanos};
use std::fmt;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The delay before a write to a full disk is retried.
const FULL_RETRY: Duration = Duration::from_millis(20);

/// How often to check whether an executor's worker has exited, in case we miss its notification.
const END_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The log's handle to its sync worker.
pub(crate) struct SyncThread {
    mailbox: Arc<Mailbox>,
    /// `None` once stopped.
    running: Option<Running>,
    waiting: Option<DiskFull>,
    in_flight: Option<Arc<SyncGroup>>,
}

/// Where the worker runs. See [`SyncDriver`].
enum Running {
    Thread(JoinHandle<()>),
    Steps(SyncSteps),
    Executor {
        notify: Box<dyn Fn() + Send + Sync>,
        /// Can be upgraded while the worker exists.
        alive: Weak<()>,
    },
}

/// A group that did not fit on the disk. It is submitted again after [`FULL_RETRY`].
struct DiskFull {
    group: Arc<SyncGroup>,
    since: Instant,
    error: Arc<str>,
}

impl fmt::Debug for SyncThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncThread")
            .field("in_flight", &self.in_flight.is_some())
            .field("waiting", &self.waiting.is_some())
            .finish_non_exhaustive()
    }
}

impl SyncThread {
    /// `current` is the segment that the log appends to.
    pub(crate) fn start(
        allocator: Arc<SegmentAllocator>,
        current: (u64, Arc<dyn Area>),
        wake: Wake,
        driver: SyncDriver<'_>,
    ) -> io::Result<Self> {
        let mailbox = Arc::<Mailbox>::default();
        let mut worker = Worker::new(Arc::clone(&mailbox), allocator, current, wake);
        let running = match driver {
            SyncDriver::Thread => {
                Running::Thread(quorate_ffi::thread::spawn("quorate-sync", move || worker.run())?)
            }
            SyncDriver::Steps(steps) => {
                *steps.worker() = Some(worker);
                Running::Steps(steps.clone())
            }
            SyncDriver::Executor(executor) => {
                let token = Arc::new(());
                let alive = Arc::downgrade(&token);
                worker.set_alive(token);
                Running::Executor { notify: executor.adopt(SyncWorker(Some(worker))), alive }
            }
        };
        Ok(Self { mailbox, running: Some(running), waiting: None, in_flight: None })
    }

    pub(crate) fn set_spin(&self, limit: Nanos) {
        self.mailbox.lock().spin = Spin::new(limit);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_none()
    }

    /// The group that was submitted and is not durable yet.
    pub(crate) fn unfinished(&self) -> Option<&Arc<SyncGroup>> {
        self.in_flight.as_ref().or_else(|| self.waiting.as_ref().map(|full| &full.group))
    }

    /// The error of the group that did not fit on the disk.
    pub(crate) fn full(&self) -> Option<Arc<str>> {
        self.waiting.as_ref().map(|full| Arc::clone(&full.error))
    }

    /// Submits a group. The worker must be idle.
    pub(crate) fn submit(&mut self, group: Arc<SyncGroup>) {
        assert!(self.in_flight.is_none(), "one group at a time is in flight");
        self.in_flight = Some(Arc::clone(&group));
        self.mailbox.lock().group = Some(group);
        self.notify_worker();
    }

    fn notify_worker(&self) {
        match &self.running {
            Some(Running::Executor { notify, .. }) => notify(),
            _ => {
                self.mailbox.changed.notify_all();
            }
        }
    }

    pub(crate) fn overwrite(&self, overwrite: Overwrite) {
        self.mailbox.lock().overwrite = Some(overwrite);
        self.notify_worker();
    }

    /// Retires segments after the group in flight.
    pub(crate) fn retire(&self, first_segment: u64, retired: Vec<Retired>) {
        self.mailbox.lock().retirements.push_back((first_segment, retired));
        self.notify_worker();
    }

    /// Takes the outcome of the group in flight, if there is one. Returns the group as well, unless
    /// the disk was full: then the group is retried after a delay.
    pub(crate) fn poll(&mut self) -> Option<(WriteResult, Option<Arc<SyncGroup>>)> {
        if self.retry_is_due()
            && let Some(full) = self.waiting.take()
        {
            self.submit(full.group);
        }

        let outcome = self.mailbox.take_outcome()?;
        let group = self.in_flight.take()?;
        if let Err(Failure::Full(what)) = &outcome.result {
            self.waiting = Some(DiskFull { group, since: Instant::now(), error: Arc::clone(what) });
            return Some((outcome, None));
        }
        Some((outcome, Some(group)))
    }

    /// With [`SyncSteps`] each poll retries: a simulation must not depend on the clock.
    fn retry_is_due(&self) -> bool {
        let Some(full) = &self.waiting else { return false };
        matches!(self.running, Some(Running::Steps(_))) || full.since.elapsed() >= FULL_RETRY
    }

    /// The first failure to retire segments.
    pub(crate) fn retire_failure(&self) -> Option<Arc<str>> {
        self.mailbox.lock().retire_failure.clone()
    }

    /// Blocks until the group in flight has an outcome.
    pub(crate) fn wait(&self) {
        if let Some(Running::Steps(steps)) = &self.running {
            while self.in_flight.is_some() && self.mailbox.lock().outcome.is_none() && steps.step()
            {
            }
            return;
        }

        let mut messages = self.mailbox.lock();
        while self.in_flight.is_some() && messages.outcome.is_none() && !messages.stop {
            messages.is_awaited = true;
            self.mailbox.changed.wait(&mut messages);
        }
    }

    /// Stops the worker, after it has finished the group in flight and all retirements.
    pub(crate) fn stop(&mut self) {
        self.mailbox.lock().stop = true;
        self.notify_worker();

        // Wait for the worker, so that none of its writes can land after the log has been reopened.
        match self.running.take() {
            Some(Running::Thread(thread)) => {
                let _ = thread.join().inspect_err(|_| {
                    tracing::error!(
                        "the log's sync thread panicked; this is a bug, please report it"
                    )
                });
            }
            Some(Running::Steps(steps)) => while steps.step() {},
            Some(Running::Executor { alive, notify: _keeps_the_executor }) => {
                let mut messages = self.mailbox.lock();
                while alive.strong_count() > 0 {
                    self.mailbox.changed.wait_for(&mut messages, END_POLL_INTERVAL);
                }
            }
            None => {}
        }
    }
}

impl Drop for SyncThread {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs the tasks of the sync thread one at a time, without a thread or a clock. A simulator
/// decides when each sync finishes. See [`crate::Log::open_stepped`].
#[derive(Clone, Default)]
pub struct SyncSteps {
    worker: Arc<Mutex<Option<Worker>>>,
    /// Fault injection for the log that is opened with these steps.
    pub buggify: Buggify,
}

impl fmt::Debug for SyncSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SyncSteps")
    }
}

impl SyncSteps {
    fn worker(&self) -> MutexGuard<'_, Option<Worker>> {
        self.worker.lock()
    }

    /// Whether a task is available.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.worker().as_ref().is_some_and(Worker::is_due)
    }

    /// The size of the records that the next task writes.
    #[must_use]
    pub fn due_bytes(&self) -> usize {
        self.worker().as_ref().map_or(0, Worker::due_bytes)
    }

    /// Runs the next task: one group from its first write to its last sync, one retirement, or one
    /// step of preparing a segment. Returns whether more tasks can follow.
    pub fn step(&self) -> bool {
        let mut guard = self.worker();
        let Some(worker) = guard.as_mut() else { return false };
        let Some(continues) = worker.step() else { return false };
        if !continues {
            *guard = None;
        }
        continues
    }
}

/// What runs the sync worker of a log.
#[derive(Clone, Copy)]
pub enum SyncDriver<'a> {
    /// The log's own thread.
    Thread,
    /// The caller, step by step.
    Steps(&'a SyncSteps),
    /// Threads that also serve other logs.
    Executor(&'a dyn SyncExecutor),
}

impl fmt::Debug for SyncDriver<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SyncDriver")
    }
}
