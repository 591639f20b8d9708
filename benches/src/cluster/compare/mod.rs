//! Quorate beside its peers. Both sides take turns, so that a drift of the machine affects both
//! alike. `benches/README.md` describes the rows.

mod baselines;
#[cfg(feature = "peers")]
mod cores;
mod etcd;
mod helper;
mod large_state;
mod one_sided;
mod redis;
mod servers;
mod tune;

pub(crate) use helper::Helper;

use crate::ClusterArgs;
use crate::machine::observe;
use crate::scratch::{self, Scratch, manifest};
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use quorate_benches_report::{Conditions, Figure, Omission, Report, Sample, Turn, Work};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

#[derive(Clone, Debug, Args)]
pub(crate) struct CompareArgs {
    /// Rows to measure, comma separated [default: all].
    #[arg(long, value_delimiter = ',', conflicts_with = "tune")]
    #[arg(value_parser = value_parser!(u8).range(1..=16))]
    rows: Vec<u8>,
    /// Turns of each side per figure.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    turns: u32,
    /// Seconds per turn.
    #[arg(long = "seconds", default_value = "1.2", value_parser = seconds, value_name = "N")]
    time: Duration,
    /// Keys of the large state.
    #[arg(long, default_value_t = 5_000_000, value_parser = value_parser!(u64).range(20_000..))]
    keys: u64,
    /// Write the JSON, the page and its plot to this directory.
    #[arg(long, default_value = "target/compare", value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    tuning: tune::TuneArgs,
}

fn seconds(text: &str) -> Result<Duration> {
    let time = Duration::try_from_secs_f64(text.parse()?)?;
    ensure!(!time.is_zero(), "the time must be above 0");
    Ok(time)
}

type Measure = fn(&mut Comparison) -> Result<()>;

/// Row numbers, and the function that measures them.
const ROWS: &[(&[u8], Measure)] = &[
    (&[1], servers::latency_in_memory),
    (&[2], servers::latency_on_file),
    (&[3], |run| servers::writes(run, 3, "memory", 1, 1.0)),
    (&[4], |run| servers::writes(run, 4, "file", 1, 1.2)),
    (&[5], |run| servers::writes(run, 5, "memory", 64, 0.9)),
    (&[6], |run| servers::writes(run, 6, "file", 64, 2.0)),
    (&[7, 8, 14], large_state::measure),
    (&[9], servers::reads),
    (&[10], servers::large_values),
    (&[11], etcd::few_connections),
    (&[12], etcd::many_connections),
    #[cfg(feature = "peers")]
    (&[13], cores::measure),
    #[cfg(not(feature = "peers"))]
    (&[13], |_| {
        let peer = "omnipaxos, raft-rs and openraft";
        Err(Missing { peer, remedy: "pass `--features peers` to cargo".into() }.into())
    }),
    (&[15], one_sided::measure),
    (&[16], servers::idle),
];

/// A peer that is not installed. It omits a row without failing the run.
#[derive(Debug, thiserror::Error)]
#[error("needs {peer}: {remedy}")]
struct Missing {
    peer: &'static str,
    remedy: String,
}

pub(crate) fn run(args: &CompareArgs) -> Result<()> {
    // The usual soft limit is too low for 1024 connections.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    if args.tuning.tune {
        return tune::run(args);
    }

    let directory = scratch::directory(&args.cluster)?;
    let mut run = Comparison { args: args.clone(), directory, report: Report::default() };
    run.report.settings.clone_from(&args.cluster.settings);
    println!("Medians of {} turns of {:?}; other work and steal in cores", args.turns, args.time);
    println!("{}", Figure::header());

    let mut failed = Vec::new();
    for (rows, measure) in ROWS {
        if rows.iter().any(|row| run.includes(*row))
            && let Err(error) = measure(&mut run)
        {
            run.omit(rows, &error);
            if !error.is::<Missing>() {
                failed.extend_from_slice(rows);
            }
        }
    }

    write(&args.out.join("benchmarks.json"), &serde_json::to_string_pretty(&run.report)?)?;
    write(&args.out.join("benchmarks.md"), &run.report.page())?;
    write(&args.out.join(Report::PLOT_PATH), &run.report.plot())?;
    ensure!(failed.is_empty(), "the measurement of rows {failed:?} failed");
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = created.and_then(|()| std::fs::write(path, text));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {}", path.display());
    Ok(())
}

/// Starts three replicas with the defaults of `quorate serve`, not those of `quorate cluster`.
fn start_cluster(args: &ClusterArgs, durability: &str) -> Result<Scratch> {
    let mut manifest = manifest(args, durability);
    manifest.timers.quiesce_after_heartbeats = None;
    Scratch::start(args, manifest)
}

/// A run in progress.
struct Comparison {
    args: CompareArgs,
    /// On the disk under test.
    directory: TempDir,
    report: Report,
}

impl Comparison {
    fn includes(&self, row: u8) -> bool {
        self.args.rows.is_empty() || self.args.rows.contains(&row)
    }

    fn cluster(&self, durability: &str) -> Result<Scratch> {
        start_cluster(&self.args.cluster, durability)
    }

    /// A port above those of the cluster.
    fn port(&self, index: u16) -> u16 {
        self.args.cluster.base_port + 300 + index
    }

    /// Checks that a peer is installed, and records its version.
    fn require(&mut self, program: &'static str, package: &str) -> Result<()> {
        let remedy = format!("install it (on Debian: `apt-get install {package}`)");
        let output = Command::new(program).arg("--version").output();
        let output = output.map_err(|_| Missing { peer: program, remedy })?;

        let text = String::from_utf8_lossy(&output.stdout);
        let number = text.split([' ', '=', '\n']).find(|word| word.contains('.'));
        let version = format!("{program} {}", number.unwrap_or("of unknown version"));
        if !self.report.versions.contains(&version) {
            self.report.versions.push(version);
        }
        Ok(())
    }

    fn observe<T>(&self, measure: impl FnOnce() -> Result<T>) -> Result<(T, Conditions)> {
        observe(self.directory.path(), measure)
    }

    /// Measures both sides in turns, and records the figure.
    fn compare(
        &mut self,
        work: Work,
        ours: impl FnMut() -> Result<Sample>,
        peer: impl FnMut() -> Result<Sample>,
    ) -> Result<()> {
        let (turns, conditions) = self.observe(|| interleave(self.args.turns, ours, peer))?;
        self.record(work, turns, conditions);
        Ok(())
    }

    fn record(&mut self, work: Work, turns: Vec<Turn>, conditions: Conditions) {
        if self.includes(work.row) {
            let figure = Figure::new(work, turns, conditions);
            println!("{figure}");
            self.report.add(figure);
        }
    }

    fn omit(&mut self, rows: &[u8], error: &anyhow::Error) {
        println!("rows {rows:?}: {error:#}");
        for &row in rows {
            if self.includes(row) && !self.report.contains(row) {
                self.report.omissions.push(Omission { row, reason: format!("{error:#}") });
            }
        }
    }
}

fn interleave(
    turns: u32,
    mut ours: impl FnMut() -> Result<Sample>,
    mut peer: impl FnMut() -> Result<Sample>,
) -> Result<Vec<Turn>> {
    let turn =
        |_| Ok(Turn { ours: ours().context("Quorate")?, peer: Some(peer().context("peer")?) });
    (0..turns).map(turn).collect()
}
