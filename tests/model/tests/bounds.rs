//! Every state within small bounds.

use quorate_model::{Bounds, Outcome, run, unlike};

fn search(bounds: &Bounds) -> Outcome {
    let outcome = run(bounds, 2, None);
    println!("{outcome}");
    outcome
}

fn holds(bounds: &Bounds) {
    let outcome = search(bounds);
    assert!(outcome.broken.is_empty() && outcome.exhaustive, "{outcome}");
    assert!(outcome.absent.is_empty(), "the bounds are too narrow to show anything: {outcome}");
}

/// A membership change that removes the leader, and a restart. Rules C1, C2, C7.
#[test]
#[ignore = "a search, or slow: `.ci/run long`"]
fn long_one_proposer_with_reconfiguration_and_crash() {
    holds(&Bounds { change: Some(vec![2, 3]), crashes: 1, last_slot: 3, ..Bounds::least() });
}

/// States with equal digests continue alike. Otherwise the result would depend on the order of
/// exploration.
#[test]
#[ignore = "a search, or slow: `.ci/run long`"]
fn long_equal_digests_continue_alike() {
    let bounds = Bounds { change: Some(vec![2, 3]), crashes: 1, last_slot: 3, ..Bounds::least() };
    if let Some(what) = unlike(&bounds) {
        panic!("{bounds}: {what}");
    }
}

/// Rules A1 to A5, P1 to P8.
#[test]
fn two_proposers() {
    holds(&Bounds { campaigns: [1, 1, 0], last_slot: 3, ..Bounds::least() });
}
