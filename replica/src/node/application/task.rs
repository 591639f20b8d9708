//! [`Task`], a unit of work for the state machine that can run on any thread.

use crate::checkpoint::StoredPosition;
use crate::checkpoint::view::CheckpointView;
use crate::client::outcome::Reason;
use crate::clock;
use crate::node::requests::reads::ReadTask;
use crate::node::requests::sessions::GroupOutcome;
use crate::state::callback::Callback;
use crate::state::durable::Snapshot;
use crate::state::guard::{Fault, discard, guard, guard_io};
use crate::state::replicated_state::ReplicatedState;
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::batch::CommandLimit;
use quorate_consensus::{Slot, Value};
use std::io;
use std::time::Instant;

/// The replicated state with the buffers of its tasks.
pub(super) struct Machine {
    pub(super) state: ReplicatedState<dyn AnyStateMachine>,
    /// The value to apply. We cannot borrow it from the window, because the event loop may keep
    /// running during the task.
    pub(super) value: Value,
    pub(super) outcomes: Vec<GroupOutcome>,
    pub(super) reads: ReadTask,
    /// See [`crate::client::shared::Shared::clock_start`].
    pub(super) clock_start: Option<Instant>,
    /// Whether this replica takes part in comparisons of the states.
    pub(super) is_comparable: bool,
    /// The state after the applied value, if that starts a comparison (rule D4).
    pub(super) compared: Option<CheckpointView>,
    pub(super) is_durable: bool,
}

/// The part of the replicated state that the event loop needs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    /// The newest timestamp, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// How far the state machine's time is behind the timestamps (rule T6).
    pub(crate) set_back_ms: u64,
    /// See [`crate::Status::digest`].
    pub(crate) digest: u64,
    /// The last cluster that inherited the state from another cluster.
    pub(crate) entered: u64,
    pub(crate) limit: CommandLimit,
    /// Whether the last applied value was a part of a longer batch.
    pub(crate) has_parts: bool,
    /// Whether the rules of protocol version 4 apply (rule V9).
    pub(crate) is_extended: bool,
    /// See [`crate::Status::open_sessions`].
    pub(crate) open_sessions: usize,
    /// The timestamp at which [`crate::StateMachine::next_deadline_ms`] is reached.
    timer_ms: Option<u64>,
    /// When the leader has to commit a timestamp: for that timer, or for the named sessions.
    pub(crate) deadline_ms: Option<u64>,
}

/// How long after a state machine's deadline a linearizable read may start and still see the state
/// from before the deadline (rule T5).
const DEADLINE_LAG_MS_MAX: u64 = 50;

/// A deadline that is already in the past becomes due this long after the state's time, since only
/// a later timestamp calls [`crate::StateMachine::advance`] again. The pause lets clients use the
/// thread while a state machine works through many deadlines in steps.
const OVERDUE_PAUSE_MS: u64 = 4;

/// If `next_deadline_ms` panics, time advances at this interval, so that timers still fire.
const UNKNOWN_DEADLINE_MS: u64 = 1_000;

impl Summary {
    /// The replicated time after which this state is too old to read, because something in it
    /// should have expired.
    pub(crate) fn outdated_at_ms(&self) -> Option<u64> {
        Some(self.timer_ms?.saturating_add(DEADLINE_LAG_MS_MAX))
    }

    pub(crate) fn of(state: &ReplicatedState<dyn AnyStateMachine>) -> Self {
        let ReplicatedState { time_ms, set_back_ms, digest, entered, limit, .. } = *state;
        let timer_ms = guard(|| state.machine.methods().next_deadline_ms())
            .unwrap_or_else(|_| Some(state.machine_time_ms(time_ms) + UNKNOWN_DEADLINE_MS));
        let timer_ms = timer_ms.map(|ms| {
            let stamp_ms = ms.saturating_add(set_back_ms);
            if stamp_ms > time_ms { stamp_ms } else { time_ms.saturating_add(OVERDUE_PAUSE_MS) }
        });
        Self {
            time_ms,
            set_back_ms,
            digest,
            entered,
            limit,
            has_parts: !state.parts.is_empty(),
            is_extended: state.sessions.is_extended(),
            open_sessions: state.sessions.named_count(),
            timer_ms,
            deadline_ms: match state.sessions.next_tick_ms() {
                Some(tick_ms) => Some(tick_ms.min(timer_ms.unwrap_or(u64::MAX))),
                None => timer_ms,
            },
        }
    }
}

