//! Opens and closes connections to peers when the cluster's membership changes.

use super::Links;
use super::channels::Channels;
use quorate_consensus::{Nanos, NodeId, Paxos};
use quorate_transport::RegionId;

impl Links {
    /// Whether the channels match the core's current membership.
    pub(crate) fn is_following(&self, core: &Paxos) -> bool {
        self.membership_version == Some(core.members_version())
    }

    /// Keeps dialing these configured contacts for as long as the cluster has only one voter. A
    /// second recovery of the same cluster may be running there (rule N11).
    pub(crate) fn watch(&mut self, contacts: Vec<NodeId>) {
        self.watched = contacts;
    }

    /// Whether `peer` must not get our bootstrap record, which an empty replica would join.
    pub(crate) fn is_outsider(&self, peer: NodeId) -> bool {
        self.is_closed || self.outsiders.contains(&peer)
    }

    /// Whether the cluster has `peer` as a member, or is yet to add it again after a recovery.
    pub(crate) fn is_expected(&self, core: &Paxos, peer: NodeId) -> bool {
        core.configurations().latest().names(peer) || self.watched(core).contains(&peer)
    }

    /// The contacts at which a second recovery may be running.
    pub(crate) fn watched(&self, core: &Paxos) -> &[NodeId] {
        if core.configurations().latest().voters.len() == 1 { &self.watched } else { &[] }
    }

    /// Opens channels to new members. Closes the channels to removed members, and frees the memory
    /// that they wrote to.
    #[cold]
    pub(crate) fn follow_membership(&mut self, core: &mut Paxos, now: Nanos) {
        self.membership_version = Some(core.members_version());
        if self.is_closed {
            return;
        }

        let mut outsiders = self.watched(core).to_vec();
        outsiders.retain(|node| core.peer_nodes().all(|peer| peer != *node));
        for former in std::mem::replace(&mut self.outsiders, outsiders) {
            if let Some(channels) = self.channels_of(former) {
                channels.identify(now);
            }
        }

        let address = |node| core.address(node).map(|at| at.peer.clone()).unwrap_or_default();
        let nodes = core.peer_nodes().chain(self.outsiders.iter().copied());
        let members: Vec<(NodeId, String)> = nodes.map(|node| (node, address(node))).collect();
        for (peer, address) in &members {
            self.add_peer(core, now, *peer, address);
        }

        let is_member = |peer: &NodeId| members.iter().any(|(node, _)| node == peer);
        let removed: Vec<NodeId> = self.peers().filter(|peer| !is_member(peer)).collect();
        for peer in removed {
            self.remove_peer(core, now, peer);
        }
    }

    /// Closes the channels to all peers. Any that open later make every peer an outsider.
    pub(crate) fn close(&mut self, core: &mut Paxos, now: Nanos) {
        self.is_closed = true;
        for peer in self.peers().collect::<Vec<_>>() {
            self.transport.reset(peer, "another cluster has replaced its cluster");
            self.remove_peer(core, now, peer);
            core.on_link_down(now, peer);
        }
        // A transport with a fixed set of peers reconnects, but nothing is sent or read any more.
        self.channels.clear();
    }

    /// Opens the channels to `peer`, or changes its address. Returns whether it has channels.
    pub(crate) fn open_peer(&mut self, peer: NodeId, address: &str) -> bool {
        if self.channels_of(peer).is_none() {
            match Channels::open(self.transport.as_mut(), peer, &self.options) {
                Ok(channels) => self.channels.push(channels),
                Err(error) => {
                    tracing::error!(
                        %peer, %error,
                        "cannot allocate the buffers to connect to a new member; check this \
                         host's free memory and the process's memory limits"
                    );
                    return false;
                }
            }
            self.channels.sort_by_key(|channels| channels.peer);
            tracing::info!(%peer, address, "peer added");
        }
        if let Err(error) = self.transport.add_peer(peer, address) {
            let advice = match error {
                quorate_transport::PeerError::Fixed(_) => "",
                quorate_transport::PeerError::Unusable(..) => {
                    "; check its address in the cluster's membership"
                }
            };
            tracing::error!(%peer, %error, "cannot connect to a member{advice}");
        }
        true
    }

    fn add_peer(&mut self, core: &mut Paxos, now: Nanos, peer: NodeId, address: &str) {
        let was_up = self.channels_of(peer).map(|channels| channels.data_up);
        self.open_peer(peer, address);

        // The core ignored the link while the peer was not a member. It also forgets the link of a
        // peer that it drops and adds again within one iteration.
        if was_up == Some(true) && !core.is_linked(peer) {
            core.on_link_up(now, peer);
        }
    }

    fn remove_peer(&mut self, core: &mut Paxos, now: Nanos, peer: NodeId) {
        if self.options.passive {
            if let Err(error) = self.transport.revoke(RegionId::inbox(peer), peer) {
                tracing::error!(
                    %peer, %error,
                    "cannot revoke a removed member's write access to its replication buffer on \
                     this replica; make sure that the removed replica is shut down"
                );
            }
            self.close_ring(Some(core), peer, now);
        }

        self.transport.remove_peer(peer);
        if self.transport.peers().contains(&peer) {
            // The transport has a fixed set of peers. The core ignores this one.
            return;
        }
        tracing::info!(%peer, "peer removed");
        for region in [RegionId::inbox(peer), RegionId::row(peer)] {
            let revoked = self.transport.revoke(region, peer);
            if let Err(error) = revoked.and_then(|()| self.transport.unregister(region)) {
                tracing::error!(
                    %peer, %error,
                    "cannot release the memory used for a removed member; restarting this replica \
                     frees it"
                );
            }
        }
        self.channels.retain(|channels| channels.peer != peer);
    }
}
