//! Checkpoints in transfer: a replica that no peer's log can catch up fetches a checkpoint block by
//! block, from any peer that has it. The transfer continues after a crash of either end.

use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_pmem_log::CheckpointId;

/// Delay after a checkpoint, own or fetched, could not be written.
pub(super) const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(super) source: NodeId,
    /// `None` before the first reply.
    pub(super) progress: Option<Progress>,
    /// When the current request times out.
    pub(super) timeout_at: Nanos,
    /// The worker is writing blocks.
    pub(super) writing: bool,
}

/// How much of a checkpoint has arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) id: CheckpointId,
    /// The first block that is missing.
    pub(super) next: u64,
    pub(super) blocks: u64,
}

impl Transfer {
    /// Slot, next block, and number of blocks.
    pub(super) fn progress(&self) -> Option<(Slot, u64, u64)> {
        self.progress.map(|Progress { id, next, blocks }| (id.slot, next, blocks))
    }
}
