//! The event loop step that takes checkpoints and restores the state from them.

use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{Contents, Done, Job, Preamble};
use crate::client::deadlines::TimedReply;
use crate::client::notification::Notification;
use crate::client::outcome::{Failure, Reason};
use crate::node::checkpoints::stagger::{Peer, Situation, Urgency};
use crate::node::checkpoints::state::{Attempt, Observation};
use crate::node::checkpoints::storage::{MembershipSnapshot, answer};
use crate::node::parts::{Parts, Running};
use crate::node::turn::CHECK_INTERVAL;
use crate::options::nanos;
use crate::state::digests::Sample;
use crate::state::durable::Snapshot;
use crate::state::guard::{Fault, discard};
use crate::state::state_machine::AnyStateMachine;
use crate::state::version::UnsupportedVersion;
use crate::status::{CheckpointTaken, Problem};
use quorate_consensus::{Nanos, RowFlags};
use quorate_pmem_log::{Checkpoint, CheckpointError};
use std::io;

impl Running<'_> {
    pub(crate) fn request_checkpoint(&mut self, reply: TimedReply<CheckpointTaken>) {
        if self.parts.application.checkpoint_format().is_some() {
            self.parts.divergence.states.want();
        }
        self.parts.checkpoints.request(reply);
        self.consider_checkpoint();
    }

    /// Takes a checkpoint or a snapshot if one is due, and no peer is taking one.
    pub(crate) fn consider_checkpoint(&mut self) {
        let now = self.parts.env.now();
        self.parts.checkpoints.expire_receivers(now);
        // A shard cannot tell whether the others on its disk are idle too.
        if self.parts.env.options.internal.shard.is_none() {
            self.parts.checkpoints.use_lull(self.parts.log.get().appended(), now);
        }
        self.parts.checkpoints.check_progress(now);
        self.parts.checkpoints.comparisons.advance(now);
        let snapshot = self.consider_storage();
        let checkpoint = self.checkpoint_due();

        if self.wait_for_peers(snapshot.max(checkpoint)) {
            let checkpoints = &mut self.parts.checkpoints;
            if checkpoint.is_some() {
                checkpoints.start();
            }
            if let Some(storage) = checkpoints.storage_mut()
                && snapshot.is_some()
            {
                storage.start_snapshot();
            }
        }
    }

    /// Returns whether the work that is `due` may start now (rule K18).
    fn wait_for_peers(&mut self, due: Option<Urgency>) -> bool {
        let Parts { application, checkpoints, env, links, metrics, replay_check, .. } = self.parts;
        let core = &*self.core;
        let within = Nanos(2 * nanos(env.options.election_timeout_max()).0);
        let peer = |node| {
            let (row, _) = core.peer_row(node)?;
            core.is_peer_reachable(node, within).then_some(Peer {
                node,
                is_checkpointing: row.flags.has(RowFlags::CHECKPOINTING),
                can_apply: row.applied_slot.next() >= core.log_first()
                    && !row.flags.has(RowFlags::STATE_MACHINE_FAILED),
            })
        };
        let mut peers: Vec<Peer> = links.peers().filter_map(peer).collect();
        if env.options.internal.skips_staggering {
            peers.clear();
        }

        // Peers must not wait for a state machine that gets no tasks (rule K11).
        let has_tasks = !application.has_failed()
            && !checkpoints.is_restoring()
            && replay_check.allows_checkpoint(core.applied_slot())
            && core.applied_slot() >= checkpoints.stored_slot();
        let seen = Situation {
            node: core.node(),
            peers: &peers,
            due: due.filter(|_| has_tasks),
            is_working: has_tasks && checkpoints.may_block_commands(),
            round_trip: nanos(env.options.heartbeat_interval).max(CHECK_INTERVAL),
            hang_timeout: env.options.internal.hang_timeout(),
        };
        let may_start = checkpoints.update_stagger(env.now(), &seen);
        if let Some(reason) = checkpoints.stagger().obstacle()
            && metrics.log_limits.postponed_checkpoints.add(1, env.now()).is_some()
        {
            let busy = peers.iter().find(|peer| peer.is_checkpointing).map(|peer| peer.node.0);
            let urgency = due.map(tracing::field::debug);
            tracing::debug!(reason, peer = busy, urgency, "postponing a checkpoint");
        }
        self.core.set_checkpointing(checkpoints.stagger().is_flag_set() && !peers.is_empty());
        may_start
    }

    /// Lets a replica keep voting while a checkpoint blocks its state machine, because the quorum
    /// may need it (rule K19). Chosen values would otherwise fill its memory until it had to stop.
    pub(crate) fn release_backlog(&mut self) {
        let Parts { application, checkpoints, env, log, .. } = self.parts;
        let unapplied = || log.get().bytes_between(self.core.applied_slot(), self.core.last_slot());
        if checkpoints.stagger().is_working()
            && application.is_occupied(env.now())
            && unapplied() <= checkpoints.unapplied_bytes_max()
        {
            application.release_logged_values(self.core);
        }
    }

    fn checkpoint_due(&mut self) -> Option<Urgency> {
        if self.parts.checkpoints.is_busy() || self.parts.divergence.is_rebuilding() {
            return None;
        }
        self.restore_membership_history();
        if self.consider_position() {
            return None;
        }

        let Parts { checkpoints, env, log, scrub, .. } = self.parts;
        let applied = self.core.applied_slot();
        let seen = Observation {
            cluster: self.record.cluster,
            applied,
            log_bytes: log.get().bytes_between(checkpoints.newest_slot().min(applied), applied),
            corrupt_slot: scrub.corrupt_slot(),
            precedes_recovery: self.record.recovered_from.is_some_and(|lost| applied <= lost.last),
        };
        checkpoints.due(env.now(), seen)
    }

    /// A durable state machine may already be past a gap in the log, in which case it does not need
    /// a peer's snapshot. Its state then also fills the gap in the membership history (rule C11).
    fn restore_membership_history(&mut self) {
        let is_at_applied_slot = self.core.applied_slot() >= self.parts.checkpoints.stored_slot();
        if !self.core.is_membership_history_complete()
            && is_at_applied_slot
            && let Some(state) = self.parts.application.state()
        {
            self.core.on_applied_configurations(&state.configurations(self.record));
        }
    }

    /// Decides whether a durable state machine commits or drops its snapshot, and whether a new
    /// snapshot is due.
    fn consider_storage(&mut self) -> Option<Urgency> {
        // The membership as of earlier slots is not known.
        let is_behind = self.core.applied_slot() < self.parts.checkpoints.newest_slot();
        let storage = self.parts.checkpoints.storage_mut()?;
        let now = self.parts.env.now();
        let slot = self.core.applied_slot();
        if self.parts.application.has_failed() {
            storage.abandon_tasks(slot);
        } else if slot > storage.committed() && self.parts.replay_check.allows_checkpoint(slot) {
            storage.consider_commit(
                now,
                self.parts.log.get().bytes_between(storage.committed(), slot),
            );
        }
        let within = Nanos(2 * nanos(self.parts.env.options.election_timeout_max()).0);
        let is_reachable = |peer| self.core.is_peer_reachable(peer, within);
        if is_behind {
            return None;
        }
        let is_due = storage.needs_snapshot(now);
        if storage.consider_snapshot(now, slot, is_reachable) {
            self.parts.checkpoints.worker().submit(Job::CloseSnapshot);
        }
        is_due.then_some(Urgency::Requested)
    }

    /// If the stored position is above the commit slot and the cluster might otherwise never commit
    /// that slot, writes the position as a marker that replaces the log (rule K14). Returns whether
    /// it did.
    fn consider_position(&mut self) -> bool {
        let Parts { application, checkpoints, env, links, .. } = self.parts;
        let Some((storage, state)) = checkpoints.storage_mut().zip(application.state()) else {
            return false;
        };
        let now = env.now();
        let patience = Nanos(4 * nanos(env.options.election_timeout_max()).0);
        let position = storage.position_to_persist(self.core, now, patience);
        let Some((membership, ballot)) = position.filter(|_| checkpoints.may_persist_position(now))
        else {
            return false;
        };

        let is_promised = self.core.on_snapshot_ballot(now, ballot);
        links.serve_fences(self.core, now);
        if is_promised {
            let (slot, commit_slot) = (membership.slot, self.core.commit_slot());
            tracing::info!(
                %slot, %commit_slot,
                "the state machine's storage is ahead of the commit slot; its position replaces \
                 the log up to that slot"
            );
            let preamble = state.preamble(slot, self.record, Contents::Marker);
            checkpoints.persist_position(membership, preamble, now);
        }
        is_promised
    }

    /// Handles the result of a task that asked a durable state machine for a snapshot at the
    /// applied slot.
    pub(crate) fn on_snapshot(&mut self, snapshot: io::Result<Box<dyn Snapshot>>) {
        let preamble = self.preamble(Contents::Files).ok_or_else(|| {
            io::Error::other(
                "cannot take a snapshot while the state machine is busy; try again later",
            )
        });
        let Parts { checkpoints, env, .. } = self.parts;
        let Some(storage) = checkpoints.storage_mut() else { return };
        storage.on_opening();
        match (snapshot, preamble) {
            (Ok(snapshot), Ok(preamble)) => {
                checkpoints.worker().submit(Job::OpenSnapshot { preamble, snapshot });
            }
            (Err(error), _) | (_, Err(error)) => {
                checkpoints.on_snapshot_opened(Err(error), env.now())
            }
        }
    }

    /// The replicated state at the applied slot, without the state machine.
    fn preamble(&self, contents: Contents) -> Option<Preamble> {
        let state = self.parts.application.state()?;
        Some(state.preamble(self.core.applied_slot(), self.record, contents))
    }

    /// Handles the result of a task that asked the state machine for a view at the applied slot.
    pub(crate) fn on_view(&mut self, view: Result<Option<CheckpointView>, Fault>) {
        let Parts { checkpoints, divergence, env, .. } = self.parts;
        if divergence.is_rebuilding() || checkpoints.will_restore() {
            checkpoints.cancel_view();
        }
        match view {
            _ if !checkpoints.needs_view() => {}
            Ok(Some(view)) => self.take_checkpoint(view),
            Ok(None) => checkpoints.on_view_declined(env.now()),
            Err(fault) => {
                let what = fault.to_string().into();
                self.on_taken(Err(CheckpointError::Failed { what }));
            }
        }
    }

    fn take_checkpoint(&mut self, view: CheckpointView) {
        let is_durable = self.parts.checkpoints.storage().is_some();
        let contents = if is_durable { Contents::Marker } else { Contents::View };
        let Some(preamble) = self.preamble(contents) else { return };
        let slot = preamble.head.id.slot;

        let Parts { application, checkpoints, divergence, env, .. } = self.parts;
        let is_requested =
            checkpoints.begin(preamble, view, self.core.checkpoint_barrier(), env.now());
        // Rule D4. A request has already asked for the comparison.
        if application.checkpoint_format().is_some() && self.core.is_leader() && !is_requested {
            divergence.states.on_checkpoint(slot);
        }
        self.submit_waiting_checkpoint();
    }

    fn submit_waiting_checkpoint(&mut self) {
        let Parts { checkpoints, env, log, .. } = self.parts;
        if let Err(error) = checkpoints.poll_log(self.core, log, env.now()) {
            self.on_taken(Err(error));
        }
    }

    /// Processes the worker's results, and returns whether there were any.
    pub(crate) fn poll_checkpoints(&mut self) -> bool {
        self.submit_waiting_checkpoint();
        let mut busy = false;
        while let Some(done) = self.parts.checkpoints.worker().poll() {
            busy = true;
            match done {
                Done::Taken(taken) => self.on_taken(taken),
                Done::Superseded => self.parts.checkpoints.on_superseded(self.parts.env.now()),
                Done::Digested(sample) => {
                    self.parts.divergence.states.on_computed(sample, self.parts.env.now());
                }
                Done::Written { id, next, result } => self.on_written(id, next, result),
                Done::ScrubbedLog(result) => self.on_log_scrubbed(result),
                Done::ScrubbedCheckpoint { next, is_corrupt } => {
                    self.on_checkpoint_scrubbed(next, is_corrupt);
                }
                Done::SnapshotOpened(opened) => {
                    self.parts.checkpoints.on_snapshot_opened(opened, self.parts.env.now());
                }
                Done::SnapshotClosed => {
                    if let Some(storage) = self.parts.checkpoints.storage_mut() {
                        storage.on_closed();
                    }
                }
                Done::Blocks { to, message } => self.send_blocks(to, message),
                Done::Restored { machine, result } => self.on_restored(machine, *result),
            }
        }
        busy
    }

    fn on_taken(&mut self, result: Result<Checkpoint, CheckpointError>) {
        let Attempt { mut requests, membership, .. } =
            self.parts.checkpoints.finish(&result, self.parts.env.now());
        let outcome = match result {
            Ok(Checkpoint { id, bytes, .. }) => {
                self.record_log_start();
                self.trim_log();
                if let Some(membership) = membership {
                    self.adopt_membership(membership);
                }
                self.parts.env.shared.notify(Notification::CheckpointTaken(id.slot));
                Ok(CheckpointTaken { slot: id.slot, bytes })
            }
            Err(error) => {
                self.parts.env.shared.notify(Notification::CheckpointFailed);
                Err(Failure::Rejected(Reason::CheckpointFailed(error.to_string())))
            }
        };
        answer(&mut requests, &outcome);
    }

    /// Takes the state machine back from the worker after a restore.
    fn on_restored(
        &mut self,
        machine: Box<dyn AnyStateMachine>,
        result: io::Result<Option<Preamble>>,
    ) {
        let now = self.parts.env.now();
        if let Err(error) = &result {
            if let Some(unsupported) = UnsupportedVersion::within(error) {
                self.parts.application.change(|state| state.machine = machine);
                self.parts.checkpoints.end_restore(None, now);
                return self.parts.fail_application(Problem::UnsupportedVersion(unsupported));
            }
            if self.parts.checkpoints.storage().is_some() {
                // No method is called after an error.
                discard(machine);
                self.parts.checkpoints.end_restore(None, now);
                let cause = error.to_string();
                return self.parts.fail_application(Problem::StorageFailed { cause });
            }
        }

        self.parts.application.change(|state| state.machine = machine);
        let has_failed_before = self.parts.application.restore_error.take().is_some();
        if let Ok(restored) = &result {
            let applied = self.core.applied_slot();
            self.extend_log_for_replay(restored.as_ref().map_or(applied, |it| it.head.id.slot));
        }
        match result {
            Ok(Some(restored)) => self.adopt(restored),
            Ok(None) if has_failed_before => {
                self.give_up_restore("the snapshot was lost after a failed attempt to restore it");
            }
            // There is no valid checkpoint, and the state machine is unchanged. Either the log goes
            // back to the first slot, or we will fetch a checkpoint from a peer.
            Ok(None) => self.parts.checkpoints.end_restore(None, now),
            Err(error) if self.parts.checkpoints.retry_restore(now) => {
                tracing::error!(%error, "cannot restore a peer's snapshot; retrying later");
                self.parts.application.restore_error = Some(error.to_string());
            }
            Err(error) => self.give_up_restore(&error.to_string()),
        }
    }

    /// The state may be half restored. We never end the restore, so that no task can see it.
    fn give_up_restore(&mut self, cause: &str) {
        // If the log failed first, that remains the problem to report.
        if !self.parts.log.has_failed() {
            self.parts.checkpoints.on_restore_failed();
        }
        self.leave_quorum(cause);
    }

    fn adopt(&mut self, restored: Preamble) {
        let head = restored.head.clone();
        let slot = head.id.slot;
        let sessions = restored.sessions.len();
        tracing::info!(%slot, sessions, "state restored from a checkpoint");

        self.parts.checkpoints.end_restore(Some(slot), self.parts.env.now());
        self.parts.checkpoints.on_time_known(&head);
        self.parts.application.change(|state| state.resume(restored));
        self.parts.env.shared.publish_limit(head.limit);
        self.parts.env.shared.publish_applied(slot);
        // A backup lists another cluster's members.
        let configurations =
            self.parts.application.state().map(|it| it.configurations(self.record));
        self.core.on_checkpoint(
            self.parts.env.now(),
            slot,
            configurations.unwrap_or(head.configurations),
        );
        self.on_state_replaced(Sample { slot, digest: head.id.digest });
        // The restored session table has the outcomes of commands that are still in flight here.
        if let Some(state) = self.parts.application.state() {
            self.parts.clients.sessions.on_slot(slot);
            self.parts.clients.sessions.on_restored(&state.sessions, self.parts.env.now());
        }
        self.trim_log();
        self.parts.env.shared.notify(Notification::Restored(slot));
    }

    /// Called once the membership at a durable state machine's position is durable.
    fn adopt_membership(&mut self, membership: MembershipSnapshot) {
        let MembershipSnapshot { slot, configurations } = membership;
        if slot > self.core.applied_slot() {
            self.parts.application.change(|state| state.resume_configurations(&configurations));
            self.core.on_checkpoint(self.parts.env.now(), slot, configurations);
            self.parts.env.shared.publish_applied(slot);
        }
    }
}
