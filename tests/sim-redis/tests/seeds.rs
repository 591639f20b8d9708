//! Runs a few fixed seeds of the simulation. `.ci/run redis` searches new ones.

use std::ops::Range;
use std::process::Command;

/// Checks that the seeds pass, and returns what the simulation has printed.
fn run(seeds: Range<u64>) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-sim-redis"));
    let output = command.args(["--seeds", &format!("{seeds:?}")]).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}");
    printed
}

#[test]
#[ignore = "slow"]
fn clients_get_through_outages_and_a_seed_repeats_its_run() {
    let printed = run(17..19);
    for reached in [
        "clients that gave up a request",
        "writes that were abandoned for another replica",
        "large scripts",
        "aborted scripts",
        "jobs of idle workers",
        "messages",
        "results",
    ] {
        assert!(printed.contains(reached), "{printed}");
    }
    assert_eq!(printed, run(17..19));
}

/// Regression: a worker gave up on an `RPOP` that its replica was holding back, and the pop later
/// consumed a job.
#[test]
#[ignore = "slow"]
fn a_pop_that_does_not_block_is_withdrawn_with_its_client() {
    run(5028..5029);
}

/// Regression: a follower whose disk hung applied a few slots, and then accepted a client that it
/// had just turned away.
#[test]
fn a_replica_whose_disk_hangs_does_not_take_its_clients_back() {
    run(830211099638..830211099639);
}

/// Regression: a follower's disk kept hanging after its outage, so that the next outage left no
/// majority.
#[test]
#[ignore = "slow"]
fn hung_disk_recovers_with_its_outage() {
    run(91000114..91000115);
}
