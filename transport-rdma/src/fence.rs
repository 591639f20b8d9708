//! Grants peers write access to our memory, and fences them to take it away again.
//!
//! Access can be granted for a single epoch, which is the lifetime of one data channel connection.
//! Such a grant must be revoked before the caller learns that the epoch is over. To guarantee that,
//! every RDMA connection is closed through [`RdmaTransport::close`], whether the cause is a failed
//! request, a device event, a reset, the TCP connection closing or the peer being removed. The
//! steps are, in order:
//!
//! 1. Move the epoch's queue pair to the error state and destroy it. Nothing more can arrive on it.
//! 2. Deregister the grant's memory region, which makes its key invalid in every later epoch.
//! 3. Report the end of the epoch from `poll`.
//! 4. Connect the next epoch's queue pair.
//!
//! Step 1 runs on a background thread, the reaper. We wait for it only when we need a fence, which
//! is when a grant is revoked or when an epoch ends on a passive follower (whose leader counts
//! completed writes as votes). Other replicas tolerate late writes (contract TC5).
//!
//! Either of the first two steps is enough to fence the peer, so the grant still ends if one of
//! them fails. However, if deregistration fails, the region's key stays valid and a later
//! connection could use it. The channels to that peer therefore use TCP until this replica restarts
//! or reopens the device. If both steps fail, the peer is not fenced, and a replica that relies on
//! the fence stops.
//!
//! A peer moves to another device only between connections. The reaper deregisters its grants on
//! the old device, and every fence waits for that too.
//!
//! A connection that is still being set up has no grant for the epoch, and its peer writes nothing
//! but the probe that tests the connection. Its queue pair may therefore safely outlive the epoch
//! on the thread that is connecting it.

use crate::link::{Cause, Failure};
use crate::peer::DataChannel;
use crate::regions::{GrantState, Regions, RevokeError};
use crate::setup::handshake::Message;
use crate::setup::tasks::Task;
use crate::staging::Holdings;
use crate::transport::RdmaTransport;
use quorate_consensus::NodeId;
use quorate_ffi::verbs::{MemoryRegion, VerbsError};
use quorate_transport::{Channel, Event, RegionError, RegionId, Transport};

/// A connection that the reaper is destroying, or registrations that it is removing.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) peer: NodeId,
    destroyed: Task<Result<(), VerbsError>>,
    on_error: fn(&mut Regions, NodeId, &VerbsError),
    /// The index of a device, and the staging chunks that it may still read.
    pub(crate) device: usize,
    pub(crate) holdings: Holdings,
}

impl RdmaTransport {
    /// Destroys a channel's connection and ends the grants for its epoch. Once this returns, no
    /// more bytes can arrive under those grants.
    pub(crate) fn close(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        let id = peer.id;
        peer.grant_requests.clear();
        if let DataChannel::Rdma(mut link) = std::mem::take(&mut peer.channel) {
            peer.on_closed(link.established.elapsed());
            peer.staged_bytes += link.staged_bytes;
            let holdings = link.take_holdings();
            let destroyed = self.reaper.run(move || link.close());
            let (on_error, device) = (on_pair_not_destroyed, peer.device);
            self.closing.push(Closing { peer: id, destroyed, on_error, device, holdings });
        }

        if self.regions.relies_on_fence(id) {
            self.finish_closing(Some(id));
        }
        if let Err(error) = self.regions.end_epoch(id) {
            on_region_not_deregistered(&mut self.regions, id, &error);
        }
    }

    /// Removes registrations that no connection uses any more.
    pub(crate) fn deregister_later(&mut self, peer: NodeId, regions: Vec<MemoryRegion>) {
        let all = || regions.into_iter().map(MemoryRegion::deregister).fold(Ok(()), Result::and);
        self.closing.push(Closing {
            peer,
            destroyed: self.reaper.run(all),
            on_error: on_region_not_deregistered,
            device: 0,
            holdings: Holdings::default(),
        });
    }

    /// Collects the results of connections that the reaper has destroyed. Blocks until those to the
    /// peer `fenced` are done.
    pub(crate) fn finish_closing(&mut self, fenced: Option<NodeId>) {
        self.closing.retain_mut(|Closing { peer, destroyed, on_error, device, holdings }| {
            let result =
                if fenced == Some(*peer) { Some(destroyed.wait()) } else { destroyed.take() };
            let Some(result) = result else { return true };
            if let Some(open) = self.hardware.get_mut(*device) {
                holdings.release_all(&mut open.staging);
            }
            if let Err(error) = result {
                on_error(&mut self.regions, *peer, &error);
            }
            false
        });
    }

