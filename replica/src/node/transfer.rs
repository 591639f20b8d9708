//! Checkpoints in transfer: a replica that no peer's log can catch up fetches a checkpoint block by
//! block, from any peer that has it. The transfer continues after a crash of either end.

use quorate_consensus::flow::{FlowWindow, RetryTimeout};
use quorate_consensus::{Nanos, NodeId, Slot};
use quorate_pmem_log::BLOCK_BYTES;
use quorate_pmem_log::CheckpointId;
use std::ops::{Range, RangeInclusive};

/// Delay after a checkpoint, own or fetched, could not be written.
pub(super) const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);

/// Bytes that are requested and not written: within this range, as many as take [`WINDOW_TIME`].
/// This is all that a transfer needs in memory at either end.
const WINDOW_BYTES: RangeInclusive<usize> = 2 * BLOCK_BYTES..=128 * BLOCK_BYTES;
/// Other messages of the source wait for at most this long behind the blocks.
const WINDOW_TIME: Nanos = Nanos::from_millis(500);
/// Number of requests into which the window is divided, so that the disk of the source, the link
/// and the own disk work at the same time.
const REQUESTS_IN_FLIGHT: u64 = 4;

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(super) source: NodeId,
    /// The next request goes to the same source, which has not failed.
    pub(super) keeps_source: bool,
    /// `None` before the first reply.
    pub(super) progress: Option<Progress>,
    /// The blocks that are requested and have not arrived. `None` until the first reply of this
    /// source is written: only that shows which checkpoint it has.
    pub(super) requested: Option<Range<u64>>,
    /// When another source is asked, unless something arrives before.
    pub(super) timeout_at: Nanos,
    pub(super) timeout: RetryTimeout,
    pub(super) window: FlowWindow,
    /// Number of replies that the worker has not written yet.
    pub(super) writes: usize,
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
    pub(super) fn new(source: NodeId, timeout_min: Nanos) -> Self {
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

    /// The source has other bytes than those that have arrived, which are discarded.
    pub(super) fn start_again(&mut self) {
        self.progress = None;
        self.requested = None;
        self.keeps_source = true;
    }

    /// A request was sent, or a part of a reply arrived.
    pub(super) fn extend_timeout(&mut self, now: Nanos) {
        self.timeout_at = now + self.timeout.get();
    }

    /// Number of blocks per request.
    pub(super) fn request_blocks(&self) -> u64 {
        ((self.window.limit() / BLOCK_BYTES) as u64 / REQUESTS_IN_FLIGHT).max(1)
    }

    /// The next blocks to request, if the window has room for them.
    pub(super) fn next_request(&mut self) -> Option<(CheckpointId, Range<u64>)> {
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
    pub(super) fn expects(&self, id: CheckpointId, first: u64, blocks: u64) -> bool {
        match (self.progress.filter(|progress| progress.id == id), &self.requested) {
            (Some(_), Some(requested)) => first == requested.start,
            // A source that has no block behind the last one answers with the first.
            (Some(Progress { next, .. }), None) => {
                self.writes == 0 && (first == next || next >= blocks)
            }
            (None, _) => self.writes == 0,
        }
    }

    /// Slot, next block, and number of blocks.
    pub(super) fn progress(&self) -> Option<(Slot, u64, u64)> {
        self.progress.map(|Progress { id, next, blocks }| (id.slot, next, blocks))
    }
}
