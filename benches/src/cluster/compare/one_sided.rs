//! Row 15: measures commits over one-sided writes between two processes with a CPU core each, and
//! compares them with a C program that does only the minimum work. The replicas are implemented in
//! `benches/commit`.

use super::{Comparison, Helper, Missing};
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use quorate_benches::{Round, Sample, Unit, Work, median};
use quorate_benches_commit::{Latency, Load, Mode, two_cores};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const ROW: u8 = 15;
/// Commands per second of a lightly loaded service.
const LOW_RATE: u32 = 1_000;

pub(super) fn measure(run: &mut Comparison) -> Result<()> {
    let floor = Floor::compile(run.directory.path())?;
    // Use shorter rounds, because commits are fast and the log is never trimmed.
    let time = run.args.time / 3;
    let closed_loop = |mode| commit_latency(mode, Load::ClosedLoop, time);
    let work = |variant: &str, against| {
        Work::new(ROW, &format!("median commit latency, {variant}"), against, Unit::Microseconds)
    };

    let mut rates = Vec::new();
    run.compare(
        work("log in memory", "minimal C program"),
        || closed_loop(Mode::Memory).inspect(|it| rates.push(it.commands_per_second)).map(p50),
        || floor.run(&["revocable"]),
    )?;
    run.compare(
        work("log in a mapped file", "minimal C program"),
        || closed_loop(Mode::Emulated).map(p50),
        || floor.run(&["revocable", "durable"]),
    )?;
    run.compare(
        work("passive follower", "active follower"),
        || closed_loop(Mode::Passive).map(p50),
        || closed_loop(Mode::Memory).map(p50),
    )?;

    measure_tail(run, "1,000 commits/s", LOW_RATE)?;
    measure_tail(run, "half the peak rate", (median(rates) / 2.0) as u32)
}

/// Records quantiles of the latency at a fixed rate.
fn measure_tail(run: &mut Comparison, name: &str, rate: u32) -> Result<()> {
    let load = Load::FixedRate(NonZeroU32::new(rate).context("the peak rate is 0")?);
    let round = |_| commit_latency(Mode::Memory, load, run.args.time);
    let (latencies, conditions) =
        run.observe(|| (0..run.args.rounds).map(round).collect::<Result<Vec<_>>>())?;

    let mut record = |quantile: &str, tail_us: fn(&Latency) -> f64| {
        let round = |it: &Latency| Round { ours: tail_us(it).into(), peer: None };
        let work = Work::new(ROW, &format!("{quantile} at {name}"), "", Unit::Microseconds);
        run.record(work, latencies.iter().map(round).collect(), conditions);
    };
    record("median", |latency| latency.p50_us);
    record("95th percentile", |latency| latency.p95_us);
    record("99th percentile", |latency| latency.p99_us);
    record("99.9th percentile", |latency| latency.p999_us);
    Ok(())
}

/// Starts new processes for each round, because spinning replicas would disturb the peer's
/// measurement, and a process can use only one shared-memory device.
fn commit_latency(mode: Mode, load: Load, time: Duration) -> Result<Latency> {
    let rate = match load {
        Load::ClosedLoop => 0,
        Load::FixedRate(rate) => rate.get(),
    };
    let nanos = time.as_nanos().to_string();
    let leader = Helper::command(&["one-sided-leader", mode.name(), &nanos, &rate.to_string()])?;
    let output = Process::start(leader)?.output()?;
    let [p50_us, p95_us, p99_us, p999_us, commands_per_second] =
        serde_json::from_str(&output).context("the leader process did not print a valid result")?;
    Ok(Latency { p50_us, p95_us, p99_us, p999_us, commands_per_second })
}

/// Runs the leader for one round, and prints its result. A `rate` of 0 means a closed loop.
pub(super) fn lead(mode: &str, nanos: u64, rate: u32) -> Result<()> {
    let load = NonZeroU32::new(rate).map_or(Load::ClosedLoop, Load::FixedRate);
    let follower = Helper::command(&["one-sided"])?;
    let Latency { p50_us, p95_us, p99_us, p999_us, commands_per_second } =
        quorate_benches_commit::measure(
            mode.parse()?,
            load,
            Duration::from_nanos(nanos),
            follower,
        )?;
    println!("{}", serde_json::to_string(&[p50_us, p95_us, p99_us, p999_us, commands_per_second])?);
    Ok(())
}

fn p50(latency: Latency) -> Sample {
    // Both replicas keep their cores busy all the time.
    let cpu_us = 2e6 / latency.commands_per_second;
    Sample { value: latency.p50_us, cpu_us: Some(cpu_us), leader_cpu_us: None }
}

/// The compiled `benches/commit/floor.c`.
struct Floor {
    program: PathBuf,
    /// The same cores that the replicas use.
    cores: [usize; 2],
}

impl Floor {
    fn compile(directory: &Path) -> Result<Self> {
        let missing = |peer, remedy: &str| Missing { peer, remedy: remedy.into() };
        let cores = two_cores().ok_or_else(|| missing("two cores", "use a larger machine"))?;
        if !cfg!(target_arch = "x86_64") {
            return Err(missing("x86-64", "use another machine").into());
        }

        let source = directory.join("floor.c");
        let program = directory.join("floor");
        std::fs::write(&source, include_str!("../../../commit/floor.c"))?;
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-msse4.2", "-mclwb", "-mprfchw", "-o"]).args([&program, &source]);
        let status = compiler.status().map_err(|_| missing("cc", "install a C compiler"))?;
        ensure!(status.success(), "cannot compile floor.c: cc failed with {status}");
        Ok(Self { program, cores })
    }

    /// Returns the median latency of a commit.
    fn run(&self, words: &[&str]) -> Result<Sample> {
        let cores = self.cores.map(|core| core.to_string());
        let output = Command::new(&self.program).args(cores).args(words).output()?;
        ensure!(output.status.success(), "the baseline in floor.c failed: {}", output.status);
        let p50_nanos: f64 = String::from_utf8(output.stdout)?.trim().parse()?;
        Ok((p50_nanos / 1e3).into())
    }
}
