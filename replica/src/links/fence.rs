//! Write access to the rings of a passive follower (rules B2 to B6, and B9).
//!
//! A grant lasts for one epoch of the data channel. The leader may have counted any completed write
//! as a vote, so the follower must not overlook one. Before it promises a higher ballot, it revokes
//! the grant and reads the ring to its end. It also reads the ring at the end of each epoch. The
//! leader tracks which write carries which record, so that it can turn a completion into a vote.

use super::Links;
use super::channels::RingGrant;
use quorate_consensus::{Nanos, NodeId, Paxos};
use quorate_transport::{OpNumber, RegionError, RegionId};

impl Links {
    /// Grants `peer` access to its ring after its data channel came up, for this epoch if the
    /// transport supports it.
    pub(super) fn grant_ring(&mut self, peer: NodeId) {
        if !self.options.passive {
            return;
        }
        let region = RegionId::inbox(peer);
        let Some(at) = self.channels.iter().position(|channels| channels.peer == peer) else {
            return;
        };

        self.channels[at].resets_before_grant = self.transport.device_resets();
        let granted = match self.transport.grant_for_epoch(region, peer) {
            Ok(()) => Ok(RingGrant::Epoch { reported: false }),
            // This epoch supports permanent grants only: the follower is active.
            Err(RegionError::Lasting(..)) => {
                self.transport.grant(region, peer).map(|()| RingGrant::Permanent)
            }
            Err(error) => Err(error),
        };
        match granted {
            Ok(grant) => self.channels[at].grant = grant,
            Err(error) => {
                tracing::error!(%peer, %error, "the peer's ring cannot be granted");
                self.transport.reset(peer, "its ring cannot be granted");
            }
        }
    }

    /// Reports new grants to the core. A peer must have sent the bootstrap record before: a write
    /// that is never read must not count as a vote (rule N6).
    #[inline]
    pub(crate) fn report_grants(&mut self, core: &mut Paxos) {
        if !self.options.passive {
            return;
        }
        for channels in &mut self.channels {
            let is_new = channels.grant == (RingGrant::Epoch { reported: false });
            if is_new && channels.data_up && channels.data_identified {
                channels.grant = RingGrant::Epoch { reported: true };
                core.on_ring_granted(channels.peer);
            }
        }
    }

    /// Serves the fences that the core waits for. Must precede any further event for the core.
    #[inline]
    pub(crate) fn serve_fences(&mut self, core: &mut Paxos, now: Nanos) {
        if core.fence_due().is_some() {
            self.serve_due_fences(core, now);
        }
    }

    #[cold]
    fn serve_due_fences(&mut self, core: &mut Paxos, now: Nanos) {
        while let Some(owner) = core.fence_due() {
            let region = RegionId::inbox(owner);
            match self.transport.revoke(region, owner) {
                // Without a region there is nothing to write into.
                Ok(()) | Err(RegionError::Missing(_)) => {}
                // A promise without the fence could lose a vote that was counted.
                Err(error) => panic!("the ring of replica {owner} cannot be fenced: {error}"),
            }

            if let Some(at) = self.channels.iter().position(|channels| channels.peer == owner) {
                self.read_to_end(core, at, now);
                self.report_lost_writes(core, at);
                self.channels[at].grant = RingGrant::Fenced;
            }
            tracing::info!(peer = %owner, "the peer's ring is fenced and read");
            if let Err((peer, gap)) = core.on_fenced(now, owner) {
                self.transport.reset(peer, &gap.to_string());
            }
        }
    }

    /// Reads the ring of a peer to its end, even if the log is full.
    fn read_to_end(&mut self, core: &mut Paxos, at: usize, now: Nanos) {
        let peer = self.channels[at].peer;
        loop {
            let reader = &mut self.channels[at].ring_reader;
            match reader.poll(self.transport.as_ref(), now, &mut self.accept) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    tracing::warn!(%peer, %error, "invalid record at the end of a ring");
                    return;
                }
            }
            if let Err(gap) = core.on_accept(now, peer, &mut self.accept) {
                tracing::warn!(%peer, %gap, "record after a gap at the end of a ring");
            }

            // At the end of an epoch, the record may be that of a new leader.
            if core.fence_due().is_some_and(|owner| owner != peer) {
                self.serve_fences(core, now);
            }
        }
    }

    /// After a fence: if the device was reset under the grant, the ring may lack writes that have
    /// counted as votes (rule B9).
    fn report_lost_writes(&mut self, core: &mut Paxos, at: usize) {
        let channels = &self.channels[at];
        if self.transport.device_resets() != channels.resets_before_grant {
            core.on_writes_lost(channels.peer);
        }
    }

    /// The epoch of a data channel ended, and its grant with it. Reads what was written in it,
    /// before anything of the next epoch can arrive (rule B4).
    pub(crate) fn close_ring(&mut self, core: Option<&mut Paxos>, peer: NodeId, now: Nanos) {
        if !self.options.passive {
            return;
        }
        let at = self.channels.iter().position(|channels| channels.peer == peer);
        let Some(at) = at else { return };
        let grant = std::mem::take(&mut self.channels[at].grant);
        self.channels[at].shipped.clear();

        if let Some(core) = core
            && grant == (RingGrant::Epoch { reported: true })
        {
            self.read_to_end(core, at, now);
            self.report_lost_writes(core, at);
            core.on_ring_closed(peer);
        }
    }

    /// Starts a new epoch for channels with a fenced ring, once this replica follows another
    /// leader. If it leads itself, or follows the same leader again, the next record in the ring
    /// ends the epoch (contract TC4).
    #[inline]
    pub(crate) fn renew_fenced(&mut self, core: &Paxos) {
        if !self.options.passive {
            return;
        }
        let Some(leader) = core.leader().filter(|leader| *leader != core.node()) else { return };
        for channels in &mut self.channels {
            let is_fenced = channels.grant == RingGrant::Fenced;
            if is_fenced && channels.data_up && channels.peer != leader {
                channels.grant = RingGrant::None;
                let reason = "its ring was fenced: this replica follows another leader";
                self.transport.reset(channels.peer, reason);
            }
        }
    }

    /// Writes to `peer` completed. If it is a passive follower, they are its votes.
    pub(crate) fn on_completed(&mut self, core: &mut Paxos, peer: NodeId, last: OpNumber) {
        if !self.options.passive {
            return;
        }
        let Some(channels) = self.channels_of(peer) else { return };
        if let Some((ballot, slot)) = channels.on_completed(last) {
            core.on_write_completed(peer, ballot, slot);
        }
    }
}
