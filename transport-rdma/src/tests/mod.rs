use crate::{AdapterOptions, RdmaOptions, RdmaTransport, connected};
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_nics::fake::Fabric;
use quorate_transport::{Channel, Event, RegionId, Transport, conformance};
use quorate_transport_tcp::TcpOptions;
use std::time::{Duration, Instant};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const REGION: RegionId = RegionId(1);
const DEADLINE: Duration = Duration::from_secs(60);

mod channels;
mod control;
mod diagnosis;
mod drivers;
mod epochs;
mod faulty_drivers;
mod inline;
mod members;
mod networks;
mod proof;
mod required;
mod send_memory;
mod setup;
mod wakeup;

/// A transport and all its events.
struct Running {
    transport: RdmaTransport,
    events: Vec<Event>,
}

impl Running {
    fn turn(&mut self) {
        self.transport.flush();
        self.transport.poll(&mut self.events);
    }

    fn last_down(&self) -> Option<&str> {
        self.events.iter().rev().find_map(|event| match event {
            Event::LinkDown { channel: Channel::Data, reason, .. } => Some(reason.as_str()),
            _ => None,
        })
    }

    fn transport(&self, peer: NodeId) -> &'static str {
        let status = self.transport.status(peer);
        if status.data_up { status.transport } else { "none" }
    }
}

/// Two connected ends. Each has a region that the other may write.
struct Pair {
    fabric: &'static Fabric,
    a: Running,
    b: Running,
}

impl Pair {
    fn new(fabric: &'static Fabric) -> Self {
        Self::of(fabric, endpoints(fabric, 2))
    }

    fn of(fabric: &'static Fabric, ends: Vec<RdmaTransport>) -> Self {
        let mut ends = ends.into_iter().map(|mut transport| {
            let peer = transport.peers()[0];
            transport.register(REGION, 1 << 20).unwrap();
            transport.grant(REGION, peer).unwrap();
            Running { transport, events: Vec::new() }
        });
        let a = ends.next().unwrap();
        let b = ends.next().unwrap();
        Self { fabric, a, b }
    }

    fn with_transport(fabric: &'static Fabric, transport: &str) -> Self {
        let mut pair = Self::new(fabric);
        pair.until_transport_is(transport);
        pair.until("the control channel is up", |pair| {
            pair.a.transport.status(B).control_up && pair.b.transport.status(A).control_up
        });
        pair
    }

    fn turn(&mut self) {
        self.a.turn();
        self.b.turn();
    }

    fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + DEADLINE;
        while !done(self) {
            let status = (self.a.transport.status(B), self.b.transport.status(A));
            assert!(Instant::now() < deadline, "timed out waiting until {what}: {status:?}");
            self.turn();
        }
    }

    fn until_transport_is(&mut self, transport: &str) {
        self.until(&format!("{transport} carries the channel"), |pair| {
            pair.a.transport(B) == transport && pair.b.transport(A) == transport
        });
    }

    /// Writes a number at each end and waits until both have arrived.
    fn exchange(&mut self, number: u64) {
        let bytes = Bytes::from(number.to_le_bytes().to_vec());
        self.a.transport.write(B, REGION, 8, std::slice::from_ref(&bytes)).unwrap();
        self.b.transport.write(A, REGION, 8, &[bytes]).unwrap();
        self.until("both numbers arrived", |pair| {
            pair.a.transport.load(REGION, 8) == number && pair.b.transport.load(REGION, 8) == number
        });
    }
}

fn options(fabric: &Fabric, local: NodeId, peers: &[NodeId]) -> RdmaOptions {
    let peers = peers.iter().map(|peer| (*peer, String::new())).collect();
    let listen = "127.0.0.1:0".parse().unwrap();
    let adapter =
        AdapterOptions { device: Some(fabric.name().to_owned()), ..AdapterOptions::default() };
    let tcp = TcpOptions::new(local, listen, peers, 7);
    RdmaOptions { tcp, adapter }
}

/// Transports on one fabric that know each other's addresses.
fn endpoints(fabric: &Fabric, count: u16) -> Vec<RdmaTransport> {
    let device = Some(fabric.name().to_owned());
    let adapter = AdapterOptions { device, ..AdapterOptions::default() };
    connected(&Fabric::library(), &adapter, count).unwrap()
}

fn boxed(ends: Vec<RdmaTransport>) -> Vec<Box<dyn Transport>> {
    ends.into_iter().map(|end| Box::new(end) as Box<dyn Transport>).collect()
}

#[test]
#[ignore = "slow"]
fn conformance_on_a_fake_device() {
    let mut seed = 0;
    let mut build = |count| {
        seed += 1;
        boxed(endpoints(Fabric::new(seed), count))
    };
    conformance::run(&mut build).assert_passed();
}

#[test]
#[ignore = "slow"]
fn conformance_on_a_fake_iwarp_device() {
    let iwarp = || Fabric::with_profile(1, quorate_nics::profiles::SIW);
    conformance::run(&mut |count| boxed(endpoints(iwarp(), count))).assert_passed();
}

#[test]
fn fault_the_conformance_suite_detects_a_broken_fence() {
    let mut build = |count| {
        let fabric = Fabric::new(1);
        fabric.break_fence(1_000_000);
        boxed(endpoints(fabric, count))
    };
    let report = conformance::run_matching(&mut build, "fence: no byte");
    let reasons: Vec<_> = report.failures().filter_map(|case| case.failure.clone()).collect();
    assert_eq!(reasons, ["bytes changed after the fence"]);
}
