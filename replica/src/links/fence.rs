//! Controls write access to a passive follower's rings (rules B2 to B6, and B9).
//!
//! A follower is passive if the leader may count any completed write to its ring buffer as a vote,
//! so the follower must never overlook such a write. Write access is therefore granted for only one
//! epoch of the data channel, that is, until the channel reconnects. Before the follower promises a
//! higher ballot, it revokes the grant (a fence) and drains the ring. It also drains the ring at
//! the end of each epoch.
//!
//! On the other side, the leader tracks which write carries which record, so that it can turn a
//! completion into a vote.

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
            // This epoch only supports permanent grants, so the follower is active.
            Err(RegionError::Lasting(..)) => {
                self.transport.grant(region, peer).map(|()| RingGrant::Permanent)
            }
            Err(error) => Err(error),
        };
        match granted {
            Ok(grant) => self.channels[at].grant = grant,
            Err(error) => {
                tracing::error!(
                    %peer, %error,
                    "cannot grant the peer write access to its replication buffer on this \
                     replica; reconnecting"
                );
                self.transport
                    .reset(peer, "cannot grant the peer write access to its replication buffer");
            }
        }
    }

    /// Reports new grants to the core. The peer must have sent the bootstrap record first, because
    /// a write that is never read must not count as a vote (rule N6).
    #[inline]
    pub(crate) fn report_grants(&mut self, core: &mut Paxos) {
        if !self.options.passive {
            return;
        }
        for channels in &mut self.channels {
            let is_new = channels.grant == (RingGrant::Epoch { reported: false });
            if is_new && channels.is_data_identified() {
                channels.grant = RingGrant::Epoch { reported: true };
                core.on_ring_granted(channels.peer);
            }
        }
    }

    /// Performs the fences that the core is waiting for. This must happen before the core gets any
    /// further event.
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
                Err(error) => panic!(
                    "cannot revoke replica {owner}'s write access to its replication buffer on \
                     this replica, so it is not safe to continue: {error}. Restart this replica, \
                     and report a bug if it happens again"
                ),
            }

            if let Some(at) = self.channels.iter().position(|channels| channels.peer == owner) {
                self.read_to_end(core, at, now);
                self.report_lost_writes(core, at);
                self.channels[at].grant = RingGrant::Fenced;
            }
            tracing::info!(peer = %owner, "revoked the peer's write access and drained its ring");
            if let Err((peer, gap)) = core.on_fenced(now, owner) {
                self.transport.reset(peer, &gap.to_string());
            }
        }
    }

    /// Drains a peer's ring, even if the log is full.
    fn read_to_end(&mut self, core: &mut Paxos, at: usize, now: Nanos) {
        let peer = self.channels[at].peer;
        loop {
            let reader = &mut self.channels[at].ring_reader;
            match reader.poll(self.transport.as_ref(), now, &mut self.accept) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    tracing::warn!(
                        %peer, %error,
                        "found an invalid record among the last ones that the peer sent; ignoring \
                         it and the records after it"
                    );
                    return;
                }
            }
            if let Err(gap) = core.on_accept(now, peer, &mut self.accept) {
                tracing::warn!(
                    %peer, %gap,
                    "some of the last log entries that the peer sent were lost in transit; this \
                     replica will catch up automatically. If this keeps happening, check the \
                     network"
                );
            }

            // At the end of an epoch, the record may come from a new leader.
            if core.fence_due().is_some_and(|owner| owner != peer) {
                self.serve_fences(core, now);
            }
        }
    }

    /// Called after a fence. If the device was reset while the grant was active, the ring may be
    /// missing writes that were counted as votes (rule B9).
    fn report_lost_writes(&mut self, core: &mut Paxos, at: usize) {
        let channels = &self.channels[at];
        if self.transport.device_resets() != channels.resets_before_grant {
            core.on_writes_lost(channels.peer);
        }
    }

    /// Called when a data channel's epoch has ended, and its grant with it. Reads everything that
    /// was written in that epoch, before anything from the next epoch can arrive (rule B4).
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
    /// leader. If this replica becomes leader, or follows the same leader again, the next record
    /// written to the ring ends the epoch instead (contract TC4).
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
                let reason =
                    "this replica follows a new leader and has revoked the peer's write access";
                self.transport.reset(channels.peer, reason);
            }
        }
    }

    /// Called when writes to `peer` have completed. If it is a passive follower, they count as its
    /// votes.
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
