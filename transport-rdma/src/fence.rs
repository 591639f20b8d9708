//! Grants of memory to peers, and the fences that end them.
//!
//! A grant for an epoch ends before the caller learns of the end of that epoch. Every end of an
//! RDMA connection goes through [`RdmaTransport::close`]: a failed request, a device event, a
//! reset, the end of the TCP connection, the removal of the peer. The order is:
//!
//! 1. Move the epoch's queue pair to the error state and destroy it. Nothing more arrives on it.
//! 2. Deregister the memory region of the grant. Its key is invalid in every later epoch.
//! 3. Report the end of the epoch from `poll`.
//! 4. Connect the queue pair of the next epoch.
//!
//! The reaper's thread performs step 1. Only a fence waits for it: a revocation, or the end of an
//! epoch at a passive follower. For other replicas, contract TC5 covers bytes that arrive late.
//!
//! Either of the first two steps is a sufficient fence. If only one fails, the grant is over
//! nevertheless. But the key of a region that could not be deregistered stays valid, and a later
//! connection could present it. Therefore the channels to that peer use TCP until this replica
//! restarts or reopens the device. If both fail, there is no fence, and the replica stops if it
//! relies on one.
//!
//! A connection that is still being set up has no grant for the epoch, and its peer writes nothing
//! but the probe. Therefore its queue pair may outlive the epoch, on the thread that connects it.

use crate::link::{Cause, Failure};
use crate::peer::DataChannel;
use crate::regions::{GrantState, RevokeError};
use crate::setup::handshake::Message;
use crate::setup::tasks::Task;
use crate::staging::Holdings;
use crate::transport::RdmaTransport;
use quorate_consensus::NodeId;
use quorate_ffi::verbs::{MemoryRegion, VerbsError};
use quorate_transport::{Channel, Event, RegionError, RegionId, Transport};

/// A connection that the reaper is destroying.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) peer: NodeId,
    destroyed: Task<Result<(), VerbsError>>,
    /// Staging chunks that the device may still read.
    pub(crate) holdings: Holdings,
}

impl RdmaTransport {
    /// Destroys the connection of a channel, and ends the grants for its epoch. When this returns,
    /// no more bytes arrive under these grants.
    pub(crate) fn close(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        let id = peer.id;
        peer.grant_requests.clear();
        if let DataChannel::Rdma(mut link) = std::mem::take(&mut peer.channel) {
            peer.on_closed(link.established.elapsed());
            peer.staged_bytes += link.staged_bytes;
            let holdings = link.take_holdings();
            let destroyed = self.reaper.run(move || link.close());
            self.closing.push(Closing { peer: id, destroyed, holdings });
        }

        if self.regions.relies_on_fence(id) {
            self.finish_closing(Some(id));
        }
        if let Err(error) = self.regions.end_epoch(id) {
            self.on_region_not_deregistered(id, &error);
        }
    }

    /// Takes the results of the connections that are destroyed. Waits for those to `fenced`.
    pub(crate) fn finish_closing(&mut self, fenced: Option<NodeId>) {
        self.closing.retain_mut(|Closing { peer, destroyed, holdings }| {
            let result =
                if fenced == Some(*peer) { Some(destroyed.wait()) } else { destroyed.take() };
            let Some(result) = result else { return true };
            if let Some(open) = self.hardware.get_mut() {
                holdings.release_all(&mut open.staging);
            }
            if let Err(error) = result {
                tracing::error!(peer = peer.0, %error, "queue pair not destroyed");
                self.regions.pair_not_destroyed(*peer, &error);
            }
            false
        });
    }

