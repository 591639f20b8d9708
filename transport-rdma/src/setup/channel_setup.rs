//! Sets up data channels, over RDMA if possible and over TCP otherwise.
//!
//! A connection epoch starts when the data channel's TCP connection comes up. The two ends then
//! negotiate an RDMA connection. If that fails, a new epoch tries their next path. If none is
//! left, the epoch uses TCP, and the end with the higher ID retries RDMA later. When a retry
//! succeeds, the channel is reset so that its next epoch uses RDMA.
//!
//! If either end requires RDMA, everything works the same way, except that an epoch on TCP is never
//! announced. To the caller, the channel is down until a retry succeeds.

use crate::link::{Cause, Failure};
use crate::peer::{DataChannel, TcpPolicy};
use crate::setup::end::Role;
use crate::setup::error::SetupError;
use crate::setup::handshake::{ADDRESSES_VERSION, Attempt, Message};
use crate::setup::hardware::Slot;
use crate::setup::negotiation::Negotiation;
use crate::setup::reaper::Reaped;
use crate::setup::routing::Routing;
use crate::transport::RdmaTransport;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{Channel, Event, RegionId, Transport};
use std::sync::Arc;
use std::time::{Duration, Instant};

impl RdmaTransport {
    /// Sends a handshake message. We can ignore failures, because a message is only lost when its
    /// TCP connection is closing anyway.
    pub(crate) fn send_message(&mut self, index: usize, message: &Message) {
        let peer = self.peers[index].id;
        self.is_flush_due = true;
        if let Err(error) = self.tcp.send_side_message(peer, message.encode()) {
            tracing::debug!(%peer, %error, "could not send an RDMA handshake message");
        }
    }

    /// Forwards the TCP transport's events. Data channel events also start and end epochs here.
    pub(crate) fn process_tcp_events(&mut self, now: Instant, events: &mut Vec<Event>) {
        let mut tcp_events = std::mem::take(&mut self.tcp_events);
        for event in tcp_events.drain(..) {
            match event {
                Event::LinkUp { peer, channel: Channel::Data, incarnation } => {
                    if let Some(index) = self.peer_index(peer) {
                        self.on_connected(index, incarnation, now, events);
                    }
                }
                Event::LinkDown { peer, channel: Channel::Data, reason } => {
                    if let Some(index) = self.peer_index(peer)
                        && self.on_disconnected(index, &reason)
                    {
                        events.push(Event::LinkDown { peer, channel: Channel::Data, reason });
                    }
                }
                other if self.is_required && self.refuses_control(&other) => {}
                other => events.push(other),
            }
        }
        self.tcp_events = tcp_events;
    }

    /// Starts an epoch over RDMA, or over TCP after a recent failure.
    fn on_connected(
        &mut self,
        index: usize,
        epoch: Incarnation,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        self.close(index);
        let peer = &mut self.peers[index];
        peer.epoch = Some(epoch);
        peer.attempt = Attempt::FIRST;
        peer.exchanges_addresses = self.tcp.status(peer.id).wire_version >= Some(ADDRESSES_VERSION);
        peer.tcp_policy = if self.is_required { TcpPolicy::Forbidden } else { TcpPolicy::Unknown };
        if let Some(process) = self.tcp.peer_process(peer.id) {
            peer.on_process(process);
        }
        self.send_message(index, &Message::Hello { requires_rdma: self.is_required });

        let peer = &self.peers[index];
        if peer.avoids_rdma() {
            let reason = peer.last_error.clone();
            tracing::debug!(peer = %peer.id, reason, "skipping RDMA setup after a recent failure");
            self.send_message(index, &Message::Failed(Attempt::FIRST, reason));
            self.use_tcp(index, now, events);
            return;
        }

        match self.start_negotiation(index, Attempt::FIRST) {
            Ok(negotiation) => {
                self.peers[index].channel = DataChannel::Connecting(negotiation);
            }
            Err(reason) => {
                self.peers[index].rdma_failed(&reason.to_string(), Duration::ZERO);
                self.statistics.rdma_failures += 1;
                self.send_message(index, &Message::Failed(Attempt::FIRST, reason.to_string()));
                self.use_tcp(index, now, events);
            }
        }
    }

    /// Ends an epoch. Returns whether the channel had been announced to the caller.
    fn on_disconnected(&mut self, index: usize, reason: &str) -> bool {
        let peer = &mut self.peers[index];
        // The peer resets the channel as soon as both probes have arrived, so its last message to
        // us may be lost along with the connection.
        if peer.negotiation_mut().is_some_and(|negotiation| negotiation.probe_has_arrived()) {
            peer.rdma_works();
        }

        self.close(index);
        let peer = &mut self.peers[index];
        peer.epoch = None;
        peer.retry_at = None;
        let announced = std::mem::take(&mut peer.announced);
        if !announced {
            reason.clone_into(&mut peer.last_error);
        }
        self.full_poll = true;
        announced
    }

