//! [`Application`] owns the state machine, and lends it to one task at a time.

use super::task::{Machine, Summary, Task, Work};
use crate::checkpoint::view::CheckpointView;
use crate::node::environment::Environment;
use crate::node::integrity::divergence::Divergence;
use crate::node::log::ReplicaLog;
use crate::node::requests::reads::ReadTask;
use crate::node::requests::sessions::GroupOutcome;
use crate::options::{UnstableOptions, nanos};
use crate::state::capabilities::Capabilities;
use crate::state::guard::Fault;
use crate::state::replicated_state::{Position, ReplicatedState, is_supported};
use crate::state::state_machine::{Absent, AnyStateMachine};
use crate::state::version::UnsupportedVersion;
use crate::status::Problem;
use quorate_consensus::batch::take_item;
use quorate_consensus::buggify::{Buggify, Point};
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Entry, Nanos, Paxos, PersistNumber, Slot, Value, Versions};
use quorate_pmem_log::LogError;
use std::collections::VecDeque;
use std::mem;
use std::sync::atomic::Ordering;

/// How long a task may run before the status reports it.
const SLOW_TASK: Nanos = Nanos::from_millis(1_000);

/// A leader may always spend at least this long on a value that another replica has already
/// executed.
const EXECUTION_MAX: Nanos = Nanos::from_millis(5_000);
/// How long a task may run before other requests' timeouts are paused (rule S17).
pub(crate) const LONG_TASK: Nanos = Nanos::from_millis(250);
/// Parts that arrive within this time of each other count as one long command. A longer gap
/// indicates a fault.
const PART_INTERVAL_MAX: Nanos = Nanos::from_millis(1_000);

/// Payload bytes applied per iteration. This many bytes of small commands take about 10 ms.
const APPLY_BYTES_PER_TURN: usize = 1 << 20;

/// Commands applied per iteration. A command can take 10 µs or more while a checkpoint shares the
/// state.
const APPLY_COMMANDS_PER_TURN: u64 = 1024;

/// Even an empty value counts as this many bytes of the iteration's budget.
const VALUE_BYTES_MIN: usize = 64;

/// Payload bytes per read of the log, if committed entries are not in memory.
const REPLAY_BYTES: usize = 4 << 20;

/// Who has the state machine.
enum State {
    /// No task runs. During a restore, the state machine in here is a placeholder.
    Idle(Box<Machine>),
    /// A [`Task`] has it. `slot` is `None` unless the task applies a value.
    Running { slot: Option<Slot>, since: Nanos },
    /// It was dropped after a panic or a storage error. Only a restart leaves this state.
    Failed(Box<Problem>),
    /// Its state is older than any version that it supports (rule V5), or its replay has differed
    /// (rule D5). That counts as a failure until a peer's snapshot has arrived. `at_least` is a
    /// slot after the cause, once we know one.
    AwaitingSnapshot { machine: Box<Machine>, problem: Box<Problem>, at_least: Option<Slot> },
}

/// The next value activates a protocol version that this replica does not support.
#[derive(Debug)]
pub(super) struct UnsupportedProtocol;

/// Owns the state machine, and caches a summary of its state for use while a task runs.
pub(crate) struct Application {
    state: State,
    /// The state after the last task.
    summary: Summary,
    /// When the last value was applied, if it was a part of a longer batch.
    part_applied_at: Option<Nanos>,
    /// When the current front-end call began, if any. It may delay the start of tasks.
    unattended_since: Option<Nanos>,
    is_in_front_end: bool,
    /// The task's position within its value.
    position: Position,
    capabilities: Capabilities,
    /// Committed entries of the log that are applied next.
    replay: VecDeque<Entry>,
    /// A commit slot, and the persist after which the log has all values up to that slot.
    logged: (Slot, PersistNumber),
    /// Payload bytes that this iteration may still apply.
    bytes_left: usize,
    /// The value of the `commands_applied` counter at which this iteration stops applying.
    commands_end: u64,
    /// Whether the next slot activates a protocol version that this replica does not support. If
    /// so, it applies nothing more.
    outdated: bool,
    /// The last answer of [`crate::Internals::leader_eligible`], unless the state is
    /// unusable.
    leader_eligible: bool,
    /// Why the last attempt to restore a peer's snapshot failed, until one succeeds.
    pub(crate) restore_error: Option<String>,
}

