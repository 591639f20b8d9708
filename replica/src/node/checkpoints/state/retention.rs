//! Decides how much of the log and how many checkpoints to keep. They are needed for restarts, for
//! peers that are catching up and for point-in-time restores. We keep what these need as long as
//! there is enough disk space.

use super::{Checkpoints, Phase};
use crate::checkpoint::{Job, READER_TIMEOUT};
use crate::node::checkpoints::history::{self, Base};
use crate::node::checkpoints::space::Stage;
use crate::node::log::ReplicaLog;
use quorate_consensus::{Nanos, NodeId, Paxos, Slot};
use quorate_pmem_log::{Checkpoint, Log};

impl Checkpoints {
    /// Whether the log is in memory, where it is trimmed without checkpoints (rule K8).
    pub(in crate::node::checkpoints) fn is_log_volatile(&self) -> bool {
        self.policy.on_demand
    }

    /// Measures the disk, and removes older checkpoints if space is low (rule K15). Returns whether
    /// the log should be trimmed too.
    pub(in crate::node::checkpoints) fn free_space(&mut self, log: &Log, now: Nanos) -> bool {
        // The files of a checkpoint in progress are part of the reserve, and must not count twice.
        if !self.is_taking() && !self.policy.on_demand {
            self.space.measure(now, log, self.newest_slot(), self.newest_bytes());
        }

        // A checkpoint frees the log that was written since the previous one. Under load that
        // exceeds the threshold, hence the factor. Spare segments never raise the peak disk usage,
        // since each of them used to be part of the log.
        let freed = self.policy.log_bytes.max(self.newest_bytes()).saturating_mul(2);
        // The history is trimmed in larger steps.
        let step = self.history.bytes().min(self.policy.history_bytes / history::STEPS);
        log.keep_spares(if self.space.is_ample() { freed.saturating_add(step) } else { 0 });

        let is_needed = self.space.is_low() && !self.will_restore();
        if is_needed && self.worker.summary().installed.len() > 1 {
            self.worker.submit(Job::RemoveOlder { except: Vec::new(), now });
        }
        is_needed || self.history.bytes() > self.room_for_history(log)
    }

