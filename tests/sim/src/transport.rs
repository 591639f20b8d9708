//! The transport of a simulated replica.

use crate::network::Net;
use crate::spy::Spy;
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_transport::{
    Event, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId, Transport, Wake,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The network, shared by the world and all transports. One thread uses it. The lock is needed
/// because a transport must be `Send`.
pub(crate) type SharedNet = Arc<Mutex<Net>>;

/// Locks a mutex. Poisoning is ignored, since a panic ends the run.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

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
        let for_epoch = lock(&net).has_for_epoch();
        Self { net, spy, node, for_epoch }
    }

    fn index(&self, peer: NodeId) -> Result<usize, PostError> {
        let index = usize::from(peer.0).wrapping_sub(1);
        let known = lock(&self.net).has_peer(self.node, index);
        if known { Ok(index) } else { Err(PostError::Unknown(peer)) }
    }
}

impl Transport for SimTransport {
    fn local(&self) -> NodeId {
        NodeId(self.node as u16 + 1)
    }

    fn peers(&self) -> Vec<NodeId> {
        let peers = lock(&self.net).peers(self.node);
        peers.into_iter().map(|node| NodeId(node as u16 + 1)).collect()
    }

    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        let index = usize::from(peer.0).wrapping_sub(1);
        if lock(&self.net).add_peer(self.node, index) {
            return Ok(());
        }
        Err(PeerError::Unusable(peer, address.to_owned(), "no such replica in this run".into()))
    }

    fn remove_peer(&mut self, peer: NodeId) {
        if let Ok(index) = self.index(peer) {
            lock(&self.net).remove_peer(self.node, index);
        }
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        lock(&self.net).regions(self.node).unregister(region)
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        lock(&self.net).regions(self.node).register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        let Ok(from) = self.index(peer) else {
            return lock(&self.net).regions(self.node).grant(region, peer);
        };
        lock(&self.net).grant(self.node, from, region)
    }

    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        match self.index(peer) {
            Ok(from) if self.for_epoch => lock(&self.net).grant_for_epoch(self.node, from, region),
            _ => Err(RegionError::Lasting(region, peer)),
        }
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        match self.index(peer) {
            Ok(from) => lock(&self.net).revoke(self.node, from, region),
            Err(_) => lock(&self.net).regions(self.node).revoke(region, peer),
        }
    }

    fn device_resets(&mut self) -> u64 {
        lock(&self.net).card_resets(self.node)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        lock(&self.net).regions_ref(self.node).copy_out(region, offset, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        lock(&self.net).regions_ref(self.node).load(region, offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let to = self.index(peer)?;
        let mut spy = lock(&self.spy);
        if spy.is_cut() {
            return Err(PostError::Down(peer));
        }
        let bytes = pieces.concat();
        if region == RegionId::row(self.local()) {
            spy.on_row(peer, &bytes);
        }
        drop(spy);
        lock(&self.net).post_write(self.node, to, region, offset, bytes)
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let to = self.index(peer)?;
        let mut spy = lock(&self.spy);
        if spy.is_cut() {
            return Err(PostError::Down(peer));
        }
        let mut net = lock(&self.net);
        net.accept(self.node, to, &message)?;
        spy.on_message(&message);
        drop(spy);
        net.post_message(self.node, to, message)
    }

    fn flush(&mut self) {}

    fn poll(&mut self, events: &mut Vec<Event>) {
        lock(&self.net).take_inbox(self.node, events);
    }

    fn has_events(&mut self) -> bool {
        lock(&self.net).has_events(self.node)
    }

    fn park(&mut self, _timeout: Duration) {}

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::new(NoWake)
    }

    fn hints(&self) -> bool {
        lock(&self.net).hints()
    }

    fn reset(&mut self, peer: NodeId, _reason: &str) {
        if let Ok(to) = self.index(peer) {
            let mut net = lock(&self.net);
            net.note_reset(self.node, to);
            net.fail(self.node, to, 0);
            net.fail(self.node, to, 1);
        }
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        self.index(peer)
            .map_or_else(|_| LinkStatus::default(), |to| lock(&self.net).status(self.node, to))
    }
}

/// The world schedules the replicas, so that none blocks.
struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}
