//! The threads that run replicas.
//!
//! The *main* thread runs turns and, between them, the tasks of the state machines, the front end
//! and some fsyncs. If one of these takes long, a *standby* thread runs the turns meanwhile: the
//! replicas vote, send heartbeats and reply to requests that need no state machine. During an fsync
//! it runs the tasks, too. As long as all is short, the standby thread only compares a counter some
//! times per second, and not even that while the replicas are idle.

use crate::clock::Clock;
use crate::node::Turn;
use crate::options::nanos;
use crate::state::state_machine;
use crate::threads::front_end::FrontEnd;
use crate::threads::spin::Spin;
use quorate_pmem_log::Flush;
use quorate_transport::Wake;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The standby thread takes over between one and two of these intervals after a task began.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Longest time without a turn while the main thread is occupied.
pub(crate) const TAKEOVER_MAX: Duration = WATCH_INTERVAL.saturating_mul(2);
/// Number of intervals without a task after which the standby thread blocks until the next one.
const WATCHES_MAX: u32 = 50;
/// Time that tasks may take in one turn, before others have their turn.
const TASKS_PER_TURN: Duration = Duration::from_millis(10);

/// What the threads run: one replica, or many.
pub(crate) trait Replicas: Send + 'static {
    /// Work for a state machine.
    type Task: Send;

    /// Runs a turn up to the tasks. Returns whether there was anything to do.
    fn begin_turn(&mut self, clock: Clock) -> bool;

    /// The next task of this turn.
    fn next_task(&mut self) -> Option<Self::Task>;

    /// Runs a task, on a thread that does not hold the replicas.
    fn run(task: &mut Self::Task);

    /// Takes back what a task has used.
    fn complete(&mut self, task: Self::Task);

    /// Ends a turn. `busy` states whether it had work, tasks included.
    fn end_turn(&mut self, busy: bool) -> Turn;

    /// The fsync that the last turn left to this thread.
    fn take_flush(&mut self) -> Option<Flush> {
        None
    }

    /// Whether the descriptor of the front end may have new input.
    fn take_readable(&mut self) -> bool {
        true
    }

    /// Blocks until there is work, or until the timeout. Returns at once if `interrupted` holds;
    /// [`Replicas::waker`] must be called when it begins to hold.
    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool);

    /// Ends [`Replicas::park`] early.
    fn waker(&self) -> Arc<dyn Wake>;

    /// Whether the replicas must stop.
    fn is_stopping(&self) -> bool;

    /// Fails all requests, before the replicas are dropped.
    fn stop(&mut self);
}

/// What the two threads share.
struct Shared<R: Replicas> {
    /// `None` once the replicas have stopped. Only the thread that holds the lock runs turns.
    replicas: Mutex<Option<R>>,
    front_end: Option<Arc<dyn FrontEnd>>,
    /// Number of begun and ended tasks: odd while one runs.
    tasks: AtomicU64,
    /// The main thread runs an fsync.
    is_flushing: AtomicBool,
    /// A task that the standby thread has run. The next turn takes it back, on either thread.
    finished: Mutex<Option<R::Task>>,
    /// The standby thread blocks until the next task.
    standby_is_idle: AtomicBool,
    waker: Arc<dyn Wake>,
    /// Start of the monotonic clock.
    start: Instant,
    spin: Duration,
}

/// The threads of one replica, or of many. Dropping it does not stop them.
#[derive(Debug)]
pub(crate) struct Driver {
    main: Option<JoinHandle<()>>,
    standby: Option<JoinHandle<()>>,
}

impl Driver {
    /// Starts the threads. For `spin`, see [`crate::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub(crate) fn start<R: Replicas>(
        name: &str,
        replicas: R,
        front_end: Option<Arc<dyn FrontEnd>>,
        start: Instant,
        spin: Duration,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            waker: replicas.waker(),
            replicas: Mutex::new(Some(replicas)),
            front_end,
            tasks: AtomicU64::new(0),
            is_flushing: AtomicBool::new(false),
            finished: Mutex::new(None),
            standby_is_idle: AtomicBool::new(false),
            start,
            spin,
        });
        let standby = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(format!("{name}-standby"));
        let standby = thread.spawn(move || standby.stand_by())?;

        let watcher = standby.thread().clone();
        let thread = std::thread::Builder::new().name(name.into());
        let main = thread.spawn(move || {
            // A panic here is a defect of this library. It must not keep the files of the replicas.
            let outcome = catch_unwind(AssertUnwindSafe(|| shared.run(&watcher)));
            shared.discard();
            watcher.unpark();
            if let Err(panic) = outcome {
                std::panic::resume_unwind(panic);
            }
        })?;
        Ok(Self { main: Some(main), standby: Some(standby) })
    }

    /// Whether the main thread runs.
    pub(crate) fn is_running(&self) -> bool {
        self.main.as_ref().is_some_and(|main| !main.is_finished())
    }

    /// Waits until the replicas have stopped. They must be stopping already, and awake. A state
    /// machine that is still busy is left behind: its thread ends with its task.
    pub(crate) fn join(&mut self) {
        let (Some(main), Some(standby)) = (self.main.take(), self.standby.take()) else { return };
        if state_machine::is_executing() {
            return;
        }
        // The panic hook has reported a panic of a thread.
        standby.thread().unpark();
        let _ = standby.join();
        let deadline = Instant::now() + WATCH_INTERVAL;
        while !main.is_finished() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(100));
        }
        if main.is_finished() {
            let _ = main.join();
        }
    }
}

