//! Decides how much of the log a restart reads.
//!
//! Most of a log is history for a point-in-time restore (rule K16), and reading it could take
//! minutes. A restart only reads what the log would hold without that history.

use crate::checkpoint::read_head;
use crate::node::parts::{Parts, Running};
use crate::options::NodeOptions;
use crate::state::state_machine::AnyStateMachine;
use quorate_consensus::{Nanos, Slot};
use quorate_pmem_log::{CheckpointStore, Medium, Needed};
use std::sync::Arc;

/// The part of the log on `medium` that a replica needs in order to start.
pub fn needed_log(
    medium: &Arc<dyn Medium>,
    options: &NodeOptions,
    machine: &mut dyn AnyStateMachine,
) -> Needed {
    let policy = options.checkpoint_policy(medium.durability());
    if policy.history == Nanos(0) || machine.as_durable().is_some() {
        return Needed::ALL;
    }
    // The replica reports this error when it opens the checkpoints itself.
    let Ok(store) = CheckpointStore::open_read_only(Arc::clone(medium)) else { return Needed::ALL };

    let read = |found| read_head(&mut store.reader(found).ok()?).ok();
    let kept = store.installed().iter().rev().filter_map(read).take(policy.kept.max(1));
    let first = kept.last().map_or(Slot::ZERO, |oldest| oldest.id.slot.next());
    let first = options.retain_log_from.map_or(first, |retained| first.min(retained));
    Needed { first, tail_bytes: policy.log_tail_bytes }
}

impl Running<'_> {
    /// Reads the history after all if the replay starts within it, after `restored`. That blocks,
    /// but it only happens if every checkpoint that a restart needs has turned out to be unusable.
    pub(crate) fn extend_log_for_replay(&mut self, restored: Slot) {
        let Parts { log, checkpoints, .. } = self.parts;
        if !log.get().is_skipped(restored.next()) {
            return;
        }
        tracing::warn!(%restored, "reading the log's history in place of the newer checkpoints");
        if let Err(error) = log.index_history() {
            return tracing::error!(%error, "cannot read the log's history; check the disk");
        }
        let first = log.get().first_slot_through(self.core.commit_slot());
        self.core.on_log_extended(first.max(checkpoints.log_from()));
    }
}
