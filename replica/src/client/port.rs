//! What the library's own ports and the simulator need from a [`Handle`].

use crate::client::consistency::Consistency;
use crate::client::handle::Handle;
use crate::client::operations::Operation;
use crate::client::outcome::GroupOutcome;
use crate::client::pending::Pending;
use crate::client::request::{Body, ReadKey};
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
    /// Proposes one complete command group (a header and its commands, see
    /// [`quorate_consensus::batch`]). This is for clients that assign their own sequence numbers,
    /// so that they can continue their session on another replica. Such sessions are opened and
    /// closed by commands to the control session.
    ///
    /// Resolves when this replica has applied the group, and also returns the applied slot. A retry
    /// returns the original outcome.
    #[must_use]
    fn propose_group(&self, group: Bytes) -> Pending<(Slot, GroupOutcome)>;

    /// Runs the queries of `count` different callers. Resolves to the replies to the first ones, at
    /// least one. [`crate::Reason::QueryFailed`] only concerns the first query.
    #[must_use]
    fn query_separately(&self, count: u32, queries: Bytes, consistency: Consistency) -> Pending;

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
    fn propose_group(&self, group: Bytes) -> Pending<(Slot, GroupOutcome)> {
        self.submit(|reply| Body::Group { bytes: group, reply })
    }

    fn query_separately(&self, count: u32, queries: Bytes, consistency: Consistency) -> Pending {
        self.read(count, queries, ReadKey { terms: self.terms, consistency, are_separate: true })
    }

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
