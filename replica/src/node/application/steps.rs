//! The event loop step that hands tasks to the state machine and replies with their results.
//!
//! A task either applies a committed value, which comes from memory or from the log, or runs reads
//! whose slot has been applied.

use super::state::UnsupportedProtocol;
use super::task::{Frozen, Task, Work};
use crate::checkpoint::{Contents, Job, StoredPosition};
use crate::node::parts::{Parts, Running};
use crate::node::requests::reads::Read;
use crate::node::requests::sessions::Moment;
use crate::state::digests::Sample;
use crate::status::Problem;
use crate::status::stages::Stage;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Nanos, Slot};
use std::io::ErrorKind;
use std::sync::atomic::Ordering;

impl Running<'_> {
    /// Returns the next task for the state machine, or `None` if there is no work or another task
    /// is running.
    pub(crate) fn next_task(&mut self) -> Option<Task> {
        if self.parts.checkpoints.is_restoring() {
            return None;
        }
        if self.parts.checkpoints.storage().is_some() && self.parts.application.is_idle() {
            self.check_position();
        }
        self.parts.application.state()?;
        let work = self.next_work()?;

        let Parts { application, checkpoints, env, .. } = self.parts;
        if let Work::Apply(slot) = work {
            checkpoints.replay_time().begin_slot(slot, || env.precise_now());
        }
        Some(application.start(work, env.now()))
    }

    fn next_work(&mut self) -> Option<Work> {
        if self.parts.checkpoints.storage().is_some() {
            if !self.skip_stored() {
                return None;
            }
            if let Some(work) = self.next_storage_work() {
                return Some(work);
            }
        }
        if self.parts.checkpoints.needs_view() {
            return Some(Work::Freeze(Frozen::View(Ok(None))));
        }
        if self.parts.divergence.is_rebuilding() || self.parts.shutdown.has_ended_service() {
            return None;
        }
        if self.has_reads() {
            self.release_reads();
            if self.parts.clients.reads.has_task() {
                return self.next_work_with_ready_reads();
            }
        }
        self.next_command_work()
    }

    #[inline]
    fn next_command_work(&mut self) -> Option<Work> {
        self.next_committed().or_else(|| self.next_resolution())
    }

    /// Chooses the next work when reads are ready. Reads go first, unless it is the waiting
    /// commands' time slice (rule R15).
    #[inline(never)]
    fn next_work_with_ready_reads(&mut self) -> Option<Work> {
        let now = self.parts.env.precise_now();
        if self.parts.clients.reads.do_commands_go_first(now) {
            if let Some(work) = self.next_command_work() {
                return Some(work);
            }
            // Let the next iteration apply more. One iteration's budget would not make up for a
            // long query.
            if self.parts.application.is_budget_spent(self.parts.metrics.counters.commands_applied)
            {
                return None;
            }
        }

        // Other threads cannot see the open transaction. The reads still go first after the commit,
        // so no command comes between them (rule R16).
        if let Some(storage) = self.parts.checkpoints.storage()
            && self.core.applied_slot() > storage.committed()
            && self.parts.clients.reads.has_view()
        {
            self.parts.clients.reads.on_commit(now);
            return self.commit_work();
        }

        self.parts.clients.reads.begin_task(self.parts.application.reads(&self.parts.env), now);
        self.parts.env.shared.is_querying.store(true, Ordering::Relaxed);
        Some(Work::Read {
            slot: self.core.applied_slot(),
            time_ms: self.parts.time.at(self.parts.env.now()),
        })
    }

    /// Takes the batch that the leader holds back, once all earlier slots are applied (rule S13).
    fn next_resolution(&mut self) -> Option<Work> {
        let batch = self.parts.batcher.begin_resolution(self.core.has_applied_all())?;
        Some(self.parts.application.stage_unresolved(self.core.applied_slot().next(), batch))
    }

    /// Checks the stored position against the log. A leader's barrier comes after all slots that
    /// were chosen before it took over. If the barrier is not after the stored slot, the logs were
    /// rolled back, and skipping ahead would drop new commands.
    fn check_position(&mut self) {
        let stored = self.parts.checkpoints.stored_slot();
        let has_barrier = self.core.is_leader() && self.core.has_committed_barrier();
        let is_ahead = self.core.applied_slot() < stored && self.core.commit_slot() <= stored;
        if has_barrier && is_ahead && !self.parts.application.has_failed() {
            let cause = format!(
                "it is at slot {stored}, but the logs of a quorum no longer contain that slot and \
                 may have been rolled back"
            );
            self.parts.fail_application(Problem::StorageFailed { cause });
            self.report_application();
        }
    }

    /// Marks chosen slots as applied if a durable state machine had already committed them before
    /// startup. Returns whether none are left. The state machine gets no tasks until then (rule
    /// K11).
    fn skip_stored(&mut self) -> bool {
        let stored = self.parts.checkpoints.stored_slot();
        let known = stored.min(self.core.commit_slot());
        if self.core.applied_slot() < known {
            self.note_applied(known);
        }
        self.core.applied_slot() >= stored
    }

    /// Returns a commit or a snapshot, if one is due. Markers and snapshots come after a commit of
    /// their slot (K12, K13).
    fn next_storage_work(&mut self) -> Option<Work> {
        let storage = self.parts.checkpoints.storage()?;
        let slot = self.core.applied_slot();
        if slot > storage.committed() && (storage.has_task() || self.parts.checkpoints.needs_view())
        {
            return self.commit_work();
        }
        let placeholder = Frozen::Snapshot(Err(ErrorKind::Unsupported.into()));
        storage.is_snapshot_due().then_some(Work::Freeze(placeholder))
    }

    fn commit_work(&self) -> Option<Work> {
        let state = self.parts.application.state()?;
        let preamble = state.preamble(self.core.applied_slot(), self.record, Contents::Marker);
        let position = StoredPosition { preamble, ballot: self.core.snapshot_ballot() };
        Some(Work::Commit { position: Some(Box::new(position)), bytes: 0 })
    }

    /// Takes the state machine back after [`Task::run`], and replies to clients.
    pub(crate) fn complete(&mut self, task: Task) {
        let Parts {
            application,
            batcher,
            checkpoints,
            clients,
            env,
            log,
            metrics,
            replay_check,
            ..
        } = self.parts;
        let (work, started_at) = match application.finish(task, self.core, env.now()) {
            Ok((Work::Apply(slot), _))
                if !replay_check
                    .on_applied(Sample { slot, digest: application.summary().digest }) =>
            {
                return self.on_replay_differs(slot);
            }
            Ok(finished) => finished,
            Err(problem) => {
                self.parts.fail_application(problem);
                self.read_session_table();
                return self.report_application();
            }
        };

        match work {
            Work::Freeze(Frozen::View(view)) => {
                let backlog_bytes =
                    log.get().bytes_between(self.core.applied_slot(), self.core.last_slot());
                checkpoints.on_view_returned(backlog_bytes);
                let blocked = env.now().since(started_at);
                checkpoints.comparisons.on_view_returned(blocked, self.core.commit_slot());
                self.on_view(view);
            }
            Work::Freeze(Frozen::Snapshot(snapshot)) => self.on_snapshot(snapshot),
            Work::Commit { bytes, .. } => {
                if let Some(storage) = checkpoints.storage_mut() {
                    storage.on_committed(self.core.applied_slot(), bytes);
                }
            }
            Work::Resolve(slot) => {
                // Simulated batches are too short to be split without this fault injection.
                let is_split = env.buggify(Point::ShortBatch);
                let growth_max = if is_split { 0 } else { env.shared.quota.command_bytes_max() };
                batcher.on_resolved(application.take_resolved(), slot, growth_max);
            }
            Work::Read { .. } => {
                env.shared.is_querying.store(false, Ordering::Relaxed);
                let task = application.reads(env);
                clients.sessions.callers.watch(task.relay.take(), env.now());
                metrics.counters.requests_failed += clients.reads.end_task(task, env.now());
            }
            Work::Apply(slot) => self.deliver_outcomes(slot, started_at),
        }

        if !self.parts.clients.table_reads.is_empty() {
            self.read_session_table();
        }
        // Once a client has its reply, it must not be told next that this replica is unavailable.
        if self.parts.monitor.is_outdated_by(self.parts.clients.sessions.local.answered_at()) {
            self.parts.check_requests(Some(self.core));
        }
        // This comes last, so that a waiting restore finds the task's snapshot and closes it (K13).
        self.parts.checkpoints.on_task_finished(&mut self.parts.application);
    }

    /// Publishes the results of the task that has applied `slot`.
    #[inline]
    fn deliver_outcomes(&mut self, slot: Slot, started_at: Nanos) {
        // Must precede the replies, see `Handle::applied_slot`.
        self.note_applied(slot);

        let now = self.parts.env.now();
        let digest = self.parts.application.summary().digest;
        self.parts.divergence.digests.push(Sample { slot, digest }, now);
        if self.parts.replay_check.take_turn(now) {
            self.record_replies();
        }

        let Parts { application, checkpoints, clients, divergence, env, metrics, time, .. } =
            self.parts;
        checkpoints.replay_time().end_slot(now.since(started_at), || env.precise_now());
        metrics.sample(&[Stage::Applied], self.core, env);

        let at = Moment { now, stamp_ms: time.at(now) };
        clients.sessions.attendance.on_applied(application.summary().time_ms, at);
        let leads = self.core.own_ballot();
        let (outcomes, table) = application.take_outcomes();
        clients.sessions.on_slot(slot);
        for outcome in outcomes {
            clients.sessions.deliver(outcome, table, leads, at, metrics);
        }
        let record = |micros, times| metrics.histograms.request.record_many(micros, times);
        clients.sessions.proxy.measure(now, record);
        application.wake_subscribers();

        if let Some((view, format)) = application.take_compared() {
            divergence.states.on_begun(slot);
            checkpoints.comparisons.on_compared(now.since(started_at));
            checkpoints.worker().submit(Job::Digest { slot, format, view });
        }
    }

    /// Stages the next committed value, if this iteration's budget allows another.
    fn next_committed(&mut self) -> Option<Work> {
        let Parts { application, checkpoints, env, log, metrics, .. } = self.parts;
        if application.is_outdated()
            || application.is_budget_spent(metrics.counters.commands_applied)
        {
            return None;
        }

        let slot = self.core.applied_slot().next();
        if self.core.next_to_apply().is_none()
            && let Err(error) =
                application.read_committed(self.core, log, checkpoints.log_from(), env)
        {
            tracing::error!(
                %slot, %error,
                "cannot read a committed entry from the log; check the disk"
            );
            self.fail_log(&error);
            return None;
        }
        let work = match application.stage_committed(self.core, env) {
            Ok(work) => work?,
            Err(UnsupportedProtocol) => {
                self.leave_quorum(&format!(
                    "slot {slot} activates a protocol version that this replica does not support; \
                     upgrade its binary"
                ));
                return None;
            }
        };

        while let Some((_, proposed_at)) = metrics.proposed.pop_front_if(|it| it.0 <= slot) {
            metrics.histograms.commit.record(env.now().since(proposed_at).0 / 1_000);
        }
        Some(work)
    }

    /// Records that all values up to `slot` are applied.
    pub(crate) fn note_applied(&mut self, slot: Slot) {
        self.parts.env.shared.publish_applied(slot);
        self.parts.env.shared.publish_limit(self.parts.application.summary().limit);
        self.core.on_applied(slot);
        self.parts.application.on_applied(slot);
    }

    fn has_reads(&self) -> bool {
        !self.parts.clients.reads.are_idle() || self.core.has_ready_reads()
    }

    /// Marks reads as ready once their slot is applied.
    fn release_reads(&mut self) {
        let applied = self.core.applied_slot();
        if self.parts.replay_check.allows_reads(self.core.commit_slot()) {
            self.parts.metrics.counters.stale_reads +=
                self.parts.clients.reads.release_bounded(applied);
        }

        while let Some(confirmed) = self.core.poll_read() {
            self.parts.clients.reads.confirm(confirmed);
        }
        // Rule T5. A read barrier runs no query.
        let outdated_at_ms = self.parts.application.summary().outdated_at_ms();
        let is_current = |read: &Read| {
            read.queries.reads() == 0
                || outdated_at_ms.is_none_or(|at| self.parts.time.at(read.terms.arrived_at) < at)
        };
        self.parts.metrics.counters.reads +=
            self.parts.clients.reads.release_linearizable(applied, is_current);
    }
}