    /// Ends the epoch of a channel after an RDMA failure. The TCP transport notifies the peer and
    /// the caller.
    pub(crate) fn fail(&mut self, index: usize, failure: &Failure) {
        let uptime = self.peers[index].link().map(|link| link.established.elapsed());
        let uptime = uptime.unwrap_or_default();
        let id = self.peers[index].id;
        // A peer that has ended the epoch does not respond. This is not a failure of RDMA.
        let counts = failure.cause != Cause::Peer && !self.peer_has_disconnected(id);
        if failure.cause != Cause::Unreachable {
            // Notify the peer before the queue pair is destroyed. Otherwise the peer takes the
            // missing responses for a network failure, and its next epoch uses TCP.
            self.tcp.reset_channel(id, Channel::Data, &failure.reason);
        }

        self.close(index);
        failure.reason.clone_into(&mut self.peers[index].last_error);
        if counts {
            self.peers[index].connection_failed(failure.cause, uptime);
            self.statistics.rdma_failures += u64::from(failure.cause == Cause::Unreachable);
        }
        if failure.cause == Cause::Unreachable {
            self.tcp.reset_channel(id, Channel::Data, &failure.reason);
        }
        self.full_poll = true;
    }

    /// Whether the channel's TCP connection has ended meanwhile. A peer that has destroyed its
    /// queue pair does not respond, which is not a network failure.
    fn peer_has_disconnected(&mut self, id: NodeId) -> bool {
        let before = self.tcp_events.len();
        self.tcp.poll(&mut self.tcp_events);
        let mut disconnected = false;
        let mut reconnected = false;
        for event in &self.tcp_events[before..] {
            match event {
                Event::LinkDown { peer, channel: Channel::Data, .. } if *peer == id => {
                    disconnected = true;
                }
                Event::LinkUp { peer, channel: Channel::Data, .. } if *peer == id => {
                    reconnected = true;
                }
                _ => {}
            }
        }

        if disconnected && !reconnected {
            // Handshake messages of the old epoch must not be processed in the next one.
            self.tcp.take_side_messages(&mut self.side_messages);
            self.side_messages.retain(|(from, _)| *from != id);
        }
        disconnected
    }

    /// Grants a region until it is revoked.
    pub(crate) fn grant_lasting(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        self.regions.grant(region, peer)?;
        self.tcp.grant(region, peer)?;
        self.register_grant(region, peer)
            .or_else(|error| self.revoke_grant(region, peer).and(Err(error)))
    }

    /// Grants a region until the current epoch of the channel ends. It replaces a lasting grant.
    pub(crate) fn grant_until_epoch_ends(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        self.regions.expect_epoch_grants(region, peer)?;
        let Some(index) = self.peer_index(peer) else {
            return Err(RegionError::Lasting(region, peer));
        };
        match &self.peers[index].channel {
            // Completions must not count as votes there: see `ProofError::Iwarp`.
            DataChannel::Rdma(_) if self.is_iwarp() => {
                return Err(RegionError::Lasting(region, peer));
            }
            DataChannel::Rdma(_) => {}
            DataChannel::Tcp(_) => return Err(RegionError::Lasting(region, peer)),
            // The epoch that the caller refers to has already ended.
            DataChannel::Down | DataChannel::Connecting(_) => {
                return self.revoke_grant(region, peer);
            }
        }

        let replaced = self.regions.grant_for_epoch(region, peer)?;
        self.tcp.revoke(region, peer)?;
        match replaced.map_or(Ok(()), MemoryRegion::deregister) {
            Ok(()) => self.register_grant(region, peer),
            Err(error) => {
                self.on_region_not_deregistered(peer, &error);
                self.fail_unfenced(index, &error);
                Err(RegionError::Lasting(region, peer))
            }
        }
    }

