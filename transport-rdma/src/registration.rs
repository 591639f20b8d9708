//! Registers granted regions with the device in the background.
//!
//! `ibv_reg_mr` pins every page and sends a command to the firmware, which is too slow for the
//! replica's thread. Granting a region therefore only records the permission, and a background task
//! does the registration. When a poll finds the result and the grant still exists, we send the key
//! to the peer, whose writes have been waiting for it. If the grant is gone by then, we just
//! destroy the registration. Its key never left this process, so no fence has to wait for that.

use crate::link::{Cause, Failure};
use crate::setup::error::SetupError;
use crate::setup::handshake::Message;
use crate::transport::RdmaTransport;
use quorate_consensus::NodeId;
use quorate_ffi::verbs::{Access, MemoryRegion};
use quorate_transport::{Event, RegionError, RegionId};
use std::time::Instant;

/// The result of a registration task.
pub(crate) type Registered = Result<Vec<(RegionId, MemoryRegion)>, RegionError>;

impl RdmaTransport {
    /// Returns a closure that registers all of `peer`'s grants, or `None` if there is nothing to
    /// register or no device.
    fn registration(&self, peer: NodeId) -> Option<impl FnOnce() -> Registered + use<>> {
        let domain = self.hardware.get(self.device_of(peer))?.adapter.domain().clone();
        let regions = self.regions.unregistered(peer);
        if regions.is_empty() {
            return None;
        }

        Some(move || {
            let mut registered = Vec::new();
            for (region, memory) in regions {
                // Grant as little as possible: remote writes, but no remote reads.
                let result = domain.register(&memory, Access::RemoteWrite);
                let refuse = |error| RegionError::Refused(region, memory.len(), format!("{error}"));
                registered.push((region, result.map_err(refuse)?));
            }
            Ok(registered)
        })
    }

    /// Schedules the registration of a new grant. Before the first poll, it runs directly on the
    /// thread that starts the replica, so that startup fails if the locked memory limit is too low.
    pub(crate) fn register_grant(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        if !self.has_polled
            && let Some(work) = self.registration(peer)
        {
            self.on_registered(peer, work()?);
        } else if let Some(index) = self.peer_index(peer) {
            self.peers[index].is_registration_due = true;
            self.full_poll = true;
            if self.regions.may_reuse_key(region, peer) {
                // A write with the old key would end the epoch, for all regions.
                self.send_message(index, &Message::ForgetKey(region));
            }
        }
        Ok(())
    }

    /// Drives the registrations for a peer. If one fails, the peer's channel falls back to TCP.
    pub(crate) fn step_registration(
        &mut self,
        index: usize,
        now: Instant,
        events: &mut Vec<Event>,
    ) {
        let finished = self.finish_registration(index).map_err(SetupError::from);
        let Err(error) = finished.and_then(|()| self.start_registration(index)) else { return };
        let reason = error.to_string();
        if self.peers[index].link().is_some() {
            self.fail(index, &Failure { reason, cause: Cause::Unreachable });
        } else if self.peers[index].is_negotiating() {
            self.fail_negotiation(index, &reason, now, events);
        }
    }

    fn finish_registration(&mut self, index: usize) -> Result<(), RegionError> {
        let peer = &mut self.peers[index];
        if let Some(result) = peer.registering.as_ref().and_then(|task| task.take()) {
            peer.registering = None;
            self.on_registered(self.peers[index].id, result?);
        }
        Ok(())
    }

    fn start_registration(&mut self, index: usize) -> Result<(), SetupError> {
        let peer = &mut self.peers[index];
        if peer.registering.is_none()
            && std::mem::take(&mut peer.is_registration_due)
            && let Some(work) = self.registration(self.peers[index].id)
        {
            self.peers[index].registering = Some(self.reaper.own(self.tasks.start(work)?));
        }
        Ok(())
    }

    fn on_registered(&mut self, peer: NodeId, registered: Vec<(RegionId, MemoryRegion)>) {
        let mut unused = Vec::new();
        for (region, registration) in registered {
            match (self.regions.attach(region, peer, registration), self.peer_index(peer)) {
                (Ok(grant), Some(index)) if self.peers[index].link().is_some() => {
                    self.peers[index].grant_requests.retain(|requested| *requested != region);
                    self.send_message(index, &Message::Grant(grant));
                }
                // The next offer includes the key, or the peer requests it.
                (Ok(_), _) => {}
                (Err(registration), _) => unused.push(registration),
            }
        }
        if !unused.is_empty() {
            self.reaper.destroy(unused);
        }
    }
}
