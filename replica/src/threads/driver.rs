//! The threads that run replicas.
//!
//! The main thread runs the event loop. Between iterations, it also runs the state machines' tasks
//! and the front end. If one of those takes a long time, a standby thread takes over the event
//! loop, but nothing else. The replicas then keep voting, sending heartbeats and answering requests
//! that don't need the state machine. As long as all tasks are short, the standby thread only
//! checks the [`Handover`] 50 times per second, and it blocks while the replicas are idle.
//!
//! Giving the state machine its own thread would be simpler, but each command would then pay for
//! two thread switches, about 10 µs. In our design, a short command only pays for an uncontended
//! lock and two atomic exchanges per slot.

use super::front_end::FrontEnd;
use super::handover::{Handover, State};
use crate::client::local_client::LocalClient;
use crate::clock::Clock;
use crate::node::Turn;
use crate::options::{NodeOptions, nanos};
use crate::state::guard;
use parking_lot::{Mutex, MutexGuard};
use quorate_consensus::spin::Spin;
use quorate_ffi::thread::{DedicatedCore, Launcher};
use quorate_transport::Wake;
use std::os::fd::BorrowedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

/// The standby thread takes over once a task has run for between one and two of these intervals.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Number of intervals without a task after which the standby thread blocks until the next one.
const WATCHES_MAX: u32 = 50;
/// How long tasks may run in one iteration before other work gets a chance.
const TASKS_PER_TURN: Duration = Duration::from_millis(10);

/// After this many polls without work, we run an iteration anyway, for the timers and the sockets.
/// That many polls take a few microseconds.
const POLLS_PER_TURN: u32 = 64;

/// How the main thread waits for work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Polling {
    /// See [`crate::UnstableOptions::spin`].
    Adaptive(Duration),
    /// See [`crate::NodeOptions::dedicated_core`].
    OnCore(usize),
}

impl Polling {
    /// What `options` ask for.
    #[must_use]
    pub fn of(options: &NodeOptions) -> Self {
        options.dedicated_core.map_or(Self::Adaptive(options.unstable.spin), Self::OnCore)
    }
}

/// A front end, and the buffers for its proposals and their outcomes.
struct Service {
    front_end: Box<dyn FrontEnd>,
    client: LocalClient,
    /// Whether the front end's next pass is due.
    has_work: bool,
}

impl Service {
    fn new(front_end: Box<dyn FrontEnd>) -> Self {
        Self { front_end, client: LocalClient::default(), has_work: false }
    }

    /// Called after an iteration. Returns whether a pass is due.
    #[inline]
    fn poll(&mut self, replicas: &mut impl Replicas) -> bool {
        self.has_work |= replicas.exchange(&mut self.client);
        self.has_work |= self.front_end.poll(replicas.take_readable());
        self.has_work
    }

    fn run(&mut self) {
        self.has_work = false;
        self.front_end.run(&mut self.client);
    }

    /// Called after a pass. Unconsumed outcomes and rejections make another pass due.
    #[inline]
    fn submit(&mut self, replicas: &mut impl Replicas) {
        self.has_work = replicas.exchange(&mut self.client);
    }
}

