//! Trims the log by removing entries that are not needed for a restart, a lagging peer or a
//! point-in-time restore.
//!
//! # Why a volatile log is trimmed without a checkpoint
//!
//! With the `memory` backend, periodic checkpoints would keep three more copies of the state in
//! memory, and the log would grow without bound while one is being written. We therefore trim a
//! volatile log up to the applied slot (rule K8), one segment at a time, so that each segment is
//! reused immediately. A checkpoint is only taken when a peer or a backup asks for one, and the
//! previous checkpoint is removed first unless it is still being read.
//!
//! This is safe because checkpoints are only needed for restarts and for lagging peers. A restart
//! never reads a volatile log. For a peer, we can produce a checkpoint at any time, because the
//! state includes all trimmed slots and those slots are chosen. If the log no longer goes back to
//! an existing checkpoint, the replica takes a new one instead of offering the old one.
//!
//! We keep the log for peers that are in contact, up to `keep` × `log_bytes` plus `log_tail_bytes`.
//! While a peer is fetching a checkpoint, the limit is the state's size if that is larger. State,
//! checkpoint and log together therefore stay within three times the state's size plus the
//! configured log size, plus any commands that piled up while the state machine took its view.
//!
//! This has two costs. A replica whose state machine has panicked can't produce a checkpoint, so it
//! can only serve peers from its log. And the leader throttles writes during a transfer, so that
//! they fit within the limit (see `throttle.rs`).

use crate::checkpoint::READER_TIMEOUT;
use crate::node::parts::{Parts, Running};
use quorate_consensus::Slot;

impl Running<'_> {
    /// Records in the log which entries checkpoints have replaced (rule K4).
    pub(crate) fn record_log_start(&mut self) {
        if let Err(error) = self.parts.log.supersede_below(self.parts.checkpoints.log_from()) {
            self.fail_log(&error);
        }
    }

    /// Frees the disk space that the next checkpoint may need (rule K15), and the log that a peer
    /// no longer holds (rule K5).
    pub(crate) fn preserve_space(&mut self) {
        let Parts { checkpoints, env, links, log, .. } = self.parts;
        let is_released = checkpoints.update_readers(self.core, links.peers(), env.now());
        if checkpoints.free_space(log.get(), env.now()) || is_released {
            self.trim_log();
        }
    }

    /// Removes the part of the log that is kept for peers, because the log is out of space.
    pub(crate) fn trim_for_space(&mut self) {
        if self.parts.checkpoints.release_readers() {
            self.trim_keeping_from(None);
        }
    }

    /// Removes the part of the log that no checkpoint needs. Within limits, it keeps what a peer
    /// that is fetching a checkpoint will need.
    pub(crate) fn trim_log(&mut self) {
        let Parts { checkpoints, env, links, .. } = self.parts;
        checkpoints.update_readers(self.core, links.peers(), env.now());
        let needed = checkpoints.slot_needed_by_readers();
        self.trim_keeping_from(needed);
    }

    fn trim_keeping_from(&mut self, needed: Option<Slot>) {
        let Parts { checkpoints, env, log, .. } = &mut *self.parts;
        let Some(mut below) = checkpoints.trim_slot(log.get(), needed) else { return };
        let tail_bytes = checkpoints.log_tail_bytes();
        if let Some(first) = checkpoints.retain_history(log.get(), env.now()) {
            // Hide the history from peers. Otherwise a new member would replay gigabytes of it when
            // a small checkpoint would do.
            self.core.on_log_trimmed(log.get().first_slot_if_trimmed(below, tail_bytes));
            below = below.min(first);
        }
        if !checkpoints.is_log_volatile() {
            self.trim_below(below, tail_bytes);
        }
        self.report_log_start();
    }

    /// Removes the applied part of a volatile log, except for what lagging peers need, within a
    /// limit (rule K8).
    pub(crate) fn trim_volatile_log(&mut self) {
        if !self.parts.checkpoints.is_log_volatile() || !self.parts.checkpoints.are_supported() {
            // Without a checkpoint on demand, a peer could never replace the trimmed entries.
            return;
        }

        let applied = self.core.applied_slot();
        let rows = self.parts.links.peers().filter_map(|peer| self.core.peer_row(peer));
        let in_contact = rows.filter(|(_, age)| *age < READER_TIMEOUT);
        let everywhere = in_contact.map(|(row, _)| row.commit_slot).fold(applied, Slot::min);

        let bytes_before = self.parts.log.get().disk_bytes();
        self.trim_below(everywhere.next(), self.parts.checkpoints.log_tail_bytes());
        self.trim_below(
            applied.next(),
            self.parts.checkpoints.volatile_log_bytes_max(self.parts.env.now()),
        );
        if self.parts.log.get().disk_bytes() < bytes_before {
            self.report_log_start();
        }
    }

    fn trim_below(&mut self, below: Slot, tail_bytes: u64) {
        if let Err(error) = self.parts.log.trim(below, tail_bytes, &self.parts.env) {
            self.fail_log(&error);
        }
    }

    /// Reports the first usable slot of the log to the core.
    fn report_log_start(&mut self) {
        let first = self.parts.log.get().first_slot_through(self.core.commit_slot());
        self.core.on_log_trimmed(first.max(self.parts.checkpoints.log_from()));
    }
}
