//! Decides which thread polls a port's RDMA streams, and runs their tasks.
//!
//! Normally a tokio runtime thread does both. But often the replica's thread is already waiting for
//! a request. It can borrow the tasks and run them itself while the runtime thread sleeps. This
//! saves two thread switches per message, and the core that the runtime thread would spend polling.
//!
//! The borrower may stop polling without telling us, for example when it enters a long call into
//! the application. The runtime thread therefore checks on it every [`WATCH_INTERVAL`] and takes
//! the tasks back if it has gone quiet, so no task waits for more than two intervals.

use crate::front_end::Executor;
use parking_lot::Mutex;
use quorate_replica::{FrontEnd, LocalClient};
use quorate_transport_rdma::stream::Poller;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// The resolution of tokio's timers.
const WATCH_INTERVAL: Duration = Duration::from_millis(1);
/// How long one call may run tasks, roughly the cost of two thread switches. The runtime thread
/// runs whatever is left.
const TIME_SLICE: Duration = Duration::from_micros(30);

/// A set of streams and their tasks, served by either the runtime thread or a borrower. Clones
/// share the same set.
#[derive(Clone, Debug)]
pub(super) struct SharedTasks(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    executor: Executor,
    poller: Arc<Poller>,
    /// The runtime's handle, while its thread is running. Whoever runs tasks holds this
    /// lock.
    runtime: Mutex<Option<Handle>>,
    /// Whether a borrower has polled since the runtime thread last checked.
    has_borrower: AtomicBool,
    runtime_waker: Arc<RuntimeWaker>,
}

/// Wakes the runtime thread when there is new work, unless a borrower is polling for it.
#[derive(Debug, Default)]
struct RuntimeWaker {
    is_lent: AtomicBool,
    notify: Notify,
}

impl Wake for RuntimeWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    /// No wake-up is lost, because a borrower wakes the runtime thread when it releases the tasks.
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_lent.load(SeqCst) {
            self.notify.notify_one();
        }
    }
}

impl SharedTasks {
    /// Creates an empty set whose streams are polled for `spin` after each read or write. No task
    /// runs until [`SharedTasks::run`] is called.
    pub(super) fn new(spin: Duration) -> Self {
        let runtime_waker = Arc::<RuntimeWaker>::default();
        let waker = Waker::from(Arc::clone(&runtime_waker));
        Self(Arc::new(Shared {
            executor: Executor::new(waker.clone()),
            poller: Arc::new(Poller::new(spin, waker)),
            runtime: Mutex::default(),
            has_borrower: AtomicBool::new(false),
            runtime_waker,
        }))
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.0.executor
    }

    pub(super) fn poller(&self) -> Arc<Poller> {
        Arc::clone(&self.0.poller)
    }

    /// The runtime thread's loop, which never returns. Once this future is dropped, no more tasks
    /// run.
    pub(super) async fn run(&self) {
        let Shared { executor, runtime, runtime_waker, .. } = &*self.0;
        *runtime.lock() = Some(Handle::current());
        let _closes = Closing(&self.0);
        loop {
            self.run_tasks();
            if executor.has_tasks() {
                yield_to_runtime().await;
            } else if self.is_lent() {
                self.watch_borrower().await;
            } else if let Some(has_work) = self.poll_streams() {
                if !has_work {
                    // The thread that will produce the input may need this core.
                    std::thread::yield_now();
                }
                yield_to_runtime().await;
            } else {
                runtime_waker.notify.notified().await;
            }
        }
    }

    async fn watch_borrower(&self) {
        let notified = pin!(self.0.runtime_waker.notify.notified());
        let is_notified = tokio::time::timeout(WATCH_INTERVAL, notified).await.is_ok();
        if !is_notified && !self.0.has_borrower.swap(false, Relaxed) {
            self.release();
        }
    }

    #[inline]
    fn is_lent(&self) -> bool {
        self.0.runtime_waker.is_lent.load(SeqCst)
    }

    /// Lends the tasks to the calling thread. A borrower calls this and polls in a loop, and calls
    /// `release` before it sleeps.
    #[inline]
    fn lend(&self) {
        self.0.has_borrower.store(true, Relaxed);
        self.set_lent(true);
    }

    /// Returns the tasks to the runtime thread.
    #[inline]
    fn release(&self) {
        self.set_lent(false);
    }

    #[inline]
    fn set_lent(&self, wanted: bool) {
        let RuntimeWaker { is_lent, notify } = &*self.0.runtime_waker;
        if is_lent.load(SeqCst) != wanted && is_lent.swap(wanted, SeqCst) != wanted {
            // The runtime thread starts to check on the borrower, or to do the work.
            notify.notify_one();
        }
    }