    fn start_negotiation(
        &mut self,
        index: usize,
        attempt: Attempt,
    ) -> Result<Reaped<Negotiation>, SetupError> {
        self.peers[index].paths.current = None;
        let peer = self.peers[index].id;
        let obstacle = match attempt {
            Attempt::FIRST => self.hardware.blocked_by.clone(),
            _ => self.peers[index].reason_to_rest(),
        };
        if let Some(reason) = self.regions.unfenced(peer).or(obstacle) {
            return Err(SetupError::Declined(reason));
        }
        // Each peer has at most one negotiation and one registration.
        if self.reaper.is_behind(2 * self.peers.len()) {
            return Err(SetupError::CleanupPending);
        }

        let role = if self.local > peer { Role::Dialer } else { Role::Acceptor };
        let routing = Routing::new(self.hardware.list(&self.tasks)?);
        Ok(self.reaper.own(Negotiation::new(peer, role, attempt, routing)))
    }

    /// Gives up on RDMA for this epoch.
    fn use_tcp(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        self.peers[index].channel = DataChannel::Tcp(None);
        self.schedule_retry(index, now);
        self.apply_tcp_policy(index, events);
    }

    /// Announces an epoch on TCP if both ends allow that.
    fn apply_tcp_policy(&mut self, index: usize, events: &mut Vec<Event>) {
        let peer = &self.peers[index];
        match peer.tcp_policy {
            TcpPolicy::Unknown => {}
            TcpPolicy::Forbidden => tracing::warn!(
                peer = peer.id.0,
                reason = peer.last_error,
                "RDMA is required but unavailable, so the link to this peer stays down"
            ),
            TcpPolicy::Allowed => {
                tracing::warn!(
                    peer = peer.id.0,
                    reason = peer.last_error,
                    "replication to this peer uses TCP instead of RDMA, which is slower"
                );
                self.statistics.tcp_channels += 1;
                self.count_fallback(index);
                self.announce(index, events);
            }
        }
    }

    fn on_hello(&mut self, index: usize, requires_rdma: bool, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        if peer.tcp_policy != TcpPolicy::Unknown {
            return;
        }
        peer.tcp_policy = if requires_rdma { TcpPolicy::Forbidden } else { TcpPolicy::Allowed };
        if matches!(peer.channel, DataChannel::Tcp(_)) {
            self.apply_tcp_policy(index, events);
        }
    }

    /// Schedules the next RDMA attempt, which the end with the higher ID starts.
    fn schedule_retry(&mut self, index: usize, now: Instant) {
        let peer = &mut self.peers[index];
        if self.local > peer.id {
            peer.retry_later(now);
        }
    }

    fn announce(&mut self, index: usize, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        if let Some(incarnation) = peer.epoch {
            peer.announced = true;
            events.push(Event::LinkUp { peer: peer.id, channel: Channel::Data, incarnation });
        }
    }

    /// Processes handshake messages, and returns whether there were any. If so, the TCP transport
    /// holds back whatever follows them until the next poll.
    pub(crate) fn process_side_messages(&mut self, now: Instant, events: &mut Vec<Event>) -> bool {
        self.tcp.take_side_messages(&mut self.side_messages);
        let mut messages = std::mem::take(&mut self.side_messages);
        let any = !messages.is_empty();
        for (peer, bytes) in messages.drain(..) {
            let Some(index) = self.peer_index(peer) else { continue };
            if bytes.is_empty() {
                // This is how the plain TCP transport answers each of our messages.
                self.on_hello(index, false, events);
                let attempt = self.peers[index].attempt;
                self.on_peer_failed(index, attempt, "its transport is set to TCP", now, events);
                continue;
            }
            match Message::decode(&bytes) {
                Ok(message) => self.on_message(index, message, now, events),
                Err(error) => {
                    let reason = error.to_string();
                    self.fail(index, &Failure { reason, cause: Cause::Peer });
                }
            }
        }
        self.side_messages = messages;
        any
    }

