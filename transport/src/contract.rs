//! The [`Transport`] trait: the contract between the protocol and its links.
//!
//! There are two channels per peer. The *data* channel carries one-sided writes to regions that the
//! peer has granted. The *control* channel carries messages. The contract:
//!
//! * **TC1 FIFO or failure.** Operations on one channel take effect in post order. After a failure
//!   no later operation takes effect until the channel is rebuilt under a new incarnation
//!   ([`Event::LinkDown`], then [`Event::LinkUp`]). The outcome of operations in flight is
//!   *unknown*.
//! * **TC2 No atomicity.** A reader may see any mixture of old and new bytes of an unfinished
//!   write. After a crash or a fence the mixture is permanent.
//! * **TC3 Completion levels.** A completion states its [`Level`]: accepted by the remote end,
//!   visible to its processor, or durable.
//! * **TC4 Fence.** When [`Transport::revoke`] returns, the peer's grant no longer changes any byte
//!   of the region, and every write that is ever reported to the peer as successful is visible.
//!   The only exception is a reset of the device, which [`Transport::device_resets`] reports.
//! * **TC5 Incarnations.** Bytes of an older incarnation are never valid in a newer one. They may
//!   still arrive late and overwrite newer bytes: a writer must detect that a record is not
//!   consumed.

use bytes::{Bytes, BytesMut};
use quorate_consensus::{Incarnation, NodeId};
use quorate_ffi::pool::BufferPool;
use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

/// The ID of a region within one replica. Both ends derive it from its purpose: see
/// [`RegionId::inbox`] and [`RegionId::row`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RegionId(pub u32);

impl RegionId {
    /// The ring for the records of `writer`.
    #[must_use]
    pub const fn inbox(writer: NodeId) -> Self {
        Self(0x1_0000 | writer.0 as u32)
    }

    /// The row of `writer`.
    #[must_use]
    pub const fn row(writer: NodeId) -> Self {
        Self(0x2_0000 | writer.0 as u32)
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

/// The progress of a write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Level {
    /// The remote end has received the write, and completes it unless it crashes (a verbs WRITE
    /// completion).
    Accepted,
    /// The remote processor can read the bytes.
    Visible,
    /// The bytes survive a power failure of the remote end.
    Durable,
}

/// An event since the last poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A channel is up. Both ends have agreed on `incarnation` for this epoch of the channel.
    /// Granted regions of the peer can be written.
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
    /// A hint that `peer` wrote to `region`. It arrives with or after the last byte of a write, and
    /// possibly earlier as well. A transport without hints (verbs) returns `false` from
    /// [`Transport::hints`].
    Written {
        /// The writer.
        peer: NodeId,
        /// The region.
        region: RegionId,
    },
    /// A part of a long write or message of `peer` arrived. A transport whose links can be slow
    /// reports this, so that the peer is not taken for failed while its heartbeats wait behind it.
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
    /// A replica that is no peer has tried to connect, and was rejected. It will try again, so the
    /// caller may [add](Transport::add_peer) it. This is how a cluster finds a member that has lost
    /// its disk, and with it the IDs and addresses of the others.
    Stranger {
        /// The replica.
        peer: NodeId,
        /// Its address for [`Transport::add_peer`]. `None` if it could not prove to be a replica.
        address: Option<String>,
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
            | Self::Stranger { peer, .. } => *peer,
        }
    }
}

/// The number of a write in one epoch of a data channel, from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct OpNumber(pub u64);

/// When the completion of a write is reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signaling {
    /// As soon as possible: the caller waits for it, so it also ends [`Transport::park`]. The same
    /// holds for a later [`Transport::write`] to that region.
    Prompt,
    /// Within some milliseconds while the caller polls, or with that of a later write.
    Lazy,
}

/// An error of posting an operation. The operation has no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PostError {
    /// The channel is down until [`Event::LinkUp`].
    #[error("the link to replica {0} is down")]
    Down(NodeId),
    /// The send queue is full. This is back-pressure: retry after the next poll.
    #[error("the send queue to replica {0} is full")]
    Full(NodeId),
    /// The replica is not a peer.
    #[error("replica {0} is not a peer of this transport")]
    Unknown(NodeId),
    /// The operation is too large for the transport.
    #[error("{length} bytes are more than the limit of {limit}")]
    TooLarge {
        /// The requested size.
        length: usize,
        /// The largest possible size.
        limit: usize,
    },
}

/// An error of an operation on a region.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RegionError {
    /// The region is already registered.
    #[error("region {0:?} is already registered")]
    Exists(RegionId),
    /// The region is not registered.
    #[error("region {0:?} is not registered")]
    Missing(RegionId),
    /// The memory is not available.
    #[error("region {0:?} of {1} bytes: {2}")]
    Refused(RegionId, usize, String),
    /// The transport, or the carrier of the channel at present, only supports grants that outlast
    /// the channel.
    #[error("region {0:?}: the link to replica {1} does not support grants for one epoch")]
    Lasting(RegionId, NodeId),
    /// A grant for one epoch was revoked, and cannot be renewed in the same epoch.
    #[error("region {0:?} was fenced from replica {1} in this epoch of the channel")]
    Fenced(RegionId, NodeId),
}

