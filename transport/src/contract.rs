//! The [`Transport`] trait, which defines what the protocol expects from the network.
//!
//! A transport keeps two channels to each peer. The *data* channel carries one-sided writes into
//! memory regions that the peer has granted access to. The *control* channel carries messages.
//!
//! An *epoch* is the lifetime of one connection on a channel, from [`Event::LinkUp`] to
//! [`Event::LinkDown`]. Each epoch is identified by a number, its *incarnation*. A *lasting* grant
//! ([`Transport::grant`]) survives reconnects, whereas a grant from [`Transport::grant_for_epoch`]
//! ends with its epoch.
//!
//! Every transport must follow this contract:
//!
//! * **TC1 FIFO or failure.** Operations on one channel take effect in the order in which they were
//!   posted. After a failure, no later operation takes effect until the channel has reconnected
//!   with a new incarnation ([`Event::LinkDown`], then [`Event::LinkUp`]). The outcome of
//!   operations that were in flight is unknown.
//! * **TC2 No atomicity.** While a write is in progress, a reader may see any mixture of old and
//!   new bytes. If a crash or a fence interrupts the write, that mixture is permanent.
//! * **TC3 Completion levels.** Each completion states its [`Level`]: the write was accepted by the
//!   remote end, is visible to its CPU, or is durable.
//! * **TC4 Fence.** Once [`Transport::revoke`] returns, the peer can no longer change any byte of
//!   the region under that grant. Every write that succeeds from the peer's point of view is
//!   already visible in the region by then, even if the peer only learns of the success later. The
//!   only exception is a device reset, which [`Transport::device_resets`] reports.
//! * **TC5 Incarnations.** Bytes from an older incarnation are never valid in a newer one. They may
//!   still arrive late and overwrite newer bytes, so a writer must detect when a record is not
//!   being consumed.

use bytes::{Bytes, BytesMut};
use quorate_consensus::{Incarnation, NodeId};
use quorate_ffi::pool::BufferPool;
use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

/// Identifies a region within one replica. Both ends derive the ID from the region's purpose; see
/// [`RegionId::inbox`] and [`RegionId::row`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RegionId(pub u32);

impl RegionId {
    /// The ring that receives `writer`'s records.
    #[must_use]
    pub const fn inbox(writer: NodeId) -> Self {
        Self(0x1_0000 | writer.0 as u32)
    }

    /// The region that receives `writer`'s row.
    #[must_use]
    pub const fn row(writer: NodeId) -> Self {
        Self(0x2_0000 | writer.0 as u32)
    }
}

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

/// The two channels to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Channel {
    /// Ordered messages.
    Control,
    /// One-sided writes.
    Data,
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Control => "control",
            Self::Data => "data",
        })
    }
}

/// How far a write has progressed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Level {
    /// The remote end has received the write, and will complete it unless it crashes (a verbs WRITE
    /// completion).
    Accepted,
    /// The remote CPU can read the bytes.
    Visible,
    /// The bytes survive a power failure at the remote end.
    Durable,
}

/// Something that happened since the last poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A channel is up, and both ends have agreed on `incarnation` for this epoch of the channel.
    /// You can now write to the regions that the peer has granted.
    LinkUp {
        /// The peer.
        peer: NodeId,
        /// The channel.
        channel: Channel,
        /// The incarnation of this epoch.
        incarnation: Incarnation,
    },
    /// A channel failed. The outcome of operations without a completion is unknown.
    LinkDown {
        /// The peer.
        peer: NodeId,
        /// The channel.
        channel: Channel,
        /// The reason, for the operator.
        reason: String,
    },
    /// A message arrived on the control channel.
    Control {
        /// The sender.
        peer: NodeId,
        /// The message.
        message: Bytes,
    },
    /// A hint that `peer` wrote to `region`. You get one when the last byte of a write arrives or
    /// afterwards, and you may also get some while the write is still incomplete. A transport
    /// without hints (verbs) returns `false` from [`Transport::hints`].
    Written {
        /// The writer.
        peer: NodeId,
        /// The region.
        region: RegionId,
    },
    /// Part of a long write or message from `peer` has arrived. A transport whose links can be slow
    /// reports this, so that the peer is not considered dead while its heartbeats are queued behind
    /// that data.
    Receiving {
        /// The sender.
        peer: NodeId,
        /// The channel.
        channel: Channel,
    },
    /// All writes to `peer` up to and including `through` reached `level`.
    Completed {
        /// The peer.
        peer: NodeId,
        /// The last of these writes.
        through: OpNumber,
        /// The level that they reached.
        level: Level,
    },
    /// A replica that is not a peer tried to connect and was rejected. It will try again, so the
    /// caller may [add](Transport::add_peer) it. This is how a cluster reconnects with a member
    /// that has lost its disk, and with it the other members' IDs and addresses.
    UnknownPeer {
        /// The replica.
        peer: NodeId,
        /// Its address, to pass to [`Transport::add_peer`]. `None` if it could not prove that it is
        /// a replica.
        address: Option<String>,
    },
    /// A cluster was replaced, so this replica must stop for good if it belongs to it. Only report
    /// this if the sender listens at a peer's address, and has authenticated as a peer would have
    /// to. See [`Transport::announce_recovery`].
    Recovered {
        /// The peer at whose address the sender listens.
        peer: NodeId,
        /// The ID of the old cluster.
        lost: u64,
        /// The ID of the new cluster.
        successor: u64,
    },
}

