//! Membership changes while the transport runs.

use super::{A, B, DEADLINE, Pair, REGION, Running, options};
use crate::RdmaTransport;
use bytes::Bytes;
use quorate_consensus::{Incarnation, NodeId};
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::{Channel, Event, PostError, Transport};
use std::time::Instant;

const C: NodeId = NodeId(3);

impl Running {
    /// The latest epoch of the data channel to a peer.
    fn epoch(&self, of: NodeId) -> Option<Incarnation> {
        self.events.iter().rev().find_map(|event| match event {
            Event::LinkUp { peer, channel: Channel::Data, incarnation } if *peer == of => {
                Some(*incarnation)
            }
            _ => None,
        })
    }
}

#[test]
fn a_removed_peer_is_fenced_and_returns_over_rdma_when_added_again() {
    let fabric = Fabric::new(1);
    let mut pair = Pair::with_transport(fabric, "rdma");
    pair.exchange(1);
    let first = pair.b.epoch(A);

    // Remove the writer when half of a large write has landed.
    fabric.set_pace(0);
    let large = Bytes::from(vec![7; 400_000]);
    pair.a.transport.write(B, REGION, 4096, &[large]).unwrap();
    pair.a.transport.flush();
    assert_eq!(fabric.step(20), 20);
    let mut before = vec![0; 1 << 20];
    pair.b.transport.copy_out(REGION, 0, &mut before);
    assert!(before.contains(&7) && before[4096 + 300_000] == 0, "the write is not half done");

    pair.b.transport.remove_peer(A);
    while fabric.step(1) > 0 {}
    let mut after = vec![0; 1 << 20];
    pair.b.transport.copy_out(REGION, 0, &mut after);
    assert_eq!(before, after, "a packet landed after the peer was removed");

    fabric.set_pace(64);
    assert_eq!(pair.b.transport.peers(), []);
    let refused = pair.b.transport.write(A, REGION, 0, &[Bytes::from_static(b"x")]);
    assert_eq!(refused, Err(PostError::Unknown(A)));

    pair.until("the channel is down at the other end", |pair| pair.a.transport(B) == "none");

    // The end with the higher ID dials, so it needs the address.
    let of_a = pair.a.transport.local_addr().to_string();
    pair.b.transport.add_peer(A, &of_a).unwrap();
    pair.until_transport_is("rdma");
    assert_ne!(pair.b.epoch(A), first, "the epoch has not changed");
    pair.exchange(2);
}

#[test]
fn adding_and_removing_a_peer_does_not_affect_other_channels() {
    let fabric = Fabric::new(2);
    let mut pair = Pair::with_transport(fabric, "rdma");
    pair.exchange(1);
    let epochs = (pair.a.epoch(B), pair.b.epoch(A));

    let third = RdmaTransport::bind(&Fabric::library(), options(fabric, C, &[A])).unwrap();
    let mut third = Running { transport: third, events: Vec::new() };
    third.transport.register(REGION, 1 << 20).unwrap();
    third.transport.grant(REGION, A).unwrap();
    pair.a.transport.grant(REGION, C).unwrap();

    let of_a = pair.a.transport.local_addr().to_string();
    third.transport.set_peer_address(A, &of_a).unwrap();
    let of_third = third.transport.local_addr().to_string();
    pair.a.transport.add_peer(C, &of_third).unwrap();

    let deadline = Instant::now() + DEADLINE;
    while !(pair.a.transport(C) == "rdma" && third.transport(A) == "rdma") {
        assert!(Instant::now() < deadline, "{:?}", pair.a.transport.status(C));
        pair.turn();
        third.turn();
    }

    let bytes = Bytes::from(9u64.to_le_bytes().to_vec());
    pair.a.transport.write(C, REGION, 16, std::slice::from_ref(&bytes)).unwrap();
    third.transport.write(A, REGION, 16, &[bytes]).unwrap();
    while !(third.transport.load(REGION, 16) == 9 && pair.a.transport.load(REGION, 16) == 9) {
        assert!(Instant::now() < deadline, "the writes did not arrive");
        pair.turn();
        third.turn();
    }

    pair.exchange(2);
    assert_eq!((pair.a.epoch(B), pair.b.epoch(A)), epochs, "the first channel was reset");

    pair.a.transport.remove_peer(C);
    pair.exchange(3);
    assert_eq!((pair.a.epoch(B), pair.b.epoch(A)), epochs);
}

#[test]
fn removing_a_peer_during_setup_releases_its_queue_pair() {
    let fabric = Fabric::new(3);
    fabric.partition(Partition::Silent);
    let mut pair = Pair::new(fabric);
    pair.until("both ends have created a queue pair", |pair| pair.fabric.live().pairs == 2);

    pair.a.transport.remove_peer(B);
    pair.b.transport.remove_peer(A);
    pair.until("both queue pairs are destroyed", |pair| pair.fabric.live().pairs == 0);

    fabric.partition(Partition::None);
    pair.a.transport.add_peer(B, "").unwrap();
    pair.b.transport.add_peer(A, &pair.a.transport.local_addr().to_string()).unwrap();
    pair.until_transport_is("rdma");
    pair.exchange(1);
}

#[test]
fn repeated_removal_leaks_no_device_objects() {
    let fabric = Fabric::new(4);
    let mut pair = Pair::with_transport(fabric, "rdma");
    pair.exchange(1);
    let live = fabric.live();
    let of_a = pair.a.transport.local_addr().to_string();
    for round in 2..10 {
        // The ends take turns in removing the other, always with a write in flight.
        let b_removes = round % 2 == 0;
        let _ = pair.a.transport.write(B, REGION, 4096, &[Bytes::from(vec![1; 100_000])]);
        if b_removes {
            pair.b.transport.remove_peer(A);
            pair.b.transport.add_peer(A, &of_a).unwrap();
        } else {
            pair.a.transport.remove_peer(B);
            pair.a.transport.add_peer(B, "").unwrap();
        }

        pair.until("the channel is idle and uses RDMA", |pair| {
            let idle = |end: &Running, peer| end.transport.status(peer).queued_bytes == 0;
            pair.a.transport(B) == "rdma"
                && pair.b.transport(A) == "rdma"
                && idle(&pair.a, B)
                && idle(&pair.b, A)
                && pair.fabric.live() == live
        });
        pair.exchange(round);
    }
}
