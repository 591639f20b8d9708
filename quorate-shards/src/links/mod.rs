//! Multiplexes many shards over one transport.
//!
//! A [`Multiplexer`] shares a host's connections (its links) among shards. Each shard gets a
//! [`ShardTransport`], which implements [`Transport`](quorate_transport::Transport).
//!
//! Each host picks a random epoch ID for every pair of shard and peer, and sends it in a `hello`
//! message. A channel's incarnation is a number that changes whenever the channel reconnects. For a
//! shard's channel, it is a hash of the link's incarnations and both epoch IDs. This lets a shard
//! reset its channels to a peer ([`Transport::reset`](quorate_transport::Transport::reset)) just by
//! picking a new epoch ID, without disturbing the link or other shards. Stale data is still
//! rejected (contract TC5), because ring records and rows include the incarnation, and control
//! messages include part of it.
//!
//! ```text
//! control message = kind u8, body
//!   0 message: shard u16, tag u32 (low half of the sender's incarnation of the channel), bytes
//!   1 hello:   (shard u16, epoch ID u64)*      the shard exists; its regions can be written
//!   2 bye:     (shard u16)*                    the shard was closed or reset
//! region          = shard << 18 | region       region IDs of a shard are below 2^18
//! ```
//!
//! There is one case in which shards are not isolated from each other. If a peer writes to a region
//! after [`Transport::revoke`](quorate_transport::Transport::revoke), the data channel fails for
//! all shards. Replicas avoid this by never revoking a current member's write access.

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

/// The maximum number of shards in one process.
pub const SHARDS_MAX: u16 = 1 << 14;

const REGION_BITS: u32 = 18;

/// A shard's ID, which must be less than [`SHARDS_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardId(pub u16);

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The error returned when a shard cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ShardError {
    /// The shard is already open in this process.
    #[error(
        "shard {0} is already open in this process: use its existing handle, or close it and wait \
         until it has stopped"
    )]
    Exists(ShardId),
    /// The shard ID is too large.
    #[error("shard ID {0} is too large: IDs range from 0 to {max}", max = SHARDS_MAX - 1)]
    TooHigh(ShardId),
    /// The transport rejected one of the shard's peers.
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
