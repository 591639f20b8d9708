//! Runs verbs calls that can block for seconds, each on its own thread.
//!
//! For example, connecting a queue pair makes the kernel resolve the peer's hardware address, which
//! can take up to a second. And while a device is being reset, every call that creates an object
//! stalls. The replica's thread has to keep running in the meantime.

use crate::setup::error::SetupError;
use quorate_transport::Wake;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Maximum number of threads. We would only need more if calls blocked for minutes.
const TASKS_MAX: usize = 32;

/// Starts tasks, and wakes the transport when they finish.
pub(crate) struct Tasks {
    waker: Arc<dyn Wake>,
    /// Each thread holds a clone.
    running: Arc<()>,
}

impl std::fmt::Debug for Tasks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} tasks", Arc::strong_count(&self.running) - 1)
    }
}

/// A handle to a task's result. If you drop it, the task still runs to completion and then drops
/// its result.
#[derive(Debug)]
pub(crate) struct Task<T>(Receiver<T>);

impl Tasks {
    pub(crate) fn new(waker: Arc<dyn Wake>) -> Self {
        Self { waker, running: Arc::new(()) }
    }

    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<Task<T>, SetupError> {
        if Arc::strong_count(&self.running) > TASKS_MAX {
            return Err(SetupError::DriverBusy { calls: TASKS_MAX });
        }

        let (sender, task) = Task::channel();
        let waker = Arc::clone(&self.waker);
        let running = Arc::clone(&self.running);
        let run = move || {
            // The receiver is gone if the result is no longer needed.
            let _ = sender.send(work());
            drop(running);
            waker.wake();
        };
        let thread = quorate_ffi::thread::spawn_background("quorate-verbs", run);
        thread.map(|_| task).map_err(|error| SetupError::Thread { error })
    }
}

impl<T> Task<T> {
    pub(crate) fn channel() -> (SyncSender<T>, Self) {
        let (sender, receiver) = sync_channel(1);
        (sender, Self(receiver))
    }

    /// Blocks until the task has finished.
    ///
    /// # Panics
    /// Panics if the task panicked or its result has already been taken.
    pub(crate) fn wait(&self) -> T {
        self.0.recv().expect("the task sends a result before it exits")
    }

    /// Takes the result if the task has finished. It is returned only once.
    pub(crate) fn take(&self) -> Option<T> {
        self.0.try_recv().ok()
    }
}
