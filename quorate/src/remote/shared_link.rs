//! [`SharedLink`] decides which thread serves a client's connection.
//!
//! A caller that waits alone writes, polls and reads by itself, which saves two thread switches per
//! request. It keeps that job between its waits, because handing it back would wake the client's
//! thread. Requests that it makes in the meantime are sent as one batch when it next waits.
//!
//! A lone async caller does the same without blocking: it reads once per poll, and then yields.
//!
//! The client's thread serves all other callers. It also takes the job back from a caller that has
//! not polled for a [`WATCH_INTERVAL`], so a request waits two intervals at most, whatever the
//! callers do. All work happens under one lock, and so the choice affects only the speed.

use super::lending::{Lending, Sender};
use super::link::Link;
use super::options::nanos;
use super::pipe::{Medium, Pipe};
use super::queue::Backlog;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use quorate_consensus::Nanos;
use quorate_replica::WaitingWork;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Wake;
use std::time::Instant;
use tokio::sync::Notify;

/// The resolution of the client's timers.
pub(super) const WATCH_INTERVAL: Nanos = Nanos::from_millis(1);
/// A caller takes over the connection after this many consecutive waits with no other waiter.
const LONE_WAITS_MIN: u32 = 32;
/// Requests are sent without a wait once this many have piled up.
const UNSENT_MAX: u32 = 256;
/// If requests stay unsent for longer than this, the caller is busy with other work. The client's
/// thread then takes over, so that later round trips overlap with that work.
const UNSENT_TIME_MAX: Nanos = Nanos(250_000);
const NOTHING_UNSENT: u64 = u64::MAX;

/// Wakes the client's thread.
#[derive(Debug, Default)]
pub(super) struct Bell(pub(super) Notify);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.notify_one();
    }
}

/// What a client's callers share with its thread.
#[derive(Debug)]
pub(super) struct SharedLink {
    /// `None` once the client's thread has ended.
    link: Mutex<Option<Link>>,
    pub(super) bell: Arc<Bell>,
    /// The instant that all of the link's times are measured from.
    pub(super) start: Instant,
    /// The process that has the client's thread. A forked child must not use its connection.
    process: u32,
    lending: Lending,
    unsent_since: AtomicU64,
}

impl SharedLink {
    pub(super) fn new(link: Link) -> Self {
        let bell = Arc::<Bell>::default();
        Self {
            link: Mutex::new(Some(link)),
            lending: Lending::new(Arc::clone(&bell).into(), LONE_WAITS_MIN),
            bell,
            start: Instant::now(),
            process: std::process::id(),
            unsent_since: AtomicU64::new(NOTHING_UNSENT),
        }
    }

    pub(super) fn now(&self) -> Nanos {
        nanos(self.start.elapsed())
    }

    pub(super) fn is_own_process(&self) -> bool {
        std::process::id() == self.process
    }

