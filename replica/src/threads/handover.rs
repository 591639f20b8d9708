//! Which of the two threads of a driver runs the turns.

use super::atomic::{AtomicU8, Ordering};

/// What the main thread does, and how much of it the standby thread has seen.
///
/// ```text
///  Working ──look──► Watched ──look──► TakenOver     a task runs
///     ▲                                   │
///     │ begin_task, from any below        │ end_task, from any above
///     │                                   ▼
///  Dormant ◄──sleep── Idle ◄────look─── Turning      no task runs
/// ```
///
/// A new task always begins as `Working`. Two looks that find a task are therefore never confused
/// with two different tasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum State {
    /// The main thread runs the turns. A task has ended since the last look.
    Turning,
    /// The main thread runs the turns. There was no task since the last look.
    Idle,
    /// As `Idle`, and the standby thread blocks until the next task.
    Dormant,
    /// A task has begun since the last look.
    Working,
    /// The last look has found this task.
    Watched,
    /// Two looks have found this task. The standby thread runs the turns until it ends.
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

/// The [`State`] that both threads share. It decides who *should* run the turns. The lock of the
/// replicas ensures that only one does.
#[derive(Debug)]
pub(crate) struct Handover(AtomicU8);

impl Handover {
    pub(crate) fn new() -> Self {
        Self(AtomicU8::new(State::Idle as u8))
    }

    /// The main thread begins a task. Returns whether it must unpark the standby thread.
    #[must_use]
    pub(crate) fn begin_task(&self) -> bool {
        self.replace(State::Working) == State::Dormant
    }

    /// The main thread has ended its task. Returns whether it must wake the replicas: the standby
    /// thread may be blocked in them, with their lock.
    #[must_use]
    pub(crate) fn end_task(&self) -> bool {
        self.replace(State::Turning) == State::TakenOver
    }

    /// The periodic look of the standby thread. Returns the new state.
    pub(crate) fn look(&self) -> State {
        let next = |found| Some(State::of(found).after_look() as u8);
        let (Ok(found) | Err(found)) =
            self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, next);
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
