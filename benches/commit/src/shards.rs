//! Measures the commit latency of one active shard on hosts that also run idle shards.

use crate::COMMAND;
use crate::cluster::Nothing;
use anyhow::{Context, Result, ensure};
use quorate::options::StorageBackend;
use quorate::status::RoleName;
use quorate::{Handle, Replica};
use quorate_shards::Host;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for the other shards to become quiescent.
const WARM_UP: Duration = Duration::from_secs(2);

/// Returns the median commit latency of one shard whose hosts also run `idle` idle shards. Both
/// hosts run in this process and talk over shared memory, while another thread proposes one command
/// at a time for `time`.
///
/// # Errors
/// If a host cannot start, a command fails, or the hosts do not use shared memory.
pub fn measure_shard(idle: u16, time: Duration) -> Result<Duration> {
    let directory = TempDir::with_prefix_in("quorate-benches-", "/dev/shm")?;
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let members = [bind()?, bind()?].map(|it| it.local_addr().map(|at| at.to_string()));
    let members = members.into_iter().collect::<Result<Vec<_>, _>>()?;
    let start = |node| {
        let builder =
            Replica::builder(node).members(&members).storage_backend(StorageBackend::Memory);
        Host::start(builder.shared_memory(directory.path().join("device")))
    };
    let hosts = [start(1)?, start(2)?];

    // The active shard is opened last, so that no linear search favors it.
    let mut created = Vec::new();
    let mut active = Vec::new();
    for id in 0..=idle {
        active = vec![hosts[0].open(id, Nothing)?, hosts[1].open(id, Nothing)?];
        created.push(active[0].init_with(Duration::ZERO, START_TIMEOUT));
    }
    created.into_iter().try_for_each(|shard| shard.wait().map(drop))?;

    latencies(&active[0], WARM_UP)?;
    let leader = active.iter().find(|it| it.status().role == RoleName::Leader);
    let leader = leader.context("the shard has no leader")?;
    let mut latencies = latencies(leader, time)?;
    let link = leader.status().peers.remove(0).link;
    ensure!(
        link.transport == "shm",
        "the hosts are connected over {} instead of shared memory: {}",
        link.transport,
        link.last_error
    );
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().context("no command has completed")
}

fn latencies(handle: &Handle, time: Duration) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    let start = Instant::now();
    while start.elapsed() < time {
        let proposed_at = Instant::now();
        handle.propose(&COMMAND).wait()?;
        latencies.push(proposed_at.elapsed());
    }
    Ok(latencies)
}
