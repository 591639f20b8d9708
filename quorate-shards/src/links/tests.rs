//! Tests that shards satisfy the transport contract and don't affect each other.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::*;
use bytes::Bytes;
use quorate_consensus::{Nanos, NodeId};
use quorate_support::network::MemoryNetwork;
use quorate_transport::{Channel, Event, RegionId, Transport, Wake, conformance};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

struct Silent;

impl Wake for Silent {
    fn wake(&self) {}
}

#[derive(Default)]
struct Counting(AtomicUsize);

impl Wake for Counting {
    fn wake(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn multiplexers(seed: u64) -> [Multiplexer; 2] {
    let network = MemoryNetwork::new(seed);
    let ends = [1, 2].map(|id| network.endpoint(NodeId(id), &[NodeId(3 - id)]));
    let mut seed = seed;
    ends.map(|end| {
        seed += 1;
        Multiplexer::new(Box::new(end), seed)
    })
}

fn open(multiplexer: &Multiplexer, id: u16) -> ShardTransport {
    let mut shard = multiplexer.shard(ShardId(id), multiplexer.waker()).unwrap();
    let peer = shard.peers()[0];
    shard.register(RegionId::inbox(peer), 256).unwrap();
    shard.grant(RegionId::inbox(peer), peer).unwrap();
    shard
}

struct End {
    shard: ShardTransport,
    events: Vec<Event>,
}

impl End {
    fn new(multiplexer: &Multiplexer, id: u16) -> Self {
        Self { shard: open(multiplexer, id), events: Vec::new() }
    }

    fn peer(&self) -> NodeId {
        self.shard.peers()[0]
    }

    fn up(&self, channel: Channel) -> bool {
        let last = self.events.iter().rev().find_map(|event| match event {
            Event::LinkUp { channel: of, .. } if *of == channel => Some(true),
            Event::LinkDown { channel: of, .. } if *of == channel => Some(false),
            _ => None,
        });
        last == Some(true)
    }

    fn downs(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, Event::LinkDown { .. })).count()
    }
}

fn until(ends: &mut [&mut End], what: &str, done: impl Fn(&[&mut End]) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !done(ends) {
        assert!(Instant::now() < deadline, "timeout while waiting until {what}");
        for end in ends.iter_mut() {
            end.shard.flush();
            end.shard.poll(&mut end.events);
        }
    }
}

fn all_up(ends: &[&mut End]) -> bool {
    ends.iter().all(|end| end.up(Channel::Control) && end.up(Channel::Data))
}

/// The peers of the tested shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Peers {
    /// The initial peers of the links, which are permanent.
    First,
    /// Peers with an address. No other shard has them, so the links drop them with this shard.
    Named,
    /// As before, but another shard has the same peers, so the links keep them.
    Shared,
}

fn run_conformance_suite(peers: Peers) {
    let mut seed = 0;
    let mut others = Vec::new();
    let mut build = |count: u16| {
        seed += 1;
        let network = MemoryNetwork::new(seed);
        let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let mut end = |id: &NodeId| -> Box<dyn Transport> {
            let named: Vec<NodeId> = ids.iter().copied().filter(|peer| peer != id).collect();
            let endpoint = network.endpoint(*id, &named);
            let multiplexer = Multiplexer::new(Box::new(endpoint), seed * 100 + u64::from(id.0));
            let named: Vec<_> =
                named.into_iter().map(|peer| (peer, format!("at {peer}"))).collect();
            let ready = Arc::new(Silent);
            if peers == Peers::Shared {
                let mut other =
                    multiplexer.shard(ShardId(6), Arc::<Silent>::clone(&ready)).unwrap();
                other.poll(&mut Vec::new());
                others.push(other);
            }
            Box::new(match peers {
                Peers::Named => multiplexer.shard_with_peers(ShardId(7), &named, ready).unwrap(),
                Peers::First | Peers::Shared => multiplexer.shard(ShardId(7), ready).unwrap(),
            })
        };
        ids.iter().map(&mut end).collect()
    };

    conformance::run(&mut build).assert_passed();
}

#[test]
#[ignore = "slow"]
fn a_shard_passes_the_conformance_suite() {
    run_conformance_suite(Peers::First);
}

#[test]
#[ignore = "very slow"]
fn long_a_shard_with_peers_of_its_own_passes_the_conformance_suite() {
    run_conformance_suite(Peers::Named);
}

#[test]
#[ignore = "very slow"]
fn long_a_shard_that_shares_links_passes_the_conformance_suite() {
    run_conformance_suite(Peers::Shared);
}

