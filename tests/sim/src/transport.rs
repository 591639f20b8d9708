//! The transport that connects a replica to the simulated network.

use crate::network::Net;
use crate::spy::Spy;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{
    Event, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId, Transport, Wake,
};
use std::sync::Arc;
use std::time::Duration;

/// The network, shared by the world and all transports. One thread uses it. The lock is needed
/// because a transport must be `Send`.
pub(crate) type SharedNet = Arc<Mutex<Net>>;

/// The transport of one process.
#[derive(Debug)]
pub(crate) struct SimTransport {
    net: SharedNet,
    spy: Arc<Mutex<Spy>>,
    node: usize,
    /// Whether the network supports grants for one connection epoch.
    for_epoch: bool,
}

impl SimTransport {
    /// Creates the transport of replica `node`, counted from 0.
    #[must_use]
    pub(crate) fn new(net: SharedNet, spy: Arc<Mutex<Spy>>, node: usize) -> Self {
        let for_epoch = net.lock().has_for_epoch();
        Self { net, spy, node, for_epoch }
    }

    fn index(&self, peer: NodeId) -> Result<usize, PostError> {
        let index = usize::from(peer.0).wrapping_sub(1);
        let known = self.net.lock().has_peer(self.node, index);
        if known { Ok(index) } else { Err(PostError::Unknown(peer)) }
    }
}

impl Transport for SimTransport {
    fn local(&self) -> NodeId {
        NodeId(self.node as u16 + 1)
    }

    fn peers(&self) -> Vec<NodeId> {
        let peers = self.net.lock().peers(self.node);
        peers.into_iter().map(|node| NodeId(node as u16 + 1)).collect()
    }

    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        let index = usize::from(peer.0).wrapping_sub(1);
        if self.net.lock().add_peer(self.node, index) {
            return Ok(());
        }
        Err(PeerError::Unusable(peer, address.to_owned(), "no such replica in this run".into()))
    }

    fn remove_peer(&mut self, peer: NodeId) {
        if let Ok(index) = self.index(peer) {
            self.net.lock().remove_peer(self.node, index);
        }
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.net.lock().regions(self.node).unregister(region)
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.net.lock().regions(self.node).register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        let Ok(from) = self.index(peer) else {
            return self.net.lock().regions(self.node).grant(region, peer);
        };
        self.net.lock().grant(self.node, from, region)
    }

    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        match self.index(peer) {
            Ok(from) if self.for_epoch => self.net.lock().grant_for_epoch(self.node, from, region),
            _ => Err(RegionError::Lasting(region, peer)),
        }
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        match self.index(peer) {
            Ok(from) => self.net.lock().revoke(self.node, from, region),
            Err(_) => self.net.lock().regions(self.node).revoke(region, peer),
        }
    }

    fn device_resets(&mut self) -> u64 {
        self.net.lock().nic_resets(self.node)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.net.lock().regions_ref(self.node).copy_out(region, offset, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.net.lock().regions_ref(self.node).load(region, offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let to = self.index(peer)?;
        let mut spy = self.spy.lock();
        if spy.is_cut() {
            return Err(PostError::Down(peer));
        }
        let bytes = pieces.concat();
        if region == RegionId::row(self.local()) {
            spy.on_row(peer, &bytes);
        }
        drop(spy);
        self.net.lock().post_write(self.node, to, region, offset, bytes)
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let to = self.index(peer)?;
        let mut spy = self.spy.lock();
        if spy.is_cut() {
            return Err(PostError::Down(peer));
        }
        let mut net = self.net.lock();
        net.accept(self.node, to, &message)?;
        spy.on_message(&message);
        drop(spy);
        net.post_message(self.node, to, message)
    }

    fn flush(&mut self) {}

    fn poll(&mut self, events: &mut Vec<Event>) {
        self.net.lock().take_inbox(self.node, events);
    }

    fn has_events(&mut self) -> bool {
        self.net.lock().has_events(self.node)
    }

    fn park(&mut self, _timeout: Duration) {}

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::new(NoWake)
    }

    fn hints(&self) -> bool {
        self.net.lock().hints()
    }

    fn reset(&mut self, peer: NodeId, _reason: &str) {
        if let Ok(to) = self.index(peer) {
            let mut net = self.net.lock();
            net.note_reset(self.node, to);
            net.fail(self.node, to, 0);
            net.fail(self.node, to, 1);
        }
    }

    fn is_at_address(&mut self, peer: NodeId, _epoch: Incarnation) -> bool {
        self.index(peer).is_ok_and(|index| self.net.lock().elsewhere != Some(index))
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        self.index(peer)
            .map_or_else(|_| LinkStatus::default(), |to| self.net.lock().status(self.node, to))
    }
}

/// The world schedules the replicas, so that none blocks.
struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}
