//! Decides whether the main thread or the standby thread runs the event loop.

use super::atomic::{AtomicU8, Ordering};

/// What the main thread is doing, and how much of that the standby thread has seen. A "look" is one
/// of the standby thread's periodic checks.
///
/// ```text
///  Working ──look──► Watched ──look──► TakenOver     a task runs
///     ▲                                   │
///     │ begin_task, from any below        │ end_task, from any above
///     │                                   ▼
///  Dormant ◄──sleep── Idle ◄────look─── Turning      no task runs
/// ```
///
/// A new task always begins as `Working`. The standby thread can therefore never mistake two short
/// tasks for one long one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum State {
    /// The main thread runs the event loop. A task has finished since the last look.
    Turning,
    /// The main thread runs the event loop. There has been no task since the last look.
    Idle,
    /// Like `Idle`, but the standby thread is blocked until the next task.
    Dormant,
    /// A task has begun since the last look.
    Working,
    /// The last look saw this task.
    Watched,
    /// Two looks have seen this task. The standby thread runs the event loop until the task
    /// finishes.
    TakenOver,
}

impl State {
    const ALL: [Self; 6] =
        [Self::Turning, Self::Idle, Self::Dormant, Self::Working, Self::Watched, Self::TakenOver];

    fn of(number: u8) -> Self {
        Self::ALL[usize::from(number)]
    }

    fn after_look(self) -> Self {
        match self {
            Self::Turning | Self::Idle | Self::Dormant => Self::Idle,
            Self::Working => Self::Watched,
            Self::Watched | Self::TakenOver => Self::TakenOver,
        }
    }
}

/// The [`State`] that both threads share. It decides which thread should run the event loop, while
/// the replicas' lock ensures that only one does.
#[derive(Debug)]
pub(crate) struct Handover(AtomicU8);

impl Handover {
    pub(crate) fn new() -> Self {
        Self(AtomicU8::new(State::Idle as u8))
    }

    /// Called when the main thread starts a task. Returns whether it must unpark the standby
    /// thread.
    #[must_use]
    pub(crate) fn begin_task(&self) -> bool {
        self.replace(State::Working) == State::Dormant
    }

    /// Called when the main thread has finished its task. Returns whether it must wake the
    /// replicas, because the standby thread may be blocked in them while holding their lock.
    #[must_use]
    pub(crate) fn end_task(&self) -> bool {
        self.replace(State::Turning) == State::TakenOver
    }

    /// The standby thread's periodic check. Returns the new state.
    pub(crate) fn look(&self) -> State {
        let next = |found| Some(State::of(found).after_look() as u8);
        let (Ok(found) | Err(found)) = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, next);
        State::of(found).after_look()
    }

    /// Returns whether the standby thread may block until the next task, which then unparks it.
    #[must_use]
    pub(crate) fn sleep(&self) -> bool {
        let idle = State::Idle as u8;
        let dormant = State::Dormant as u8;
        self.0.compare_exchange(idle, dormant, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub(crate) fn state(&self) -> State {
        State::of(self.0.load(Ordering::Acquire))
    }

    fn replace(&self, state: State) -> State {
        State::of(self.0.swap(state as u8, Ordering::AcqRel))
    }
}
