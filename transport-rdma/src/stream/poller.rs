//! [`Poller`] busy-polls streams' completion queues while the streams are active.
//!
//! Waiting on an armed queue costs an interrupt and a system call for every message. To avoid that,
//! a reader registers here for a short time after each read or write, and some thread calls
//! [`Poller::poll`] in a loop.

use super::connection::Connection;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Waker;
use std::time::{Duration, Instant};

/// A group of streams that are polled together.
#[derive(Debug)]
pub struct Poller {
    polling: Mutex<Polling>,
    spin: Duration,
    /// Only changed while the `polling` lock is held.
    is_active: AtomicBool,
    on_active: Waker,
}

#[derive(Debug)]
struct Polling {
    /// The last read or write of any stream.
    active_at: Instant,
    /// Streams whose reader waits without having armed the completion queue.
    readers: Vec<(Arc<Mutex<Connection>>, Waker)>,
}

impl Poller {
    /// Creates a poller whose streams are polled for `spin` after each read or write. `on_active`
    /// is woken when such a period begins, and its owner must then keep polling until
    /// [`Poller::is_active`] returns false.
    #[must_use]
    pub fn new(spin: Duration, on_active: Waker) -> Self {
        let polling = Mutex::new(Polling { active_at: Instant::now(), readers: Vec::new() });
        Self { polling, spin, is_active: AtomicBool::new(false), on_active }
    }

    /// Whether any readers may be relying on [`Poller::poll`] being called.
    #[inline]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_active.load(SeqCst)
    }

    /// Forgets all readers without waking them.
    pub fn clear(&self) {
        // Drop the readers outside the lock. A waker may own a task, whose stream takes the lock
        // when it is dropped.
        let readers = std::mem::take(&mut self.polling.lock().readers);
        drop(readers);
    }

    /// Wakes the readers that have input. Once the spin time is over, it wakes all readers so that
    /// they arm their queues. Returns whether it woke any.
    pub fn poll(&self) -> bool {
        let mut polling = self.polling.lock();
        let is_over = polling.active_at.elapsed() >= self.spin;
        if is_over {
            self.is_active.store(false, SeqCst);
        }
        let readers = polling.readers.extract_if(.., |(it, _)| is_over || it.lock().has_input());
        let wakers: Vec<_> = readers.map(|(_, waker)| waker).collect();
        drop(polling);
        wakers.iter().for_each(Waker::wake_by_ref);
        !wakers.is_empty()
    }

    /// Records that a stream has just read or written.
    pub fn note_activity(&self) {
        if self.spin.is_zero() {
            return;
        }
        let mut polling = self.polling.lock();
        polling.active_at = Instant::now();
        if !self.is_active.swap(true, SeqCst) {
            self.on_active.wake_by_ref();
        }
    }

    /// Arranges for `waker` to be woken when `connection` has input or the spin time is over.
    /// Returns false if that is already the case.
    pub(super) fn watch(&self, connection: &Arc<Mutex<Connection>>, waker: &Waker) -> bool {
        let mut polling = self.polling.lock();
        if !self.is_active() || connection.lock().has_input() {
            return false;
        }
        match polling.readers.iter_mut().find(|(other, _)| Arc::ptr_eq(other, connection)) {
            Some((_, other)) => other.clone_from(waker),
            None => polling.readers.push((Arc::clone(connection), waker.clone())),
        }
        true
    }

    /// Forgets a stream that is being dropped, because only the endpoint's thread may free its
    /// connection.
    pub(super) fn forget(&self, connection: &Arc<Mutex<Connection>>) {
        let mut polling = self.polling.lock();
        let reader = polling.readers.extract_if(.., |(it, _)| Arc::ptr_eq(it, connection)).next();
        drop(polling);
        drop(reader);
    }
}