    fn on_message(
        &mut self,
        index: usize,
        message: Message,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        let peer = &mut self.peers[index];
        match message {
            Message::Hello { requires_rdma } => self.on_hello(index, requires_rdma, events),
            Message::Addresses(attempt, addresses) => {
                if let Some(routing) = self.join(index, attempt).and_then(Negotiation::routing_mut)
                {
                    routing.peer.get_or_insert(addresses);
                }
            }
            Message::Offer(offer) => {
                if let Some(negotiation) = self.join(index, offer.attempt) {
                    negotiation.on_offer(offer);
                }
            }
            Message::ConnectSent(attempt) => {
                if let Some(negotiation) = peer.negotiation_of(attempt) {
                    negotiation.on_connect_sent();
                }
            }
            Message::ProbeArrived(attempt) => {
                if let Some(negotiation) = peer.negotiation_of(attempt) {
                    negotiation.on_probe_arrived();
                }
            }
            Message::Failed(attempt, reason) => {
                self.on_peer_failed(index, attempt, &reason, now, events);
            }
            Message::Grant(grant) => {
                if let Some(link) = peer.link_mut() {
                    link.add_grant(grant);
                } else if let Some(negotiation) = peer.negotiation_mut() {
                    negotiation.add_grant(grant);
                }
            }
            Message::ForgetKey(region) => {
                if let Some(link) = peer.link_mut() {
                    link.remove_grant(region);
                }
            }
            Message::RequestGrant(region) => self.on_grant_request(index, region),
            Message::DenyGrant(region) => self.on_grant_denied(index, region),
            Message::Invitation(invitation) => self.on_invitation(index, invitation, now),
            Message::NoInvitation(reason) => self.on_no_invitation(index, &reason),
        }
    }

    /// Joins the attempt that the peer has started, unless that attempt is over.
    fn join(&mut self, index: usize, attempt: Attempt) -> Option<&mut Negotiation> {
        let peer = &mut self.peers[index];
        let id = peer.id;
        if attempt > peer.attempt
            && let DataChannel::Tcp(negotiation) = &mut peer.channel
        {
            peer.attempt = attempt;
            if let Some(replaced) = negotiation.take() {
                tracing::debug!(
                    peer = %id,
                    replaced = replaced.attempt.0,
                    "the offer replaces an earlier attempt"
                );
            }
            match self.start_negotiation(index, attempt) {
                Ok(negotiation) => {
                    self.peers[index].channel = DataChannel::Tcp(Some(negotiation));
                }
                Err(reason) => {
                    tracing::debug!(peer = %id, %reason, "declining an RDMA offer");
                    self.peers[index].last_error = reason.to_string();
                    self.send_message(index, &Message::Failed(attempt, reason.to_string()));
                    return None;
                }
            }
        }
        self.peers[index].negotiation_of(attempt)
    }

    /// Ends an attempt that the peer has given up. Only the peer counts that as a failure, and it
    /// will decline the next epoch's attempt if necessary.
    fn on_peer_failed(
        &mut self,
        index: usize,
        attempt: Attempt,
        reason: &str,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        let peer = &mut self.peers[index];
        tracing::debug!(
            peer = %peer.id,
            attempt = attempt.0,
            reason,
            "the peer gave up an RDMA attempt"
        );
        let reason = format!("the peer could not set up RDMA: {reason}");
        peer.attempt = peer.attempt.max(attempt);
        if peer.link().is_some() {
            // The peer timed out while our last message was on its way.
            self.fail(index, &Failure { reason, cause: Cause::Peer });
        } else if peer.negotiation_mut().is_some_and(|ours| ours.attempt <= attempt) {
            peer.last_error = reason;
            self.end_negotiation(index, now, events);
        }
    }

    /// Ends a negotiation that failed at this end, and notifies the peer.
    pub(crate) fn fail_negotiation(
        &mut self,
        index: usize,
        reason: &str,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        let peer = &mut self.peers[index];
        let attempt = peer.attempt;
        tracing::debug!(peer = %peer.id, attempt = attempt.0, reason, "RDMA setup failed");
        peer.rdma_failed(reason, Duration::ZERO);
        self.statistics.rdma_failures += 1;
        if attempt == Attempt::FIRST && !peer.avoids_rdma() {
            // The next epoch tries another path.
            return self.fail(index, &Failure { reason: reason.to_owned(), cause: Cause::Peer });
        }
        self.send_message(index, &Message::Failed(attempt, reason.to_owned()));
        self.end_negotiation(index, now, events);
    }

    /// Cleans up after a failed negotiation. The channel falls back to TCP, or stays on it.
    fn end_negotiation(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        if matches!(peer.channel, DataChannel::Connecting(_)) {
            self.use_tcp(index, now, events);
        } else {
            peer.channel = DataChannel::Tcp(None);
            self.schedule_retry(index, now);
        }
    }

    /// Advances all negotiations, and starts the retries that are due.
    pub(crate) fn negotiate(&mut self, now: Instant, events: &mut Vec<Event>) {
        for index in 0..self.peers.len() {
            let peer = &self.peers[index];
            let over_tcp = matches!(peer.channel, DataChannel::Tcp(None));
            if over_tcp && peer.retry_at.is_some_and(|at| at <= now) {
                self.retry_rdma(index, now);
            }
            if let Err(error) = self.step_routing(index) {
                self.fail_negotiation(index, &error.to_string(), now, events);
            }
            self.step_registration(index, now, events);
            self.step_negotiation(index, now, events);
        }
    }

