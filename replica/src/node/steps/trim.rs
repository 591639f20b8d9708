//! Log trimming: removes the entries that neither a restart nor a lagging peer needs.
//!
//! # Why a volatile log is trimmed without a checkpoint
//!
//! With the medium `memory`, periodic checkpoints would be three further copies of the state, and
//! the log would grow without a limit while one is written. A volatile log is therefore trimmed
//! behind the applied slot (rule K8), one segment at a time, so that each segment is reused at
//! once. A checkpoint is taken only when a peer or a backup requests one. The previous one is
//! removed first, unless it is still being read.
//!
//! This is safe because a checkpoint serves only a restart or a lagging peer. No restart reads a
//! volatile log. For a peer, the state contains all trimmed slots, which are chosen, and yields a
//! checkpoint at any time. A replica does not offer a checkpoint that its log no longer reaches,
//! but takes a new one.
//!
//! The log is kept for peers that are in contact, up to `keep` × `log_bytes` and the tail. While a
//! peer fetches a checkpoint, the limit is the size of the state if that is more. State, checkpoint
//! and log therefore stay within three times the state plus the configured log.
//!
//! This has two costs. A replica whose state machine has panicked can give a peer only its log. And
//! the leader slows its writes during a transfer, so that they fit that limit (`throttle.rs`).

use crate::checkpoint::{Job, READER_TIMEOUT};
use crate::node::checkpoints::Checkpoints;
use crate::node::parts::Running;
use crate::node::space::Stage;
use quorate_consensus::Slot;
use quorate_pmem_log::{Checkpoint, LogError};
use std::sync::atomic::Ordering;

