//! [`Checkpoints`] decides when to take or restore a checkpoint, and how much log to keep.

mod restore;
mod retention;
mod transfers;

use super::RETRY_DELAY;
use super::fetch::Fetch;
use super::history::History;
use super::lull::Lull;
use super::readers::Readers;
use super::receivers::Receivers;
use super::replay_time::ReplayTime;
use super::space::Space;
use super::stagger::{Situation, Stagger, Urgency};
use super::storage::{MembershipSnapshot, Storage, answer};
use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{CheckpointSteps, Contents, Head, Job, Preamble, Source};
use crate::client::deadlines::TimedReply;
use crate::client::outcome::{Failure, Reason};
use crate::node::checkpoints::comparisons::ComparisonBudget;
use crate::node::log::ReplicaLog;
use crate::options::CheckpointPolicy;
use crate::status::{CheckpointStatus, CheckpointTaken};
use quorate_consensus::{Nanos, Paxos, PersistNumber, Slot};
use quorate_pmem_log::{Checkpoint, CheckpointError, CheckpointId, Durability, Log};
use restore::Restore;
use std::{io, mem};

/// A checkpoint that has not grown for this long is reported as stuck.
const STALL_TIME: Nanos = Nanos::from_millis(60_000);

/// How long a checkpoint waits for a full log. After that it replaces the log, which frees space.
const FULL_LOG_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// The life cycle of a checkpoint. Every phase returns to `Idle` on failure. `cancel_view` leaves
/// `AwaitingView` early, and `persist_position` goes straight to `Writing`.
///
/// ```text
/// Idle -start-> AwaitingView -begin-> AwaitingLog -poll_log-> Writing -finish-> Idle
/// ```
#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// The next task asks the state machine for a view.
    AwaitingView,
    /// The log must first be durable up to `barrier` (rule K9). A value can be applied before its
    /// record is durable here. After a crash, the log could then hold an older record for a slot
    /// that the checkpoint declares chosen, and peers would receive it as the chosen value.
    AwaitingLog { attempt: Attempt, barrier: PersistNumber, id: CheckpointId, source: Box<Source> },
    /// The worker is writing it.
    Writing(Attempt),
}

/// A checkpoint in progress.
#[derive(Default)]
pub(super) struct Attempt {
    /// The requests that arrived before the checkpoint's view was taken.
    pub(super) requests: Vec<TimedReply<CheckpointTaken>>,
    /// Set if it marks a durable state machine's position that is ahead of the log.
    pub(super) membership: Option<MembershipSnapshot>,
    /// Its size at the last check, and since when it has had that size.
    progress: Option<(u64, Nanos)>,
}

/// The input of [`Checkpoints::due`].
#[derive(Clone, Copy, Default)]
pub(super) struct Observation {
    pub(super) cluster: u64,
    pub(super) applied: Slot,
    /// Bytes of log between the newest checkpoint and `applied`. This includes entries that were
    /// replayed after a restart; otherwise a replica that crashes often would never checkpoint.
    pub(super) log_bytes: u64,
    /// The slot up to which the scrub has found the log corrupt, or 0.
    pub(super) corrupt_slot: Slot,
    /// Whether the state still has the members from before a quorum-loss recovery (rule N7).
    pub(super) precedes_recovery: bool,
}

