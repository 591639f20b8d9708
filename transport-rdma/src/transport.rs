//! [`RdmaTransport`] implements the transport contract with RDMA verbs, and uses TCP for setup and
//! as a fallback.

mod device;

use crate::control::{ControlConnector, task_waker};
use crate::fence::Closing;
use crate::link::{Cause, Failure, Link, Shared};
use crate::peer::{DataChannel, Peer, TcpPolicy};
use crate::regions::{Lent, Regions};
use crate::send_queue::SEND_QUEUE_BYTES_MAX;
use crate::setup::adapter::Adapter;
use crate::setup::hardware::{Hardware, Open};
use crate::setup::reaper::{Reaper, ReaperThread};
use crate::setup::tasks::Tasks;
use crate::stream::{self, Endpoint, EndpointOptions};
use crate::{RdmaOptions, StartError, Statistics};
use bytes::{Bytes, BytesMut};
use quorate_consensus::{Incarnation, NodeId};
use quorate_ffi::verbs::Library;
use quorate_transport::{
    BufferPool, Event, Level, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId,
    Signaling, Transport, Wake,
};
use quorate_transport_tcp::{BindError, StreamOptions, StreamTransport, Tcp};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

/// The interval between full polls while every data channel either uses RDMA or is down. A full
/// poll checks the sockets, the device's events and the timers. The first two of those cost system
/// calls.
const FULL_POLL_INTERVAL: Duration = Duration::from_micros(50);
/// The interval between full polls while the sockets are busy (with forwarded commands, a catch-up
/// or an election), or while a front end is waiting for clients.
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(5);
/// After their last input, the sockets count as busy for this many full polls.
const BUSY_SOCKET_POLLS: u32 = 40;
/// After this many polls without a `park`, we assume that the caller does not block. The peers then
/// stop sending wake-ups, and we poll the streams instead of arming them.
const BUSY_POLLS: u32 = 256;
/// Size of the buffers that short writes are copied into.
const COPIES_CHUNK_BYTES: usize = 64 << 10;
/// The window size of the stream to a peer. The writer waits for a round trip after each window,
/// which costs about a tenth of the throughput at 100 Gbit/s and 20 µs.
const STREAM_BUFFER_BYTES: usize = 2 << 20;
/// The limit on registered memory across all streams, which is enough for 60 of them.
const STREAMS_BYTES_MAX: usize = 256 << 20;
/// The longest that `park` blocks, because peers check that our event loop is still running.
const PARK_MAX: Duration = Duration::from_secs(1);

/// A transport over RDMA. See the [crate] documentation.
#[derive(Debug)]
pub struct RdmaTransport {
    pub(crate) local: NodeId,
    /// The TCP connections, plus the control channels whether they run over RDMA or TCP.
    pub(crate) tcp: StreamTransport<ControlConnector>,
    // Dropped before the device that the connections belong to.
    pub(crate) peers: Vec<Peer>,
    pub(crate) closing: Vec<Closing>,
    pub(crate) reaper: Reaper,
    // Dropped after all holders of a `Reaper`.
    _reaper_thread: ReaperThread,
    pub(crate) regions: Regions,
    pub(crate) hardware: Hardware,
    pub(crate) tasks: Tasks,
    /// Makes `park` return.
    pub(crate) waker: Waker,
    /// The name of the transport that data channels use when they are not on TCP: `rdma` or `shm`.
    transport_name: &'static str,
    pub(crate) stall_timeout: Duration,
    /// See [`crate::AdapterOptions::required`].
    pub(crate) is_required: bool,
    /// See [`Transport::device_resets`].
    device_resets: u64,
    pub(crate) statistics: Statistics,

    /// Events for the next poll.
    events: Vec<Event>,
    /// Unprocessed events from the TCP transport.
    pub(crate) tcp_events: Vec<Event>,
    /// Unprocessed side messages from the TCP transport.
    pub(crate) side_messages: Vec<(NodeId, Bytes)>,

