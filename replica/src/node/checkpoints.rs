//! When to take a checkpoint, and how the state is restored.

use super::application::Application;
use super::fetch::Fetch;
use super::replay_time::ReplayTime;
use super::space::Space;
use super::storage::{MembershipSnapshot, Storage};
use crate::checkpoint::{CheckpointSteps, Head, Job, READER_TIMEOUT, Source};
use crate::client::outcome::Failure;
use crate::client::pending::ReplySender;
use crate::options::CheckpointPolicy;
use crate::state::dynamic::DynStateMachine;
use crate::state::replicated_state::ReplicatedState;
use crate::state::state_machine::Absent;
use crate::status::{CheckpointStatus, CheckpointTaken};
use quorate_consensus::{Nanos, NodeId, Paxos, PersistNumber, RowFlags, Slot};
use quorate_pmem_log::{Checkpoint, CheckpointId, Log};
use std::sync::Arc;

/// Delay after a checkpoint could not be written.
pub(super) const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);

/// A checkpoint that has not grown for so long is reported.
const STALL_TIME: Nanos = Nanos::from_millis(60_000);

/// The checkpoints of a replica, and the work in progress on them.
pub(crate) struct Checkpoints {
    pub(super) steps: CheckpointSteps,
    pub(super) policy: CheckpointPolicy,
    /// `Some` for a durable state machine. Its checkpoints are markers.
    pub(super) storage: Option<Box<Storage>>,
    /// Whether the state machine returned a view when it was last asked for one.
    pub(super) supported: bool,
    /// A checkpoint is due: the next task takes its view.
    pub(super) needs_view: bool,
    /// May overlap with `restoring`.
    pub(super) taking: Option<Taking>,
    /// The state machine is with the worker: no command or query runs.
    pub(super) restoring: bool,
    /// A checkpoint to restore at or above this slot, once the state machine has completed its
    /// task.
    due_restore: Option<Slot>,
    pub(super) newest: Option<Checkpoint>,
    /// First usable slot of the log.
    pub(super) log_from: Slot,
    /// The head of the newest readable checkpoint at the start of the replica.
    pub(super) head: Option<Head>,
    /// Requests for the next checkpoint.
    pub(super) requests: Vec<ReplySender<CheckpointTaken>>,
    /// A peer needed a checkpoint and there was no valid one that is new enough, or the scrub found
    /// a damaged one.
    pub(super) is_wanted: bool,
    /// When a peer last requested blocks.
    requested_at: Option<Nanos>,
    /// Peers that fetched a checkpoint from here, and its slot. They need the log after it.
    pub(super) readers: Vec<(NodeId, Slot)>,
    /// When the last checkpoint was begun.
    pub(super) started_at: Nanos,
    pub(super) retry_at: Nanos,
    pub(super) replay_time: ReplayTime,
    pub(super) space: Space,
    pub(super) fetch: Fetch,
    pub(super) totals: Totals,
    /// Why the last checkpoint failed; empty if it succeeded.
    pub(super) error: String,
}

/// The checkpoint that is being taken.
#[derive(Default)]
pub(super) struct Taking {
    pub(super) requests: Vec<ReplySender<CheckpointTaken>>,
    /// Its membership, if it marks the position of a durable state that is ahead of the log.
    pub(super) membership: Option<MembershipSnapshot>,
    /// The job, until the log is durable up to the slot of the checkpoint.
    pub(super) waiting: Option<Waiting>,
    /// The bytes that it had at the last check, and since when.
    pub(super) progress: Option<(u64, Nanos)>,
}

/// A checkpoint that waits for the log (rule K9).
///
/// A value can be applied before its record is durable here. After a crash the log would then
/// contain an older record of a slot that the checkpoint declares chosen, and peers would receive
/// that record as the chosen value.
pub(super) struct Waiting {
    pub(super) barrier: PersistNumber,
    pub(super) id: CheckpointId,
    pub(super) source: Source,
}

/// Checkpoints since the start of the replica.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) taken: u64,
    pub(super) failed: u64,
    pub(super) received: u64,
}

