//! A minimal [`Executor`] that runs async tasks on a borrowed thread.

use async_task::Runnable;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Runs async tasks on whichever thread calls [`Executor::run_for`]. Clones share the same tasks.
///
/// Use this in a [`crate::front_end::FrontEnd`] to serve connections on the replica's thread. Each
/// connection can be an ordinary async function that uses a [`crate::Handle`], yet neither requests
/// nor replies need a thread switch. The executor has no timers or I/O driver, so enter a tokio
/// runtime if your tasks need them.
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
    /// The run queue, which holds each task at most once. `None` after [`Executor::close`].
    ready: Mutex<Option<VecDeque<Runnable>>>,
    on_ready: Waker,
}

impl Executor {
    /// Creates an executor. Whenever a task becomes runnable, the thread that woke it also wakes
    /// `on_ready`.
    #[must_use]
    pub fn new(on_ready: Waker) -> Self {
        Self(Arc::new(Shared { ready: Mutex::new(Some(VecDeque::new())), on_ready }))
    }

    /// Spawns a task, and returns a future that resolves to its output.
    ///
    /// Dropping the returned future cancels the task. If the task panics, the panic is propagated
    /// to whoever awaits the output, not to the thread that ran the task.
    pub fn spawn<F>(&self, future: F) -> impl Future<Output = F::Output> + Send + Unpin + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.start(future)
    }

    /// Spawns a task that runs to completion in the background. If it panics, other tasks are not
    /// affected.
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

    /// Returns `true` if any task is ready to run.
    #[must_use]
    pub fn has_tasks(&self) -> bool {
        self.ready().as_ref().is_some_and(|tasks| !tasks.is_empty())
    }

    /// Runs tasks until none is ready or `slice` has elapsed. Tasks are never preempted, so a slow
    /// task can overrun the slice.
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

    /// Hands the tasks that are ready to `runtime`, which runs each of them until it next waits.
    /// Use this while the thread that normally runs them is busy.
    pub fn pass_to(&self, runtime: &Handle) {
        let count = self.ready().as_ref().map_or(0, VecDeque::len);
        for task in (0..count).map_while(|_| self.next_task()) {
            runtime.spawn(async move { task.run() });
        }
    }

    /// Shuts the executor down. Each remaining task is dropped the next time it would run, and
    /// anyone awaiting its output panics.
    pub fn close(&self) {
        // Drop the tasks outside the lock, because dropping a future may wake other tasks.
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
