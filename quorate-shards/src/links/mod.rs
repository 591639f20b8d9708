//! Shards: many state machines over one transport.
//!
//! A [`Multiplexer`] shares the links of a process among *shards*. Each shard uses a
//! [`ShardTransport`], which implements [`Transport`](quorate_transport::Transport).
//!
//! Each end chooses a random *epoch ID* for each shard and peer, and sends it in a `hello`. The
//! incarnation of a shard's channel is a hash of the link's incarnations and both epoch IDs. So one
//! shard can reset its channels to a peer
//! ([`Transport::reset`](quorate_transport::Transport::reset)) without an effect on the link and
//! other shards. Contract TC5 holds, since ring records and rows contain the incarnation, and
//! control messages a part of it.
//!
//! ```text
//! control message = kind u8, body
//!   0 message: shard u16, tag u32 (low half of the sender's incarnation of the channel), bytes
//!   1 hello:   (shard u16, epoch ID u64)*      the shard exists; its regions can be written
//!   2 bye:     (shard u16)*                    the shard was closed or reset
//! region          = shard << 18 | region       region IDs of a shard are below 2^18
//! ```
//!
//! Shards are not isolated in one case: if a peer writes to a region after
//! [`Transport::revoke`](quorate_transport::Transport::revoke), the data channel fails for all
//! shards. Replicas do not revoke grants of current members.

mod activity;
mod detach;
mod detachments;
mod endpoint;
mod multiplexer;
mod peers;

#[cfg(test)]
mod members_tests;
#[cfg(test)]
mod tests;

pub use endpoint::ShardTransport;
pub use multiplexer::Multiplexer;

use quorate_transport::{PeerError, RegionId};

/// The largest number of shards in one process.
pub const SHARDS_MAX: u16 = 1 << 14;

const REGION_BITS: u32 = 18;

/// The number of a shard, below [`SHARDS_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardId(pub u16);

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// An error of opening a shard.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShardError {
    /// The shard is already open in this process.
    #[error("shard {0} is open in this process already")]
    Exists(ShardId),
    /// The number is too high.
    #[error("shard {0} is above the limit: numbers go from 0 to {max}", max = SHARDS_MAX - 1)]
    TooHigh(ShardId),
    /// A peer was rejected.
    #[error(transparent)]
    Peer(PeerError),
}

fn region_of(shard: ShardId, region: RegionId) -> RegionId {
    debug_assert!(region.0 < 1 << REGION_BITS, "{region:?}");
    RegionId(u32::from(shard.0) << REGION_BITS | region.0)
}

fn shard_of(region: RegionId) -> (ShardId, RegionId) {
    (ShardId((region.0 >> REGION_BITS) as u16), RegionId(region.0 & ((1 << REGION_BITS) - 1)))
}
