//! Tests that a [`Transport`] works if it implements only the required methods.

use quorate::members::Incarnation;
use quorate::options::StorageBackend;
use quorate::transport::{
    Event, LinkStatus, OpNumber, PostError, RegionError, RegionId, Transport, Wake, conformance,
};
use quorate::{Bytes, NodeId, Replica};
use quorate_rig::machines::Counter;
use quorate_support::network::MemoryNetwork;
use std::sync::Arc;
use std::time::Duration;

/// A transport with only the required methods, whose types are all named through `quorate`.
struct Minimal(Box<dyn Transport>);

impl Transport for Minimal {
    fn local(&self) -> NodeId {
        self.0.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.0.peers()
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.0.register(region, length)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.0.grant(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.0.revoke(region, peer)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.0.copy_out(region, offset, into);
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        let posted = self.0.write(peer, region, offset, pieces);
        self.0.flush();
        posted
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        let posted = self.0.send(peer, message);
        self.0.flush();
        posted
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        let mut polled = Vec::new();
        self.0.poll(&mut polled);
        events.extend(polled.into_iter().filter_map(|event| match event {
            Event::Written { .. } => None,
            Event::LinkUp { peer, channel, incarnation } => {
                Some(Event::LinkUp { peer, channel, incarnation: Incarnation(incarnation.0) })
            }
            other => Some(other),
        }));
    }

    fn park(&mut self, timeout: Duration) {
        self.0.park(timeout);
    }

    fn waker(&self) -> Arc<dyn Wake> {
        self.0.waker()
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        self.0.reset(peer, reason);
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        self.0.status(peer)
    }
}

fn minimal_transports(count: u16) -> Vec<Box<dyn Transport>> {
    let network = MemoryNetwork::new(1);
    let end = |node| {
        let peers: Vec<_> = (1..=count).filter(|peer| *peer != node).map(NodeId).collect();
        Box::new(Minimal(Box::new(network.endpoint(NodeId(node), &peers)))) as Box<dyn Transport>
    };
    (1..=count).map(end).collect()
}

#[test]
#[ignore = "slow"]
fn required_methods_pass_the_conformance_suite() {
    let report = conformance::run(&mut minimal_transports);
    report.assert_passed();
    let changing_peers = report.cases.iter().find(|case| case.name.starts_with("peers:")).unwrap();
    assert_eq!(changing_peers.skipped, Some("this transport has a fixed set of peers"));
}

#[test]
fn required_methods_are_enough_for_a_cluster() {
    let start = |(node, transport)| {
        let builder =
            Replica::builder(node).members(["a", "b", "c"]).storage_backend(StorageBackend::Memory);
        builder.transport(transport).start(Counter::default()).inspect(crate::init).unwrap()
    };
    let replicas: Vec<_> = (1..).zip(minimal_transports(3)).map(start).collect();
    for replica in &replicas {
        replica.handle().propose(b"1").wait().unwrap();
    }
}
