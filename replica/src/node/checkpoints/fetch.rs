//! [`Fetch`] downloads a checkpoint when this replica is too far behind to catch up from any peer's
//! log.
//!
//! It fetches the checkpoint block by block, from any peer that has it. The transfer resumes after
//! a crash at either end.
//!
//! Preparing a snapshot can block a peer's commands for a long time, so we ask only one peer, the
//! *source*, to do that, and stay with it while it works on our request (rule K17).

use crate::status::SnapshotTransfer;
use quorate_consensus::flow::{FlowWindow, RetryTimeout};
use quorate_consensus::{Message, Nanos, NodeId, Slot, SourceState};
use quorate_pmem_log::BLOCK_BYTES;
use quorate_pmem_log::CheckpointId;
use std::ops::{Range, RangeInclusive};

/// How long to wait before the next request, if the source has no blocks to send.
const POLL_INTERVAL: Nanos = Nanos::from_millis(50);
/// Multiplies the no-progress timeout each time a source exceeds it. The snapshot may simply be
/// slow to prepare, in which case it would be equally slow on every other peer.
const PATIENCE_FACTOR: u64 = 4;

/// The backoff after a failure to write a checkpoint doubles within this range. A single error must
/// not keep a member out for long, but a full disk must not make a peer resend the state endlessly.
const PAUSE_MIN: Nanos = Nanos::from_millis(1_000);
const PAUSE_MAX: Nanos = Nanos::from_millis(10_000);

/// The retry interval while the last snapshot does not fit on disk, in case the state shrinks. It
/// is long because each request pins a snapshot on the source, which delays backups and trimming.
const NO_SPACE_PAUSE: Nanos = Nanos::from_millis(600_000);

/// The range for the number of bytes that are requested but not yet written. We aim for as many as
/// can be transferred in [`WINDOW_TIME`]. This is all the memory that a transfer needs at either
/// end.
const WINDOW_BYTES: RangeInclusive<usize> = 2 * BLOCK_BYTES..=128 * BLOCK_BYTES;
/// The longest that the source's other messages wait behind the blocks.
const WINDOW_TIME: Nanos = Nanos::from_millis(500);
/// How many requests the window is split into, so that the source's disk, the link and our own disk
/// all work concurrently.
const REQUESTS_IN_FLIGHT: u64 = 4;

/// Decides which blocks to request from which peer, and which replies to write.
#[derive(Debug, Default)]
pub(crate) struct Fetch {
    transfer: Option<Transfer>,
    /// Since when we have been waiting for a better first source to connect.
    choosing_since: Option<Nanos>,
    /// No transfer begins before this time.
    retry_at: Nanos,
    /// The last backoff after a local failure, or 0 if there was none.
    pause: Nanos,
    /// The last local failure. It is cleared when a valid block is written or the fetch ends.
    failure: Option<Failure>,
}

/// Why a transfer has failed on this replica.
#[derive(Debug)]
struct Failure {
    cause: String,
    at: Nanos,
    /// The size of the blocks that were still missing.
    missing_bytes: u64,
}

/// The checkpoint that this replica needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    pub(crate) at_least: Slot,
    pub(crate) cluster: u64,
}

/// The peers that could provide a checkpoint.
pub(crate) struct Sources {
    /// The peers that are far enough ahead, best first.
    pub(crate) ranked: Vec<NodeId>,
    /// Whether a peer that isn't connected yet might rank first.
    pub(crate) may_improve: bool,
}

/// How long to wait for a source.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// How long to wait for a better source to connect. This is also the minimum reply timeout.
    pub(crate) reply: Nanos,
    /// For progress, while the source keeps replying.
    pub(crate) hang: Nanos,
}