impl Application {
    pub(crate) fn new(
        mut machine: Box<dyn AnyStateMachine>,
        capabilities: Capabilities,
        buggify: &Buggify,
    ) -> Self {
        let is_durable = machine.as_durable().is_some();
        let mut state = ReplicatedState::new(machine, capabilities.versions);
        state.budget = buggify.reply_budget.unwrap_or(state.budget);
        Self {
            summary: Summary::of(&state),
            position: state.position.clone(),
            state: State::Idle(Box::new(Machine {
                state,
                value: Value::noop(),
                outcomes: Vec::new(),
                reads: ReadTask::default(),
                clock_start: None,
                is_comparable: false,
                compared: None,
                is_durable,
            })),
            part_applied_at: None,
            is_in_front_end: false,
            unattended_since: None,
            capabilities,
            replay: VecDeque::new(),
            logged: (Slot::ZERO, PersistNumber(0)),
            bytes_left: 0,
            commands_end: 0,
            outdated: false,
            leader_eligible: true,
            restore_error: None,
        }
    }

    /// The replicated state, unless a task has it.
    pub(crate) fn state(&self) -> Option<&ReplicatedState<dyn AnyStateMachine>> {
        let State::Idle(machine) = &self.state else { return None };
        Some(&machine.state)
    }

    /// Changes the replicated state, unless a task has it.
    pub(crate) fn change<R>(
        &mut self,
        change: impl FnOnce(&mut ReplicatedState<dyn AnyStateMachine>) -> R,
    ) -> Option<R> {
        let State::Idle(machine) = &mut self.state else { return None };
        let changed = change(&mut machine.state);
        self.summary = Summary::of(&machine.state);
        Some(changed)
    }

    /// Hands over the state machine for a restore, unless a task has it.
    pub(crate) fn take_for_restore(&mut self) -> Option<Box<dyn AnyStateMachine>> {
        self.change(|state| mem::replace(&mut state.machine, Box::new(Absent)))
    }

    /// The state after the last task. This is also available while a task runs.
    pub(crate) fn summary(&self) -> &Summary {
        &self.summary
    }

    /// The application versions that this binary supports.
    pub(crate) fn versions(&self) -> Versions {
        self.capabilities.versions
    }

    pub(crate) fn checkpoint_format(&self) -> Option<u32> {
        self.capabilities.checkpoint_format
    }

    /// Takes no more views for comparisons (rule D7).
    pub(crate) fn stop_comparing(&mut self) {
        self.capabilities.checkpoint_format = None;
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.outdated
    }

    pub(crate) fn is_leader_eligible(&self) -> bool {
        self.leader_eligible
    }

    /// A front end is about to run on the replica's thread, and no task starts until it returns.
    pub(crate) fn on_front_end_call(&mut self) {
        self.is_in_front_end = true;
    }

    /// The first iteration during a front end's call is the first that knows the time.
    #[inline]
    pub(crate) fn on_turn(&mut self, now: Nanos) {
        if self.is_in_front_end {
            self.unattended_since.get_or_insert(now);
        }
    }

    pub(crate) fn on_front_end_return(&mut self) {
        (self.is_in_front_end, self.unattended_since) = (false, None);
    }

    /// Whether no task is running, which is also the case after a failure.
    pub(crate) fn is_idle(&self) -> bool {
        !matches!(self.state, State::Running { .. })
    }

    /// Whether one long command is blocking all others, because it is running or its parts are
    /// still arriving.
    #[inline]
    pub(crate) fn is_occupied(&self, now: Nanos) -> bool {
        self.part_applied_at.is_some_and(|at| now.since(at) < PART_INTERVAL_MAX)
            || matches!(self.state, State::Running { since, .. } if now.since(since) >= LONG_TASK)
    }

    /// Drops the state machine, unless a peer's snapshot would help. No task starts after this.
    pub(crate) fn fail(&mut self, problem: Problem) {
        let can_be_replaced = match problem {
            Problem::UnsupportedVersion(unsupported) => unsupported.is_too_old(),
            Problem::ReplayDiffers { .. } => self.capabilities.has_checkpoints,
            _ => false,
        };
        let problem = Box::new(problem);
        match mem::replace(&mut self.state, State::Failed(problem.clone())) {
            State::Idle(mut machine) if can_be_replaced => {
                machine.outcomes.clear();
                machine.compared = None;
                self.state = State::AwaitingSnapshot { machine, problem, at_least: None };
            }
            State::Idle(machine) | State::AwaitingSnapshot { machine, .. } => machine.discard(),
            State::Running { .. } | State::Failed(_) => {}
        }
    }