impl Checkpoints {
    /// `head` is that of the newest readable checkpoint.
    pub(super) fn new(
        steps: CheckpointSteps,
        policy: CheckpointPolicy,
        supported: bool,
        log_from: Slot,
        head: Option<Head>,
    ) -> Self {
        let newest = steps.summary().installed.last().copied();
        Self {
            steps,
            policy,
            storage: None,
            supported,
            needs_view: false,
            taking: None,
            restoring: false,
            due_restore: None,
            newest,
            log_from,
            head,
            requests: Vec::new(),
            is_wanted: false,
            requested_at: None,
            readers: Vec::new(),
            started_at: Nanos(0),
            retry_at: Nanos(0),
            replay_time: ReplayTime::default(),
            space: Space::default(),
            fetch: Fetch::default(),
            totals: Totals::default(),
            error: String::new(),
        }
    }

    /// Whether the next task is for a checkpoint, a commit or a snapshot.
    #[inline]
    pub(super) fn has_task(&self) -> bool {
        self.needs_view || self.storage.as_ref().is_some_and(|storage| storage.has_task())
    }

    /// The slot that a durable state machine has committed; 0 for any other.
    pub(super) fn stored_slot(&self) -> Slot {
        self.storage.as_ref().map_or(Slot::ZERO, |storage| storage.committed)
    }

    /// The slot of the snapshot of a durable state machine that is being served.
    pub(super) fn snapshot_slot(&self) -> Option<Slot> {
        self.storage.as_ref()?.snapshot_slot()
    }

    pub(super) fn is_taking(&self) -> bool {
        self.taking.is_some()
    }

    /// Reports a checkpoint that hangs: in its view, in the sync of a storage, or on the disk. That
    /// causes no error and delays no command, but the log grows. Its end replaces the report.
    pub(super) fn check_progress(&mut self, now: Nanos) {
        let Some(Taking { progress, .. }) = &mut self.taking else { return };
        let bytes = self.steps.summary().taken_bytes;
        progress.take_if(|(before, _)| *before != bytes);
        let (_, since) = *progress.get_or_insert((bytes, now));
        if now.since(since) >= STALL_TIME && self.error.is_empty() {
            self.error = "the state machine or the disk has written nothing for a minute".into();
            tracing::warn!("the checkpoint hangs: {}", self.error);
        }
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.restoring
    }

    /// Whether a checkpoint is being restored, or will be.
    pub(super) fn will_restore(&self) -> bool {
        self.restoring || self.due_restore.is_some()
    }

    /// Moves the state machine to the worker, which restores the newest valid checkpoint at or
    /// above `at_least`. While a task runs, that waits for its end.
    pub(super) fn restore(&mut self, application: &mut Application, at_least: Slot) {
        let take = |state: &mut ReplicatedState<dyn DynStateMachine>| {
            std::mem::replace(&mut state.machine, Box::new(Absent))
        };
        let Some(machine) = application.change(take) else {
            self.due_restore = Some(at_least);
            return;
        };
        self.restoring = true;
        self.needs_view = false;
        self.steps.submit(Job::Restore { machine, at_least });
    }

    /// Gives the worker a thread while it has work.
    pub(super) fn drive(&self, log: &Log, bytes_per_second: u64) {
        // The limit protects a disk. In memory it would only keep a peer from catching up.
        self.steps.drive(if self.policy.on_demand { 0 } else { bytes_per_second });
        // The worker also maintains the log, and the log wakes the worker. Stopping the worker
        // breaks this reference cycle.
        let worker = self.steps.clone();
        self.steps.set_maintenance(log.maintenance(Arc::new(move || worker.wake())));
    }

    /// Whether the worker has results, or a checkpoint waits for the log.
    #[inline]
    pub(super) fn is_poll_due(&self) -> bool {
        self.steps.has_results() || self.taking.as_ref().is_some_and(|it| it.waiting.is_some())
    }

    pub(super) fn take_due_restore(&mut self) -> Option<Slot> {
        self.due_restore.take()
    }

    /// Fails all requests for a checkpoint that has not begun.
    pub(super) fn fail_requests(&mut self, failure: &Failure) {
        for reply in self.requests.drain(..) {
            let _ = reply.send(Err(failure.clone()));
        }
        if let Some(storage) = &mut self.storage {
            storage.fail_requests(failure);
        }
    }