/// Work for the state machine. Run it on any thread, then return it with [`crate::Node::complete`].
pub struct Task {
    pub(super) machine: Box<Machine>,
    pub(super) work: Work,
    /// The summary of the state after the work, unless that failed.
    pub(super) result: Result<Summary, Fault>,
}

/// What a task does.
pub(super) enum Work {
    /// Applies [`Machine::value`].
    Apply(Slot),
    /// Resolves [`Machine::value`] for this slot.
    Resolve(Slot),
    /// Answers [`Machine::reads`] at this slot and time.
    Read { slot: Slot, time_ms: u64 },
    /// Commits this position to a durable state machine. Afterwards, `bytes` holds its length.
    Commit { position: Option<Box<StoredPosition>>, bytes: usize },
    /// Takes a checkpoint view or a snapshot, and holds it afterwards.
    Freeze(Frozen),
}

/// The state at the applied slot, for the checkpoint worker.
pub(crate) enum Frozen {
    /// What [`crate::StateMachine::checkpoint`] returned.
    View(Result<Option<CheckpointView>, Fault>),
    /// What [`crate::DurableStateMachine::snapshot`] returned.
    Snapshot(io::Result<Box<dyn Snapshot>>),
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

impl Task {
    /// The size of the value that this task applies; 0 for other work.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        if let Work::Apply(_) = self.work { self.machine.value.bytes.len() } else { 0 }
    }

    /// The callback that dominated [`Task::run`], for the simulator.
    #[must_use]
    pub fn callback(&self) -> Option<Callback> {
        match self.work {
            Work::Apply(_) if self.machine.compared.is_some() => Some(Callback::Compare),
            Work::Apply(_) | Work::Resolve(_) => Some(Callback::Apply),
            Work::Read { .. } => Some(Callback::Query),
            Work::Commit { .. } => Some(Callback::Commit),
            Work::Freeze(Frozen::View(_)) if self.machine.is_durable => None,
            Work::Freeze(Frozen::View(_)) => Some(Callback::Checkpoint),
            Work::Freeze(Frozen::Snapshot(_)) => Some(Callback::Snapshot),
        }
    }

    /// Runs the state machine. If it panics, the task fails but the thread continues.
    pub fn run(&mut self) {
        let Machine {
            state,
            value,
            outcomes,
            reads,
            clock_start,
            is_comparable,
            compared,
            is_durable,
        } = &mut *self.machine;
        let work = || {
            match &mut self.work {
                Work::Apply(slot) => {
                    state.apply(*slot, value, outcomes)?;
                    if state.is_compared && *is_comparable {
                        // A panic here only loses this comparison, just as it would only lose a
                        // checkpoint.
                        *compared = guard(|| state.checkpoint()).ok().flatten();
                    }
                }
                Work::Resolve(slot) => *value = state.resolve(*slot, value),
                Work::Read { slot, time_ms } => reads.run(
                    || clock_start.map(clock::elapsed),
                    (state, *slot),
                    |state, queries, more| state.query(*slot, *time_ms, queries, more),
                    |state| state.view(*slot, *time_ms),
                ),
                Work::Commit { position, bytes } => {
                    if let Some((durable, position)) =
                        state.machine.as_durable().zip(position.take())
                    {
                        let position = position.encode();
                        *bytes = position.len();
                        durable.machine().commit(&position)?;
                    }
                }
                // These two cannot change the state, which therefore survives a panic.
                Work::Freeze(Frozen::View(view)) => *view = guard(|| state.checkpoint()),
                Work::Freeze(Frozen::Snapshot(snapshot)) => {
                    if let Some(durable) = state.machine.as_durable() {
                        *snapshot = guard_io(|| durable.machine().snapshot());
                    }
                }
            }
            if *is_durable && let Some(durable) = state.machine.as_durable() {
                durable.check()?;
            }
            Ok(Summary::of(state))
        };
        // After a panic the state machine is dropped, so its state does not matter.
        self.result = guard(work).and_then(|result| result.map_err(Fault::from_error));
    }
}

impl Machine {
    /// Drops a state machine that has failed, and rejects the reads that it has not answered.
    pub(super) fn discard(mut self: Box<Self>) {
        self.reads.fail_all(&Reason::StateMachineFailed);
        discard(self);
    }
}
