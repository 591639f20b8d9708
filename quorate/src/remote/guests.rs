//! Which thread runs the tasks of RDMA streams, and polls those streams (decision 46).
//!
//! Their *home* is a thread of a tokio runtime. A *guest* is a thread that waits for the same
//! traffic anyway: the caller that awaits a reply, or the replica that awaits a request. While a
//! guest has borrowed the tasks, the home thread sleeps. That saves two thread switches for each
//! message, and a core that would poll.
//!
//! A guest may leave without notice, for example into a long call of the application. So the home
//! thread checks it each [`WATCH_INTERVAL`], and no task waits for more than two of those.

use crate::front_end::Executor;
use parking_lot::Mutex;
use quorate_replica::{FrontEnd, LocalClient, WaitingWork};
use quorate_transport_rdma::stream::Poller;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Weak};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// The resolution of tokio's timers.
const WATCH_INTERVAL: Duration = Duration::from_millis(1);
/// Time for tasks in one call, about that of two thread switches. The home thread takes the rest.
const TIME_SLICE: Duration = Duration::from_micros(30);

/// Streams and their tasks, which the home thread and guests serve in turns. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct StreamTasks(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    executor: Executor,
    poller: Arc<Poller>,
    /// The runtime of the home thread, while that runs. A guest holds the lock while it runs tasks.
    runtime: Mutex<Option<Handle>>,
    /// Whether a guest has called since the last check of the home thread.
    has_guest: AtomicBool,
    home: Arc<Home>,
}

/// Wakes the home thread for new work, unless a guest will find that.
#[derive(Debug, Default)]
struct Home {
    is_lent: AtomicBool,
    notify: Notify,
}

impl Wake for Home {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    /// A guest that releases the tasks later wakes the home thread, too.
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_lent.load(SeqCst) {
            self.notify.notify_one();
        }
    }
}

impl StreamTasks {
    /// The streams are polled for `spin` after each read or write. No task runs before
    /// [`StreamTasks::run`].
    pub(super) fn new(spin: Duration) -> Self {
        let home = Arc::<Home>::default();
        let waker = Waker::from(Arc::clone(&home));
        Self(Arc::new(Shared {
            executor: Executor::new(waker.clone()),
            poller: Arc::new(Poller::new(spin, waker)),
            runtime: Mutex::default(),
            has_guest: AtomicBool::new(false),
            home,
        }))
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.0.executor
    }

    pub(super) fn poller(&self) -> Arc<Poller> {
        Arc::clone(&self.0.poller)
    }

    /// The loop of the home thread. It never ends. When it is dropped, no task runs any more.
    pub(super) async fn run(&self) {
        let Shared { executor, poller, runtime, home, .. } = &*self.0;
        *runtime.lock() = Some(Handle::current());
        let _closes = Closing(&self.0);
        loop {
            executor.run_for(TIME_SLICE);
            if executor.has_tasks() {
                yield_to_runtime().await;
            } else if home.is_lent.load(SeqCst) {
                self.watch_guest().await;
            } else if poller.is_active() {
                if !poller.poll() {
                    // The thread that will produce the input may need this core.
                    std::thread::yield_now();
                }
                yield_to_runtime().await;
            } else {
                home.notify.notified().await;
            }
        }
    }

    async fn watch_guest(&self) {
        let notified = pin!(self.0.home.notify.notified());
        let is_notified = tokio::time::timeout(WATCH_INTERVAL, notified).await.is_ok();
        if !is_notified && !self.0.has_guest.swap(false, Relaxed) {
            self.0.home.is_lent.store(false, SeqCst);
        }
    }

    /// Makes the calling thread the guest, unless the streams are idle. Returns whether it is. The
    /// guest calls this and `poll` repeatedly, and `release` before it blocks.
    #[inline]
    fn borrow(&self) -> bool {
        if !self.0.poller.is_active() {
            self.release();
            return false;
        }
        self.0.has_guest.store(true, Relaxed);
        let Home { is_lent, notify } = &*self.0.home;
        if !is_lent.load(SeqCst) && !is_lent.swap(true, SeqCst) {
            // It must begin to watch.
            notify.notify_one();
        }
        true
    }

    /// Returns the tasks to the home thread.
    #[inline]
    fn release(&self) {
        let Home { is_lent, notify } = &*self.0.home;
        if is_lent.load(SeqCst) && is_lent.swap(false, SeqCst) {
            notify.notify_one();
        }
    }

