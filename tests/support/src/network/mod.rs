//! An in-process transport with fault injection.
//!
//! [`MemoryNetwork::endpoint`] creates one replica's endpoint. Flushed operations are queued, and
//! take effect when the receiver polls, as they would over sockets. On a single thread, a seed
//! reproduces the run exactly. With several threads, the network can connect a normal cluster
//! inside one process.
//!
//! You can inject faults into one direction of a link ([`MemoryNetwork::stall`],
//! [`MemoryNetwork::delay`]), a channel ([`MemoryNetwork::fail`]), a whole link
//! ([`MemoryNetwork::cut`]), or the writes that arrive at a replica ([`Landing`]). Some of these
//! faults deliberately violate the transport contract.

mod endpoint;
mod links;

pub use endpoint::MemoryTransport;
pub use links::MemoryNetwork;

use quorate_consensus::NodeId;

/// The largest number of queued bytes per direction of a channel. Beyond this, posting fails with
/// [`quorate_transport::PostError::Full`].
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The largest number of queued operations per direction of a channel. Beyond this, posting fails
/// with [`quorate_transport::PostError::Full`].
pub const QUEUE_OPERATIONS_MAX: usize = 1 << 16;
/// The number of polls, of either end, after which a failed channel is rebuilt, unless it is cut.
pub const BACK_OFF_POLLS: u32 = 4;

/// How one-sided writes become visible at a replica. By default, immediately and completely.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Landing {
    /// Writes become visible in pieces of this size (1, 8, 64, an MTU). Each poll reveals some of
    /// them, in any order.
    pub tear_bytes: Option<usize>,
    /// The number of polls before a received write becomes visible.
    pub late_polls: u32,
    /// Whether completions with [`quorate_transport::Level::Accepted`] precede visibility, as for a
    /// verbs WRITE. Completions with `Visible` never do.
    pub complete_early: bool,
    /// Whether writes in flight at a failed channel can still arrive, and overwrite bytes of the
    /// next epoch. This violates TC1. None of these bytes may be valid.
    pub ghosts: bool,
    /// Whether writes continue to arrive after `revoke`. This violates TC4.
    pub broken_fence: bool,
}

/// The two ends of a link. The lower ID is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Pair(NodeId, NodeId);

impl Pair {
    fn of(a: NodeId, b: NodeId) -> Self {
        Self(a.min(b), a.max(b))
    }

    /// 0 or 1.
    fn side(self, node: NodeId) -> usize {
        usize::from(node == self.1)
    }
}

#[cfg(test)]
mod tests;
