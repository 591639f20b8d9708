//! [`StreamTransport`], which implements the transport contract over byte streams.

use crate::channel::{CHANNELS, Peer, channel_index};
use crate::connection::Connection;
use crate::greeting::Pending;
use crate::queue::SEND_QUEUE_BYTES_MAX;
use crate::readiness::WakeUps;
use crate::receiver::ReceiveError;
use crate::recovery::Recoveries;
use crate::wire::{HEADER_BYTES, SIDE_MESSAGE_BYTES_MAX};
use crate::{
    BindError, ByteStream, Connector, Readiness, Secret, Statistics, StreamOptions, Tls, tokens,
};
use bytes::{Bytes, BytesMut};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::codec::MESSAGE_BYTES_MAX;
use quorate_transport::integrity::Randomness;
use quorate_transport::region::{LentMemory, RegionTable};
use quorate_transport::{
    BufferPool, Channel, Event, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
    Signaling, Transport, WIRE_VERSIONS, Wake, WireVersions,
};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Maximum number of readiness events per system call.
const EVENTS_MAX: usize = 256;
/// For this long after an event, one poll may skip its system call. That poll directly follows the
/// loop iteration that handled the event, and would rarely find another one.
const RECENT_EVENT: Duration = Duration::from_micros(100);
/// Waits shorter than this use a nanosecond timeout, which costs a second system call. Longer ones
/// use `epoll_wait`, which rounds up to whole milliseconds.
const PRECISE_WAIT_MAX: Duration = Duration::from_millis(4);
/// Enough for the batches in flight, and for those that a leader keeps while a follower is down.
/// Pages that were never needed take no memory.
const POOL_BYTES: usize = 128 << 20;
/// Maximum length of a write: the capacity of a send queue.
const WRITE_BYTES_MAX: usize = SEND_QUEUE_BYTES_MAX - HEADER_BYTES;

/// Readiness of all streams.
#[derive(Debug)]
pub(crate) struct Poller {
    poll: Poll,
    events: Events,
    wake_ups: Arc<WakeUps>,
    /// `park` has already collected the readiness events for the next poll.
    polled: bool,
    /// All of these events concerned watched descriptors.
    only_watched: bool,
    /// When the last system call returned events. Cleared once a poll has skipped its system call.
    event_at: Option<Instant>,
    /// See [`Transport::take_readable`].
    source_is_readable: bool,
}

impl Poller {
    pub(crate) fn readiness(&self, token: Token) -> Readiness<'_> {
        Readiness { registry: self.poll.registry(), wake_ups: &self.wake_ups, token }
    }

    /// Waits for readiness events. Fails if it was interrupted.
    fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        if timeout.is_zero() || timeout >= PRECISE_WAIT_MAX {
            return self.poll.poll(&mut self.events, Some(timeout));
        }

        // An epoll descriptor is readable while it has events (epoll(7)).
        let timeout = Timespec { tv_sec: 0, tv_nsec: timeout.subsec_nanos().into() };
        let mut epoll = [PollFd::new(self.poll.registry(), PollFlags::IN)];
        rustix::event::poll(&mut epoll, Some(&timeout))?;
        self.poll.poll(&mut self.events, Some(Duration::ZERO))
    }

    /// Whether this poll must collect readiness events.
    fn take_due(&mut self) -> bool {
        !std::mem::take(&mut self.polled)
            && self.event_at.take().is_none_or(|at| at.elapsed() >= RECENT_EVENT)
    }
}

/// What an event reports about a stream.
#[derive(Clone, Copy)]
struct Progress {
    readable: bool,
    writable: bool,
    closed: bool,
}

impl Progress {
    /// A waker doesn't tell us what happened, so we assume both directions are ready.
    const UNKNOWN: Self = Self { readable: true, writable: true, closed: false };

    fn of(event: &mio::event::Event) -> Self {
        let closed = event.is_read_closed() || event.is_write_closed() || event.is_error();
        Self { readable: event.is_readable() || closed, writable: event.is_writable(), closed }
    }
}

/// The accepting side, with the connections of peers that are not identified yet.
#[derive(Debug)]
pub(crate) struct Acceptor {
    /// Connections may be waiting to be accepted.
    pub(crate) is_ready: bool,
    /// No connections are accepted before this time.
    pub(crate) paused_until: Option<Instant>,
    pub(crate) pending: Vec<Pending>,
    /// Number of accepted connections.
    pub(crate) accepted: usize,
    /// Time of the last log message about a rejected connection.
    pub(crate) warned: Option<Instant>,
}