#[test]
fn shards_share_links_but_no_memory() {
    let [left, right] = multiplexers(5);
    let mut a = [End::new(&left, 0), End::new(&left, 1)];
    let mut b = [End::new(&right, 0), End::new(&right, 1)];
    let [a0, a1] = &mut a;
    let [b0, b1] = &mut b;
    until(&mut [a0, a1, b0, b1], "all are up", all_up);
    let inbox = RegionId::inbox(NodeId(1));
    let to = a0.peer();
    a0.shard.write(to, inbox, 0, &[Bytes::from_static(b"zerozero")]).unwrap();
    a1.shard.write(to, inbox, 0, &[Bytes::from_static(b"one_one_")]).unwrap();
    a1.shard.send(to, Bytes::from_static(b"hello")).unwrap();
    let word = |text: &[u8; 8]| u64::from_le_bytes(*text);
    until(&mut [a0, a1, b0, b1], "both writes landed", |ends| {
        ends[2].shard.load(inbox, 0) == word(b"zerozero")
            && ends[3].shard.load(inbox, 0) == word(b"one_one_")
            && ends[3].events.iter().any(|event| matches!(event, Event::Control { .. }))
    });

    assert!(!b0.events.iter().any(|event| matches!(event, Event::Control { .. })));
}

#[test]
fn a_reset_affects_only_one_shard() {
    let [left, right] = multiplexers(9);
    let mut a = [End::new(&left, 3), End::new(&left, 4)];
    let mut b = [End::new(&right, 3), End::new(&right, 4)];
    let [a3, a4] = &mut a;
    let [b3, b4] = &mut b;
    until(&mut [a3, a4, b3, b4], "all are up", all_up);
    let from = b3.peer();
    let to = a3.peer();

    // Sent in the epoch that ends now: it must not arrive in the next one.
    b3.shard.send(from, Bytes::from_static(b"old")).unwrap();
    a3.shard.reset(to, "a test");
    until(&mut [a3, a4, b3, b4], "both ends went down", |ends| {
        ends[0].downs() >= 2 && ends[2].downs() >= 2
    });

    until(&mut [a3, a4, b3, b4], "all are up again", all_up);
    b3.shard.send(from, Bytes::from_static(b"new")).unwrap();
    until(&mut [a3, a4, b3, b4], "the new message came", |ends| {
        ends[0].events.iter().any(|event| matches!(event, Event::Control { .. }))
    });

    let messages: Vec<_> =
        a3.events.iter().filter(|event| matches!(event, Event::Control { .. })).collect();
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert_eq!((a4.downs(), b4.downs()), (0, 0), "the other shard noticed nothing");
    assert_ne!(a3.shard.status(to).reconnects, 0);
}

#[test]
fn the_data_channel_of_a_shard_has_a_new_incarnation_after_the_control_channel_failed() {
    let network = MemoryNetwork::new(10);
    let [mut a, mut b] = [1, 2].map(|id| {
        let endpoint = network.endpoint(NodeId(id), &[NodeId(3 - id)]);
        End::new(&Multiplexer::new(Box::new(endpoint), id.into()), 3)
    });
    until(&mut [&mut a, &mut b], "both are up", all_up);

    network.fail(NodeId(1), NodeId(2), Channel::Control);
    until(&mut [&mut a, &mut b], "both are up again", |ends| {
        ends.iter().all(|end| end.downs() == 2) && all_up(ends)
    });

    let incarnations = |end: &End| -> Vec<_> {
        let of_data = |event: &Event| match event {
            Event::LinkUp { channel: Channel::Data, incarnation, .. } => Some(*incarnation),
            _ => None,
        };
        end.events.iter().filter_map(of_data).collect()
    };
    assert_eq!(incarnations(&a), incarnations(&b));
    assert_ne!(incarnations(&a)[0], incarnations(&a)[1]);
}

