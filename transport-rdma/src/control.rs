//! Chooses whether the control channel runs over an RDMA [`Stream`] or over TCP.
//!
//! [`ControlConnector`] plugs into the inner transport as its connector, so framing, the handshake,
//! the cluster secret and TLS work the same way over both. Switching between them reconnects the
//! channel, which starts a new epoch. `docs/internals/design.md` explains why. The steps are:
//!
//! 1. The replica with the higher ID waits until the data channel is up before it dials the control
//!    channel. If the data channel uses TCP, so does the control channel.
//! 2. Otherwise, the other replica listens on its RDMA device and sends an [`Invitation`] over the
//!    data channel's TCP connection.
//! 3. If the stream cannot be set up or later fails, the control channel falls back to TCP, and the
//!    dialer retries RDMA in the background.
//! 4. The stream is closed when the data channel's epoch ends, so the data channel's timeout covers
//!    both channels.
//!
//! Messages carry log entries too, so if RDMA is required, this channel doesn't fall back either.

use crate::link::{Cause, Failure};
use crate::peer::{RETRY_MAX, RETRY_MIN, TcpPolicy};
use crate::setup::adapter::HOST_TIMEOUT;
use crate::setup::error::SetupError;
use crate::setup::handshake::Message;
use crate::setup::tasks::Task;
use crate::stream::{Acceptor, Connecting, Endpoint, Stream};
use crate::transport::RdmaTransport;
use quorate_consensus::NodeId;
use quorate_transport::{Channel, Event, Transport, Wake};
use quorate_transport_tcp::{ByteStream, Connector, Readiness, Target, Tcp, nonce};
use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// How long the control channel waits before falling back to TCP after its stream fails. Usually
/// the failure means that the peer has ended the data channel's epoch and we are about to find out.
/// In that case the next epoch gets a new stream, and no fallback is needed.
const FALLBACK_DELAY: Duration = Duration::from_millis(50);

/// Tells the peer where to connect a stream during the current epoch of the data channel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Invitation {
    pub(crate) address: SocketAddr,
    /// A token that the dialer must send as the private data of its connection request. We need it
    /// because a cluster on loopback addresses may run without a secret, even though its RDMA
    /// device is reachable from the whole fabric.
    pub(crate) token: [u8; 16],
}

/// The connector of an [`RdmaTransport`].
#[derive(Debug)]
pub(crate) struct ControlConnector {
    pub(crate) tcp: Tcp,
    pub(crate) endpoint: Endpoint,
    /// The peers whose data channel is up.
    routes: BTreeMap<NodeId, Route>,
    /// Wakers for [`Connector::connect`] calls that are waiting for a route.
    dials: BTreeMap<NodeId, Waker>,
    /// The waker for [`Connector::accept`].
    accept: Waker,
}

type Binding = Task<io::Result<(Acceptor, Invitation)>>;

/// How the control channel reaches a peer in one epoch of the data channel.
#[derive(Debug)]
enum Route {
    /// Over TCP until the epoch ends.
    Tcp,
    /// We are the listening end, and the listener is being created.
    Binding(Binding),
    Listening(Acceptor, Invitation),
    /// We are the dialing end, and are waiting for the invitation. If it has not arrived by this
    /// deadline, we use TCP until it does.
    Uninvited(Instant),
    Invited(Dialer),
}

/// The dialing end's connection attempts.
#[derive(Debug)]
struct Dialer {
    invitation: Invitation,
    /// The data channel's local address. We dial from it explicitly, because on a host with several
    /// rails the routing table might pick a different one.
    from: Option<IpAddr>,
    attempt: Attempt,
    fallback: Fallback,
    /// The interval between attempts. A successful connection does not reset it, because a stream
    /// that connects and then fails would otherwise interrupt messages every second. Each epoch of
    /// the data channel gets a new dialer.
    retry_after: Duration,
}

/// Whether the control channel may be dialed over TCP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fallback {
    /// RDMA is required.
    Never,
    /// Not during the first attempt, so that the channel doesn't have to switch transports right
    /// after it comes up.
    NotYet,
    /// After [`FALLBACK_DELAY`], counted from the next dial.
    AfterDelay,
    At(Instant),
    Now,
}

