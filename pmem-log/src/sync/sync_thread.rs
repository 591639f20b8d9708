//! The log's handle of its sync worker, and the ways to run that worker.

use crate::medium::Area;
use crate::segments::SegmentAllocator;
use crate::sync::group::{Failure, Group, Outcome};
use crate::sync::mailbox::Mailbox;
use crate::sync::pending::Retired;
use crate::sync::pool::{PoolHandle, SyncPool};
use crate::sync::worker::{Wake, Worker};
use quorate_consensus::Buggify;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The delay before a write to a full disk is retried.
const FULL_RETRY: Duration = Duration::from_millis(20);

/// Polling interval for the end of a pooled worker, in case its notification is missed.
const END_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The log's handle of its sync worker.
pub(crate) struct SyncThread {
    mailbox: Arc<Mailbox>,
    /// The thread, if the log has its own.
    thread: Option<JoinHandle<()>>,
    /// Set if the caller steps the worker.
    steps: Option<SyncSteps>,
    /// Set if a pool runs the worker.
    pooled: Option<PoolHandle>,
    /// A group that did not fit on the disk, when that happened, and the error.
    waiting: Option<(Arc<Group>, Instant, Arc<str>)>,
    in_flight: Option<Arc<Group>>,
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
        driver: Driver<'_>,
    ) -> io::Result<Self> {
        let mailbox = Arc::<Mailbox>::default();
        let worker = Worker::new(Arc::clone(&mailbox), allocator, current, wake);
        let mut this = Self {
            mailbox,
            thread: None,
            steps: None,
            pooled: None,
            waiting: None,
            in_flight: None,
        };

        match driver {
            Driver::Steps(steps) => {
                this.steps = Some(steps.clone());
                *steps.worker() = Some(worker);
            }
            Driver::Pool(pool) => this.pooled = Some(pool.register(worker)),
            Driver::Thread => {
                let builder = thread::Builder::new().name("quorate-sync".to_owned());
                this.thread = Some(builder.spawn(move || worker.run())?);
            }
        }
        Ok(this)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_none()
    }

    /// The group that was submitted and is not durable yet.
    pub(crate) fn unfinished(&self) -> Option<&Arc<Group>> {
        self.in_flight.as_ref().or_else(|| self.waiting.as_ref().map(|(group, ..)| group))
    }

    /// The error of the group that did not fit on the disk.
    pub(crate) fn full(&self) -> Option<Arc<str>> {
        self.waiting.as_ref().map(|(.., what)| Arc::clone(what))
    }

    /// Submits a group. The worker must be idle.
    pub(crate) fn submit(&mut self, group: Arc<Group>) {
        assert!(self.in_flight.is_none(), "one group at a time is in flight");
        self.in_flight = Some(Arc::clone(&group));
        self.mailbox.lock().group = Some(group);
        self.notify_worker();
    }

    fn notify_worker(&self) {
        match &self.pooled {
            Some(pooled) => pooled.wake(),
            None => self.mailbox.changed.notify_all(),
        }
    }

    /// Retires segments after the group in flight.
    pub(crate) fn retire(&self, first_segment: u64, retired: Vec<Retired>) {
        self.mailbox.lock().retirements.push_back((first_segment, retired));
        self.notify_worker();
    }

    /// Takes the outcome of the group in flight, if there is one. Returns the group as well, unless
    /// the disk was full: then the group is retried after a delay.
    pub(crate) fn poll(&mut self) -> Option<(Outcome, Option<Arc<Group>>)> {
        if self.retry_is_due()
            && let Some((group, ..)) = self.waiting.take()
        {
            self.submit(group);
        }

        let outcome = self.mailbox.take_outcome()?;
        let group = self.in_flight.take()?;
        if let Err(Failure::Full(what)) = &outcome.result {
            self.waiting = Some((group, Instant::now(), Arc::clone(what)));
            return Some((outcome, None));
        }
        Some((outcome, Some(group)))
    }

    /// With [`SyncSteps`] each poll retries: a simulation must not depend on the clock.
    fn retry_is_due(&self) -> bool {
        let Some((_, since, _)) = &self.waiting else { return false };
        self.steps.is_some() || since.elapsed() >= FULL_RETRY
    }

    /// The first failure to retire segments.
    pub(crate) fn retire_failure(&self) -> Option<Arc<str>> {
        self.mailbox.lock().retire_failure.clone()
    }

    /// Blocks until the group in flight has an outcome.
    pub(crate) fn wait(&self) {
        if let Some(steps) = &self.steps {
            while self.in_flight.is_some() && self.mailbox.lock().outcome.is_none() && steps.step()
            {
            }
            return;
        }

        let mut messages = self.mailbox.lock();
        while self.in_flight.is_some() && messages.outcome.is_none() && !messages.stop {
            messages.is_awaited = true;
            let waited = self.mailbox.changed.wait(messages);
            messages = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Ends the worker after the group in flight and all retirements.
    pub(crate) fn stop(&mut self) {
        self.mailbox.lock().stop = true;
        self.notify_worker();

        if let Some(pooled) = self.pooled.take() {
            let mut messages = self.mailbox.lock();
            while !pooled.has_ended() {
                let waited = self.mailbox.changed.wait_timeout(messages, END_POLL_INTERVAL);
                messages = waited.unwrap_or_else(PoisonError::into_inner).0;
            }
        }

        if let Some(steps) = self.steps.take() {
            while steps.step() {}
        }

        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the sync thread of the log panicked");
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
    /// Fault injection into the log that is opened with these steps.
    pub buggify: Buggify,
}

impl fmt::Debug for SyncSteps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SyncSteps")
    }
}

impl SyncSteps {
    fn worker(&self) -> MutexGuard<'_, Option<Worker>> {
        self.worker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a task is available.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.worker().as_ref().is_some_and(Worker::is_due)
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
pub(crate) enum Driver<'a> {
    /// A thread of the log.
    Thread,
    /// The caller, step by step.
    Steps(&'a SyncSteps),
    /// A pool that also serves other logs.
    Pool(&'a SyncPool),
}
