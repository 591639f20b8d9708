//! [`SendRing`] tracks which bytes of the send buffer, and how many requests, are in flight.

use super::protocol::MESSAGE_BYTES;

/// A position in the sequence of all requests. It doubles as the ID of the request that ends there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Mark {
    /// Both counters wrap around.
    requests: u32,
    bytes: u32,
}

impl Mark {
    pub(super) fn id(self) -> u64 {
        u64::from(self.requests) << 32 | u64::from(self.bytes)
    }

    const fn since(self, earlier: Self) -> Self {
        Self {
            requests: self.requests.wrapping_sub(earlier.requests),
            bytes: self.bytes.wrapping_sub(earlier.bytes),
        }
    }
}

/// Manages the send buffer as a ring, along with the send queue's entries.
///
/// Most requests are unsignaled, since a completion can cost a wake-up. We signal one after every
/// quarter of the ring or of the queue, which guarantees that a completion is on its way whenever
/// either is full.
#[derive(Debug)]
pub(super) struct SendRing {
    /// A power of two. Space is taken in multiples of [`MESSAGE_BYTES`], so that a control message
    /// never wraps around.
    bytes: u32,
    depth: u32,
    posted: Mark,
    signaled: Mark,
    completed: Mark,
}

impl SendRing {
    pub(super) fn new(bytes: u32, depth: u32) -> Self {
        let start = Mark::default();
        Self { bytes, depth, posted: start, signaled: start, completed: start }
    }

    /// Where the bytes of the next request go.
    pub(super) const fn offset(&self) -> usize {
        (self.posted.bytes % self.bytes) as usize
    }

    /// Maximum length of the next request: 0 or at least [`MESSAGE_BYTES`].
    pub(super) fn free_bytes(&self) -> usize {
        let in_flight = self.posted.since(self.completed);
        if in_flight.requests == self.depth {
            return 0;
        }
        ((self.bytes - in_flight.bytes) as usize).min(self.bytes as usize - self.offset())
    }

    /// Adds a request of `length` bytes. Returns its ID and whether it must be signaled. Empty
    /// requests are always signaled.
    pub(super) fn push(&mut self, length: usize) -> (u64, bool) {
        let taken = length.next_multiple_of(MESSAGE_BYTES) as u32;
        self.posted.requests = self.posted.requests.wrapping_add(1);
        self.posted.bytes = self.posted.bytes.wrapping_add(taken);

        let unsignaled = self.posted.since(self.signaled);
        let is_signaled = length == 0
            || unsignaled.requests >= self.depth / 4
            || unsignaled.bytes >= self.bytes / 4;
        if is_signaled {
            self.signaled = self.posted;
        }
        (self.posted.id(), is_signaled)
    }

    /// Records that request `id` has completed, along with all earlier requests.
    pub(super) const fn complete(&mut self, id: u64) {
        self.completed = Mark { requests: (id >> 32) as u32, bytes: id as u32 };
    }

    /// Whether a signaled request is in flight.
    pub(super) fn awaits_completion(&self) -> bool {
        self.signaled != self.completed
    }

    /// Whether all requests are known to have completed.
    pub(super) fn is_idle(&self) -> bool {
        self.posted == self.completed
    }
}
