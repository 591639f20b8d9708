//! Sets up data channels, over RDMA if possible and over TCP otherwise.
//!
//! A connection epoch starts when the data channel's TCP connection comes up. The two ends then
//! negotiate an RDMA connection. If that fails, the epoch uses TCP, and the end with the higher ID
//! retries RDMA later. When a retry succeeds, the channel is reset so that its next epoch uses
//! RDMA.

use crate::link::{Cause, Failure};
use crate::peer::DataChannel;
use crate::setup::end::Role;
use crate::setup::error::SetupError;
use crate::setup::handshake::{Message, Offer, Purpose};
use crate::setup::negotiation::Negotiation;
use crate::setup::reaper::Reaped;
use crate::transport::RdmaTransport;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{Channel, Event, RegionId};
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
        if peer.avoids_rdma() {
            let reason = peer.last_error.clone();
            self.send_message(index, &Message::UseTcp(reason));
            self.use_tcp(index, now, events);
            return;
        }

        match self.start_negotiation(index, Purpose::NewChannel, now) {
            Ok(negotiation) => {
                self.peers[index].channel = DataChannel::Connecting(negotiation);
            }
            Err(reason) => {
                self.peers[index].rdma_failed(&reason.to_string(), Duration::ZERO);
                self.statistics.rdma_failures += 1;
                self.send_message(index, &Message::UseTcp(reason.to_string()));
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
        purpose: Purpose,
        now: Instant,
    ) -> Result<Reaped<Negotiation>, SetupError> {
        let peer = self.peers[index].id;
        if let Some(reason) = self.regions.unfenced(peer) {
            return Err(SetupError::Unfenced(reason));
        }
        // Each peer has at most one negotiation and one registration.
        if self.reaper.is_behind(2 * self.peers.len()) {
            return Err(SetupError::CleanupPending);
        }

        let open = self
            .hardware
            .get()
            .ok_or_else(|| SetupError::NoDevice(self.hardware.reason_of_loss()))?;
        let role = if self.local > peer { Role::Dialer } else { Role::Acceptor };
        let started =
            Negotiation::start(Arc::clone(&open.adapter), &self.tasks, role, purpose, now)?;
        // Every attempt retries the registrations that failed or were lost with a device.
        self.peers[index].is_registration_due = true;
        Ok(self.reaper.own(started))
    }

    /// Uses TCP for this epoch.
    fn use_tcp(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        self.peers[index].channel = DataChannel::Tcp(None);
        self.schedule_retry(index, now);
        self.statistics.tcp_channels += 1;
        self.count_fallback(index);
        let peer = &self.peers[index];
        tracing::warn!(
            peer = peer.id.0,
            reason = peer.last_error,
            "replication to this peer uses TCP instead of RDMA, which is slower"
        );
        self.announce(index, events);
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
            Message::Offer(offer) => self.on_offer(index, offer, now, events),
            Message::UseTcp(reason) => match &mut peer.channel {
                DataChannel::Connecting(_) => {
                    peer.last_error = format!("the peer fell back to TCP: {reason}");
                    self.use_tcp(index, now, events);
                }
                DataChannel::Tcp(negotiation) if negotiation.is_some() => {
                    *negotiation = None;
                    peer.last_error = format!("the peer fell back to TCP: {reason}");
                    self.schedule_retry(index, now);
                }
                _ => {}
            },
            Message::ProbeArrived(attempt) => {
                if let Some(negotiation) = peer.negotiation_mut().filter(|one| one.is(attempt)) {
                    negotiation.on_probe_arrived();
                }
            }
            Message::Failed(attempt, reason) => {
                if peer.negotiation_mut().is_some_and(|one| one.is(attempt)) {
                    let reason = format!("the peer could not set up RDMA: {reason}");
                    self.end_negotiation(index, &reason, now, events);
                }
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

    /// Joins the negotiation that the peer has offered.
    fn on_offer(&mut self, index: usize, offer: Offer, now: Instant, events: &mut Vec<Event>) {
        // When a channel on TCP retries RDMA, only one end starts the attempt, and we are the one
        // that follows.
        if offer.purpose == Purpose::Upgrade
            && matches!(self.peers[index].channel, DataChannel::Tcp(None))
        {
            match self.start_negotiation(index, Purpose::Upgrade, now) {
                Ok(negotiation) => {
                    self.peers[index].channel = DataChannel::Tcp(Some(negotiation));
                }
                Err(reason) => {
                    self.peers[index].last_error = reason.to_string();
                    self.send_message(index, &Message::UseTcp(reason.to_string()));
                    return;
                }
            }
        }

        let negotiation = self.peers[index].negotiation_mut();
        let Some(negotiation) = negotiation.filter(|one| one.purpose == offer.purpose) else {
            return;
        };
        if !negotiation.on_offer(offer) {
            self.fail_negotiation(
                index,
                "the peer violated the RDMA handshake by sending two connection offers. This is a \
                 bug, so please report it",
                now,
                events,
            );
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
        if let Some(message) = peer.negotiation_mut().and_then(|one| one.failed(reason)) {
            self.send_message(index, &message);
        }
        if matches!(self.peers[index].channel, DataChannel::Connecting(_)) {
            self.send_message(index, &Message::UseTcp(reason.to_owned()));
        }
        self.end_negotiation(index, reason, now, events);
    }

    /// Cleans up after a failed negotiation. The channel falls back to TCP, or stays on it.
    fn end_negotiation(
        &mut self,
        index: usize,
        reason: &str,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        let peer = &mut self.peers[index];
        peer.rdma_failed(reason, Duration::ZERO);
        self.statistics.rdma_failures += 1;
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
            self.step_registration(index, now, events);
            self.step_negotiation(index, now, events);
        }
    }

    fn retry_rdma(&mut self, index: usize, now: Instant) {
        self.peers[index].retry_at = None;
        match self.start_negotiation(index, Purpose::Upgrade, now) {
            Ok(negotiation) => {
                self.peers[index].channel = DataChannel::Tcp(Some(negotiation));
            }
            Err(reason) => {
                self.peers[index].last_error = reason.to_string();
                self.peers[index].retry_later(now);
            }
        }
    }

    fn step_negotiation(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        let is_closing = self.closing.iter().any(|closing| closing.peer == peer.id);
        let awaits_driver = is_closing || peer.registering.is_some();
        let Some(negotiation) = peer.negotiation_mut() else { return };
        if awaits_driver && negotiation.is_before_offer() {
            if negotiation.deadline <= now {
                let reason = "RDMA setup timed out because the driver is slow to register memory or to \
                     tear down an earlier connection. Check `dmesg` for driver errors";
                self.fail_negotiation(index, reason, now, events);
            }
            return;
        }

        let (is_complete, is_late) = match negotiation.step(&self.tasks) {
            Ok(message) => {
                let state = (negotiation.is_complete(), negotiation.deadline <= now);
                if let Some(message) = message {
                    self.advance(index, message);
                }
                state
            }
            Err(reason) => {
                if matches!(reason, SetupError::Inline)
                    && let Some(open) = self.hardware.get()
                {
                    open.adapter.avoid_inline_data();
                    if negotiation.purpose == Purpose::NewChannel {
                        // The next attempt won't use inline data, so there is no need to fall back
                        // to TCP.
                        return self.fail(
                            index,
                            &Failure { reason: reason.to_string(), cause: Cause::Peer },
                        );
                    }
                }
                self.fail_negotiation(index, &reason.to_string(), now, events);
                return;
            }
        };

        if is_complete {
            self.on_rdma_proved(index, now, events);
        } else if is_late {
            let reason = "RDMA setup timed out. Check that the peer's RDMA address is reachable, that UDP \
                 port 4791 (RoCE v2) is open, and that the switches support the hosts' MTU";
            self.fail_negotiation(index, reason, now, events);
        }
    }

    /// Sends a negotiation message. If it is an offer, the current grants are added to it.
    fn advance(&mut self, index: usize, mut message: Message) {
        if let Message::Offer(offer) = &mut message {
            offer.grants = self.regions.offered(self.peers[index].id);
        }
        self.send_message(index, &message);
    }

    /// Switches to an RDMA connection once both probes have arrived. If the current epoch already
    /// runs over TCP, the channel is reset first.
    fn on_rdma_proved(&mut self, index: usize, now: Instant, events: &mut Vec<Event>) {
        let peer = &mut self.peers[index];
        match std::mem::take(&mut peer.channel) {
            DataChannel::Connecting(mut negotiation) => {
                let Some(link) = negotiation.finish(now) else { return };
                let pair = link.pair_number();
                tracing::info!(peer = peer.id.0, pair, "data channel uses RDMA");
                peer.channel = DataChannel::Rdma(Box::new(link));
                peer.last_error.clear();
                self.statistics.rdma_channels += 1;
                self.announce(index, events);
            }
            _ => {
                peer.channel = DataChannel::Tcp(None);
                peer.rdma_works();

                let id: NodeId = peer.id;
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
