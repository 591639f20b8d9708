//! [`Fetch`] downloads a checkpoint when this replica is too far behind to catch up from any peer's
//! log.
//!
//! It fetches the checkpoint block by block, from any peer that has it. The transfer resumes after
//! a crash at either end.

use crate::status::Receiving;
use quorate_consensus::flow::{FlowWindow, RetryTimeout};
use quorate_consensus::{Message, Nanos, NodeId, Slot};
use quorate_pmem_log::BLOCK_BYTES;
use quorate_pmem_log::CheckpointId;
use std::ops::{Range, RangeInclusive};

/// How long to wait before trying the next source, if one has no usable checkpoint.
const NEXT_SOURCE_DELAY: Nanos = Nanos::from_millis(50);

/// The backoff after a failure to write a checkpoint doubles within this range. A single error must
/// not keep a member out for long, but a full disk must not make a peer resend the state endlessly.
const PAUSE_MIN: Nanos = Nanos::from_millis(1_000);
const PAUSE_MAX: Nanos = Nanos::from_millis(10_000);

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
    /// No transfer begins before this time.
    retry_at: Nanos,
    /// The last backoff after a local failure, or 0 if there was none.
    pause: Nanos,
}

/// The checkpoint that this replica needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    pub(crate) at_least: Slot,
    pub(crate) cluster: u64,
}

/// A checkpoint that is being fetched.
#[derive(Debug)]
struct Transfer {
    source: NodeId,
    /// Whether the next request goes to the same source, because it has not failed.
    keeps_source: bool,
    /// `None` before the first reply.
    progress: Option<Progress>,
    /// The blocks that were requested but have not arrived. This is `None` until the source's first
    /// reply is written, because only that reply tells us which checkpoint it has.
    requested: Option<Range<u64>>,
    /// When to try another source, unless something arrives first.
    timeout_at: Nanos,
    timeout: RetryTimeout,
    window: FlowWindow,
    /// Number of replies that the worker has not written yet.
    writes: usize,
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