/// A replica's checkpoints, and the work in progress on them.
pub(crate) struct Checkpoints {
    worker: CheckpointSteps,
    policy: CheckpointPolicy,
    phase: Phase,
    restore: Restore,
    /// `Some` for a durable state machine. Its checkpoints are markers.
    storage: Option<Box<Storage>>,
    /// Whether the state machine returned a view when it was last asked for one.
    supported: bool,
    newest: Option<Checkpoint>,
    /// Whether `newest` is a full copy of a durable state machine, which a marker should replace.
    has_copy: bool,
    /// The log's first usable slot.
    log_from: Slot,
    /// The head of the newest readable checkpoint at startup.
    head: Option<Head>,
    /// Requests for the next checkpoint.
    requests: Vec<TimedReply<CheckpointTaken>>,
    /// Whether the scrub has found corruption, which a new checkpoint must replace.
    has_corruption: bool,
    /// Whether a peer is waiting for a newer checkpoint.
    is_wanted: bool,
    /// Whether the replica is stopping, and has not begun its last checkpoint yet.
    is_last_wanted: bool,
    receivers: Receivers,
    lull: Lull,
    stagger: Stagger,
    pub(crate) comparisons: ComparisonBudget,
    /// The bytes of log that were waiting to be applied when the last view was returned.
    view_backlog_bytes: u64,
    /// When a peer last requested blocks.
    requested_at: Option<Nanos>,
    readers: Readers,
    history: History,
    /// When the last checkpoint began.
    started_at: Nanos,
    /// Before this time, only an explicit request starts a checkpoint.
    retry_at: Nanos,
    replay_time: ReplayTime,
    space: Space,
    fetch: Fetch,
    totals: Totals,
    /// Why the last checkpoint failed, if it did.
    error: Option<String>,
    /// When and why a durable state machine's snapshot last failed. A marker doesn't clear this.
    snapshot_error: Option<(Nanos, String)>,
}

/// Checkpoints since startup.
#[derive(Default)]
struct Totals {
    taken: u64,
    failed: u64,
    received: u64,
}

impl Checkpoints {
    pub(crate) fn new(
        worker: CheckpointSteps,
        policy: CheckpointPolicy,
        supported: bool,
        log_from: Slot,
        head: Option<Head>,
        storage: Option<Storage>,
    ) -> Self {
        let mut history = History::default();
        for head in worker.read_heads() {
            history.on_checkpoint(head.id.slot, head.machine_time_ms());
        }
        Self {
            newest: worker.summary().installed.last().copied(),
            has_copy: head.as_ref().is_some_and(|head| head.contents == Contents::Files),
            worker,
            policy,
            phase: Phase::Idle,
            restore: Restore::default(),
            storage: storage.map(Box::new),
            supported,
            log_from,
            head,
            requests: Vec::new(),
            has_corruption: false,
            is_wanted: false,
            is_last_wanted: false,
            receivers: Receivers::default(),
            lull: Lull::default(),
            stagger: Stagger::default(),
            comparisons: ComparisonBudget::default(),
            view_backlog_bytes: 0,
            requested_at: None,
            readers: Readers::default(),
            history,
            started_at: Nanos(0),
            retry_at: Nanos(0),
            replay_time: ReplayTime::default(),
            space: Space::default(),
            fetch: Fetch::default(),
            totals: Totals::default(),
            error: None,
            snapshot_error: None,
        }
    }

    pub(crate) fn worker(&self) -> &CheckpointSteps {
        &self.worker
    }

    pub(crate) fn storage(&self) -> Option<&Storage> {
        self.storage.as_deref()
    }

    pub(crate) fn storage_mut(&mut self) -> Option<&mut Storage> {
        self.storage.as_deref_mut()
    }

    pub(crate) fn fetch(&self) -> &Fetch {
        &self.fetch
    }

    pub(crate) fn fetch_mut(&mut self) -> &mut Fetch {
        &mut self.fetch
    }

    pub(crate) fn replay_time(&mut self) -> &mut ReplayTime {
        &mut self.replay_time
    }

    pub(crate) fn are_supported(&self) -> bool {
        self.supported
    }

    pub(crate) fn log_from(&self) -> Slot {
        self.log_from
    }