/// A transport over the byte streams of a [`Connector`]. See the [crate] documentation.
#[derive(Debug)]
pub struct StreamTransport<C: ?Sized> {
    pub(crate) local: NodeId,
    /// Random number that distinguishes this process from others with the same replica ID.
    pub(crate) process: u64,
    pub(crate) cluster: u64,
    #[doc(hidden)]
    pub versions: WireVersions,
    /// See [`Self::take_corrupted`].
    corrupted: BTreeSet<NodeId>,
    pub(crate) secret: Option<Secret>,
    pub(crate) tls: Option<Tls>,
    pub(crate) recoveries: Recoveries,
    /// See [`Transport::advertise`]. Empty until then.
    pub(crate) address: String,
    pub(crate) connector: Box<C>,
    pub(crate) poller: Poller,
    pub(crate) acceptor: Acceptor,
    /// Sorted by ID.
    pub(crate) peers: Vec<Peer>,
    /// The addresses from the options, including those of peers that have since been removed.
    configured: Vec<(NodeId, String)>,
    regions: RegionTable,
    /// Mapped on first use, because an RDMA transport has its own.
    buffer_pool: OnceLock<Option<Arc<BufferPool>>>,
    /// Events for the end of this poll or the start of the next.
    pub(crate) events: Vec<Event>,
    /// Side messages that were not taken yet.
    pub(crate) side_messages: Vec<(NodeId, Bytes)>,
    /// Whether the caller takes side messages.
    side_messages_wanted: bool,

    pub(crate) random: Randomness,
    pub(crate) statistics: Statistics,
    /// Whether any channel is still being set up, or any connection is still in its handshake.
    pub(crate) unsettled: bool,
}

impl<C: Connector + ?Sized> StreamTransport<C> {
    /// Creates a transport that accepts peers with higher IDs and starts dialing those with lower
    /// IDs.
    ///
    /// # Errors
    /// Returns [`BindError::Options`] if the options are invalid, or [`BindError::Poll`] if polling
    /// cannot be set up.
    pub fn new(options: StreamOptions<Box<C>>) -> Result<Self, BindError> {
        let StreamOptions { local, listen: connector, peers, cluster, secret, tls } = options;
        let peers = check_peers(local, peers)?;
        let poll = Poll::new()?;
        let wake_ups = Arc::new(WakeUps::new(mio::Waker::new(poll.registry(), tokens::WAKER)?));
        // Nonces must differ between epochs; they are not secret.
        let mut random = Randomness::new(RandomState::new().hash_one(local));

        let mut transport = Self {
            local,
            process: random.word(),
            cluster,
            versions: WIRE_VERSIONS,
            corrupted: BTreeSet::new(),
            secret,
            tls,
            recoveries: Recoveries::default(),
            address: String::new(),
            buffer_pool: OnceLock::new(),
            connector,
            poller: Poller {
                poll,
                events: Events::with_capacity(EVENTS_MAX),
                wake_ups,
                polled: false,
                only_watched: false,
                event_at: None,
                source_is_readable: false,
            },
            acceptor: Acceptor {
                is_ready: true,
                paused_until: None,
                pending: Vec::new(),
                accepted: 0,
                warned: None,
            },
            configured: peers.iter().map(|peer| (peer.id, peer.address.clone())).collect(),
            peers,
            regions: RegionTable::default(),
            events: Vec::new(),
            side_messages: Vec::new(),
            side_messages_wanted: false,
            random,
            statistics: Statistics::default(),
            unsettled: true,
        };

        for Peer { id, address, .. } in &transport.peers {
            let invalid = |error| BindError::Options(format!("replica {id}: {error}"));
            transport
                .check_optional_address(address)
                .map_err(|error| invalid(error.to_string()))?;
        }
        for index in 0..transport.peers.len() {
            transport.dial_soon(index);
        }
        Ok(transport)
    }

    /// Also accepts an empty address, which means that the peer will connect to this replica.
    fn check_optional_address(&self, address: &str) -> io::Result<()> {
        if address.is_empty() { Ok(()) } else { self.check_address(address) }
    }

    /// Sets the address at which `peer` is dialed. Established channels stay up.
    ///
    /// # Errors
    /// Returns [`BindError::Options`] if the peer is unknown or the address is invalid.
    pub fn set_peer_address(&mut self, peer: NodeId, address: &str) -> Result<(), BindError> {
        let unknown = || {
            BindError::Options(format!(
                "cannot set the address of replica {peer}, because it is not a peer. Add it with \
                 `add_peer` first"
            ))
        };
        let index = self.peer_index(peer).ok_or_else(unknown)?;
        self.check_optional_address(address)
            .map_err(|error| BindError::Options(error.to_string()))?;
        self.peers[index].address = address.to_owned();
        self.dial_soon(index);
        Ok(())
    }

