//! The threads that run replicas.
//!
//! The *main* thread runs the turns and, between them, the tasks of the state machines and the
//! front end. If one of these takes long, a *standby* thread runs the turns meanwhile, and nothing
//! else: the replicas vote, send heartbeats and reply to requests that need no state machine. As
//! long as all tasks are short, the standby thread only checks the [`Handover`] 50 times per
//! second. While the replicas are idle, it blocks.
//!
//! A thread of its own for the state machine would be simpler, but cost each command two thread
//! switches, about 10 µs. Here a short command pays for a lock without contention and two atomic
//! exchanges per slot.

use super::front_end::FrontEnd;
use super::handover::{Handover, State};
use super::spin::Spin;
use crate::clock::Clock;
use crate::node::Turn;
use crate::options::nanos;
use crate::state::state_machine;
use quorate_transport::Wake;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

/// The standby thread takes over between one and two of these intervals after a task began.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Number of intervals without a task after which the standby thread blocks until the next one.
const WATCHES_MAX: u32 = 50;
/// Time that tasks may take in one turn, before others have their turn.
const TASKS_PER_TURN: Duration = Duration::from_millis(10);

/// What the threads run: one replica, or many.
pub trait Replicas: Send + 'static {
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
    handover: Handover,
    waker: Arc<dyn Wake>,
    /// Start of the monotonic clock.
    start: Instant,
    spin: Duration,
}

/// The threads of one replica, or of many. Dropping it does not stop them.
#[derive(Debug)]
pub struct Driver {
    main: Option<JoinHandle<()>>,
    standby: Option<JoinHandle<()>>,
}

impl Driver {
    /// Starts the threads. For `spin`, see [`crate::NodeOptions::spin`].
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub fn start<R: Replicas>(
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
            handover: Handover::new(),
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
    pub fn is_running(&self) -> bool {
        self.main.as_ref().is_some_and(|main| !main.is_finished())
    }

    /// Waits until the replicas have stopped. They must be stopping already, and awake. That
    /// includes the task of a state machine that is still busy, unless that task is the caller.
    pub fn join(&mut self) {
        let (Some(main), Some(standby)) = (self.main.take(), self.standby.take()) else { return };
        if state_machine::is_executing() {
            return;
        }
        // The panic hook has reported a panic of a thread.
        standby.thread().unpark();
        let _ = standby.join();
        let _ = main.join();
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

    /// The main thread. It holds the replicas, except during a task or a pass of the front end. The
    /// standby thread may stop and drop them meanwhile.
    fn run(&self, standby: &Thread) {
        let mut spin = Spin::new(nanos(self.spin));
        let mut held = self.lock();
        while let Some(replicas) = held.as_mut() {
            let clock = Clock::read(self.start);
            let mut busy = replicas.begin_turn(clock);

            while let Some(mut task) = held.as_mut().and_then(R::next_task) {
                held = self.execute(held, standby, || R::run(&mut task));
                let Some(replicas) = held.as_mut() else { return };
                replicas.complete(task);
                busy = true;
                // Many short tasks would not alert the standby thread, and still delay the votes.
                if self.start.elapsed() > Duration::from_nanos(clock.now.0) + TASKS_PER_TURN {
                    break;
                }
            }

            let Some(replicas) = held.as_mut() else { return };
            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                return;
            }

            // The front end follows the turn, so that it writes the replies of these tasks.
            let mut busy = turn.busy;
            if let Some(front_end) = self.front_end_with_work(replicas) {
                held = self.execute(held, standby, || front_end.run());
                busy = true;
            }

            if busy {
                spin.on_work(clock.now);
            } else if spin.continues(clock.now) {
                // The awaited client or peer may need this core.
                std::thread::yield_now();
            } else if let Some(replicas) = held.as_mut() {
                replicas.park(self.until(turn), &|| false);
            }
        }
    }

    fn until(&self, turn: Turn) -> Duration {
        Duration::from_nanos(turn.next.0).saturating_sub(self.start.elapsed())
    }

    fn front_end_with_work(&self, replicas: &mut R) -> Option<&dyn FrontEnd> {
        let front_end = self.front_end.as_deref()?;
        front_end.poll(replicas.take_readable()).then_some(front_end)
    }

    /// Runs a task without holding the replicas, so that the standby thread can take them.
    fn execute(
        &self,
        held: MutexGuard<'_, Option<R>>,
        standby: &Thread,
        task: impl FnOnce(),
    ) -> MutexGuard<'_, Option<R>> {
        drop(held);
        if self.handover.begin_task() {
            standby.unpark();
        }
        task();
        if self.handover.end_task() {
            self.waker.wake();
        }
        self.lock()
    }

    /// The standby thread. It ends after the replicas.
    fn stand_by(&self) {
        let mut idle_looks = 0;
        loop {
            std::thread::park_timeout(WATCH_INTERVAL);
            if self.have_stopped() {
                return;
            }

            let had_task = !matches!(self.handover.state(), State::Idle | State::Dormant);
            idle_looks = if had_task { 0 } else { idle_looks + 1 };
            if self.handover.look() == State::TakenOver {
                self.take_over();
            } else if idle_looks > WATCHES_MAX && self.handover.sleep() {
                // The next task ends this, or the end of the main thread.
                std::thread::park();
                idle_looks = 0;
            }
        }
    }

    fn have_stopped(&self) -> bool {
        match self.replicas.try_lock() {
            Ok(replicas) => replicas.is_none(),
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner().is_none(),
            Err(TryLockError::WouldBlock) => false,
        }
    }

    /// Runs turns until the main thread has ended its task.
    fn take_over(&self) {
        let has_ended = || self.handover.state() != State::TakenOver;
        while !has_ended() {
            // If the lock is taken, the main thread is back.
            let Ok(mut held) = self.replicas.try_lock() else { return };
            let Some(replicas) = held.as_mut() else { return };
            let busy = replicas.begin_turn(Clock::read(self.start));
            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                drop(held);
                return self.discard();
            }

            if let Some(front_end) = self.front_end_with_work(replicas) {
                // A connection must not occupy this thread, too.
                front_end.delegate();
            } else if !turn.busy {
                replicas.park(self.until(turn), &has_ended);
            }
        }
    }
}