impl Event {
    /// The peer that the event concerns.
    #[must_use]
    pub const fn peer(&self) -> NodeId {
        match self {
            Self::LinkUp { peer, .. }
            | Self::LinkDown { peer, .. }
            | Self::Control { peer, .. }
            | Self::Written { peer, .. }
            | Self::Receiving { peer, .. }
            | Self::Completed { peer, .. }
            | Self::UnknownPeer { peer, .. }
            | Self::Recovered { peer, .. } => *peer,
        }
    }
}

/// Numbers the writes within one epoch of a data channel, starting at 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct OpNumber(pub u64);

/// When to report a write's completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signaling {
    /// As soon as possible. The caller is waiting for the completion, so it also wakes
    /// [`Transport::park`]. The same applies to a later [`Transport::write`] to that region.
    Prompt,
    /// Within a few milliseconds as long as the caller polls, or together with a later write's
    /// completion.
    Lazy,
}

/// Why an operation could not be posted. The operation had no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PostError {
    /// The channel is down until [`Event::LinkUp`].
    #[error("the connection to replica {0} is down; retry when it is back up")]
    Down(NodeId),
    /// The send queue is full. This is backpressure, so retry after the next poll.
    #[error("the send queue to replica {0} is full; retry when it has drained")]
    Full(NodeId),
    /// The replica is not a peer.
    #[error(
        "cannot send to replica {0}, because it is not one of this transport's peers; add it with \
         `add_peer` first"
    )]
    Unknown(NodeId),
    /// The operation is too large for the transport.
    #[error(
        "cannot send {length} bytes in one operation; this transport's limit is {limit} bytes, so \
         split the data into smaller operations"
    )]
    TooLarge {
        /// The requested size.
        length: usize,
        /// The largest possible size.
        limit: usize,
    },
}

/// An error from an operation on a region.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RegionError {
    /// The region is already registered.
    #[error("memory region {0} is already registered with the transport; unregister it first")]
    Exists(RegionId),
    /// The region is not registered.
    #[error("memory region {0} is not registered with the transport; register it first")]
    Missing(RegionId),
    /// The memory is not available.
    #[error("cannot allocate {1} bytes for memory region {0}: {2}")]
    Refused(RegionId, usize, String),
    /// This transport, or the one that the channel currently runs over, only supports grants that
    /// outlast the channel.
    #[error(
        "cannot grant replica {1} access to memory region {0} for one connection only, because the \
         transport in use only supports access that survives a reconnect; use `grant` instead, or \
         an RDMA connection"
    )]
    Lasting(RegionId, NodeId),
    /// A grant for one epoch was revoked, and cannot be renewed in the same epoch.
    #[error(
        "replica {1}'s write access to region {0} was revoked, and cannot be granted again \
         until it reconnects"
    )]
    Fenced(RegionId, NodeId),
}

/// Why a peer could not be added.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeerError {
    /// The transport cannot add peers.
    #[error(
        "this transport cannot add peers while it is running; restart it with replica {0} in its \
         list of peers"
    )]
    Fixed(NodeId),
    /// The address is invalid, or the peer is the replica itself.
    #[error("cannot add replica {0} at {1:?} as a peer: {2}")]
    Unusable(NodeId, String, String),
}

/// Wakes a thread in [`Transport::park`], from any thread.
pub trait Wake: Send + Sync {
    /// Makes the current or the next `park` return immediately. This may be a system call, so
    /// callers first check whether the thread is parked.
    fn wake(&self);
}