    pub(crate) fn head_at_start(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    pub(crate) fn error(&self) -> Option<&str> {
        let snapshot_error = self.snapshot_error.as_ref().map(|(_, error)| error.as_str());
        self.fetch.failure().or(self.error.as_deref()).or(snapshot_error)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.newest.is_none()
    }

    /// Slot of the newest checkpoint; 0 if there is none.
    pub(crate) fn newest_slot(&self) -> Slot {
        self.newest.map_or(Slot::ZERO, |newest| newest.id.slot)
    }

    fn newest_bytes(&self) -> u64 {
        self.newest.map_or(0, |newest| newest.bytes)
    }

    /// Whether the next task is for a checkpoint, a commit or a snapshot.
    #[inline]
    pub(crate) fn has_task(&self) -> bool {
        self.needs_view() || self.storage.as_ref().is_some_and(|storage| storage.has_task())
    }

    /// The slot that a durable state machine has committed, or 0 for an in-memory state machine.
    pub(crate) fn stored_slot(&self) -> Slot {
        self.storage.as_ref().map_or(Slot::ZERO, |storage| storage.committed())
    }

    /// The slot of the durable state machine's snapshot that is being served, if any.
    fn snapshot_slot(&self) -> Option<Slot> {
        self.storage.as_ref()?.snapshot_slot()
    }

    /// Shares the disk and the bandwidth with the other replicas of a host.
    pub(crate) fn share(&mut self, budgets: &std::sync::Arc<crate::Budgets>) {
        self.space.claim = Some(crate::budgets::Claim::new(budgets));
        self.worker.share(budgets);
    }

    /// Gives the worker a thread while it has work.
    pub(crate) fn drive(&self, bytes_per_second: u64) {
        // The limit exists to protect a disk. In memory it would only keep a peer from catching up.
        self.worker.drive(if self.policy.on_demand { 0 } else { bytes_per_second });
    }

    /// Whether the worker has results, or a checkpoint waits for the log.
    #[inline]
    pub(crate) fn is_poll_due(&self) -> bool {
        self.worker.has_results() || matches!(self.phase, Phase::AwaitingLog { .. })
    }

    pub(crate) fn is_idle(&self, applied: Slot) -> bool {
        !self.is_busy()
            && !self.fetch.is_active()
            && self.requests.is_empty()
            && self.receivers.is_empty()
            && self.stagger.is_idle()
            && self.storage.as_ref().is_none_or(|storage| storage.is_idle(applied))
    }

    pub(crate) fn status(&self, log_first: Slot, log: &Log, now: Nanos) -> CheckpointStatus {
        let summary = self.worker.summary();
        let can_replay = self.storage.is_none() && log.durability() != Durability::Volatile;
        let oldest_base = self.bases(&summary.installed, log).next().filter(|_| can_replay);
        let history_slot = oldest_base.map(|(slot, _)| slot);
        CheckpointStatus {
            supported: self.supported,
            kept: summary.installed.len(),
            bad: summary.bad,
            newest_slot: self.newest_slot(),
            newest_bytes: self.newest_bytes(),
            oldest_slot: summary.installed.first().map_or(Slot::ZERO, |oldest| oldest.id.slot),
            taking_bytes: self.is_taking().then_some(summary.taken_bytes),
            restoring: self.is_restoring(),
            receiving: self.fetch.status(now),
            sending: self.receivers.status(self.prepared_bytes(now), now),
            taken: self.totals.taken,
            failed: self.totals.failed,
            received: self.totals.received,
            log_first,
            history_slot,
            history_time_ms: history_slot.and_then(|slot| self.history.time_ms(slot)),
            log_disk_bytes: log.disk_bytes(),
            error: self.error().unwrap_or_default().into(),
        }
    }
}

/// Taking a checkpoint.
impl Checkpoints {
    pub(crate) fn needs_view(&self) -> bool {
        matches!(self.phase, Phase::AwaitingView)
    }

    fn is_taking(&self) -> bool {
        matches!(self.phase, Phase::AwaitingLog { .. } | Phase::Writing(_))
    }

    /// Whether a checkpoint is being taken or restored, so that no other one can start.
    pub(super) fn is_busy(&self) -> bool {
        self.is_taking() || self.is_restoring()
    }

    /// Requests a checkpoint, or a snapshot if the state machine is durable.
    pub(super) fn request(&mut self, reply: TimedReply<CheckpointTaken>) {
        match &mut self.storage {
            Some(storage) => storage.request_snapshot(reply),
            None => self.requests.push(reply),
        }
    }

    /// Rejects all requests for a checkpoint that has not begun.
    pub(crate) fn fail_requests(&mut self, reason: Reason) {
        let failure = Failure::Rejected(reason);
        if let Some(storage) = &mut self.storage {
            storage.fail_requests(&failure);
        }
        answer(&mut self.requests, &Err(failure));
    }