/// A checkpoint that is being fetched.
#[derive(Debug)]
struct Transfer {
    source: Source,
    /// The sources that we have left. They are chosen again only after all others.
    tried: Vec<NodeId>,
    /// How long a source that keeps replying may go without progress.
    patience: Nanos,
    /// Whether a source is preparing a snapshot, in which case we accept any peer's blocks.
    is_waiting: bool,
    /// `None` before the first reply.
    progress: Option<Progress>,
    /// The blocks that were requested but have not arrived. This is `None` until the source's first
    /// reply is written, because only that reply tells us which checkpoint it has.
    requested: Option<Range<u64>>,
    /// When to ask again, unless something arrives first.
    timeout_at: Nanos,
    timeout: RetryTimeout,
    window: FlowWindow,
    /// Number of replies that the worker has not written yet.
    writes: usize,
}

/// The peer that we fetch from, or wait for.
#[derive(Debug)]
struct Source {
    node: NodeId,
    /// Its newest answer, or `None` if it hasn't answered since we last had to ask again.
    state: Option<SourceState>,
    /// The highest progress that it has reported while preparing its snapshot, in bytes.
    prepared_bytes: u64,
    chosen_at: Nanos,
    /// When `prepared_bytes` last grew, or blocks last arrived.
    progressed_at: Nanos,
}

impl Source {
    fn new(node: NodeId, now: Nanos) -> Self {
        Self { node, state: None, prepared_bytes: 0, chosen_at: now, progressed_at: now }
    }

    fn is_working(&self) -> bool {
        matches!(self.state, Some(SourceState::Reading | SourceState::Preparing { .. }))
    }
}

/// How much of a checkpoint has arrived.
#[derive(Clone, Copy, Debug)]
struct Progress {
    id: CheckpointId,
    /// The first block that is missing.
    next: u64,
    blocks: u64,
}

impl Fetch {
    pub(crate) fn is_active(&self) -> bool {
        self.transfer.is_some()
    }

