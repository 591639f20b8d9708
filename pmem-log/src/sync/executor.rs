//! Runs sync workers on threads that the caller provides. This is for processes with many logs.

use super::worker::Worker;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs the sync workers of several logs, so that each log does not need its own thread. See
/// [`crate::Log::open_with`].
pub trait SyncExecutor {
    /// Takes over a new log's worker, which already has a task to run. The log calls the returned
    /// function whenever it gives the worker another task. Closing the log blocks until the worker
    /// has run them all.
    fn adopt(&self, worker: SyncWorker) -> Box<dyn Fn() + Send + Sync>;
}

/// Writes and syncs the records of one log.
pub struct SyncWorker(pub(crate) Option<Worker>);

impl fmt::Debug for SyncWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncWorker").finish_non_exhaustive()
    }
}

impl SyncWorker {
    /// Runs the next task, if there is one, which may block on an fsync. Returns whether another
    /// task is due. A panic only stops this worker, and its log reports it as a failure.
    pub fn step(&mut self) -> bool {
        let Some(worker) = &mut self.0 else { return false };
        match catch_unwind(AssertUnwindSafe(|| worker.step().unwrap_or(true))) {
            Ok(true) => return worker.is_due(),
            Ok(false) => {}
            Err(_) => worker.report_panic(),
        }
        self.0 = None;
        false
    }
}