    /// Makes one more checkpoint due, which waits for no peer (rule K20).
    pub(crate) fn want_last(&mut self) {
        self.is_last_wanted = true;
    }

    /// Whether a checkpoint has started, and has not ended yet.
    pub(crate) fn is_in_progress(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    /// The scrub has found a corrupt checkpoint, which a new one must replace.
    pub(crate) fn on_corruption_found(&mut self) {
        self.has_corruption = true;
    }

    /// Decides whether a checkpoint is due, and answers the requests that need none.
    pub(super) fn due(&mut self, now: Nanos, seen: Observation) -> Option<Urgency> {
        let Observation { cluster, applied, log_bytes, .. } = seen;
        // A marker would only wait for the worker, and keep the peers waiting too.
        let is_worker_taken = self.storage.as_ref().is_some_and(|it| it.is_opening());
        if self.is_busy() || self.needs_view() || is_worker_taken {
            return None;
        }
        if seen.precedes_recovery {
            let cause =
                "this replica has not applied the cluster's recovery yet; try again shortly".into();
            answer(&mut self.requests, &Err(Failure::Rejected(Reason::CheckpointFailed(cause))));
            return None;
        }
        self.has_corruption |= (self.newest_slot().next()..=applied).contains(&seen.corrupt_slot);

        // A corrupt checkpoint is taken again at the same slot, because a peer may need it before
        // the cluster can commit the next slot.
        let current = self.newest.filter(|newest| newest.id.slot == applied);
        let is_corrupt =
            current.is_some_and(|it| it.id.cluster == cluster) && self.newest_is_useless(cluster);
        if applied <= self.newest_slot() && !is_corrupt {
            if let Some(Checkpoint { bytes, .. }) = current {
                answer(&mut self.requests, &Ok(CheckpointTaken { slot: applied, bytes }));
            }
            return None;
        }

        let is_due =
            self.newest_is_useless(cluster) || self.is_due_by_policy(now, applied, log_bytes);
        if self.is_last_wanted && !self.fetch.is_active() {
            Some(Urgency::Immediate)
        } else if self.requests.is_empty() && !(is_due && now >= self.retry_at) {
            None
        } else if self.space.needs_checkpoint() {
            Some(Urgency::Immediate)
        } else if !self.requests.is_empty() || self.is_wanted {
            Some(Urgency::Requested)
        } else {
            Some(Urgency::Periodic)
        }
    }

    /// Starts the checkpoint that is due, so that [`Self::needs_view`] becomes true.
    pub(super) fn start(&mut self) {
        self.phase = Phase::AwaitingView;
        self.is_last_wanted = false;
    }

    pub(super) fn stagger(&self) -> &Stagger {
        &self.stagger
    }

    /// See [`Stagger::update`].
    pub(super) fn update_stagger(&mut self, now: Nanos, seen: &Situation<'_>) -> bool {
        self.stagger.update(now, seen)
    }

    /// Whether a checkpoint or a snapshot is at a stage that can block commands. For a marker that
    /// includes the sync, which may need the storage's write lock.
    pub(super) fn may_block_commands(&self) -> bool {
        self.needs_view()
            || self.storage.as_ref().is_some_and(|it| it.is_snapshot_due() || self.is_taking())
    }

    /// Whether the state machine is yet to return a view that is due or was requested.
    pub(crate) fn awaits_view(&self) -> bool {
        self.needs_view() || !self.requests.is_empty()
    }

    /// The state machine has returned a view, and `backlog_bytes` of log are now waiting to be
    /// applied.
    pub(crate) fn on_view_returned(&mut self, backlog_bytes: u64) {
        self.view_backlog_bytes = backlog_bytes;
    }

    /// Whether peers and backups cannot use the newest checkpoint, because it predates a recovery
    /// (rule N7) or a read found it to be corrupt. The log may already be trimmed up to it, so a
    /// restart and lagging peers need a new checkpoint.
    fn newest_is_useless(&self, cluster: u64) -> bool {
        let Some(newest) = &self.newest else { return false };
        let is_installed =
            || self.worker.summary().installed.iter().any(|found| found.id == newest.id);
        // A transfer from a peer also removes it, but brings its own replacement.
        let is_needed = self.is_wanted || self.has_corruption || !self.fetch.is_active();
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
        let is_needed = self.is_wanted
            || self.has_corruption
            || self.has_copy
            || is_old && !(self.policy.on_demand && self.supported);
        !self.fetch.is_active() && (is_needed || after(slots, slot.0 - self.newest_slot().0))
    }

    /// Gives up on the view, because the state is about to be replaced. Requests keep waiting.
    pub(super) fn cancel_view(&mut self) {
        if self.needs_view() {
            self.phase = Phase::Idle;
        }
    }

    /// The state machine has returned no view, so it does not support checkpoints at present.
    pub(super) fn on_view_declined(&mut self, now: Nanos) {
        self.cancel_view();
        self.supported = false;
        self.retry_at = now + RETRY_DELAY;
        self.fail_requests(Reason::NoCheckpoints);
    }

    /// Begins a checkpoint of `view`, to be written once the log is durable up to `barrier`.
    /// Returns whether a client had requested it.
    pub(super) fn begin(
        &mut self,
        preamble: Preamble,
        view: CheckpointView,
        barrier: PersistNumber,
        now: Nanos,
    ) -> bool {
        let id = preamble.head.id;
        tracing::info!(slot = %id.slot, "taking a checkpoint");
        self.on_time_known(&preamble.head);
        self.started_at = now;
        self.replay_time.on_checkpoint_begun();
        self.supported = true;

        let is_requested = !self.requests.is_empty();
        let attempt = Attempt { requests: mem::take(&mut self.requests), ..Attempt::default() };
        let source = Box::new(Source::new(preamble, view));
        self.phase = Phase::AwaitingLog { attempt, barrier, id, source };
        is_requested
    }

    /// Records the time of a checkpoint that is being taken, or was restored.
    pub(super) fn on_time_known(&mut self, head: &Head) {
        let installed = self.worker.summary().installed;
        let taking = self.is_taking();
        self.history.retain_times(|slot| taking || installed.iter().any(|it| it.id.slot == slot));
        self.history.on_checkpoint(head.id.slot, head.machine_time_ms());
    }

    /// Hands the checkpoint to the worker if it no longer has to wait for the log. The caller must
    /// pass an error to [`Self::finish`].
    pub(super) fn poll_log(
        &mut self,
        core: &Paxos,
        log: &ReplicaLog,
        now: Nanos,
    ) -> Result<(), CheckpointError> {
        let Phase::AwaitingLog { barrier, .. } = self.phase else { return Ok(()) };
        let is_log_durable = barrier <= core.durable_through();
        // The slots in a checkpoint imply a promise (rule L7), so that must be durable in any case.
        let replaces_log = !is_log_durable
            && log.is_full()
            && now.since(self.started_at) >= FULL_LOG_TIMEOUT
            && core.is_promise_durable();

        if (is_log_durable || replaces_log)
            && let Phase::AwaitingLog { attempt, id, source, .. } = mem::take(&mut self.phase)
        {
            self.phase = Phase::Writing(attempt);
            self.worker.submit(Job::Take { id, source: *source, replaces_log, now });
        } else if log.has_failed() {
            return Err(CheckpointError::Failed {
                what: "this replica can no longer use its log; see its status".into(),
            });
        }
        Ok(())
    }

    pub(super) fn may_persist_position(&self, now: Nanos) -> bool {
        now >= self.retry_at && !self.will_restore()
    }

    /// Writes a durable state machine's position as a marker that replaces the log (rule K14).
    pub(super) fn persist_position(
        &mut self,
        membership: MembershipSnapshot,
        preamble: Preamble,
        now: Nanos,
    ) {
        self.phase = Phase::Writing(Attempt { membership: Some(membership), ..Attempt::default() });
        let id = preamble.head.id;
        let source = Source::new(preamble, CheckpointView::EMPTY);
        self.worker.submit(Job::Take { id, source, replaces_log: true, now });
    }

    /// Reports a checkpoint that is stuck in the state machine or on the disk. That causes no error
    /// and delays no command, so the log would otherwise grow unnoticed.
    pub(super) fn check_progress(&mut self, now: Nanos) {
        let (Phase::AwaitingLog { attempt, .. } | Phase::Writing(attempt)) = &mut self.phase else {
            return;
        };
        let bytes = self.worker.summary().taken_bytes;
        attempt.progress.take_if(|(before, _)| *before != bytes);
        let (_, since) = *attempt.progress.get_or_insert((bytes, now));
        if now.since(since) >= STALL_TIME && self.error.is_none() {
            let error = "the state machine or the disk has written nothing for a minute";
            tracing::warn!(
                "the checkpoint is stuck: {error}. Check the disk and the state machine's \
                 checkpoint code"
            );
            self.error = Some(error.into());
        }
    }

    /// Ends the checkpoint in progress. The caller replies to the returned attempt's requests.
    pub(super) fn finish(
        &mut self,
        result: &Result<Checkpoint, CheckpointError>,
        now: Nanos,
    ) -> Attempt {
        self.has_corruption = false;
        self.is_wanted = false;
        match result {
            Ok(checkpoint) => {
                tracing::info!(
                    slot = %checkpoint.id.slot, bytes = checkpoint.bytes,
                    "checkpoint taken"
                );
                self.totals.taken += 1;
                self.replay_time.on_checkpoint_taken();
                self.has_copy = false;
                self.install(*checkpoint);
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "the checkpoint failed and will be retried; earlier checkpoints are intact. If \
                     it keeps failing, check the disk and the state machine's checkpoint code"
                );
                self.totals.failed += 1;
                self.error = Some(error.to_string());
                self.space.on_checkpoint_ended(false);
                self.retry_at = now + RETRY_DELAY;
            }
        }

        self.end_attempt()
    }