    pub(crate) fn failure(&self) -> Option<&Problem> {
        match &self.state {
            State::Failed(problem) | State::AwaitingSnapshot { problem, .. } => Some(problem),
            State::Idle(_) | State::Running { .. } => None,
        }
    }

    /// Whether the replay has differed, and no snapshot has arrived yet.
    pub(crate) fn has_wrong_replay(&self) -> bool {
        matches!(self.failure(), Some(Problem::ReplayDiffers { .. }))
    }

    pub(crate) fn awaits_snapshot(&self) -> bool {
        matches!(self.state, State::AwaitingSnapshot { .. })
    }

    /// The oldest snapshot that would end the failure.
    pub(crate) fn snapshot_needed(&self) -> Option<Slot> {
        let State::AwaitingSnapshot { at_least, .. } = self.state else { return None };
        at_least
    }

    /// Makes a state machine that has waited for this snapshot available for a restore.
    pub(crate) fn on_snapshot_received(&mut self) {
        let placeholder = State::Running { slot: None, since: Nanos(0) };
        self.state = match mem::replace(&mut self.state, placeholder) {
            State::AwaitingSnapshot { machine, .. } => State::Idle(machine),
            other => other,
        };
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure().is_some()
    }

    /// What is wrong with the state machine, for the operator.
    pub(crate) fn problem(&self, core: Option<&Paxos>, now: Nanos) -> Option<Problem> {
        let seconds_if_slow = |since| {
            let elapsed = now.since(since);
            (elapsed >= SLOW_TASK).then_some(elapsed.0 / 1_000_000_000)
        };
        match self.state {
            State::Failed(_) | State::AwaitingSnapshot { .. } => self.failure().cloned(),
            State::Idle(_) if let Some(cause) = self.restore_error.clone() => {
                Some(Problem::SnapshotNotRestored { cause })
            }
            State::Idle(_) => {
                Some(Problem::FrontEndSlow { seconds: seconds_if_slow(self.unattended_since?)? })
            }
            State::Running { slot, since } => {
                let seconds = seconds_if_slow(since)?;
                Some(Problem::StateMachineSlow { subject: self.subject(core?, slot), seconds })
            }
        }
    }

    /// The value of `slot`, if that is the next one to apply, and is in memory.
    fn committed_value<'a>(&'a self, core: &'a Paxos, slot: Slot) -> Option<&'a Value> {
        let replayed = || self.replay.front().map(|entry| (entry.slot, &entry.value));
        let next = core.next_to_apply().or_else(replayed);
        next.filter(|(next, _)| *next == slot).map(|(_, value)| value)
    }

    /// Describes what a task is working on.
    fn subject(&self, core: &Paxos, slot: Option<Slot>) -> String {
        let Some(slot) = slot else {
            return "a query (such as a read or a script) or a checkpoint".into();
        };
        // With several parts, `position` refers to the resolved batch, which only the task has.
        let value = self.committed_value(core, slot).filter(|_| !self.summary.has_parts);
        let Some(value) = value else { return format!("slot {slot}") };
        let mut item = &value.bytes[value.bytes.len().saturating_sub(self.position.get())..];
        match take_item(&mut item) {
            Some(command) => format!("slot {slot}, {}", self.capabilities.describe(command)),
            None => format!("slot {slot}"),
        }
    }

    /// Resets the budget for applying values in this iteration. `commands_applied` is the counter's
    /// current value.
    pub(crate) fn renew_budget(&mut self, commands_applied: u64) {
        self.bytes_left = APPLY_BYTES_PER_TURN;
        self.commands_end = commands_applied + APPLY_COMMANDS_PER_TURN;
    }

    /// Whether this iteration has used up its budget for applying values.
    pub(crate) fn is_budget_spent(&self, commands_applied: u64) -> bool {
        self.bytes_left == 0 || commands_applied >= self.commands_end
    }

