//! Compares Quorate with other systems, called peers here. The two sides alternate in rounds, so
//! that any drift in the machine's speed affects both equally. `benches/README.md` lists the rows.

mod baselines;
mod cores;
mod helper;
mod large_state;
mod one_sided;
mod programs;
mod redis;
mod servers;
mod tune;

pub(crate) use helper::Helper;

use crate::ClusterArgs;
use crate::machine::observe;
use crate::scratch::{self, Scratch, manifest};
use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use programs::{Program, ProgramArgs};
use quorate_benches::{Conditions, Figure, Round, Sample, Work};
use redis::Durability::{File, Memory};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

#[derive(Clone, Debug, Args)]
pub(crate) struct CompareArgs {
    /// Comma-separated sections of the benchmarks page to measure [default: all].
    #[arg(long, value_delimiter = ',', conflicts_with = "tune")]
    #[arg(value_parser = PossibleValuesParser::new(SECTIONS.iter().map(|(name, _)| *name)))]
    sections: Vec<String>,
    /// Comma-separated rows to measure [default: all].
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["tune", "sections"])]
    #[arg(value_parser = value_parser!(u8).range(1..=18))]
    rows: Vec<u8>,
    /// Number of rounds per result. Each side runs once per round.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long each side runs in a round, in seconds.
    #[arg(long = "seconds", default_value = "1.2", value_parser = seconds, value_name = "N")]
    time: Duration,
    /// Number of keys for the large-state benchmarks.
    #[arg(long, default_value_t = 5_000_000, value_parser = value_parser!(u64).range(20_000..))]
    keys: u64,
    /// Write the tables as Markdown, and all samples as JSON, to this directory.
    #[arg(long, default_value = "target/compare", value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    programs: ProgramArgs,
    #[command(flatten)]
    tuning: tune::TuneArgs,
}

fn seconds(text: &str) -> Result<Duration> {
    let time = Duration::try_from_secs_f64(text.parse()?)?;
    ensure!(!time.is_zero(), "--seconds must be greater than 0");
    Ok(time)
}

/// Row numbers, and the function that measures them.
type Rows = (&'static [u8], fn(&mut Comparison) -> Result<()>);

/// The sections of the page, in order: first the peers that do the same job, then the baselines
/// that show what is possible at best.
const SECTIONS: &[(&str, &[Rows])] = &[
    (
        "valkey",
        &[
            (&[1], servers::latency_in_memory),
            (&[17], |run| servers::replicated_writes(run, 17, Memory)),
            (&[18], |run| servers::replicated_writes(run, 18, File)),
        ],
    ),
    ("libraries", &[(&[13], cores::measure)]),
    (
        "redis",
        &[
            (&[3], |run| servers::writes(run, 3, Memory, 1)),
            (&[4], |run| servers::writes(run, 4, File, 1)),
            (&[5], |run| servers::writes(run, 5, Memory, 64)),
            (&[6], |run| servers::writes(run, 6, File, 64)),
            (&[9], servers::reads),
        ],
    ),
    ("large-state", &[(&[7, 8, 14], large_state::measure)]),
    ("raw-io", &[(&[2], servers::latency_on_file), (&[10], servers::large_values)]),
    ("shared-memory", &[(&[15], one_sided::measure)]),
    ("idle", &[(&[16], servers::idle)]),
];

/// A peer is not installed. This fails the run only if it explicitly selects the peer's rows.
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
    let mut run = Comparison { args: args.clone(), directory, results: Results::default() };
    println!(
        "Medians of {} rounds of {:?}. Other work and steal time are given in CPU cores.",
        args.rounds, args.time
    );
    println!("{}", Figure::header());

    let may_omit = args.sections.is_empty() && args.rows.is_empty();
    let (mut sections, mut failed) = (Vec::new(), Vec::new());
    for &(section, rows) in SECTIONS {
        if !args.sections.is_empty() && !args.sections.iter().any(|name| name == section) {
            continue;
        }

        let outcome = run.measure(rows);
        let results = Results { section, ..std::mem::take(&mut run.results) };
        if let Err(error) = outcome {
            println!("section {section}: {error:#}");
            if !(may_omit && error.is::<Missing>()) {
                failed.push(section);
            }
        }
        sections.push(results);
    }

    let json = serde_json::json!({ "settings": args.cluster.settings, "sections": sections });
    write(&args.out.join("benchmarks.json"), &format!("{json:#}"))?;
    let tables: Vec<String> = sections.iter().map(Results::markdown).collect();
    write(&args.out.join("benchmarks.md"), &tables.join("\n"))?;
    ensure!(failed.is_empty(), "these sections failed: {}", failed.join(","));
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = created.and_then(|()| std::fs::write(path, text));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {}", path.display());
    Ok(())
}

