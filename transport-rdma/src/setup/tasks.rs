//! Calls of the verbs that can block for seconds, each on a thread of its own.
//!
//! To connect a queue pair, the kernel resolves the hardware address of the peer, and waits up to a
//! second for it. A device that is being reset delays every call that creates an object. The thread
//! of the replica must continue meanwhile.

use crate::setup::error::SetupError;
use quorate_transport::Wake;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Maximum number of threads. More are only needed if calls block for minutes.
const TASKS_MAX: usize = 32;

/// Starts tasks, and wakes the transport when they end.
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

/// The future result of a task. If it is dropped, the task ends by itself and drops its result.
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

    /// Blocks until the task has ended.
    ///
    /// # Panics
    /// If the task has panicked, or its result was taken.
    pub(crate) fn wait(&self) -> T {
        self.0.recv().expect("a task ends with a result")
    }

    /// The result, once.
    pub(crate) fn take(&self) -> Option<T> {
        self.0.try_recv().ok()
    }
}
