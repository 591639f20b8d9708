//! Tests short writes, which are posted immediately and mostly have no completion of their own.

use super::{B, Pair, REGION};
use bytes::Bytes;
use quorate_nics::fake::{Fabric, Partition};
use quorate_transport::{Event, OpNumber, Signaling, Transport};
use std::time::Duration;

fn write(pair: &mut Pair, number: u64, signaling: Signaling) -> OpNumber {
    pair.a.transport.write_inline(B, REGION, 0, &number.to_le_bytes(), signaling).unwrap()
}

fn is_completed(pair: &Pair, op: OpNumber) -> bool {
    let covers =
        |event: &Event| matches!(event, Event::Completed { through, .. } if *through >= op);
    pair.a.events.iter().any(covers)
}

#[test]
fn a_lazy_write_completes_without_a_later_one() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    let op = write(&mut pair, 7, Signaling::Lazy);
    pair.until("it completes", |pair| is_completed(pair, op));
    assert_eq!(pair.a.transport.statistics().pulse_reads, 0, "it did not wait for the pulse");
    assert_eq!(pair.b.transport.load(REGION, 0), 7);
}

#[test]
fn a_prompt_write_completes_when_it_has_landed_and_not_before() {
    let mut pair = Pair::with_transport(Fabric::new(2), "rdma");
    pair.fabric.set_pace(0);
    let op = write(&mut pair, 7, Signaling::Prompt);
    pair.a.turn();
    assert!(!is_completed(&pair, op));

    while pair.fabric.step(1) > 0 {}
    assert!(pair.a.transport.has_events());
    pair.a.turn();
    assert!(is_completed(&pair, op) && pair.b.transport.load(REGION, 0) == 7);
}

#[test]
fn writes_keep_their_order_beyond_the_send_queue_and_among_queued_ones() {
    let mut pair = Pair::with_transport(Fabric::new(3), "rdma");
    pair.fabric.set_pace(0);
    let mut last = OpNumber(0);
    for number in 1..=2_000u64 {
        last = match number % 700 {
            0 => {
                let bytes = Bytes::from(number.to_le_bytes().to_vec());
                pair.a.transport.write(B, REGION, 0, &[bytes]).unwrap()
            }
            _ => write(&mut pair, number, Signaling::Lazy),
        };
    }

    let mut seen = 0;
    for _ in 0..100_000 {
        pair.fabric.step(1);
        pair.a.turn();
        let found = pair.b.transport.load(REGION, 0);
        assert!(found >= seen, "{found} landed after {seen}");
        seen = found;
        if is_completed(&pair, last) {
            break;
        }
    }
    assert_eq!(seen, 2_000);
}

#[test]
fn an_unsignaled_write_wakes_a_peer_that_blocks_before_it_lands() {
    let mut pair = Pair::with_transport(Fabric::new(4), "rdma");
    pair.fabric.set_pace(0);
    let probes = pair.fabric.counts().immediates;
    write(&mut pair, 7, Signaling::Lazy);
    pair.b.transport.park(Duration::ZERO);
    while pair.fabric.step(1) > 0 {}
    assert_eq!(pair.fabric.counts().immediates, probes);

    pair.a.transport.has_events();
    while pair.fabric.step(1) > 0 {}
    assert_eq!(pair.fabric.counts().immediates, probes + 1);
}

#[test]
fn a_silent_device_is_detected_although_no_write_is_signaled() {
    let mut pair = Pair::with_transport(Fabric::new(5), "rdma");
    pair.fabric.partition(Partition::Silent);
    write(&mut pair, 7, Signaling::Lazy);
    while pair.a.last_down().is_none() {
        pair.a.turn();
    }
    assert_eq!(pair.a.transport.statistics().pulse_reads, 0, "it did not wait for the pulse");
}