/// An error of adding a peer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeerError {
    /// The transport cannot add peers.
    #[error("this transport does not accept new peers: restart it with replica {0} among them")]
    Fixed(NodeId),
    /// The address is invalid, or the peer is the replica itself.
    #[error("replica {0} at {1:?} cannot be a peer: {2}")]
    Unusable(NodeId, String, String),
}

/// Wakes a thread in [`Transport::park`], from any thread.
pub trait Wake: Send + Sync {
    /// The current or the next `park` returns immediately. This may be a system call: callers first
    /// check whether the thread is parked.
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
    /// The carrier of the data channel: "tcp", "rdma", "shm", "memory", or the name that a custom
    /// network chooses.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "carrier"))]
    pub carrier: CarrierName,
    /// The carrier of the control channel.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "carrier"))]
    pub control_carrier: CarrierName,
    /// The carrier that both channels should have. Empty if the transport has no fallback.
    #[cfg_attr(feature = "serde", serde(deserialize_with = "carrier"))]
    pub configured_carrier: CarrierName,
    /// Whether the device may be unable to carry the control channel, as most iWARP devices are.
    /// Another carrier of that channel is then no fallback, since no repair would end it.
    #[cfg_attr(feature = "serde", serde(default))]
    pub control_may_differ: bool,
    /// Bytes in the send queues.
    pub queued_bytes: usize,
    /// Bytes that were copied into registered memory for the peer. A copy that serves several
    /// peers counts for the first of them.
    #[cfg_attr(feature = "serde", serde(default))]
    pub staged_bytes: u64,
    /// The number of times a channel was rebuilt after a failure.
    pub reconnects: u64,
    /// The number of times a channel came up as a [fallback](Self::is_fallback). Unlike the
    /// carriers, it still shows a fallback that has ended.
    #[cfg_attr(feature = "serde", serde(default))]
    pub fallbacks: u64,
    /// The last failure; empty if there was none.
    pub last_error: String,
}

/// An alias, because serde would try to borrow a field of type `&str` from its input.
type CarrierName = &'static str;

/// Reads the name of a built-in transport, or `other`.
#[cfg(feature = "serde")]
fn carrier<'de, D: serde::Deserializer<'de>>(from: D) -> Result<&'static str, D::Error> {
    let name: String = serde::Deserialize::deserialize(from)?;
    let mut known = ["", "tcp", "rdma", "shm", "memory"].into_iter();
    Ok(known.find(|known| *known == name).unwrap_or("other"))
}

impl LinkStatus {
    /// Whether a channel is up, but not on the configured carrier. `last_error` has the reason.
    #[must_use]
    pub fn is_fallback(&self) -> bool {
        let differs =
            |carrier| !self.configured_carrier.is_empty() && carrier != self.configured_carrier;
        self.data_up && differs(self.carrier)
            || self.control_up && !self.control_may_differ && differs(self.control_carrier)
    }
}

/// The transport of one replica, for use by one thread. Only `park` blocks.
///
/// Implement it for a network with one-sided writes. A network of byte streams only needs a
/// `quorate::streams::Connector`.
pub trait Transport: Send {
    /// This replica.
    fn local(&self) -> NodeId;

    /// The current peers, in order of their IDs.
    fn peers(&self) -> Vec<NodeId>;

    /// Adds a peer, or changes the address of an existing one.
    ///
    /// `address` has the form of the transport (`HOST:PORT` for TCP), or is empty if the peer
    /// connects to this replica. An empty address does not change an existing one. If the peer is
    /// not found there, an address that the transport was created with is tried too. The channels
    /// come up ([`Event::LinkUp`]) when both ends have each other as peers. Register and grant the
    /// regions that the peer writes before this call.
    ///
    /// # Errors
    /// [`PeerError`]: nothing was changed.
    fn add_peer(&mut self, peer: NodeId, _address: &str) -> Result<(), PeerError> {
        if self.peers().contains(&peer) { Ok(()) } else { Err(PeerError::Fixed(peer)) }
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

    /// Allocates a region of `length` zeros, for writes by peers.
    ///
    /// # Errors
    /// [`RegionError`] if the region exists or the memory is not available.
    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError>;

    /// Allows `peer` to write to `region`, in this and later epochs of the channel, until revoked.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError>;

    /// Allows `peer` to write to `region` in the current epoch of its data channel only.
    ///
    /// When the epoch ends, the grant is revoked. Contract TC4 holds before [`Event::LinkDown`] is
    /// polled, and no write of another epoch is accepted, not even a late one. After a revocation
    /// the grant is not renewed in the same epoch. Writes of later epochs wait for a new grant.
    /// Passive followers require this (decision 23).
    ///
    /// Where a channel can fall back to a carrier that only supports lasting grants, the transport
    /// may grant the region for an epoch on that carrier by itself. It does so at the first poll
    /// after the one that reported the end of the last epoch. A caller that reads the region
    /// between these polls misses no write.
    ///
    /// A lasting grant of the region to this peer is revoked first, as by [`Transport::revoke`].
    /// The current epoch is that of the last polled [`Event::LinkUp`]. If the channel is down
    /// again, nothing is granted, and writes of the next epoch wait. A later [`Transport::grant`]
    /// replaces this grant by a lasting one.
    ///
    /// # Errors
    /// [`RegionError::Missing`]; [`RegionError::Fenced`] after a revocation in this epoch;
    /// [`RegionError::Lasting`] if the transport, or the current carrier of the channel, does not
    /// support such grants. Then nothing was changed, and [`Transport::grant`] is the alternative.
    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        Err(RegionError::Lasting(region, peer))
    }

