//! [`Storage`] schedules the commits and snapshots of a [`crate::DurableStateMachine`] (rules K11
//! to K14).

use crate::checkpoint::{Preamble, READER_TIMEOUT, StoredPosition};
use crate::client::deadlines::TimedReply;
use crate::client::outcome::Failure;
use crate::node::checkpoints::RETRY_DELAY;
use crate::status::CheckpointTaken;
use quorate_consensus::{Ballot, Configurations, Nanos, NodeId, Paxos, Slot};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How long changes stay in the open transaction. A restart has to apply them again.
const COMMIT_INTERVAL: Nanos = Nanos::from_millis(200);
/// Commit earlier if this many bytes of log have been applied.
const COMMIT_BYTES: u64 = 2 << 20;
/// A large position extends the interval by this much per byte, so that positions are written at no
/// more than 10 MB/s.
const NANOS_PER_POSITION_BYTE: u64 = 100;

/// How long a new snapshot waits for its first reader.
const UNREAD_TIMEOUT: Nanos = Nanos::from_millis(5_000);
/// How long we keep a snapshot for a reader that has been sent the last block, in case some blocks
/// were lost.
const FINISHED_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// The storage of a durable state machine.
#[derive(Default)]
pub(crate) struct Storage {
    /// The stored position, until the core starts.
    at_start: Option<StoredPosition>,
    /// That position, until its slot is known to be chosen.
    ahead: Option<Ahead>,
    /// The slot of the stored position. After a restart it may be above the applied slot.
    committed: Slot,
    position_bytes: u64,
    /// When a check first found applied slots that are not committed.
    changed_at: Option<Nanos>,
    /// The next task commits.
    needs_commit: bool,
    snapshot: SnapshotState,
    /// Whether a peer has asked for a snapshot and we had none to give.
    is_snapshot_wanted: bool,
    /// Requests for the next snapshot.
    requests: Vec<TimedReply<CheckpointTaken>>,
    retry_at: Nanos,
    /// See [`crate::Durable::with_progress`].
    pub(crate) progress: Arc<AtomicU64>,
}

/// The membership as of a committed slot.
#[derive(Clone, Debug)]
pub(crate) struct MembershipSnapshot {
    pub(crate) slot: Slot,
    pub(crate) configurations: Configurations,
}

/// A position above the commit slot, which can replace the log up to its slot (rule K14).
struct Ahead {
    membership: MembershipSnapshot,
    ballot: Ballot,
    /// The commit slot at the last check, and since when a peer has been waiting at that slot.
    waiting: Option<(Slot, Nanos)>,
}

impl Ahead {
    /// Records that something is waiting for the position. Returns how long the commit slot has not
    /// moved during the wait.
    fn on_waiting(&mut self, now: Nanos, commit_slot: Slot) -> Nanos {
        self.waiting.take_if(|(slot, _)| *slot != commit_slot);
        now.since(self.waiting.get_or_insert((commit_slot, now)).1)
    }
}

/// A snapshot's life cycle. There is at most one snapshot at a time.
#[derive(Default)]
enum SnapshotState {
    #[default]
    None,
    /// The next task takes the snapshot.
    Due,
    /// The worker is asking the snapshot for its files. These requests arrived before it was taken.
    Opening(Vec<TimedReply<CheckpointTaken>>),
    Open(OpenSnapshot),
    /// The worker is dropping the snapshot.
    Closing,
}

struct OpenSnapshot {
    taken: CheckpointTaken,
    blocks: u64,
    opened_at: Nanos,
    /// The number of backups that have started reading but not finished.
    backups: usize,
    /// Until when each reader needs it; `None` stands for all backups.
    readers: Vec<(Option<NodeId>, Nanos)>,
}

impl Storage {
    /// `at_start` is the position that the state machine has stored, if any.
    pub(crate) fn new(at_start: Option<StoredPosition>) -> Self {
        Self { at_start, ..Self::default() }
    }