    /// Ends a channel's epoch after an RDMA failure. The TCP transport notifies the peer and the
    /// caller.
    pub(crate) fn fail(&mut self, index: usize, failure: &Failure) {
        let uptime = self.peers[index].link().map(|link| link.established.elapsed());
        let uptime = uptime.unwrap_or_default();
        let id = self.peers[index].id;
        // A peer that has already ended the epoch won't respond, but that is not an RDMA failure.
        let counts = failure.cause == Cause::Corruption
            || failure.cause != Cause::Peer && !self.peer_has_disconnected(id);
        if failure.cause != Cause::Unreachable {
            // Notify the peer before destroying the queue pair. Otherwise the peer would mistake
            // the missing responses for a network failure and use TCP in its next epoch.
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

    /// Whether the channel's TCP connection has closed in the meantime. If so, the peer is silent
    /// because it destroyed its queue pair, not because the network failed.
    fn peer_has_disconnected(&mut self, id: NodeId) -> bool {
        let before = self.tcp_events.len();
        self.tcp.poll(&mut self.tcp_events);
        self.tcp_events[before..].iter().any(
            |event| matches!(event, Event::LinkDown { peer, channel: Channel::Data, .. } if *peer == id),
        )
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

    /// Grants a region until the channel's current epoch ends, replacing any lasting grant.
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
            // On iWARP, completions must not count as votes. See `ProofError::Iwarp`.
            DataChannel::Rdma(_) if self.is_iwarp(peer) => {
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
                on_region_not_deregistered(&mut self.regions, peer, &error);
                self.fail_unfenced(index, &error);
                Err(RegionError::Lasting(region, peer))
            }
        }
    }

    /// Revokes a grant. Once this returns, the peer can no longer change the region.
    pub(crate) fn revoke_grant(
        &mut self,
        region: RegionId,
        peer: NodeId,
    ) -> Result<(), RegionError> {
        // Writes over TCP are only applied inside `poll`. For writes over RDMA, deregistration
        // waits until the device is done with the region, and the device rejects all later writes
        // (TC4). Any write that the peer saw complete has landed by then.
        self.tcp.revoke(region, peer)?;

        if !self.deregistration_fences(region, peer)
            && let Some(index) = self.peer_index(peer)
            && self.peers[index].link().is_some()
        {
            let reason =
                "closed the RDMA connection on purpose, because that was the only way to revoke \
                 the peer's write access. It reconnects automatically"
                    .into();
            self.fail(index, &Failure { reason, cause: Cause::Peer });
        }
        self.finish_closing(Some(peer));

        match self.regions.revoke(region, peer) {
            Ok(()) => Ok(()),
            Err(RevokeError::Missing) => Err(RegionError::Missing(region)),
            Err(RevokeError::Device(error)) => {
                // Fence the peer by destroying its queue pair instead.
                on_region_not_deregistered(&mut self.regions, peer, &error);
                if let Some(index) = self.peer_index(peer) {
                    self.fail_unfenced(index, &error);
                }
                Ok(())
            }
        }
    }

    /// Whether deregistration is enough to cut off the peer. It isn't on iWARP, where the `siw`
    /// driver only waits for a write in progress when the queue pair is destroyed. Nor is it while
    /// a registration is in progress, because we cannot cancel that, and the device may give it the
    /// key of an earlier registration.
    fn deregistration_fences(&self, region: RegionId, peer: NodeId) -> bool {
        match self.regions.grant_state(region, peer) {
            GrantState::Granted(_) => !self.is_iwarp(peer),
            GrantState::Denied | GrantState::Undecided => !self.regions.may_reuse_key(region, peer),
        }
    }

    pub(crate) fn is_iwarp(&self, peer: NodeId) -> bool {
        let open = self.hardware.get(self.device_of(peer));
        open.is_some_and(|open| open.adapter.device().is_iwarp())
    }

    fn fail_unfenced(&mut self, index: usize, error: &VerbsError) {
        let reason = format!("cannot revoke the peer's RDMA write access: {error}");
        self.fail(index, &Failure { reason, cause: Cause::Peer });
        self.finish_closing(Some(self.peers[index].id));
    }

    /// Answers peers' grant requests. By the time this runs, the caller has seen the epoch start
    /// and has had a chance to grant regions for it.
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

    /// Called at the start of `poll`, when we know that the caller has processed all earlier
    /// events.
    pub(crate) fn begin_poll(&mut self) {
        // If a channel is down, its next epoch may use TCP. There, a write without a grant ends the
        // epoch immediately instead of waiting, so the peer could end every epoch before the caller
        // gets a chance to grant anything. To prevent that, regions that are granted per epoch
        // accept TCP writes in the meantime, just as they would under the lasting grant that TCP
        // requires anyway. The caller has already read whatever the last epoch wrote.
        for peer in self.peers.iter().filter(|peer| peer.epoch.is_none() && !peer.announced) {
            for region in self.regions.granted_by_epoch(peer.id) {
                // This cannot fail, because both transports have the same regions.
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

fn on_pair_not_destroyed(regions: &mut Regions, peer: NodeId, error: &VerbsError) {
    tracing::error!(
        peer = peer.0,
        %error,
        "cannot destroy the queue pair of a closed RDMA connection. Check `dmesg` for driver errors"
    );
    regions.pair_not_destroyed(peer, error);
}

fn on_region_not_deregistered(regions: &mut Regions, peer: NodeId, error: &VerbsError) {
    tracing::error!(
        peer = peer.0,
        %error,
        "cannot revoke the peer's RDMA write access, so the link to this peer cannot use RDMA \
         until this replica restarts"
    );
    regions.region_not_deregistered(peer, error);
}
