//! Rows 7, 8 and 14: measure throughput, memory use and restart time with many keys.

use super::redis::{Durability, Redis, call, first_write};
use super::servers::{fill, rate, sets};
use super::{Comparison, interleave};
use crate::load::{Keys, Load};
use crate::machine::{resident_bytes, settle};
use crate::process::{Process, ids};
use crate::scratch::Scratch;
use anyhow::Result;
use quorate_benches::{Round, Sample, Unit, Work};
use quorate_cli::admin::checkpoint;
use std::time::{Duration, Instant};

/// Number of keys in a state that is small enough to fit in the CPU caches.
const FEW_KEYS: u64 = 10_000;
/// Restarts take much longer than other rounds, so we run fewer of them.
const RESTARTS_MAX: u32 = 3;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn measure(run: &mut Comparison) -> Result<()> {
    let (mut redis, mut cluster) = (Redis::single(run, Durability::Memory)?, run.cluster("file")?);
    let keys = run.args.keys;
    let name = |what| format!("{what} with {} million keys", keys as f64 / 1e6);

    let phase = |keys| Phase::measure(run, &cluster, &redis, keys);
    let ((few, many), conditions) = run.observe(|| Ok((phase(FEW_KEYS)?, phase(keys)?)))?;
    let work = Work::new(7, &name("slowdown of SET"), "Redis", Unit::Factor);
    run.record(work, few.rates.iter().zip(&many.rates).map(slowdown).collect(), conditions);

    let [ours, peer] = [0, 1].map(|side| {
        let growth = many.resident_bytes[side].saturating_sub(few.resident_bytes[side]);
        Sample::from(growth as f64 / (keys - FEW_KEYS) as f64)
    });
    let work = Work::new(8, &name("memory per key"), "Redis", Unit::Bytes);
    run.record(work, vec![Round { ours, peer: Some(peer) }], conditions);

    if run.includes(14) {
        call(&redis.address, "SAVE", "+OK")?;
        checkpoint::take(
            &quorate_server::admin::at(&cluster.manifest.client_addresses()),
            Duration::from_secs(300),
        )?;
        let ours = || restart(&mut cluster.replicas, &cluster.leader, keys);
        let peer = || restart(&mut redis.processes, &redis.address, keys);
        let (rounds, conditions) =
            run.observe(|| interleave(run.args.rounds.min(RESTARTS_MAX), ours, peer))?;
        let work = Work::new(14, &name("restart"), "Redis", Unit::Seconds);
        run.record(work, rounds, conditions);
    }
    Ok(())
}

/// The measurements of both sides for a given number of keys.
struct Phase {
    rates: Vec<Round>,
    /// Resident memory of the largest replica and of Redis, after loading the keys.
    resident_bytes: [u64; 2],
}

impl Phase {
    fn measure(run: &Comparison, cluster: &Scratch, redis: &Redis, keys: u64) -> Result<Self> {
        let servers = [cluster.server()?, redis.server()];
        for server in &servers {
            fill(server, keys)?;
            settle(&server.processes, SETTLE_TIMEOUT);
        }

        let load = Load { keys: Keys::Random(keys), ..sets(50, 64, run.args.time) };
        let peer = || {
            // Checkpointing a large state takes longer than the round that triggered it.
            settle(&ids(&cluster.replicas), SETTLE_TIMEOUT);
            load.run(&redis.server()).map(rate)
        };
        let rates = interleave(run.args.rounds, || load.run(&cluster.server()?).map(rate), peer)?;
        Ok(Self { rates, resident_bytes: servers.map(|server| resident_bytes(&server.processes)) })
    }
}

fn slowdown((few, many): (&Round, &Round)) -> Round {
    let factor = |(few, many): (Sample, Sample)| Sample { value: few.value / many.value, ..many };
    Round { ours: factor((few.ours, many.ours)), peer: few.peer.zip(many.peer).map(factor) }
}

/// Kills all processes, and returns the seconds from their start to the first write.
fn restart(processes: &mut [Process], address: &str, keys: u64) -> Result<Sample> {
    processes.iter_mut().for_each(Process::kill);
    let start = Instant::now();
    processes.iter_mut().try_for_each(Process::restart)?;
    first_write(address)?;
    let time = start.elapsed();

    // The first write has its own key.
    call(address, "DBSIZE", &format!(":{}", keys + 1))?;
    settle(&ids(processes), SETTLE_TIMEOUT);
    Ok(time.as_secs_f64().into())
}
