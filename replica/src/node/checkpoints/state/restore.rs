//! Tracks a restore from its start to its end, and retries one of a peer's snapshot.

use super::Checkpoints;
use crate::checkpoint::Job;
use crate::node::application::Application;
use crate::node::checkpoints::RETRY_DELAY;
use quorate_consensus::{Nanos, Slot};

/// A restore counts as progress until it has read nothing for this long. A state machine that hangs
/// in `restore` would otherwise slow the cluster, and hold its logs, forever.
const STALL_TIME: Nanos = Nanos::from_millis(30_000);
/// The pause before a retry doubles from this to [`RETRY_DELAY`].
const PAUSE_MIN: Nanos = Nanos::from_millis(1_000);

/// A restore can overlap with the writing of an older checkpoint.
#[derive(Default)]
pub(super) struct Restore {
    phase: Phase,
    at_least: Slot,
    /// `Some` if the checkpoint has just come from a peer.
    fetched: Option<Fetched>,
    /// How long the last successful restore of a peer's snapshot took.
    last_duration: Nanos,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Idle,
    /// A task still has the state machine.
    AwaitingMachine,
    /// The worker has the state machine, so no command or query runs.
    Running,
    /// The state machine has failed to restore a peer's snapshot. It gets no tasks, because its
    /// contents are unknown.
    AwaitingRetry { at: Nanos },
    /// An in-memory state machine could not be restored, and there is nothing left to try.
    Failed,
}

/// The attempts to restore a peer's snapshot.
struct Fetched {
    /// When the latest attempt began.
    began_at: Nanos,
    /// The most bytes that an attempt has read, and when that last grew. Retries that fail at the
    /// same place are therefore no progress.
    read_bytes: u64,
    progressed_at: Nanos,
    /// The pause after the last failure, or 0 if there was none.
    pause: Nanos,
}

impl Checkpoints {
    pub(crate) fn is_restoring(&self) -> bool {
        !matches!(self.restore.phase, Phase::Idle | Phase::AwaitingMachine)
    }

    pub(crate) fn has_restore_failed(&self) -> bool {
        self.restore.phase == Phase::Failed
    }

    /// Whether a restore is running or waiting to start.
    pub(in crate::node::checkpoints) fn will_restore(&self) -> bool {
        self.restore.phase != Phase::Idle
    }

    /// Whether the replica is catching up by restoring a peer's snapshot (rule K10).
    pub(crate) fn is_restore_progressing(&self, now: Nanos) -> bool {
        // A state machine may work for a long time without reading. If it then succeeds, its peers
        // must wait long enough the next time, or it would fetch one snapshot after another.
        let Restore { fetched, last_duration, .. } = &self.restore;
        let patience = STALL_TIME.max(*last_duration + *last_duration);
        fetched.as_ref().is_some_and(|it| now.since(it.progressed_at) < patience)
    }

    /// Moves the state machine to the worker, which restores the newest valid checkpoint at or
    /// above `at_least`. If a task is running, this happens when it finishes.
    pub(crate) fn restore(&mut self, application: &mut Application, at_least: Slot) {
        self.restore.at_least = at_least;
        let Some(machine) = application.take_for_restore() else {
            self.restore.phase = Phase::AwaitingMachine;
            return;
        };
        self.restore.phase = Phase::Running;
        self.cancel_view();
        let is_fetched = self.restore.fetched.is_some();
        self.worker.submit(Job::Restore { machine, at_least, is_fetched });
    }

    /// Restores the snapshot at `slot`, which has just arrived from a peer.
    pub(in crate::node::checkpoints) fn restore_fetched(
        &mut self,
        application: &mut Application,
        slot: Slot,
        now: Nanos,
    ) {
        self.restore.fetched =
            Some(Fetched { began_at: now, read_bytes: 0, progressed_at: now, pause: Nanos(0) });
        self.restore(application, slot);
    }

    #[inline]
    pub(crate) fn on_task_finished(&mut self, application: &mut Application) {
        if self.restore.phase == Phase::AwaitingMachine {
            self.restore(application, self.restore.at_least);
        }
    }

    /// Notices progress, and starts a retry that is due. This is one of the periodic checks.
    pub(crate) fn check_restore(&mut self, application: &mut Application, now: Nanos) {
        let Some(fetched) = &mut self.restore.fetched else { return };
        if matches!(self.restore.phase, Phase::AwaitingRetry { at } if now >= at) {
            fetched.began_at = now;
            self.restore(application, self.restore.at_least);
        }
        self.on_restore_read(self.worker.restored_bytes(), now);
    }

    /// The running attempt has read `bytes` so far.
    pub(in crate::node::checkpoints) fn on_restore_read(&mut self, bytes: u64, now: Nanos) {
        if let Some(fetched) = self.restore.fetched.as_mut().filter(|it| bytes > it.read_bytes) {
            fetched.read_bytes = bytes;
            fetched.progressed_at = now;
        }
    }

    /// Schedules another attempt after a failure, if the checkpoint is a peer's. Returns whether it
    /// is. The replica's own checkpoints have all been tried by then.
    pub(in crate::node::checkpoints) fn retry_restore(&mut self, now: Nanos) -> bool {
        let Some(fetched) = &mut self.restore.fetched else { return false };
        fetched.pause = (fetched.pause + fetched.pause).clamp(PAUSE_MIN, RETRY_DELAY);
        self.restore.phase = Phase::AwaitingRetry { at: now + fetched.pause };
        true
    }

    pub(in crate::node::checkpoints) fn on_restore_failed(&mut self) {
        self.restore.phase = Phase::Failed;
        self.restore.fetched = None;
    }

    /// Ends the restore. `slot` is the restored checkpoint's slot, if there was one.
    pub(in crate::node::checkpoints) fn end_restore(&mut self, slot: Option<Slot>, now: Nanos) {
        self.restore.phase = Phase::Idle;
        if let Some(fetched) = self.restore.fetched.take().filter(|_| slot.is_some()) {
            self.restore.last_duration = now.since(fetched.began_at);
        }
        if let Some((storage, slot)) = self.storage.as_mut().zip(slot) {
            storage.on_restored(slot);
        }
    }
}
