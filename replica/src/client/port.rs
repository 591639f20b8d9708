//! What the library's own ports and the simulator need from a [`Handle`].

use crate::client::handle::Handle;
use crate::client::operations::Operation;
use crate::client::pending::Pending;
use crate::events::feed::EventSource;
use crate::events::position::Position;
use crate::events::store::LocalSource;
use bytes::Bytes;
use quorate_consensus::{Nanos, Slot};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Requests in the terms of the wire protocol. The `quorate` crate does not export this trait, so
/// applications cannot call these methods.
pub trait PortRequests {
    /// Like [`Handle::subscribe_to`], but leaves the events encoded.
    #[must_use]
    fn event_source(&self, topic: &str, after: Position) -> Box<dyn EventSource>;

    /// The shortest time for which the followers wait for a silent leader.
    #[must_use]
    fn election_timeout(&self) -> Nanos;

    /// Reads up to 1 MiB of encoded blocks from the checkpoint at `slot`, starting at block number
    /// `first`. The result is empty after the last block. Together, the blocks form a backup, which
    /// [`crate::restore`] can turn into a new cluster.
    #[must_use]
    fn checkpoint_blocks(&self, slot: Slot, first: u64) -> Pending;

    /// The timestamp that a batch would have received in this replica's last event loop iteration.
    /// Clients that assign their own sequence numbers derive their deadlines from it.
    #[must_use]
    fn stamp_ms(&self) -> u64;

    /// The encoded [`crate::ApplicationIdentity`], for a client's handshake.
    #[must_use]
    fn application(&self) -> Bytes;

    /// Whether the state machine is running a query right now.
    #[must_use]
    fn is_querying(&self) -> bool;
}

impl PortRequests for Handle {
    fn event_source(&self, topic: &str, after: Position) -> Box<dyn EventSource> {
        Box::new(LocalSource::new(Arc::clone(&self.shared.events), topic, after))
    }

    fn election_timeout(&self) -> Nanos {
        self.shared.election_timeout
    }

    fn checkpoint_blocks(&self, slot: Slot, first: u64) -> Pending {
        self.operate(|reply| Operation::Blocks { slot, first, reply })
    }

    fn stamp_ms(&self) -> u64 {
        self.shared.stamp_ms.load(Ordering::Relaxed)
    }

    fn application(&self) -> Bytes {
        self.shared.application.clone()
    }

    fn is_querying(&self) -> bool {
        self.shared.is_querying.load(Ordering::Relaxed)
    }
}
