//! Tests that replicas ignore a peer until it has sent their cluster's bootstrap record (rule N6).
//!
//! The test steps two real replicas and plays the third member itself, using a bare transport, so
//! that it can send messages that no real replica would.

use bytes::{Bytes, BytesMut};
use quorate_consensus::{Ballot, Incarnation, Message, Nanos, NodeId, Slot, Value};
use quorate_rig::machines::Nothing;
use quorate_rig::{Driven, Start, Turns, peers_of};
use quorate_support::network::{MemoryNetwork, MemoryTransport};
use quorate_transport::ring::RingWriter;
use quorate_transport::row::ROW_BYTES;
use quorate_transport::{Channel, Event, RegionId, Transport, codec};

const RING_BYTES: usize = 1 << 20;
const INTRUDER: NodeId = NodeId(3);
const HIGH: Ballot = Ballot { round: 1_000, node: INTRUDER };

/// Ten simulated seconds.
const MANY_TURNS: usize = 100_000;

fn application() -> Bytes {
    quorate_replica::AnyStateMachine::identity(&Nothing).encode()
}

struct Trio {
    driven: Driven,
    intruder: MemoryTransport,
    ring: RingWriter,
    /// The epoch of the data channel to replica 1, while it is up.
    data_epoch: Option<Incarnation>,
    record: Option<Bytes>,
}

impl Turns for Trio {
    fn turn(&mut self) {
        self.driven.turn();
        let mut events = Vec::new();
        self.intruder.poll(&mut events);
        for event in events {
            match event {
                Event::LinkUp { peer: NodeId(1), channel: Channel::Data, incarnation } => {
                    self.ring.reset(incarnation);
                    self.data_epoch = Some(incarnation);
                }
                Event::LinkDown { peer: NodeId(1), channel: Channel::Data, .. } => {
                    self.data_epoch = None
                }
                Event::Control { message, .. } => {
                    if let Message::BootstrapRecord { document, .. } =
                        codec::decode(message).unwrap()
                    {
                        self.record = Some(document);
                    }
                }
                _ => {}
            }
        }
        self.intruder.flush();
    }
}

impl Trio {
    /// A cluster of three after its bootstrap. The third member is silent from now on.
    fn bootstrapped() -> Self {
        let network = MemoryNetwork::new(5);
        let nodes = [NodeId(1), NodeId(2)].map(|node| {
            let mut start = Start::of(node);
            start.options.ring_bytes = RING_BYTES;
            start.node_in(&network, Nothing)
        });
        let driven = Driven::new(nodes, Nanos(100_000));
        let mut intruder = network.endpoint(INTRUDER, &peers_of(INTRUDER));
        for peer in peers_of(INTRUDER) {
            for (region, bytes) in
                [(RegionId::inbox(peer), RING_BYTES), (RegionId::row(peer), ROW_BYTES)]
            {
                intruder.register(region, bytes).unwrap();
                intruder.grant(region, peer).unwrap();
            }
        }
        let ring = RingWriter::new(RegionId::inbox(INTRUDER), RING_BYTES);
        let mut trio = Self { driven, intruder, ring, data_epoch: None, record: None };
        trio.within(MANY_TURNS, "bootstrapped, and the channels up", |trio| {
            trio.send(&Message::Fresh {
                source: 0,
                incarnation: Incarnation(103),
                origin: None,
                protocol: 3,
                application: application(),
            });
            trio.record.is_some()
                && trio.data_epoch.is_some()
                && trio.driven.node(0).core().is_some()
        });
        trio
    }

    /// Sends a message to replica 1. The channel may be down.
    fn send(&mut self, message: &Message) {
        let mut bytes = BytesMut::new();
        codec::encode(message, &mut bytes).unwrap();
        let _ = self.intruder.send(NodeId(1), bytes.freeze());
    }

    /// Sends the bootstrap record, and vouches for this epoch of the data channel.
    fn identify(&mut self, data_channel: Incarnation) {
        let document = self.record.clone().unwrap();
        self.send(&Message::BootstrapRecord { data_channel, document, application: application() });
    }

    /// Writes a record to replica 1, as if the intruder were leader under a high ballot.
    fn ship(&mut self) {
        let to = NodeId(1);
        let slot = Slot(1);
        let values = [Value::noop()];
        // The channel may be down.
        let _ = self.ring.ship(&mut self.intruder, to, HIGH, slot, slot, &values);
    }

    fn promised(&self) -> Ballot {
        self.driven.core(0).promised()
    }
}

#[test]
fn a_prepare_is_ignored_before_the_bootstrap_record() {
    let mut trio = Trio::bootstrapped();
    for _ in 0..200 {
        trio.send(&Message::Prepare { ballot: HIGH, from: Slot(1), released: Ballot::ZERO });
        trio.turn();
        assert!(trio.promised() < HIGH, "an intruder's Prepare was answered");
    }

    trio.within(MANY_TURNS, "the member's Prepare is answered", |trio| {
        trio.identify(trio.data_epoch.unwrap_or_default());
        trio.send(&Message::Prepare { ballot: HIGH, from: Slot(1), released: Ballot::ZERO });
        trio.promised() == HIGH
    });
}

#[test]
fn a_log_record_is_ignored_before_the_bootstrap_record() {
    let mut trio = Trio::bootstrapped();
    for _ in 0..200 {
        trio.ship();
        trio.turn();
        assert!(trio.promised() < HIGH, "an intruder's record was accepted");
    }

    trio.within(MANY_TURNS, "the member's record is accepted", |trio| {
        trio.identify(trio.data_epoch.unwrap_or_default());
        trio.ship();
        trio.promised() == HIGH
    });
}

#[test]
fn a_bootstrap_record_vouches_for_one_epoch() {
    let mut trio = Trio::bootstrapped();
    let other_epoch = Incarnation(trio.data_epoch.unwrap().0 ^ 1);
    for _ in 0..200 {
        trio.identify(other_epoch);
        trio.ship();
        trio.turn();
        assert!(trio.promised() < HIGH, "a record from another connection was accepted");
    }
}
