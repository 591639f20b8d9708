//! The state machine of a replica, which works between the replica's turns.
//!
//! A turn hands out committed values and confirmed reads as a [`Task`]. The task takes the state
//! machine with it, so the replica can run further turns while the task runs. If a command takes
//! long, the standby thread runs these turns, and the replica continues to vote and to send
//! heartbeats.

use super::checkpoints::Checkpoints;
use super::clients::Clients;
use super::divergence::{Agreement, Divergence};
use super::environment::Environment;
use super::log::ReplicaLog;
use super::reads::ReadTask;
use super::sessions::Outcome;
use crate::checkpoint::StoredPosition;
use crate::checkpoint::view::CheckpointView;
use crate::client::outcome::{Failure, Reason};
use crate::clock;
use crate::options::{NodeOptions, nanos};
use crate::state::durable::{Durable, Snapshot};
use crate::state::dynamic::DynStateMachine;
use crate::state::replicated_state::{Position, ReplicatedState};
use crate::state::state_machine::{self, catch};
use crate::status::Problem;
use quorate_consensus::batch::{CommandLimit, take_item};
use quorate_consensus::buggify::Buggify;
use quorate_consensus::{Entry, Nanos, Paxos, Slot, Value};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// How long a task may run before the status reports it.
const SLOW_TASK: Nanos = Nanos::from_millis(1_000);

/// How long a leader may execute a value that another replica has executed, at least.
const EXECUTION_MAX: Nanos = Nanos::from_millis(5_000);
/// How long a task may run before the timeouts of other requests stand still (rule S17).
const LONG_TASK: Nanos = Nanos::from_millis(250);
/// Parts that follow each other within this time are a long command. A longer gap is a fault.
const PART_INTERVAL_MAX: Nanos = Nanos::from_millis(1_000);

/// The state machine, or what is known while it is away.
pub(crate) struct Application {
    /// `None` while a task runs, and after a panic.
    pub(super) machine: Option<Box<Machine>>,
    /// The state after the last task.
    pub(super) summary: Summary,
    pub(super) task: Option<ActiveTask>,
    /// When the last value was applied, if it was a part of a longer batch.
    pub(super) part_applied_at: Option<Nanos>,
    /// Since when a front end may have kept the main thread from asking for tasks.
    pub(super) unattended_since: Option<Nanos>,
    /// Position of the task in its value.
    position: Position,
    /// Describes a command for the operator.
    describe: fn(&[u8]) -> String,
    /// Recognizes commands that remote clients may not send.
    pub(super) is_privileged: fn(&[u8]) -> bool,
    /// See [`crate::Inspection::checkpoint_format`].
    pub(super) checkpoint_format: Option<u32>,
    /// Committed entries of the log that are applied next.
    pub(super) replay: VecDeque<Entry>,
    /// Payload bytes that this turn may still apply.
    pub(super) bytes_left: usize,
    /// Value of the counter `commands_applied` at which this turn applies no more.
    pub(super) commands_end: u64,
    /// Why the state machine executes nothing until the restart of this replica.
    pub(super) failure: Option<Problem>,
    /// The next slot activates a protocol version that this replica does not support. It applies
    /// nothing more.
    pub(super) outdated: bool,
    /// The last answer of [`crate::NodeOptions::leader_eligible`], unless the state is unusable.
    pub(super) leader_eligible: bool,
}

/// The replicated state with the buffers of its tasks.
pub(super) struct Machine {
    pub(super) state: ReplicatedState<dyn DynStateMachine>,
    /// The value to apply. The window cannot lend it, since turns may continue during the task.
    pub(super) value: Value,
    pub(super) outcomes: Vec<Outcome>,
    pub(super) reads: ReadTask,
    /// See [`crate::client::request::Shared::clock_start`].
    pub(super) clock_start: Option<Instant>,
    /// The state after the applied value, if that starts a comparison (rule D4).
    pub(super) compared: Option<CheckpointView>,
    is_durable: bool,
}