    /// Why the last transfer could not be stored.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| failure.cause.as_str())
    }

    /// Whether the last transfer has failed for lack of disk space, and would do so again.
    pub(crate) fn lacks_space(&self, now: Nanos, free_bytes: impl FnOnce() -> Option<u64>) -> bool {
        let recent = self.failure.as_ref().filter(|it| now.since(it.at) < NO_SPACE_PAUSE);
        !self.is_active()
            && recent.is_some_and(|it| free_bytes().is_some_and(|free| free < it.missing_bytes))
    }

    /// Whether the worker has replies to write.
    pub(crate) fn is_writing(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.writes > 0)
    }

    /// Whether the source was still preparing its snapshot when it last answered.
    pub(crate) fn is_waiting(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.is_waiting)
    }

    pub(crate) fn status(&self, now: Nanos) -> Option<SnapshotTransfer> {
        let Transfer { source, progress, is_waiting, .. } = self.transfer.as_ref()?;
        let (bytes, total_bytes) = match progress {
            Some(Progress { next, blocks, .. }) if !is_waiting => {
                (bytes_in(*next), Some(bytes_in(*blocks)))
            }
            _ => (source.prepared_bytes, None),
        };
        let elapsed_ms = now.since(source.chosen_at).0 / 1_000_000;
        Some(SnapshotTransfer { peer: source.node, bytes, total_bytes, elapsed_ms })
    }

    /// Returns the peer to ask now, if there is no transfer or its request has timed out. A healthy
    /// transfer is driven by its replies instead.
    pub(crate) fn next_source(
        &mut self,
        now: Nanos,
        timeouts: Timeouts,
        is_reachable: impl FnOnce(NodeId) -> bool,
        sources: impl FnOnce() -> Sources,
    ) -> Option<NodeId> {
        if now < self.retry_at {
            return None;
        }
        let Some(transfer) = &mut self.transfer else {
            // A replica that has just started connects to its peers in no particular order.
            let Sources { ranked, may_improve } = sources();
            let waited = now.since(*self.choosing_since.get_or_insert(now));
            if may_improve && waited < timeouts.reply {
                return None;
            }
            return ranked.first().copied();
        };

        // A longer timeout is only meant for slow sources, not for unreachable ones.
        let source = transfer.source.node;
        if is_reachable(source) {
            if now < transfer.timeout_at {
                return None;
            }
            if transfer.source.is_working() {
                if now.since(transfer.source.progressed_at) < transfer.patience {
                    return Some(source);
                }
                tracing::warn!(
                    %source, seconds = transfer.patience.0 / 1_000_000_000,
                    "the peer has made no progress on its snapshot; asking another peer, if there \
                     is one. Check that peer's status"
                );
                transfer.patience = Nanos(transfer.patience.0.saturating_mul(PATIENCE_FACTOR));
            }
        }
        transfer.replace_source(&sources().ranked)
    }

    /// Returns the first request for `source`. It resumes from the current progress, or from the
    /// blocks that are `on_disk`, since any peer whose checkpoint has the same bytes can send the
    /// next block.
    pub(crate) fn begin(
        &mut self,
        source: NodeId,
        need: Need,
        on_disk: Option<(CheckpointId, u64)>,
        timeouts: Timeouts,
        now: Nanos,
    ) -> Message {
        if let Some(transfer) = &mut self.transfer
            && transfer.window.stalled_for(now) >= transfer.timeout.get()
        {
            transfer.timeout.back_off();
        }
        let transfer = self.transfer.get_or_insert_with(|| Transfer::new(source, timeouts, now));
        if transfer.source.node != source {
            tracing::debug!(
                %source,
                previous = %transfer.source.node,
                last_answer = ?transfer.source.state,
                "fetching the checkpoint from another peer"
            );
            transfer.source = Source::new(source, now);
        }
        transfer.source.state = None;
        transfer.requested = None;
        transfer.window.begin(now);
        transfer.extend_timeout(now);

        let begun = transfer.progress.map(|progress| (progress.id, progress.next)).or(on_disk);
        let begun = begun.filter(|(id, _)| id.slot >= need.at_least && id.cluster == need.cluster);
        request(need, begun, transfer.request_blocks())
    }

    /// Returns a request for more blocks and the peer to send it to, if the window has space.
    pub(crate) fn next_request(&mut self, need: Need, now: Nanos) -> Option<(NodeId, Message)> {
        let transfer = self.transfer.as_mut()?;
        transfer.extend_timeout(now);
        let (id, blocks) = transfer.next_blocks(now)?;
        Some((
            transfer.source.node,
            request(need, Some((id, blocks.start)), blocks.end - blocks.start),
        ))
    }

    /// Called when part of a long message from `peer` has arrived.
    pub(crate) fn on_receiving(&mut self, peer: NodeId, now: Nanos) {
        if let Some(transfer) = self.transfer.as_mut().filter(|it| it.source.node == peer) {
            transfer.extend_timeout(now);
        }
    }

    /// Called when `peer` has reported what it does about our request.
    pub(crate) fn on_status(&mut self, peer: NodeId, state: SourceState, now: Nanos) {
        let Some(transfer) = self.transfer.as_mut().filter(|it| it.source.node == peer) else {
            return;
        };
        transfer.source.state = Some(state);
        transfer.is_waiting = matches!(state, SourceState::Preparing { .. });
        if let SourceState::Preparing { bytes } = state
            && bytes > transfer.source.prepared_bytes
        {
            transfer.source.prepared_bytes = bytes;
            transfer.source.progressed_at = now;
        }
        if state != SourceState::Reading {
            self.ask_again_soon(now);
        }
    }

    /// Called when the control channel to `peer` has reconnected. Our last request may have been
    /// lost with the old connection, so the source's last answer stands until we have asked again.
    /// Otherwise we would mistake it for silent, and make a second peer prepare a snapshot.
    pub(crate) fn on_new_connection(&mut self, peer: NodeId, now: Nanos) {
        if self.is_waiting() {
            self.on_status(peer, SourceState::Preparing { bytes: 0 }, now);
        }
    }

    /// Called when `peer` has sent blocks. Returns whether it is the source, which it becomes if we
    /// were waiting for another peer to prepare a snapshot.
    pub(crate) fn accept_sender(&mut self, peer: NodeId, now: Nanos) -> bool {
        let Some(transfer) = &mut self.transfer else { return false };
        if transfer.source.node != peer {
            if !transfer.is_waiting || transfer.writes > 0 {
                return false;
            }
            transfer.source = Source::new(peer, now);
            transfer.requested = None;
        }
        transfer.is_waiting = false;
        true
    }

    /// The source has sent no blocks that we can use.
    pub(crate) fn ask_again_soon(&mut self, now: Nanos) {
        if let Some(transfer) = &mut self.transfer {
            transfer.timeout_at = transfer.timeout_at.min(now + POLL_INTERVAL);
        }
    }

    /// Called when the source has sent the blocks `sent` of a checkpoint with `blocks` blocks in
    /// total. Returns whether the worker should write them.
    pub(crate) fn on_reply(&mut self, id: CheckpointId, sent: Range<u64>, blocks: u64) -> bool {
        let Some(transfer) = self.transfer.as_mut().filter(|it| it.expects(id, sent.start, blocks))
        else {
            return false;
        };
        let is_same = transfer.progress.is_some_and(|progress| progress.id == id);
        match transfer.requested.as_mut().filter(|_| is_same) {
            Some(requested) => requested.start = sent.end,
            None => {
                transfer.progress = Some(Progress { id, next: sent.start, blocks });
                transfer.requested = None;
            }
        }
        transfer.writes += 1;
        true
    }

    /// Called when the worker has finished with a reply. `next` is the first block that it still
    /// needs.
    pub(crate) fn on_written(&mut self, id: CheckpointId, next: u64, is_valid: bool, now: Nanos) {
        let Some(transfer) = &mut self.transfer else { return };
        transfer.writes = transfer.writes.saturating_sub(1);
        // Expire the timeout so that `next_source` retries, unless `next_request` resets it first.
        transfer.timeout_at = now;
        if is_valid {
            transfer.source.progressed_at = now;
            self.failure = None;
        } else {
            // Another source may have an intact copy of the block.
            transfer.source.state = None;
        }
        let Some(progress) = transfer.progress.as_mut().filter(|it| it.id == id) else { return };

        let written = next.saturating_sub(std::mem::replace(&mut progress.next, next));
        transfer.timeout.on_reply(transfer.window.stalled_for(now));
        transfer.window.on_completed(written as usize * BLOCK_BYTES, now);
        // Trust the worker about what it has, since it may have resumed after a crash.
        let is_in_step = |it: &mut Range<u64>| transfer.writes > 0 || it.start == next;
        let requested = transfer.requested.take_if(is_in_step).unwrap_or(next..next);
        transfer.requested = is_valid.then_some(requested);
    }

    /// Discards the blocks received so far, because the source's image has different bytes.
    pub(crate) fn start_again(&mut self) {
        if let Some(transfer) = &mut self.transfer {
            transfer.progress = None;
            transfer.requested = None;
            transfer.source.state = Some(SourceState::Reading);
        }
    }

    /// The transfer is complete, or no longer needed. Received blocks remain on disk.
    pub(crate) fn end(&mut self) {
        self.transfer = None;
        self.choosing_since = None;
        self.pause = Nanos(0);
        self.failure = None;
    }

    /// Called when the transfer has failed locally, so switching to another source right away would
    /// not help.
    pub(crate) fn fail(&mut self, cause: String, now: Nanos) {
        // The worker may have more replies from the same transfer, which will fail in the same way.
        if let Some(Transfer { progress, .. }) = self.transfer.take() {
            let missing = progress.map_or(0, |it| it.blocks.saturating_sub(it.next));
            self.failure = Some(Failure { cause, at: now, missing_bytes: bytes_in(missing) });
            self.pause = (self.pause + self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
            self.retry_at = now + self.pause;
        }
    }
}