    /// The slots from which a replay can reach the end of the log, oldest first, each with the size
    /// of its checkpoint.
    pub(super) fn bases<'a>(
        &self,
        installed: &'a [Checkpoint],
        log: &Log,
    ) -> impl Iterator<Item = (Slot, u64)> + use<'a> {
        let first = log.first_untrimmed_slot().max(self.log_from);
        let checkpoints = installed.iter().map(|found| (found.id.slot, found.bytes));
        let all = std::iter::once((Slot::ZERO, 0)).chain(checkpoints);
        all.filter(move |(slot, _)| slot.next() >= first)
    }

    fn room_for_history(&self, log: &Log) -> u64 {
        // A quota can stop the log although the file system reports free space.
        if log.full() { 0 } else { self.space.room_for_history(log.disk_bytes()) }
    }

    /// Removes the checkpoints that neither a restart nor the history needs (rule K16). Returns the
    /// first slot that the log must keep for the history, if there is one.
    pub(in crate::node::checkpoints) fn retain_history(
        &mut self,
        log: &Log,
        now: Nanos,
    ) -> Option<Slot> {
        if self.policy.history == Nanos(0) {
            return None;
        }
        let installed = self.worker.summary().installed;
        let (older, needed) = installed.split_at(installed.len().saturating_sub(self.policy.kept));
        let base = |(slot, bytes)| Base {
            slot,
            bytes,
            log_bytes: log.bytes_between(slot, Slot(u64::MAX)),
        };
        let oldest_needed = needed.first().map(|it| base((it.id.slot, it.bytes)))?;
        let bases: Vec<Base> = self.bases(older, log).map(base).collect();
        let room = self.room_for_history(log);
        let mut except = self.history.select(&self.policy, &bases, oldest_needed, room);

        let first = except.first().map(|slot| slot.next());
        if older.iter().any(|found| !except.contains(&found.id.slot)) {
            except.extend(needed.iter().map(|found| found.id.slot));
            self.worker.submit(Job::RemoveOlder { except, now });
        }
        first
    }

    /// Keeps the log out of the next checkpoint's disk space (rule K15). Call this after
    /// [`Self::start`].
    pub(crate) fn limit_log(&mut self, log: &mut ReplicaLog) {
        let stage = match self.phase {
            Phase::Idle => Stage::NotDue,
            Phase::AwaitingLog { .. } => Stage::AwaitsLog,
            Phase::AwaitingView | Phase::Writing(_) => Stage::Begun,
        };
        let allowance = self.space.allowance(stage, log.get().disk_bytes());
        log.limit_growth(allowance, stage == Stage::AwaitsLog);

        // Throttling protects log writes, but they are now waiting for this checkpoint.
        if stage == Stage::Begun && allowance == 0 {
            self.worker.hurry();
        }
    }

    /// How much log may pile up while a checkpoint blocks the state machine. A log on disk is
    /// limited by its free space instead (rule K15).
    pub(in crate::node::checkpoints) fn unapplied_bytes_max(&self) -> u64 {
        if self.policy.on_demand { self.policy.usual_log_bytes() } else { u64::MAX }
    }

    /// Maximum size of a volatile log.
    pub(crate) fn volatile_log_bytes_max(&self, now: Nanos) -> u64 {
        let usual = self.policy.usual_log_bytes();
        match self.requested_at {
            Some(at) if now.since(at) < READER_TIMEOUT => {
                // The peer also needs what piled up during a slow view. We had to hold that anyway.
                let state_bytes = self.newest_bytes().max(self.worker.summary().taken_bytes);
                usual.max(state_bytes).saturating_add(self.view_backlog_bytes)
            }
            _ => usual,
        }
    }

    /// Bytes of the log that are kept although no checkpoint needs them. Markers are frequent, and
    /// a peer that has missed more than this must fetch the whole state.
    pub(crate) fn log_tail_bytes(&self) -> u64 {
        match self.storage {
            _ if self.space.is_low() => 0,
            Some(_) => self.policy.usual_log_bytes(),
            None => self.policy.log_tail_bytes,
        }
    }

    /// The slot below which the log can be trimmed. Entries from `needed` on are kept for peers, as
    /// long as there is space.
    pub(in crate::node::checkpoints) fn trim_slot(
        &self,
        log: &Log,
        needed: Option<Slot>,
    ) -> Option<Slot> {
        let below = self.slot_needed_by_checkpoints()?;
        let bytes = log.disk_bytes().saturating_sub(self.history.bytes());
        let has_space = bytes <= self.log_bytes_max(log) && !self.space.is_exhausted();
        Some(needed.filter(|_| has_space).map_or(below, |needed| below.min(needed)))
    }

    /// The first slot after the oldest checkpoint that we keep.
    fn slot_needed_by_checkpoints(&self) -> Option<Slot> {
        let installed = self.worker.summary().installed;
        let oldest = installed.len().saturating_sub(self.policy.kept.max(1));
        Some(installed.get(oldest)?.id.slot.next())
    }

    /// Decides which peers hold the log (rule K5). Returns whether one has stopped holding it.
    pub(in crate::node::checkpoints) fn update_readers(
        &mut self,
        core: &Paxos,
        peers: impl Iterator<Item = NodeId>,
        now: Nanos,
    ) -> bool {
        self.readers.update(peers, |peer| core.peer_row(peer), self.newest_slot(), now)
    }

    /// The first slot that is needed by a peer catching up from a checkpoint.
    pub(in crate::node::checkpoints) fn slot_needed_by_readers(&self) -> Option<Slot> {
        let needed = self.readers.first_needed().map(|(slot, _)| slot);
        // While a backup reads the only snapshot, a peer cannot get a newer one.
        needed.into_iter().chain(self.snapshot_slot().map(Slot::next)).min()
    }

    /// The peer that holds the most log, and how many extra bytes that is, if they exceed the log's
    /// usual size. `log_first` is the first slot that peers can read.
    pub(crate) fn log_holder(&self, log: &Log, log_first: Slot) -> Option<(NodeId, u64)> {
        let (needed, peer) = self.readers.first_needed().filter(|_| !self.policy.on_demand)?;
        let end = self.slot_needed_by_checkpoints()?;
        let bytes = log.bytes_between(needed.max(log_first).min(end), end);
        (bytes > self.policy.usual_log_bytes().max(self.newest_bytes())).then_some((peer, bytes))
    }

    /// Stops keeping the log for peers. Returns whether any of it was kept.
    pub(in crate::node::checkpoints) fn release_readers(&mut self) -> bool {
        self.readers.clear() || self.snapshot_slot().is_some()
    }

    /// Maximum size of a log that is kept for peers.
    fn log_bytes_max(&self, log: &Log) -> u64 {
        let free_bytes = log.shared_medium().free_bytes().unwrap_or(0);
        self.policy.usual_log_bytes().saturating_mul(2).max(self.newest_bytes()).max(free_bytes)
    }

    /// How much may be written while a peer fetches a checkpoint. We allow four times the
    /// checkpoint's size, since the peer has to read those writes next. The result is capped at
    /// half the log's maximum size, to leave space for what the log already holds.
    pub(crate) fn log_bytes_for_peers(&self, log: &Log) -> u64 {
        if self.policy.on_demand {
            return self.policy.usual_log_bytes() / 2;
        }
        let half = self.log_bytes_max(log) / 2;
        // A marker does not show the size of the state.
        if self.storage.is_some() { half } else { half.min(4 * self.newest_bytes()) }
    }
}