#[derive(Debug)]
enum Attempt {
    None,
    Due(Instant),
    /// An attempt is in progress, and started at this time.
    Connecting(Connecting, Instant),
    /// The stream is connected, and the next [`Connector::connect`] call will pick it up.
    Connected(Box<Stream>),
}

impl Dialer {
    fn new(invitation: Invitation, from: Option<IpAddr>, fallback: Fallback, now: Instant) -> Self {
        Self { invitation, from, attempt: Attempt::Due(now), fallback, retry_after: RETRY_MIN }
    }

    fn retry_later(&mut self, since: Instant) {
        self.attempt = Attempt::Due(since + self.retry_after);
        self.retry_after = (self.retry_after * 2).min(RETRY_MAX);
    }

    /// Drives the attempt. Returns `Ready` exactly once, when the attempt succeeds or fails.
    fn poll(&mut self, endpoint: &Endpoint, waker: &Waker, now: Instant) -> Poll<io::Result<()>> {
        if matches!(self.attempt, Attempt::Due(at) if at <= now) {
            let Invitation { address, token } = self.invitation;
            // The data channel has tested the network, and ends this attempt if the network fails.
            let connecting = endpoint.connect(self.from, address, &token, HOST_TIMEOUT);
            self.attempt = Attempt::Connecting(connecting, now);
        }
        let Attempt::Connecting(ref mut connecting, started_at) = self.attempt else {
            return Poll::Pending;
        };
        let connected =
            std::task::ready!(Pin::new(connecting).poll(&mut Context::from_waker(waker)));

        self.fallback = match self.fallback {
            Fallback::Never => Fallback::Never,
            Fallback::NotYet => Fallback::AfterDelay,
            _ if connected.is_ok() => Fallback::AfterDelay,
            unchanged => unchanged,
        };
        Poll::Ready(match connected {
            Ok(stream) => {
                self.attempt = Attempt::Connected(Box::new(stream));
                Ok(())
            }
            Err(error) => {
                self.retry_later(started_at);
                Err(error)
            }
        })
    }

    /// Handles a dial for which there is no stream. Returns whether it may use TCP.
    fn dial_without_stream(&mut self) -> bool {
        match (self.fallback, &self.attempt) {
            (Fallback::AfterDelay, _) => {
                self.fallback = Fallback::At(Instant::now() + FALLBACK_DELAY);
            }
            // The last stream has failed. Normally, its replacement on TCP triggers the retry.
            (Fallback::Never, Attempt::None) => self.retry_later(Instant::now()),
            _ => {}
        }
        self.fallback == Fallback::Now
    }

    fn take_stream(&mut self) -> Option<Box<Stream>> {
        match std::mem::replace(&mut self.attempt, Attempt::None) {
            Attempt::Connected(stream) => Some(stream),
            other => {
                self.attempt = other;
                None
            }
        }
    }
}

impl ControlConnector {
    pub(crate) fn new(tcp: Tcp, endpoint: Endpoint) -> Self {
        let accept = Waker::noop().clone();
        Self { tcp, endpoint, routes: BTreeMap::new(), dials: BTreeMap::new(), accept }
    }

    fn set_route(&mut self, peer: NodeId, route: Route) {
        self.routes.insert(peer, route);
        self.retry_dial(peer);
    }

    fn retry_dial(&mut self, peer: NodeId) {
        if let Some(dial) = self.dials.remove(&peer) {
            dial.wake();
        }
    }

    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.routes.remove(&peer);
    }

    /// The invitation that this end has sent to `peer`.
    #[cfg(test)]
    pub(crate) fn invitation(&self, peer: NodeId) -> Option<Invitation> {
        let Route::Listening(_, invitation) = self.routes.get(&peer)? else { return None };
        Some(*invitation)
    }

    /// When the next attempt is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let due = |route: &Route| match route {
            Route::Uninvited(at)
            | Route::Invited(Dialer { fallback: Fallback::At(at), .. })
            | Route::Invited(Dialer { attempt: Attempt::Due(at), .. }) => Some(*at),
            _ => None,
        };
        self.routes.values().filter_map(due).min()
    }
}

