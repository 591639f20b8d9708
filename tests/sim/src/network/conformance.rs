//! Runs the transport conformance suite on [`SimTransport`], so that the simulator cannot drift
//! away from the contract that the real transports keep.
//!
//! The network has latency, torn writes and late completions, but none of the faults that exceed
//! the contract on purpose, such as duplicate messages and late writes.

use super::{Net, NetShape};
use crate::event::{EventQueue, WorldEvent};
use crate::medium::SimMedium;
use crate::random::{Probability, Random};
use crate::shape::Shape;
use crate::spy::Spy;
use crate::transport::{SharedNet, SimTransport};
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::NodeId;
use quorate_transport::{
    Event, LinkStatus, OpNumber, PeerError, PostError, RegionError, RegionId, Transport, Wake,
    conformance,
};
use std::sync::Arc;
use std::time::Duration;

/// The simulated time that passes with each poll.
const POLL_NANOS: u64 = 50_000;

/// A [`SimTransport`] that advances the network when it is polled, as the world would.
struct SelfDriven {
    transport: SimTransport,
    net: SharedNet,
    queue: Arc<Mutex<EventQueue>>,
}

impl SelfDriven {
    fn advance(&self) {
        let mut net = self.net.lock();
        let mut queue = self.queue.lock();
        let until = net.now + POLL_NANOS;
        loop {
            for (at, event) in net.due.drain(..) {
                queue.schedule(at, WorldEvent::Net(event));
            }
            let Some((at, WorldEvent::Net(event))) = queue.pop_until(until) else { break };
            net.now = net.now.max(at);
            net.on_event(event);
        }
        net.now = until;
        net.wakes.clear();
    }
}

impl Transport for SelfDriven {
    fn poll(&mut self, events: &mut Vec<Event>) {
        self.advance();
        self.transport.poll(events);
    }

    fn local(&self) -> NodeId {
        self.transport.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.transport.peers()
    }

    fn add_peer(&mut self, peer: NodeId, address: &str) -> Result<(), PeerError> {
        self.transport.add_peer(peer, address)
    }

    fn remove_peer(&mut self, peer: NodeId) {
        self.transport.remove_peer(peer);
    }

    fn register(&mut self, region: RegionId, length: usize) -> Result<(), RegionError> {
        self.transport.register(region, length)
    }

    fn unregister(&mut self, region: RegionId) -> Result<(), RegionError> {
        self.transport.unregister(region)
    }

    fn grant(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.transport.grant(region, peer)
    }

    fn grant_for_epoch(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.transport.grant_for_epoch(region, peer)
    }

    fn revoke(&mut self, region: RegionId, peer: NodeId) -> Result<(), RegionError> {
        self.transport.revoke(region, peer)
    }

    fn copy_out(&self, region: RegionId, offset: usize, into: &mut [u8]) {
        self.transport.copy_out(region, offset, into);
    }

    fn load(&self, region: RegionId, offset: usize) -> u64 {
        self.transport.load(region, offset)
    }

    fn write(
        &mut self,
        peer: NodeId,
        region: RegionId,
        offset: usize,
        pieces: &[Bytes],
    ) -> Result<OpNumber, PostError> {
        self.transport.write(peer, region, offset, pieces)
    }

    fn send(&mut self, peer: NodeId, message: Bytes) -> Result<(), PostError> {
        self.transport.send(peer, message)
    }

    fn flush(&mut self) {
        self.transport.flush();
    }

    fn park(&mut self, timeout: Duration) {
        self.transport.park(timeout);
    }

    fn waker(&self) -> Arc<dyn Wake> {
        self.transport.waker()
    }

    fn hints(&self) -> bool {
        self.transport.hints()
    }

    fn reset(&mut self, peer: NodeId, reason: &str) {
        self.transport.reset(peer, reason);
    }

    fn status(&self, peer: NodeId) -> LinkStatus {
        self.transport.status(peer)
    }
}

/// A network with lasting grants only, as in most runs.
fn plain_network() -> NetShape {
    NetShape {
        latency_min: 20_000,
        latency_mean: 20_000,
        byte_nanos: 0,
        link_byte_nanos: 0,
        loss_chance: Probability::NEVER,
        tear_bytes: Some(64),
        landing_mean: 1_000,
        bursts: false,
        duplicate_chance: Probability::NEVER,
        corruption_chance: Probability::NEVER,
        completions: true,
        late_writes: false,
        hints: true,
        notice_mean: 100_000,
        back_off_mean: 100_000,
        queue_operations: 4096,
        for_epoch: false,
        grant_refusal_chance: Probability::NEVER,
        late_completion_mean: 10_000,
        tcp: false,
    }
}

/// A network with grants for one epoch, as in runs with passive followers.
fn passive_network() -> NetShape {
    NetShape { for_epoch: true, ..plain_network() }
}

fn endpoints(shape: NetShape, count: u16) -> Vec<Box<dyn Transport>> {
    let nodes = usize::from(count);
    let mut net = Net::new(nodes, shape, Random::new(1));
    // The suite queues up to 40 MiB at once. Runs scale this limit down, like all other sizes.
    net.queue_bytes_max = 48 << 20;
    let net = Arc::new(Mutex::new(net));
    let queue = Arc::default();

    let start = |node: usize| -> Box<dyn Transport> {
        let peers: Vec<usize> = (0..nodes).filter(|peer| *peer != node).collect();
        net.lock().start(node, &peers);
        let spy = Spy::new(SimMedium::new(Shape::draw(1).profile));
        let transport = SimTransport::new(Arc::clone(&net), Arc::new(Mutex::new(spy)), node);
        Box::new(SelfDriven { transport, net: Arc::clone(&net), queue: Arc::clone(&queue) })
    };
    (0..nodes).map(start).collect()
}

#[test]
#[ignore = "slow"]
fn plain_network_conforms() {
    conformance::run(&mut |count| endpoints(plain_network(), count)).assert_passed();
}

#[test]
#[ignore = "slow"]
fn passive_network_conforms() {
    conformance::run(&mut |count| endpoints(passive_network(), count)).assert_passed();
}

/// Leaves out the scenarios that move megabytes or run for a fixed time.
#[test]
fn quick_scenarios_pass() {
    let names = [
        "messages arrive complete",
        "pieces are joined",
        "three replicas",
        "completions are cumulative",
        "both ends agree",
        "half-open",
        "posting fails",
        "an oversized operation",
        "a write without a grant",
        "a write beyond the region",
        "regions:",
        "every acknowledged write is visible",
        "row:",
        "park:",
        "a grant ends with its epoch",
        "acknowledged writes are visible at its end",
        "a revoked grant",
        "a grant replaces",
    ];
    for shape in [plain_network(), passive_network()] {
        for name in names {
            let report =
                conformance::run_matching(&mut |count| endpoints(shape.clone(), count), name);
            assert!(!report.cases.is_empty(), "no scenario matches {name:?}");
            report.assert_passed();
        }
    }
}
