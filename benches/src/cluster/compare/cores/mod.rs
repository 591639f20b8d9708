//! Row 13: CPU time of consensus libraries, with three replicas on one thread and no I/O.

mod omnipaxos;
mod raft_rs;

use super::Comparison;
use anyhow::Result;
use bytes::Bytes;
use quorate_benches::CorePump;
use quorate_benches_report::{Sample, Unit, Work};
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

const COMMAND_BYTES: usize = 64;
/// No side trims its log. New replicas start after this number of commands instead.
const COMMANDS: u64 = 1 << 14;

/// Three replicas with logs in memory. Messages are not serialized.
trait Cores: Sized {
    /// Returns when the first replica leads.
    fn start() -> Result<Self>;

    /// Proposes commands, each as its own entry. Returns when all replicas have applied them.
    fn commit(&mut self, commands: u64) -> Result<()>;
}

/// A payload that the commands of one [`Cores::commit`] share, as in [`CorePump::run`].
fn payload() -> Bytes {
    vec![7; COMMAND_BYTES].into()
}

impl Cores for CorePump {
    fn start() -> Result<Self> {
        Ok(Self::new())
    }

    fn commit(&mut self, commands: u64) -> Result<()> {
        self.run(commands, 1, COMMAND_BYTES);
        Ok(())
    }
}

pub(super) fn measure(run: &mut Comparison) -> Result<()> {
    compare::<omnipaxos::Replicas>(run, "omnipaxos", 1)?;
    compare::<omnipaxos::Replicas>(run, "omnipaxos", 64)?;
    compare::<raft_rs::Replicas>(run, "raft-rs", 64)
}

fn compare<Peer: Cores>(run: &mut Comparison, against: &'static str, in_flight: u64) -> Result<()> {
    // Without I/O, short turns are accurate.
    let time = run.args.time / 5;
    run.compare(
        Work::new(
            13,
            &format!("processor time of a command, {in_flight} in flight"),
            against,
            Unit::Microseconds,
        ),
        || cpu_per_command::<CorePump>(in_flight, time),
        || cpu_per_command::<Peer>(in_flight, time),
    )
}

fn cpu_per_command<C: Cores>(in_flight: u64, time: Duration) -> Result<Sample> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let (start, mut cpu, mut commands) = (Instant::now(), Duration::ZERO, 0);
    while start.elapsed() < time {
        let mut cores = C::start()?;
        let before = cpu_time()?;
        (0..COMMANDS / in_flight).try_for_each(|_| cores.commit(in_flight))?;
        cpu += cpu_time()? - before;
        commands += COMMANDS;
    }
    Ok((cpu.as_secs_f64() * 1e6 / commands as f64).into())
}
