//! The connections to the peers.
//!
//! There are two channels to each peer. The control channel carries ordinary messages. The data
//! channel carries one-sided writes: the leader writes log records into each follower's ring
//! buffer, and every replica writes its row, a small block with its vote, commit slot and
//! heartbeat.
//!
//! # Copies and checksums
//!
//! The leader copies waiting commands into one contiguous value and computes its checksum once. The
//! consensus core's window of recent entries, the ring record and the log all share that value, so
//! a single checksum covers the links, memory and disks. A follower makes one copy: it copies the
//! value out of its ring before verifying it, because the leader can still write to that memory.
//!
//! # Value sizes
//!
//! Ring and segment sizes come from each replica's own configuration, and can differ during a
//! rolling restart. If a value had to fit them, one oversized value could block all commits
//! permanently, because every new leader must propose it again. No setting therefore limits what a
//! replica can transfer or store (rule S14). A value that is larger than the ring is sent in
//! fragments, and the only bound is the constant message size of 32 MiB.

mod channels;
mod fence;
mod membership;
mod replication;

use crate::arena;
use crate::clock::Clock;
use crate::options::NodeOptions;
use bytes::{Bytes, BytesMut};
use channels::Channels;
use quorate_consensus::{
    Accept, Buggify, Configuration, Incarnation, Message, Nanos, NodeId, Paxos,
};
use quorate_transport::{Channel, Event, PostError, RegionError, RegionId, Transport, codec};

/// How long a peer has to send its bootstrap record after both channels come up.
const IDENTIFICATION_TIMEOUT: Nanos = Nanos::from_millis(2_000);

/// Which rings and rows [`Links::receive`] reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    All,
    /// Only those in which [`Links::find_input`] has found something.
    Found,
}

/// The transport and the channels of all peers.
pub(crate) struct Links {
    pub(crate) transport: Box<dyn Transport>,
    /// Sorted by replica ID. Clusters are small, so a linear scan is faster than a map.
    channels: Vec<Channels>,
    /// The version of the core's membership that the channels match.
    membership_version: Option<u64>,
    /// Whether [`Links::close`] was called.
    is_closed: bool,
    /// See [`Links::watch`].
    watched: Vec<NodeId>,
    /// Those of them that are only connected for that reason.
    outsiders: Vec<NodeId>,
    options: LinkOptions,
    /// [`Transport::hints`], which does not change.
    has_hints: bool,
    /// A peer's client address has changed since the last published status.
    has_new_client_address: bool,
    /// Whether this iteration has postponed polling the transport.
    is_poll_postponed: bool,
    /// Events that were polled and are not processed yet.
    events: Vec<Event>,
    // Buffers that are reused in every iteration.
    accept: Accept,
    message: BytesMut,
}

/// Options of the channels.
#[derive(Clone, Debug)]
pub(crate) struct LinkOptions {
    /// Whether this is a passive follower, whose ring grants end with the data channel's epoch.
    passive: bool,
    ring_bytes: usize,
    /// Maximum size of a record.
    record_bytes_max: usize,
    /// Sent to each peer, so that it can tell its remote clients where this replica is.
    client_address: Option<String>,
    buggify: Buggify,
}

impl LinkOptions {
    pub(crate) fn of(options: &NodeOptions) -> Self {
        Self {
            passive: options.unstable.passive,
            ring_bytes: options.ring_bytes,
            record_bytes_max: options.unstable.batch_bytes_max,
            client_address: options.internal.client_address.clone(),
            buggify: options.internal.buggify.clone(),
        }
    }
}

impl Links {
    /// Opens channels to all peers of the transport.
    pub(crate) fn open(
        mut transport: Box<dyn Transport>,
        options: LinkOptions,
    ) -> Result<Self, RegionError> {
        let mut channels = Vec::new();
        for peer in transport.peers() {
            channels.push(Channels::open(transport.as_mut(), peer, &options)?);
        }
        Ok(Self {
            has_hints: transport.hints(),
            has_new_client_address: false,
            transport,
            channels,
            membership_version: None,
            is_closed: false,
            watched: Vec::new(),
            outsiders: Vec::new(),
            options,
            is_poll_postponed: false,
            events: Vec::new(),
            accept: Accept::default(),
            message: BytesMut::new(),
        })
    }