    /// The region of the last write with [`Signaling::Prompt`].
    prompt_region: Option<RegionId>,
    /// Whether [`Transport::wake_on`] has added a descriptor.
    has_source: bool,
    pub(crate) has_polled: bool,
    /// Time of the last full poll.
    polled_at: Instant,
    /// For how many more full polls the sockets count as busy.
    busy_socket_polls: u32,
    polls_since_park: u32,
    /// The next poll must check everything, not only completions.
    pub(crate) full_poll: bool,
    /// Whether a queued write or some socket output may be waiting for the next flush.
    pub(crate) is_flush_due: bool,
    /// The copies of short writes that had to be queued.
    copies: BytesMut,
}

impl RdmaTransport {
    /// Opens the device, starts listening, and begins dialing the peers with lower IDs.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the transport cannot start. A missing device or a port that is
    /// down is an error only if RDMA is [required](crate::AdapterOptions::required). Otherwise the
    /// channels use TCP until RDMA becomes available.
    pub fn bind(library: &Library, options: RdmaOptions) -> Result<Self, StartError> {
        let RdmaOptions { tcp, adapter } = options;
        let stall_timeout = adapter.stall_timeout();
        let hardware = Hardware::open(library, &adapter)?;

        let StreamOptions { local, listen, peers, cluster, secret, tls } = tcp;
        let options = EndpointOptions {
            stream: stream::StreamOptions { buffer_bytes: STREAM_BUFFER_BYTES },
            connect: adapter.stream_options(),
            registered_bytes_max: STREAMS_BYTES_MAX,
            ..EndpointOptions::default()
        };
        let endpoint = Endpoint::start(library, options).map_err(BindError::Poll)?;
        let listen = Box::new(ControlConnector::new(Tcp::bind(listen)?, endpoint));
        let options = StreamOptions { local, listen, peers, cluster, secret, tls };
        let mut tcp = StreamTransport::new(options)?;
        // This first call enables side messages, which the TCP transport would otherwise drop.
        tcp.take_side_messages(&mut Vec::new());
        let peers = tcp.peers().into_iter().map(Peer::new).collect();
        let (reaper, reaper_thread) = Reaper::start(tcp.waker()).map_err(BindError::Poll)?;
        let transport = Self {
            local,
            tasks: Tasks::new(tcp.waker()),
            waker: task_waker(tcp.waker()),
            tcp,
            peers,
            closing: Vec::new(),
            reaper,
            _reaper_thread: reaper_thread,
            regions: Regions::default(),
            hardware,
            transport_name: library.transport_name(),
            stall_timeout,
            is_required: adapter.required,
            device_resets: 0,
            statistics: Statistics::default(),

            events: Vec::new(),
            tcp_events: Vec::new(),
            side_messages: Vec::new(),

            prompt_region: None,
            has_source: false,
            has_polled: false,
            polled_at: Instant::now(),
            busy_socket_polls: 0,
            polls_since_park: 0,
            full_poll: true,
            is_flush_due: true,
            copies: BytesMut::new(),
        };

        transport.watch_device(0).map_err(BindError::Poll)?;
        Ok(transport)
    }

