//! Tests grants that last for one epoch of a channel: how they start, how they end, and what
//! happens to late writes.

use super::{A, B, DEADLINE, Pair, REGION, Running};
use crate::regions::{Grant, GrantState};
use bytes::Bytes;
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::{Channel, Event, RegionError, RegionId, Transport};
use std::time::{Duration, Instant};

/// The second end's region, which the first end writes to.
const RING: RegionId = RegionId(77);
const RING_BYTES: usize = 64 << 10;
/// Long enough for every write in flight to land.
const SETTLE_TIME: Duration = Duration::from_millis(50);

/// A connected pair whose second end has a ring without a grant.
fn pair_with_ring(seed: u64) -> Pair {
    let mut pair = Pair::new(Fabric::new(seed));
    pair.b.transport.register(RING, RING_BYTES).unwrap();
    pair.until_transport_is("rdma");
    pair
}

/// The same, with the ring granted for the current epoch.
fn pair_with_grant(seed: u64) -> (Pair, Grant) {
    let mut pair = pair_with_ring(seed);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    // An earlier write would request the grant again, and the answer could arrive at any time.
    pair.until("the grant arrived", |pair| {
        pair.a.transport.peers[0].link().is_some_and(|link| link.has_grant(RING))
    });
    write(&mut pair, 1);
    pair.until("a write arrived", |pair| pair.b.transport.load(RING, 0) == 1);
    let grant = known_grant(&mut pair);
    (pair, grant)
}

fn known_grant(pair: &mut Pair) -> Grant {
    pair.until("the ring is registered", |pair| {
        pair.b.transport.regions.unregistered(A).is_empty()
    });
    match pair.b.transport.regions.grant_state(RING, A) {
        GrantState::Granted(grant) => grant,
        other => panic!("{other:?}"),
    }
}

fn write(pair: &mut Pair, number: u64) {
    let bytes = Bytes::from(number.to_le_bytes().to_vec());
    pair.a.transport.write(B, RING, 0, &[bytes]).unwrap();
}

fn downs(end: &Running) -> usize {
    let down = |event: &&Event| matches!(event, Event::LinkDown { channel: Channel::Data, .. });
    end.events.iter().filter(down).count()
}

/// Runs both ends for a while, and asserts that `holds` stays true.
fn settle(pair: &mut Pair, holds: impl Fn(&Pair) -> bool) {
    let end = Instant::now() + SETTLE_TIME;
    let mut turns = 0;
    while turns < 100 || Instant::now() < end {
        pair.turn();
        assert!(holds(pair));
        turns += 1;
    }
}

#[test]
fn a_write_waits_for_the_grant_of_its_epoch() {
    let mut pair = pair_with_ring(1);
    write(&mut pair, 5);
    settle(&mut pair, |pair| pair.b.transport.load(RING, 0) == 0);

    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    pair.until("it arrived", |pair| pair.b.transport.load(RING, 0) == 5);
    assert_eq!((downs(&pair.a), downs(&pair.b)), (0, 0));

    // A repeated grant has no effect.
    let grant = known_grant(&mut pair);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    assert_eq!(known_grant(&mut pair), grant);
}

#[test]
fn a_new_epoch_starts_without_a_grant_and_gets_a_new_key() {
    let (mut pair, first) = pair_with_grant(2);
    for (round, number) in (2..6).enumerate() {
        let before = pair.a.transport.statistics().rdma_channels;
        let end = if round % 2 == 0 { &mut pair.b } else { &mut pair.a };
        let peer = end.transport.peers()[0];
        end.transport.reset(peer, "another epoch");
        pair.until("the next epoch is up", |pair| {
            pair.a.transport.statistics().rdma_channels > before
                && pair.a.transport(B) == "rdma"
                && pair.b.transport(A) == "rdma"
        });

        let downs_a = downs(&pair.a);
        let downs_b = downs(&pair.b);
        write(&mut pair, number);
        settle(&mut pair, |pair| pair.b.transport.load(RING, 0) == number - 1);
        pair.b.transport.grant_for_epoch(RING, A).unwrap();
        pair.until("it arrived", |pair| pair.b.transport.load(RING, 0) == number);
        assert_ne!(known_grant(&mut pair).key, first.key);
        assert_eq!((downs(&pair.a), downs(&pair.b)), (downs_a, downs_b), "a write was rejected");
    }
}