    /// Peers with channels.
    pub(crate) fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.channels.iter().map(|channels| channels.peer)
    }

    /// Compares the peers' wall clocks with a local reading that was taken after their rows
    /// arrived. If a row is older than it seems, that only makes its sender's clock look late.
    pub(crate) fn compare_clocks(&mut self, now: Nanos) {
        for channels in &mut self.channels {
            if let Some(wall_ms) = channels.clock_ms.take() {
                channels.clock_offset = Some(Clock { now, wall_ms }.offset());
            }
        }
    }

    /// Returns the memory of ring readers whose peers have stopped sending long values.
    pub(crate) fn free_idle_buffers(&mut self, now: Nanos) {
        for channels in &mut self.channels {
            channels.ring_reader.free_idle_buffers(now);
        }
    }

    /// [`Clock::offset`] of the peer's wall clock, if the peer has sent it.
    pub(crate) fn clock_offset(&self, peer: NodeId) -> Option<i128> {
        self.channels.iter().find(|channels| channels.peer == peer)?.clock_offset
    }

    fn channels_of(&mut self, peer: NodeId) -> Option<&mut Channels> {
        self.channels.iter_mut().find(|channels| channels.peer == peer)
    }

    pub(crate) fn has_hints(&self) -> bool {
        self.has_hints
    }

    /// Whether an iteration must begin with [`Links::poll_events`] and [`Links::identify`].
    #[inline]
    pub(crate) fn has_events(&mut self) -> bool {
        self.transport.has_events()
            || self.channels.iter().any(|it| it.identification_due && it.control_up)
    }

    /// Whether a record or a row may have arrived. If so, this notes where, just as a transport
    /// hint would.
    #[inline]
    pub(crate) fn find_input(&mut self) -> bool {
        let transport = self.transport.as_ref();
        let mut is_found = false;
        for channels in self.channels.iter_mut().filter(|channels| channels.data_up) {
            if channels.ring_reader.is_ready(transport) {
                (channels.ring_written, is_found) = (true, true);
            }
            if channels.row_reader.is_ready(transport) {
                (channels.row_written, is_found) = (true, true);
            }
        }
        is_found
    }

    /// Collects the transport's events. Returns whether there are any.
    ///
    /// The transport assumes that the events of one poll are processed before the next one (see
    /// [`Transport::grant_for_epoch`]), so this does not poll while unprocessed events remain.
    #[inline]
    pub(crate) fn poll_events(&mut self) -> bool {
        self.is_poll_postponed = false;
        if self.events.is_empty() {
            self.transport.poll(&mut self.events);
        }
        !self.events.is_empty()
    }

    /// Whether an earlier poll has left events.
    #[inline]
    pub(crate) fn has_polled_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Postpones this iteration's poll until [`Links::finish_turn`], unless it polls after all.
    #[inline]
    pub(crate) fn postpone_poll(&mut self) {
        self.is_poll_postponed = true;
    }

    /// Sends what this iteration has posted, and then polls if the poll was postponed. Returns
    /// whether events are waiting for the next iteration.
    #[inline]
    pub(crate) fn finish_turn(&mut self) -> bool {
        self.transport.flush();
        if self.is_poll_postponed {
            self.poll_events();
            // A poll may queue writes of its own.
            self.transport.flush();
        }
        !self.events.is_empty()
    }

    /// Takes the polled events. Give the buffer back with [`Links::reuse`].
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    pub(crate) fn is_identification_due(&self) -> bool {
        self.channels.iter().any(|channels| channels.identification_due)
    }

    pub(crate) fn reuse(&mut self, events: Vec<Event>) {
        self.events = events;
    }

    pub(crate) fn on_data_channel_up(&mut self, now: Nanos, peer: NodeId, epoch: Incarnation) {
        if let Some(channels) = self.channels_of(peer) {
            channels.on_data_channel_up(epoch);
            channels.identify(now);
        }
        self.grant_ring(peer);
    }

    pub(crate) fn on_control_channel_up(&mut self, now: Nanos, peer: NodeId, epoch: Incarnation) {
        if let Some(channels) = self.channels_of(peer) {
            channels.control_epoch = epoch;
            channels.control_up = true;
            channels.control_identified = false;
            channels.announced_address = None;
            channels.identify(now);
        }
    }

    /// Returns whether the peer has channels.
    pub(crate) fn on_channel_down(&mut self, peer: NodeId, channel: Channel) -> bool {
        let Some(channels) = self.channels_of(peer) else { return false };
        match channel {
            Channel::Control => channels.control_up = false,
            Channel::Data => channels.data_up = false,
        }
        true
    }

    /// Whether neither channel to the peer is up.
    pub(crate) fn is_disconnected(&self, peer: NodeId) -> bool {
        !self.channels.iter().any(|it| it.peer == peer && (it.control_up || it.data_up))
    }

    /// The peer wrote into a region of this replica.
    pub(crate) fn on_written(&mut self, peer: NodeId, region: RegionId) {
        if let Some(channels) = self.channels_of(peer) {
            channels.ring_written |= region == RegionId::inbox(peer);
            channels.row_written |= region == RegionId::row(peer);
        }
    }

    /// Sends our bootstrap record (or says that we have none) on each new connection, retrying
    /// until the channel accepts it. Both ends do this on their own, without being asked.
    /// `message` returns what to send, given the epoch of the data channel.
    pub(crate) fn identify(
        &mut self,
        core: Option<&Paxos>,
        message: impl Fn(Incarnation) -> Message,
    ) {
        let is_due = |channels: &&mut Channels| channels.identification_due && channels.control_up;
        for channels in self.channels.iter_mut().filter(is_due) {
            if self.is_closed || self.outsiders.contains(&channels.peer) {
                channels.identification_due = false;
                continue;
            }
            let message = message(channels.data_epoch);
            let transport = self.transport.as_mut();
            let vote = core.and_then(|core| core.vote_seen(channels.peer));
            let address = self.options.client_address.clone();
            let address = address.map(|address| Message::ClientAddress { address: address.into() });
            let mut messages = vote.iter().chain(&address).chain([&message]);
            let sent = messages
                .try_for_each(|next| send(transport, &mut self.message, channels.peer, next));
            channels.identification_due = sent.is_err();
        }
    }

    /// Sends our bootstrap record on an existing connection.
    pub(crate) fn post_bootstrap_record(
        &mut self,
        to: NodeId,
        document: Bytes,
        application: Bytes,
    ) {
        if let Some(channels) = self.channels_of(to) {
            let data_channel = channels.data_epoch;
            self.post(to, &Message::BootstrapRecord { data_channel, document, application });
        }
    }

    /// The peer sent the bootstrap record of this cluster, and named its data channel's epoch.
    pub(crate) fn on_identified(&mut self, peer: NodeId, data_epoch: Incarnation) {
        if let Some(channels) = self.channels_of(peer) {
            channels.control_identified = true;
            channels.on_epoch_named(data_epoch);
            channels.was_identified = true;
            if channels.client_address != channels.announced_address {
                channels.client_address.clone_from(&channels.announced_address);
                self.has_new_client_address = true;
            }
        }
    }

    /// Records a peer's client address. It is not used until the peer has identified itself.
    pub(crate) fn on_client_address(&mut self, peer: NodeId, address: &[u8]) {
        if let Some(channels) = self.channels_of(peer)
            && address.len() <= Configuration::ADDRESS_BYTES_MAX
        {
            channels.announced_address = str::from_utf8(address).ok().map(String::from);
        }
    }

    /// The client address of this replica or of a peer, if it is known.
    pub(crate) fn client_address(&self, node: NodeId) -> Option<&String> {
        if node == self.transport.local() {
            return self.options.client_address.as_ref();
        }
        self.channels.iter().find(|channels| channels.peer == node)?.client_address.as_ref()
    }

    /// Whether a peer's client address has changed since the last call.
    pub(crate) fn take_client_address_change(&mut self) -> bool {
        std::mem::take(&mut self.has_new_client_address)
    }

    /// Whether the peer has sent the bootstrap record of this cluster.
    pub(crate) fn is_identified(&mut self, peer: NodeId) -> bool {
        self.channels_of(peer).is_some_and(|channels| channels.control_identified)
    }

    /// Whether the control channel leads to the process that listens at the peer's address.
    pub(crate) fn is_at_address(&mut self, peer: NodeId) -> bool {
        let epoch = self.channels_of(peer).map(|channels| channels.control_epoch);
        epoch.is_some_and(|epoch| self.transport.is_at_address(peer, epoch))
    }

    /// The connected peers that have not sent the bootstrap record of this cluster.
    pub(crate) fn unidentified_peers(&self) -> Vec<NodeId> {
        let is_unidentified = |it: &&Channels| it.control_up && !it.control_identified;
        self.channels.iter().filter(is_unidentified).map(|channels| channels.peer).collect()
    }

    /// Called when this replica has just joined its cluster. Its peers may not have had a record to
    /// send until now, so their time to identify themselves starts here.
    pub(crate) fn on_joined(&mut self, now: Nanos) {
        self.channels.iter_mut().for_each(|channels| channels.up_since = now);
    }

    /// Resets the connections of peers that have not identified themselves in time, since their
    /// messages or writes are being ignored.
    pub(crate) fn reset_unidentified(&mut self, now: Nanos) {
        let is_unidentified = |channels: &&mut Channels| channels.is_unidentified();
        for channels in self.channels.iter_mut().filter(is_unidentified) {
            if now.since(channels.up_since) >= IDENTIFICATION_TIMEOUT {
                channels.up_since = now;
                self.transport.reset(
                    channels.peer,
                    "the peer did not say which cluster it belongs to in time",
                );
            }
        }
    }

    pub(crate) fn is_control_up(&self, peer: NodeId) -> bool {
        self.channels.iter().any(|channels| channels.peer == peer && channels.control_up)
    }

    /// Sends a control message.
    pub(crate) fn send(&mut self, to: NodeId, message: &Message) -> Result<(), PostError> {
        send(self.transport.as_mut(), &mut self.message, to, message)
    }

    /// Sends a control message whose loss the protocol can recover from.
    pub(crate) fn post(&mut self, to: NodeId, message: &Message) {
        match self.send(to, message) {
            // The loss of the connection has already been logged.
            Ok(()) | Err(PostError::Down(_)) => {}
            Err(error) => tracing::debug!(peer = %to, %error, "control message not sent"),
        }
    }

    /// Sends the core's messages. A timer retries any that are lost.
    pub(crate) fn send_messages(&mut self, core: &mut Paxos) {
        while let Some((to, message)) = core.poll_message() {
            self.post(to, &message);
        }
    }

    /// Whether all pending work of the channels will be announced by an event.
    pub(crate) fn are_idle(&self) -> bool {
        // If we only compared a peer's clock after a quiescent minute, it would look a minute late.
        let is_idle =
            |channels: &Channels| !channels.needs_polling() && channels.clock_ms.is_none();
        self.has_hints && self.channels.iter().all(is_idle)
    }
}