    /// The address that the transport listens on. If the options asked for port 0, this has the
    /// port that was actually bound.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.tcp.connector().tcp.local_addr()
    }

    /// Sets the address (`host:port`) at which `peer` is dialed. Established channels stay up.
    ///
    /// # Errors
    /// [`BindError::Options`] for an unknown peer or an invalid address.
    pub fn set_peer_address(&mut self, peer: NodeId, address: &str) -> Result<(), BindError> {
        self.full_poll = true;
        self.tcp.set_peer_address(peer, address)
    }

    /// Counters of the RDMA connections.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let staged = self.hardware.open_devices().map(|open| open.staging.copied).sum::<u64>();
        Statistics { staged_bytes: self.statistics.staged_bytes + staged, ..self.statistics }
    }

    /// Counters for the TCP connections, and for the control channels whether they run over RDMA or
    /// TCP.
    #[must_use]
    pub const fn tcp_statistics(&self) -> quorate_transport_tcp::Statistics {
        self.tcp.statistics()
    }

    /// The first open device, or `None` while there is none.
    #[must_use]
    pub fn adapter(&self) -> Option<&Adapter> {
        self.hardware.open_devices().next().map(|open| &*open.adapter)
    }

    /// The index of the device that the grants of `peer` are registered with.
    pub(crate) fn device_of(&self, peer: NodeId) -> usize {
        self.peer_index(peer).map_or(0, |index| self.peers[index].device)
    }

    /// Adds the name of a peer's device and that of its provider to `reason`.
    pub(crate) fn on_device(&self, index: usize, reason: impl std::fmt::Display) -> String {
        let slot = &self.hardware.slots[self.peers[index].device];
        format!("RDMA device {} (provider {}): {reason}", slot.name, slot.provider)
    }

    pub(crate) fn count_fallback(&mut self, index: usize) {
        self.peers[index].fallback_reason = self.status(self.peers[index].id).last_error;
        self.peers[index].fallbacks += 1;
    }

    pub(crate) fn peer_index(&self, peer: NodeId) -> Option<usize> {
        self.peers.iter().position(|entry| entry.id == peer)
    }

    /// Processes completions and posts queued writes on all RDMA connections, and checks the timers
    /// if `now` is given. Returns whether something happened that should make `park` return.
    fn turn_links(&mut self, now: Option<Instant>, events: &mut Vec<Event>) -> bool {
        let mut ends_park = false;
        for index in 0..self.peers.len() {
            let device = self.peers[index].device;
            let Some(Open { staging, .. }) = self.hardware.get_mut(device) else { continue };
            let mut shared =
                Shared { staging, links: self.peers.len(), statistics: &mut self.statistics };
            let peer = &mut self.peers[index];
            let id = peer.id;
            let Some(link) = peer.link_mut() else { continue };
            if now.is_none() && !link.is_active() {
                continue;
            }

            let stall_timeout = self.stall_timeout;
            let result = link
                .poll(&mut shared)
                .and_then(|()| now.map_or(Ok(()), |now| link.check_timers(now, stall_timeout)))
                .and_then(|()| link.pump(&mut shared));
            ends_park |= link.take_ends_park();
            if let Some(through) = link.take_completed() {
                events.push(Event::Completed { peer: id, through, level: Level::Accepted });
            }
            if let Err(failure) = result {
                ends_park = true;
                self.fail(index, &failure);
            }
        }
        self.request_grants();
        ends_park
    }

    #[inline]
    fn has_active_link(&self) -> bool {
        self.peers.iter().filter_map(Peer::link).any(Link::is_active)
    }

    /// Checks everything: sockets, device events, timers and all connections.
    #[inline(never)]
    fn poll_fully(&mut self, events: &mut Vec<Event>) {
        self.begin_poll();
        let now = Instant::now();
        self.polled_at = now;
        self.has_polled = true;
        self.full_poll = false;
        self.is_flush_due = true;

        if self.polls_since_park >= BUSY_POLLS {
            self.poll_streams(true);
        }
        let first_event = events.len();
        self.tcp.poll(&mut self.tcp_events);
        let had_events = !self.tcp_events.is_empty();
        self.process_tcp_events(now, events);
        let had_input = self.process_side_messages(now, events) || had_events;
        self.process_device_events(now);
        self.finish_closing(None);
        self.negotiate(now, events);
        self.route_messages(&events[first_event..], now);
        self.turn_links(Some(now), events);

        // Both the end of an epoch and a side message need follow-up work in the next poll.
        self.full_poll |= had_input || self.depends_on_sockets();
        self.busy_socket_polls =
            if had_input { BUSY_SOCKET_POLLS } else { self.busy_socket_polls.saturating_sub(1) };
    }

    /// Whether every poll has to check the sockets. That is the case if writes or a negotiation are
    /// using them, or if nothing can arrive any other way. A peer that is down doesn't count,
    /// because it must not slow down commits with the others.
    fn depends_on_sockets(&self) -> bool {
        let is_over_tcp = |peer: &Peer| match peer.channel {
            DataChannel::Connecting(_) | DataChannel::Tcp(Some(_)) => true,
            DataChannel::Tcp(None) => peer.announced,
            DataChannel::Down | DataChannel::Rdma(_) => false,
        };
        self.peers.iter().any(is_over_tcp) || self.peers.iter().all(|peer| peer.link().is_none())
    }

    #[inline(never)]
    fn flush_all(&mut self) {
        for index in 0..self.peers.len() {
            let device = self.peers[index].device;
            let Some(Open { staging, .. }) = self.hardware.get_mut(device) else { continue };
            let mut shared =
                Shared { staging, links: self.peers.len(), statistics: &mut self.statistics };
            let Some(link) = self.peers[index].link_mut() else { continue };
            if let Err(failure) = link.pump(&mut shared) {
                self.fail(index, &failure);
            }
        }
        self.request_grants();
        self.answer_grant_requests();
        self.tcp.flush();
        self.is_flush_due = false;
    }

    /// Queues a copy of a short write.
    #[inline(never)]
    fn write_copy(
        &mut self,
        peer: NodeId,
        (region, offset): (RegionId, usize),
        bytes: &[u8],
    ) -> Result<OpNumber, PostError> {
        if self.copies.capacity() < bytes.len() && !self.copies.try_reclaim(COPIES_CHUNK_BYTES) {
            self.copies = BytesMut::with_capacity(COPIES_CHUNK_BYTES);
        }
        self.copies.extend_from_slice(bytes);
        let copy = self.copies.split().freeze();
        self.write(peer, region, offset, &[copy])
    }

    /// Prepares to block: arms the queues for the completions that matter, and asks the peers to
    /// send wake-ups.
    fn arm(&mut self, now: Instant) {
        for index in 0..self.peers.len() {
            let armed = match &mut self.peers[index].channel {
                DataChannel::Rdma(link) => {
                    link.set_may_block(true);
                    link.arm(now)
                }
                DataChannel::Connecting(negotiation) | DataChannel::Tcp(Some(negotiation)) => {
                    negotiation.arm();
                    Ok(())
                }
                DataChannel::Down | DataChannel::Tcp(None) => Ok(()),
            };
            if let Err(failure) = armed {
                self.fail(index, &failure);
            }
        }
    }

    fn is_full_poll_due(&self) -> bool {
        let is_busy = self.has_source || self.busy_socket_polls > 0;
        let interval = if is_busy { BUSY_POLL_INTERVAL } else { FULL_POLL_INTERVAL };
        self.full_poll || Instant::now() >= self.polled_at + interval
    }

    fn next_deadline(&mut self) -> Option<Instant> {
        let deadlines = self.peers.iter_mut().filter_map(|peer| match &mut peer.channel {
            DataChannel::Down => None,
            DataChannel::Connecting(negotiation) | DataChannel::Tcp(Some(negotiation)) => {
                Some(negotiation.deadline)
            }
            DataChannel::Rdma(link) => Some(link.next_deadline(self.stall_timeout)),
            DataChannel::Tcp(None) => peer.retry_at,
        });
        deadlines.chain(self.tcp.connector().next_deadline()).min()
    }
}