/// Builds a request for `count` blocks, either from the checkpoint and block in `begun`, or from
/// the newest checkpoint.
fn request(need: Need, begun: Option<(CheckpointId, u64)>, count: u64) -> Message {
    let (slot, digest, first) =
        begun.map_or((Slot::ZERO, 0, 0), |(id, first)| (id.slot, id.digest, first));
    let bytes_max = count as u32 * BLOCK_BYTES as u32;
    let at_least = need.at_least;
    Message::SnapshotRequest { at_least, slot, digest, first, bytes_max, may_prepare: true }
}

/// The size of this many blocks, for the status.
pub(super) fn bytes_in(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_BYTES as u64)
}

impl Transfer {
    fn new(source: NodeId, timeouts: Timeouts, now: Nanos) -> Self {
        Self {
            source: Source::new(source, now),
            tried: Vec::new(),
            patience: timeouts.hang,
            is_waiting: false,
            progress: None,
            requested: None,
            timeout_at: Nanos(0),
            timeout: RetryTimeout::new(timeouts.reply),
            window: FlowWindow::new(4 * BLOCK_BYTES, WINDOW_BYTES, WINDOW_TIME),
            writes: 0,
        }
    }

    /// Gives up on the source, and returns the best of the `ranked` peers that we haven't tried
    /// yet, or else the one that we tried longest ago.
    fn replace_source(&mut self, ranked: &[NodeId]) -> Option<NodeId> {
        self.tried.retain(|node| *node != self.source.node);
        self.tried.push(self.source.node);
        let turn = |node: &NodeId| self.tried.iter().position(|tried| tried == node);
        ranked.iter().copied().min_by_key(turn)
    }

