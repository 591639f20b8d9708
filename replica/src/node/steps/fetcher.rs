//! [`Fetcher`] fetches the checkpoint of a peer, and serves those of this replica.

use super::trimmer::Trimmer;
use crate::checkpoint::Job;
use crate::client::request::Notification;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::clients::Clients;
use crate::node::divergence::{Agreement, Divergence};
use crate::node::environment::Environment;
use crate::node::log::ReplicaLog;
use crate::node::transfer::{Progress, RETRY_DELAY, Transfer};
use bytes::Bytes;
use quorate_consensus::{Ballot, BootstrapRecord, Message, Nanos, NodeId, Paxos, Slot};
use quorate_pmem_log::{BLOCK_BYTES, Checkpoint, CheckpointError, CheckpointId};
use std::ops::Range;

/// Fetches the checkpoint of a peer, and serves those of this replica.
pub(crate) struct Fetcher<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) record: &'a BootstrapRecord,
    pub(crate) core: &'a mut Paxos,
    pub(crate) links: &'a mut Links,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) application: &'a mut Application,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) divergence: &'a mut Divergence,
    pub(crate) clients: &'a mut Clients,
}

impl Fetcher<'_> {
    pub(crate) fn trimmer(&mut self) -> Trimmer<'_> {
        Trimmer {
            env: self.env,
            core: self.core,
            links: self.links,
            log: self.log,
            checkpoints: self.checkpoints,
            clients: self.clients,
        }
    }
}

/// Maximum size of a reply, whatever the peer requests.
const REPLY_BYTES_MAX: usize = 64 * BLOCK_BYTES;

/// Delay before the next source, if one has no usable checkpoint.
const NEXT_SOURCE_DELAY: Nanos = Nanos::from_millis(50);

