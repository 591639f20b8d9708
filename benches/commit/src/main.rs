//! Command-line entry point of the shared-memory commit benchmark. See [`USAGE`].
#![forbid(unsafe_code)]

use anyhow::{Result, bail};
use quorate_benches_commit::{
    Latency, Load, compare_encryption, follow, measure, measure_events, measure_shard,
    run_followers, run_lockstep, run_subscribers, run_waves, serve_loads,
};
use std::process::Command;
use std::time::Duration;

const USAGE: &str = "usage: quorate-benches-commit COMMAND

  latency MODE SECONDS [RATE]  Measure in a closed loop, or at RATE commands per second
  shards IDLE SECONDS          Measure one shard next to IDLE idle ones
  lockstep MODE COMMITS        Alternate the replicas, for .ci/instructions. With --pause, wait for
                               a line of input after the warm-up
  waves COMMANDS WAVES         Commit full batches of empty commands, for .ci/instructions
  encryption SECONDS ROUNDS    Compare throughput over TCP with and without secrets
  events EVENTS ROUNDS         Measure the latency of events, and the cost of subscribers
  nics ID ADDRESS...           Run one replica for benches/nics/run

MODE is memory, emulated or passive.";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["latency", mode, seconds] => print_latency(mode, seconds, Load::ClosedLoop),
        ["latency", mode, seconds, rate] => {
            print_latency(mode, seconds, Load::FixedRate(rate.parse()?))
        }
        ["lockstep", mode, commits] => run_lockstep(mode.parse()?, commits.parse()?, false),
        ["lockstep", mode, commits, "--pause"] => {
            run_lockstep(mode.parse()?, commits.parse()?, true)
        }
        ["shards", idle, seconds] => {
            let median =
                measure_shard(idle.parse()?, Duration::try_from_secs_f64(seconds.parse()?)?)?;
            println!("next to {idle} idle shards: p50 {:.2} µs", median.as_secs_f64() * 1e6);
            Ok(())
        }
        ["waves", commands, waves] => run_waves(commands.parse()?, waves.parse()?),
        ["encryption", seconds, rounds] => {
            compare_encryption(Duration::try_from_secs_f64(seconds.parse()?)?, rounds.parse()?)
        }
        ["events", events, rounds] => measure_events(events.parse()?, rounds.parse()?),
        ["followers", ..] => run_followers(&arguments[1..]),
        ["subscribers", address, after, count, events] => {
            run_subscribers(address, after.parse()?, count.parse()?, events.parse()?)
        }
        ["nics", node, ..] => serve_loads(node.parse()?, &arguments[2..]),
        ["follow", ..] => follow(&arguments[1..]),
        _ => bail!(USAGE),
    }
}

fn print_latency(mode: &str, seconds: &str, load: Load) -> Result<()> {
    let mut follower = Command::new(std::env::current_exe()?);
    follower.arg("follow");
    let time = Duration::try_from_secs_f64(seconds.parse()?)?;

    let Latency { p50_us, p95_us, p99_us, p999_us, commands_per_second } =
        measure(mode.parse()?, load, time, follower)?;
    println!(
        "{mode}: p50 {p50_us:.2} µs, p95 {p95_us:.2} µs, p99 {p99_us:.2} µs, p99.9 {p999_us:.2} µs, \
         {commands_per_second:.0} commands/s"
    );
    Ok(())
}
