//! [`SyncPool`]: a few threads that run the sync workers of many logs.

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_pmem_log::{SyncExecutor, SyncWorker};
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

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
    worker: Mutex<SyncWorker>,
    queued: AtomicBool,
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
            pool.threads
                .push(quorate_ffi::thread::spawn(format!("quorate-sync-{number}"), move || {
                    queue.run_workers()
                })?);
        }
        Ok(Self(Arc::new(pool)))
    }
}

impl SyncExecutor for SyncPool {
    fn adopt(&self, worker: SyncWorker) -> Box<dyn Fn() + Send + Sync> {
        let worker = PooledWorker { worker: Mutex::new(worker), queued: AtomicBool::new(false) };
        let worker = Arc::new(worker);
        // The log keeps the pool alive.
        let pool = self.clone();
        let notify = move || pool.0.queue.put(&worker);
        notify();
        Box::new(notify)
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
        self.state.lock()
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
            let is_due = pooled.worker.lock().step();
            if is_due {
                self.put(&pooled);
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
            self.changed.wait(&mut state);
        }
    }
}