impl<R: Replicas> Shared<R> {
    fn lock(&self) -> MutexGuard<'_, Option<R>> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the replicas, if they still exist, and with them their files.
    fn discard(&self) {
        let mut held = self.lock();
        let replicas = held.take();
        // After a panic, the destructors may panic, too.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(replicas)));
    }

    /// The main thread.
    fn run(&self, standby: &std::thread::Thread) {
        let mut spin = Spin::new(nanos(self.spin));
        let mut held = self.lock();
        while let Some(replicas) = held.as_mut() {
            let clock = Clock::read(self.start);
            let now = clock.now.0;
            let mut busy = self.begin_turn(replicas, clock);

            while let Some(mut task) = held.as_mut().and_then(R::next_task) {
                held = self.execute(held, standby, || R::run(&mut task));
                let Some(replicas) = held.as_mut() else { return };
                replicas.complete(task);
                busy = true;
                if self.start.elapsed().as_nanos() as u64 - now > TASKS_PER_TURN.as_nanos() as u64 {
                    break;
                }
            }

            let Some(replicas) = held.as_mut() else { return };
            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                return;
            }

            // Replies precede the fsync.
            let mut busy = turn.busy;
            if let Some(front_end) = self.front_end_with_work(replicas) {
                held = self.execute(held, standby, || front_end.run());
                busy = true;
            }
            if let Some(flush) = held.as_mut().and_then(R::take_flush) {
                self.is_flushing.store(true, Ordering::SeqCst);
                held = self.execute(held, standby, || flush.run());
                self.is_flushing.store(false, Ordering::SeqCst);
                busy = true;
            }

            if busy {
                spin.on_work(clock.now);
            } else if spin.continues(clock.now) {
                // The awaited client or peer may need this core.
                std::thread::yield_now();
            } else if let Some(replicas) = held.as_mut() {
                replicas.park(self.until(turn), &|| self.finished().is_some());
            }
        }
    }

    fn finished(&self) -> MutexGuard<'_, Option<R::Task>> {
        self.finished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin_turn(&self, replicas: &mut R, clock: Clock) -> bool {
        let busy = replicas.begin_turn(clock);
        let finished = self.finished().take();
        finished.map(|task| replicas.complete(task)).is_some() || busy
    }

    fn until(&self, turn: Turn) -> Duration {
        Duration::from_nanos(turn.next.0.saturating_sub(self.start.elapsed().as_nanos() as u64))
    }

    fn front_end_with_work(&self, replicas: &mut R) -> Option<&dyn FrontEnd> {
        self.front_end.as_deref().filter(|front_end| front_end.poll(replicas.take_readable()))
    }

    /// Runs a task without holding the replicas, so that the standby thread can take them.
    fn execute(
        &self,
        held: MutexGuard<'_, Option<R>>,
        standby: &std::thread::Thread,
        task: impl FnOnce(),
    ) -> MutexGuard<'_, Option<R>> {
        drop(held);
        self.tasks.fetch_add(1, Ordering::SeqCst);
        if self.standby_is_idle.load(Ordering::SeqCst) {
            standby.unpark();
        }
        task();
        self.tasks.fetch_add(1, Ordering::SeqCst);
        // The standby thread may hold the replicas, and wait for work.
        self.waker.wake();
        self.lock()
    }

    /// The standby thread. It ends after the replicas.
    fn stand_by(&self) {
        let mut seen = 0;
        let mut unchanged = 0;
        loop {
            std::thread::park_timeout(WATCH_INTERVAL);
            let have_stopped = match self.replicas.try_lock() {
                Ok(replicas) => replicas.is_none(),
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner().is_none(),
                Err(TryLockError::WouldBlock) => false,
            };
            if have_stopped {
                return;
            }

            let tasks = self.tasks.load(Ordering::SeqCst);
            let progressed = tasks != seen;
            seen = tasks;
            unchanged = if progressed { 0 } else { unchanged + 1 };
            if !progressed && tasks % 2 == 1 {
                self.take_over(tasks);
            } else if unchanged > WATCHES_MAX {
                self.wait_for_task(tasks);
                unchanged = 0;
            }
        }
    }

    /// Blocks until the next task begins, or until the replicas stop.
    fn wait_for_task(&self, tasks: u64) {
        self.standby_is_idle.store(true, Ordering::SeqCst);
        if self.tasks.load(Ordering::SeqCst) == tasks {
            std::thread::park();
        }
        self.standby_is_idle.store(false, Ordering::SeqCst);
    }

    /// Runs turns until the main thread has completed the task with this number.
    fn take_over(&self, number: u64) {
        let is_completed = || self.tasks.load(Ordering::SeqCst) != number;
        while !is_completed() {
            let Ok(mut held) = self.replicas.try_lock() else { return };
            let Some(replicas) = held.as_mut() else { return };
            let busy = self.begin_turn(replicas, Clock::read(self.start));
            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                drop(held);
                return self.discard();
            }

            // The sync thread takes over a flush that is dropped.
            drop(replicas.take_flush());
            let front_end = self.front_end_with_work(replicas);
            front_end.inspect(|front_end| front_end.delegate());

            // A disk that hangs must not stop the state machine: the other replicas commit.
            if self.is_flushing.load(Ordering::SeqCst)
                && let Some(mut task) = replicas.next_task()
            {
                drop(held);
                R::run(&mut task);
                *self.finished() = Some(task);
                self.waker.wake();
            } else if !turn.busy && front_end.is_none() {
                replicas.park(self.until(turn), &is_completed);
            }
        }
    }
}