impl Running<'_> {
    /// Records in the log below which slot checkpoints have replaced it (rule K4). The certificate
    /// of the checkpoint states this too, but may be lost with it.
    pub(crate) fn record_log_start(&mut self) {
        let first = self.parts.checkpoints.log_from;
        if first <= self.parts.log.recovered.valid_from || self.parts.log.has_failed() {
            return;
        }
        match self.parts.log.log.supersede_below(first) {
            Ok(()) => self.parts.log.recovered.valid_from = first,
            // A later turn tries again.
            Err(LogError::Full { .. }) => {}
            Err(error) => self.fail_log(&error),
        }
    }

    /// A checkpoint is valid and durable, taken here or fetched.
    pub(crate) fn on_installed(&mut self, checkpoint: Checkpoint) {
        let checkpoints = &mut self.parts.checkpoints;
        checkpoints.error.clear();
        checkpoints.space.on_checkpoint_ended(true);
        checkpoints.log_from = checkpoints.log_from.max(checkpoint.log_from);
        if checkpoint.id.slot >= checkpoints.newest_slot() {
            checkpoints.newest = Some(checkpoint);
        }
        self.record_log_start();
        self.trim_log();
    }

    /// Measures the disk, and frees what the next checkpoint may need (rule K15).
    pub(crate) fn preserve_space(&mut self) {
        let now = self.parts.env.now();
        let checkpoints = &mut self.parts.checkpoints;
        // The files of a checkpoint in progress are a part of the reserve, and must not count
        // twice.
        if !checkpoints.is_taking() && !checkpoints.policy.on_demand {
            let newest_bytes = checkpoints.newest_bytes();
            let newest = checkpoints.newest_slot();
            checkpoints.space.measure(now, &self.parts.log.log, newest, newest_bytes);
        }

        if !checkpoints.space.is_low() || checkpoints.will_restore() {
            return;
        }
        if self.parts.checkpoints.steps.summary().installed.len() > 1 {
            self.parts.checkpoints.steps.submit(Job::RemoveOlder { now });
        }
        self.trim_log();
    }

    /// Keeps the log from taking the room of the next checkpoint (rule K15). This must follow the
    /// decision whether one is due.
    pub(crate) fn limit_log(&mut self) {
        let checkpoints = &mut self.parts.checkpoints;
        let stage = match &checkpoints.taking {
            Some(taking) if taking.waiting.is_some() => Stage::AwaitsLog,
            None if !checkpoints.needs_view => Stage::NotDue,
            _ => Stage::Begun,
        };
        let allowance = checkpoints.space.allowance(stage, self.parts.log.log.disk_bytes());
        self.parts.log.allowance = usize::try_from(allowance).unwrap_or(usize::MAX);
        self.parts.log.is_awaited = stage == Stage::AwaitsLog;

        // The limit on its bandwidth protects the writes of the log, which now wait for it.
        if stage == Stage::Begun && allowance == 0 {
            checkpoints.steps.hurry();
        }
    }

    /// The log has no space: removes the part that is kept for peers.
    pub(crate) fn trim_for_space(&mut self) {
        if !self.parts.checkpoints.readers.is_empty()
            || self.parts.checkpoints.snapshot_slot().is_some()
        {
            self.parts.checkpoints.readers.clear();
            self.trim_keeping_from(None);
        }
    }

    /// Removes the part of the log that neither a checkpoint needs nor, within limits, a peer that
    /// is fetching one.
    pub(crate) fn trim_log(&mut self) {
        let needed =
            self.parts.checkpoints.slot_needed_by_readers(self.core, self.parts.links.peers());
        self.trim_keeping_from(needed);
    }

    fn trim_keeping_from(&mut self, needed: Option<Slot>) {
        let Some(mut below) = self.parts.checkpoints.trim_slot() else { return };
        if self.parts.checkpoints.policy.on_demand {
            return self.report_log_start();
        }

        let log = &self.parts.log.log;
        let log_bytes_max = self.parts.checkpoints.log_bytes_max(log);
        if let Some(needed) = needed
            && log.disk_bytes() <= log_bytes_max
            && !self.parts.checkpoints.space.is_exhausted()
        {
            below = below.min(needed);
        }

        self.trim_below(below, self.parts.checkpoints.log_tail_bytes());
        self.report_log_start();
    }

    /// Removes the applied part of a volatile log, except for what lagging peers need, within a
    /// limit (rule K8).
    pub(crate) fn trim_volatile_log(&mut self) {
        let Checkpoints { policy, supported, .. } = self.parts.checkpoints;
        if !policy.on_demand || !supported {
            // Without a checkpoint on demand, a peer could never replace the trimmed entries.
            return;
        }

        let applied = self.core.applied_slot();
        let rows = self.parts.links.peers().filter_map(|peer| self.core.peer_row(peer));
        let in_contact = rows.filter(|(_, age)| *age < READER_TIMEOUT);
        let everywhere = in_contact.map(|(row, _)| row.commit_slot).fold(applied, Slot::min);

        let bytes_before = self.parts.log.log.disk_bytes();
        self.trim_below(everywhere.next(), policy.log_tail_bytes);
        self.trim_below(
            applied.next(),
            self.parts.checkpoints.volatile_log_bytes_max(self.parts.env.now()),
        );
        if self.parts.log.log.disk_bytes() < bytes_before {
            self.report_log_start();
        }
    }

    /// Keeps `tail_bytes`, and within its limit the part that the application retains.
    fn trim_below(&mut self, below: Slot, tail_bytes: u64) {
        let retained = Slot(self.parts.env.shared.retained_from.load(Ordering::Relaxed));
        if retained < below {
            self.remove_below(below, tail_bytes.max(self.parts.env.options.retained_log_bytes_max));
        }
        self.remove_below(below.min(retained), tail_bytes);
    }

    fn remove_below(&mut self, below: Slot, tail_bytes: u64) {
        if !self.parts.log.has_failed()
            && let Err(error) = self.parts.log.log.trim_keeping(below, tail_bytes)
        {
            self.fail_log(&error);
        }
    }

    /// Reports the first usable slot of the log to the core.
    fn report_log_start(&mut self) {
        let first = self.parts.log.log.first_slot_through(self.core.commit_slot());
        self.core.on_log_trimmed(first.max(self.parts.checkpoints.log_from));
    }
}
