//! A background thread that destroys verbs objects.
//!
//! Destroying an object sends a command to the firmware, and blocks for as long as the device is
//! being reset. We use a dedicated thread because handing it an object cannot fail, whereas
//! starting a [`Task`] can.

use crate::setup::tasks::Task;
use quorate_transport::Wake;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

/// No new connections are set up while more jobs than this are waiting. That limits how many
/// objects a hung driver can tie up.
const BACKLOG_MAX: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

/// Passes jobs to the thread, which runs them in order.
#[derive(Clone, Debug)]
pub(crate) struct Reaper {
    jobs: Sender<Job>,
    /// Each clone and each waiting job holds a reference.
    backlog: Arc<()>,
}

/// Dropping this blocks until every [`Reaper`] has been dropped and all jobs are done.
#[derive(Debug)]
pub(crate) struct ReaperThread(Option<JoinHandle<()>>);

impl Reaper {
    /// Starts the thread. It calls `waker` after each job.
    pub(crate) fn start(waker: Arc<dyn Wake>) -> io::Result<(Self, ReaperThread)> {
        let (jobs, queue) = channel::<Job>();
        let thread = quorate_ffi::thread::spawn("quorate-reaper", move || {
            for job in queue {
                job();
                waker.wake();
            }
        })?;
        Ok((Self { jobs, backlog: Arc::new(()) }, ReaperThread(Some(thread))))
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Task<T> {
        let (sender, task) = Task::channel();
        let waiting = Arc::clone(&self.backlog);
        // The send only fails if the thread has panicked. The job's objects are then destroyed
        // right here.
        let _ = self.jobs.send(Box::new(move || {
            let _ = sender.send(work());
            drop(waiting);
        }));
        task
    }

    pub(crate) fn destroy(&self, objects: impl Send + 'static) {
        self.run(move || drop(objects));
    }

    pub(crate) fn own<T: Send + 'static>(&self, value: T) -> Reaped<T> {
        Reaped { value: Some(Box::new(value)), reaper: self.clone() }
    }

    /// Whether the driver has fallen behind. `owners` is the number of [`Reaped`] values to expect.
    pub(crate) fn is_behind(&self, owners: usize) -> bool {
        Arc::strong_count(&self.backlog) > BACKLOG_MAX + owners
    }
}

impl Drop for ReaperThread {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // If the thread panicked, the panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// A box whose contents are dropped on the [`Reaper`]'s thread.
#[derive(Debug)]
pub(crate) struct Reaped<T: Send + 'static> {
    value: Option<Box<T>>,
    reaper: Reaper,
}

impl<T: Send> Deref for Reaped<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("only `drop` takes the value")
    }
}

impl<T: Send> DerefMut for Reaped<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("only `drop` takes the value")
    }
}

impl<T: Send> Drop for Reaped<T> {
    fn drop(&mut self) {
        self.reaper.destroy(self.value.take());
    }
}
