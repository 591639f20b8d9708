//! Selects the next work for the state machine: committed values, from memory or from the log, and
//! reads whose slot has been applied.

use super::application::Application;
use super::divergence::{Agreement, Divergence};
use super::environment::Environment;
use super::error::NodeError;
use super::log::ReplicaLog;
use super::parts::Executor;
use super::reads::Read;
use crate::state::replicated_state::is_supported;
use quorate_consensus::buggify::Point;
use quorate_consensus::{Entry, Paxos, Settings, Slot, Value};
use std::sync::atomic::Ordering;

/// Payload bytes applied per turn. This many small commands take about 10 ms.
const APPLY_BYTES_PER_TURN: usize = 1 << 20;
/// Commands applied per turn. A command may take 10 µs and more while a checkpoint shares the
/// state.
const APPLY_COMMANDS_PER_TURN: u64 = 1024;
/// Minimum number of bytes that a value counts for.
const VALUE_BYTES_MIN: usize = 64;
/// Payload bytes per read of the log, if committed entries are not in memory.
const REPLAY_BYTES: usize = 4 << 20;

impl Application {
    /// Allows this turn to apply values. `commands_applied` is the counter so far.
    pub(super) fn renew_budget(&mut self, commands_applied: u64) {
        self.bytes_left = APPLY_BYTES_PER_TURN;
        self.commands_end = commands_applied + APPLY_COMMANDS_PER_TURN;
    }

    /// Whether too many committed values wait for a task that takes long, or for a rebuild. This
    /// replica then neither proposes nor receives further ones, so that its memory is bounded.
    pub(super) fn is_backlogged(
        &self,
        core: &Paxos,
        env: &Environment,
        divergence: &Divergence,
    ) -> bool {
        let Settings { cache_bytes_max, window_bytes_max, .. } = env.options.consensus;
        let is_waiting = !self.is_idle() || divergence.agreement == Agreement::Rebuilding;
        is_waiting && core.window_bytes() > cache_bytes_max + 2 * window_bytes_max
    }

    /// Passes the application's tag and its decision about leadership to the core.
    pub(super) fn report_to(
        &mut self,
        core: &mut Paxos,
        env: &Environment,
        divergence: &Divergence,
        log: &ReplicaLog,
    ) {
        self.check_eligibility(env, divergence);
        core.set_executing(!self.is_idle());
        core.set_app_tag(env.shared.app_tag.load(Ordering::Relaxed));
        // A full log has its own reason to give up the leadership.
        if !log.is_full() {
            core.set_leader_eligible(self.leader_eligible);
        }
    }

    pub(super) fn check_eligibility(&mut self, env: &Environment, divergence: &Divergence) {
        self.leader_eligible =
            env.options.leader_eligible.get() && !self.has_failed() && divergence.is_trusted();
    }
}

impl Executor<'_> {
    /// The next committed value to apply, if this turn may still apply one.
    pub(super) fn next_committed(&mut self) -> Option<(Slot, Value)> {
        let application = &mut self.application;
        let budget_is_spent = application.bytes_left == 0
            || self.metrics.counters.commands_applied >= application.commands_end;
        if application.outdated
            || self.divergence.agreement == Agreement::Rebuilding
            || budget_is_spent
        {
            return None;
        }

        let next = self.core.next_to_apply();
        let (slot, value) = match next.map(|(slot, value)| (slot, value.clone())) {
            Some(next) => next,
            // After a restart, committed entries are in the log and not in memory.
            None => self.next_in_log()?,
        };
        if !is_supported(&value, self.env.options.consensus.protocol) {
            self.stop_applying(slot);
            return None;
        }

        let short = self.env.buggify(Point::ShortApply);
        let bytes = if short { usize::MAX } else { value.bytes.len().max(VALUE_BYTES_MIN) };
        self.application.bytes_left = self.application.bytes_left.saturating_sub(bytes);
        while let Some(proposed_at) = self.outbox.take_proposed(slot) {
            let micros = self.env.now().since(proposed_at).0 / 1_000;
            self.metrics.histograms.commit.record(micros);
        }
        Some((slot, value))
    }

    /// The next committed value, from the log.
    fn next_in_log(&mut self) -> Option<(Slot, Value)> {
        let next = self.core.applied_slot().next();
        let commit = self.core.commit_slot();
        if next > commit {
            return None;
        }
        if self.application.replay.front().is_none_or(|entry| entry.slot != next) {
            self.read_committed(next, commit);
        }

        let Entry { slot, value, .. } = self.application.replay.pop_front()?;
        if value.is_digest_only() && !self.env.role.is_witness() {
            self.log.leave_quorum(
                &NodeError::Role { witness: false }.to_string(),
                self.clients,
                self.core,
            );
            return None;
        }
        Some((slot, value))
    }

    /// Reads committed entries from slot `first` of the log, if it has them.
    fn read_committed(&mut self, first: Slot, commit: Slot) {
        self.application.replay.clear();
        if first < self.checkpoints.log_from || self.log.has_failed() {
            // A fetched checkpoint replaced this part of the log; the next one is on its way.
            return;
        }

        let mut entries = Vec::new();
        let short = self.env.buggify(Point::ShortReplay);
        let bytes_max = if short { 1 } else { REPLAY_BYTES };
        if let Err(error) = self.log.log.read(first, bytes_max, &mut entries) {
            tracing::error!(slot = %first, %error, "a committed entry is unreadable");
            return self.log.fail(&error, self.clients, self.core);
        }
        // If the first entry was trimmed, this replica needs the checkpoint of a peer.
        if entries.first().is_some_and(|entry| entry.slot == first) {
            let committed = entries.into_iter().take_while(|entry| entry.slot <= commit);
            self.application.replay.extend(committed);
        }
    }

    /// The configuration in `slot` activates a protocol version that this replica does not support.
    fn stop_applying(&mut self, slot: Slot) {
        self.application.outdated = true;
        self.log.leave_quorum(&format!(
            "slot {slot} activates a protocol version that this replica does not support: start a \
             newer program"
        ), self.clients, self.core);
    }

    /// All values up to `slot` are applied.
    pub(super) fn note_applied(&mut self, slot: Slot) {
        self.env.shared.applied.store(slot.0, Ordering::Release);
        self.env.shared.lease_reads.on_applied(slot, self.application.summary.time_ms);
        self.core.on_applied(slot);
    }

    /// A witness has no state machine: skips committed values. Returns whether there were any.
    pub(super) fn skip_committed(&mut self) -> bool {
        let mut busy = false;
        let is_due = self.env.role.is_witness() && !self.checkpoints.is_restoring();
        while is_due && let Some((slot, _)) = self.next_committed() {
            self.note_applied(slot);
            busy = true;
        }
        busy
    }

    /// Moves the reads whose slot is applied to `ready`.
    pub(super) fn take_ready_reads(&mut self, ready: &mut Vec<Read>) {
        let applied = self.core.applied_slot();
        while let Some(read) = self.clients.reads.pop_bounded(applied) {
            self.metrics.counters.stale_reads += u64::from(read.count);
            ready.push(read);
        }

        while let Some(confirmed) = self.core.poll_read() {
            self.clients.reads.confirm(confirmed);
        }
        while let Some(read) = self.clients.reads.pop_linearizable(applied) {
            self.metrics.counters.reads += u64::from(read.count);
            ready.push(read);
        }
    }
}
