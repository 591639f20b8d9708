//! Runs fixed seeds and regression seeds, and checks that runs are reproducible.

use quorate_replica::AnyStateMachine;
use quorate_rig::machines::Counter;
use quorate_sim::simulator;
use quorate_simulator::{
    Application, Coverage, CoveredBy, Remedy, Requests, RunKind, Scenario, Simulator, Store,
    run_application,
};
use std::sync::Arc;

/// Seeds that inject rare faults, and seeds that found a bug.
const KEPT: &str = include_str!("../../sim/regressions.txt");

#[test]
#[ignore = "very slow"]
fn long_same_seed_gives_the_same_trace() {
    for seed in 300..320 {
        let first = simulator(RunKind::Plain).run_traced(seed);
        let second = simulator(RunKind::Plain).run_traced(seed);
        assert_eq!(first.hash, second.hash, "seed {seed}");
        let differs = first.trace.iter().zip(&second.trace).find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(first.trace.len(), second.trace.len(), "seed {seed}");
        let quiet = simulator(RunKind::Plain).run(seed);
        assert_eq!(quiet.hash, first.hash, "seed {seed}: tracing changes the run");
        assert_eq!(quiet.coverage, first.coverage, "seed {seed}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_same_seed_gives_the_same_trace_with_shards() {
    for seed in 0..10 {
        let first = simulator(RunKind::Shards).run_traced(seed);
        let second = simulator(RunKind::Shards).run_traced(seed);
        assert_eq!(first.violation, None, "seed {seed}");
        assert_eq!((first.hash, &first.trace), (second.hash, &second.trace), "seed {seed}");
    }
}

/// Counts commands. Its clients send random bytes.
struct Counting;

impl Application for Counting {
    fn machine(&self) -> Box<dyn AnyStateMachine> {
        Box::new(Counter::default())
    }
}

impl Requests for Counting {
    fn command(&self, random: u64) -> Vec<u8> {
        random.to_le_bytes().to_vec()
    }

    fn query(&self, _: u64) -> Vec<u8> {
        Vec::new()
    }
}

/// Panics in the clients, which is outside the turn of any replica.
struct Panicking;

impl Requests for Panicking {
    fn command(&self, _: u64) -> Vec<u8> {
        panic!("no commands")
    }

    fn query(&self, _: u64) -> Vec<u8> {
        Vec::new()
    }
}

#[test]
#[ignore = "slow"]
fn a_panic_outside_a_turn_fails_its_seed() {
    let store = Store { application: Arc::new(Counting), requests: || Box::new(Panicking) };
    let simulator = Simulator { kind: RunKind::Plain, store: Some(store) };
    // Only a tenth of the runs use the store.
    let failed = (0..100).map(|seed| simulator.run_traced(seed)).find(|it| it.violation.is_some());
    let failed = failed.unwrap();
    assert_eq!(failed.violation.unwrap(), "panic: no commands");
    assert!(!failed.trace.is_empty());
}

#[test]
#[ignore = "very slow"]
fn long_same_seed_gives_the_same_trace_with_an_application() {
    let mut commands = 0;
    for seed in 0..10 {
        let run = || run_application(Arc::new(Counting), Box::new(Counting), seed, true);
        let first = run();
        let second = run();
        assert_eq!(first.violation, None, "seed {seed}");
        assert_eq!((first.hash, &first.trace), (second.hash, &second.trace), "seed {seed}");
        commands += first.application_commands;
    }
    assert!(commands > 500, "only {commands} commands of the application");
}

#[test]
fn different_seeds_give_different_runs() {
    let [one, other] = [1, 2].map(|seed| simulator(RunKind::Plain).run(seed));
    assert_eq!((one.violation, other.violation), (None, None));
    assert_ne!(one.hash, other.hash);
}

#[test]
#[ignore = "very slow"]
fn long_fixed_seeds_pass_and_cover_most_faults() {
    let mut committed = 0;
    let mut coverage = Coverage::default();
    for seed in 1..=120 {
        let outcome = simulator(RunKind::Plain).run(seed);
        assert_eq!(outcome.violation, None, "seed {seed}");
        committed += outcome.commits;
        coverage.add(&outcome.coverage);
    }
    assert!(committed > 5_000, "only {committed} slots were committed");
    // The ten thousand seeds of `.ci/run sim` cover all scenarios.
    let simulated = Scenario::ALL
        .iter()
        .filter(|scenario| scenario.covered_by() == CoveredBy::Simulated)
        .count();
    let missed = coverage.missed();
    assert!(missed.len() * 5 < simulated, "missed {missed:?} of {simulated}");
}

/// TCP connections stay silent after a partition, unless the transport closes them.
#[test]
#[ignore = "very slow"]
fn long_partition_heals_and_service_returns_within_two_seconds() {
    let partitions = RunKind::Focused("partitions".parse().unwrap());
    for seed in 1..=30 {
        assert_eq!(simulator(partitions).run(seed).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_regression_seeds_pass() {
    let seeds = KEPT.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok());
    let seeds: Vec<u64> = seeds.collect();
    assert!(!seeds.is_empty());
    for seed in seeds {
        assert_eq!(simulator(RunKind::Plain).run(seed).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_service_returns_after_the_loss_of_a_majority() {
    use Remedy::*;
    let mut missed = vec![Wait, Recover, RecoverWithoutLoss, Restore, StartEmpty];
    missed.extend([RefuseOldReplicas, RecoverAgain, Drill]);
    for seed in 1..=200 {
        let outcome = simulator(RunKind::Disaster).run(seed);
        assert_eq!(outcome.violation, None, "seed {seed}");
        missed.retain(|remedy| !outcome.remedies.contains(remedy));
        if missed.is_empty() {
            return;
        }
    }
    panic!("no run needed {missed:?}");
}

// Rule F3.
#[test]
#[ignore = "very slow"]
fn long_feeds_notice_values_that_a_recovery_has_replaced() {
    for seed in [475_063_729_440, 475_063_729_986, 480_341_532_207, 480_341_532_394] {
        assert_eq!(simulator(RunKind::Disaster).run(seed).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn shrink_keeps_all_faults_of_a_passing_run() {
    // No run violates this invariant, so every part of the plan seems necessary.
    let (items, all) = simulator(RunKind::Plain).shrink(7, "I99: nothing of the kind");
    assert_eq!(items.len(), all);
}

// Rules S3, E8, E12.
#[test]
#[ignore = "very slow"]
fn long_a_burst_costs_no_leadership_and_repeats_no_command() {
    // The last three seeds once found bugs: a leader stepped down because of a slow disk, a
    // follower fetched records that were already waiting in its ring, and followers stayed
    // quiescent while a long record arrived.
    for seed in (1..20).chain([183, 129, 305_132_663_450]) {
        assert_eq!(simulator(RunKind::Overload).run(seed).violation, None, "seed {seed}");
    }
}