/// The one or more replicas that a [`Driver`] runs.
pub trait Replicas: Send + 'static {
    /// Work for a state machine.
    type Task: Send;

    /// Whether [`Replicas::begin_turn`] visits many replicas, and may therefore take longer than an
    /// iteration normally should. The tasks then get as much time as it took, plus 10 ms.
    const IS_MANY: bool = false;

    /// Whether a replica may hold a lease, and therefore needs both clocks read in every iteration.
    fn uses_leases(&self) -> bool {
        true
    }

    /// See [`crate::Node::has_work`].
    fn has_work(&mut self) -> bool {
        true
    }

    /// See [`crate::Node::is_finished`].
    fn is_finished(&mut self) -> bool {
        false
    }

    /// Whether [`Replicas::next_task`] may return a task.
    fn has_task(&mut self) -> bool {
        true
    }

    /// See [`crate::Node::exchange`].
    fn exchange(&mut self, _client: &mut LocalClient) -> bool {
        false
    }

    /// See [`crate::Node::take_back`].
    fn take_back(&mut self, _client: &mut LocalClient) {}

    /// Runs an iteration up to the tasks. Returns whether there was anything to do.
    fn begin_turn(&mut self, clock: Clock) -> bool;

    /// The next task in this iteration.
    fn next_task(&mut self) -> Option<Self::Task>;

    /// Runs a task. The calling thread does not hold the replicas' lock.
    fn run(task: &mut Self::Task);

    /// Takes back a finished task.
    fn complete(&mut self, task: Self::Task);

    /// See [`crate::Node::hand_over_replies`].
    fn hand_over_replies(&mut self) -> bool {
        false
    }

    /// Finishes an iteration. `busy` says whether it had any work, including tasks.
    fn end_turn(&mut self, busy: bool) -> Turn;

    /// Makes input on the front end's file descriptor end [`Replicas::park`].
    ///
    /// # Errors
    /// If the transport cannot wait on file descriptors.
    fn wake_on(&mut self, descriptor: BorrowedFd<'_>) -> std::io::Result<()>;

    /// Whether the front end's file descriptor may have new input.
    fn take_readable(&mut self) -> bool;

    /// Blocks until there is work or the timeout expires. Returns immediately if `interrupted`
    /// returns true. Whoever makes it true must also call [`Replicas::waker`].
    fn park(&mut self, timeout: Duration, interrupted: &dyn Fn() -> bool);

    /// Returns a waker that interrupts [`Replicas::park`].
    fn waker(&self) -> Arc<dyn Wake>;

    /// Returns a function that asks the replicas to stop, from any thread.
    fn stopper(&self) -> Box<dyn Fn() + Send + Sync>;

    /// Whether the replicas were asked to stop, and are ready for it.
    fn is_stopping(&self) -> bool;

    /// Fails all requests, before the replicas are dropped.
    fn stop(&mut self);
}

/// What the two threads share.
struct Shared<R: Replicas> {
    /// `None` once the replicas have stopped. Only the thread that holds this lock runs the event
    /// loop.
    replicas: Mutex<Option<R>>,
    handover: Handover,
    waker: Arc<dyn Wake>,
    /// Start of the monotonic clock.
    start: Instant,
}

/// The threads that run one or more replicas. Dropping the driver stops them.
pub struct Driver {
    /// The main thread, the standby thread and their launcher; `None` once they are joined.
    threads: Option<[JoinHandle<()>; 3]>,
    request_stop: Box<dyn Fn() + Send + Sync>,
}

impl std::fmt::Debug for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driver").field("threads", &self.threads).finish_non_exhaustive()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Driver {
    /// Starts the threads.
    ///
    /// # Errors
    /// Fails if the system cannot create a thread, the core is not available, or the transport
    /// cannot wait on the front end's file descriptor.
    pub fn start<R: Replicas>(
        name: &str,
        mut replicas: R,
        front_end: Option<Box<dyn FrontEnd>>,
        start: Instant,
        polling: Polling,
    ) -> std::io::Result<Self> {
        if let Some(descriptor) = front_end.as_ref().and_then(|front_end| front_end.descriptor()) {
            replicas.wake_on(descriptor)?;
        }
        let request_stop = replicas.stopper();
        let shared = Arc::new(Shared {
            waker: replicas.waker(),
            replicas: Mutex::new(Some(replicas)),
            handover: Handover::new(),
            start,
        });
        let (launcher, launcher_thread) = Launcher::start("quorate-launch")?;
        let standby_launcher = launcher.clone();
        let standby = Arc::clone(&shared);
        let service = front_end.as_ref().and_then(|front_end| front_end.standby());
        let standby = quorate_ffi::thread::spawn(format!("{name}-standby"), move || {
            guard::mark_replica_thread();
            standby_launcher.attach();
            let service = service.map(Service::new);
            // Without this thread, the next slow task would stop the votes.
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| standby.stand_by(service))) {
                standby.discard();
                std::panic::resume_unwind(panic);
            }
        })?;

        let watcher = standby.thread().clone();
        let (placed, placement) = sync_channel(1);
        let unstarted = Arc::clone(&shared);
        let main = quorate_ffi::thread::spawn(name, move || {
            guard::mark_replica_thread();
            launcher.attach();
            let core = match polling {
                Polling::Adaptive(_) => Ok(None),
                Polling::OnCore(core) => DedicatedCore::claim(core).map(Some),
            };
            let run = || match core {
                Ok(_claim) => {
                    let _ = placed.send(Ok(()));
                    shared.run(&watcher, front_end.map(Service::new), polling);
                }
                Err(error) => drop(placed.send(Err(error))),
            };
            // A panic here is a bug in this library. Even then, we must release the replicas'
            // files.
            let outcome = catch_unwind(AssertUnwindSafe(run));
            shared.discard();
            watcher.unpark();
            if let Err(panic) = outcome {
                std::panic::resume_unwind(panic);
            }
        });
        // The standby thread would otherwise keep the replicas, with their ports and files.
        let main = main.inspect_err(|_| unstarted.discard())?;

        let driver = Self { threads: Some([main, standby, launcher_thread]), request_stop };
        placement.recv().unwrap_or(Ok(())).map(|()| driver)
    }

    /// Whether the main thread is still running.
    pub fn is_running(&self) -> bool {
        self.threads.as_ref().is_some_and(|[main, ..]| !main.is_finished())
    }

    /// Stops the replicas as [`NodeOptions::stop_timeout`] describes, and waits until they have
    /// been dropped. It does not wait if the caller is a state machine or runs on one of the
    /// driver's threads.
    pub fn stop(&mut self) {
        let Some([main, standby, launcher]) = self.threads.take() else { return };
        (self.request_stop)();
        let caller = std::thread::current().id();
        let is_own = [&main, &standby, &launcher].iter().any(|it| it.thread().id() == caller);
        if guard::is_executing() || is_own {
            return;
        }
        // If a thread panicked, the panic hook has already reported it.
        standby.thread().unpark();
        let _ = standby.join();
        let _ = main.join();
        let _ = launcher.join();
    }
}

