//! Measures the CPU time of consensus libraries, with three replicas on one thread and no I/O.
//!
//! `cores LIBRARY IN_FLIGHT SECONDS` prints microseconds per command. `quorate-benches compare`
//! interleaves these runs to produce row 13.

mod omnipaxos;
mod raft_rs;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use quorate_protocol_tests::CorePump;
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

/// All libraries use the same allocator as the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const COMMAND_BYTES: usize = 64;
/// No library trims its log here. Instead, we start fresh replicas after this many commands.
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

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [library, in_flight, seconds] = &arguments[..] else {
        bail!("usage: cores quorate|omnipaxos|raft-rs IN_FLIGHT SECONDS");
    };
    let measure = match library.as_str() {
        "quorate" => cpu_per_command::<CorePump>,
        "omnipaxos" => cpu_per_command::<omnipaxos::Replicas>,
        "raft-rs" => cpu_per_command::<raft_rs::Replicas>,
        _ => bail!("unknown library {library}: use quorate, omnipaxos or raft-rs"),
    };
    let in_flight = in_flight.parse()?;
    ensure!(COMMANDS.is_multiple_of(in_flight), "IN_FLIGHT must divide {COMMANDS}");
    println!("{}", measure(in_flight, Duration::try_from_secs_f64(seconds.parse()?)?)?);
    Ok(())
}

fn cpu_per_command<C: Cores>(in_flight: u64, time: Duration) -> Result<f64> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let (start, mut cpu, mut commands) = (Instant::now(), Duration::ZERO, 0);
    while start.elapsed() < time {
        let mut cores = C::start()?;
        let before = cpu_time()?;
        (0..COMMANDS / in_flight).try_for_each(|_| cores.commit(in_flight))?;
        cpu += cpu_time()? - before;
        commands += COMMANDS;
    }
    Ok(cpu.as_secs_f64() * 1e6 / commands as f64)
}
