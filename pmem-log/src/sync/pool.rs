//! [`SyncPool`]: a few threads that run the sync workers of many logs.

use crate::sync::worker::Worker;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};

/// Threads that write and sync for all logs opened with the pool, instead of one thread per log.
///
/// Logs take turns, one group at a time. A hung device occupies one thread for each log on it; the
/// other threads continue. Clones share the threads, which end with the last clone and the last
/// log.
#[derive(Clone)]
pub struct SyncPool(Arc<Pool>);

struct Pool {
    queue: Arc<Queue>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    /// Workers with tasks, each at most once.
    due: VecDeque<Arc<PooledWorker>>,
    stop: bool,
}

/// The worker of one log.
struct PooledWorker {
    /// `None` after its end.
    worker: Mutex<Option<Worker>>,
    queued: AtomicBool,
}

/// A log's handle of its worker. It keeps the pool alive.
pub(crate) struct PoolHandle {
    worker: Arc<PooledWorker>,
    pool: SyncPool,
    /// Can be upgraded while the worker exists.
    alive: Weak<()>,
}

impl fmt::Debug for SyncPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncPool").field("threads", &self.0.threads.len()).finish_non_exhaustive()
    }
}

impl SyncPool {
    /// Starts `threads` threads, at least one.
    ///
    /// # Errors
    /// If a thread cannot be created.
    pub fn start(threads: usize) -> io::Result<Self> {
        let queue = Arc::<Queue>::default();
        let mut pool = Pool { queue: Arc::clone(&queue), threads: Vec::new() };
        for number in 0..threads.max(1) {
            let queue = Arc::clone(&queue);
            let builder = thread::Builder::new().name(format!("quorate-sync-{number}"));
            pool.threads.push(builder.spawn(move || queue.run_workers())?);
        }
        Ok(Self(Arc::new(pool)))
    }

    /// Adds the worker of a log, and queues its first task: preparing the next segment.
    pub(crate) fn register(&self, mut worker: Worker) -> PoolHandle {
        let token = Arc::new(());
        let alive = Arc::downgrade(&token);
        worker.set_alive(token);

        let worker =
            PooledWorker { worker: Mutex::new(Some(worker)), queued: AtomicBool::new(false) };
        let handle = PoolHandle { worker: Arc::new(worker), pool: self.clone(), alive };
        handle.wake();
        handle
    }
}

impl PoolHandle {
    /// Queues the worker: its mailbox has a task.
    pub(crate) fn wake(&self) {
        self.pool.0.queue.put(&self.worker);
    }

    /// Whether the worker has ended and no longer accesses the log.
    pub(crate) fn has_ended(&self) -> bool {
        self.alive.strong_count() == 0
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.queue.lock().stop = true;
        self.queue.changed.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a sync thread of the log pool panicked");
            }
        }
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // Poison can be ignored: a panic cannot leave the queue half-updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, worker: &Arc<PooledWorker>) {
        if !worker.queued.swap(true, Ordering::AcqRel) {
            self.lock().due.push_back(Arc::clone(worker));
            self.changed.notify_one();
        }
    }

    fn run_workers(&self) {
        while let Some(pooled) = self.next() {
            // Tasks that arrive from here on queue the worker again.
            pooled.queued.store(false, Ordering::Release);
            let mut guard = pooled.worker.lock().unwrap_or_else(PoisonError::into_inner);

            // A panic ends the worker of this log only, and is reported as a failure of that log.
            let continues = catch_unwind(AssertUnwindSafe(|| {
                guard.as_mut().is_some_and(|worker| worker.step().unwrap_or(true))
            }));

            let has_more = guard.as_ref().is_some_and(Worker::is_due);
            match continues {
                Ok(true) if has_more => self.put(&pooled),
                Ok(true) => {}
                Ok(false) => *guard = None,
                Err(_) => {
                    if let Some(worker) = guard.take() {
                        worker.end_after_panic();
                    }
                }
            }
        }
    }

    fn next(&self) -> Option<Arc<PooledWorker>> {
        let mut state = self.lock();
        loop {
            if let Some(worker) = state.due.pop_front() {
                return Some(worker);
            }
            if state.stop {
                return None;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}
