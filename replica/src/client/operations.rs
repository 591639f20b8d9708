//! Operations on the cluster that take one call each, at any member.

use crate::client::handle::Handle;
use crate::client::outcome::Failure;
use crate::client::pending::Pending;
use crate::client::request::Request;
use crate::node::Goal;
use crate::status::CheckpointTaken;
use quorate_consensus::{Configuration, NodeId};
use quorate_pmem_log::BLOCK_BYTES;
use std::io::{self, Write};
use tokio::sync::oneshot;

/// Why a backup is incomplete. What was written cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The replica could not supply its state.
    #[error("no backup from this replica: {0}")]
    Replica(#[from] Failure),
    /// The destination failed.
    #[error("the backup cannot be written: {0}")]
    Write(#[from] io::Error),
}

impl Handle {
    /// Makes replica `node`, which runs as one that joins at `address`, a voter. It catches up as a
    /// learner first. Resolves to the new configuration when that is the only one in force.
    ///
    /// This takes as long as the catch-up. After two request timeouts without progress it fails as
    /// [`Failure::Unknown`] with the leader's reason, and the replica may remain a learner: call it
    /// again, or remove that member. Dropping the future ends it in the same way. While another
    /// change of this replica's callers is in progress, it fails with [`crate::Reason::Busy`].
    #[must_use]
    pub fn add_member(&self, node: u16, address: impl Into<String>) -> Pending<Configuration> {
        self.pursue(Goal { add: Some((NodeId(node), address.into())), remove: None })
    }

    /// As [`Handle::add_member`], and member `old` leaves in the change in which `new` becomes a
    /// voter. With equal IDs, a voter that has lost its disk votes again with the new one.
    #[must_use]
    pub fn replace_member(
        &self,
        old: u16,
        new: u16,
        address: impl Into<String>,
    ) -> Pending<Configuration> {
        self.pursue(Goal { add: Some((NodeId(new), address.into())), remove: Some(NodeId(old)) })
    }

    /// Removes a member, as [`Handle::add_member`] adds one. It can be shut down afterwards.
    #[must_use]
    pub fn remove_member(&self, node: u16) -> Pending<Configuration> {
        self.pursue(Goal { add: None, remove: Some(NodeId(node)) })
    }

    fn pursue(&self, goal: Goal) -> Pending<Configuration> {
        let (reply, receiver) = oneshot::channel();
        self.shared.submit(Request::Members { goal, reply });
        Pending::receiving(receiver)
    }

    /// Writes a backup to `out`, and flushes it, while commands continue. It contains everything
    /// that was acknowledged before the call. To sync a file is up to the caller.
    ///
    /// # Errors
    /// [`BackupError`], also without a leader.
    ///
    /// # Panics
    /// Inside an async runtime, since it blocks: use `spawn_blocking` there.
    pub fn backup(&self, mut out: impl Write) -> Result<CheckpointTaken, BackupError> {
        self.barrier().wait()?;
        let taken = self.checkpoint().wait()?;
        let mut first = 0;
        loop {
            let blocks = self.checkpoint_blocks(taken.slot, first).wait()?;
            if blocks.is_empty() {
                out.flush()?;
                return Ok(taken);
            }
            out.write_all(&blocks)?;
            first += blocks.len().div_ceil(BLOCK_BYTES) as u64;
        }
    }
}