    pub(super) fn is_idle(&self, applied: Slot) -> bool {
        !self.is_taking()
            && !self.restoring
            && !self.fetch.is_active()
            && self.requests.is_empty()
            && self.storage.as_ref().is_none_or(|storage| storage.is_idle(applied))
    }

    /// Slot of the newest checkpoint; 0 if there is none.
    pub(super) fn newest_slot(&self) -> Slot {
        self.newest.map_or(Slot::ZERO, |newest| newest.id.slot)
    }

    pub(super) fn newest_bytes(&self) -> u64 {
        self.newest.map_or(0, |newest| newest.bytes)
    }

    /// Persists the membership at the position of a durable state that is ahead of the log.
    pub(super) fn take_membership(
        &mut self,
        membership: MembershipSnapshot,
        id: CheckpointId,
        source: Source,
        now: Nanos,
    ) {
        self.taking = Some(Taking { membership: Some(membership), ..Taking::default() });
        self.steps.submit(Job::Take { id, source, replaces_log: true, now });
    }

    /// Replies to requests for a checkpoint at `slot`, if the newest one covers it.
    pub(super) fn answer_from_newest(&mut self, slot: Slot) {
        if let Some(newest) = self.newest.filter(|newest| newest.id.slot == slot) {
            for reply in self.requests.drain(..) {
                let _ = reply.send(Ok(CheckpointTaken { slot, bytes: newest.bytes }));
            }
        }
    }

    /// Whether a checkpoint at `slot` is due in cluster `cluster`. There are `bytes` of log between
    /// the newest checkpoint and the slot.
    pub(super) fn is_due(&self, now: Nanos, slot: Slot, cluster: u64, bytes: u64) -> bool {
        if !self.requests.is_empty() {
            return true;
        }
        now >= self.retry_at
            && (self.newest_is_useless(cluster) || self.is_due_by_policy(now, slot, bytes))
    }

    /// Whether peers and backups cannot use the newest checkpoint: it precedes a recovery (rule
    /// N7), or a read has found it damaged. The log may be trimmed up to it, so that a restart and
    /// lagging peers need another one.
    pub(super) fn newest_is_useless(&self, cluster: u64) -> bool {
        let Some(newest) = &self.newest else { return false };
        let is_installed =
            || self.steps.summary().installed.iter().any(|found| found.id == newest.id);
        // A transfer from a peer removes it, too, and brings its own replacement.
        let is_needed = self.is_wanted || !self.fetch.is_active();
        newest.id.cluster != cluster || (is_needed && !is_installed())
    }

    fn is_due_by_policy(&self, now: Nanos, slot: Slot, bytes: u64) -> bool {
        let CheckpointPolicy { slots, interval, .. } = self.policy;
        let after = |limit: u64, count: u64| limit > 0 && count >= limit;
        let elapsed = now.since(self.started_at);
        // A durable state machine resumes at its last commit, whatever its checkpoints are.
        let replay_time = if self.storage.is_some() { Nanos(0) } else { self.replay_time.get() };
        let is_old = after(self.policy.log_bytes_due(self.newest_bytes(), elapsed), bytes)
            || after(self.policy.replay_time_due(self.newest_bytes()).0, replay_time.0)
            || after(interval.0, elapsed.0)
            || self.space.needs_checkpoint();
        // A volatile log is trimmed only while the state machine is known to return views.
        let has_copy = self.storage.as_ref().is_some_and(|storage| storage.has_copy);
        let is_needed =
            self.is_wanted || has_copy || is_old && !(self.policy.on_demand && self.supported);
        !self.fetch.is_active() && (is_needed || after(slots, slot.0 - self.newest_slot().0))
    }

    /// A peer requests blocks. Returns the oldest slot at which a checkpoint is of use: the log,
    /// which starts at `log_first`, may have been trimmed beyond one that was taken on demand.
    pub(super) fn on_peer_request(&mut self, log_first: Slot, now: Nanos) -> Slot {
        self.requested_at = Some(now);
        if self.policy.on_demand || self.storage.is_some() {
            log_first.previous()
        } else {
            Slot::ZERO
        }
    }

