//! [`Executor`]: async tasks on a thread that belongs to something else.

use async_task::Runnable;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Async tasks that run on whichever thread calls [`Executor::run_for`]. Clones share them.
///
/// A [`crate::front_end::FrontEnd`] serves its connections with it on the replica's thread. They
/// are ordinary async functions that use a [`crate::Handle`], and neither a request nor its reply
/// needs a thread switch. The executor has no timers and watches no sockets: enter a runtime for
/// those.
///
/// ```
/// use quorate::front_end::Executor;
/// use std::{task::Waker, time::Duration};
///
/// let executor = Executor::new(Waker::noop().clone());
/// executor.spawn_detached(async { println!("on the caller's thread") });
/// assert!(executor.has_tasks());
/// executor.run_for(Duration::from_millis(1));
/// assert!(!executor.has_tasks());
/// ```
#[derive(Clone, Debug)]
pub struct Executor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Tasks that can continue, each at most once; `None` after [`Executor::close`].
    ready: Mutex<Option<VecDeque<Runnable>>>,
    on_ready: Waker,
}

impl Executor {
    /// `on_ready` is woken whenever a task can continue, by the thread that has caused that.
    #[must_use]
    pub fn new(on_ready: Waker) -> Self {
        Self(Arc::new(Shared { ready: Mutex::new(Some(VecDeque::new())), on_ready }))
    }

    /// Runs `future` until it ends, or the result is dropped. Its panic goes to the result, and not
    /// to the thread that runs it.
    pub fn spawn<F>(&self, future: F) -> impl Future<Output = F::Output> + Send + Unpin + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.start(future)
    }

    /// Runs `future` until it ends. Its panic ends nothing else.
    pub fn spawn_detached(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.start(future).detach();
    }

    fn start<F>(&self, future: F) -> async_task::Task<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let executor = self.clone();
        let builder = async_task::Builder::new().propagate_panic(true);
        let (runnable, task) = builder.spawn(|()| future, move |task| executor.schedule(task));
        runnable.schedule();
        task
    }

    /// Whether a task can continue.
    #[must_use]
    pub fn has_tasks(&self) -> bool {
        self.ready().as_ref().is_some_and(|tasks| !tasks.is_empty())
    }

    /// Runs tasks until none can continue, or `slice` is over. A single task is not interrupted.
    pub fn run_for(&self, slice: Duration) {
        let mut start = None;
        while let Some(task) = self.next_task() {
            let start = *start.get_or_insert_with(Instant::now);
            task.run();
            if start.elapsed() >= slice {
                break;
            }
        }
    }

    /// Lets `runtime` run the tasks that can continue, each until it waits again. This is for the
    /// time in which the usual thread is occupied.
    pub fn pass_to(&self, runtime: &Handle) {
        let count = self.ready().as_ref().map_or(0, VecDeque::len);
        for task in (0..count).map_while(|_| self.next_task()) {
            runtime.spawn(async move { task.run() });
        }
    }

    /// No task runs any more. Each is dropped as soon as it could continue, and whoever awaits its
    /// result then panics.
    pub fn close(&self) {
        // A future that is dropped may wake other tasks, which takes the lock.
        let tasks = self.ready().take();
        drop(tasks);
    }

    fn schedule(&self, task: Runnable) {
        let mut ready = self.ready();
        let Some(tasks) = &mut *ready else {
            drop(ready);
            return drop(task);
        };
        tasks.push_back(task);
        drop(ready);
        self.0.on_ready.wake_by_ref();
    }

    fn next_task(&self) -> Option<Runnable> {
        self.ready().as_mut()?.pop_front()
    }

    fn ready(&self) -> MutexGuard<'_, Option<VecDeque<Runnable>>> {
        self.0.ready.lock()
    }
}