/// The state of a link, for the operator.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LinkStatus {
    /// Whether the control channel is up.
    pub control_up: bool,
    /// Whether the data channel is up.
    pub data_up: bool,
    /// What the data channel runs over: "tcp", "rdma", "shm", "memory", or a name chosen by a
    /// custom network.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "transport"))]
    pub transport: TransportName,
    /// What the control channel runs over.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "transport"))]
    pub control_transport: TransportName,
    /// What both channels are configured to run over. Empty if the transport has no fallback.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "transport"))]
    pub configured_transport: TransportName,
    /// Whether the control channel may use another transport without counting as a fallback. This
    /// is set for devices that may be unable to carry the control channel, such as most iWARP
    /// devices, because the operator has nothing to fix there.
    #[cfg_attr(feature = "serde", serde(default))]
    pub control_may_differ: bool,
    /// The RDMA device that the link uses, or has last tried. Empty if there is none.
    #[cfg_attr(feature = "serde", serde(default))]
    pub device: String,
    /// That device's user space driver, such as `mlx5`.
    #[cfg_attr(feature = "serde", serde(default))]
    pub provider: String,
    /// What has arrived from the peer with wrong bytes in the last hour. Empty if nothing has.
    #[cfg_attr(feature = "serde", serde(default))]
    pub corruption: String,
    /// The wire version that both ends have agreed on. `None` while the link is down, and if the
    /// transport doesn't negotiate one.
    #[cfg_attr(feature = "serde", serde(default))]
    pub wire_version: Option<u8>,
    /// Whether the link is up and everything on it is encrypted.
    #[cfg_attr(feature = "serde", serde(default))]
    pub encrypted: bool,
    /// Bytes in the send queues.
    pub queued_bytes: usize,
    /// Bytes that were copied into registered memory for the peer. A copy that serves several peers
    /// is counted for the first of them.
    #[cfg_attr(feature = "serde", serde(default))]
    pub staged_bytes: u64,
    /// The number of times a channel was rebuilt after a failure.
    pub reconnects: u64,
    /// The number of times a channel came up as a [fallback](Self::is_fallback). Unlike the
    /// transport names, this still shows a fallback after it is over.
    #[cfg_attr(feature = "serde", serde(default))]
    pub fallbacks: u64,
    /// The last failure; empty if there was none.
    pub last_error: String,
}

/// An alias, because serde would try to borrow a field of type `&str` from its input.
type TransportName = &'static str;

/// Reads the name of a built-in transport, or `other`.
#[cfg(feature = "serde")]
fn transport<'de, D: serde::Deserializer<'de>>(from: D) -> Result<&'static str, D::Error> {
    let name: String = serde::Deserialize::deserialize(from)?;
    let mut known = ["", "tcp", "rdma", "shm", "memory"].into_iter();
    Ok(known.find(|known| *known == name).unwrap_or("other"))
}

impl LinkStatus {
    /// Whether a channel is up, but not running over the configured transport. `last_error` gives
    /// the reason.
    #[must_use]
    pub fn is_fallback(&self) -> bool {
        let differs = |transport| {
            !self.configured_transport.is_empty() && transport != self.configured_transport
        };
        self.data_up && differs(self.transport)
            || self.control_up && !self.control_may_differ && differs(self.control_transport)
    }
}

/// One replica's connections to its peers. It is used from a single thread, and only `park` blocks.
///
/// Implement this trait for a network that has one-sided writes. For a network of byte streams, you
/// only need to implement `quorate::streams::Connector`.
pub trait Transport: Send {
    /// This replica's ID.
    fn local(&self) -> NodeId;

    /// The current peers, in order of their IDs.
    fn peers(&self) -> Vec<NodeId>;

    /// Adds a peer, or changes an existing peer's address.
    ///
    /// The format of `address` depends on the transport (`HOST:PORT` for TCP). Pass an empty
    /// address if the peer will connect to this replica; that leaves an existing address unchanged.
    /// If the peer is not found at `address`, the transport also tries an address that it was
    /// created with.
    ///
    /// The channels come up ([`Event::LinkUp`]) once both ends have added each other. Before
    /// calling this, register and grant the regions that the peer will write to.
    ///
    /// # Errors
    /// [`PeerError`]. Nothing is changed in that case.
    fn add_peer(&mut self, peer: NodeId, _address: &str) -> Result<(), PeerError> {
        if self.peers().contains(&peer) { Ok(()) } else { Err(PeerError::Fixed(peer)) }
    }