#[test]
fn the_channels_of_a_shard_come_up_when_the_peer_opens_it() {
    let [left, right] = multiplexers(11);
    let mut here = End::new(&left, 1);
    let mut other = End::new(&right, 2);
    for _ in 0..200 {
        for end in [&mut here, &mut other] {
            end.shard.flush();
            end.shard.poll(&mut end.events);
        }
    }

    let peer = here.peer();
    assert!(here.events.is_empty(), "{:?}", here.events);
    let write =
        here.shard.write(peer, RegionId::inbox(NodeId(1)), 0, &[Bytes::from_static(b"12345678")]);
    assert_eq!(write, Err(quorate_transport::PostError::Down(peer)));
    let mut late = End::new(&right, 1);
    until(&mut [&mut here, &mut other, &mut late], "the channels are up", |ends| {
        ends[0].up(Channel::Data) && ends[2].up(Channel::Data)
    });

    assert!(matches!(left.shard(ShardId(1), Arc::new(Silent)), Err(ShardError::Exists(_))));
    let high = left.shard(ShardId(SHARDS_MAX), Arc::new(Silent));
    assert!(matches!(high, Err(ShardError::TooHigh(_))));
}

#[test]
fn only_the_shard_with_events_is_woken() {
    let [left, right] = multiplexers(13);
    let woken: [Arc<Counting>; 2] = Default::default();
    let mut shards: Vec<End> = woken
        .iter()
        .zip(0u16..)
        .map(|(count, id)| {
            let mut shard = left.shard(ShardId(id), Arc::<Counting>::clone(count)).unwrap();
            let peer = shard.peers()[0];
            shard.register(RegionId::inbox(peer), 64).unwrap();
            shard.grant(RegionId::inbox(peer), peer).unwrap();
            End { shard, events: Vec::new() }
        })
        .collect();

    let mut others = [End::new(&right, 0), End::new(&right, 1)];
    {
        let [b0, b1] = &mut others;
        let [a0, a1] = &mut shards[..] else { panic!() };
        until(&mut [a0, a1, b0, b1], "all are up", all_up);
    }

    let counts = || woken.each_ref().map(|count| count.0.load(Ordering::Relaxed));
    let before = counts();
    left.drive();
    let peer = others[1].peer();
    others[1].shard.send(peer, Bytes::from_static(b"x")).unwrap();
    others[1].shard.flush();
    let deadline = Instant::now() + Duration::from_secs(10);
    while counts()[1] == before[1] {
        assert!(Instant::now() < deadline);
        left.poll(Nanos(0));
    }

    assert_eq!(counts()[0], before[0]);
    let [_, a1] = &mut shards[..] else { panic!() };
    a1.events.clear();
    a1.shard.poll(&mut a1.events);
    assert!(matches!(a1.events[..], [Event::Control { .. }]), "{:?}", a1.events);
}

/// The test plays the host of replica 2. It echoes the bytes that it receives, so the recording
/// covers the decoder too.
#[test]
fn a_conversation_of_two_hosts_has_the_recorded_bytes() {
    let (host, peer) = (NodeId(1), NodeId(2));
    let network = MemoryNetwork::new(1);
    let multiplexer = Multiplexer::new(Box::new(network.endpoint(host, &[peer])), 1);
    let mut wire = network.endpoint(peer, &[host]);
    let mut recording = Vec::new();
    let mut echo = |end: &mut End| {
        for _ in 0..100 {
            end.shard.flush();
            end.shard.poll(&mut end.events);
            let mut events = Vec::new();
            wire.poll(&mut events);
            for event in events {
                let Event::Control { message, .. } = event else { continue };
                recording.push(message.to_vec());
                wire.send(host, message).unwrap();
            }
            wire.flush();
        }
    };

    let mut end = End::new(&multiplexer, 0x0102);
    echo(&mut end);
    end.shard.send(peer, Bytes::from_static(b"message")).unwrap();
    echo(&mut end);
    assert!(end.events.iter().any(|event| matches!(event, Event::Control { .. })));

    let mut other = End::new(&multiplexer, 0x0304);
    echo(&mut other);
    drop(other);
    echo(&mut end);

    recording.push(region_of(ShardId(0x0102), RegionId(3)).0.to_le_bytes().to_vec());
    quorate_support::assert_recorded("shards.hex", recording);
}

/// The data channel's incarnation is never sent, but it is part of the ring and row checksums.
#[test]
fn both_hosts_derive_the_recorded_incarnations() {
    let [left, right] = multiplexers(1);
    let (mut one, mut other) = (End::new(&left, 0x0102), End::new(&right, 0x0102));
    until(&mut [&mut one, &mut other], "all are up", all_up);
    let incarnations = one.events.iter().filter_map(|event| match event {
        Event::LinkUp { incarnation, .. } => Some(incarnation.0.to_le_bytes()),
        _ => None,
    });
    let sorted: std::collections::BTreeSet<_> = incarnations.collect();
    quorate_support::assert_recorded("shards-incarnations.hex", sorted);
}
