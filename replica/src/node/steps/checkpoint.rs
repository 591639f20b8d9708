//! The step that takes checkpoints, and restores the state from them.

use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{Contents, Done, Job, Preamble, Source};
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Notification;
use crate::node::application::View;
use crate::node::checkpoints::{Checkpoints, RETRY_DELAY, Taking, Waiting};
use crate::node::divergence::Agreement;
use crate::node::parts::Running;
use crate::node::storage::{MembershipSnapshot, SnapshotState};
use crate::options::nanos;
use crate::state::digests::Sample;
use crate::state::durable::Snapshot;
use crate::state::dynamic::DynStateMachine;
use crate::state::replicated_state::ReplicatedState;
use crate::state::state_machine::catch;
use crate::status::{CheckpointTaken, Problem};
use quorate_consensus::{Message, Nanos, NodeId};
use quorate_pmem_log::{BLOCK_BYTES, Checkpoint, CheckpointError};

/// A checkpoint waits this long for a log without space. It then replaces the log, which lets the
/// log be trimmed.
const FULL_LOG_TIMEOUT: Nanos = Nanos::from_millis(1_000);

impl Running<'_> {
    pub(crate) fn request_checkpoint(&mut self, reply: ReplySender<CheckpointTaken>) {
        if self.parts.application.checkpoint_format.is_some() {
            self.parts.divergence.digests.states.want();
        }
        match &mut self.parts.checkpoints.storage {
            Some(storage) => storage.requests.push(reply),
            None => self.parts.checkpoints.requests.push(reply),
        }
        self.consider_checkpoint();
    }

    /// Takes a checkpoint if one is due.
    pub(crate) fn consider_checkpoint(&mut self) {
        self.consider_storage();
        self.parts.checkpoints.check_progress(self.parts.env.now());
        let is_busy = self.parts.checkpoints.is_taking() || self.parts.checkpoints.is_restoring();
        if is_busy || self.parts.divergence.agreement == Agreement::Rebuilding {
            return;
        }
        self.restore_membership_history();
        if self.consider_position() {
            return;
        }

        let slot = self.core.applied_slot();
        // Rule N7: the members of a recovered cluster are in the slot after those of the lost one.
        if self.record.recovered_from.is_some_and(|lost| slot <= lost.last) {
            for reply in self.parts.checkpoints.requests.drain(..) {
                let cause = "this replica has not yet applied the recovery of its cluster".into();
                let _ = reply.send(Err(Failure::Rejected(Reason::CheckpointFailed(cause))));
            }
            return;
        }
        let cluster = self.record.cluster;
        let newest = self.parts.checkpoints.newest_slot();
        self.parts.checkpoints.is_wanted |=
            (newest.next()..=slot).contains(&self.parts.scrub.damaged_slot());
        // A damaged checkpoint is taken again at the same slot. A peer may need it before the
        // cluster can commit the next one.
        let is_ours =
            self.parts.checkpoints.newest.is_some_and(|newest| newest.id.cluster == cluster);
        let is_damaged =
            slot == newest && is_ours && self.parts.checkpoints.newest_is_useless(cluster);
        if slot <= newest && !is_damaged {
            return self.parts.checkpoints.answer_from_newest(slot);
        }
        // Entries that are applied again after a restart count, too: otherwise a replica that
        // crashes often would never take a checkpoint, and apply more with each start.
        let bytes = self.parts.log.log.bytes_between(self.parts.checkpoints.newest_slot(), slot);
        if !self.parts.checkpoints.is_due(self.parts.env.now(), slot, cluster, bytes) {
            return;
        }
        self.parts.checkpoints.needs_view = true;
    }

    /// A durable state machine may be beyond a gap in the log, and then needs no snapshot of a
    /// peer. Its state closes the gap in the membership history, too (rule C11).
    fn restore_membership_history(&mut self) {
        let is_at_applied_slot = self.core.applied_slot() >= self.parts.checkpoints.stored_slot();
        if !self.core.is_membership_history_complete()
            && is_at_applied_slot
            && let Some(state) = self.parts.application.state()
        {
            self.core.on_applied_configurations(&state.configurations(self.record));
        }
    }

    /// Decides whether a durable state machine commits, and takes or drops a snapshot.
    fn consider_storage(&mut self) {
        // The membership as of earlier slots is not known.
        let is_behind = self.core.applied_slot() < self.parts.checkpoints.newest_slot();
        let Checkpoints { storage: Some(storage), steps, .. } = &mut self.parts.checkpoints else {
            return;
        };
        let now = self.parts.env.now();
        let slot = self.core.applied_slot();
        if self.parts.application.has_failed() {
            storage.abandon_tasks(slot);
        } else if slot > storage.committed {
            storage.consider_commit(now, self.parts.log.log.bytes_between(storage.committed, slot));
        }
        let within = Nanos(2 * nanos(self.parts.env.options.election_timeout_max).0);
        let is_reachable = |peer| self.core.is_peer_reachable(peer, within);
        if !is_behind && storage.consider_snapshot(now, slot, is_reachable) {
            steps.submit(Job::CloseSnapshot);
        }
    }

    /// Writes a position above the commit slot as a marker that replaces the log, if the cluster
    /// may otherwise never commit that slot (rule K14). Returns whether it does.
    fn consider_position(&mut self) -> bool {
        let now = self.parts.env.now();
        let commit_slot = self.core.commit_slot();
        let may_write =
            now >= self.parts.checkpoints.retry_at && !self.parts.checkpoints.will_restore();
        let Some(storage) = &mut self.parts.checkpoints.storage else { return false };
        storage.ahead.take_if(|ahead| ahead.membership.slot <= commit_slot);
        let Some(ahead) = &mut storage.ahead else { return false };
        let Some(state) = self.parts.application.state() else { return false };
        // Until the stored slots count as applied, the core takes a trimmed log for a gap.
        if self.core.applied_slot() < commit_slot {
            return false;
        }

        // The log serves other peers more cheaply than snapshots do. So it is given up for a peer,
        // a campaign (C11) or a repair (A10) only after an election had time to commit the slot.
        let patience = Nanos(4 * nanos(self.parts.env.options.election_timeout_max).0);
        let is_awaited = storage.is_snapshot_wanted
            || !self.core.is_membership_history_complete()
            || self.core.is_repairing();
        let is_overdue = is_awaited && ahead.on_waiting(now, commit_slot) >= patience;
        let is_needed = is_overdue || self.core.snapshot_needed().is_some();
        if !is_needed || !may_write {
            return false;
        }
        let is_promised = self.core.on_snapshot_ballot(now, ahead.ballot);
        self.parts.links.serve_fences(self.core, now);
        if !is_promised {
            return false;
        }

        let membership = ahead.membership.clone();
        let slot = membership.slot;
        tracing::info!(%slot, %commit_slot, "the position of the state machine replaces the log");
        let preamble = state.preamble(slot, self.record, Contents::Marker);
        let id = preamble.head.id;
        self.parts.checkpoints.take_membership(
            membership,
            id,
            Source::new(preamble, CheckpointView::EMPTY),
            now,
        );
        true
    }

    /// A task has asked a durable state machine for a snapshot at the applied slot.
    pub(crate) fn on_snapshot(&mut self, snapshot: Result<Box<dyn Snapshot>, String>) {
        let preamble = self.preamble(Contents::Files);
        let Some(storage) = &mut self.parts.checkpoints.storage else { return };
        storage.snapshot = SnapshotState::Opening(std::mem::take(&mut storage.requests));
        match (snapshot, preamble) {
            (Err(error), _) => self.on_snapshot_opened(Err(error)),
            (Ok(snapshot), Some(preamble)) => {
                self.parts.checkpoints.steps.submit(Job::OpenSnapshot { preamble, snapshot });
            }
            (Ok(_), None) => self.on_snapshot_opened(Err("the state machine is away".into())),
        }
    }

    fn on_snapshot_opened(&mut self, opened: Result<(CheckpointTaken, u64), String>) {
        match &opened {
            Ok((CheckpointTaken { slot, bytes }, _)) => {
                tracing::info!(%slot, bytes, "snapshot taken");
                self.parts.checkpoints.error.clear();
            }
            Err(error) => {
                tracing::error!(%error, "the snapshot failed");
                self.parts.checkpoints.totals.failed += 1;
                self.parts.checkpoints.error.clone_from(error);
            }
        }
        let opened = opened.map_err(|error| Failure::Rejected(Reason::CheckpointFailed(error)));
        if let Some(storage) = &mut self.parts.checkpoints.storage {
            storage.on_opened(self.parts.env.now(), opened);
        }
    }

    /// The replicated state at the applied slot, without the state machine.
    fn preamble(&self, contents: Contents) -> Option<Preamble> {
        let state = self.parts.application.state()?;
        Some(state.preamble(self.core.applied_slot(), self.record, contents))
    }

    /// A task has asked the state machine for a view of its state at the applied slot.
    pub(crate) fn on_view(&mut self, view: View) {
        self.parts.checkpoints.needs_view = false;
        let is_busy = self.parts.checkpoints.is_taking() || self.parts.checkpoints.will_restore();
        if is_busy || self.parts.divergence.agreement == Agreement::Rebuilding {
            return;
        }

        match view {
            Ok(Some(view)) => self.take_checkpoint(view),
            Ok(None) => {
                self.parts.checkpoints.supported = false;
                self.parts.checkpoints.retry_at = self.parts.env.now() + RETRY_DELAY;
                self.parts.checkpoints.fail_requests(&Failure::Rejected(Reason::NoCheckpoints));
            }
            Err(panic) => {
                let requests = std::mem::take(&mut self.parts.checkpoints.requests);
                self.parts.checkpoints.taking = Some(Taking { requests, ..Taking::default() });
                let what = format!("the state machine panicked: {panic}").into();
                self.on_taken(Err(CheckpointError::Failed { what }));
            }
        }
    }

    /// Hands a view of the state to the worker, which writes the checkpoint.
    fn take_checkpoint(&mut self, view: CheckpointView) {
        let contents = if self.parts.checkpoints.storage.is_some() {
            Contents::Marker
        } else {
            Contents::View
        };
        let Some(preamble) = self.preamble(contents) else { return };
        let id = preamble.head.id;
        let slot = id.slot;
        let source = Source::new(preamble, view);

        let waiting = Some(Waiting { barrier: self.core.checkpoint_barrier(), id, source });
        let checkpoints = &mut self.parts.checkpoints;
        let requests = std::mem::take(&mut checkpoints.requests);
        // Rule D4. A request has asked for the comparison already.
        let is_comparable = self.parts.application.checkpoint_format.is_some();
        if is_comparable && self.core.is_leader() && requests.is_empty() {
            self.parts.divergence.digests.states.on_checkpoint(slot);
        }
        checkpoints.taking = Some(Taking { requests, waiting, ..Taking::default() });
        checkpoints.started_at = self.parts.env.now();
        checkpoints.replay_time.on_checkpoint_begun();
        checkpoints.supported = true;
        tracing::info!(%slot, "taking a checkpoint");
        self.submit_waiting_checkpoint();
    }

    /// Hands the checkpoint that waits for the log to the worker, if it may be written now.
    fn submit_waiting_checkpoint(&mut self) {
        let Some(taking) = &mut self.parts.checkpoints.taking else { return };
        let Some(Waiting { barrier, .. }) = taking.waiting else { return };
        let now = self.parts.env.now();
        let is_log_durable = barrier <= self.core.durable_through();
        // The slots in a checkpoint imply a promise (rule L7), so that must be durable in any case.
        let replaces_log = !is_log_durable
            && self.parts.log.is_full()
            && now.since(self.parts.checkpoints.started_at) >= FULL_LOG_TIMEOUT
            && self.core.is_promise_durable();

        if let Some(Waiting { id, source, .. }) =
            taking.waiting.take_if(|_| is_log_durable || replaces_log)
        {
            self.parts.checkpoints.steps.submit(Job::Take { id, source, replaces_log, now });
        } else if self.parts.log.has_failed() {
            self.on_taken(Err(CheckpointError::Failed { what: "the log failed".into() }));
        }
    }

    /// Processes the results of the worker. Returns whether there were any.
    pub(crate) fn poll_checkpoints(&mut self) -> bool {
        self.submit_waiting_checkpoint();
        let mut busy = false;
        while let Some(done) = self.parts.checkpoints.steps.poll() {
            busy = true;
            match done {
                Done::Taken(taken) => self.on_taken(taken),
                Done::Digested(sample) => {
                    self.parts.divergence.digests.states.on_computed(sample, self.parts.env.now());
                }
                Done::Written { id, next, result } => self.on_written(id, next, result),
                Done::ScrubbedLog(result) => self.on_log_scrubbed(result),
                Done::ScrubbedCheckpoint { next, is_damaged } => {
                    self.on_checkpoint_scrubbed(next, is_damaged);
                }
                Done::SnapshotOpened(opened) => self.on_snapshot_opened(opened),
                Done::SnapshotClosed => {
                    if let Some(storage) = &mut self.parts.checkpoints.storage {
                        storage.on_closed();
                    }
                }
                Done::Blocks { to, message } => self.send_blocks(to, message),
                Done::Restored { machine, result } => self.on_restored(machine, result),
            }
        }
        busy
    }

    /// Sends the worker's reply to a peer. If that has no blocks, the peer needs a checkpoint.
    fn send_blocks(&mut self, to: NodeId, mut message: Message) {
        let Message::SnapshotReply { slot, blocks, first, ballot, bytes, .. } = &mut message else {
            return;
        };
        match (&mut self.parts.checkpoints.storage, *blocks) {
            (None, 0) => self.parts.checkpoints.is_wanted = true,
            (Some(storage), 0) => storage.on_request_in_vain(self.parts.env.now(), to),
            (None, _) => {}
            (Some(storage), _) => {
                let end = *first + bytes.len().div_ceil(BLOCK_BYTES) as u64;
                storage.on_read(self.parts.env.now(), to, *slot, end);
            }
        }
        if *blocks > 0 {
            self.parts.checkpoints.note_reader(to, *slot);
            *ballot = self.core.snapshot_ballot();
        }
        self.parts.links.post(to, &message);
    }

    fn on_taken(&mut self, taken: Result<Checkpoint, CheckpointError>) {
        let checkpoints = &mut self.parts.checkpoints;
        let Taking { requests, membership, .. } = checkpoints.taking.take().unwrap_or_default();
        checkpoints.is_wanted = false;

        let outcome = match taken {
            Ok(checkpoint) => {
                let slot = checkpoint.id.slot;
                let bytes = checkpoint.bytes;
                tracing::info!(%slot, bytes, "checkpoint taken");
                checkpoints.totals.taken += 1;
                checkpoints.replay_time.on_checkpoint_taken();
                if let Some(storage) = &mut checkpoints.storage {
                    storage.has_copy = false;
                }
                self.on_installed(checkpoint);
                if let Some(membership) = membership {
                    self.adopt_membership(membership);
                }
                self.parts.env.shared.notify(Notification::CheckpointTaken(slot));
                Ok(CheckpointTaken { slot, bytes })
            }
            Err(error) => {
                tracing::error!(%error, "the checkpoint failed; earlier ones are unchanged");
                checkpoints.totals.failed += 1;
                checkpoints.error = error.to_string();
                checkpoints.space.on_checkpoint_ended(false);
                checkpoints.retry_at = self.parts.env.now() + RETRY_DELAY;
                self.parts.env.shared.notify(Notification::CheckpointFailed);
                Err(Failure::Rejected(Reason::CheckpointFailed(error.to_string())))
            }
        };
        for reply in requests {
            let _ = reply.send(outcome.clone());
        }
    }

    /// The state machine is back from the worker.
    fn on_restored(
        &mut self,
        machine: Box<dyn DynStateMachine>,
        result: Result<Option<Preamble>, String>,
    ) {
        if self.parts.checkpoints.storage.is_some()
            && let Err(cause) = result
        {
            // No method is called after an error, and the destructor may panic.
            let _ = catch(|| drop(machine));
            self.parts.checkpoints.restoring = false;
            let problem = Problem::StorageFailed { cause };
            return self.parts.application.fail(
                problem,
                &mut self.parts.clients,
                &mut self.parts.checkpoints,
            );
        }

        self.parts.application.change(|state| state.machine = machine);
        match result {
            Ok(Some(restored)) => self.adopt(restored),
            // There is no valid checkpoint, and the state machine is unchanged. The log may reach
            // back to the first slot, or a peer has a checkpoint.
            Ok(None) => self.parts.checkpoints.restoring = false,
            Err(error) => {
                self.parts.log.leave_quorum(
                    &format!("the state machine could not be restored from {error}"),
                    &mut self.parts.clients,
                    self.core,
                );
            }
        }
    }

    fn adopt(&mut self, restored: Preamble) {
        let head = restored.head.clone();
        let slot = head.id.slot;
        let sessions = restored.sessions.len();
        tracing::info!(%slot, sessions, "state restored from a checkpoint");

        self.parts.checkpoints.restoring = false;
        self.parts.application.change(|state| state.resume(restored));
        self.parts.env.shared.publish_limit(head.limit);
        self.parts.env.shared.publish_applied(slot);
        if let Some(storage) = &mut self.parts.checkpoints.storage {
            storage.ahead = None;
            storage.on_committed(slot, 0);
        }
        // A backup names the members of another cluster.
        let configurations =
            self.parts.application.state().map(|it| it.configurations(self.record));
        self.core.on_checkpoint(
            self.parts.env.now(),
            slot,
            configurations.unwrap_or(head.configurations),
        );
        self.on_state_replaced(Sample { slot, digest: head.id.digest });
        self.complete_restored_commands();
        self.trim_log();
        self.parts.env.shared.notify(Notification::Restored(slot));
    }

    /// Replies to commands in flight that the restored checkpoint covers: their outcomes are in its
    /// session table.
    fn complete_restored_commands(&mut self) {
        let Some(ReplicatedState { sessions, .. }) = self.parts.application.state() else { return };
        self.parts.clients.sessions.on_restored(sessions, self.parts.env.now());
    }

    /// The membership at the position of a durable state machine is durable.
    pub(crate) fn adopt_membership(&mut self, membership: MembershipSnapshot) {
        let MembershipSnapshot { slot, configurations } = membership;
        if slot > self.core.applied_slot() {
            self.parts.application.change(|state| state.resume_configurations(&configurations));
            self.core.on_checkpoint(self.parts.env.now(), slot, configurations);
            self.parts.env.shared.publish_applied(slot);
        }
    }
}