    /// Ends the checkpoint in progress, because a peer's is arriving. That is not a failure.
    pub(super) fn on_superseded(&mut self, now: Nanos) {
        tracing::info!("abandoned the checkpoint in progress to fetch a peer's");
        self.space.on_checkpoint_ended(false);
        self.retry_at = now + RETRY_DELAY;
        let cause = "it was cancelled because the replica is fetching a peer's checkpoint instead";
        let failure = Failure::Rejected(Reason::CheckpointFailed(cause.into()));
        answer(&mut self.end_attempt().requests, &Err(failure));
    }

    fn end_attempt(&mut self) -> Attempt {
        match mem::take(&mut self.phase) {
            Phase::AwaitingLog { attempt, .. } | Phase::Writing(attempt) => attempt,
            // The state machine has panicked instead of returning a view.
            Phase::AwaitingView => {
                Attempt { requests: mem::take(&mut self.requests), ..Attempt::default() }
            }
            Phase::Idle => Attempt::default(),
        }
    }

    fn install(&mut self, checkpoint: Checkpoint) {
        self.error = None;
        self.space.on_checkpoint_ended(true);
        self.log_from = self.log_from.max(checkpoint.log_from);
        if checkpoint.id.slot >= self.newest_slot() {
            self.newest = Some(checkpoint);
        }
    }

    /// Handles the result of opening a durable state machine's snapshot. The `u64` counts blocks.
    pub(super) fn on_snapshot_opened(
        &mut self,
        opened: io::Result<(CheckpointTaken, u64)>,
        now: Nanos,
    ) {
        match &opened {
            Ok((CheckpointTaken { slot, bytes }, _)) => {
                tracing::info!(%slot, bytes, "snapshot taken")
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot take a snapshot of the state machine; if this keeps happening, check \
                     its storage"
                );
                self.totals.failed += 1;
            }
        }
        self.snapshot_error = opened.as_ref().err().map(|error| (now, error.to_string()));
        if let Some(storage) = &mut self.storage {
            let reject =
                |error: io::Error| Failure::Rejected(Reason::CheckpointFailed(error.to_string()));
            storage.on_opened(now, opened.map_err(reject));
        }
    }
}