/// The part of the replicated state that turns use.
#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    /// The newest time stamp, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// How far the time of the state machine is behind the time stamps (rule T6).
    pub(super) set_back_ms: u64,
    /// See [`crate::Status::digest`].
    pub(super) digest: u64,
    /// The last cluster that took over the state from another one.
    pub(super) entered: u64,
    pub(super) limit: CommandLimit,
    /// Whether the last applied value was a part of a longer batch.
    pub(super) has_parts: bool,
    /// The time stamp that reaches [`crate::Timers::next_deadline_ms`].
    pub(super) deadline_ms: Option<u64>,
}

/// How long after a deadline of the state machine a linearizable read may begin, and still see the
/// state before it (rule T5).
const DEADLINE_LAG_MS_MAX: u64 = 50;

/// A deadline that the state has already passed is due this long after its time: only a later stamp
/// calls [`crate::Timers::advance`] again. The pause leaves the thread to clients while a state
/// machine works off many deadlines in steps.
const OVERDUE_PAUSE_MS: u64 = 4;

impl Summary {
    /// The replicated time from which on this state is too old for a read: something should have
    /// expired.
    pub(super) fn outdated_at_ms(&self) -> Option<u64> {
        Some(self.deadline_ms?.saturating_add(DEADLINE_LAG_MS_MAX))
    }

    pub(super) fn of(state: &ReplicatedState<dyn DynStateMachine>) -> Self {
        let ReplicatedState { time_ms, set_back_ms, digest, entered, limit, .. } = *state;
        let deadline_ms = state.machine.next_deadline_ms().map(|ms| {
            let stamp_ms = ms.saturating_add(set_back_ms);
            if stamp_ms > time_ms { stamp_ms } else { time_ms.saturating_add(OVERDUE_PAUSE_MS) }
        });
        let has_parts = !state.parts.is_empty();
        Self { time_ms, set_back_ms, digest, entered, limit, has_parts, deadline_ms }
    }
}

/// The task that runs.
pub(super) struct ActiveTask {
    /// The slot that is applied; `None` for reads and checkpoints.
    pub(super) slot: Option<Slot>,
    pub(super) since: Nanos,
}

/// Work for the state machine. It may run on any thread; then [`crate::Node::complete`] takes it
/// back.
pub struct Task {
    pub(super) machine: Box<Machine>,
    pub(super) work: Work,
    /// The summary of the state after the work, unless that failed.
    pub(super) result: Result<Summary, Fault>,
}

/// Why a task has no result.
pub(super) enum Fault {
    /// The state machine panicked, with this message.
    Panic(String),
    /// A method of a durable state machine returned this error.
    Storage(String),
}

/// What a task does.
pub(super) enum Work {
    /// Applies [`Machine::value`].
    Apply(Slot),
    /// Resolves [`Machine::value`] for this slot.
    Resolve(Slot),
    /// Answers [`Machine::reads`] at this slot and time.
    Read { slot: Slot, time_ms: u64 },
    /// Commits this position in a durable state machine, and then contains its length.
    Commit { position: Option<Box<StoredPosition>>, bytes: usize },
    /// Takes the view for a checkpoint, or a snapshot, and then contains it.
    Freeze(Frozen),
}

/// The state at the applied slot, for the checkpoint worker.
pub(super) enum Frozen {
    View(View),
    /// What [`crate::DurableStateMachine::snapshot`] returned, or the message of its error.
    Snapshot(Result<Box<dyn Snapshot>, String>),
}