    /// Returns the counters for frames, system calls and bytes.
    #[must_use]
    pub const fn statistics(&self) -> Statistics {
        self.statistics
    }

    /// Like `register`, but uses memory that the caller owns and that may have other writers.
    /// Received data is copied into it.
    ///
    /// # Errors
    /// Returns [`RegionError::Exists`] if the region is already registered.
    pub fn lend(
        &mut self,
        region: RegionId,
        memory: Arc<dyn LentMemory>,
    ) -> Result<(), RegionError> {
        self.regions.lend(region, memory)
    }

    /// Makes `park` return when `source` becomes readable. Reading from it is up to you. The watch
    /// is removed when the last file descriptor for `source` is closed.
    ///
    /// # Errors
    /// Fails if the underlying system call fails.
    pub fn watch(&self, source: &impl AsRawFd) -> io::Result<()> {
        let fd = source.as_raw_fd();
        self.poller.poll.registry().register(
            &mut SourceFd(&fd),
            tokens::WATCHED,
            Interest::READABLE,
        )
    }

    /// Returns `true` if the last `park` was woken only by watched descriptors.
    #[must_use]
    pub const fn only_watched_is_ready(&self) -> bool {
        self.poller.only_watched
    }

    /// Sends a side message of up to 64 KiB on the data channel, ordered with that channel's
    /// writes.
    ///
    /// Side messages are for transports that are built on top of this one. A peer that doesn't use
    /// such a transport answers each one with an empty message, which is reserved for that.
    ///
    /// # Errors
    /// Returns a [`PostError`] if the message could not be queued.
    pub fn send_side_message(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let index = self.peer_index(peer).ok_or(PostError::Unknown(peer))?;
        let length = message.len();
        if length > SIDE_MESSAGE_BYTES_MAX {
            return Err(PostError::TooLarge { length, limit: SIDE_MESSAGE_BYTES_MAX });
        }
        let connection = &mut self.peers[index].channel(Channel::Data).connection;
        match connection.as_mut().filter(|connection| connection.broken.is_none()) {
            None => Err(PostError::Down(peer)),
            Some(connection) if !connection.has_capacity(length, 1) => Err(PostError::Full(peer)),
            Some(connection) => {
                connection.send_side_message(message, &mut self.statistics);
                Ok(())
            }
        }
    }

    /// Moves the received side messages to `into`. Until you first call this, side messages are
    /// declined. Writes that follow a side message only land in a later poll than the message.
    /// Messages that you have not taken by the end of their epoch are discarded.
    pub fn take_side_messages(&mut self, into: &mut Vec<(NodeId, Bytes)>) {
        self.side_messages_wanted = true;
        into.append(&mut self.side_messages);
    }

    /// Returns the connector.
    #[must_use]
    pub fn connector(&self) -> &C {
        &self.connector
    }

    /// Returns the connector mutably, so that a transport built on top of this one can control it.
    pub fn connector_mut(&mut self) -> &mut C {
        &mut self.connector
    }

    /// Returns a peer whose control channel has ended with a corrupt frame, once for each.
    pub fn take_corrupted(&mut self) -> Option<NodeId> {
        self.corrupted.pop_first()
    }

    /// Returns the stream that a channel runs over, or `None` while the channel is down.
    #[must_use]
    pub fn stream(&self, peer: NodeId, channel: Channel) -> Option<&dyn ByteStream> {
        let slot = &self.peers[self.peer_index(peer)?].channels[channel_index(channel)];
        slot.connection.as_ref().map(|connection| connection.stream.inner())
    }

    /// Returns the random number that identifies the process at the other end of the data channel,
    /// or `None` while that channel is down.
    #[must_use]
    pub fn peer_process(&self, peer: NodeId) -> Option<u64> {
        let slot = &self.peers[self.peer_index(peer)?].channels[channel_index(Channel::Data)];
        slot.connection.as_ref().map(|connection| connection.process)
    }

    /// Like [`Transport::reset`], for one channel.
    pub fn reset_channel(&mut self, peer: NodeId, channel: Channel, reason: &str) {
        let Some(index) = self.peer_index(peer) else { return };
        let slot = self.peers[index].channel(channel);
        if slot.connection.is_some() || slot.ready.is_some() {
            self.drop_channel(index, channel, reason, true);
        }
    }

