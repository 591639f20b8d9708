//! Deposed leaders on the fake device.

#![allow(clippy::unwrap_used)]

mod harness;

use harness::{Finding, Promise, run};
use quorate_nics::fake::Fabric;
use quorate_transport_rdma::AdapterOptions;

const ROUNDS: u32 = 40;

fn found(seed: u64, promise: Promise, late_packets: u32) -> Finding {
    let fabric = Fabric::new(seed);
    // Few packets per call, so that many writes are in flight at any time.
    fabric.set_pace(3);
    fabric.break_fence(late_packets);
    let options =
        AdapterOptions { device: Some(fabric.name().to_owned()), ..AdapterOptions::default() };
    let finding = run(&Fabric::library(), &options, ROUNDS, promise).unwrap();
    println!("{promise:?}, {late_packets} packets late: {finding:?}");
    finding
}

#[test]
#[ignore = "slow"]
fn records_that_a_deposed_leader_counts_are_reported() {
    let finding = found(1, Promise::FenceThenRead, 0);
    assert_eq!((finding.rounds, finding.lost, finding.late), (ROUNDS, 0, 0), "{finding:?}");
    assert!(finding.completed > 0 && finding.ahead > 0, "{finding:?}");
}

#[test]
#[ignore = "very slow"]
fn long_fault_a_missing_late_or_broken_fence_loses_records() {
    for (promise, late_packets) in
        [(Promise::ReadOnly, 0), (Promise::ReadThenFence, 0), (Promise::FenceThenRead, 1_000)]
    {
        // A late fence loses records only in a few of a hundred rounds.
        let lost = (2..20).any(|seed| found(seed, promise, late_packets).lost > 0);
        assert!(lost, "{promise:?}, {late_packets}: nothing was lost");
    }
}