/// What [`crate::StateMachine::checkpoint`] returned, or the message of its panic.
pub(super) type View = Result<Option<CheckpointView>, String>;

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

    /// Runs the state machine. A panic of the state machine ends the task, not the thread.
    pub fn run(&mut self) {
        let Machine { state, value, outcomes, reads, clock_start, compared, is_durable } =
            &mut *self.machine;
        let storage_error = |state: &mut ReplicatedState<dyn DynStateMachine>| match is_durable {
            true => state.machine.as_durable()?.error().map(ToString::to_string),
            false => None,
        };
        let work = || {
            match &mut self.work {
                Work::Apply(slot) => {
                    state.apply(*slot, value, outcomes);
                    if state.is_compared {
                        // A panic here costs only this comparison, as it would a checkpoint.
                        *compared = catch(|| state.machine.checkpoint()).ok().flatten();
                    }
                }
                Work::Resolve(slot) => *value = state.resolve(*slot, value),
                Work::Read { slot, time_ms } => reads.run(
                    || clock_start.map(clock::elapsed),
                    state,
                    |state, queries| state.query(*slot, *time_ms, queries),
                    |state| state.view(*slot, *time_ms),
                ),
                Work::Commit { position, bytes } => {
                    if let Some((durable, position)) =
                        state.machine.as_durable().zip(position.take())
                    {
                        let position = position.encode();
                        *bytes = position.len();
                        durable.call(|machine| machine.commit(&position));
                    }
                }
                // This method cannot change the state, which therefore survives its panic.
                Work::Freeze(Frozen::View(view)) => *view = catch(|| state.machine.checkpoint()),
                Work::Freeze(Frozen::Snapshot(snapshot)) => {
                    if let Some(Durable { machine, .. }) = state.machine.as_durable() {
                        *snapshot = machine.snapshot().map_err(|error| error.to_string());
                    }
                }
            }
            match storage_error(state) {
                None => Ok(Summary::of(state)),
                Some(error) => Err(Fault::Storage(error)),
            }
        };
        // After a panic the state machine is dropped, so its state does not matter.
        self.result =
            state_machine::enter(|| catch(work)).unwrap_or_else(|it| Err(Fault::Panic(it)));
    }
}

impl Machine {
    /// Drops a state machine that has failed, and rejects the reads that it has not answered.
    pub(super) fn discard(mut self: Box<Self>) {
        self.reads.fail_all(&Reason::StateMachineFailed);
        // Its destructor may panic, too.
        let _ = catch(|| drop(self));
    }
}

impl Application {
    pub(crate) fn new(mut machine: Box<dyn DynStateMachine>, buggify: &Buggify) -> Self {
        let is_durable = machine.as_durable().is_some();
        let describe = machine.describe();
        let is_privileged = machine.privileged();
        let checkpoint_format = machine.checkpoint_format();
        let mut state = ReplicatedState::new(machine);
        state.budget = buggify.reply_budget.unwrap_or(state.budget);
        Self {
            summary: Summary::of(&state),
            position: state.position.clone(),
            machine: Some(Box::new(Machine {
                state,
                value: Value::noop(),
                outcomes: Vec::new(),
                reads: ReadTask::default(),
                clock_start: None,
                compared: None,
                is_durable,
            })),
            task: None,
            part_applied_at: None,
            unattended_since: None,
            describe,
            is_privileged,
            checkpoint_format,
            replay: VecDeque::new(),
            bytes_left: 0,
            commands_end: 0,
            failure: None,
            outdated: false,
            leader_eligible: true,
        }
    }

    /// The replicated state, unless a task has it.
    pub(super) fn state(&self) -> Option<&ReplicatedState<dyn DynStateMachine>> {
        self.machine.as_ref().map(|machine| &machine.state)
    }

    /// Changes the replicated state, unless a task has it.
    pub(super) fn change<R>(
        &mut self,
        change: impl FnOnce(&mut ReplicatedState<dyn DynStateMachine>) -> R,
    ) -> Option<R> {
        let machine = self.machine.as_mut()?;
        let changed = change(&mut machine.state);
        self.summary = Summary::of(&machine.state);
        Some(changed)
    }

    /// Whether no task runs.
    pub(super) fn is_idle(&self) -> bool {
        self.task.is_none()
    }

    /// Whether one long command keeps all others waiting: it runs, or its parts arrive.
    #[inline]
    pub(super) fn is_occupied(&self, now: Nanos) -> bool {
        self.part_applied_at.is_some_and(|at| now.since(at) < PART_INTERVAL_MAX)
            || self.task.as_ref().is_some_and(|task| now.since(task.since) >= LONG_TASK)
    }