    pub(crate) fn position_at_start(&self) -> Option<&StoredPosition> {
        self.at_start.as_ref()
    }

    /// Continues from the position that was stored at startup, and returns its contents.
    pub(crate) fn resume(&mut self) -> Option<Preamble> {
        let StoredPosition { preamble, ballot } = self.at_start.take()?;
        let slot = preamble.head.id.slot;
        let membership =
            MembershipSnapshot { slot, configurations: preamble.head.configurations.clone() };
        self.ahead = Some(Ahead { membership, ballot, waiting: None });
        self.on_committed(slot, 0);
        Some(preamble)
    }

    /// The state was replaced with a snapshot of `slot`.
    pub(super) fn on_restored(&mut self, slot: Slot) {
        self.ahead = None;
        self.on_committed(slot, 0);
    }

    /// How much of the next snapshot is written, or 0 if the state machine cannot tell.
    pub(super) fn prepared_bytes(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// The last slot that the state machine has made durable.
    pub(crate) fn committed(&self) -> Slot {
        self.committed
    }

    /// Returns the stored position if it must replace the log, because the cluster might otherwise
    /// never commit its slot (rule K14).
    ///
    /// The log serves peers more cheaply than snapshots do. When a peer, a campaign (C11) or a
    /// repair (A10) needs the position, we therefore first wait `patience` in case an election
    /// resolves it.
    pub(super) fn position_to_persist(
        &mut self,
        core: &Paxos,
        now: Nanos,
        patience: Nanos,
    ) -> Option<(MembershipSnapshot, Ballot)> {
        let commit_slot = core.commit_slot();
        self.ahead.take_if(|ahead| ahead.membership.slot <= commit_slot);
        let ahead = self.ahead.as_mut()?;
        // Until the stored slots count as applied, the core mistakes a trimmed log for a gap.
        if core.applied_slot() < commit_slot {
            return None;
        }

        let is_awaited = self.is_snapshot_wanted
            || !core.is_membership_history_complete()
            || core.is_repairing();
        let is_overdue = is_awaited && ahead.on_waiting(now, commit_slot) >= patience;
        let is_needed = is_overdue || core.snapshot_needed().is_some();
        is_needed.then(|| (ahead.membership.clone(), ahead.ballot))
    }

    pub(super) fn request_snapshot(&mut self, reply: TimedReply<CheckpointTaken>) {
        self.requests.push(reply);
    }

    pub(crate) fn is_snapshot_due(&self) -> bool {
        matches!(self.snapshot, SnapshotState::Due)
    }

    /// A task has taken the snapshot. Requests that arrive from now on need a later one.
    pub(super) fn on_opening(&mut self) {
        self.snapshot = SnapshotState::Opening(std::mem::take(&mut self.requests));
    }

    #[inline]
    pub(crate) fn has_task(&self) -> bool {
        self.needs_commit || self.is_snapshot_due()
    }

    /// Whether there is nothing left for a later check to do.
    pub(crate) fn is_idle(&self, applied: Slot) -> bool {
        applied <= self.committed
            && matches!(self.snapshot, SnapshotState::None)
            && !self.is_snapshot_wanted
            && self.requests.is_empty()
    }

    /// The slot of the snapshot that is being served.
    pub(crate) fn snapshot_slot(&self) -> Option<Slot> {
        let SnapshotState::Open(open) = &self.snapshot else { return None };
        Some(open.taken.slot)
    }

    /// Records that the storage has committed a position of `bytes` at `slot`, and has no open
    /// transaction.
    pub(crate) fn on_committed(&mut self, slot: Slot, bytes: usize) {
        self.committed = slot;
        self.position_bytes = bytes as u64;
        self.changed_at = None;
        self.needs_commit = false;
    }

    /// Decides whether a commit is due, given that `log_bytes` of log have been applied but not
    /// committed.
    pub(crate) fn consider_commit(&mut self, now: Nanos, log_bytes: u64) {
        let age = now.since(*self.changed_at.get_or_insert(now));
        let interval = COMMIT_INTERVAL.max(Nanos(self.position_bytes * NANOS_PER_POSITION_BYTE));
        self.needs_commit |= age >= interval || log_bytes >= COMMIT_BYTES.max(self.position_bytes);
    }

    /// Called when the state machine has failed at slot `applied`, after which no task will run.
    pub(crate) fn abandon_tasks(&mut self, applied: Slot) {
        self.on_committed(applied.max(self.committed), 0);
        self.is_snapshot_wanted = false;
        if self.is_snapshot_due() {
            self.snapshot = SnapshotState::None;
        }
    }

    /// Called when `peer` has asked for a snapshot and we had none to give. If it has already read
    /// the open snapshot, that one is now too old for it.
    pub(crate) fn on_request_in_vain(&mut self, now: Nanos, peer: NodeId) {
        self.is_snapshot_wanted = true;
        self.release_readers(now, |reader| reader == peer);
    }

    pub(super) fn on_no_peer_waiting(&mut self) {
        self.is_snapshot_wanted = false;
    }

    /// Whether a new snapshot is under way, or could begin soon.
    pub(super) fn can_prepare(&self, now: Nanos) -> bool {
        match &self.snapshot {
            SnapshotState::Due | SnapshotState::Opening(_) => true,
            SnapshotState::None | SnapshotState::Closing => now >= self.retry_at,
            SnapshotState::Open(open) => open.needed_until() <= now + UNREAD_TIMEOUT,
        }
    }

    /// Stops keeping the open snapshot for peers that are gone.
    fn release_readers(&mut self, now: Nanos, is_gone: impl Fn(NodeId) -> bool) {
        let SnapshotState::Open(open) = &mut self.snapshot else { return };
        for (_, until) in open.readers.iter_mut().filter(|it| it.0.is_some_and(&is_gone)) {
            *until = now.min(*until);
        }
    }

    /// Whether a caller or a peer is waiting for a snapshot that could start now.
    pub(super) fn needs_snapshot(&self, now: Nanos) -> bool {
        let is_wanted = self.is_snapshot_wanted && now >= self.retry_at;
        matches!(self.snapshot, SnapshotState::None) && (is_wanted || !self.requests.is_empty())
    }

    pub(super) fn start_snapshot(&mut self) {
        self.snapshot = SnapshotState::Due;
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.snapshot, SnapshotState::Opening(_))
    }

