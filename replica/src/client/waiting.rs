//! Lets a caller that waits for an outcome do the work that produces it.

use std::sync::Arc;

/// Work that produces outcomes, and that a waiting thread can take over from the thread that
/// normally does it.
pub trait WaitingWork: std::fmt::Debug + Send + Sync {
    /// Works until `is_done`, or returns false once that stops paying off. Calls `pause` while it
    /// busy-polls.
    fn work_until(&self, is_done: &mut dyn FnMut() -> bool, pause: fn()) -> bool;

    /// Records that a caller now relies on another thread to do the work.
    fn add_sleeper(&self);

    /// Reverts [`WaitingWork::add_sleeper`].
    fn remove_sleeper(&self);
}

/// One caller's use of some [`WaitingWork`].
#[derive(Debug)]
pub struct Waiter {
    work: Arc<dyn WaitingWork>,
    is_asleep: bool,
}

impl Waiter {
    /// A caller that does not wait yet.
    #[inline]
    #[must_use]
    pub fn new(work: Arc<dyn WaitingWork>) -> Self {
        Self { work, is_asleep: false }
    }

    /// See [`WaitingWork::work_until`]. If that gives up, the caller relies on another thread.
    pub fn work_until(&mut self, is_done: &mut dyn FnMut() -> bool, pause: fn()) {
        self.set_asleep(false);
        let has_finished = self.work.work_until(is_done, pause);
        self.set_asleep(!has_finished);
    }

    /// Sets whether the caller relies on another thread.
    #[inline]
    pub fn set_asleep(&mut self, is_asleep: bool) {
        match (std::mem::replace(&mut self.is_asleep, is_asleep), is_asleep) {
            (false, true) => self.work.add_sleeper(),
            (true, false) => self.work.remove_sleeper(),
            _ => {}
        }
    }
}

impl Drop for Waiter {
    #[inline]
    fn drop(&mut self) {
        self.set_asleep(false);
    }
}