impl<R: Replicas> Shared<R> {
    fn lock(&self) -> MutexGuard<'_, Option<R>> {
        self.replicas.lock()
    }

    /// Drops the replicas, if they still exist, and with them their files.
    fn discard(&self) {
        let mut held = self.lock();
        let replicas = held.take();
        // After a panic, the destructors may panic, too.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(replicas)));
        drop(held);
    }

    /// The main thread. It holds the replicas' lock except during a task or a front end pass, when
    /// the standby thread may stop and drop them.
    fn run(&self, standby: &Thread, mut service: Option<Service>, polling: Polling) {
        let mut spin = match polling {
            Polling::Adaptive(limit) => Some(Spin::new(nanos(limit))),
            Polling::OnCore(_) => None,
        };
        let mut held = self.lock();
        let uses_leases = held.as_ref().is_some_and(R::uses_leases);
        let mut clock = Clock::read(self.start);
        while let Some(replicas) = held.as_mut() {
            clock = if uses_leases { Clock::read(self.start) } else { clock.advance(self.start) };
            let mut busy = replicas.begin_turn(clock);
            let protocol_time = if R::IS_MANY { self.since(clock) } else { Duration::ZERO };

            while let Some(mut task) = held.as_mut().and_then(R::next_task) {
                held = self.execute(held, standby, || R::run(&mut task));
                let Some(replicas) = held.as_mut() else { return };
                replicas.complete(task);
                busy = true;
                // Many short tasks would delay the votes without ever alerting the standby thread.
                if !replicas.has_task() || self.since(clock) > 2 * protocol_time + TASKS_PER_TURN {
                    break;
                }
            }

            let Some(replicas) = held.as_mut() else { return };
            if let Some(service) = &mut service
                && replicas.hand_over_replies()
            {
                replicas.exchange(&mut service.client);
                held = self.run_front_end(held, standby, service);
                spin.iter_mut().for_each(|spin| spin.on_work(clock.now));
                continue;
            }

            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                return;
            }

            // The front end runs after the iteration, so that it can write these tasks' replies.
            let mut is_due = service.as_mut().is_some_and(|service| service.poll(replicas));
            if !is_due {
                if let Some(spin) = &mut spin {
                    let is_idle = if turn.busy {
                        spin.on_work(clock.now);
                        !spin.has_credit() && replicas.is_finished()
                    } else {
                        true
                    };
                    if is_idle && !spin.continues(clock.now) {
                        held = self.park(held, standby, service.as_mut(), turn);
                        continue;
                    }
                    if is_idle {
                        // The client or peer that we are waiting for may need this core.
                        std::thread::yield_now();
                    }
                }
                if spin.as_ref().is_none_or(Spin::has_credit) {
                    is_due = Self::poll_until_work(replicas, service.as_mut());
                }
            }

            if is_due && let Some(service) = &mut service {
                held = self.run_front_end(held, standby, service);
                let Some((spin, replicas)) = spin.as_mut().zip(held.as_mut()) else { continue };
                spin.on_work(clock.now);
                // The pass may only have sent replies.
                if !spin.has_credit()
                    && replicas.is_finished()
                    && !service.poll(replicas)
                    && !spin.continues(clock.now)
                {
                    held = self.park(held, standby, Some(service), turn);
                }
            }
        }
    }

    /// Blocks until the next iteration is due. If it is the front end's input that ends the wait,
    /// its pass comes first, since the iteration would have nothing to do without it.
    fn park<'a>(
        &'a self,
        mut held: MutexGuard<'a, Option<R>>,
        standby: &Thread,
        mut service: Option<&mut Service>,
        turn: Turn,
    ) -> MutexGuard<'a, Option<R>> {
        let Some(replicas) = held.as_mut() else { return held };
        service.iter_mut().for_each(|service| service.front_end.on_idle());
        replicas.park(self.until(turn), &|| false);
        match service.take_if(|service| service.poll(replicas)) {
            Some(service) => self.run_front_end(held, standby, service),
            None => held,
        }
    }

    #[inline(always)]
    fn run_front_end<'a>(
        &'a self,
        held: MutexGuard<'a, Option<R>>,
        standby: &Thread,
        service: &mut Service,
    ) -> MutexGuard<'a, Option<R>> {
        let mut held = self.execute(held, standby, || service.run());
        held.iter_mut().for_each(|replicas| service.submit(replicas));
        held
    }

    /// Polls until an iteration or a front end pass is due. Returns true if it is the pass.
    #[inline(never)]
    fn poll_until_work(replicas: &mut R, mut service: Option<&mut Service>) -> bool {
        for _ in 0..POLLS_PER_TURN {
            if replicas.has_work() {
                break;
            }
            if service.as_mut().is_some_and(|service| service.front_end.poll(false)) {
                return true;
            }
            std::hint::spin_loop();
        }
        false
    }

    fn since(&self, clock: Clock) -> Duration {
        self.start.elapsed().saturating_sub(Duration::from_nanos(clock.now.0))
    }

    fn until(&self, turn: Turn) -> Duration {
        Duration::from_nanos(turn.next.0).saturating_sub(self.start.elapsed())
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

    /// The standby thread. It exits once the replicas have stopped.
    fn stand_by(&self, mut service: Option<Service>) {
        let mut idle_looks = 0;
        loop {
            std::thread::park_timeout(WATCH_INTERVAL);
            if self.have_stopped() {
                return;
            }

            let had_task = !matches!(self.handover.state(), State::Idle | State::Dormant);
            idle_looks = if had_task { 0 } else { idle_looks + 1 };
            if self.handover.look() == State::TakenOver {
                self.take_over(&mut service);
            } else if idle_looks > WATCHES_MAX && self.handover.sleep() {
                // The next task wakes us, or the main thread's exit.
                std::thread::park();
                idle_looks = 0;
            }
        }
    }

    fn have_stopped(&self) -> bool {
        self.replicas.try_lock().is_some_and(|replicas| replicas.is_none())
    }

    /// Runs the event loop until the main thread has finished its task.
    fn take_over(&self, service: &mut Option<Service>) {
        let has_ended = || self.handover.state() != State::TakenOver;
        while !has_ended() {
            // If the lock is taken, the main thread is back.
            let Some(mut held) = self.replicas.try_lock() else { return };
            // It may also have come back, panicked and released the lock since the check above.
            let Some(replicas) = held.as_mut().filter(|_| !has_ended()) else { return };
            let clock = Clock::read(self.start);
            let busy = replicas.begin_turn(clock);
            let turn = replicas.end_turn(busy);
            if replicas.is_stopping() {
                replicas.stop();
                drop(held);
                return self.discard();
            }

            if let Some(service) = service
                && service.poll(replicas)
            {
                service.run();
                service.submit(replicas);
                // Don't leave any outcomes here, since this thread may not run another iteration.
                replicas.take_back(&mut service.client);
                service.has_work = false;
            } else if !turn.busy {
                replicas.park(self.until(turn), &has_ended);
            }
        }
    }
}