impl Connector for ControlConnector {
    fn connect(
        &mut self,
        target: Target<'_>,
        readiness: Readiness<'_>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let uses_tcp = match self.routes.get_mut(&target.peer) {
            _ if target.channel == Channel::Data => true,
            Some(Route::Tcp) => true,
            Some(Route::Invited(dialer)) => match dialer.take_stream() {
                Some(stream) => return Ok(stream),
                None => dialer.dial_without_stream(),
            },
            _ => false,
        };
        if uses_tcp {
            return self.tcp.connect(target, readiness);
        }
        self.dials.insert(target.peer, readiness.waker());
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn accept(&mut self, readiness: Readiness<'_>) -> io::Result<Box<dyn ByteStream>> {
        self.accept = readiness.waker();
        let mut context = Context::from_waker(&self.accept);
        for route in self.routes.values_mut() {
            let Route::Listening(acceptor, invitation) = route else { continue };
            while let Poll::Ready(stream) = acceptor.poll_accept(&mut context) {
                // The connection manager may pad private data with zeros (rdma_get_cm_event(3)).
                if stream.private_data().starts_with(&invitation.token) {
                    return Ok(Box::new(stream));
                }
            }
        }
        self.tcp.accept(readiness)
    }

    fn check_address(&self, address: &str) -> io::Result<()> {
        self.tcp.check_address(address)
    }

    fn transport(&self) -> &'static str {
        self.tcp.transport()
    }
}

/// Returns a waker that makes `park` return.
pub(crate) fn task_waker(transport: Arc<dyn Wake>) -> Waker {
    struct Unpark(Arc<dyn Wake>);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.wake();
        }
    }
    Arc::new(Unpark(transport)).into()
}

impl RdmaTransport {
    /// Whether the control channel to `peer` is up and runs over an RDMA stream.
    #[must_use]
    pub fn messages_use_rdma(&self, peer: NodeId) -> bool {
        self.control_stream(peer).is_some()
    }

    fn control_stream(&self, peer: NodeId) -> Option<&Stream> {
        (self.tcp.stream(peer, Channel::Control)? as &dyn Any).downcast_ref()
    }

    /// Polls the completions of all streams. If the caller `will_poll_again` the poll soon, the
    /// completion queues are left unarmed, which saves an interrupt per message.
    pub(crate) fn poll_streams(&self, will_poll_again: bool) {
        let streams = self.peers.iter().filter_map(|peer| self.control_stream(peer.id));
        streams.for_each(|stream| stream.poll(will_poll_again));
    }

    /// Whether `event` belongs to a control channel over TCP, which we must ignore because we
    /// require RDMA. Only a peer with the plain TCP transport opens one. We leave it connected,
    /// because that peer would otherwise redial several times a second.
    pub(crate) fn refuses_control(&mut self, event: &Event) -> bool {
        let Some(index) = self.peer_index(event.peer()) else { return false };
        match event {
            Event::LinkUp { peer, channel: Channel::Control, .. } => {
                self.peers[index].is_control_refused = !self.messages_use_rdma(*peer);
                self.peers[index].is_control_refused
            }
            Event::LinkDown { channel: Channel::Control, .. } => {
                std::mem::take(&mut self.peers[index].is_control_refused)
            }
            Event::Control { .. } => self.peers[index].is_control_refused,
            _ => false,
        }
    }

    /// Updates the control channels in response to this poll's `events`, and drives their setup.
    pub(crate) fn route_messages(&mut self, events: &[Event], now: Instant) {
        for event in events {
            match *event {
                Event::LinkUp { peer, channel: Channel::Data, .. } => self.on_data_up(peer, now),
                Event::LinkDown { peer, channel: Channel::Data, .. } => self.on_data_down(peer),
                Event::LinkUp { peer, channel: Channel::Control, .. }
                | Event::LinkDown { peer, channel: Channel::Control, .. } => {
                    self.on_control_changed(peer);
                }
                _ => {}
            }
        }
        while let Some(peer) = self.tcp.take_corrupted() {
            self.report_corruption(peer, "a message is corrupt");
        }
        for index in 0..self.peers.len() {
            self.step_route(index, now);
        }
    }

