//! The mailbox between a log's thread and its sync worker.

use crate::segments::Retired;
use crate::side_file::Overwrite;
use crate::sync::group::{SyncGroup, WriteResult};
use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_consensus::spin::Spin;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Requests to the worker, and its results.
#[derive(Default)]
pub(crate) struct Mailbox {
    messages: Mutex<Messages>,
    pub(crate) changed: Condvar,
    /// Whether an outcome is available. Polled without the lock.
    outcome_ready: AtomicBool,
}

#[derive(Default)]
pub(crate) struct Messages {
    pub(crate) group: Option<Arc<SyncGroup>>,
    pub(crate) outcome: Option<WriteResult>,
    /// A newer one replaces one that is still waiting.
    pub(crate) overwrite: Option<Overwrite>,
    /// Segments to retire, with the first segment that remains.
    pub(crate) retirements: VecDeque<(u64, Vec<Retired>)>,
    /// The first failure to retire segments.
    pub(crate) retire_failure: Option<Arc<str>>,
    /// Whether the log's thread blocks until there is an outcome.
    pub(crate) is_awaited: bool,
    pub(crate) stop: bool,
    /// Whether a worker with its own thread polls for the next task.
    pub(crate) spin: Spin,
}

/// A task for the worker.
pub(crate) enum SyncTask {
    Write(Arc<SyncGroup>),
    Overwrite(Overwrite),
    Retire(u64, Vec<Retired>),
    PrepareSegment,
    Stop,
}

impl Messages {
    /// The next task. `prepare` is whether the next segment still needs preparation.
    pub(crate) fn next_task(&mut self, prepare: bool) -> Option<SyncTask> {
        // It goes first because it needs no sync, and constant load must not starve it.
        if let Some(overwrite) = self.overwrite.take() {
            return Some(SyncTask::Overwrite(overwrite));
        }
        if let Some(group) = self.group.take() {
            return Some(SyncTask::Write(group));
        }
        if let Some((first_segment, retired)) = self.retirements.pop_front() {
            return Some(SyncTask::Retire(first_segment, retired));
        }
        if self.stop {
            return Some(SyncTask::Stop);
        }
        prepare.then_some(SyncTask::PrepareSegment)
    }
}

impl Mailbox {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Messages> {
        self.messages.lock()
    }

    /// Publishes the outcome of a group.
    pub(crate) fn publish(&self, outcome: WriteResult) {
        let mut messages = self.lock();
        messages.outcome = Some(outcome);
        self.outcome_ready.store(true, Ordering::Release);
        // A notification is a system call, and would wake an idle worker.
        if std::mem::take(&mut messages.is_awaited) {
            self.changed.notify_all();
        }
    }

    /// Takes the published outcome, if there is one.
    pub(crate) fn take_outcome(&self) -> Option<WriteResult> {
        if !self.outcome_ready.load(Ordering::Acquire) {
            return None;
        }

        let mut messages = self.lock();
        self.outcome_ready.store(false, Ordering::Release);
        messages.outcome.take()
    }
}