    /// Polls the streams. Returns whether `run_tasks` has work.
    fn poll(&self) -> bool {
        self.0.executor.has_tasks() || self.0.poller.poll()
    }

    /// Runs tasks on the calling thread for a few microseconds, and leaves the rest to the home
    /// thread.
    fn run_tasks(&self) {
        if let Some(runtime) = self.0.runtime.try_lock()
            && let Some(runtime) = &*runtime
        {
            let _timers = runtime.enter();
            self.0.executor.run_for(TIME_SLICE);
        }
        if self.0.executor.has_tasks() {
            self.0.home.notify.notify_one();
        }
    }
}

/// Ends the tasks while their runtime still exists.
struct Closing<'a>(&'a Shared);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.runtime.lock().take();
        // First, since a wake-up during a poll would from then on drop a stream under its lock.
        self.0.poller.clear();
        self.0.executor.close();
    }
}

/// The replica's thread serves the streams of its port while both are awake.
pub(super) struct PortGuest(pub(super) StreamTasks);

impl FrontEnd for PortGuest {
    fn poll(&mut self, _is_readable: bool) -> bool {
        self.0.borrow() && self.0.poll()
    }

    fn run(&mut self, _: &mut LocalClient) {
        self.0.run_tasks();
    }

    fn on_idle(&mut self) {
        self.0.release();
    }
}

/// The caller of a client serves its stream while it has the only request. With more, a caller that
/// returns would leave the others waiting.
#[derive(Debug)]
pub(super) struct CallerGuest {
    tasks: StreamTasks,
    /// The clones of a client hold one strong reference together, and each `Pending` holds one.
    this: Weak<Self>,
}

impl CallerGuest {
    pub(super) fn new(tasks: StreamTasks) -> Arc<Self> {
        Arc::new_cyclic(|this| Self { tasks, this: this.clone() })
    }
}

impl WaitingWork for CallerGuest {
    fn advance(&self) -> bool {
        if self.this.strong_count() > 2 {
            self.tasks.release();
            return false;
        }
        let is_borrowed = self.tasks.borrow();
        if is_borrowed && self.tasks.poll() {
            self.tasks.run_tasks();
        }
        is_borrowed
    }

    fn release(&self) {
        self.tasks.release();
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

    /// Tasks whose streams stay active, and their home thread, which ends with the sender.
    fn start() -> (StreamTasks, oneshot::Sender<()>, JoinHandle<()>) {
        let tasks = StreamTasks::new(Duration::from_secs(3_600));
        let (stop, stopped) = oneshot::channel();
        let home = tasks.clone();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let run = tokio::spawn(async move { home.run().await });
                let _ = stopped.await;
                run.abort();
            });
        });
        tasks.poller().note_activity();
        (tasks, stop, thread)
    }

    #[test]
    fn a_guest_runs_tasks_with_the_timers_of_the_home_thread() {
        let (tasks, _stop, _) = start();
        let (sender, threads) = channel();
        let deadline = Instant::now() + PATIENCE;
        // The home thread takes over whenever this one is preempted.
        while threads.try_recv() != Ok(thread::current().id()) {
            assert!(Instant::now() < deadline, "only the home thread runs tasks");
            assert!(tasks.borrow());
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
    fn tasks_run_after_a_guest_has_left_without_notice() {
        let (tasks, _stop, _) = start();
        let (sender, done) = channel();
        for _ in 0..20 {
            assert!(tasks.borrow());
            let sender = sender.clone();
            // The home thread has begun to watch when the timer wakes this task.
            let task = async move {
                tokio::time::sleep(WATCH_INTERVAL).await;
                sender.send(()).unwrap();
            };
            tasks.executor().spawn_detached(task);
            done.recv_timeout(PATIENCE).unwrap();
        }
        let deadline = Instant::now() + PATIENCE;
        while tasks.0.home.is_lent.load(SeqCst) {
            assert!(Instant::now() < deadline, "no thread polls the streams");
            thread::yield_now();
        }
    }

    #[test]
    fn tasks_are_dropped_after_the_home_thread_has_ended() {
        let (tasks, stop, home) = start();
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
        home.join().unwrap();

        drop(wake);
        tasks.run_tasks();
        assert_eq!(events.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
    }
}