/// Encodes and sends a control message.
fn send(
    transport: &mut dyn Transport,
    buffer: &mut BytesMut,
    to: NodeId,
    message: &Message,
) -> Result<(), PostError> {
    let length = codec::encoded_len(message);
    arena::reserve(buffer, length);
    if codec::encode(message, buffer).is_err() {
        return Err(PostError::TooLarge { length, limit: codec::MESSAGE_BYTES_MAX });
    }
    transport.send(to, buffer.split().freeze())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use quorate_support::network::MemoryNetwork;

    const PEER: NodeId = NodeId(2);

    /// Links whose data channel is in epoch 1.
    fn connected() -> Links {
        let transport = MemoryNetwork::new(3).endpoint(NodeId(1), &[PEER]);
        let options = LinkOptions::of(&NodeOptions::new(NodeId(1), vec![NodeId(1), PEER], 1));
        let mut links = Links::open(Box::new(transport), options).unwrap();
        links.on_data_channel_up(Nanos(0), PEER, Incarnation(1));
        links
    }

    /// Starts a new epoch of the data channel, and returns whether we accept its writes.
    fn reconnect(links: &mut Links, epoch: u64) -> bool {
        links.on_channel_down(PEER, Channel::Data);
        links.on_data_channel_up(Nanos(0), PEER, Incarnation(epoch));
        links.channels[0].is_data_identified()
    }

    // Rule N6.
    #[test]
    fn a_record_may_overtake_the_loss_of_a_data_channel() {
        let mut links = connected();
        links.on_identified(PEER, Incarnation(2));
        assert!(reconnect(&mut links, 2));
        assert!(!reconnect(&mut links, 3));
    }

    // Rule N6.
    #[test]
    fn a_repeated_record_revokes_nothing() {
        let mut links = connected();
        for epoch in [2, 1, 0] {
            links.on_identified(PEER, Incarnation(epoch));
        }
        assert!(reconnect(&mut links, 2));
        links.on_identified(PEER, Incarnation(1));
        assert!(links.channels[0].is_data_identified());
    }
}
