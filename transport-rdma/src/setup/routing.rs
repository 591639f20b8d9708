//! The first part of a connection attempt, which settles the path and opens its device.

use crate::setup::end::Role;
use crate::setup::error::SetupError;
use crate::setup::handshake::{Attempt, Message};
use crate::setup::hardware::Listing;
use crate::setup::paths::{self, Addresses};
use crate::setup::probe::Shapes;
use crate::setup::selection::LocalAddress;
use crate::transport::RdmaTransport;
use std::sync::Arc;

/// The progress of an attempt that has no queue pair yet.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) listing: Option<Listing>,
    /// This host's addresses, and what we have told the peer about them.
    own: Option<(Vec<LocalAddress>, Addresses)>,
    pub(crate) peer: Option<Addresses>,
    chosen: Option<LocalAddress>,
}

impl Routing {
    pub(crate) fn new(listing: Listing) -> Self {
        Self { listing: Some(listing), ..Self::default() }
    }

    pub(crate) const fn awaits_peer(&self) -> bool {
        self.own.is_some() && self.chosen.is_none()
    }

    fn wants_simple_requests(&self) -> bool {
        let own = self.own.as_ref().map(|(_, sent)| sent);
        own.into_iter().chain(&self.peer).any(|end| end.wants_simple_requests)
    }
}

impl RdmaTransport {
    /// Advances the peer's attempt up to the creation of its queue pair.
    pub(crate) fn step_routing(&mut self, index: usize) -> Result<(), SetupError> {
        let Some(negotiation) = self.peers[index].negotiation_mut() else { return Ok(()) };
        let (attempt, role) = (negotiation.attempt, negotiation.role);
        let Some(mut routing) = negotiation.routing_mut().map(std::mem::take) else {
            return Ok(());
        };

        self.send_addresses(index, attempt, &mut routing)?;
        if routing.awaits_peer() {
            routing.chosen = self.choose(index, attempt, role, &routing)?;
        }
        let device = routing.chosen.as_ref().map(|chosen| self.hardware.index_of(&chosen.device));
        let is_open = device.map_or(Ok(false), |device| self.open_device(device))?;
        if let Some(device) = device.filter(|_| is_open) {
            self.move_peer(index, device);
        }

        let Some(negotiation) = self.peers[index].negotiation_mut() else { return Ok(()) };
        if let Some((device, chosen)) = device.zip(routing.chosen.as_ref())
            && let Some(open) = self.hardware.get(device)
        {
            let shapes = self.hardware.slots[device].shapes;
            let shapes = if routing.wants_simple_requests() { Shapes::SIMPLE } else { shapes };
            return negotiation.create(Arc::clone(&open.adapter), chosen.ip, shapes, &self.tasks);
        }
        if let Some(place) = negotiation.routing_mut() {
            *place = routing;
        }
        Ok(())
    }

    fn send_addresses(
        &mut self,
        index: usize,
        attempt: Attempt,
        routing: &mut Routing,
    ) -> Result<(), SetupError> {
        let Some(listed) = routing.listing.as_ref().and_then(Listing::take) else { return Ok(()) };
        routing.listing = None;
        self.hardware.on_listed(listed.as_ref().err());
        let (listed, peer) = (listed?, &self.peers[index]);
        let addresses = Addresses {
            candidates: paths::candidates(&listed),
            demerits: peer.paths.demerits.clone(),
            wants_simple_requests: peer.is_suspect(),
        };
        if peer.exchanges_addresses {
            self.send_message(index, &Message::Addresses(attempt, addresses.clone()));
        }
        routing.own = Some((listed, addresses));
        Ok(())
    }

    /// Returns `None` until the peer's addresses have arrived.
    fn choose(
        &mut self,
        index: usize,
        attempt: Attempt,
        role: Role,
        routing: &Routing,
    ) -> Result<Option<LocalAddress>, SetupError> {
        let peer = &mut self.peers[index];
        let Some((listed, own)) = &routing.own else { return Ok(None) };
        if !peer.exchanges_addresses {
            return Ok(listed.first().cloned());
        }
        let Some(other) = &routing.peer else { return Ok(None) };
        let (choice, side) = match role {
            Role::Acceptor => (paths::choose(own, other), 0),
            Role::Dialer => (paths::choose(other, own), 1),
        };
        let choice = choice.ok_or(SetupError::NoCommonFamily)?;
        if !peer.paths.on_choice(choice) && attempt == Attempt::FIRST {
            peer.paths.current = None;
            return Err(SetupError::NoPath(peer.last_error.clone()));
        }
        Ok(listed.iter().find(|address| address.ip == choice.path[side]).cloned())
    }
}
