//! Tracks each replica's peers. A channel connects only if both replicas list each other as peers.

use super::{Net, Node};
use quorate_transport::Event;

impl Net {
    /// Peers of the process at `node`, in order.
    #[must_use]
    pub(crate) fn peers(&self, node: usize) -> Vec<usize> {
        (0..self.nodes()).filter(|peer| self.has_peer(node, *peer)).collect()
    }

    /// Whether `peer` is a peer of `node`.
    #[must_use]
    pub(crate) fn has_peer(&self, node: usize, peer: usize) -> bool {
        self.endpoints[node].peers.get(peer).copied().unwrap_or(false)
    }

    pub(super) fn are_peers(&self, a: usize, b: usize) -> bool {
        self.has_peer(a, b) && self.has_peer(b, a)
    }

    /// Reports `a` to `b` or `b` to `a`, if only one of them has the other as a peer.
    pub(super) fn report_unknown_peer(&mut self, a: usize, b: usize) {
        for (unknown, node) in [(a, b), (b, a)] {
            if self.has_peer(unknown, node) {
                let peer = crate::budget::node_id(unknown);
                self.notify(node, Event::UnknownPeer { peer, address: Some(String::new()) });
            }
        }
    }

    /// Adds a peer. Returns whether it exists.
    pub(crate) fn add_peer(&mut self, node: usize, peer: usize) -> bool {
        if peer == node || peer >= self.nodes() {
            return false;
        }
        if !std::mem::replace(&mut self.endpoints[node].peers[peer], true) {
            self.note(0xadd ^ (node as u64) << 32 ^ (peer as u64) << 40);
            self.try_channels(node, peer);
        }
        true
    }

    /// Schedules a connection attempt for each channel that is down.
    pub(super) fn try_channels(&mut self, a: usize, b: usize) {
        for channel in 0..2 {
            let state = self.channel(a, b, channel);
            let epoch = state.epoch;
            let up = state.up;
            if !up {
                let wait = self.random.exponential(self.shape.latency_mean);
                self.connect_after(wait, a, b, channel, epoch);
            }
        }
    }

    /// Removes a peer. Its messages and writes no longer arrive at `node`.
    pub(crate) fn remove_peer(&mut self, node: usize, peer: usize) {
        if !std::mem::replace(&mut self.endpoints[node].peers[peer], false) {
            return;
        }
        self.note(0x9e0e ^ (node as u64) << 32 ^ (peer as u64) << 40);
        self.endpoints[node].removals[peer] += 1;
        self.forget_for_epoch(node, peer);
        for channel in 0..2 {
            let incoming =
                &mut self.channel(node, peer, channel).directions[usize::from(peer > node)];
            *incoming = Default::default();
            self.fail(node, peer, channel);
            self.channel(node, peer, channel).believed[usize::from(node > peer)] = None;
        }
        let gone = quorate_consensus::NodeId(peer as Node as u16 + 1);
        self.endpoints[node].inbox.retain(|event| match event {
            Event::LinkUp { peer, .. }
            | Event::LinkDown { peer, .. }
            | Event::Control { peer, .. }
            | Event::Written { peer, .. }
            | Event::Receiving { peer, .. }
            | Event::UnknownPeer { peer, .. }
            | Event::Recovered { peer, .. }
            | Event::Completed { peer, .. } => *peer != gone,
        });
    }
}
