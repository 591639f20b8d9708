//! Runs random walks on the cluster that the protocol scripts use.
//!
//! To run more seeds, use
//! `WALK_SEEDS=20000 cargo test --profile checked -p quorate-protocol-tests --test random_walk`.
//! `WALK_FIRST=n` sets the first seed. `WALK_SEED=n` runs a single seed and prints its trace.

use quorate_consensus::trace::Trace;
use quorate_protocol_tests::script::storm::storm;
use quorate_protocol_tests::script::walk::{Walked, walk};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Number of seeds by default.
const SEEDS: u64 = 300;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn walk_or_panic(walk: impl Fn(u64, bool, Trace) -> Walked, seed: u64, aloud: bool) -> Walked {
    catch_unwind(AssertUnwindSafe(|| walk(seed, aloud, Trace::default()))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Walked { wrong: vec![format!("panic: {text:?}")], ..Walked::default() }
    })
}

#[test]
fn a_few_walks_and_storms_stay_safe() {
    walk_many(5);
    storms(5);
}

#[test]
#[ignore = "slow"]
fn random_walks_stay_safe_and_recover() {
    walk_many(SEEDS);
}

#[test]
#[ignore = "slow"]
fn storms_stay_safe() {
    storms(SEEDS);
}

#[test]
#[ignore = "very slow"]
fn long_storms_stay_safe() {
    storms(8_000);
}

fn storms(count: u64) {
    let alone = variable("WALK_SEED");
    let mut chosen = 0;
    for seed in alone.map_or(0..count, |seed| seed..seed + 1) {
        let walked = walk_or_panic(storm, seed, alone.is_some());
        assert!(walked.wrong.is_empty(), "WALK_SEED={seed}: {:#?}", walked.wrong);
        chosen += walked.chosen;
    }
    assert!(alone.is_some() || chosen > 10 * count, "only {chosen} slots chosen");
}

fn walk_many(count: u64) {
    if let Some(seed) = variable("WALK_SEED") {
        let walked = walk_or_panic(walk, seed, true);
        assert!(walked.wrong.is_empty(), "seed {seed}: {:#?}", walked.wrong);
        return;
    }
    let first = variable("WALK_FIRST").unwrap_or(0);
    let count = variable("WALK_SEEDS").unwrap_or(count);
    let mut delivered: BTreeMap<&str, u64> = BTreeMap::new();
    let mut chosen = 0;
    let mut changes = 0;
    let mut configurations = 0;
    let mut stuck = 0;
    let mut failed = Vec::new();
    for seed in first..first + count {
        let walked = walk_or_panic(walk, seed, false);
        chosen += walked.chosen;
        stuck += u64::from(walked.stuck);
        changes += walked.changes;
        configurations += walked.configuration.saturating_sub(1);
        for (kind, times) in walked.delivered {
            *delivered.entry(kind).or_default() += times;
        }
        if !walked.wrong.is_empty() {
            failed.push((seed, walked.wrong.join("\n")));
        }
    }
    println!(
        "{count} walks, {chosen} slots chosen, {changes} changes of members proposed, \
         {configurations} chosen, {stuck} stuck, delivered {delivered:?}"
    );
    if let Some((seed, wrong)) = failed.first() {
        let all: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
        for (seed, wrong) in &failed {
            println!("seed {seed}: {}", wrong.lines().next().unwrap_or_default());
        }
        panic!(
            "{} of {count} seeds failed: {all:?}\nseed {seed}: {wrong}\nagain: WALK_SEED={seed} \
             cargo test -p quorate-protocol-tests --test random_walk -- --nocapture",
            failed.len()
        );
    }
    // A message that was never delivered was not tested. Adjust the walk.
    for kind in ["Nack", "Fetch", "Values", "Behind", "CatchUpReply", "ReadIndexReply"] {
        assert!(count < SEEDS || delivered.contains_key(kind), "no {kind} in {count} walks");
    }
    assert!(stuck * 200 < count.max(200), "{stuck} walks were not asked to recover");
    assert!(count < SEEDS || configurations * 2 > count, "hardly any change of members");
}