    /// A request was sent, or a part of a reply arrived.
    fn extend_timeout(&mut self, now: Nanos) {
        self.timeout_at = now + self.timeout.get();
    }

    /// Number of blocks per request.
    fn request_blocks(&self) -> u64 {
        ((self.window.limit() / BLOCK_BYTES) as u64 / REQUESTS_IN_FLIGHT).max(1)
    }

    /// The next blocks to request, if the window has space for them.
    fn next_blocks(&mut self, now: Nanos) -> Option<(CheckpointId, Range<u64>)> {
        let Progress { id, next, blocks } = self.progress?;
        let count = self.request_blocks();
        let requested = self.requested.as_mut()?;
        let wanted = requested.end..blocks.min(requested.end + count);
        if wanted.is_empty() {
            return None;
        }

        let bytes = bytes_in(wanted.end - next) as usize;
        if requested.end == next {
            self.window.begin(now);
        } else if bytes > self.window.limit() {
            return None;
        }
        self.window.on_admitted(bytes);
        requested.end = wanted.end;
        Some((id, wanted))
    }

    /// Whether a reply continues the transfer. Replies to earlier requests may still arrive.
    /// `blocks` is the length of the image at the source.
    fn expects(&self, id: CheckpointId, first: u64, blocks: u64) -> bool {
        match (self.progress.filter(|progress| progress.id == id), &self.requested) {
            (Some(_), Some(requested)) => first == requested.start,
            // If the source has no block after our last one, it answers with the first block.
            (Some(Progress { next, .. }), None) => {
                self.writes == 0 && (first == next || next >= blocks)
            }
            (None, _) => self.writes == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEED: Need = Need { at_least: Slot(50), cluster: 7 };
    const ID: CheckpointId = CheckpointId { slot: Slot(60), digest: 3, cluster: 7 };
    const BLOCKS: u64 = 100;
    const TIMEOUT: Nanos = Nanos::from_millis(1_000);
    const TIMEOUTS: Timeouts = Timeouts { reply: TIMEOUT, hang: Nanos::from_millis(30_000) };
    const NOW: Nanos = Nanos(0);

    fn sources() -> Sources {
        Sources { ranked: [2, 3, 1].map(NodeId).into(), may_improve: false }
    }

    /// Runs the periodic checks for `seconds`, with sources that give `answer` at the given time.
    /// Returns each new source, with the second in which it was chosen.
    fn choices(seconds: u64, answer: impl Fn(Nanos) -> Option<SourceState>) -> Vec<(u16, u64)> {
        let mut fetch = Fetch::default();
        let mut choices = Vec::new();
        for ms in (0..seconds * 1_000).step_by(100) {
            let now = Nanos::from_millis(ms);
            let Some(source) = fetch.next_source(now, TIMEOUTS, |_| true, sources) else {
                continue;
            };
            if fetch.status(now).is_none_or(|status| status.peer != source) {
                choices.push((source.0, ms / 1_000));
            }
            fetch.begin(source, NEED, None, TIMEOUTS, now);
            if let Some(state) = answer(now) {
                fetch.on_status(source, state, now);
            }
        }
        choices
    }

    // Rule K17.
    #[test]
    fn stays_while_source_progresses() {
        assert_eq!(choices(600, |now| Some(SourceState::Preparing { bytes: now.0 })), [(2, 0)]);
    }

    // Rule K17.
    #[test]
    fn leaves_hung_sources_ever_slower() {
        let hung = choices(600, |_| Some(SourceState::Preparing { bytes: 0 }));
        assert_eq!(hung, [(2, 0), (3, 30), (1, 150)]);
        assert_eq!(choices(100, |_| Some(SourceState::Reading)).len(), 2);
    }

    // Rule K17.
    #[test]
    fn leaves_failed_sources_promptly() {
        let refused = choices(1, |_| Some(SourceState::Unavailable));
        assert_eq!(refused[..4], [(2, 0), (3, 0), (1, 0), (2, 0)]);
        assert_eq!(choices(2, |_| None), [(2, 0), (3, 1)]);
    }

    // Rule K17.
    #[test]
    fn asks_again_after_reconnecting() {
        let source_after_reconnecting = |peer| {
            let mut fetch = begun();
            fetch.on_status(NodeId(2), SourceState::Preparing { bytes: 0 }, NOW);
            // This request is lost.
            fetch.begin(NodeId(2), NEED, None, TIMEOUTS, NOW);
            fetch.on_new_connection(peer, NOW);
            fetch.next_source(TIMEOUT, TIMEOUTS, |_| true, sources)
        };
        assert_eq!(source_after_reconnecting(NodeId(2)), Some(NodeId(2)));
        assert_eq!(source_after_reconnecting(NodeId(1)), Some(NodeId(3)));
    }

    // Rule K17.
    #[test]
    fn waits_for_better_source() {
        let mut fetch = Fetch::default();
        let leader = || Sources { ranked: vec![NodeId(1)], may_improve: true };
        assert_eq!(fetch.next_source(NOW, TIMEOUTS, |_| true, leader), None);
        assert_eq!(fetch.next_source(TIMEOUT, TIMEOUTS, |_| true, leader), Some(NodeId(1)));
    }

    // Rule K17.
    #[test]
    fn first_finished_snapshot_wins() {
        let mut fetch = begun();
        assert!(!fetch.accept_sender(NodeId(3), NOW));
        fetch.on_status(NodeId(2), SourceState::Preparing { bytes: 0 }, NOW);
        assert!(fetch.accept_sender(NodeId(3), NOW));
        assert!(!fetch.accept_sender(NodeId(2), NOW));
    }

    /// The slot and the first block that a request asks for.
    fn wanted(request: &Message) -> (Slot, u64) {
        let Message::SnapshotRequest { slot, first, .. } = request else { panic!("{request:?}") };
        (*slot, *first)
    }

    /// Replica 2 has sent the first block, and that is written.
    fn begun() -> Fetch {
        let mut fetch = Fetch::default();
        assert_eq!(wanted(&fetch.begin(NodeId(2), NEED, None, TIMEOUTS, NOW)), (Slot::ZERO, 0));
        assert!(fetch.next_request(NEED, NOW).is_none(), "the checkpoint is not known yet");
        assert!(fetch.on_reply(ID, 0..1, BLOCKS));
        fetch.on_written(ID, 1, true, NOW);
        fetch
    }

    #[test]
    fn requests_fill_the_window_and_replies_count_only_in_order() {
        let mut fetch = begun();
        let requests: Vec<_> = std::iter::from_fn(|| fetch.next_request(NEED, NOW)).collect();
        assert_eq!(wanted(&requests[0].1), (ID.slot, 1));
        assert_eq!(requests.len() as u64, REQUESTS_IN_FLIGHT);

        assert!(!fetch.on_reply(ID, 0..1, BLOCKS), "a repetition");
        assert!(!fetch.on_reply(ID, 2..3, BLOCKS), "a gap");
        assert!(fetch.on_reply(ID, 1..2, BLOCKS));
    }

    #[test]
    fn another_source_continues_where_a_silent_one_has_stopped() {
        let mut fetch = begun();
        fetch.next_request(NEED, NOW);
        assert_eq!(fetch.next_source(NOW, TIMEOUTS, |_| true, sources), None);
        assert_eq!(fetch.next_source(NOW, TIMEOUTS, |_| false, sources), Some(NodeId(3)));
        assert_eq!(fetch.next_source(TIMEOUT, TIMEOUTS, |_| true, sources), Some(NodeId(3)));
        assert_eq!(wanted(&fetch.begin(NodeId(3), NEED, None, TIMEOUTS, TIMEOUT)), (ID.slot, 1));

        fetch.start_again();
        assert_eq!(fetch.next_source(PAUSE_MAX, TIMEOUTS, |_| true, sources), Some(NodeId(3)));
        assert_eq!(wanted(&fetch.begin(NodeId(3), NEED, None, TIMEOUTS, TIMEOUT)), (Slot::ZERO, 0));
    }

    #[test]
    fn the_pause_after_a_failed_write_begins_short() {
        let mut fetch = begun();
        let is_due = |fetch: &mut Fetch, now| fetch.next_source(now, TIMEOUTS, |_| true, sources);
        fetch.fail("full".into(), NOW);
        fetch.fail("full".into(), NOW);
        assert!(is_due(&mut fetch, NOW).is_none() && is_due(&mut fetch, PAUSE_MIN).is_some());

        fetch.begin(NodeId(2), NEED, None, TIMEOUTS, NOW);
        fetch.fail("full".into(), NOW);
        assert!(is_due(&mut fetch, PAUSE_MIN).is_none());
    }

    #[test]
    fn full_disk_asks_for_nothing() {
        let mut fetch = begun();
        fetch.fail("full".into(), NOW);
        let missing = bytes_in(BLOCKS - 1);
        assert!(fetch.lacks_space(PAUSE_MAX, || Some(missing - 1)));
        assert!(!fetch.lacks_space(PAUSE_MAX, || Some(missing)));
        assert!(!fetch.lacks_space(NO_SPACE_PAUSE, || Some(0)));
    }

    #[test]
    fn blocks_on_disk_are_continued_only_if_their_checkpoint_is_of_use() {
        let first_request =
            |id| wanted(&Fetch::default().begin(NodeId(2), NEED, Some((id, 9)), TIMEOUTS, NOW));
        assert_eq!(first_request(ID), (ID.slot, 9));
        assert_eq!(first_request(CheckpointId { slot: Slot(49), ..ID }), (Slot::ZERO, 0));
        assert_eq!(first_request(CheckpointId { cluster: 8, ..ID }), (Slot::ZERO, 0));
    }
}
