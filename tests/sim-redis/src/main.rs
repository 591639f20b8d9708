//! `quorate-sim-redis`: the server in a simulation, from the sockets of its clients on.
//!
//! Everything between a socket and a disk is the code of production: the connection, the backend,
//! publish/subscribe, Sentinel, the store, the interpreter of scripts, and the replicas. The
//! replicas run in the world of `quorate-sim`. The rest is asynchronous, and runs on one thread of
//! a runtime whose clock stands still until every task waits. Both advance in turns, so a seed
//! repeats its run.
//!
//! | module | content |
//! | --- | --- |
//! | `run` | the outages of a run, and the turns of the two worlds |
//! | `server` | one process of the server |
//! | `client` | a client that finds its master as the stock ones do |
//! | `counters`, `queues`, `messages` | what clients do, each with its check |
//!
//! The faults here are few and long, and clients reach every replica that runs. `quorate-sim` has
//! the many short ones.
#![forbid(unsafe_code)]

mod client;
mod counters;
mod messages;
mod queues;
mod run;
mod server;
mod world;

use clap::Parser;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The only argument with which a simulated leader starts this program to run scripts.
const SCRIPT_WORKER: &str = "script-worker";

/// Simulate the server with its Redis clients during lasting outages
#[derive(Parser)]
struct Arguments {
    /// Run the seeds from A to B, exclusive (`A..B`), or N new seeds (`fresh:N`)
    #[arg(long, value_parser = quorate_sim::parse_seeds)]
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
        // If this run panics or never ends, nothing else names its seed, which may be from the
        // clock.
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
