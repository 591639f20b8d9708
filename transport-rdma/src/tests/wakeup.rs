//! Tests that every write makes the receiver's `park` return, even though one-sided writes cause no
//! event.

use super::{A, B, Pair, REGION, Running};
use crate::Statistics;
use bytes::Bytes;
use quorate_consensus::NodeId;
use quorate_nics::fake::Fabric;
use quorate_transport::{Event, Signaling, Transport};
use std::time::{Duration, Instant};

/// A write can land just after a timeout, which then looks like a missed wake-up.
const COINCIDENCES_MAX: u32 = 3;
const ROUNDS: u64 = 300;

/// Parks, and returns whether `park` only returned because one of the transport's timers expired.
fn times_out(end: &mut Running) -> bool {
    let before = end.transport.tcp.statistics().timeouts;
    end.transport.park(Duration::from_secs(60));
    end.transport.tcp.statistics().timeouts > before
}

/// Blocks until the number of the round arrives, then writes it back. Returns how many wake-ups
/// were missed.
fn play(mut end: Running, peer: NodeId, first: bool) -> (u32, Statistics) {
    let mut missed = 0;
    for round in 1..=ROUNDS {
        let bytes = Bytes::from(round.to_le_bytes().to_vec());
        if first {
            end.transport.write(peer, REGION, 0, std::slice::from_ref(&bytes)).unwrap();
        }

        loop {
            end.turn();
            if end.transport.load(REGION, 0) == round {
                break;
            }
            // A timeout is harmless while the peer has not written yet.
            missed += u32::from(times_out(&mut end) && end.transport.load(REGION, 0) == round);
            assert!(missed < 20, "round {round}: wake-ups are missed");
        }

        if !first {
            end.transport.write(peer, REGION, 0, &[bytes]).unwrap();
        }
        end.turn();

        // In some rounds the other end has time to block.
        if round % 7 == 0 {
            end.transport.park(Duration::from_millis(2));
        }
    }

    let deadline = Instant::now() + Duration::from_secs(2);
    while end.transport.status(peer).queued_bytes > 0 && Instant::now() < deadline {
        end.turn();
    }
    (missed, end.transport.statistics())
}

#[test]
fn no_wakeup_is_missed_when_both_ends_block() {
    let mut pair = Pair::with_transport(Fabric::new(5), "rdma");
    pair.exchange(ROUNDS + 1);
    let Pair { a, b, .. } = pair;

    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| play(b, A, false));
        (play(a, B, true), other.join().unwrap())
    });

    let missed = first.0 + second.0;
    assert!(missed <= COINCIDENCES_MAX, "{missed} missed wake-ups");
    let wakeups = first.1.wakeups + second.1.wakeups;
    assert!(wakeups > ROUNDS / 2, "{wakeups} wake-ups: the ends did not block");
}

#[test]
fn an_end_that_does_not_block_gets_no_wakeups() {
    let mut pair = Pair::with_transport(Fabric::new(6), "rdma");
    let probes = pair.fabric.counts().immediates;
    for number in 1..200 {
        pair.exchange(number);
    }

    let wakeups = [&pair.a, &pair.b].map(|end| end.transport.statistics().wakeups);
    assert_eq!((wakeups, pair.fabric.counts().immediates), ([0, 0], probes));
}

/// A pair whose packets move only by [`Fabric::step`], to test the cases of `wakeup` one by one.
fn manual_pair() -> Pair {
    let mut pair = Pair::with_transport(Fabric::new(7), "rdma");
    pair.exchange(1);
    pair.fabric.set_pace(0);
    pair
}

#[test]
fn a_write_that_lands_after_the_last_check_causes_a_wakeup() {
    let mut pair = manual_pair();
    let probes = pair.fabric.counts().immediates;
    let bytes = Bytes::from(2u64.to_le_bytes().to_vec());
    // The write is posted before the receiver's state can arrive, and lands after the receiver's
    // check.
    pair.a.transport.write(B, REGION, 0, &[bytes]).unwrap();
    pair.a.transport.flush();

    pair.b.turn();
    assert_eq!(pair.b.transport.load(REGION, 0), 0);
    pair.b.transport.park(Duration::ZERO);
    while pair.fabric.step(1) > 0 {}
    assert_eq!(pair.fabric.counts().immediates, probes);

    pair.a.turn();
    while pair.fabric.step(1) > 0 {}
    assert_eq!(
        pair.fabric.counts().immediates,
        probes + 1,
        "the state was found at the completion"
    );

    assert!(!times_out(&mut pair.b), "the wake-up ended `park`");
}

#[test]
fn park_ends_once_when_the_peer_has_the_state() {
    let mut pair = manual_pair();
    let probes = pair.fabric.counts().immediates;
    pair.b.transport.park(Duration::ZERO);
    // The state arrives. There are no writes and no wake-ups.
    while pair.fabric.step(1) > 0 {}

    assert!(!times_out(&mut pair.b), "the completion ended `park`");

    // One of the transport's timers may be due and cut one call short.
    assert!((0..2).any(|_| times_out(&mut pair.b)), "the next `park` blocks");
    assert_eq!(pair.fabric.counts().immediates, probes);
}