    pub(crate) fn peer_index(&self, peer: NodeId) -> Option<usize> {
        self.peers.iter().position(|entry| entry.id == peer)
    }

    /// Collects readiness events from the system.
    fn wait(&mut self, timeout: Duration) {
        self.poller.only_watched = false;
        if self.poller.wait(timeout).is_err() {
            // Interrupted: the events are reported by the next call.
            return;
        }

        let readiness = std::mem::replace(&mut self.poller.events, Events::with_capacity(0));
        let watched = |event: &mio::event::Event| event.token() == tokens::WATCHED;
        self.poller.only_watched = !readiness.is_empty() && readiness.iter().all(watched);
        self.poller.event_at = (!readiness.is_empty()).then(Instant::now);
        self.statistics.timeouts += u64::from(readiness.is_empty() && !timeout.is_zero());
        for event in &readiness {
            match event.token() {
                tokens::WAKER => {
                    for token in self.poller.wake_ups.take() {
                        self.record_progress(token, Progress::UNKNOWN);
                    }
                }
                // The caller checks its own descriptors.
                tokens::WATCHED => {}
                tokens::WAKING => self.poller.source_is_readable = true,
                token => self.record_progress(token, Progress::of(event)),
            }
        }
        self.poller.events = readiness;
    }

    /// Marks the listener, stream or connection attempt of `token` for the next poll.
    fn record_progress(&mut self, token: Token, progress: Progress) {
        if token == tokens::LISTENER {
            self.acceptor.is_ready = true;
            self.unsettled = true;
            return;
        }

        for peer in &mut self.peers {
            for (channel, slot) in CHANNELS.into_iter().zip(&mut peer.channels) {
                if slot.token == token
                    && let Some(connection) = &mut slot.connection
                {
                    connection.readable |= progress.readable;
                    connection.writable |= progress.writable;
                    connection.read_closed |= progress.closed;
                    return;
                }
                // A knock may be in progress next to an accepted connection.
                if token == tokens::of_channel(peer.id, channel) {
                    return slot.dial.on_progress();
                }
            }
        }
        self.pending_is_ready(token);
    }

    fn poll_channel(&mut self, index: usize, channel: Channel, events: &mut Vec<Event>) {
        let Some(connection) = &mut self.peers[index].channel(channel).connection else { return };
        if connection.unblocked() {
            connection.flush(&mut self.statistics);
        }
        if !connection.readable {
            connection.acknowledge(&mut self.statistics);
            return;
        }

        let messages = &mut self.side_messages;
        let received =
            connection.receive(&mut self.regions, events, messages, &mut self.statistics);
        let broken = connection.broken.take();
        match (received, broken) {
            (Ok(()), None) => {}
            // If a write failed, that is the real cause of the close, so report the write error.
            (Ok(()) | Err(ReceiveError::Closed), Some(reason)) => {
                self.drop_channel(index, channel, &reason, false);
            }
            (Err(error), _) => {
                if channel == Channel::Control && error.is_corruption() {
                    self.corrupted.insert(self.peers[index].id);
                }
                self.drop_channel(
                    index,
                    channel,
                    &error.to_string(),
                    error.is_protocol_violation(),
                );
            }
        }
    }

    /// Tells the senders of side messages that nobody here reads them, so that they don't have to
    /// wait for a timeout.
    #[cold]
    fn decline_side_messages(&mut self) {
        for (peer, message) in std::mem::take(&mut self.side_messages) {
            if !message.is_empty() {
                // If the channel is down or full, the sender will time out after all.
                let _ = self.send_side_message(peer, Bytes::new());
            }
        }
    }

    /// Whether the next poll has work to do without a readiness event.
    fn has_work(&self) -> bool {
        let mut channels = self.peers.iter().flat_map(|peer| &peer.channels);
        !self.events.is_empty()
            || channels.any(|slot| slot.connection.as_ref().is_some_and(|at| at.readable))
    }
}

/// Returns the connection for a write of `length` bytes in `pieces` buffers, if its queue has
/// space.
fn data_connection(
    peers: &mut [Peer],
    peer: NodeId,
    length: usize,
    pieces: usize,
) -> Result<&mut Connection, PostError> {
    let entry = peers.iter_mut().find(|entry| entry.id == peer).ok_or(PostError::Unknown(peer))?;
    if length > WRITE_BYTES_MAX {
        return Err(PostError::TooLarge { length, limit: WRITE_BYTES_MAX });
    }

    let connection = &mut entry.channel(Channel::Data).connection;
    match connection.as_mut().filter(|connection| connection.broken.is_none()) {
        None => Err(PostError::Down(peer)),
        Some(connection) if !connection.has_capacity(length, pieces) => Err(PostError::Full(peer)),
        Some(connection) => Ok(connection),
    }
}

