//! [`Lending`], the flags by which a client's connection passes between its thread and its callers.
//!
//! Whenever a request is queued, one of three things holds: its caller sends it, the client's
//! thread has been woken, or a caller holds the connection and that thread checks that it keeps
//! polling. `lending_tests.rs` checks this with loom.

use super::atomic::Ordering::{Relaxed, SeqCst};
use super::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::task::Waker;

/// Methods marked "Needs the lock" must be called with the link's lock held.
#[derive(Debug)]
pub(super) struct Lending {
    /// Wakes the client's thread.
    bell: Waker,
    /// Whether reading is the callers' job. This and `is_working` only change under the lock.
    is_lent: AtomicBool,
    /// Whether a blocking caller serves the connection. It may be blocked on the socket, and would
    /// then not notice if another thread read its reply.
    is_working: AtomicBool,
    /// Whether a caller has polled since the client's thread last checked.
    has_polled: AtomicBool,
    /// A caller takes over after this many consecutive waits with no other waiter.
    lone_waits_min: u32,
    /// The uncontended waits that remain before a caller may take over.
    backoff: AtomicU32,
    /// The number of callers that wait for another thread to read their replies.
    sleepers: AtomicUsize,
    /// Whether an async caller is polling.
    has_poller: AtomicBool,
}

/// Who sends a request that has just been queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Sender {
    /// Its caller, now.
    Caller,
    /// The caller that waits next.
    Borrower,
    /// The client's thread, which has been woken.
    Thread,
}

impl Lending {
    pub(super) fn new(bell: Waker, lone_waits_min: u32) -> Self {
        let (is_lent, is_working, has_polled, sleepers, has_poller) = Default::default();
        let backoff = AtomicU32::new(lone_waits_min);
        Self {
            bell,
            is_lent,
            is_working,
            has_polled,
            lone_waits_min,
            backoff,
            sleepers,
            has_poller,
        }
    }

    #[inline]
    pub(super) fn is_lent(&self) -> bool {
        self.is_lent.load(SeqCst)
    }

    pub(super) fn is_working(&self) -> bool {
        self.is_working.load(SeqCst)
    }

    /// Whether the connection is to go back to the client's thread.
    pub(super) fn is_backing_off(&self) -> bool {
        self.backoff.load(SeqCst) > 0
    }

    /// Whether the callers have returned the connection or stopped polling. `is_due` means that a
    /// poll was expected since the last check. Only the client's thread calls this. Needs the lock.
    pub(super) fn has_ended(&self, is_due: bool) -> bool {
        let is_abandoned = is_due && !self.has_polled.swap(false, Relaxed);
        is_abandoned || self.is_backing_off() && !self.is_working()
    }

    /// Needs the lock.
    pub(super) fn take_back(&self) {
        self.is_lent.store(false, SeqCst);
        self.is_working.store(false, SeqCst);
    }

    /// Has the client's thread send what is queued, and serve the connection from now on.
    pub(super) fn hand_back(&self) {
        self.backoff.store(self.lone_waits_min, SeqCst);
        self.bell.wake_by_ref();
    }

    /// Called after a request has entered an empty queue.
    pub(super) fn on_first_request(&self, is_urgent: bool) -> Sender {
        if self.is_working() {
            self.hand_back();
        } else if is_urgent {
            return Sender::Caller;
        } else if self.is_lent() {
            return Sender::Borrower;
        } else {
            self.bell.wake_by_ref();
        }
        Sender::Thread
    }

    /// Counts a wait, and returns whether its caller has been alone for long enough to take over.
    pub(super) fn on_wait(&self) -> bool {
        if self.sleepers.load(SeqCst) > 0 || self.has_poller.load(SeqCst) {
            self.backoff.store(self.lone_waits_min, SeqCst);
            return false;
        }
        let missing = self.backoff.load(SeqCst);
        if missing > 0 {
            // If this fails, another caller is around, and the wait doesn't count.
            let _ = self.backoff.compare_exchange(missing, missing - 1, SeqCst, SeqCst);
        }
        missing == 0
    }

    /// Whether no other caller has the connection. Needs the lock.
    pub(super) fn is_free(&self) -> bool {
        !self.has_poller.load(SeqCst) && !self.is_working()
    }

    /// Lends the connection to a blocking caller. Needs the lock.
    pub(super) fn begin_work(&self) {
        self.is_working.store(true, SeqCst);
        self.lend();
    }

    /// Hands the connection back, unless the caller has succeeded and no other caller needs it.
    /// Needs the lock.
    pub(super) fn end_work(&self, has_succeeded: bool) {
        self.is_working.store(false, SeqCst);
        if !has_succeeded || self.sleepers.load(SeqCst) > 0 || self.is_backing_off() {
            self.hand_back();
        }
    }

    /// Lends the connection to an async caller. Needs the lock.
    pub(super) fn begin_polling(&self) {
        self.has_poller.store(true, SeqCst);
        self.lend();
    }

    pub(super) fn end_polling(&self) {
        self.has_poller.store(false, SeqCst);
    }

    pub(super) fn on_poll(&self) {
        self.has_polled.store(true, Relaxed);
    }

    fn lend(&self) {
        self.on_poll();
        if !self.is_lent() {
            self.is_lent.store(true, SeqCst);
            // The client's thread must stop watching the connection, and start watching us.
            self.bell.wake_by_ref();
        }
    }

    pub(super) fn add_sleeper(&self) {
        self.sleepers.fetch_add(1, SeqCst);
        if self.is_lent() {
            self.hand_back();
        }
    }

    pub(super) fn remove_sleeper(&self) {
        self.sleepers.fetch_sub(1, SeqCst);
    }
}
