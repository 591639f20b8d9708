//! Lets the replica's thread block when it is idle, without missing work that another thread
//! submits at the same moment.

use super::atomic::{AtomicBool, Ordering, fence};

/// Tracks whether a thread is blocked or about to block, so that other threads only wake it when
/// necessary.
///
/// The thread announces that it will block, and then checks for work one last time. Other threads
/// publish their work, and then check the announcement. Each side has a memory fence between its
/// two steps, which ensures that at least one side sees the other (Dekker's protocol).
#[derive(Debug, Default)]
pub struct Parking {
    is_parked: AtomicBool,
}

impl Parking {
    /// Announces that the thread is about to block. It must check for work after this call.
    pub fn announce(&self) {
        // A store would be enough, but loom does not order it after an earlier waker's swap. The
        // thread is about to make a system call, so the cost of the exchange is negligible.
        self.is_parked.swap(true, Ordering::AcqRel);
        fence(Ordering::SeqCst);
    }

    /// Records that the thread is running again.
    pub fn end(&self) {
        self.is_parked.store(false, Ordering::Relaxed);
    }

    /// Call this after publishing work. Returns whether the caller must wake the thread. If there
    /// are several callers, only one of them has to.
    #[must_use]
    pub fn needs_wake(&self) -> bool {
        fence(Ordering::SeqCst);
        // The load keeps the cache line shared while the thread is busy.
        self.is_parked.load(Ordering::Relaxed) && self.is_parked.swap(false, Ordering::AcqRel)
    }
}
