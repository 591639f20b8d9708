//! Tracks the checkpoints that are sent to peers and backups, or received from a peer.

use super::Checkpoints;
use crate::checkpoint::Job;
use crate::client::deadlines::TimedReply;
use crate::node::checkpoints::receivers::Stage;
use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_pmem_log::{Checkpoint, CheckpointError, CheckpointId, Lsn};

/// How long the status reports a failed snapshot. A peer that still needs one asks again sooner.
const SNAPSHOT_ERROR_TIME: Nanos = Nanos::from_millis(60_000);

impl Checkpoints {
    /// The oldest slot at which a checkpoint is still useful to a peer. The log, which starts at
    /// `log_first`, may have been trimmed past a checkpoint that was taken on demand.
    pub(in crate::node::checkpoints) fn oldest_useful_slot(&self, log_first: Slot) -> Slot {
        if self.policy.on_demand || self.storage.is_some() {
            log_first.previous()
        } else {
            Slot::ZERO
        }
    }

    /// Whether the worker can send a peer the checkpoint `id`, or else one of `at_least` or later.
    pub(in crate::node::checkpoints) fn can_send(&self, id: CheckpointId, at_least: Slot) -> bool {
        if self.storage.is_some() {
            return self.snapshot_slot().is_some_and(|slot| slot == id.slot || slot >= at_least);
        }
        let qualifies =
            |own: CheckpointId| own == id || own.cluster == id.cluster && own.slot >= at_least;
        self.worker.summary().installed.iter().any(|found| qualifies(found.id))
    }

    pub(in crate::node::checkpoints) fn is_waiting(&self, peer: NodeId) -> bool {
        self.receivers.is_waiting(peer)
    }

    pub(in crate::node::checkpoints) fn end_wait(&mut self, peer: NodeId, now: Nanos) {
        if self.is_waiting(peer) {
            self.receivers.update(peer, Stage::Reading { sent: 0, blocks: 0 }, now);
        }
    }

    /// `peer` has chosen this replica as its source, and no checkpoint is new enough.
    pub(in crate::node::checkpoints) fn on_nothing_to_send(&mut self, peer: NodeId, now: Nanos) {
        self.requested_at = Some(now);
        self.receivers.update(peer, Stage::Waiting, now);
        match &mut self.storage {
            Some(storage) => storage.on_request_in_vain(now, peer),
            None => self.is_wanted = true,
        }
    }

    /// How much of the snapshot for waiting peers is written, or `None` if none can be taken now.
    pub(in crate::node::checkpoints) fn prepared_bytes(&self, now: Nanos) -> Option<u64> {
        if self.will_restore() || self.fetch.is_active() {
            return None;
        }
        match &self.storage {
            Some(storage) => storage.can_prepare(now).then(|| storage.prepared_bytes()),
            None if self.is_taking() => Some(self.worker.summary().taken_bytes),
            None => (now >= self.retry_at).then_some(0),
        }
    }

    /// Forgets the peers that have stopped asking, so that no snapshot is taken for them later.
    pub(in crate::node::checkpoints) fn expire_receivers(&mut self, now: Nanos) {
        self.receivers.expire(now);
        self.snapshot_error.take_if(|(at, _)| now.since(*at) >= SNAPSHOT_ERROR_TIME);
        if !self.receivers.is_any_waiting() {
            self.is_wanted = false;
            if let Some(storage) = &mut self.storage {
                storage.on_no_peer_waiting();
            }
        }
    }

    /// Lifts the bandwidth limit while a snapshot is on its way and nothing is being written.
    pub(in crate::node::checkpoints) fn use_lull(&mut self, appended: Lsn, now: Nanos) {
        let has_transfer = self.fetch.is_active() || !self.receivers.is_empty();
        if let Some(is_unthrottled) = self.lull.update(has_transfer, appended, now) {
            self.worker.set_unthrottled(is_unthrottled);
        }
    }

    /// `peer` was sent the first `sent` of the `blocks` blocks of the checkpoint at `slot`.
    pub(in crate::node::checkpoints) fn on_blocks_sent(
        &mut self,
        peer: NodeId,
        slot: Slot,
        sent: u64,
        blocks: u64,
        now: Nanos,
    ) {
        self.requested_at = Some(now);
        self.receivers.update(peer, Stage::Reading { sent, blocks }, now);
        if let Some(storage) = &mut self.storage {
            storage.on_read(now, peer, slot, sent);
        }
        self.readers.on_read(peer, slot, sent, now);
    }

    /// Reads the checkpoint at `slot` for a backup, starting at block `first`.
    pub(crate) fn export(&mut self, slot: Slot, first: u64, reply: TimedReply, now: Nanos) {
        if let Some(storage) = &mut self.storage {
            storage.on_export(now, slot, first);
        }
        self.worker.submit(Job::Export { slot, first, reply, now });
    }

    /// The worker has written fetched blocks up to block `next`. The result has the checkpoint if
    /// it is now complete.
    pub(in crate::node::checkpoints) fn on_written(
        &mut self,
        id: CheckpointId,
        next: u64,
        result: &Result<Option<Checkpoint>, CheckpointError>,
        now: Nanos,
    ) {
        self.fetch.on_written(id, next, result.is_ok(), now);
        match result {
            Ok(None) => {}
            Ok(Some(checkpoint)) => {
                tracing::info!(slot = %id.slot, bytes = checkpoint.bytes, "checkpoint received");
                self.fetch.end();
                self.totals.received += 1;
                self.has_copy = self.storage.is_some();
                self.install(*checkpoint);
            }
            // The next source gets a request for the same block.
            Err(error @ CheckpointError::Corrupt { .. }) => {
                tracing::warn!(%error, "received a corrupt checkpoint block; requesting it again");
            }
            // The same source gets a request for the first block.
            Err(error @ CheckpointError::OtherImage { .. }) => {
                tracing::info!(%error, "restarting the checkpoint transfer from the beginning");
                self.fetch.start_again();
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot write the checkpoint fetched from a peer; retrying later. Check the \
                     disk"
                );
                self.fetch.fail(error.to_string(), now);
            }
        }
    }
}