    pub(super) fn lock(&self) -> Option<MappedMutexGuard<'_, Link>> {
        MutexGuard::try_map(self.link.lock(), Option::as_mut).ok()
    }

    /// Takes the link away for good. Dropping it fails all requests that are left.
    pub(super) fn close(&self) -> Option<Link> {
        self.link.lock().take()
    }

    /// Takes the connection back if the callers have returned it or stopped polling, and returns
    /// whether it is still lent. `is_due` says whether a [`WATCH_INTERVAL`] has passed. Only the
    /// client's thread calls this, with the lock held.
    pub(super) fn update_lending(&self, is_due: bool) -> bool {
        if self.lending.has_ended(is_due) {
            self.take_back();
        }
        self.lending.is_lent()
    }

    /// The caller of this holds the lock.
    pub(super) fn take_back(&self) {
        self.lending.take_back();
        self.unsent_since.store(NOTHING_UNSENT, Relaxed);
    }

    /// Has the client's thread send what is queued, and serve the connection from now on.
    pub(super) fn hand_back(&self) {
        self.lending.hand_back();
    }

    /// Called after a request was queued.
    #[inline]
    pub(super) fn on_request(&self, backlog: Backlog, is_only_outstanding: impl FnOnce() -> bool) {
        if backlog.requests == 1 {
            self.on_first_request(backlog.previous <= 1 && is_only_outstanding());
        } else if backlog.requests.is_multiple_of(UNSENT_MAX) && self.lending.is_lent() {
            self.send();
        }
    }

    fn on_first_request(&self, should_send_now: bool) {
        match self.lending.on_first_request(should_send_now) {
            Sender::Caller => self.send(),
            Sender::Borrower => self.unsent_since.store(self.now().0, Relaxed),
            Sender::Thread => {}
        }
    }

    /// Sends the queued requests if the lock is free. Otherwise wakes the client's thread to do so.
    fn send(&self) {
        let mut guard = self.is_own_process().then(|| self.link.try_lock()).flatten();
        let Some(Some(link)) = guard.as_deref_mut() else { return self.bell.0.notify_one() };
        let now = self.now();
        self.send_on(link, now);
        let is_alarm_late = || {
            let due = link.state.poll_timeout(now);
            due.is_some_and(|due| link.alarm.is_none_or(|alarm| due < alarm))
        };
        if link.open_pipe().is_none() || !self.lending.is_lent() && is_alarm_late() {
            self.bell.0.notify_one();
        }
    }

    fn send_on(&self, link: &mut Link, now: Nanos) {
        if now.since(Nanos(self.unsent_since.swap(NOTHING_UNSENT, Relaxed))) > UNSENT_TIME_MAX {
            self.hand_back();
        }
        link.send(now);
    }

    /// Counts a wait, and locks the link if its caller may take over the connection.
    fn try_to_borrow(&self) -> Option<MutexGuard<'_, Option<Link>>> {
        if !self.lending.on_wait() || !self.is_own_process() {
            return None;
        }
        let guard = self.link.lock();
        // Only the client's thread reads a trunk.
        let is_own = |pipe: &&Pipe| !matches!(pipe.medium, Medium::Channel(_));
        guard.as_ref()?.open_pipe().filter(is_own).filter(|_| self.lending.is_free())?;
        Some(guard)
    }

    /// Serves the connection until `is_done`. Returns `None` if it gives up.
    fn work(
        &self,
        guard: &mut MutexGuard<'_, Option<Link>>,
        is_done: &mut dyn FnMut() -> bool,
        pause: fn(),
    ) -> Option<()> {
        let mut now = self.now();
        self.send_on(guard.as_mut()?, now);
        while !is_done() {
            let link = guard.as_mut()?;
            self.lending.on_poll();
            let pipe = link.pipe.as_ref().filter(|_| link.end.is_none())?;
            let has_output = pipe.has_output();
            match &pipe.medium {
                Medium::Socket(_) if link.socket_spin.continues(now) => {
                    MutexGuard::unlocked(guard, pause);
                }
                Medium::Socket(socket) => {
                    let socket = Arc::clone(socket);
                    // On a timeout, hand the connection back. Two thread switches are negligible
                    // compared with a wait this long.
                    MutexGuard::unlocked(guard, || wait_for(&socket, has_output)).then_some(())?;
                }
                _ => {
                    link.polls_stream(now).then_some(())?;
                    MutexGuard::unlocked(guard, pause);
                }
            }

            let link = guard.as_mut().filter(|_| self.lending.is_working())?;
            now = self.now();
            let has_received = link.receive(now).is_some();
            if has_received {
                link.socket_spin.on_work(now);
            }
            if has_received || has_output {
                link.send(now);
            }
        }
        Some(())
    }
}

/// Blocks for up to a [`WATCH_INTERVAL`], and returns whether `socket` is ready.
fn wait_for(socket: &OwnedFd, has_output: bool) -> bool {
    let flags = if has_output { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
    let timeout = Timespec { tv_sec: 0, tv_nsec: WATCH_INTERVAL.0 as _ };
    poll(&mut [PollFd::new(socket, flags)], Some(&timeout)) == Ok(1)
}

impl WaitingWork for SharedLink {
    fn work_until(&self, is_done: &mut dyn FnMut() -> bool, pause: fn()) -> bool {
        let Some(mut guard) = self.try_to_borrow() else { return false };
        self.lending.begin_work();
        let has_finished = self.work(&mut guard, is_done, pause).is_some();
        let is_connected = guard.as_ref().is_some_and(|link| link.open_pipe().is_some());
        self.lending.end_work(has_finished && is_connected);
        has_finished
    }

    fn begin_polling(&self) -> bool {
        let Some(mut guard) = self.try_to_borrow() else { return false };
        let polls = guard.as_mut().is_some_and(|link| link.may_poll(self.now()));
        if polls {
            self.lending.begin_polling();
        }
        polls
    }

    fn poll_work(&self) -> bool {
        if self.unsent_since.load(Relaxed) != NOTHING_UNSENT {
            self.send();
        }
        // The replica may need this core.
        std::thread::yield_now();
        let Some(mut link) = self.is_own_process().then(|| self.lock()).flatten() else {
            return false;
        };
        let now = self.now();
        if !self.lending.is_lent() || self.lending.is_backing_off() || !link.may_poll(now) {
            return false;
        }
        self.lending.on_poll();
        let has_received = link.receive(now).is_some();
        if has_received {
            link.socket_spin.on_work(now);
        }
        if has_received || link.open_pipe().is_some_and(Pipe::has_output) {
            link.send(now);
        }
        link.open_pipe().is_some()
    }

    fn end_polling(&self) {
        self.lending.end_polling();
    }

    fn add_sleeper(&self) {
        self.lending.add_sleeper();
    }

    fn remove_sleeper(&self) {
        self.lending.remove_sleeper();
    }
}
