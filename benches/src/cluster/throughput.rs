//! Measures write throughput and latency for each storage backend and number of commands in
//! flight.

use crate::BenchArgs;
use crate::load::{Keys, Load, Operation};
use crate::scratch::{Scratch, manifest};
use anyhow::Result;
use std::time::Duration;

/// Maximum pipeline depth of a connection. More commands in flight need more connections.
const DEPTH_MAX: usize = 64;
/// Number of distinct keys.
const KEYS: u64 = 10_000;

pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    println!(
        "3 replicas as 3 processes, TCP loopback, SET of {} B values over {KEYS} keys, clients in \
         1 more process, {} cores, {} s each\n\
         in flight = connections x pipeline depth; latency is per pipeline",
        args.value_bytes,
        std::thread::available_parallelism().map_or(1, usize::from),
        args.seconds,
    );
    println!(
        "{:<10} {:>9} {:>12} {:>12} {:>10} {:>10} {:>10} {:>14}",
        "storage backend",
        "in flight",
        "connections",
        "commands/s",
        "p50 us",
        "p99 us",
        "p999 us",
        "cpu us/command"
    );

    for storage_backend in &args.storage_backend {
        measure(args, storage_backend)?;
    }
    println!("cpu: user and system time of all replicas per command, front ends included");
    Ok(())
}

fn measure(args: &BenchArgs, storage_backend: &str) -> Result<()> {
    let cluster = Scratch::start(&args.cluster, manifest(&args.cluster, storage_backend))?;

    let mut rates = Vec::new();
    for &in_flight in &args.in_flight {
        let depth = in_flight.clamp(1, DEPTH_MAX);
        let connections = in_flight.div_ceil(depth).max(1);
        let load = Load {
            operation: Operation::Set,
            connections,
            depth,
            keys: Keys::Random(KEYS),
            value_bytes: args.value_bytes,
            time: Duration::from_secs(args.seconds),
        };

        let result = load.run(&cluster.server()?)?;
        let rate = result.rate();
        rates.push((in_flight, rate));
        println!(
            "{storage_backend:<10} {in_flight:>9} {connections:>12} {rate:>12.0} {:>10.0} {:>10.0} \
             {:>10.0} {:>14.2}",
            result.latency_us(0.5),
            result.latency_us(0.99),
            result.latency_us(0.999),
            result.cpu_us(),
        );
    }

    let rate =
        |wanted| rates.iter().find(|(in_flight, _)| *in_flight == wanted).map(|(_, rate)| *rate);
    if let (Some(one), Some(many)) = (rate(1), rate(256)) {
        println!("{storage_backend:<10} 256 in flight : 1 in flight = {:.1} : 1", many / one);
    }
    Ok(())
}
