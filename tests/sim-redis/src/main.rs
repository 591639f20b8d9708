//! `quorate-sim-redis` simulates the whole server, starting at its clients' sockets.
//!
//! Everything between the socket and the disk is production code: connection handling, the backend,
//! pub/sub, Sentinel, the store, the script interpreter and the replicas. The replicas run in
//! `quorate-sim`'s simulated world. The rest is async code on a single-threaded runtime whose clock
//! only advances when every task is waiting. The two advance alternately, so a seed always
//! reproduces the same run.
//!
//! | module | content |
//! | --- | --- |
//! | `run` | injects outages, and steps the replicas and the runtime |
//! | `server` | one server process |
//! | `host` | pauses of that process, and cuts that its clients are behind too |
//! | `client` | a client that finds its master as common client libraries do |
//! | `counters`, `failover`, `queues`, `messages` | the workloads and their checks |
//!
//! This simulator injects a few long outages. `quorate-sim` covers the opposite case of many short
//! faults.
#![forbid(unsafe_code)]

mod client;
mod counters;
mod failover;
mod host;
mod messages;
mod queues;
mod run;
mod server;
mod world;

use clap::Parser;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The argument that a simulated leader passes when it starts this binary to run scripts.
const SCRIPT_WORKER: &str = "script-worker";

/// Simulate the server and its Redis clients through long outages
#[derive(Parser)]
struct Arguments {
    /// Run seeds A up to but excluding B (`A..B`), or N new seeds (`fresh:N`)
    #[arg(long, value_parser = quorate_simulator::parse_seeds)]
    seeds: std::ops::Range<u64>,
    /// Print each request, reply and outage
    #[arg(long)]
    trace: bool,
    /// Stop at the first seed that fails
    #[arg(long)]
    fail_fast: bool,
}

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word == SCRIPT_WORKER) {
        let served = quorate_resp::scripts::serve_scripts();
        return served.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }

    let arguments = Arguments::parse();
    let mut failures = 0;
    let mut hash = 0;
    let mut counts = BTreeMap::<_, u64>::new();
    for seed in arguments.seeds.clone() {
        // Print the seed first. It may come from the clock, and would be lost if the run panics or
        // hangs.
        println!("running seed {seed}");
        let outcome = run::run(seed, arguments.trace);
        hash ^= outcome.hash;
        for (name, count) in outcome.counts {
            *counts.entry(name).or_default() += count;
        }
        if let Some(violation) = outcome.violation {
            println!("seed {seed} FAILED: {violation}");
            println!(
                "reproduce: cargo run -p quorate-sim-redis -- --seeds {seed}..{} --trace",
                seed + 1
            );
            failures += 1;
            if arguments.fail_fast {
                break;
            }
        }
    }

    for (name, count) in counts {
        println!("{name:<40} {count}");
    }
    println!("seeds {:?}, trace {hash:016x}, failures {failures}", arguments.seeds);
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