    /// Whether too many committed values are waiting for a slow state machine or a rebuild. To keep
    /// its memory bounded, the replica then stops proposing and receiving values.
    #[inline]
    pub(crate) fn is_backlogged(
        &self,
        core: &Paxos,
        env: &Environment,
        divergence: &Divergence,
    ) -> bool {
        let UnstableOptions { cache_bytes_max, window_bytes_max, .. } = env.options.unstable;
        let is_applying = || core.next_to_apply().is_some() && !self.has_failed();
        core.window_bytes() > cache_bytes_max + window_bytes_max.saturating_mul(2)
            && (!self.is_idle() || divergence.is_rebuilding() || is_applying())
    }

    /// Frees chosen values that are waiting to be applied, so that they are read from the log
    /// instead. Until a value is durable there, the log may hold an older one in its slot.
    pub(crate) fn release_logged_values(&mut self, core: &mut Paxos) {
        let (slot, persist) = self.logged;
        if persist <= core.durable_through() {
            core.release_chosen_values(slot);
            self.logged = (core.commit_slot(), core.last_persist());
        }
    }

    /// Passes the application's decision about leadership to the core.
    pub(crate) fn report_to(
        &mut self,
        core: &mut Paxos,
        env: &Environment,
        divergence: &Divergence,
        log: &ReplicaLog,
    ) {
        self.check_eligibility(env, divergence);
        let execution_max = || EXECUTION_MAX.max(nanos(env.options.execution_grace));
        core.set_executing((!self.is_idle()).then(execution_max));
        if self.has_failed() {
            core.release_chosen_values(core.commit_slot());
        }
        let versions = self.versions();
        if let State::AwaitingSnapshot { at_least, .. } = &mut self.state
            && versions.contains(core.application_version())
            && let Some((row, _)) = core.other_leader().and_then(|leader| core.peer_row(leader))
        {
            // The release that the peers run may have executed more since this replica stopped.
            at_least.get_or_insert(row.commit_slot.max(core.commit_slot()));
        }
        // A full log has its own reason to give up the leadership.
        if !log.is_full() {
            core.set_leader_eligible(self.leader_eligible);
        }
    }

    pub(crate) fn check_eligibility(&mut self, env: &Environment, divergence: &Divergence) {
        self.leader_eligible = env.options.internal.leader_eligible.get()
            && !self.has_failed()
            && self.restore_error.is_none()
            && divergence.is_trusted()
            && !env.shared.stopping.load(Ordering::Acquire);
    }
}

/// A task's life cycle: stage its input, [`Self::start`] it, [`Self::finish`] it, and take its
/// output. The input and output buffers travel with the state machine, so the methods that use them
/// panic while a task runs.
impl Application {
    #[inline]
    fn machine(&mut self) -> &mut Machine {
        let State::Idle(machine) = &mut self.state else { unreachable!("a task is running") };
        machine
    }

    /// Reads the next committed entries from the log, for example after a restart, when they are
    /// not in the core's memory. Entries below `log_from` were replaced by a fetched checkpoint.
    pub(super) fn read_committed(
        &mut self,
        core: &Paxos,
        log: &ReplicaLog,
        log_from: Slot,
        env: &Environment,
    ) -> Result<(), LogError> {
        let (first, commit) = (core.applied_slot().next(), core.commit_slot());
        if first > commit || self.replay.front().is_some_and(|entry| entry.slot == first) {
            return Ok(());
        }
        self.replay.clear();
        if first < log_from || log.has_failed() {
            return Ok(());
        }

        let mut entries = Vec::new();
        let bytes_max = if env.buggify(Point::ShortReplay) { 1 } else { REPLAY_BYTES };
        log.get().read(first, bytes_max, &mut entries)?;
        // If the first entry was trimmed, this replica needs a peer's checkpoint.
        if entries.first().is_some_and(|entry| entry.slot == first) {
            self.replay.extend(entries.into_iter().take_while(|entry| entry.slot <= commit));
        }
        Ok(())
    }

    /// Stages the next committed value, if it is in memory, and charges it to this iteration's
    /// budget.
    #[inline]
    pub(super) fn stage_committed(
        &mut self,
        core: &Paxos,
        env: &Environment,
    ) -> Result<Option<Work>, UnsupportedProtocol> {
        let slot = core.applied_slot().next();
        let Some(value) = self.committed_value(core, slot) else { return Ok(None) };
        if !is_supported(value, env.options.protocol) {
            self.outdated = true;
            return Err(UnsupportedProtocol);
        }

        let is_last = env.buggify(Point::ShortApply);
        let bytes = if is_last { usize::MAX } else { value.bytes.len().max(VALUE_BYTES_MIN) };
        self.machine().value = value.clone();
        self.machine().is_comparable = self.capabilities.checkpoint_format.is_some();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        Ok(Some(Work::Apply(slot)))
    }

