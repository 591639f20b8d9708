//! [`Mailbox`], a queue that any thread may add to, and that one thread empties in one step.
//!
//! `tests/loom.rs` checks this file under all interleavings.

use super::sync::Mutex;
use super::sync::atomic::{AtomicBool, Ordering};

/// The capacity that a mailbox keeps after a burst.
const KEPT_LETTERS_MAX: usize = 1024;

/// A queue with many senders and one receiver, which allocates nothing in the steady state.
#[derive(Debug)]
pub struct Mailbox<T> {
    letters: Mutex<Vec<T>>,
    /// Lets the receiver poll without the lock.
    has_letters: AtomicBool,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self { letters: Mutex::new(Vec::new()), has_letters: AtomicBool::new(false) }
    }
}

impl<T> Mailbox<T> {
    /// Adds `letter`, and returns whether it is the first. The caller must then wake the receiver.
    #[inline]
    #[must_use]
    pub fn post(&self, letter: T) -> bool {
        let mut queued = self.letters.lock();
        queued.push(letter);
        self.has_letters.store(true, Ordering::Relaxed);
        queued.len() == 1
    }

    /// Like [`Mailbox::post`], for all of `letters`.
    #[inline]
    #[must_use]
    pub fn post_all(&self, letters: &mut Vec<T>) -> bool {
        let mut queued = self.letters.lock();
        let was_empty = queued.is_empty();
        queued.append(letters);
        self.has_letters.store(!queued.is_empty(), Ordering::Relaxed);
        was_empty
    }

    /// Whether there is nothing to take.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_letters.load(Ordering::Relaxed)
    }

    /// Takes all letters, by swapping them with `empty`.
    #[inline]
    pub fn take(&self, empty: &mut Vec<T>) {
        empty.shrink_to(KEPT_LETTERS_MAX);
        let mut queued = self.letters.lock();
        std::mem::swap(&mut *queued, empty);
        self.has_letters.store(false, Ordering::Relaxed);
    }
}