    /// Checks that a peer could be reached at `address`, without contacting it. A membership change
    /// is rejected if this fails. The default implementation accepts any string.
    ///
    /// # Errors
    /// Return an error that tells the operator what is wrong with the address.
    fn check_address(&self, _address: &str) -> io::Result<()> {
        Ok(())
    }

    /// Removes a peer. Its channels are closed when this returns, operations in flight are dropped,
    /// and its attempts to connect are rejected. A peer that is added again gets channels with new
    /// incarnations. A transport with a fixed set of peers does nothing.
    fn remove_peer(&mut self, _peer: NodeId) {}

    /// Releases the memory of a region. All grants must have been revoked.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    fn unregister(&mut self, _region: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    /// Allocates a zeroed region of `length` bytes for peers to write to.
    ///
    /// # Errors
    /// [`RegionError`] if the region exists or the memory is not available.
    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError>;

    /// Allows `peer` to write to `region`, in this and later epochs of the channel, until revoked.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError>;

    /// Allows `peer` to write to `region`, but only during the current epoch of its data channel.
    ///
    /// The current epoch is the one that began with the last [`Event::LinkUp`] that you polled. If
    /// the channel has gone down since then, this call grants nothing, and the next epoch's writes
    /// wait for a new grant.
    ///
    /// The transport revokes the grant when the epoch ends, so the region is already fenced (TC4)
    /// by the time you poll [`Event::LinkDown`]. The grant never admits a write from another epoch,
    /// not even one that arrives late. Once revoked, it cannot be renewed in the same epoch, and
    /// writes in later epochs wait for a new grant. Passive followers depend on this.
    ///
    /// The two kinds of grant replace each other. If the peer has a lasting grant for the region,
    /// this call first revokes it, as [`Transport::revoke`] would. A later [`Transport::grant`]
    /// replaces this grant with a lasting one.
    ///
    /// # Automatic grants after a fallback
    /// A channel may reconnect over a transport that only supports lasting grants, as when RDMA
    /// falls back to TCP. The implementation may then grant the region for the new epoch without
    /// being asked. If it does, it follows this order:
    ///
    /// 1. A call to [`Transport::poll`] reports that the old epoch has ended.
    /// 2. The region stays fenced until you poll again. If you read it now, you miss none of the
    ///    old epoch's writes.
    /// 3. The next call to `poll` grants the region, and the peer may then overwrite it.
    ///
    /// # Errors
    /// [`RegionError::Missing`] if the region is not registered, and [`RegionError::Fenced`] if the
    /// grant was revoked in this epoch. [`RegionError::Lasting`] if this transport, or the one that
    /// the channel currently runs over, does not support such grants. In that case nothing is
    /// changed, and you can use [`Transport::grant`] instead.
    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        Err(RegionError::Lasting(region, peer))
    }

    /// Revokes a grant. Contract TC4 holds when this returns. If the peer writes to the region
    /// afterwards, its data channel fails.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError>;

    /// Returns how many times the device has been reset or removed. A reset destroys writes that
    /// the device has accepted but not yet placed in memory.
    ///
    /// After a revocation or the end of an epoch, the count includes every reset that may have
    /// destroyed a write under that grant. This may make a system call.
    fn device_resets(&mut self) -> u64 {
        0
    }

    /// Copies bytes from a region. Peers may write to it at the same time (contract TC2), so the
    /// caller must validate the copy.
    ///
    /// # Panics
    /// If the range is not inside the region.
    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]);

    /// Like [`Transport::copy_out`], but appends `length` bytes to `into`. A transport may override
    /// it to avoid zeroing them first.
    fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        let start = into.len();
        into.resize(start + length, 0);
        self.copy_out(region, offset, &mut into[start..]);
    }

    /// Loads an aligned little-endian word with acquire ordering, so that bytes that the same
    /// channel wrote before the word are visible to later reads. An idle follower calls this in a
    /// loop, so a transport may override it to avoid the copy.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or not inside the region.
    fn load(&self, region: RegionId, offset: usize) -> u64 {
        assert!(
            offset.is_multiple_of(8),
            "the offset of a word in a region must be a multiple of 8"
        );
        let mut word = [0; 8];
        self.copy_out(region, offset, &mut word);
        fence(Ordering::Acquire);
        u64::from_le_bytes(word)
    }

    /// Posts a one-sided write of the concatenated `pieces` to `offset` in the peer's region. The
    /// bytes are not copied, if the transport can avoid it.
    ///
    /// # Errors
    /// [`PostError`]: nothing was posted.
    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError>;

    /// Returns the pool in which replicas should build their batches. With RDMA, it is the only
    /// memory that [`Transport::write`] can send without a copy.
    #[doc(hidden)]
    fn buffer_pool(&self) -> Option<Arc<BufferPool>> {
        None
    }

    /// Like [`Transport::write`], but for up to a few hundred bytes, which are copied before this
    /// returns. The write may start without a [`Transport::flush`].
    ///
    /// # Errors
    /// [`PostError`]: nothing was posted.
    fn write_inline(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        bytes: &[u8],
        _signaling: Signaling,
    ) -> Result<OpNumber, PostError> {
        self.write(peer, region, offset, &[Bytes::copy_from_slice(bytes)])
    }

    /// Posts a message on the control channel.
    ///
    /// # Errors
    /// [`PostError`]: nothing was posted.
    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError>;

    /// Sends all posted operations, with one doorbell or system call for many of them. A transport
    /// that starts each operation when it is posted does nothing.
    fn flush(&mut self) {}

    /// Appends the events since the last poll. Never blocks.
    fn poll(&mut self, events: &mut Vec<Event>);

    /// Whether [`Transport::poll`] should be called now.
    ///
    /// A caller that is waiting for writes calls this in a loop, so it must be cheap. Events that
    /// take a system call to discover can wait for the next poll, which follows within microseconds
    /// anyway.
    fn has_events(&mut self) -> bool {
        true
    }

    /// Blocks until there may be events, [`Wake::wake`] is called, or the timeout expires.
    fn park(&mut self, timeout: Duration);

    /// A handle for waking this transport from other threads.
    fn waker(&self) -> Arc<dyn Wake>;

    /// Makes [`Transport::park`] return whenever `source` has new input, until `source` is closed.
    /// The caller must read that input after [`Transport::poll`] and before parking again.
    ///
    /// # Errors
    /// `Unsupported` if the transport does not block on file descriptors, or the underlying OS
    /// error.
    fn wake_on(&mut self, _source: BorrowedFd<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether a source passed to [`Transport::wake_on`] may have received new input since the last
    /// call, as far as [`Transport::poll`] and [`Transport::park`] have seen.
    fn take_readable(&mut self) -> bool {
        true
    }

    /// Whether every write causes an [`Event::Written`]. If not, the caller must check its regions
    /// after each poll.
    fn hints(&self) -> bool {
        false
    }

    /// Closes both channels to `peer` after a protocol error, and rebuilds them after the usual
    /// backoff. [`Event::LinkDown`] follows.
    fn reset(&mut self, peer: NodeId, reason: &str);

    /// Tells the transport that writes from `peer` have arrived with wrong bytes, or not at all. If
    /// it can send them another way, it ends the data channel's epoch to do so.
    fn report_corruption(&mut self, _peer: NodeId, _what: &str) {}

    /// Sets the cluster ID, which must not be 0. From now on the transport rejects members of other
    /// clusters in its handshake, if it has one. Peers without a cluster ID are accepted.
    ///
    /// `recovered_from` is the cluster that this one replaced after a quorum loss. Its members are
    /// rejected, and told why.
    fn set_cluster(&mut self, _cluster: u64, _recovered_from: Option<u64>) {}

    /// Adds `lost` to the clusters that `successor` has replaced. This replica may be in either.
    ///
    /// Returns whether the transport's handshake gives a replica of `lost` that dials this one an
    /// [`Event::Recovered`], even if they are not peers. Otherwise the caller adds it as a peer,
    /// and tells it itself.
    fn announce_recovery(&mut self, _lost: u64, _successor: u64) -> bool {
        false
    }

    /// Whether this epoch of the control channel leads to the process that listens at `peer`'s
    /// address. Implement this if a process elsewhere can connect under that ID, as a copy of the
    /// peer would. If it takes time to find out, return `false`, and the caller asks again.
    fn is_at_address(&mut self, _peer: NodeId, _epoch: Incarnation) -> bool {
        true
    }

    /// Tells the transport this replica's address, once the replica belongs to a cluster.
    ///
    /// From then on, a peer that does not know this replica should get an [`Event::UnknownPeer`]
    /// with that address. If a transport does not report this event, an empty replica can only
    /// join through the members that it was started with.
    fn advertise(&mut self, _address: &str) {}

    /// The state of the link to `peer`.
    fn status(&self, peer: NodeId) -> LinkStatus;
}

impl fmt::Debug for dyn Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transport({})", self.local())
    }
}