    /// Answers requests with the open snapshot if it is of slot `applied`. Returns whether the
    /// worker must close that snapshot.
    pub(crate) fn consider_snapshot(
        &mut self,
        now: Nanos,
        applied: Slot,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> bool {
        // A crashed reader might come back and resume. But the peer that is waiting for the next
        // snapshot is here now, and the cluster may need its vote.
        if self.is_snapshot_wanted {
            self.release_readers(now, |reader| !is_reachable(reader));
        }
        match &mut self.snapshot {
            SnapshotState::Open(open)
                if open.taken.slot == applied && !self.requests.is_empty() =>
            {
                open.keep_for(None, open.needed_until().max(now + UNREAD_TIMEOUT));
                answer(&mut self.requests, &Ok(open.taken));
            }
            SnapshotState::Open(open) if now >= open.needed_until() => {
                self.snapshot = SnapshotState::Closing;
                return true;
            }
            _ => {}
        }
        false
    }

    /// Called when the worker has opened the snapshot's files, with this number of blocks, or has
    /// failed to.
    pub(crate) fn on_opened(
        &mut self,
        now: Nanos,
        opened: Result<(CheckpointTaken, u64), Failure>,
    ) {
        if let SnapshotState::Opening(requests) = &mut std::mem::take(&mut self.snapshot) {
            answer(requests, &opened.clone().map(|(taken, _)| taken));
        }
        self.is_snapshot_wanted = false;
        match opened {
            Ok((taken, blocks)) => {
                let open =
                    OpenSnapshot { taken, blocks, opened_at: now, backups: 0, readers: Vec::new() };
                self.snapshot = SnapshotState::Open(open);
            }
            Err(_) => self.retry_at = now + RETRY_DELAY,
        }
    }

    /// Called when the worker has dropped a snapshot, either on request or because it failed. The
    /// same snapshot may be reported twice, but never after the next one has opened.
    pub(crate) fn on_closed(&mut self) {
        if matches!(self.snapshot, SnapshotState::Open(_) | SnapshotState::Closing) {
            self.snapshot = SnapshotState::None;
        }
    }

    /// Called when a backup asks for the blocks starting at `first`. Its last request is past the
    /// end.
    pub(crate) fn on_export(&mut self, now: Nanos, slot: Slot, first: u64) {
        if let SnapshotState::Open(open) = &mut self.snapshot
            && open.taken.slot == slot
        {
            open.backups += usize::from(first == 0);
            open.backups = open.backups.saturating_sub(usize::from(first >= open.blocks));
            let is_finished = open.backups == 0 && first >= open.blocks;
            open.keep_for(None, now + if is_finished { FINISHED_TIMEOUT } else { READER_TIMEOUT });
        }
    }

    /// Records that `reader` is being sent the snapshot's blocks below `end`.
    pub(crate) fn on_read(&mut self, now: Nanos, reader: NodeId, slot: Slot, end: u64) {
        if let SnapshotState::Open(open) = &mut self.snapshot
            && open.taken.slot == slot
        {
            let timeout = if end >= open.blocks { FINISHED_TIMEOUT } else { READER_TIMEOUT };
            open.keep_for(Some(reader), now + timeout);
        }
    }

    /// Fails all requests for a snapshot that has not begun.
    pub(crate) fn fail_requests(&mut self, failure: &Failure) {
        answer(&mut self.requests, &Err(failure.clone()));
    }
}

impl OpenSnapshot {
    fn keep_for(&mut self, reader: Option<NodeId>, until: Nanos) {
        self.readers.retain(|(other, _)| *other != reader);
        self.readers.push((reader, until));
    }

