//! [`Poller`] watches the completion queues of streams while they are active.
//!
//! An armed queue costs an interrupt and a system call for each message. So for a short time after
//! each read or write, a reader waits here instead, and some thread calls [`Poller::poll`].

use super::connection::Connection;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The streams that are polled together.
#[derive(Debug)]
pub struct Poller {
    polling: Mutex<Polling>,
    spin: Duration,
    /// It changes under the lock of `polling`.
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
    /// Its streams are polled for `spin` after each read or write. `on_active` is woken when such
    /// a period begins: its owner must poll until [`Poller::is_active`] is false.
    #[must_use]
    pub fn new(spin: Duration, on_active: Waker) -> Self {
        let polling = Mutex::new(Polling { active_at: Instant::now(), readers: Vec::new() });
        Self { polling, spin, is_active: AtomicBool::new(false), on_active }
    }

    /// Whether readers may depend on [`Poller::poll`].
    #[inline]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_active.load(SeqCst)
    }

    /// Forgets all readers without waking them.
    pub fn clear(&self) {
        // A waker may own a task, whose stream takes the lock when it is dropped.
        let readers = std::mem::take(&mut self.polling.lock().readers);
        drop(readers);
    }

    /// Wakes the readers that have input. After the spin time it wakes all, so that they arm their
    /// queues. Returns whether it has woken any.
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

    /// A stream has read or written.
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

    /// Wakes `waker` when `connection` has input, or the spin time ends. Returns false instead if
    /// that has happened already.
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

    /// The stream is being dropped. Only the endpoint's thread may free its connection.
    pub(super) fn forget(&self, connection: &Arc<Mutex<Connection>>) {
        let mut polling = self.polling.lock();
        let reader = polling.readers.extract_if(.., |(it, _)| Arc::ptr_eq(it, connection)).next();
        drop(polling);
        drop(reader);
    }
}
