//! [`EventLoops`], the threads that serve a client port's connections.
//!
//! A loop has its own thread. It can also be the replica's [`FrontEnd`], which saves two thread
//! switches per request. Its own thread then sleeps, except while the replica's thread cannot run
//! the loop: before the replica starts, during a slow command, and after the replica has stopped.

use super::ClientThreads;
use super::scheduler::{Change, Scheduler, TIME_SLICE};
use crate::front_end::{FrontEnd, LocalClient};
use mio::{Registry, Token};
use parking_lot::Mutex;
use quorate_replica::Mailbox;
use quorate_replica::threads::Parking;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;
use tokio::runtime::Handle;

/// No socket has this key.
const WAKER: Token = Token(usize::MAX);
/// While a thread only polls streams, it looks at its sockets after this many polls.
const POLLS_PER_WAIT: u32 = 16;

/// The loops of one port. Dropping it [stops](Self::stop) them.
#[derive(Debug)]
pub struct EventLoops {
    /// Their own threads run these.
    separate: Vec<Running>,
    /// The replica's thread runs this one.
    front: Option<Running>,
}

#[derive(Debug)]
struct Running {
    event_loop: Arc<EventLoop>,
    thread: Thread,
    /// `None` once it has stopped.
    joiner: Mutex<Option<JoinHandle<()>>>,
}

/// What the threads and the sockets of one loop share.
pub(super) struct EventLoop {
    /// Whoever runs the loop holds this lock.
    scheduler: Mutex<Scheduler>,
    changes: Mailbox<Change>,
    parking: Parking,
    waker: mio::Waker,
    pub(super) registry: Registry,
    keys: Mutex<Keys>,
    /// Provides the connections' timers.
    runtime: Handle,
    is_on_own_thread: AtomicBool,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct Keys {
    count: usize,
    free: Vec<usize>,
}

impl std::fmt::Debug for EventLoop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventLoop").field("sockets", &self.sockets()).finish_non_exhaustive()
    }
}

impl EventLoops {
    /// Starts the loops. This must be called inside a tokio runtime that outlives them.
    ///
    /// With `has_streams`, the replica's thread serves the RDMA streams on any host, since a thread
    /// switch takes longer than their round trip. They are polled for `spin` after each use.
    ///
    /// # Errors
    /// Fails if the process is out of threads or file descriptors.
    pub fn start(threads: ClientThreads, has_streams: bool, spin: Duration) -> io::Result<Self> {
        let count = if threads.uses_replica_thread { 0 } else { threads.count };
        let separate = (0..count).map(|_| Running::start(spin)).collect::<io::Result<_>>()?;
        let has_front = threads.uses_replica_thread || has_streams;
        Ok(Self { separate, front: has_front.then(|| Running::start(spin)).transpose()? })
    }

    /// Returns what to pass to [`crate::Builder::front_end`], if there is a loop for the replica's
    /// thread.
    #[must_use]
    pub fn front_end(&self) -> Option<impl FrontEnd + use<>> {
        let Running { event_loop, thread, .. } = self.front.as_ref()?;
        let (event_loop, thread) = (Arc::clone(event_loop), thread.clone());
        Some(Front { delegate: Delegate { event_loop, thread }, next: Next::Run })
    }

    /// Closes all connections, and waits for the threads.
    pub fn stop(&self) {
        self.separate.iter().chain(&self.front).for_each(Running::stop);
    }

    /// The loop for a new socket, or for an RDMA stream.
    pub(super) fn choose(&self, is_stream: bool) -> &Arc<EventLoop> {
        let emptiest = self.separate.iter().min_by_key(|it| it.event_loop.sockets());
        let front = self.front.as_ref();
        let chosen = if is_stream { front.or(emptiest) } else { emptiest.or(front) };
        &chosen.expect("there is at least one loop").event_loop
    }
}

impl Running {
    fn start(spin: Duration) -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        let event_loop = Arc::new(EventLoop {
            waker: mio::Waker::new(poll.registry(), WAKER)?,
            registry: poll.registry().try_clone()?,
            scheduler: Mutex::new(Scheduler::new(poll, spin)),
            changes: Mailbox::default(),
            parking: Parking::default(),
            keys: Mutex::default(),
            runtime: Handle::current(),
            is_on_own_thread: AtomicBool::new(true),
            is_stopped: AtomicBool::new(false),
        });
        let own = Arc::clone(&event_loop);
        let joiner = quorate_ffi::thread::spawn("quorate-clients", move || own.run_thread())?;
        Ok(Self { event_loop, thread: joiner.thread().clone(), joiner: Mutex::new(Some(joiner)) })
    }

    fn stop(&self) {
        self.event_loop.is_stopped.store(true, Release);
        self.event_loop.interrupt();
        self.thread.unpark();
        // If the thread panicked, the panic hook has already reported it.
        let _ = self.joiner.lock().take().map(JoinHandle::join);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}

impl EventLoop {
    fn sockets(&self) -> usize {
        let keys = self.keys.lock();
        keys.count - keys.free.len()
    }

    /// Returns an unused key, which [`Change::Remove`] frees.
    pub(super) fn new_key(&self) -> usize {
        let mut keys = self.keys.lock();
        keys.free.pop().unwrap_or_else(|| {
            keys.count += 1;
            keys.count - 1
        })
    }