    /// Whether the worker has replies to write.
    pub(crate) fn is_writing(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.writes > 0)
    }

    /// The peer that was asked last.
    pub(crate) fn source(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.source)
    }

    pub(crate) fn progress(&self) -> Option<Receiving> {
        let Progress { id, next, blocks } = self.transfer.as_ref()?.progress?;
        Some(Receiving { slot: id.slot, next, blocks })
    }

    /// Returns the peer to ask now, if there is no transfer or its request has timed out. A healthy
    /// transfer is driven by its replies instead. `choose` returns a peer that has a checkpoint,
    /// preferably not the given one.
    pub(crate) fn next_source(
        &self,
        now: Nanos,
        is_reachable: impl FnOnce(NodeId) -> bool,
        choose: impl FnOnce(Option<NodeId>) -> Option<NodeId>,
    ) -> Option<NodeId> {
        match &self.transfer {
            _ if now < self.retry_at => None,
            // A longer timeout is only meant for slow sources, not for unreachable ones.
            Some(transfer) if now < transfer.timeout_at && is_reachable(transfer.source) => None,
            Some(transfer) if transfer.keeps_source => Some(transfer.source),
            _ => choose(self.source()),
        }
    }

    /// Returns the first request for `source`. It resumes from the current progress, or from the
    /// blocks that are `on_disk`, since any peer whose checkpoint has the same bytes can send the
    /// next block.
    pub(crate) fn begin(
        &mut self,
        source: NodeId,
        need: Need,
        on_disk: Option<(CheckpointId, u64)>,
        timeout_min: Nanos,
        now: Nanos,
    ) -> Message {
        if let Some(transfer) = &mut self.transfer
            && transfer.window.stalled_for(now) >= transfer.timeout.get()
        {
            transfer.timeout.back_off();
        }
        let transfer = self.transfer.get_or_insert_with(|| Transfer::new(source, timeout_min));
        transfer.source = source;
        transfer.keeps_source = false;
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
        let (id, blocks) = transfer.next_blocks()?;
        Some((transfer.source, request(need, Some((id, blocks.start)), blocks.end - blocks.start)))
    }

    /// Called when part of a long message from `peer` has arrived.
    pub(crate) fn on_receiving(&mut self, peer: NodeId, now: Nanos) {
        if let Some(transfer) = self.transfer.as_mut().filter(|it| it.source == peer) {
            transfer.extend_timeout(now);
        }
    }

    /// The source has sent a reply that cannot be used. The next request follows soon.
    pub(crate) fn on_useless_reply(&mut self, now: Nanos) {
        if let Some(transfer) = &mut self.transfer {
            transfer.timeout_at = transfer.timeout_at.min(now + NEXT_SOURCE_DELAY);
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
        // Unless another request follows, the next check switches to another source.
        transfer.timeout_at = now;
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
            transfer.keeps_source = true;
        }
    }

    /// The transfer is complete, or no longer needed. Received blocks remain on disk.
    pub(crate) fn end(&mut self) {
        self.transfer = None;
        self.pause = Nanos(0);
    }

    /// Called when the transfer has failed locally, so switching to another source right away would
    /// not help.
    pub(crate) fn fail(&mut self, now: Nanos) {
        // The worker may have more replies from the same transfer, which will fail in the same way.
        if self.transfer.take().is_some() {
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
    Message::SnapshotRequest { at_least: need.at_least, slot, digest, first, bytes_max }
}

impl Transfer {
    fn new(source: NodeId, timeout_min: Nanos) -> Self {
        Self {
            source,
            keeps_source: false,
            progress: None,
            requested: None,
            timeout_at: Nanos(0),
            timeout: RetryTimeout::new(timeout_min),
            window: FlowWindow::new(4 * BLOCK_BYTES, WINDOW_BYTES, WINDOW_TIME),
            writes: 0,
        }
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
    fn next_blocks(&mut self) -> Option<(CheckpointId, Range<u64>)> {
        let Progress { id, next, blocks } = self.progress?;
        let count = self.request_blocks();
        let requested = self.requested.as_mut()?;
        let wanted = requested.end..blocks.min(requested.end + count);
        let fits = wanted.end - next <= (self.window.limit() / BLOCK_BYTES) as u64;
        (fits && !wanted.is_empty()).then(|| {
            requested.end = wanted.end;
            (id, wanted)
        })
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
    const NOW: Nanos = Nanos(0);

    /// The slot and the first block that a request asks for.
    fn wanted(request: &Message) -> (Slot, u64) {
        let Message::SnapshotRequest { slot, first, .. } = request else { panic!("{request:?}") };
        (*slot, *first)
    }

    /// Replica 2 has sent the first block, and that is written.
    fn begun() -> Fetch {
        let mut fetch = Fetch::default();
        assert_eq!(wanted(&fetch.begin(NodeId(2), NEED, None, TIMEOUT, NOW)), (Slot::ZERO, 0));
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
        let other = |_| Some(NodeId(3));
        assert_eq!(fetch.next_source(NOW, |_| true, other), None);
        assert_eq!(fetch.next_source(NOW, |_| false, other), Some(NodeId(3)));
        assert_eq!(fetch.next_source(TIMEOUT, |_| true, other), Some(NodeId(3)));
        assert_eq!(wanted(&fetch.begin(NodeId(3), NEED, None, TIMEOUT, TIMEOUT)), (ID.slot, 1));

        fetch.start_again();
        assert_eq!(fetch.next_source(TIMEOUT, |_| false, |_| None), Some(NodeId(3)));
        assert_eq!(wanted(&fetch.begin(NodeId(3), NEED, None, TIMEOUT, TIMEOUT)), (Slot::ZERO, 0));
    }

    #[test]
    fn the_pause_after_a_failed_write_begins_short() {
        let mut fetch = begun();
        let is_due = |fetch: &Fetch, now| fetch.next_source(now, |_| true, |_| Some(NodeId(2)));
        fetch.fail(NOW);
        fetch.fail(NOW);
        assert!(is_due(&fetch, NOW).is_none() && is_due(&fetch, PAUSE_MIN).is_some());

        fetch.begin(NodeId(2), NEED, None, TIMEOUT, NOW);
        fetch.fail(NOW);
        assert!(is_due(&fetch, PAUSE_MIN).is_none());
    }

    #[test]
    fn blocks_on_disk_are_continued_only_if_their_checkpoint_is_of_use() {
        let first_request =
            |id| wanted(&Fetch::default().begin(NodeId(2), NEED, Some((id, 9)), TIMEOUT, NOW));
        assert_eq!(first_request(ID), (ID.slot, 9));
        assert_eq!(first_request(CheckpointId { slot: Slot(49), ..ID }), (Slot::ZERO, 0));
        assert_eq!(first_request(CheckpointId { cluster: 8, ..ID }), (Slot::ZERO, 0));
    }
}