/// Starts three replicas with the defaults of `quorate serve`, which differ from `quorate cluster`.
fn start_cluster(args: &ClusterArgs, storage_backend: &str) -> Result<Scratch> {
    let mut manifest = manifest(args, storage_backend);
    manifest.quiesce = false;
    Scratch::start(args, manifest)
}

/// The results of one section.
#[derive(Default, Serialize)]
struct Results {
    section: &'static str,
    /// Names and versions of the peers' binaries.
    versions: Vec<String>,
    figures: Vec<Figure>,
}

impl Results {
    fn markdown(&self) -> String {
        let table = Figure::table(&self.figures);
        format!("## {}\n\n{table}\n{}\n", self.section, self.versions.join("; "))
    }
}

/// A run in progress.
struct Comparison {
    args: CompareArgs,
    /// A scratch directory on the disk under test.
    directory: TempDir,
    /// The results of the current section.
    results: Results,
}

impl Comparison {
    /// Measures the selected rows of a section.
    fn measure(&mut self, section: &[Rows]) -> Result<()> {
        for (rows, measure) in section {
            if rows.iter().any(|row| self.includes(*row)) {
                measure(self).with_context(|| format!("rows {rows:?}"))?;
            }
        }
        Ok(())
    }

    fn includes(&self, row: u8) -> bool {
        self.args.rows.is_empty() || self.args.rows.contains(&row)
    }

    fn cluster(&self, storage_backend: &str) -> Result<Scratch> {
        start_cluster(&self.args.cluster, storage_backend)
    }

    /// Returns a port above the cluster's port range.
    fn port(&self, index: u16) -> u16 {
        self.args.cluster.base_port + 300 + index
    }

    /// Returns the path of a peer's binary, and records its version.
    fn require(&mut self, program: Program) -> Result<PathBuf> {
        let (path, version) = self.args.programs.find(program)?;
        if !self.results.versions.contains(&version) {
            self.results.versions.push(version);
        }
        Ok(path)
    }

    fn observe<T>(&self, measure: impl FnOnce() -> Result<T>) -> Result<(T, Conditions)> {
        observe(self.directory.path(), measure)
    }

    /// Measures the two sides alternately, and records the figure.
    fn compare(
        &mut self,
        work: Work,
        ours: impl FnMut() -> Result<Sample>,
        peer: impl FnMut() -> Result<Sample>,
    ) -> Result<()> {
        let (rounds, conditions) = self.observe(|| interleave(self.args.rounds, ours, peer))?;
        self.record(work, rounds, conditions);
        Ok(())
    }

    fn record(&mut self, work: Work, rounds: Vec<Round>, conditions: Conditions) {
        if self.includes(work.row) {
            let figure = Figure::new(work, rounds, conditions);
            println!("{figure}");
            self.results.figures.push(figure);
        }
    }
}

fn interleave(
    rounds: u32,
    mut ours: impl FnMut() -> Result<Sample>,
    mut peer: impl FnMut() -> Result<Sample>,
) -> Result<Vec<Round>> {
    let round =
        |_| Ok(Round { ours: ours().context("Quorate")?, peer: Some(peer().context("peer")?) });
    (0..rounds).map(round).collect()
}
