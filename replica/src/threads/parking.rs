//! Lets the replica's thread block when it is idle, without missing work that another thread
//! submits at the same moment.

use super::atomic::{AtomicBool, Ordering, fence};

/// Whether a thread is blocked, or about to block, so that others wake it only then.
///
/// The thread announces that it will block, and then looks for work a last time. Others publish
/// their work, and then look at the announcement. The memory fence between the two steps on each
/// side ensures that at least one of them sees the other (Dekker's protocol).
#[derive(Debug, Default)]
pub struct Parking {
    is_parked: AtomicBool,
}

impl Parking {
    /// The thread is about to block. It must look for work after this call.
    pub fn announce(&self) {
        // A store would do, but loom does not order it behind the swap of an earlier waker. The
        // thread is about to make a system call, so the exchange costs nothing.
        self.is_parked.swap(true, Ordering::AcqRel);
        fence(Ordering::SeqCst);
    }

    /// The thread runs again.
    pub fn end(&self) {
        self.is_parked.store(false, Ordering::Relaxed);
    }

    /// Called after work was published. Returns whether the caller must wake the thread: of several
    /// callers only one has to.
    #[must_use]
    pub fn needs_wake(&self) -> bool {
        fence(Ordering::SeqCst);
        // The load keeps the cache line shared while the thread is busy.
        self.is_parked.load(Ordering::Relaxed) && self.is_parked.swap(false, Ordering::AcqRel)
    }
}
