//! The event loop step that fetches a checkpoint from a peer, and serves this replica's checkpoints
//! to peers.

use crate::checkpoint::Job;
use crate::client::notification::Notification;
use crate::node::checkpoints::fetch::{Need, Sources, Timeouts};
use crate::node::parts::{Parts, Running};
use crate::options::nanos;
use bytes::Bytes;
use quorate_consensus::{Ballot, Message, Nanos, NodeId, RowFlags, Slot, SourceState};
use quorate_pmem_log::{BLOCK_BYTES, Checkpoint, CheckpointError, CheckpointId};

/// Maximum size of a reply, whatever the peer requests.
const REPLY_BYTES_MAX: usize = 64 * BLOCK_BYTES;

impl Running<'_> {
    /// The checkpoint that this replica needs from a peer, if it needs one.
    fn snapshot_needed(&self) -> Option<Need> {
        let at_least = if self.parts.divergence.is_rebuilding() {
            // A running task could still move the applied slot.
            let is_ready = self.parts.application.is_idle() && !self.core.is_leader();
            is_ready.then(|| self.core.applied_slot())?
        } else if self.parts.application.awaits_snapshot() {
            self.parts.application.snapshot_needed()?
        } else if self.core.commit_slot() < self.parts.checkpoints.stored_slot() {
            // Rule K14: the position comes first.
            return None;
        } else {
            self.core.snapshot_needed()?
        };
        // Rule K13: a restart only installs files that are newer than the position and the markers.
        let checkpoints = &self.parts.checkpoints;
        let at_least = match checkpoints.storage() {
            Some(storage) => at_least.max(storage.committed()).max(checkpoints.newest_slot()),
            None => at_least,
        };
        Some(Need { at_least, cluster: self.record.cluster })
    }

    /// Promises the ballot in a reply from `from`. Returns whether that promise is durable, which
    /// it must be before we write the reply's blocks (rule L7). If it is not, we request them
    /// again.
    pub(crate) fn promise_for_snapshot(&mut self, from: NodeId, ballot: Ballot) -> bool {
        let now = self.parts.env.now();
        if !self.parts.checkpoints.fetch_mut().accept_sender(from, now) {
            return false;
        }
        let is_durable = self.core.on_snapshot_ballot(now, ballot);
        self.parts.links.serve_fences(self.core, now);
        if !is_durable {
            self.parts.checkpoints.fetch_mut().ask_again_soon(now);
        }
        is_durable
    }

    /// Starts or stops fetching a checkpoint, or switches to another source.
    pub(crate) fn fetch_snapshot(&mut self) {
        let need = self.snapshot_needed();
        let Parts { env, links, log, application, checkpoints, .. } = self.parts;
        let has_failed = application.has_failed() && !application.awaits_snapshot();
        let cannot_restore = checkpoints.will_restore() || has_failed;
        if checkpoints.fetch().is_writing() || cannot_restore || log.has_failed() {
            return;
        }
        // A peer's log is now enough to catch up, or the peers are gone.
        let Some(need) = need else { return checkpoints.fetch_mut().end() };
        if checkpoints.fetch().lacks_space(env.now(), || log.get().shared_medium().free_bytes()) {
            return;
        }

        let timeouts = Timeouts {
            reply: Nanos(2 * nanos(env.options.election_timeout_max()).0),
            hang: env.options.internal.hang_timeout(),
        };
        let core = &*self.core;
        let is_reachable = |peer| core.is_peer_reachable(peer, timeouts.reply);
        let is_leader =
            |peer| core.peer_row(peer).is_some_and(|(row, _)| row.flags.has(RowFlags::LEADING));
        let sources = || {
            let ranked = core.snapshot_sources(need.at_least);
            let may_improve = ranked.first().is_none_or(|&best| {
                is_leader(best) || core.peer_nodes().any(|peer| peer < best && !is_reachable(peer))
            });
            Sources { ranked, may_improve }
        };
        let on_disk = checkpoints.worker().summary().partial;
        let fetch = checkpoints.fetch_mut();
        let Some(source) = fetch.next_source(env.now(), timeouts, is_reachable, sources) else {
            return;
        };
        if !fetch.is_active() {
            let at_least = need.at_least;
            tracing::info!(
                %source, %at_least,
                "too far behind to catch up from a peer's log; fetching a checkpoint"
            );
        }
        let mut request = fetch.begin(source, need, on_disk, timeouts, env.now());
        links.post(source, &request);

        // Another peer may finish a snapshot first, such as a source that we have left.
        if fetch.is_waiting()
            && let Message::SnapshotRequest { may_prepare, .. } = &mut request
        {
            *may_prepare = false;
            for peer in core.snapshot_sources(need.at_least) {
                if peer != source {
                    links.post(peer, &request);
                }
            }
        }
    }

    /// Requests as many further blocks as fit in the window.
    fn request_blocks(&mut self) {
        let Some(need) = self.snapshot_needed() else { return };
        let Parts { env, links, checkpoints, .. } = self.parts;
        while let Some((source, request)) = checkpoints.fetch_mut().next_request(need, env.now()) {
            links.post(source, &request);
        }
    }

    /// A peer requests blocks of a checkpoint. The event loop answers at once, because the worker
    /// may be inside one of the state machine's callbacks (rule K17).
    pub(crate) fn on_snapshot_request(&mut self, from: NodeId, request: &Message) {
        let &Message::SnapshotRequest { at_least, slot, digest, first, bytes_max, may_prepare } =
            request
        else {
            return;
        };
        let Parts { checkpoints, divergence, env, links, .. } = self.parts;
        let cluster = self.record.cluster;
        let id = CheckpointId { slot, digest, cluster };
        let at_least = at_least.max(checkpoints.oldest_useful_slot(self.core.log_first()));
        // Rule D2.
        let can_send = divergence.is_trusted() && checkpoints.can_send(id, at_least);
        if !can_send && !may_prepare {
            return;
        }

        // Even a read that finds nothing is useful once, because it releases the checkpoint that
        // the peer was reading before. If the worker's queue is full, the peer retries.
        if can_send || divergence.is_trusted() && !checkpoints.is_waiting(from) {
            checkpoints.worker().submit(Job::Read {
                to: from,
                cluster,
                at_least,
                want: (slot > Slot::ZERO).then_some((id, first)),
                bytes_max: (bytes_max as usize).clamp(BLOCK_BYTES, REPLY_BYTES_MAX),
                now: env.now(),
            });
        }
        if can_send {
            checkpoints.end_wait(from, env.now());
            links.post(from, &Message::SnapshotStatus { state: SourceState::Reading });
        } else {
            self.prepare_snapshot_for(from);
        }
    }

    /// Arranges a snapshot for `peer` if that is possible, and reports the result to it.
    fn prepare_snapshot_for(&mut self, peer: NodeId) {
        let Parts { application, checkpoints, divergence, env, links, log, metrics, .. } =
            self.parts;
        let mut state = SourceState::Unavailable;
        if divergence.is_trusted() && !application.has_failed() {
            checkpoints.on_nothing_to_send(peer, env.now());
            // A checkpoint has to wait for the log (rule K9), but a durable snapshot does not.
            let is_blocked = log.has_failed() && checkpoints.storage().is_none();
            if !is_blocked && let Some(bytes) = checkpoints.prepared_bytes(env.now()) {
                state = SourceState::Preparing { bytes };
            }
        }
        if state == SourceState::Unavailable
            && metrics.log_limits.refused_snapshots.add(1, env.now()).is_some()
        {
            tracing::debug!(
                %peer,
                has_diverged = !divergence.is_trusted(),
                state_machine_failed = application.has_failed(),
                log_failed = log.has_failed(),
                checkpoint_error = checkpoints.error(),
                "cannot prepare a snapshot for a peer"
            );
        }
        links.post(peer, &Message::SnapshotStatus { state });
    }

    /// Sends the blocks that the worker has read for a peer.
    pub(super) fn send_blocks(&mut self, to: NodeId, mut message: Message) {
        let Message::SnapshotReply { slot, blocks, first, ballot, bytes, .. } = &mut message else {
            return;
        };
        let Parts { checkpoints, env, links, .. } = self.parts;
        if *blocks == 0 {
            // If we expected blocks, the checkpoint has turned out to be unreadable or is gone.
            if !checkpoints.is_waiting(to) {
                links.post(to, &Message::SnapshotStatus { state: SourceState::Unavailable });
            }
            return;
        }
        let sent = *first + bytes.len().div_ceil(BLOCK_BYTES) as u64;
        checkpoints.on_blocks_sent(to, *slot, sent, *blocks, env.now());
        *ballot = self.core.snapshot_ballot();
        links.post(to, &message);
    }

    /// The source sent blocks.
    pub(crate) fn on_snapshot_reply(
        &mut self,
        (slot, digest): (Slot, u64),
        blocks: u64,
        first: u64,
        bytes: Bytes,
    ) {
        let now = self.parts.env.now();
        let Some(need) = self.snapshot_needed() else { return };
        let fetch = self.parts.checkpoints.fetch_mut();
        if slot < need.at_least || bytes.is_empty() {
            return fetch.ask_again_soon(now);
        }

        let id = CheckpointId { slot, digest, cluster: need.cluster };
        let end = first.saturating_add(bytes.len().div_ceil(BLOCK_BYTES) as u64);
        if !fetch.on_reply(id, first..end, blocks) {
            return;
        }
        let replaces_own =
            self.parts.divergence.is_rebuilding() || self.parts.application.has_wrong_replay();
        self.parts.checkpoints.worker().submit(Job::Write {
            id,
            first,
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
        self.parts.checkpoints.on_written(id, next, &result, self.parts.env.now());
        let Ok(complete) = result else { return };
        let Some(checkpoint) = complete else { return self.request_blocks() };

        let slot = checkpoint.id.slot;
        self.record_log_start();
        self.trim_log();
        self.parts.env.shared.notify(Notification::CheckpointReceived(slot));

        // We may have caught up from a peer's log in the meantime.
        let is_behind = self.core.applied_slot() < slot;
        let is_replacement = self.parts.divergence.on_checkpoint_received();
        if (is_behind || is_replacement) && !self.parts.checkpoints.will_restore() {
            if self.parts.application.has_wrong_replay() {
                self.report_replacement(slot);
            }
            let Parts { application, checkpoints, env, .. } = self.parts;
            application.on_snapshot_received();
            checkpoints.restore_fetched(application, slot, env.now());
        }
    }
}
