//! The step that gives the state machine its tasks, and replies with their results.
//!
//! Selects the next work for the state machine: committed values, from memory or from the log, and
//! reads whose slot has been applied.

use crate::checkpoint::{Contents, Job, StoredPosition};
use crate::node::application::{ActiveTask, Fault, Frozen, Machine, Task, Work};
use crate::node::divergence::Agreement;
use crate::node::parts::Running;
use crate::node::reads::Read;
use crate::node::sessions::Moment;
use crate::node::storage::SnapshotState;
use crate::state::digests::Sample;
use crate::state::replicated_state::is_supported;
use crate::status::Problem;
use crate::status::stages::Stage;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Slot, Value};
use std::sync::atomic::Ordering;

impl Running<'_> {
    /// The next work for the state machine. `None` while another task runs, or if there is none.
    pub(crate) fn next_task(&mut self) -> Option<Task> {
        if self.parts.checkpoints.is_restoring() {
            return None;
        }
        if self.parts.checkpoints.storage.is_some() {
            self.check_position();
        }
        let mut machine = self.parts.application.machine.take()?;
        let Some(work) = self.next_work(&mut machine) else {
            self.parts.application.machine = Some(machine);
            return None;
        };

        let slot = if let Work::Apply(slot) = work { Some(slot) } else { None };
        if let Some(slot) = slot {
            self.parts.checkpoints.replay_time.begin_slot(slot, || self.parts.env.precise_now());
        }
        self.parts.application.task = Some(ActiveTask { slot, since: self.parts.env.now() });
        Some(Task { machine, work, result: Ok(self.parts.application.summary) })
    }

    fn next_work(&mut self, machine: &mut Machine) -> Option<Work> {
        if self.parts.checkpoints.storage.is_some() {
            if !self.skip_stored() {
                return None;
            }
            if let Some(work) = self.next_storage_work(machine) {
                return Some(work);
            }
        }
        if self.parts.checkpoints.needs_view {
            return Some(Work::Freeze(Frozen::View(Ok(None))));
        }
        if self.has_reads() {
            self.release_reads();
            if self.parts.clients.reads.has_task() {
                return self.next_work_beside_reads(machine);
            }
        }
        self.next_command_work(&mut machine.value)
    }

    #[inline]
    fn next_command_work(&mut self, value: &mut Value) -> Option<Work> {
        match self.next_committed(value) {
            Some(slot) => Some(Work::Apply(slot)),
            None => self.next_resolution(value),
        }
    }

    /// Reads are ready. They go first, unless they owe time to commands that wait (rule R15).
    #[inline(never)]
    fn next_work_beside_reads(&mut self, machine: &mut Machine) -> Option<Work> {
        let now = self.parts.env.precise_now();
        if self.parts.clients.reads.do_commands_go_first(now) {
            if let Some(work) = self.next_command_work(&mut machine.value) {
                return Some(work);
            }
            // The next turn applies more. One turn's worth would be no match for a long query.
            if self.parts.application.is_budget_spent(self.parts.metrics.counters.commands_applied)
            {
                return None;
            }
        }

        // Other threads cannot see the open transaction. The reads still go first after the commit,
        // so no command comes between them (rule R16).
        if let Some(storage) = &self.parts.checkpoints.storage
            && self.core.applied_slot() > storage.committed
            && self.parts.clients.reads.has_view()
        {
            self.parts.clients.reads.on_commit(now);
            return Some(self.commit_work(machine));
        }

        self.parts.clients.reads.begin_task(&mut machine.reads, now);
        machine.clock_start = self.parts.env.shared.clock_start.get().copied();
        self.parts.env.shared.is_querying.store(true, Ordering::Relaxed);
        Some(Work::Read {
            slot: self.core.applied_slot(),
            time_ms: self.parts.time.at(self.parts.env.now()),
        })
    }

    /// Takes the batch that the leader holds back, once all earlier slots are applied (rule S13).
    fn next_resolution(&mut self, value: &mut Value) -> Option<Work> {
        *value = self.parts.batcher.begin_resolution(self.core.has_applied_all())?;
        Some(Work::Resolve(self.core.applied_slot().next()))
    }

    /// The barrier of a leader follows all slots that were chosen before its start. If it does not
    /// follow the stored one, logs were rolled back, and skipping would drop new commands.
    fn check_position(&mut self) {
        let stored = self.parts.checkpoints.stored_slot();
        let has_barrier = self.core.is_leader() && self.core.has_committed_barrier();
        let is_ahead = self.core.applied_slot() < stored && self.core.commit_slot() <= stored;
        if has_barrier && is_ahead && !self.parts.application.has_failed() {
            let cause = format!("it is at slot {stored}, which the logs of a quorum have lost");
            self.fail_application("", Fault::Storage(cause));
        }
    }

    /// Counts chosen slots as applied that a durable state machine had committed before its start.
    /// Returns whether none is left: until then it gets no task (rule K11).
    fn skip_stored(&mut self) -> bool {
        let stored = self.parts.checkpoints.stored_slot();
        let known = stored.min(self.core.commit_slot());
        if self.core.applied_slot() < known {
            self.note_applied(known);
        }
        self.core.applied_slot() >= stored
    }

    /// A commit or a snapshot. Markers and snapshots follow a commit of their slot (K12, K13).
    fn next_storage_work(&mut self, machine: &Machine) -> Option<Work> {
        let storage = self.parts.checkpoints.storage.as_ref()?;
        let slot = self.core.applied_slot();
        if slot > storage.committed && (storage.has_task() || self.parts.checkpoints.needs_view) {
            return Some(self.commit_work(machine));
        }
        let is_due = matches!(storage.snapshot, SnapshotState::Due);
        is_due.then(|| Work::Freeze(Frozen::Snapshot(Err(String::new()))))
    }

    fn commit_work(&self, machine: &Machine) -> Work {
        let preamble =
            machine.state.preamble(self.core.applied_slot(), self.record, Contents::Marker);
        let position = StoredPosition { preamble, ballot: self.core.snapshot_ballot() };
        Work::Commit { position: Some(Box::new(position)), bytes: 0 }
    }

    /// Takes the state machine back after [`Task::run`], and replies to clients. Returns the result
    /// of a task that took a view or a snapshot.
    pub(crate) fn complete(&mut self, task: Task) -> Option<Frozen> {
        let Task { mut machine, work, result } = task;
        let running = self.parts.application.task.take();
        match result {
            Ok(summary) => self.parts.application.summary = summary,
            Err(fault) => {
                // No command is to blame, so the operator must not be advised to skip one.
                let fault = match (fault, &work) {
                    (
                        Fault::Panic(panic),
                        Work::Commit { .. } | Work::Freeze(Frozen::Snapshot(_)),
                    ) => Fault::Storage(format!("it panicked: {panic}")),
                    (fault, _) => fault,
                };
                let subject =
                    running.map(|running| self.parts.application.subject(self.core, &running));
                machine.discard();
                self.fail_application(&subject.unwrap_or_default(), fault);
                return None;
            }
        }

        let mut frozen = None;
        match work {
            Work::Freeze(taken) => frozen = Some(taken),
            Work::Commit { bytes, .. } => {
                if let Some(storage) = &mut self.parts.checkpoints.storage {
                    storage.on_committed(self.core.applied_slot(), bytes);
                }
            }
            Work::Resolve(slot) => {
                let resolved = std::mem::replace(&mut machine.value, Value::noop());
                let growth_max = self.parts.env.shared.quota.command_bytes_max();
                // No simulated batch is long enough to span entries by itself.
                let is_split = self.parts.env.buggify(Point::ShortBatch);
                self.parts.batcher.on_resolved(
                    resolved,
                    slot,
                    if is_split { 0 } else { growth_max },
                );
            }
            Work::Read { .. } => {
                self.parts.env.shared.is_querying.store(false, Ordering::Relaxed);
                self.parts.metrics.counters.requests_failed +=
                    self.parts.clients.reads.end_task(&mut machine.reads, self.parts.env.now());
            }
            Work::Apply(slot) => {
                if let Some(ActiveTask { since, .. }) = running {
                    let by_turns = self.parts.env.now().since(since);
                    self.parts
                        .checkpoints
                        .replay_time
                        .end_slot(by_turns, || self.parts.env.precise_now());
                }
                let application = &mut self.parts.application;
                application.part_applied_at =
                    application.summary.has_parts.then_some(self.parts.env.now());
                // A shared payload would keep its buffer alive until the next slot.
                if machine.value.bytes.as_shared().is_some() {
                    machine.value = Value::noop();
                }
                // Must precede the replies, see `Handle::applied_slot`.
                self.note_applied(slot);
                self.parts
                    .divergence
                    .digests
                    .push(Sample { slot, digest: machine.state.digest }, self.parts.env.now());
                self.parts.metrics.sample(&[Stage::Applied], self.core, &self.parts.env);
                let sessions = &mut self.parts.clients.sessions;
                let at = Moment {
                    now: self.parts.env.now(),
                    stamp_ms: self.parts.time.at(self.parts.env.now()),
                };
                let leads = self.core.own_ballot();
                for outcome in machine.outcomes.drain(..) {
                    sessions.deliver(
                        outcome,
                        &machine.state.sessions,
                        leads,
                        at,
                        &mut self.parts.metrics,
                    );
                }
                sessions.proxy.measure(at.now);
                if let Some(view) = machine.compared.take()
                    && let Some(format) = self.parts.application.checkpoint_format
                {
                    self.parts.divergence.digests.states.on_begun(slot);
                    self.parts.checkpoints.steps.submit(Job::Digest { slot, format, view });
                }
            }
        }
        self.parts.application.machine = Some(machine);
        // A client that has its reply must not hear next that this replica cannot serve.
        if self.parts.monitor.is_outdated_by(self.parts.clients.sessions.local.answered_at()) {
            self.parts.check_requests(Some(self.core));
        }
        if let Some(at_least) = self.parts.checkpoints.take_due_restore() {
            self.parts.checkpoints.restore(&mut self.parts.application, at_least);
        }
        frozen
    }

    fn fail_application(&mut self, subject: &str, fault: Fault) {
        let problem = match fault {
            Fault::Panic(panic) => Problem::StateMachineFailed {
                cause: format!("the state machine panicked on {subject}: {panic}"),
            },
            Fault::Storage(cause) => Problem::StorageFailed { cause },
        };
        self.parts.application.fail(problem, &mut self.parts.clients, &mut self.parts.checkpoints);
        self.report_application();
    }
}

