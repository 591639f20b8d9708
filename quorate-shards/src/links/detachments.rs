//! The bookkeeping for the detach protocol in `detach.rs`.

use super::{ShardId, shard_of};
use quorate_consensus::NodeId;
use quorate_transport::{OpNumber, RegionId};
use std::collections::{BTreeMap, BTreeSet};

/// Detached peers that may still write, and the memory that we keep until they stop. Region IDs
/// refer to the underlying transport.
#[derive(Default)]
pub(super) struct Detachments {
    pub(super) pending: BTreeMap<(ShardId, NodeId), Detachment>,
    /// Regions that their shard has unregistered, with their lengths. The memory remains until no
    /// detachment holds the region.
    pub(super) unregistered: BTreeMap<RegionId, usize>,
}

pub(super) struct Detachment {
    pub(super) token: u64,
    /// Regions that the peer can still write to.
    pub(super) held: BTreeSet<RegionId>,
}

/// Messages about detachments that are still to be sent in this epoch of the control channel.
#[derive(Default)]
pub(super) struct DetachMessages {
    /// Detachments that this host has requested.
    pub(super) requests: BTreeSet<ShardId>,
    /// Answers to the peer: the token, and the write that must complete first.
    pub(super) answers: BTreeMap<ShardId, (u64, OpNumber)>,
}

impl Detachments {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.unregistered.is_empty()
    }

    /// The shards that are being detached from `peer`.
    pub(super) fn with(&self, peer: NodeId) -> impl Iterator<Item = ShardId> + '_ {
        self.pending.keys().filter(move |(_, from)| *from == peer).map(|(id, _)| *id)
    }

    /// Whether a detached peer can still write to the region.
    pub(super) fn hold(&self, region: RegionId) -> bool {
        let id = shard_of(region).0;
        let of_shard = (id, NodeId(0))..=(id, NodeId(u16::MAX));
        self.pending.range(of_shard).any(|(_, detachment)| detachment.held.contains(&region))
    }
}

impl DetachMessages {
    /// Queues all requests again after the control channel has reconnected.
    pub(super) fn restart(&mut self, detached: impl Iterator<Item = ShardId>) {
        *self = Self { requests: detached.collect(), answers: BTreeMap::new() };
    }
}