fn check_peers(local: NodeId, given: Vec<(NodeId, String)>) -> Result<Vec<Peer>, BindError> {
    let mut peers = Vec::with_capacity(given.len());
    for (id, address) in given {
        peers.push(Peer::new(id, address.clone(), address));
    }

    peers.sort_by_key(|peer| peer.id);
    let twice = peers.windows(2).find(|pair| pair[0].id == pair[1].id);
    if let Some(pair) = twice {
        return Err(BindError::Options(format!(
            "replica {} is listed as a peer twice: give each replica a unique ID",
            pair[0].id
        )));
    }

    if local.0 == 0 || peers.iter().any(|peer| peer.id.0 == 0 || peer.id == local) {
        let what = "a replica must not be listed as its own peer, and replica IDs start at 1";
        return Err(BindError::Options(what.into()));
    }
    Ok(peers)
}

impl<C: Connector + ?Sized> Transport for StreamTransport<C> {
    fn set_cluster(&mut self, cluster: u64, recovered_from: Option<u64>) {
        self.cluster = cluster;
        if let Some(lost) = recovered_from {
            self.recoveries.add(lost, cluster);
        }
        for index in 0..self.peers.len() {
            for channel in CHANNELS {
                let connection = &self.peers[index].channel(channel).connection;
                let peer_cluster = connection.as_ref().map_or(0, |connection| connection.cluster);
                if cluster != 0 && peer_cluster != 0 && peer_cluster != cluster {
                    self.drop_channel(
                        index,
                        channel,
                        "the peer belongs to another cluster: check the member addresses and data \
                         directories",
                        true,
                    );
                }
            }
        }
    }

    fn announce_recovery(&mut self, lost: u64, successor: u64) -> bool {
        self.recoveries.add(lost, successor);
        true
    }

    fn is_at_address(&mut self, peer: NodeId, epoch: Incarnation) -> bool {
        let Some(index) = self.peer_index(peer) else { return false };
        let connection = self.peers[index].channel(Channel::Control).connection.as_ref();
        let Some(process) = connection.filter(|it| it.epoch == epoch).map(|it| it.process) else {
            return false;
        };
        let is_listener = self.peers[index].listener == Some(process);
        if !is_listener {
            self.find_listener(index);
        }
        is_listener
    }

    fn advertise(&mut self, address: &str) {
        if self.address != address {
            address.clone_into(&mut self.address);
            // If our cluster was recovered meanwhile, we must hear of it before an election ends.
            (0..self.peers.len()).for_each(|index| self.knock_after(index, Duration::ZERO));
        }
    }

    fn local(&self) -> NodeId {
        self.local
    }

    fn peers(&self) -> Vec<NodeId> {
        self.peers.iter().map(|peer| peer.id).collect()
    }

    /// Checks that the connector can dial `address` and, with TLS, that a certificate can be valid
    /// for it.
    fn check_address(&self, address: &str) -> io::Result<()> {
        self.connector.check_address(address)?;
        if self.tls.is_some() {
            crate::tls::server_name(&crate::channel::host(address))?;
        }
        Ok(())
    }

    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        let unusable = |reason: String| PeerError::Unusable(peer, address.to_owned(), reason);
        if peer == self.local || peer.0 == 0 {
            return Err(unusable(
                "a replica must not be listed as its own peer, and replica IDs start at 1".into(),
            ));
        }

