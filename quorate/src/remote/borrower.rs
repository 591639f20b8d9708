//! Lets a client's only caller do the work of the client's thread while it waits.
//!
//! The caller keeps the tasks between its waits, because handing them back would wake the thread.
//! Requests that it makes in the meantime are sent as one batch when it next waits. Whenever that
//! could delay anyone, the thread gets the tasks back for a while.

use super::options::nanos;
use super::shared_tasks::{SharedTasks, WATCH_INTERVAL};
use parking_lot::Mutex;
use quorate_consensus::spin::Spin;
use quorate_replica::WaitingWork;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::time::{Duration, Instant};

/// A caller borrows the tasks once it has waited this many times without anyone else waiting.
const LONE_WAITS_MIN: u32 = 32;
/// Requests are sent without a wait once this many have piled up.
const UNSENT_MAX: u32 = 256;
/// A caller that leaves requests unsent for longer has other work, which their round trip should
/// overlap with.
const UNSENT_TIME_MAX: Duration = Duration::from_micros(250);
/// The tasks need a deep stack, which a C program's thread or coroutine may not have.
const STACK_BYTES_MIN: usize = 512 << 10;
/// A round trip over TCP takes several times as long as one over RDMA.
const TCP_SPIN_FACTOR: u32 = 4;

#[derive(Debug)]
pub(super) struct CallerBorrower {
    tasks: SharedTasks,
    /// The process that has the client's thread. A forked child must not use its connection.
    process: u32,
    start: Instant,
    lone_waits: AtomicU32,
    sleepers: AtomicUsize,
    /// Whether a caller is in `work_until`, and so serves the sleepers too.
    is_working: AtomicBool,
    unsent: AtomicU32,
    unsent_since: Mutex<Option<Instant>>,
    spin: Mutex<Spin>,
}

impl CallerBorrower {
    pub(super) fn new(tasks: SharedTasks, spin: Duration) -> Self {
        Self {
            tasks,
            process: std::process::id(),
            start: Instant::now(),
            lone_waits: AtomicU32::new(0),
            sleepers: AtomicUsize::new(0),
            is_working: AtomicBool::new(false),
            unsent: AtomicU32::new(0),
            unsent_since: Mutex::new(None),
            spin: Mutex::new(Spin::new(nanos(spin.saturating_mul(TCP_SPIN_FACTOR)))),
        }
    }

    /// Called after a request was queued. `is_lone` says whether no other is outstanding.
    #[inline]
    pub(super) fn on_request(&self, is_lone: impl FnOnce() -> bool) {
        if !self.tasks.is_lent() {
            return;
        }
        if self.is_working.load(SeqCst) {
            self.send();
            return self.hand_back();
        }
        let unsent = self.unsent.fetch_add(1, Relaxed) + 1;
        if unsent >= UNSENT_MAX || is_lone() {
            self.send();
        } else if unsent == 1 {
            *self.unsent_since.lock() = Some(Instant::now());
        }
    }

    fn send(&self) {
        self.take_unsent();
        if !has_deep_stack() {
            self.hand_back();
        } else if std::process::id() == self.process {
            self.tasks.try_run_tasks();
        }
    }

    fn take_unsent(&self) {
        self.unsent.store(0, Relaxed);
        if self.unsent_since.lock().take().is_some_and(|at| at.elapsed() > UNSENT_TIME_MAX) {
            self.hand_back();
        }
    }

    /// Returns the tasks to the client's thread, or has the caller that is working do so when it
    /// leaves.
    pub(super) fn hand_back(&self) {
        if self.tasks.is_lent() {
            self.lone_waits.store(0, SeqCst);
            if !self.is_working.load(SeqCst) {
                self.tasks.release();
            }
        }
    }

    /// Returns false if it gives up.
    fn work(&self, is_done: &mut dyn FnMut() -> bool, pause: fn()) -> bool {
        let now = || nanos(self.start.elapsed());
        let mut spin = self.spin.lock();
        loop {
            self.tasks.lend();
            self.tasks.run_tasks();
            if is_done() {
                spin.on_work(now());
                return true;
            }
            let has_work = match self.tasks.poll_streams() {
                Some(has_work) => has_work,
                None if !self.tasks.socket().has_socket() => return false,
                None if self.tasks.executor().has_tasks() => true,
                None if spin.continues(now()) => self.tasks.socket().poll(Duration::ZERO),
                // Next to a longer wait, the thread switches hardly matter.
                None if self.tasks.socket().poll(WATCH_INTERVAL) => true,
                None => return false,
            };
            if !has_work {
                pause();
            }
        }
    }
}

fn has_deep_stack() -> bool {
    quorate_ffi::stack::free_bytes() >= STACK_BYTES_MIN
}

impl WaitingWork for CallerBorrower {
    fn work_until(&self, is_done: &mut dyn FnMut() -> bool, pause: fn()) -> bool {
        self.take_unsent();
        if self.sleepers.load(SeqCst) > 0 || !has_deep_stack() {
            self.lone_waits.store(0, SeqCst);
            return false;
        }
        if self.lone_waits.load(SeqCst) < LONE_WAITS_MIN {
            self.lone_waits.fetch_add(1, SeqCst);
            return false;
        }
        if std::process::id() != self.process || self.is_working.swap(true, SeqCst) {
            return false;
        }

        let has_finished = self.work(is_done, pause);
        self.is_working.store(false, SeqCst);
        let is_alone = self.sleepers.load(SeqCst) == 0 && self.lone_waits.load(SeqCst) > 0;
        if !has_finished || !is_alone {
            self.hand_back();
        }
        has_finished
    }

    fn add_sleeper(&self) {
        self.sleepers.fetch_add(1, SeqCst);
        self.hand_back();
    }

    fn remove_sleeper(&self) {
        self.sleepers.fetch_sub(1, SeqCst);
    }
}