    /// The state machine executes nothing more. The log and the vote of this replica are intact.
    pub(super) fn fail(
        &mut self,
        problem: Problem,
        clients: &mut Clients,
        checkpoints: &mut Checkpoints,
    ) {
        tracing::error!("{problem}");
        self.failure = Some(problem);
        if let Some(machine) = self.machine.take() {
            machine.discard();
        }
        clients.fail_all(&Reason::StateMachineFailed);
        checkpoints.fail_requests(&Failure::Rejected(Reason::StateMachineFailed));
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// What is wrong with the state machine, for the operator.
    pub(super) fn problem(&self, core: Option<&Paxos>, now: Nanos) -> Option<Problem> {
        if self.has_failed() {
            return self.failure.clone();
        }
        if self.is_idle() {
            let absence = now.since(self.unattended_since?);
            let seconds = absence.0 / 1_000_000_000;
            return (absence >= SLOW_TASK).then_some(Problem::FrontEndSlow { seconds });
        }
        let task = self.task.as_ref().filter(|task| now.since(task.since) >= SLOW_TASK)?;
        let seconds = now.since(task.since).0 / 1_000_000_000;
        Some(Problem::StateMachineSlow { subject: self.subject(core?, task), seconds })
    }

    /// The value of `slot`, if that is the next one to apply, and is in memory.
    pub(super) fn committed_value<'a>(&'a self, core: &'a Paxos, slot: Slot) -> Option<&'a Value> {
        let replayed = || self.replay.front().map(|entry| (entry.slot, &entry.value));
        let next = core.next_to_apply().or_else(replayed);
        next.filter(|(next, _)| *next == slot).map(|(_, value)| value)
    }

    /// What a task works on.
    pub(super) fn subject(&self, core: &Paxos, task: &ActiveTask) -> String {
        let Some(slot) = task.slot else { return "a query or a checkpoint".into() };
        // Behind parts, the position is one in the resolved batch, which only the task has.
        let value = self.committed_value(core, slot).filter(|_| !self.summary.has_parts);
        let Some(value) = value else { return format!("slot {slot}") };
        let mut item = &value.bytes[value.bytes.len().saturating_sub(self.position.get())..];
        match take_item(&mut item) {
            Some(command) => format!("slot {slot}, command {}", (self.describe)(command)),
            None => format!("slot {slot}"),
        }
    }
}

/// Payload bytes applied per turn. This many small commands take about 10 ms.
const APPLY_BYTES_PER_TURN: usize = 1 << 20;

/// Commands applied per turn. A command may take 10 µs and more while a checkpoint shares the
/// state.
const APPLY_COMMANDS_PER_TURN: u64 = 1024;

impl Application {
    /// Allows this turn to apply values. `commands_applied` is the counter so far.
    pub(super) fn renew_budget(&mut self, commands_applied: u64) {
        self.bytes_left = APPLY_BYTES_PER_TURN;
        self.commands_end = commands_applied + APPLY_COMMANDS_PER_TURN;
    }

    /// Whether this turn applies no further value.
    pub(super) fn is_budget_spent(&self, commands_applied: u64) -> bool {
        self.bytes_left == 0 || commands_applied >= self.commands_end
    }

    /// Whether too many committed values wait for a slow state machine, or for a rebuild. This
    /// replica then neither proposes nor receives further ones, so that its memory is bounded.
    #[inline]
    pub(super) fn is_backlogged(
        &self,
        core: &Paxos,
        env: &Environment,
        divergence: &Divergence,
    ) -> bool {
        let NodeOptions { cache_bytes_max, window_bytes_max, .. } = env.options;
        let is_applying = || core.next_to_apply().is_some() && !self.has_failed();
        core.window_bytes() > cache_bytes_max + window_bytes_max.saturating_mul(2)
            && (!self.is_idle() || divergence.agreement == Agreement::Rebuilding || is_applying())
    }

    /// Passes the application's tag and its decision about leadership to the core.
    pub(super) fn report_to(
        &mut self,
        core: &mut Paxos,
        env: &Environment,
        divergence: &Divergence,
        log: &ReplicaLog,
    ) {
        self.check_eligibility(env, divergence);
        let execution_max = || EXECUTION_MAX.max(nanos(env.options.execution_grace));
        core.set_executing(self.task.is_some().then(execution_max));
        if self.has_failed() {
            core.release_chosen_values();
        }
        core.set_app_tag(env.shared.app_tag.load(Ordering::Relaxed));
        // A full log has its own reason to give up the leadership.
        if !log.is_full() {
            core.set_leader_eligible(self.leader_eligible);
        }
    }

    pub(super) fn check_eligibility(&mut self, env: &Environment, divergence: &Divergence) {
        self.leader_eligible = env.options.internal.leader_eligible.get()
            && !self.has_failed()
            && divergence.is_trusted();
    }
}