    fn on_data_up(&mut self, peer: NodeId, now: Instant) {
        let Some(index) = self.peer_index(peer) else { return };
        let Some(link) = self.peers[index].link() else {
            if self.peers[index].tcp_policy == TcpPolicy::Allowed {
                self.tcp.connector_mut().set_route(peer, Route::Tcp);
            }
            return;
        };
        if self.local > peer {
            // The invitation may have arrived in this poll.
            let route = self.tcp.connector_mut().routes.entry(peer);
            route.or_insert(Route::Uninvited(now + HOST_TIMEOUT));
        } else {
            match self.start_binding(link.address) {
                Ok(task) => self.tcp.connector_mut().set_route(peer, Route::Binding(task)),
                Err(error) => self.decline(index, &error.to_string()),
            }
        }
    }

    fn on_data_down(&mut self, peer: NodeId) {
        self.tcp.connector_mut().forget(peer);
        self.end_stream(peer);
    }

    fn end_stream(&mut self, peer: NodeId) {
        if self.messages_use_rdma(peer) {
            self.tcp.reset_channel(
                peer,
                Channel::Control,
                "the data channel stopped using RDMA, so the control channel is reconnecting too",
            );
            // Only a full poll runs the inner transport, which has to report the disconnect and
            // redial.
            self.full_poll = true;
        }
    }

    fn on_control_changed(&mut self, peer: NodeId) {
        let Some(index) = self.peer_index(peer) else { return };
        if self.peers[index].link().is_none() {
            // A stream's handshake can finish after the epoch that invited it has ended.
            self.end_stream(peer);
        }

        let uses_rdma = self.messages_use_rdma(peer);
        // While both channels run over RDMA, a TCP partition must not end their epochs. But it must
        // end them while messages depend on TCP, or heartbeats over RDMA would keep a leader in
        // place that no command can reach.
        self.tcp.outlast_partitions(peer, Channel::Data, uses_rdma);

        if uses_rdma {
            tracing::info!(peer = peer.0, "control channel uses RDMA");
            self.peers[index].last_error.clear();
            self.peers[index].moved_for_messages_at = None;
        } else if self.tcp.stream(peer, Channel::Control).is_some() && !self.is_iwarp(peer) {
            self.count_fallback(index);
        }
    }

    fn start_binding(&self, address: IpAddr) -> Result<Binding, SetupError> {
        let endpoint = self.tcp.connector().endpoint.clone();
        self.tasks.start(move || {
            let token = (u128::from(nonce()?) << 64 | u128::from(nonce()?)).to_le_bytes();
            let acceptor = endpoint.listen((address, 0).into()).map_err(io::Error::other)?;
            let invitation = Invitation { address: acceptor.local_addr(), token };
            Ok((acceptor, invitation))
        })
    }

    /// Tells the peer that we, as the listening end, cannot offer a stream in this epoch.
    fn decline(&mut self, index: usize, reason: &str) {
        self.send_message(index, &Message::NoInvitation(reason.to_owned()));
        self.on_no_invitation(index, reason);
    }

    pub(crate) fn on_no_invitation(&mut self, index: usize, reason: &str) {
        self.report_no_stream(index, reason);
        let peer = &self.peers[index];
        if peer.tcp_policy == TcpPolicy::Forbidden {
            // Only a new epoch brings another invitation.
            self.tcp.connector_mut().forget(peer.id);
            let reason = peer.last_error.clone();
            self.fail(index, &Failure { reason, cause: Cause::Request });
        } else {
            self.tcp.connector_mut().set_route(peer.id, Route::Tcp);
        }
    }