    /// Maximum size of a volatile log.
    pub(super) fn volatile_log_bytes_max(&self, now: Nanos) -> u64 {
        let usual = self.policy.usual_log_bytes();
        match self.requested_at {
            Some(at) if now.since(at) < READER_TIMEOUT => {
                usual.max(self.newest_bytes()).max(self.steps.summary().taken_bytes)
            }
            _ => usual,
        }
    }

    /// Bytes of the log that are kept although no checkpoint needs them. Markers are frequent, and
    /// a peer that has missed more than this must fetch the whole state.
    pub(super) fn log_tail_bytes(&self) -> u64 {
        match self.storage {
            _ if self.space.is_low() => 0,
            Some(_) => self.policy.usual_log_bytes(),
            None => self.policy.log_tail_bytes,
        }
    }

    /// The slot below which no checkpoint of this replica needs the log.
    pub(super) fn trim_slot(&self) -> Option<Slot> {
        let installed = self.steps.summary().installed;
        let oldest = installed.len().saturating_sub(self.policy.kept.max(1));
        installed.get(oldest).map(|oldest| oldest.id.slot.next())
    }

    /// `peer` received blocks of the checkpoint at `slot`.
    pub(super) fn note_reader(&mut self, peer: NodeId, slot: Slot) {
        self.readers.retain(|(reader, _)| *reader != peer);
        self.readers.push((peer, slot));
    }

    /// The first slot that a peer needs which is fetching a checkpoint, restoring it, or catching
    /// up from there. Otherwise the log would be trimmed meanwhile, and the peer would have to
    /// fetch the next checkpoint, again and again.
    pub(super) fn slot_needed_by_readers(
        &mut self,
        core: &Paxos,
        peers: impl Iterator<Item = NodeId>,
    ) -> Option<Slot> {
        // The source of a peer may change, and the leader measures its progress in its own log.
        for peer in peers {
            let row = core.peer_row(peer).filter(|(row, _)| row.flags.has(RowFlags::CATCHING_UP));
            if row.is_some() && self.readers.iter().all(|(reader, _)| *reader != peer) {
                self.readers.push((peer, Slot::ZERO));
            }
        }

        let newest = self.newest_slot();
        self.readers.retain(|(reader, _)| {
            core.peer_row(*reader)
                .is_some_and(|(row, age)| age < READER_TIMEOUT && row.commit_slot < newest)
        });
        let needed = |(reader, slot): &(NodeId, Slot)| {
            let (row, _) = core.peer_row(*reader)?;
            Some(row.commit_slot.max(*slot).next())
        };
        // While a backup reads the only snapshot, a peer cannot get a newer one.
        self.readers.iter().filter_map(needed).chain(self.snapshot_slot().map(Slot::next)).min()
    }

    /// Maximum size of a log that is kept for peers.
    pub(super) fn log_bytes_max(&self, log: &Log) -> u64 {
        let free_bytes = log.shared_medium().free_bytes().unwrap_or(0);
        self.policy.usual_log_bytes().saturating_mul(2).max(self.newest_bytes()).max(free_bytes)
    }

    /// How much may be written while a peer fetches a checkpoint: four times its size, since the
    /// peer has to read that next. At most half of what the log keeps for it: the log is not empty.
    pub(super) fn log_bytes_for_peers(&self, log: &Log) -> u64 {
        if self.policy.on_demand {
            return self.policy.usual_log_bytes() / 2;
        }
        let half = self.log_bytes_max(log) / 2;
        // A marker does not show the size of the state.
        if self.storage.is_some() { half } else { half.min(4 * self.newest_bytes()) }
    }

    pub(super) fn status(&self, log_first: Slot, log_disk_bytes: u64) -> CheckpointStatus {
        let summary = self.steps.summary();
        CheckpointStatus {
            supported: self.supported,
            kept: summary.installed.len(),
            bad: summary.bad,
            newest_slot: self.newest_slot(),
            newest_bytes: self.newest_bytes(),
            oldest_slot: summary.installed.first().map_or(Slot::ZERO, |oldest| oldest.id.slot),
            taking_bytes: self.is_taking().then_some(summary.taken_bytes),
            restoring: self.is_restoring(),
            receiving: self.fetch.progress(),
            taken: self.totals.taken,
            failed: self.totals.failed,
            received: self.totals.received,
            log_first,
            log_disk_bytes,
            error: self.error.clone(),
        }
    }
}
