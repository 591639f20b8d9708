//! Lets a caller that waits for an outcome do the work that produces it.

use std::sync::Arc;
use std::task::Waker;

/// Work that produces outcomes, and that a waiting thread can take over from the thread that
/// normally does it.
pub trait WaitingWork: std::fmt::Debug + Send + Sync {
    /// Works until `is_done`, or returns false once that stops paying off. Calls `pause` while it
    /// busy-polls.
    fn work_until(&self, is_done: &mut dyn FnMut() -> bool, pause: fn()) -> bool;

    /// Offers the job to an async caller, and returns whether it has to poll from now on.
    fn begin_polling(&self) -> bool;

    /// Does what is possible without waiting. Returns false once that stops paying off.
    fn poll_work(&self) -> bool;

    /// Reverts [`WaitingWork::begin_polling`].
    fn end_polling(&self);

    /// Records that a caller now relies on another thread to do the work.
    fn add_sleeper(&self);

    /// Reverts [`WaitingWork::add_sleeper`].
    fn remove_sleeper(&self);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Idle,
    Asleep,
    Polling,
}

/// One caller's use of some [`WaitingWork`].
#[derive(Debug)]
pub struct Waiter {
    work: Arc<dyn WaitingWork>,
    role: Role,
}

impl Waiter {
    /// A caller that does not wait yet.
    #[inline]
    #[must_use]
    pub fn new(work: Arc<dyn WaitingWork>) -> Self {
        Self { work, role: Role::Idle }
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
        let role = if is_asleep { Role::Asleep } else { Role::Idle };
        match std::mem::replace(&mut self.role, role) {
            old if old == role => return,
            Role::Idle => {}
            Role::Asleep => self.work.remove_sleeper(),
            Role::Polling => self.work.end_polling(),
        }
        if is_asleep {
            self.work.add_sleeper();
        }
    }

    /// Call this before an async caller looks for its outcome.
    #[inline]
    pub(crate) fn work(&mut self) {
        if self.role == Role::Polling && !self.work.poll_work() {
            self.set_asleep(true);
        }
    }

    /// An async caller has no outcome yet. If it takes the job, its task yields instead of
    /// sleeping, so the runtime's other tasks go on.
    pub(crate) fn on_pending(&mut self, waker: &Waker) {
        if self.role == Role::Idle && self.work.begin_polling() {
            self.role = Role::Polling;
        }
        if self.role == Role::Polling { waker.wake_by_ref() } else { self.set_asleep(true) }
    }
}

impl Drop for Waiter {
    #[inline]
    fn drop(&mut self) {
        self.set_asleep(false);
    }
}