    fn retry_rdma(&mut self, index: usize, now: Instant) {
        self.peers[index].retry_at = None;
        let attempt = self.peers[index].attempt.next();
        let started = self.start_negotiation(index, attempt);
        let peer = &mut self.peers[index];
        match started {
            Ok(negotiation) => {
                peer.attempt = attempt;
                peer.channel = DataChannel::Tcp(Some(negotiation));
            }
            Err(reason) => {
                tracing::debug!(peer = %peer.id, %reason, "cannot retry RDMA yet");
                peer.last_error = reason.to_string();
                peer.retry_later(now);
            }
        }
    }

    fn step_negotiation(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        let is_closing = self.closing.iter().any(|closing| closing.peer == peer.id);
        let awaits_driver = is_closing || peer.registering.is_some();
        let device = peer.device;
        let Some(negotiation) = peer.negotiation_mut() else { return };
        let open = self.hardware.get(device).map(|open| Arc::as_ptr(&open.adapter));

        let mut messages = Vec::new();
        let result = if negotiation.adapter().is_some_and(|used| Some(Arc::as_ptr(used)) != open) {
            Err(SetupError::DeviceLost)
        } else if awaits_driver && negotiation.is_creating() {
            negotiation.check_deadline(now)
        } else {
            negotiation.advance(&self.tasks, now, &mut messages)
        };
        let is_complete = negotiation.is_complete();
        if let Err(error @ SetupError::Shape { shape, .. }) = &result {
            let Slot { name, provider, shapes, .. } = &mut self.hardware.slots[device];
            if *shapes != shapes.without(*shape) {
                *shapes = shapes.without(*shape);
                tracing::info!(device = *name, provider = *provider, "{error}");
            }
            if negotiation.attempt == Attempt::FIRST {
                // The next attempt can do without that shape, so there is no need for TCP.
                return self
                    .fail(index, &Failure { reason: error.to_string(), cause: Cause::Peer });
            }
        }

        for mut message in messages {
            if let Message::Offer(offer) = &mut message {
                let peer = self.peers[index].id;
                offer.grants = self.regions.offered(peer);
                tracing::debug!(
                    %peer,
                    attempt = offer.attempt.0,
                    address = %offer.address,
                    "sending an RDMA offer"
                );
            }
            self.send_message(index, &message);
        }
        match result {
            Err(error @ SetupError::WrongBytes) => {
                self.fail_negotiation(index, &self.on_device(index, &error), now, events);
            }
            Err(reason) => self.fail_negotiation(index, &reason.to_string(), now, events),
            Ok(()) if is_complete => self.on_rdma_proved(index, now, events),
            Ok(()) => {}
        }
    }

    /// Switches to an RDMA connection once both probes have arrived. If the current epoch already
    /// runs over TCP, the channel is reset first.
    fn on_rdma_proved(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        match std::mem::take(&mut peer.channel) {
            DataChannel::Connecting(mut negotiation) => {
                let Some(link) = negotiation.finish(now) else { return };
                let (pair, setup) = (link.pair_number(), negotiation.elapsed());
                let device = &self.hardware.slots[peer.device].name;
                tracing::info!(peer = peer.id.0, device, pair, ?setup, "data channel uses RDMA");
                peer.paths.on_proved();
                peer.channel = DataChannel::Rdma(Box::new(link));
                peer.last_error.clear();
                self.statistics.rdma_channels += 1;
                self.announce(index, events);
            }
            _ => {
                peer.channel = DataChannel::Tcp(None);
                peer.rdma_works();

                let id: NodeId = peer.id;
                tracing::debug!(peer = %id, attempt = peer.attempt.0, "RDMA works again");
                if self.local > id {
                    let reason =
                        "RDMA is available again, so the data channel is reconnecting to use it";
                    self.tcp.reset_channel(id, Channel::Data, reason);
                }
            }
        }
    }

    /// Requests the grants that queued writes wait for.
    pub(crate) fn request_grants(&mut self) {
        for index in 0..self.peers.len() {
            let link = self.peers[index].link_mut();
            if let Some(region) = link.and_then(|link| link.take_grant_request()) {
                self.send_message(index, &Message::RequestGrant(region));
                self.full_poll = true;
            }
        }
    }

    fn on_grant_denied(&mut self, index: usize, region: RegionId) {
        let link = self.peers[index].link();
        if link.is_some_and(|link| link.has_requested_grant(region)) {
            let reason = format!(
                "the peer denied write access to region {region}, so the connection is being \
                 reset. If this keeps happening, check the peer's log"
            );
            self.fail(index, &Failure { reason, cause: Cause::Peer });
        }
    }
}