#[test]
fn a_grant_for_an_epoch_that_has_ended_has_no_effect() {
    let mut pair = pair_with_ring(12);
    pair.b.transport.grant(RING, A).unwrap();
    let lasting = known_grant(&mut pair);
    let before = pair.a.transport.statistics().rdma_channels;
    pair.b.transport.reset(A, "ended before the grant");

    // The late grant also ends the lasting one.
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    assert!(!pair.fabric.has_region(lasting.key));

    pair.until("the next epoch is up", |pair| {
        pair.a.transport.statistics().rdma_channels > before
            && pair.a.transport(B) == "rdma"
            && pair.b.transport(A) == "rdma"
    });

    write(&mut pair, 2);
    settle(&mut pair, |pair| pair.b.transport.load(RING, 0) == 0);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    pair.until("it arrived", |pair| pair.b.transport.load(RING, 0) == 2);
}

/// An event that ends an epoch, with its name.
type Cause = (&'static str, fn(&mut Pair));

const CAUSES: [Cause; 7] = [
    ("reset by the owner", |pair| pair.b.transport.reset(A, "a reset")),
    ("reset by the writer", |pair| pair.a.transport.reset(B, "a reset")),
    ("queue pair failure", |pair| pair.fabric.fail_queue_pairs()),
    ("port down", |pair| pair.fabric.set_port(false)),
    ("partition", |pair| pair.fabric.partition(Partition::Silent)),
    ("removal of the owner by the writer", |pair| pair.a.transport.remove_peer(B)),
    ("rejected write", |pair| {
        let beyond = Bytes::from_static(&[1; 8]);
        pair.a.transport.write(B, REGION, 1 << 40, &[beyond]).unwrap();
        while pair.fabric.counts().refused == 0 {
            pair.a.turn();
            pair.fabric.step(100);
        }
    }),
];

#[test]
fn every_end_of_an_epoch_revokes_its_grant_before_it_is_reported() {
    for (seed, (name, cause)) in CAUSES.into_iter().enumerate() {
        let (mut pair, grant) = pair_with_grant(10 + seed as u64);

        // From here on packets move only by `step`, so that writes stay in flight.
        pair.fabric.set_pace(0);
        for index in 0..40 {
            let block = Bytes::from(vec![9; RING_BYTES - 8]);
            pair.a.transport.write(B, RING, 8 * (index % 2), &[block]).unwrap();
        }
        pair.a.transport.flush();
        pair.fabric.step(7);
        assert!(pair.fabric.has_region(grant.key), "{name}");

        let downs_before = downs(&pair.b);
        cause(&mut pair);
        let deadline = Instant::now() + DEADLINE;
        while downs(&pair.b) == downs_before {
            assert!(Instant::now() < deadline, "{name}: the end was not reported");
            pair.b.turn();
            pair.a.turn();
        }
        assert!(!pair.fabric.has_region(grant.key), "{name}: the grant is still active");

        let (mut before, mut after) = (vec![0; RING_BYTES], vec![0; RING_BYTES]);
        pair.b.transport.copy_out(RING, 0, &mut before);
        assert!(before.contains(&9), "{name}: no write was in flight");

        pair.fabric.partition(Partition::None);
        pair.fabric.set_port(true);
        while pair.fabric.step(1000) > 0 {}
        pair.b.transport.copy_out(RING, 0, &mut after);
        assert!(before == after, "{name}: bytes of the old epoch landed");
    }
}

#[test]
fn remove_peer_revokes_the_grant_before_it_returns() {
    let (mut pair, grant) = pair_with_grant(3);
    pair.b.transport.remove_peer(A);
    assert!(!pair.fabric.has_region(grant.key));
}

/// Lets the writer use its old key in the next epoch. Returns the ring after the write has landed
/// or failed.
fn write_with_old_key(pair: &mut Pair, old: Grant) -> Vec<u8> {
    let before = pair.a.transport.statistics().rdma_channels;
    pair.b.transport.reset(A, "another epoch");
    pair.until("the next epoch is up", |pair| {
        pair.a.transport.statistics().rdma_channels > before
            && pair.a.transport(B) == "rdma"
            && pair.b.transport(A) == "rdma"
    });

    pair.a.transport.peers[0].link_mut().unwrap().add_grant(old);
    let downs_before = downs(&pair.a);
    let block = Bytes::from(vec![7; RING_BYTES]);
    pair.a.transport.write(B, RING, 0, &[block]).unwrap();

    let deadline = Instant::now() + DEADLINE;
    let mut landed = vec![0; RING_BYTES];
    while downs(&pair.a) == downs_before && landed[RING_BYTES - 1] != 7 {
        assert!(Instant::now() < deadline, "the write neither landed nor failed");
        pair.turn();
        pair.b.transport.copy_out(RING, 0, &mut landed);
    }
    landed
}

#[test]
fn the_key_of_an_old_epoch_is_invalid_in_the_next() {
    let (mut pair, grant) = pair_with_grant(4);
    let downs_before = downs(&pair.a);
    let landed = write_with_old_key(&mut pair, grant);
    assert!(!landed.contains(&7), "a write with the key of another epoch landed");
    assert!(downs(&pair.a) > downs_before + 1, "the write was not rejected");
}

#[test]
fn fault_a_broken_fence_accepts_the_key_of_an_old_epoch() {
    let (mut pair, grant) = pair_with_grant(4);
    pair.fabric.break_fence(1_000);
    let landed = write_with_old_key(&mut pair, grant);
    assert!(landed.contains(&7), "the test above cannot fail");
}

#[test]
fn a_revoked_grant_cannot_be_renewed_in_the_same_epoch() {
    let (mut pair, _) = pair_with_grant(5);
    pair.b.transport.revoke(RING, A).unwrap();
    let result = pair.b.transport.grant_for_epoch(RING, A);
    assert_eq!(result, Err(RegionError::Fenced(RING, A)));

    let downs_before = downs(&pair.a);
    let built = pair.a.transport.statistics().rdma_channels;
    write(&mut pair, 2);
    pair.until("the write has ended the epoch, and the next one is up", |pair| {
        downs(&pair.a) > downs_before
            && pair.a.transport.statistics().rdma_channels > built
            && pair.a.transport(B) == "rdma"
            && pair.b.transport(A) == "rdma"
    });

    assert_eq!(pair.b.transport.load(RING, 0), 1);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    write(&mut pair, 3);
    pair.until("it arrived", |pair| pair.b.transport.load(RING, 0) == 3);
}

#[test]
fn a_grant_request_for_a_revoked_region_is_denied() {
    let (mut pair, _) = pair_with_grant(6);
    pair.b.transport.revoke(RING, A).unwrap();
    let downs_before = downs(&pair.a);
    pair.a.transport.peers[0].link_mut().unwrap().remove_grant(RING);
    write(&mut pair, 2);
    pair.until("the epoch has ended", |pair| downs(&pair.a) > downs_before);
    assert_eq!((pair.b.transport.load(RING, 0), pair.fabric.counts().refused), (1, 0));
}

#[test]
fn a_grant_for_an_epoch_replaces_a_lasting_one() {
    let mut pair = pair_with_ring(7);
    pair.b.transport.grant(RING, A).unwrap();
    let lasting = known_grant(&mut pair);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    assert!(!pair.fabric.has_region(lasting.key), "the lasting grant is still active");
    let epoch = known_grant(&mut pair);
    pair.b.transport.reset(A, "another epoch");
    assert!(!pair.fabric.has_region(epoch.key));

    // A lasting grant that follows one for an epoch survives the epoch.
    pair.until_transport_is("rdma");
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    let epoch = known_grant(&mut pair);
    pair.b.transport.grant(RING, A).unwrap();
    pair.b.transport.reset(A, "another epoch");
    assert!(pair.fabric.has_region(epoch.key));
}

#[test]
fn grants_for_an_epoch_exist_over_rdma_only() {
    let fabric = Fabric::new(8);
    fabric.refuse_queue_pairs(true);
    let mut pair = Pair::new(fabric);
    pair.b.transport.register(RING, RING_BYTES).unwrap();
    pair.until_transport_is("tcp");
    let result = pair.b.transport.grant_for_epoch(RING, A);
    assert_eq!(result, Err(RegionError::Lasting(RING, A)));
    pair.b.transport.grant(RING, A).unwrap();
    write(&mut pair, 1);
    pair.until("it arrived over TCP", |pair| pair.b.transport.load(RING, 0) == 1);

    fabric.refuse_queue_pairs(false);
    pair.until_transport_is("rdma");

    // This write is queued before the owner has granted the epoch. It must not use the lasting
    // grant.
    let downs_before = downs(&pair.a);
    let lasting = known_grant(&mut pair);
    write(&mut pair, 2);
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    pair.until("it arrived over RDMA", |pair| pair.b.transport.load(RING, 0) == 2);
    assert!(!fabric.has_region(lasting.key));
    assert_eq!(downs(&pair.a), downs_before, "a write was rejected");

    let missing = pair.b.transport.grant_for_epoch(RegionId(78), A);
    assert_eq!(missing, Err(RegionError::Missing(RegionId(78))));
}

/// Runs a writer that writes over TCP without waiting for grants, until a write arrives. The owner
/// grants what it can when an epoch starts.
fn until_an_eager_writer_succeeds(pair: &mut Pair, number: u64) {
    let deadline = Instant::now() + DEADLINE;
    while pair.b.transport.load(RING, 0) != number {
        assert!(Instant::now() < deadline, "it never arrived: {:?}", pair.b.transport.status(A));
        // The writer sends many writes before the owner polls.
        for _ in 0..20 {
            let bytes = Bytes::from(number.to_le_bytes().to_vec());
            let _ = pair.a.transport.write(B, RING, 0, &[bytes]);
            pair.a.turn();
        }

        let seen = pair.b.events.len();
        pair.b.turn();
        let up = |event: &Event| matches!(event, Event::LinkUp { channel: Channel::Data, .. });
        if pair.b.events[seen..].iter().any(up)
            && pair.b.transport.grant_for_epoch(RING, A) == Err(RegionError::Lasting(RING, A))
        {
            pair.b.transport.grant(RING, A).unwrap();
        }
    }
}

#[test]
fn an_eager_writer_over_tcp_succeeds() {
    let fabric = Fabric::new(13);
    fabric.refuse_queue_pairs(true);
    let mut pair = Pair::new(fabric);
    pair.b.transport.register(RING, RING_BYTES).unwrap();
    until_an_eager_writer_succeeds(&mut pair, 7);
}

#[test]
#[ignore = "very slow"]
fn long_an_eager_writer_over_tcp_succeeds_after_an_epoch_over_rdma() {
    // The writes arrive before the owner learns of the epoch.
    let (mut pair, _) = pair_with_grant(14);
    for number in 2..5 {
        pair.a.transport.peers[0].rdma_failed("network failure", Duration::ZERO);
        pair.a.transport.reset(B, "another epoch");
        until_an_eager_writer_succeeds(&mut pair, number);
        pair.until_transport_is("rdma");
        pair.b.transport.grant_for_epoch(RING, A).unwrap();
    }
}

#[test]
fn tcp_writes_are_rejected_in_an_epoch_over_rdma() {
    for fenced in [false, true] {
        let (mut pair, _) = pair_with_grant(15);
        if fenced {
            pair.b.transport.revoke(RING, A).unwrap();
        }
        pair.turn();
        let downs_before = downs(&pair.b);
        let bytes = Bytes::from_static(&[9; 8]);
        pair.a.transport.tcp.write(B, RING, 0, &[bytes]).unwrap();
        pair.until("the frame ended the epoch", |pair| downs(&pair.b) > downs_before);
        assert_eq!(pair.b.transport.load(RING, 0), 1);
    }
}

#[test]
#[ignore = "very slow"]
fn long_fault_failed_deregistration_disables_rdma_to_the_peer() {
    for by_revoke in [false, true] {
        let (mut pair, grant) = pair_with_grant(9);
        pair.fabric.fail_deregistration(true);
        match by_revoke {
            true => pair.b.transport.revoke(RING, A).unwrap(),
            false => pair.b.transport.reset(A, "another epoch"),
        }

        pair.fabric.fail_deregistration(false);
        assert!(pair.fabric.has_region(grant.key), "the region is not registered");
        let last_error = |pair: &Pair| pair.b.transport.status(A).last_error;
        pair.until("both ends use TCP", |pair| {
            pair.a.transport(B) == "tcp" && pair.b.transport(A) == "tcp"
        });
        let error = last_error(&pair);
        assert!(error.contains("cannot deregister 65536 bytes of memory"), "{error}");

        let result = pair.b.transport.grant_for_epoch(RING, A);
        assert_eq!(result, Err(RegionError::Lasting(RING, A)));
        pair.b.transport.grant(RING, A).unwrap();
        write(&mut pair, 2);
        pair.until("the write arrived", |pair| pair.b.transport.load(RING, 0) == 2);

        // The retry after one second must not use RDMA either.
        let end = Instant::now() + Duration::from_millis(2500);
        while Instant::now() < end {
            pair.turn();
            assert_ne!(pair.b.transport(A), "rdma");
        }
        let error = last_error(&pair);
        assert!(error.contains("until this replica restarts"), "{error}");
    }
}

#[test]
fn fault_failed_queue_pair_destruction_is_covered_by_deregistration() {
    let (mut pair, grant) = pair_with_grant(10);
    pair.fabric.fail_destruction(true);
    pair.b.transport.reset(A, "another epoch");
    pair.fabric.fail_destruction(false);
    assert!(!pair.fabric.has_region(grant.key));
    pair.until_transport_is("rdma");
}

#[test]
#[should_panic(expected = "which can still write to this replica's memory")]
fn fault_failure_of_both_fences_stops_the_replica() {
    let (mut pair, _) = pair_with_grant(11);
    pair.fabric.ignore_destruction();
    pair.fabric.fail_deregistration(true);
    pair.b.transport.reset(A, "another epoch");
}

#[test]
fn failure_of_both_fences_does_not_stop_a_replica_whose_votes_are_rows() {
    let mut pair = Pair::with_transport(Fabric::new(16), "rdma");
    pair.fabric.fail_destruction(true);
    pair.fabric.fail_deregistration(true);
    pair.b.transport.revoke(REGION, A).unwrap();
    pair.b.transport.remove_peer(A);
}

#[test]
fn a_grant_that_is_revoked_during_its_registration_admits_no_write() {
    let mut pair = pair_with_ring(17);
    let hang = pair.fabric.hang_driver();
    pair.b.transport.grant_for_epoch(RING, A).unwrap();
    pair.turn();
    pair.b.transport.revoke(RING, A).unwrap();
    drop(hang);
    pair.until("the registration is over", |pair| pair.b.transport.peers[0].registering.is_none());

    write(&mut pair, 1);
    pair.until("the write has ended the epoch", |pair| downs(&pair.a) > 0);
    assert_eq!(pair.b.transport.load(RING, 0), 0);
}

#[test]
fn a_revocation_ends_the_connection_if_a_registration_could_revive_an_old_key() {
    let mut pair = Pair::with_transport(Fabric::new(18), "rdma");
    pair.b.transport.revoke(REGION, A).unwrap();
    pair.b.transport.grant(REGION, A).unwrap();
    assert_eq!(pair.b.transport(A), "rdma");
    pair.b.transport.revoke(REGION, A).unwrap();
    assert_eq!(pair.b.transport(A), "none");
}

#[test]
fn writes_wait_while_a_renewed_grant_is_registered() {
    let mut pair = Pair::with_transport(Fabric::new(19), "rdma");
    pair.b.transport.revoke(REGION, A).unwrap();
    let hang = pair.fabric.hang_driver();
    pair.b.transport.grant(REGION, A).unwrap();
    pair.until("the old key is withdrawn", |pair| {
        pair.a.transport.peers[0].link().is_some_and(|link| !link.has_grant(REGION))
    });
    drop(hang);
    pair.exchange(1);
    assert_eq!(downs(&pair.a), 0);
}