    #[inline]
    pub(super) fn post(&self, change: Change) {
        if self.changes.post(change) && self.parking.needs_wake() {
            self.interrupt();
        }
        if self.is_stopped.load(Acquire) {
            self.changes.take(&mut Vec::new());
        }
    }

    /// Ends the wait of whichever thread runs the loop.
    fn interrupt(&self) {
        // Fails only if a wake-up is pending already.
        let _ = self.waker.wake();
    }

    fn pass(&self, scheduler: &mut Scheduler) {
        scheduler.run(&self.changes, |key| self.keys.lock().free.push(key));
        scheduler.poll_streams(false);
    }

    fn run_thread(&self) {
        let _timers = self.runtime.enter();
        while !self.is_stopped.load(Acquire) {
            if self.is_on_own_thread.load(Acquire) {
                self.run_while_wanted(&mut self.scheduler.lock());
            } else {
                std::thread::park();
            }
        }
        self.scheduler.lock().clear();
        self.changes.take(&mut Vec::new());
    }

    fn run_while_wanted(&self, scheduler: &mut Scheduler) {
        let mut polls = 0;
        while self.is_on_own_thread.load(Acquire) && !self.is_stopped.load(Acquire) {
            polls = (polls + 1) % POLLS_PER_WAIT;
            let has_work = scheduler.has_work() || !self.changes.is_empty();
            if !has_work && !scheduler.is_polling() {
                self.parking.announce();
                scheduler.wait((!self.changes.is_empty()).then_some(Duration::ZERO));
                self.parking.end();
            } else if scheduler.has_events || polls == 0 {
                scheduler.wait(Some(Duration::ZERO));
            } else if !has_work {
                // The thread that will produce the input may need this core.
                std::thread::yield_now();
            }
            self.pass(scheduler);
        }
        // The replica's threads have ignored the descriptor meanwhile.
        scheduler.has_events = true;
    }
}

/// The front end of the standby thread, which has the loop's own thread run the loop.
#[derive(Clone)]
struct Delegate {
    event_loop: Arc<EventLoop>,
    thread: Thread,
}

impl Delegate {
    fn delegate(&self) {
        if !self.event_loop.is_on_own_thread.swap(true, Release) {
            self.thread.unpark();
        }
    }
}

impl FrontEnd for Delegate {
    fn poll(&mut self, _: bool) -> bool {
        self.delegate();
        false
    }

    fn run(&mut self, _: &mut LocalClient) {}
}

/// The front end of the replica's thread.
struct Front {
    delegate: Delegate,
    next: Next,
}

/// What the loop needs, apart from the changes in its mailbox.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Nothing,
    PollStreams,
    Run,
    CollectEventsAndRun,
}

impl Next {
    fn of(scheduler: &Scheduler) -> Self {
        if scheduler.has_work() || scheduler.has_events {
            Self::Run
        } else if scheduler.is_polling() {
            Self::PollStreams
        } else {
            Self::Nothing
        }
    }
}

impl Front {
    fn poll_streams(&mut self, will_sleep: bool) {
        self.next = self.delegate.event_loop.scheduler.try_lock().map_or(Next::Run, |mut it| {
            it.poll_streams(will_sleep);
            Next::of(&it)
        });
    }
}

impl FrontEnd for Front {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.delegate.event_loop.registry.as_fd())
    }

    #[inline]
    fn poll(&mut self, is_readable: bool) -> bool {
        if is_readable {
            self.next = Next::CollectEventsAndRun;
        } else if self.next == Next::PollStreams {
            self.poll_streams(false);
        }
        let EventLoop { parking, changes, is_on_own_thread, .. } = &*self.delegate.event_loop;
        parking.end();
        matches!(self.next, Next::Run | Next::CollectEventsAndRun)
            || !changes.is_empty()
            || is_on_own_thread.load(Acquire)
    }

    fn run(&mut self, _: &mut LocalClient) {
        let event_loop = &*self.delegate.event_loop;
        if event_loop.is_on_own_thread.load(Acquire) {
            event_loop.is_on_own_thread.store(false, Release);
            event_loop.interrupt();
        }
        let Some(mut scheduler) = event_loop.scheduler.try_lock_for(TIME_SLICE) else {
            return self.next = Next::CollectEventsAndRun;
        };
        if self.next == Next::CollectEventsAndRun || scheduler.has_events {
            scheduler.wait(Some(Duration::ZERO));
        }
        if !event_loop.is_stopped.load(Acquire) {
            let _timers = event_loop.runtime.enter();
            event_loop.pass(&mut scheduler);
        }
        self.next = Next::of(&scheduler);
    }

    fn on_idle(&mut self) {
        if self.next == Next::PollStreams {
            self.poll_streams(true);
        }
        let event_loop = &self.delegate.event_loop;
        event_loop.parking.announce();
        if self.next != Next::Nothing || !event_loop.changes.is_empty() {
            event_loop.interrupt();
        }
    }

    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        Some(Box::new(self.delegate.clone()))
    }
}

impl Drop for Front {
    /// The replica has stopped, and the connections must tell their clients.
    fn drop(&mut self) {
        self.delegate.delegate();
        // That thread may have announced its wait before our last poll.
        self.delegate.event_loop.interrupt();
    }
}