    fn needed_until(&self) -> Nanos {
        let times = self.readers.iter().map(|(_, until)| *until);
        times.max().unwrap_or(self.opened_at + UNREAD_TIMEOUT)
    }
}

pub(super) fn answer(
    requests: &mut Vec<TimedReply<CheckpointTaken>>,
    outcome: &Result<CheckpointTaken, Failure>,
) {
    for reply in requests.drain(..) {
        reply.send(outcome.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READER: NodeId = NodeId(2);
    const OTHER: NodeId = NodeId(3);
    const NOW: Nanos = Nanos::from_millis(100);
    const APPLIED: Slot = Slot(90);

    /// A snapshot whose first block [`READER`] has received.
    fn being_read() -> Storage {
        let mut storage = Storage::default();
        storage.on_opened(Nanos(0), Ok((CheckpointTaken { slot: Slot(10), bytes: 1 << 20 }, 16)));
        storage.on_read(Nanos(0), READER, Slot(10), 1);
        storage
    }

    // Rule K13.
    #[test]
    fn a_reader_that_has_gone_keeps_its_snapshot_only_while_nobody_waits() {
        let mut storage = being_read();
        assert!(!storage.consider_snapshot(NOW, APPLIED, |_| false));
        storage.on_request_in_vain(NOW, OTHER);
        assert!(!storage.consider_snapshot(NOW, APPLIED, |_| true), "it may be slow");
        assert!(storage.consider_snapshot(NOW, APPLIED, |peer| peer == OTHER));
    }

    // Rule K13.
    #[test]
    fn a_reader_does_not_wait_for_itself() {
        let mut storage = being_read();
        storage.on_request_in_vain(NOW, READER);
        assert!(storage.consider_snapshot(NOW, APPLIED, |_| true));
    }
}