    /// Ends a grant. When this returns, no more bytes of the peer arrive in the region.
    pub(crate) fn revoke_grant(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        // Writes over TCP land only inside of `poll`. For writes over RDMA, deregistration waits
        // until the device has finished with the region, and the device rejects all later ones
        // (TC4). A write that the peer saw complete has landed before.
        self.tcp.revoke(region, peer)?;

        if !self.deregistration_fences(region, peer)
            && let Some(index) = self.peer_index(peer)
            && self.peers[index].link().is_some()
        {
            let reason = "a grant was revoked, and only the end of the connection fences it".into();
            self.fail(index, &Failure { reason, cause: Cause::Peer });
        }
        self.finish_closing(Some(peer));

        match self.regions.revoke(region, peer) {
            Ok(()) => Ok(()),
            Err(RevokeError::Missing) => Err(RegionError::Missing(region)),
            Err(RevokeError::Device(error)) => {
                // Fence the peer by destroying its queue pair instead.
                self.on_region_not_deregistered(peer, &error);
                if let Some(index) = self.peer_index(peer) {
                    self.fail_unfenced(index, &error);
                }
                Ok(())
            }
        }
    }

    /// Whether deregistration alone ends the peer's access. The iWARP driver `siw` waits for a
    /// write in progress only when its queue pair is destroyed. And a registration under way cannot
    /// be ended, although a device may give it the key of an earlier one.
    fn deregistration_fences(&self, region: RegionId, peer: NodeId) -> bool {
        match self.regions.grant_state(region, peer) {
            GrantState::Granted(_) => !self.is_iwarp(),
            GrantState::Denied | GrantState::Undecided => !self.regions.may_reuse_key(region, peer),
        }
    }

    pub(crate) fn is_iwarp(&self) -> bool {
        self.adapter().is_some_and(|adapter| adapter.device().is_iwarp())
    }

    fn on_region_not_deregistered(&mut self, peer: NodeId, error: &VerbsError) {
        tracing::error!(
            peer = peer.0,
            %error,
            "memory region not deregistered: channels to this peer use TCP until the next restart"
        );
        self.regions.region_not_deregistered(peer, error);
    }

    fn fail_unfenced(&mut self, index: usize, error: &VerbsError) {
        let reason = format!("a grant could not be revoked: {error}");
        self.fail(index, &Failure { reason, cause: Cause::Peer });
        self.finish_closing(Some(self.peers[index].id));
    }

    /// Answers grant requests of peers. The caller has processed the start of the epoch by then,
    /// and has had the opportunity to grant regions in it.
    pub(crate) fn answer_grant_requests(&mut self) {
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            if peer.grant_requests.is_empty() || !peer.announced || peer.link().is_none() {
                continue;
            }

            let id = peer.id;
            let requests = std::mem::take(&mut peer.grant_requests);
            for region in requests {
                match self.regions.grant_state(region, id) {
                    GrantState::Granted(grant) => {
                        self.send_message(index, &Message::Grant(grant));
                    }
                    GrantState::Denied => self.send_message(index, &Message::DenyGrant(region)),
                    GrantState::Undecided => self.peers[index].grant_requests.push(region),
                }
            }
        }
    }

    /// Called at the start of `poll`: the caller has processed all earlier events.
    pub(crate) fn begin_poll(&mut self) {
        // The next epoch of a channel that is down may use TCP, where a write without a grant ends
        // the epoch at once instead of waiting. The peer could then end every epoch before the
        // caller has the opportunity to grant anything. Therefore regions that are granted by epoch
        // are open to TCP writes meanwhile, as they would be by the lasting grant that TCP requires
        // anyway. The caller has already read what the last epoch wrote.
        for peer in self.peers.iter().filter(|peer| peer.epoch.is_none() && !peer.announced) {
            for region in self.regions.granted_by_epoch(peer.id) {
                // This cannot fail: both transports have the same regions.
                let _ = self.tcp.grant(region, peer.id);
            }
        }
        self.answer_grant_requests();
    }

    pub(crate) fn on_grant_request(&mut self, index: usize, region: RegionId) {
        if !self.regions.contains(region) {
            self.send_message(index, &Message::DenyGrant(region));
        } else if !self.peers[index].grant_requests.contains(&region) {
            self.peers[index].grant_requests.push(region);
        }
    }
}