    pub(crate) fn on_invitation(&mut self, index: usize, invitation: Invitation, now: Instant) {
        let peer = &self.peers[index];
        tracing::debug!(
            peer = %peer.id,
            address = %invitation.address,
            "received an invitation to an RDMA stream"
        );
        let from = peer.link().map(|link| link.address);
        let fallback = match peer.tcp_policy {
            TcpPolicy::Allowed => Fallback::NotYet,
            TcpPolicy::Forbidden | TcpPolicy::Unknown => Fallback::Never,
        };
        let route = Route::Invited(Dialer::new(invitation, from, fallback, now));
        self.tcp.connector_mut().set_route(peer.id, route);
    }

    fn on_dial_failed(&mut self, index: usize, error: &io::Error, now: Instant) {
        if error.kind() != io::ErrorKind::Unsupported && self.peers[index].moves_for_messages(now) {
            let reason = format!("cannot open an RDMA stream for messages: {error}");
            self.fail(index, &Failure { reason, cause: Cause::Unreachable });
        } else {
            self.report_no_stream(index, &error.to_string());
        }
    }

    fn report_no_stream(&mut self, index: usize, reason: &str) {
        let peer = &mut self.peers[index];
        if peer.tcp_policy == TcpPolicy::Forbidden {
            peer.last_error = format!("cannot open an RDMA stream for messages: {reason}");
            tracing::warn!(
                peer = peer.id.0,
                reason = peer.last_error,
                "RDMA is required but unavailable, so the link to this peer stays down"
            );
        } else {
            peer.last_error = format!("messages use TCP instead of RDMA: {reason}");
            tracing::warn!(
                peer = peer.id.0,
                reason,
                "control messages to this peer use TCP instead of RDMA, which works but is slower"
            );
        }
    }

    /// Drives the setup of a stream. We look at the current transport to decide whether a stream is
    /// needed, because after a slow iteration the events may describe channels that have since been
    /// replaced.
    fn step_route(&mut self, index: usize, now: Instant) {
        let peer = self.peers[index].id;
        let is_control_up = self.tcp.stream(peer, Channel::Control).is_some();
        let uses_rdma = self.messages_use_rdma(peer);
        let connector = self.tcp.connector_mut();
        match connector.routes.get_mut(&peer) {
            Some(Route::Binding(task)) => match task.take() {
                Some(Ok((acceptor, invitation))) => {
                    connector.set_route(peer, Route::Listening(acceptor, invitation));
                    connector.accept.wake_by_ref();
                    tracing::debug!(
                        %peer,
                        address = %invitation.address,
                        "inviting the peer to an RDMA stream"
                    );
                    self.send_message(index, &Message::Invitation(invitation));
                }
                Some(Err(error)) => self.decline(index, &error.to_string()),
                None => {}
            },
            Some(Route::Uninvited(deadline)) if *deadline <= now => {
                self.on_no_invitation(
                    index,
                    "timed out waiting for the peer to offer an RDMA stream. Check the peer's log",
                );
            }
            Some(Route::Invited(dialer)) if matches!(dialer.fallback, Fallback::At(at) if at <= now) =>
            {
                dialer.fallback = Fallback::Now;
                connector.retry_dial(peer);
                self.full_poll = true;
            }
            Some(Route::Invited(dialer)) if uses_rdma => dialer.attempt = Attempt::None,
            Some(Route::Invited(dialer @ Dialer { attempt: Attempt::None, .. }))
                if is_control_up =>
            {
                dialer.retry_later(now);
            }
            Some(Route::Invited(Dialer { attempt: Attempt::Connected(_), .. }))
                if is_control_up =>
            {
                let reason = "RDMA is available, so the control channel is reconnecting to use it";
                self.tcp.reset_channel(peer, Channel::Control, reason);
                self.full_poll = true;
            }
            Some(Route::Invited(dialer)) => {
                if let Poll::Ready(outcome) = dialer.poll(&connector.endpoint, &self.waker, now) {
                    connector.retry_dial(peer);
                    self.full_poll = true;
                    if let Err(error) = outcome {
                        self.on_dial_failed(index, &error, now);
                    }
                }
            }
            _ => {}
        }
    }
}