#[test]
fn the_last_write_of_a_chain_is_the_wakeup() {
    let mut pair = manual_pair();
    pair.b.transport.park(Duration::ZERO);
    while pair.fabric.step(1) > 0 {}

    // The receiver's state has arrived: a chain of two writes needs no third one for the wake-up.
    let before = pair.fabric.counts();
    for offset in [0, 64] {
        let bytes = Bytes::from(2u64.to_le_bytes().to_vec());
        pair.a.transport.write(B, REGION, offset, &[bytes]).unwrap();
    }
    pair.a.transport.flush();
    while pair.fabric.step(1) > 0 {}
    let after = pair.fabric.counts();
    assert_eq!((after.writes - before.writes, after.immediates - before.immediates), (2, 1));

    assert!(!times_out(&mut pair.b), "it ended `park`");
    assert_eq!(pair.b.transport.load(REGION, 64), 2);
}

#[test]
fn a_wakeup_interrupts_its_receiver_and_not_its_sender() {
    let mut pair = manual_pair();
    let mut exchange = |number: u64| {
        // Too long to be inline, so that it is a chain, which has a completion.
        let bytes = Bytes::from(number.to_le_bytes().repeat(256));
        pair.a.transport.write(B, REGION, 0, &[bytes]).unwrap();
        for end in [&mut pair.a, &mut pair.b] {
            end.turn();
            end.transport.park(Duration::ZERO);
        }
        let before = pair.fabric.counts().interrupts;
        while pair.fabric.step(1) > 0 {}
        assert_eq!(pair.b.transport.load(REGION, 0), number);
        pair.fabric.counts().interrupts - before
    };

    // First the ends exchange their states. Later the receiver's credits cause some interrupts.
    (1..5).for_each(|number| _ = exchange(number));
    let interrupts: u64 = (5..105).map(exchange).sum();
    assert!((100..130).contains(&interrupts), "{interrupts} for 100 writes");
}

#[test]
fn a_completion_that_the_caller_waits_for_ends_park() {
    // The peer is a passive follower. It never blocks, so every interrupt is one of the writer.
    let mut pair = manual_pair();
    let settle = |pair: &mut Pair| {
        for _ in 0..3 {
            pair.turn();
            pair.a.transport.park(Duration::ZERO);
            while pair.fabric.step(1) > 0 {}
        }
    };

    for is_short in [true, false] {
        settle(&mut pair);
        let transport = &mut pair.a.transport;
        match is_short {
            true => transport.write_inline(B, REGION, 0, &[7; 8], Signaling::Prompt).unwrap(),
            false => transport.write(B, REGION, 0, &[Bytes::from(vec![7; 2048])]).unwrap(),
        };
        pair.a.turn();

        // This arms the queue as a `park` that blocks does. Only then does the write complete.
        pair.a.transport.park(Duration::ZERO);
        let before = pair.fabric.counts().interrupts;
        while pair.fabric.step(1) > 0 {}
        assert_eq!(pair.fabric.counts().interrupts, before + 1, "short: {is_short}");

        assert!(!times_out(&mut pair.a), "short: {is_short}");
    }
}

#[test]
fn messages_interrupt_no_end_that_polls_and_wake_one_that_blocks() {
    let mut pair = Pair::with_transport(Fabric::new(9), "rdma");
    pair.until_messages_use("rdma");
    let exchange = |pair: &mut Pair| {
        pair.b.events.clear();
        pair.a.transport.send(B, Bytes::from_static(b"message")).unwrap();
        pair.until("the message arrived", |pair| {
            pair.b.events.iter().any(|event| matches!(event, Event::Control { .. }))
        });
    };

    (0..300).for_each(|_| exchange(&mut pair));
    let before = pair.fabric.counts().interrupts;
    (0..100).for_each(|_| exchange(&mut pair));
    assert_eq!(pair.fabric.counts().interrupts, before);

    // The first calls return for the exchange of the states.
    for _ in 0..5 {
        pair.turn();
        pair.b.transport.park(Duration::ZERO);
    }
    let before = pair.fabric.counts().interrupts;
    pair.a.transport.send(B, Bytes::from_static(b"message")).unwrap();
    pair.a.transport.flush();
    while pair.fabric.step(1) > 0 {}
    assert!(pair.fabric.counts().interrupts > before, "the stream was not armed again");
}

#[test]
fn a_slow_poller_receives_a_message_within_a_few_polls() {
    let mut pair = Pair::with_transport(Fabric::new(8), "rdma");
    // Long enough for the sockets to count as quiet.
    for number in 1..2_000 {
        pair.exchange(number);
    }

    pair.a.transport.send(B, Bytes::from_static(b"message")).unwrap();
    pair.a.transport.flush();
    let mut events = Vec::new();
    for _ in 0..5 {
        // Simulate the event loop of a replica with a slow state machine.
        std::thread::sleep(Duration::from_millis(10));
        pair.b.transport.poll(&mut events);
    }
    assert!(events.iter().any(|event| matches!(event, Event::Control { .. })), "{events:?}");
}