/// Minimum number of bytes that a value counts for.
const VALUE_BYTES_MIN: usize = 64;

/// Payload bytes per read of the log, if committed entries are not in memory.
const REPLAY_BYTES: usize = 4 << 20;

impl Running<'_> {
    /// Copies the next committed value to `value` and returns its slot, if this turn may still
    /// apply one.
    fn next_committed(&mut self, value: &mut Value) -> Option<Slot> {
        if self.parts.application.outdated
            || self.parts.divergence.agreement == Agreement::Rebuilding
            || self.parts.application.is_budget_spent(self.parts.metrics.counters.commands_applied)
        {
            return None;
        }

        let slot = self.core.applied_slot().next();
        if self.core.next_to_apply().is_none() {
            // After a restart, committed entries are in the log and not in memory.
            self.load_from_log(slot)?;
        }
        *value = self.parts.application.committed_value(self.core, slot)?.clone();
        if !is_supported(value, self.parts.env.options.protocol) {
            self.stop_applying(slot);
            return None;
        }

        let short = self.parts.env.buggify(Point::ShortApply);
        let bytes = if short { usize::MAX } else { value.bytes.len().max(VALUE_BYTES_MIN) };
        self.parts.application.bytes_left = self.parts.application.bytes_left.saturating_sub(bytes);
        while let Some((_, proposed_at)) =
            self.parts.metrics.proposed.pop_front_if(|it| it.0 <= slot)
        {
            let micros = self.parts.env.now().since(proposed_at).0 / 1_000;
            self.parts.metrics.histograms.commit.record(micros);
        }
        Some(slot)
    }

    /// Puts the entry of `next` at the front of the replay, if it is committed and in the log.
    fn load_from_log(&mut self, next: Slot) -> Option<()> {
        let commit = self.core.commit_slot();
        if next > commit {
            return None;
        }
        if self.parts.application.replay.front().is_none_or(|entry| entry.slot != next) {
            self.read_committed(next, commit);
        }
        self.parts.application.replay.front().map(|_| ())
    }

    /// Reads committed entries from slot `first` of the log, if it has them.
    fn read_committed(&mut self, first: Slot, commit: Slot) {
        self.parts.application.replay.clear();
        if first < self.parts.checkpoints.log_from || self.parts.log.has_failed() {
            // A fetched checkpoint replaced this part of the log; the next one is on its way.
            return;
        }

        let mut entries = Vec::new();
        let short = self.parts.env.buggify(Point::ShortReplay);
        let bytes_max = if short { 1 } else { REPLAY_BYTES };
        if let Err(error) = self.parts.log.log.read(first, bytes_max, &mut entries) {
            tracing::error!(slot = %first, %error, "a committed entry is unreadable");
            return self.fail_log(&error);
        }
        // If the first entry was trimmed, this replica needs the checkpoint of a peer.
        if entries.first().is_some_and(|entry| entry.slot == first) {
            let committed = entries.into_iter().take_while(|entry| entry.slot <= commit);
            self.parts.application.replay.extend(committed);
        }
    }

    /// The configuration in `slot` activates a protocol version that this replica does not support.
    fn stop_applying(&mut self, slot: Slot) {
        self.parts.application.outdated = true;
        self.parts.log.leave_quorum(&format!(
            "slot {slot} activates a protocol version that this replica does not support: start a \
             newer program"
        ), &mut self.parts.clients, self.core);
    }

    /// All values up to `slot` are applied.
    pub(crate) fn note_applied(&mut self, slot: Slot) {
        self.parts.env.shared.publish_applied(slot);
        self.parts.env.shared.publish_limit(self.parts.application.summary.limit);
        self.core.on_applied(slot);
        self.parts.application.replay.pop_front_if(|entry| entry.slot <= slot);
    }

    fn has_reads(&self) -> bool {
        !self.parts.clients.reads.are_idle() || self.core.has_ready_reads()
    }

    /// Makes the reads ready whose slot is applied.
    fn release_reads(&mut self) {
        let applied = self.core.applied_slot();
        self.parts.metrics.counters.stale_reads +=
            self.parts.clients.reads.release_bounded(applied);

        while let Some(confirmed) = self.core.poll_read() {
            self.parts.clients.reads.confirm(confirmed);
        }
        // Rule T5. A read barrier runs no query.
        let outdated_at_ms = self.parts.application.summary.outdated_at_ms();
        let is_current = |read: &Read| {
            read.queries.reads() == 0
                || outdated_at_ms.is_none_or(|at| self.parts.time.at(read.terms.arrived_at) < at)
        };
        self.parts.metrics.counters.reads +=
            self.parts.clients.reads.release_linearizable(applied, is_current);
    }
}