impl Transport for RdmaTransport {
    fn local(&self) -> NodeId {
        self.local
    }

    fn peers(&self) -> Vec<NodeId> {
        self.tcp.peers()
    }

    fn check_address(&self, address: &str) -> io::Result<()> {
        self.tcp.check_address(address)
    }

    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        self.tcp.add_peer(peer, address)?;
        if self.peer_index(peer).is_none() {
            self.peers.push(Peer::new(peer));
        }
        self.full_poll = true;
        Ok(())
    }

    fn remove_peer(&mut self, peer: NodeId) {
        if let Some(index) = self.peer_index(peer) {
            self.close(index);
            // The contract forbids any write from landing after this, and lasting grants outlive
            // the epoch, so we have to wait.
            self.finish_closing(Some(peer));
            self.peers.remove(index);
        }
        self.tcp.remove_peer(peer);
        self.tcp.connector_mut().forget(peer);
        self.full_poll = true;
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        let memory = self.regions.register(region, length)?;
        self.tcp.lend(region, Arc::new(Lent(memory)))
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.regions.unregister(region)?;
        self.tcp.unregister(region)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.grant_lasting(region, peer)
    }

    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.grant_until_epoch_ends(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.revoke_grant(region, peer)
    }

    fn device_resets(&mut self) -> u64 {
        // A fence also succeeds if the device is gone, possibly before any poll has seen that
        // event. The kernel will have queued the event by now.
        self.process_device_events(Instant::now());
        self.device_resets
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.regions.memory(region).copy_out(offset, into);
    }

    fn append_out(&self, region: RegionId, offset: usize, length: usize, into: &mut BytesMut) {
        into.reserve(length);
        self.regions.memory(region).append_out(offset, length, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.regions.memory(region).load(offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let index = self.peer_index(peer).ok_or(PostError::Unknown(peer))?;
        let length = pieces.iter().map(Bytes::len).sum();
        self.is_flush_due = true;
        let entry = &mut self.peers[index];
        match &mut entry.channel {
            DataChannel::Tcp(_) if entry.announced => self.tcp.write(peer, region, offset, pieces),
            DataChannel::Rdma(_) if length > SEND_QUEUE_BYTES_MAX => {
                Err(PostError::TooLarge { length, limit: SEND_QUEUE_BYTES_MAX })
            }
            DataChannel::Rdma(link) => {
                if !link.has_capacity(length, pieces.len()) {
                    return Err(PostError::Full(peer));
                }
                let number = link.write(region, offset, pieces);
                if self.prompt_region == Some(region) {
                    link.await_writes();
                }
                Ok(number)
            }
            DataChannel::Down | DataChannel::Connecting(_) | DataChannel::Tcp(_) => {
                Err(PostError::Down(peer))
            }
        }
    }

    fn buffer_pool(&self) -> Option<Arc<BufferPool>> {
        self.hardware.pool.clone()
    }

    fn write_inline(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        bytes: &[u8],
        signaling: Signaling,
    ) -> Result<OpNumber, PostError> {
        if signaling == Signaling::Prompt {
            self.prompt_region = Some(region);
        }
        let link = self.peers.iter_mut().find(|entry| entry.id == peer).and_then(Peer::link_mut);
        let place = (region, offset);
        let posted =
            link.and_then(|link| link.write_inline(place, bytes, signaling, &mut self.statistics));
        posted.map_or_else(|| self.write_copy(peer, place, bytes), Ok)
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        if self.is_required
            && self.peer_index(peer).is_some_and(|index| self.peers[index].is_control_refused)
        {
            return Err(PostError::Down(peer));
        }
        self.is_flush_due = true;
        // The peer may answer.
        self.busy_socket_polls = BUSY_SOCKET_POLLS;
        self.tcp.send(peer, message)
    }

    fn flush(&mut self) {
        if self.is_flush_due {
            self.flush_all();
        }
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        if !self.events.is_empty() {
            events.append(&mut self.events);
        }

        self.polls_since_park = self.polls_since_park.saturating_add(1);
        if self.polls_since_park == BUSY_POLLS {
            self.peers
                .iter_mut()
                .filter_map(Peer::link_mut)
                .for_each(|link| link.set_may_block(false));
        }

        if self.is_full_poll_due() {
            self.poll_fully(events);
        } else if self.has_active_link() {
            self.turn_links(None, events);
        }
    }

    fn has_events(&mut self) -> bool {
        if self.has_active_link() {
            let mut events = std::mem::take(&mut self.events);
            self.turn_links(None, &mut events);
            self.events = events;
        }
        self.full_poll || self.is_flush_due || !self.events.is_empty()
    }

    /// Returns on a wake-up, on TCP traffic or after the timeout. Only three kinds of completion
    /// make it return: a write with [`Signaling::Prompt`], a completion that frees up space after a
    /// write was rejected, and the write that tells a peer to send wake-ups.
    fn park(&mut self, timeout: Duration) {
        let end = Instant::now() + timeout.min(PARK_MAX);
        let counts_completions = self.prompt_region.is_some();
        let ends_park =
            |event: &Event| counts_completions || !matches!(event, Event::Completed { .. });
        let mut done = self.events.iter().any(ends_park);
        done |=
            self.peers.iter().any(|peer| peer.is_registration_due && peer.registering.is_none());
        if std::mem::take(&mut self.polls_since_park) >= BUSY_POLLS {
            self.poll_streams(false);
        }
        self.answer_grant_requests();

        loop {
            for open in self.hardware.open_devices() {
                open.adapter.channel().drain();
            }
            let armed_at = Instant::now();
            self.arm(armed_at);

            // Completions that arrived before we armed the queues cause no event, so check once
            // more. This also posts our state to the peers. When that write completes, `park`
            // returns, so that the caller checks its regions one last time before it blocks.
            let mut events = std::mem::take(&mut self.events);
            done |= self.turn_links(Some(armed_at), &mut events);
            self.events = events;

            let now = Instant::now();
            let deadline = self.next_deadline().map_or(end, |at| at.min(end));
            done |= deadline <= now;
            let remaining = if done { Duration::ZERO } else { deadline - now };
            self.tcp.park(remaining);

            done |= self.process_device_events(now);
            done |= self.peers.iter_mut().any(Peer::is_negotiating);
            if done || !self.tcp.only_watched_is_ready() {
                break;
            }
        }
        self.full_poll = true;
    }

    fn waker(&self) -> Arc<dyn Wake> {
        self.tcp.waker()
    }

    fn wake_on(&mut self, source: std::os::fd::BorrowedFd<'_>) -> io::Result<()> {
        self.has_source = true;
        self.tcp.wake_on(source)
    }

    fn take_readable(&mut self) -> bool {
        self.tcp.take_readable()
    }

    fn hints(&self) -> bool {
        false
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        let Some(index) = self.peer_index(peer) else { return };
        // `fail` explains this order.
        self.tcp.reset(peer, reason);
        self.close(index);
        self.full_poll = true;
    }

    fn report_corruption(&mut self, peer: NodeId, what: &str) {
        if let Some(index) = self.peer_index(peer).filter(|at| self.peers[*at].link().is_some()) {
            let advice = "Upgrade rdma-core and the NIC's firmware on both hosts";
            let reason = self.on_device(index, format_args!("{what}. {advice}"));
            tracing::warn!(peer = peer.0, reason, "the peer's RDMA writes arrive with wrong bytes");
            self.peers[index].corruption.clone_from(&reason);
            self.fail(index, &Failure { reason, cause: Cause::Corruption });
        }
    }

    fn set_cluster(&mut self, cluster: u64, recovered_from: Option<u64>) {
        self.tcp.set_cluster(cluster, recovered_from);
        self.full_poll = true;
    }

    fn announce_recovery(&mut self, lost: u64, successor: u64) -> bool {
        self.tcp.announce_recovery(lost, successor)
    }

    fn is_at_address(&mut self, peer: NodeId, epoch: Incarnation) -> bool {
        self.full_poll = true;
        self.tcp.is_at_address(peer, epoch)
    }

    fn advertise(&mut self, address: &str) {
        self.tcp.advertise(address);
        self.full_poll = true;
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        let tcp = self.tcp.status(peer);
        let Some(index) = self.peer_index(peer) else { return tcp };
        let entry = &self.peers[index];
        let link = entry.link();
        let messages_use_rdma = self.messages_use_rdma(peer);
        let control_up = tcp.control_up && !entry.is_control_refused;
        let is_held_down = entry.tcp_policy == TcpPolicy::Forbidden
            && entry.epoch.is_some()
            && !(link.is_some() && control_up);
        let last_error = if is_held_down && !entry.last_error.is_empty() {
            format!("RDMA is required but unavailable: {}", entry.last_error)
        } else if !entry.last_error.is_empty() {
            entry.last_error.clone()
        } else if link.is_some() && control_up && !messages_use_rdma {
            // Often only one end learns why a stream has failed.
            let error = if tcp.last_error.is_empty() { "none" } else { &tcp.last_error };
            format!(
                "messages use TCP instead of RDMA (last error on this replica: {error}). Check \
                 the peer's status and log for the cause"
            )
        } else if link.is_some() && messages_use_rdma && entry.fallbacks > 0 {
            format!("recovered from: {}", entry.fallback_reason)
        } else {
            tcp.last_error
        };

        let slot = self.hardware.slots.get(entry.device);
        LinkStatus {
            control_up,
            data_up: entry.announced && !matches!(entry.channel, DataChannel::Down),
            transport: if link.is_some() { self.transport_name } else { "tcp" },
            control_transport: if messages_use_rdma { self.transport_name } else { "tcp" },
            configured_transport: self.transport_name,
            control_may_differ: self.is_iwarp(peer),
            device: slot.map(|slot| slot.name.clone()).unwrap_or_default(),
            provider: slot.map(|slot| slot.provider.clone()).unwrap_or_default(),
            corruption: if entry.is_suspect() { entry.corruption.clone() } else { String::new() },
            encrypted: tcp.encrypted && link.is_none(),
            fallbacks: entry.fallbacks,
            queued_bytes: tcp.queued_bytes + link.map_or(0, Link::queued_bytes),
            staged_bytes: entry.staged_bytes + link.map_or(0, |link| link.staged_bytes),
            last_error,
            ..tcp
        }
    }
}