    /// Revokes a grant. Contract TC4 holds when this returns. A later write of the peer fails its
    /// data channel.
    ///
    /// # Errors
    /// [`RegionError::Missing`].
    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError>;

    /// How often the device was reset or removed, which destroys writes that it has accepted and
    /// not placed yet. After a revocation or the end of an epoch, the count includes every reset
    /// that may have destroyed a write under that grant. It may take a system call.
    fn device_resets(&mut self) -> u64 {
        0
    }

    /// Copies bytes from a region. Peers may write to it at the same time (contract TC2), so the
    /// caller must validate the copy.
    ///
    /// # Panics
    /// If the range is not inside the region.
    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]);

    /// As [`Transport::copy_out`], but appends `length` bytes to `into`. A transport may override
    /// it to avoid zeroing them first.
    fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        let start = into.len();
        into.resize(start + length, 0);
        self.copy_out(region, offset, &mut into[start..]);
    }

    /// Loads an aligned little-endian word with acquire ordering: bytes that the same channel wrote
    /// before the word are visible to later reads. An idle follower calls this in a loop: a
    /// transport may override it to avoid the copy.
    ///
    /// # Panics
    /// If `offset` is not a multiple of 8 or not inside the region.
    fn load(&self, region: RegionId, offset: usize) -> u64 {
        assert!(offset.is_multiple_of(8), "a word of a region is loaded from a multiple of 8");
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

    /// Memory from which [`Transport::write`] sends without a copy, if other memory needs one.
    #[doc(hidden)]
    fn buffer_pool(&self) -> Option<Arc<BufferPool>> {
        None
    }

    /// As [`Transport::write`], for a few hundred bytes that are copied before this returns. The
    /// write may start without a [`Transport::flush`].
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

    /// Whether [`Transport::poll`] should be called now. A caller that waits for writes asks this
    /// in a loop, so it must be cheap: what takes a system call to find may wait for the next poll,
    /// which follows within microseconds in any case.
    fn has_events(&mut self) -> bool {
        true
    }

    /// Blocks until there may be events, [`Wake::wake`] is called, or the timeout expires.
    fn park(&mut self, timeout: Duration);

    /// A handle for waking this transport from other threads.
    fn waker(&self) -> Arc<dyn Wake>;

    /// Makes [`Transport::park`] return whenever `source` has new input, until it is closed. The
    /// caller reads it, after [`Transport::poll`] and before it parks.
    ///
    /// # Errors
    /// `Unsupported` if the transport does not block on descriptors, or the error of the system.
    fn wake_on(&mut self, _source: BorrowedFd<'_>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether a source of [`Transport::wake_on`] may have had new input since the last call, as
    /// far as [`Transport::poll`] and [`Transport::park`] have seen.
    fn take_readable(&mut self) -> bool {
        true
    }

    /// Whether every write causes an [`Event::Written`]. If not, the caller must check its regions
    /// after each poll.
    fn hints(&self) -> bool {
        false
    }

    /// Closes both channels to `peer` after a protocol error, and rebuilds them after the usual
    /// back-off. [`Event::LinkDown`] follows.
    fn reset(&mut self, peer: NodeId, reason: &str);

    /// Sets the cluster ID, which is not 0. From now on the transport rejects members of other
    /// clusters in its handshake, if it has one. Peers without a cluster ID are accepted.
    ///
    /// `recovered_from` is the cluster that this one replaced after a quorum loss. Its members are
    /// rejected with that reason.
    fn set_cluster(&mut self, _cluster: u64, _recovered_from: Option<u64>) {}

    /// Sets the address of this replica, once it belongs to a cluster. From now on a peer that does
    /// not know this replica should get an [`Event::Stranger`] with it. If a transport does not
    /// report that event, an empty replica joins only through the members that it is started with.
    fn advertise(&mut self, _address: &str) {}

    /// The state of the link to `peer`.
    fn status(&self, peer: NodeId) -> LinkStatus;
}

impl fmt::Debug for dyn Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Transport({})", self.local())
    }
}