        self.check_optional_address(address).map_err(|error| unusable(error.to_string()))?;
        let index = match self.peers.binary_search_by_key(&peer, |entry| entry.id) {
            Ok(index) => {
                if address.is_empty() || address == self.peers[index].address {
                    return Ok(());
                }
                self.peers[index].address = address.to_owned();
                index
            }
            Err(index) => {
                let configured = self.configured.iter().find(|(id, _)| *id == peer);
                let configured =
                    configured.map_or_else(String::new, |(_, address)| address.clone());
                self.peers.insert(index, Peer::new(peer, address.to_owned(), configured));
                index
            }
        };
        self.dial_soon(index);
        Ok(())
    }

    fn remove_peer(&mut self, peer: NodeId) {
        let Some(index) = self.peer_index(peer) else { return };
        for channel in CHANNELS {
            let slot = self.peers[index].channel(channel);
            if slot.connection.is_some() || slot.ready.is_some() {
                self.drop_channel(index, channel, &format!("replica {peer} was removed"), true);
            }
        }

        self.peers.remove(index);
        self.events.retain(|event| event.peer() != peer);
        self.unsettled = true;
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.regions.unregister(region)
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.regions.register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.regions.grant(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        // Bytes only land inside `poll`, on this thread, and we check access before each read. So
        // once the grant is gone, no write can be in progress (TC4). Acknowledged writes have
        // already landed.
        self.regions.revoke(region, peer)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.regions.copy_out(region, offset, into);
    }

    fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        self.regions.append_out(region, offset, length, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.regions.load(region, offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let length = pieces.iter().map(Bytes::len).sum();
        let connection = data_connection(&mut self.peers, peer, length, pieces.len())?;
        Ok(connection.write(region, offset, length, pieces, &mut self.statistics))
    }

    fn write_inline(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        bytes: &[u8],
        _: Signaling,
    ) -> Result<OpNumber, PostError> {
        let connection = data_connection(&mut self.peers, peer, bytes.len(), 1)?;
        Ok(connection.write_inline(region, offset, bytes, &mut self.statistics))
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let index = self.peer_index(peer).ok_or(PostError::Unknown(peer))?;
        let length = message.len();
        if length > MESSAGE_BYTES_MAX {
            return Err(PostError::TooLarge { length, limit: MESSAGE_BYTES_MAX });
        }

        let connection = &mut self.peers[index].channel(Channel::Control).connection;
        match connection.as_mut().filter(|connection| connection.broken.is_none()) {
            None => Err(PostError::Down(peer)),
            Some(connection) if !connection.has_capacity(length, 1) => Err(PostError::Full(peer)),
            Some(connection) => {
                connection.send(message, &mut self.statistics);
                Ok(())
            }
        }
    }

    fn flush(&mut self) {
        for slot in self.peers.iter_mut().flat_map(|peer| &mut peer.channels) {
            if let Some(connection) = &mut slot.connection {
                connection.flush(&mut self.statistics);
            }
        }
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.events);
        if self.unsettled {
            self.promote(events);
        }

        if self.poller.take_due() {
            self.wait(Duration::ZERO);
        }

        if self.unsettled {
            self.step_channels();
        }

        for index in 0..self.peers.len() {
            for channel in CHANNELS {
                self.poll_channel(index, channel, events);
            }
        }

        if !self.side_messages_wanted && !self.side_messages.is_empty() {
            self.decline_side_messages();
        }
        events.append(&mut self.events);
    }

    fn park(&mut self, timeout: Duration) {
        let mut deadline: Option<Instant> = None;
        for slot in self.peers.iter_mut().flat_map(|peer| &mut peer.channels) {
            if let Some(connection) = &mut slot.connection {
                let due = connection.acknowledge_in_time(&mut self.statistics);
                deadline = deadline.into_iter().chain(due).min();
                connection.flush(&mut self.statistics);
            }
        }

        let mut timeout = if self.has_work() { Duration::ZERO } else { timeout };
        if self.unsettled {
            deadline = deadline.into_iter().chain(self.next_deadline(Instant::now())).min();
        }
        if let Some(deadline) = deadline {
            timeout = timeout.min(deadline.saturating_duration_since(Instant::now()));
        }
        self.wait(timeout);
        self.poller.polled = true;
    }

    fn buffer_pool(&self) -> Option<Arc<BufferPool>> {
        self.buffer_pool.get_or_init(|| BufferPool::new(POOL_BYTES).ok()).clone()
    }

    fn waker(&self) -> Arc<dyn Wake> {
        self.poller.wake_ups.clone()
    }

    fn wake_on(&mut self, source: BorrowedFd<'_>) -> io::Result<()> {
        let registry = self.poller.poll.registry();
        registry.register(&mut SourceFd(&source.as_raw_fd()), tokens::WAKING, Interest::READABLE)
    }

    fn take_readable(&mut self) -> bool {
        std::mem::take(&mut self.poller.source_is_readable)
    }

    fn hints(&self) -> bool {
        true
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        for channel in CHANNELS {
            self.reset_channel(peer, channel, reason);
        }
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        let Some(index) = self.peer_index(peer) else { return LinkStatus::default() };
        self.peers[index].status(self.connector.transport())
    }
}