impl Fetcher<'_> {
    /// The minimum slot of the checkpoint that this replica needs from a peer, if it needs one.
    fn snapshot_needed(&self) -> Option<Slot> {
        let at_least = if self.divergence.agreement == Agreement::Rebuilding {
            // A task that still runs moves the applied slot.
            let is_ready = self.application.is_idle() && !self.core.is_leader();
            is_ready.then(|| self.core.applied_slot())?
        } else if self.core.commit_slot() < self.checkpoints.stored_slot() {
            // Rule K14: the position comes first.
            return None;
        } else {
            self.core.snapshot_needed()?
        };
        // Rule K13: a restart installs files only if they are newer than position and markers.
        let Some(storage) = &self.checkpoints.storage else { return Some(at_least) };
        Some(at_least.max(storage.committed).max(self.checkpoints.newest_slot()))
    }

    /// Promises the ballot in a reply of `from`. Returns whether that promise is durable, so that
    /// the blocks of the reply may be written (rule L7). If not, they are requested again.
    pub(crate) fn promise_for_snapshot(&mut self, from: NodeId, ballot: Ballot) -> bool {
        let now = self.env.now();
        let Some(transfer) = &mut self.checkpoints.transfer else {
            return false;
        };
        if transfer.source != from {
            return false;
        }
        let is_durable = self.core.on_snapshot_ballot(now, ballot);
        self.links.serve_fences(self.core, now);
        if !is_durable {
            transfer.timeout_at = transfer.timeout_at.min(now + NEXT_SOURCE_DELAY);
        }
        is_durable
    }

    /// Starts, continues or ends the transfer of a checkpoint to this replica.
    ///
    /// Replies drive a transfer that works, so this only acts when there is none, or when its
    /// request has timed out. It then asks for another source, and keeps the progress: a peer whose
    /// checkpoint has the same bytes can continue with the next block.
    pub(crate) fn fetch_snapshot(&mut self) {
        let writing =
            self.checkpoints.transfer.as_ref().is_some_and(|transfer| transfer.writes > 0);
        let cannot_restore = self.checkpoints.will_restore() || self.application.has_failed();
        if writing || cannot_restore || self.log.has_failed() {
            return;
        }
        let Some(at_least) = self.snapshot_needed() else {
            // The log of a peer suffices now, or the peers are gone. Received blocks remain on
            // disk.
            self.checkpoints.transfer = None;
            return;
        };

        let now = self.env.now();
        let timeout_min = Nanos(2 * self.env.options.consensus.election_timeout_max.0);
        let transfer = self.checkpoints.transfer.as_ref();
        // A timeout that has grown is for slow sources only.
        let is_waiting = transfer.is_some_and(|transfer| {
            now < transfer.timeout_at && self.core.is_peer_reachable(transfer.source, timeout_min)
        });
        if now < self.checkpoints.retry_transfer_at || is_waiting {
            return;
        }
        let previous = transfer.map(|transfer| transfer.source);
        let source = match transfer {
            Some(transfer) if transfer.keeps_source => Some(transfer.source),
            _ => self.core.snapshot_source(at_least, previous),
        };
        let Some(source) = source else { return };
        if previous.is_none() {
            tracing::info!(%source, %at_least, "no peer's log reaches back; fetching a checkpoint");
        }

        let partial = self.checkpoints.steps.summary().partial;
        let transfer =
            self.checkpoints.transfer.get_or_insert_with(|| Transfer::new(source, timeout_min));
        if previous.is_some() && transfer.window.stalled_for(now) >= transfer.timeout.get() {
            transfer.timeout.back_off();
        }
        transfer.source = source;
        transfer.keeps_source = false;
        transfer.requested = None;
        transfer.window.begin(now);
        transfer.extend_timeout(now);

        // Continues the checkpoint that was begun, if it is still usable.
        let begun = transfer.progress.map(|progress| (progress.id, progress.next)).or(partial);
        let begun =
            begun.filter(|(id, _)| id.slot >= at_least && id.cluster == self.record.cluster);
        let request = snapshot_request(at_least, begun, transfer.request_blocks());
        self.links.post(source, &request);
    }

    /// Requests further blocks, as many as the window has room for.
    fn request_blocks(&mut self, at_least: Slot) {
        let Some(transfer) = &mut self.checkpoints.transfer else { return };
        transfer.extend_timeout(self.env.now());
        while let Some((id, blocks)) = transfer.next_request() {
            let request =
                snapshot_request(at_least, Some((id, blocks.start)), blocks.count() as u64);
            self.links.post(transfer.source, &request);
        }
    }

    /// A peer requests blocks of a checkpoint.
    pub(crate) fn on_snapshot_request(
        &mut self,
        from: NodeId,
        at_least: Slot,
        (slot, digest): (Slot, u64),
        first: u64,
        bytes_max: u32,
    ) {
        let cluster = self.record.cluster;
        let id = CheckpointId { slot, digest, cluster };
        let log_first = self.core.log_first();
        let at_least = at_least.max(self.checkpoints.on_peer_request(log_first, self.env.now()));
        // If the worker is busy it drops the request, and the peer repeats it.
        self.checkpoints.steps.submit(Job::Read {
            to: from,
            cluster,
            at_least,
            want: (slot > Slot::ZERO).then_some((id, first)),
            bytes_max: (bytes_max as usize).clamp(BLOCK_BYTES, REPLY_BYTES_MAX),
            now: self.env.now(),
        });
    }

    /// A peer sent blocks, or nothing if it has no usable checkpoint.
    pub(crate) fn on_snapshot_reply(
        &mut self,
        from: NodeId,
        (slot, digest): (Slot, u64),
        blocks: u64,
        first: u64,
        bytes: Bytes,
    ) {
        let now = self.env.now();
        let Some(at_least) = self.snapshot_needed() else { return };
        let Some(transfer) = &mut self.checkpoints.transfer else { return };
        if transfer.source != from {
            return;
        }
        if slot < at_least || bytes.is_empty() {
            transfer.timeout_at = transfer.timeout_at.min(now + NEXT_SOURCE_DELAY);
            return;
        }

        let id = CheckpointId { slot, digest, cluster: self.record.cluster };
        if !transfer.expects(id, first, blocks) {
            return;
        }
        let is_same = transfer.progress.is_some_and(|progress| progress.id == id);
        match transfer.requested.as_mut().filter(|_| is_same) {
            Some(requested) => requested.start += bytes.len().div_ceil(BLOCK_BYTES) as u64,
            None => {
                transfer.progress = Some(Progress { id, next: first, blocks });
                transfer.requested = None;
            }
        }
        transfer.writes += 1;
        let replaces_own = self.divergence.agreement == Agreement::Rebuilding;
        self.checkpoints.steps.submit(Job::Write {
            id,
            count: blocks,
            blocks: bytes,
            replaces_own,
            now,
        });
    }

    /// The worker wrote blocks, or failed. `next` is the next block.
    pub(crate) fn on_written(
        &mut self,
        id: CheckpointId,
        next: u64,
        result: Result<Option<Checkpoint>, CheckpointError>,
    ) {
        let now = self.env.now();
        if let Some(transfer) = &mut self.checkpoints.transfer {
            transfer.writes = transfer.writes.saturating_sub(1);
            transfer.timeout_at = now;
            if let Some(progress) = transfer.progress.as_mut().filter(|progress| progress.id == id)
            {
                let written = next.saturating_sub(std::mem::replace(&mut progress.next, next));
                transfer.timeout.on_reply(transfer.window.stalled_for(now));
                transfer.window.on_completed(written as usize * BLOCK_BYTES, now);
                // The worker knows best what it has: it may have continued behind a crash.
                let is_in_step = |it: &mut Range<u64>| transfer.writes > 0 || it.start == next;
                let requested = transfer.requested.take_if(is_in_step).unwrap_or(next..next);
                transfer.requested = result.is_ok().then_some(requested);
            }
        }

        match result {
            Ok(None) => {
                if let Some(at_least) = self.snapshot_needed() {
                    self.request_blocks(at_least);
                }
            }
            Ok(Some(checkpoint)) => self.on_received(checkpoint),
            // The next source gets a request for the same block.
            Err(error @ CheckpointError::Damaged { .. }) => {
                tracing::warn!(%error, "invalid block of a checkpoint");
            }
            // The same source gets a request for the first block.
            Err(error @ CheckpointError::OtherImage { .. }) => {
                tracing::info!(%error, "the transfer starts again");
                if let Some(transfer) = &mut self.checkpoints.transfer {
                    transfer.start_again();
                }
            }
            Err(error) => {
                tracing::error!(%error, "a fetched checkpoint could not be written");
                self.checkpoints.error = error.to_string();
                self.checkpoints.transfer = None;
                self.checkpoints.retry_transfer_at = now + RETRY_DELAY;
            }
        }
    }

    /// All blocks of a checkpoint are written.
    fn on_received(&mut self, checkpoint: Checkpoint) {
        let slot = checkpoint.id.slot;
        tracing::info!(%slot, bytes = checkpoint.bytes, "checkpoint received");
        self.checkpoints.transfer = None;
        self.checkpoints.totals.received += 1;
        if let Some(storage) = &mut self.checkpoints.storage {
            storage.has_copy = true;
        }
        self.trimmer().on_installed(checkpoint);
        self.env.shared.notify(Notification::CheckpointReceived(slot));

        // The log of a peer may have sufficed meanwhile.
        let is_behind = self.core.applied_slot() < slot;
        self.divergence.has_replacement = self.divergence.agreement == Agreement::Rebuilding;
        if (is_behind || self.divergence.has_replacement) && !self.checkpoints.will_restore() {
            self.checkpoints.restore(self.application, slot);
        }
    }
}

/// A request for `count` blocks: of this checkpoint from this block on, or of the newest one.
fn snapshot_request(at_least: Slot, begun: Option<(CheckpointId, u64)>, count: u64) -> Message {
    let (slot, digest, first) =
        begun.map_or((Slot::ZERO, 0, 0), |(id, first)| (id.slot, id.digest, first));
    let bytes_max = count as u32 * BLOCK_BYTES as u32;
    Message::SnapshotRequest { at_least, slot, digest, first, bytes_max }
}