    /// Stages a batch that the leader resolves before proposing it in `slot` (rule S13).
    pub(super) fn stage_unresolved(&mut self, slot: Slot, batch: Value) -> Work {
        self.machine().value = batch;
        Work::Resolve(slot)
    }

    /// The queries of a [`Work::Read`], before and after the task. This also passes on the clock
    /// that the task uses to check their deadlines.
    pub(super) fn reads(&mut self, env: &Environment) -> &mut ReadTask {
        let machine = self.machine();
        machine.clock_start = env.shared.clock_start.get().copied();
        &mut machine.reads
    }

    #[inline]
    pub(super) fn start(&mut self, work: Work, now: Nanos) -> Task {
        let slot = if let Work::Apply(slot) = work { Some(slot) } else { None };
        let running = State::Running { slot, since: now };
        let State::Idle(machine) = mem::replace(&mut self.state, running) else {
            unreachable!("a task is running");
        };
        Task { machine, work, result: Ok(self.summary) }
    }

    /// Takes the state machine back. Returns the finished work and when it started, or the problem
    /// that the caller must pass to [`Self::fail`].
    #[inline]
    pub(super) fn finish(
        &mut self,
        task: Task,
        core: &Paxos,
        now: Nanos,
    ) -> Result<(Work, Nanos), Problem> {
        let Task { mut machine, work, result } = task;
        let State::Running { slot, since } = self.state else { unreachable!("no task is running") };
        // A shared payload would keep its buffer alive until the next slot.
        if slot.is_some() && machine.value.bytes.as_shared().is_some() {
            machine.value = Value::noop();
        }
        self.state = State::Idle(machine);

        self.summary = result.map_err(|fault| self.explain(fault, &work, core, slot))?;
        if slot.is_some() {
            self.part_applied_at = self.summary.has_parts.then_some(now);
        }
        Ok((work, since))
    }

    #[cold]
    fn explain(&self, fault: Fault, work: &Work, core: &Paxos, slot: Option<Slot>) -> Problem {
        if let Fault::Error(error) = &fault
            && let Some(unsupported) = UnsupportedVersion::within(error)
        {
            return Problem::UnsupportedVersion(unsupported);
        }

        let is_durable = matches!(&self.state, State::Idle(machine) if machine.is_durable);
        let subject = self.subject(core, slot);
        let storage_failed = |fault: Fault| Problem::StorageFailed { cause: fault.to_string() };
        let cause = match (fault, work) {
            // No command is to blame, so the operator must not be advised to skip one.
            (fault, Work::Commit { .. }) => return storage_failed(fault),
            (Fault::Error(error), _) if is_durable => {
                return Problem::StorageFailed { cause: format!("{error}, on {subject}") };
            }
            (Fault::Error(error), _) => format!("the state machine failed on {subject}: {error}"),
            (Fault::Panic(panic), _) => format!("the state machine panicked on {subject}: {panic}"),
        };
        Problem::StateMachineFailed { cause }
    }

    /// The output of a [`Work::Resolve`].
    pub(super) fn take_resolved(&mut self) -> Value {
        mem::replace(&mut self.machine().value, Value::noop())
    }

    /// The output of a [`Work::Apply`], and the sessions that it refers to.
    #[inline]
    pub(super) fn take_outcomes(&mut self) -> (impl Iterator<Item = GroupOutcome>, &SessionTable) {
        let Machine { outcomes, state, .. } = self.machine();
        (outcomes.drain(..), &state.sessions)
    }

    /// Wakes the subscribers for which a [`Work::Apply`] has emitted events.
    #[inline]
    pub(super) fn wake_subscribers(&mut self) {
        self.machine().state.woken.clear();
    }

    /// The state and its format, if the applied value has started a comparison (rule D4).
    #[inline]
    pub(super) fn take_compared(&mut self) -> Option<(CheckpointView, u32)> {
        self.machine().compared.take().zip(self.capabilities.checkpoint_format)
    }

    pub(super) fn on_applied(&mut self, slot: Slot) {
        self.replay.pop_front_if(|entry| entry.slot <= slot);
    }
}
