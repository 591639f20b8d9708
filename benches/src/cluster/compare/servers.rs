//! The rows that compare servers holding a small data set.

use super::baselines::{LARGE_VALUE_BYTES, MinimalCluster, Streams};
use super::redis::{Durability, Redis, first_write};
use super::{Comparison, start_cluster};
use crate::load::{Keys, Load, LoadResult, Operation, Server};
use crate::machine::used_cores;
use crate::process::ids;
use anyhow::Result;
use quorate_benches::{Round, Sample, Unit, Work};
use std::time::Duration;

pub(super) const KEYS: u64 = 100_000;
/// How long to wait after the last write for a cluster to become quiescent.
const QUIESCE_TIME: Duration = Duration::from_secs(2);

/// `SET` of 64 bytes to random keys.
pub(super) fn sets(connections: usize, depth: usize, time: Duration) -> Load {
    let keys = Keys::Random(KEYS);
    Load { operation: Operation::Set, connections, depth, keys, value_bytes: 64, time }
}

pub(super) fn fill(server: &Server, keys: u64) -> Result<()> {
    Load { keys: Keys::Each(keys), ..sets(50, 64, Duration::ZERO) }.run(server).map(drop)
}

pub(super) fn rate(result: LoadResult) -> Sample {
    sample(result.rate(), &result)
}

fn p50(result: LoadResult) -> Sample {
    sample(result.latency_us(0.5), &result)
}

fn sample(value: f64, result: &LoadResult) -> Sample {
    Sample { value, cpu_us: Some(result.cpu_us()), leader_cpu_us: Some(result.leader_cpu_us()) }
}

fn name_of_writes(depth: usize, durability: Durability) -> String {
    let place = match durability {
        Durability::Memory => "in memory",
        Durability::File => "on disk",
    };
    match depth {
        1 => format!("SET, 50 clients, {place}"),
        _ => format!("SET, 50 clients, pipelines of {depth}, {place}"),
    }
}

pub(super) fn latency_in_memory(run: &mut Comparison) -> Result<()> {
    let (valkey, cluster) = (Redis::replicated(run, Durability::Memory)?, run.cluster("memory")?);
    let load = sets(1, 1, run.args.time);
    run.compare(
        Work::new(1, "median latency of SET, in memory", "Valkey with WAIT", Unit::Microseconds),
        || load.run(&cluster.server()?).map(p50),
        || Load { operation: Operation::SetAndWait, ..load }.run(&valkey.server()).map(p50),
    )
}

/// Both sides have three copies, and acknowledge a write when two of them have it.
pub(super) fn replicated_writes(
    run: &mut Comparison,
    row: u8,
    durability: Durability,
) -> Result<()> {
    let (operation, against) = match durability {
        Durability::Memory => (Operation::SetAndWait, "Valkey with WAIT"),
        Durability::File => (Operation::SetAndWaitAof, "Valkey with WAITAOF"),
    };
    let (valkey, cluster) = (Redis::replicated(run, durability)?, run.cluster(durability.name())?);
    fill(&cluster.server()?, KEYS)?;
    fill(&valkey.server(), KEYS)?;

    for depth in [1, 16] {
        let load = sets(50, depth, run.args.time);
        let name = name_of_writes(depth, durability);
        run.compare(
            Work::new(row, &name, against, Unit::CommandsPerSecond),
            || load.run(&cluster.server()?).map(rate),
            || Load { operation, ..load }.run(&valkey.server()).map(rate),
        )?;
    }
    Ok(())
}

pub(super) fn latency_on_file(run: &mut Comparison) -> Result<()> {
    let (minimal, cluster) = (MinimalCluster::start(run)?, run.cluster("file")?);
    let load = sets(1, 1, run.args.time);
    run.compare(
        Work::new(2, "median latency of SET, on disk", "only TCP and fsync", Unit::Microseconds),
        || load.run(&cluster.server()?).map(p50),
        || load.run(&minimal.server).map(p50),
    )
}

pub(super) fn writes(
    run: &mut Comparison,
    row: u8,
    durability: Durability,
    depth: usize,
) -> Result<()> {
    let against = match durability {
        Durability::Memory => "Redis",
        Durability::File => "Redis with fsync",
    };
    let name = name_of_writes(depth, durability);
    let work = Work::new(row, &name, against, Unit::CommandsPerSecond);
    rates(run, work, [durability; 2], sets(50, depth, run.args.time))
}

pub(super) fn reads(run: &mut Comparison) -> Result<()> {
    let work = Work::new(9, "GET, 50 clients, pipelines of 16", "Redis", Unit::CommandsPerSecond);
    let load = Load { operation: Operation::Get, ..sets(50, 16, run.args.time) };
    rates(run, work, [Durability::File, Durability::Memory], load)
}

fn rates(
    run: &mut Comparison,
    work: Work,
    [ours, peer]: [Durability; 2],
    load: Load,
) -> Result<()> {
    let (redis, cluster) = (Redis::single(run, peer)?, run.cluster(ours.name())?);
    fill(&cluster.server()?, KEYS)?;
    fill(&redis.server(), KEYS)?;
    let measure = |server| load.run(&server).map(rate);
    run.compare(work, || measure(cluster.server()?), || measure(redis.server()))
}

pub(super) fn large_values(run: &mut Comparison) -> Result<()> {
    let (mut streams, cluster) = (Streams::start(run)?, run.cluster("memory")?);
    let time = run.args.time;
    let load = Load { keys: Keys::Random(16), value_bytes: LARGE_VALUE_BYTES, ..sets(4, 1, time) };
    let bytes = |rate: Sample| Sample {
        value: rate.value * LARGE_VALUE_BYTES as f64,
        leader_cpu_us: None,
        ..rate
    };
    run.compare(
        Work::new(10, "SET of 1 MiB, 4 clients, in memory", "only TCP", Unit::BytesPerSecond),
        || load.run(&cluster.server()?).map(rate).map(bytes),
        || streams.measure(time),
    )
}

pub(super) fn idle(run: &mut Comparison) -> Result<()> {
    for (name, quiesce) in
        [("idle, with heartbeats", false), ("idle, heartbeats stopped (quiescent)", true)]
    {
        let mut args = run.args.cluster.clone();
        args.settings.push(format!("unstable.quiesce={quiesce}"));
        let cluster = start_cluster(&args, "file")?;
        first_write(&cluster.leader)?;
        std::thread::sleep(QUIESCE_TIME);

        // Use one long round, because a median would hide periodic work.
        let time = run.args.time * run.args.rounds;
        let (cores, conditions) = run.observe(|| Ok(used_cores(&ids(&cluster.replicas), time)))?;
        let work = Work::new(16, name, "", Unit::PercentOfCore);
        run.record(work, vec![Round { ours: (cores * 100.0).into(), peer: None }], conditions);
    }
    Ok(())
}