    /// Polls the streams, and returns whether a task is ready. Returns `None` if they are idle.
    #[inline]
    fn poll_streams(&self) -> Option<bool> {
        if self.0.poller.is_active() {
            return Some(self.0.executor.has_tasks() || self.0.poller.poll());
        }
        None
    }

    /// Runs tasks on the calling thread for a few microseconds, after any other thread that is
    /// doing so.
    fn run_tasks(&self) {
        self.run_on(self.0.runtime.lock().as_ref());
    }

    /// Like `run_tasks`, but leaves to the runtime thread whatever it cannot do at once.
    fn try_run_tasks(&self) {
        if let Some(runtime) = self.0.runtime.try_lock() {
            self.run_on(runtime.as_ref());
        }
        if self.0.executor.has_tasks() {
            self.0.runtime_waker.notify.notify_one();
        }
    }

    fn run_on(&self, runtime: Option<&Handle>) {
        if let Some(runtime) = runtime.filter(|_| self.0.executor.has_tasks()) {
            let _timers = runtime.enter();
            self.0.executor.run_for(TIME_SLICE);
        }
    }
}

/// Shuts the tasks down while their runtime still exists.
struct Closing<'a>(&'a Shared);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.runtime.lock().take();
        // Clear the poller first. Once the executor is closed, a wake-up during a poll would drop a
        // stream while its lock is held.
        self.0.poller.clear();
        self.0.executor.close();
    }
}

/// Lets the replica's thread serve the client port's streams, as long as the thread is awake and
/// the streams are active.
pub(super) struct ReplicaBorrower(pub(super) SharedTasks);

impl FrontEnd for ReplicaBorrower {
    fn poll(&mut self, _is_readable: bool) -> bool {
        let has_work = self.0.poll_streams();
        if has_work.is_some() {
            self.0.lend()
        } else {
            self.0.release()
        }
        has_work == Some(true)
    }

    fn run(&mut self, _: &mut LocalClient) {
        self.0.try_run_tasks();
    }

    fn on_idle(&mut self) {
        self.0.release();
    }
}

/// Lets the other tasks of the runtime run. `tokio::task::yield_now` would also make a system call.
async fn yield_to_runtime() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use std::sync::mpsc::{RecvTimeoutError, channel};
    use std::thread::{self, JoinHandle};
    use std::time::Instant;
    use tokio::sync::oneshot;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Returns tasks whose streams stay active, and their runtime thread, which exits when the
    /// sender is dropped.
    fn start() -> (SharedTasks, oneshot::Sender<()>, JoinHandle<()>) {
        let tasks = SharedTasks::new(Duration::from_secs(3_600));
        let (stop, stopped) = oneshot::channel();
        let owned = tasks.clone();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let run = tokio::spawn(async move { owned.run().await });
                let _ = stopped.await;
                run.abort();
            });
        });
        tasks.poller().note_activity();
        (tasks, stop, thread)
    }

    #[test]
    fn a_borrower_runs_tasks_with_the_timers_of_the_runtime_thread() {
        let (tasks, _stop, _) = start();
        let (sender, threads) = channel();
        let deadline = Instant::now() + PATIENCE;
        // Retry, because the runtime thread takes over whenever this thread is preempted.
        while threads.try_recv() != Ok(thread::current().id()) {
            assert!(Instant::now() < deadline, "only the runtime thread runs tasks");
            tasks.lend();
            let sender = sender.clone();
            let task = async move {
                drop(tokio::time::sleep(PATIENCE));
                let _ = sender.send(thread::current().id());
            };
            tasks.executor().spawn_detached(task);
            tasks.run_tasks();
        }
    }

    #[test]
    fn tasks_run_after_a_borrower_has_left_without_notice() {
        let (tasks, _stop, _) = start();
        let (sender, done) = channel();
        for _ in 0..20 {
            tasks.lend();
            let sender = sender.clone();
            // By the time the timer wakes this task, the runtime thread is watching the borrower.
            let task = async move {
                tokio::time::sleep(WATCH_INTERVAL).await;
                sender.send(()).unwrap();
            };
            tasks.executor().spawn_detached(task);
            done.recv_timeout(PATIENCE).unwrap();
        }
        let deadline = Instant::now() + PATIENCE;
        while tasks.is_lent() {
            assert!(Instant::now() < deadline, "no thread polls the streams");
            thread::yield_now();
        }
    }

    #[test]
    fn tasks_are_dropped_after_the_runtime_thread_has_ended() {
        let (tasks, stop, thread) = start();
        let (wake, woken) = oneshot::channel::<()>();
        let (sender, events) = channel();
        let task = async move {
            sender.send("started").unwrap();
            let _ = woken.await;
            sender.send("continued").unwrap();
        };
        tasks.executor().spawn_detached(task);
        events.recv_timeout(PATIENCE).unwrap();
        drop(stop);
        thread.join().unwrap();

        drop(wake);
        tasks.run_tasks();
        assert_eq!(events.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
    }
}
