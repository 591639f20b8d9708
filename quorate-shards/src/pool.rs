//! [`SyncPool`], which lets many logs share a few fsync threads.

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_pmem_log::{SyncExecutor, SyncWorker};
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// A thread pool that writes and fsyncs many logs, so that each log doesn't need its own thread.
///
/// Logs are served round-robin, one group of records at a time. If a device hangs, it blocks one
/// thread for each log stored on it, while the remaining threads carry on. Clones share the same
/// threads, which exit once the last clone and the last log have been dropped.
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
    /// The workers that have pending tasks. Each appears at most once.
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
    /// Starts a pool with `threads` threads, or one thread if `threads` is 0.
    ///
    /// # Errors
    /// Fails if a thread cannot be created.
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
                tracing::error!(
                    "a log sync thread panicked; this is a bug in Quorate, please report it"
                );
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
