//! Runs a random search over configuration keys and build settings under a fixed load, to find the
//! best trade-offs.

use super::servers::{KEYS, fill, sets};
use super::{CompareArgs, seconds, start_cluster, write};
use crate::load::LoadResult;
use crate::machine::observe;
use crate::{ClusterArgs, scratch};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use quorate_benches::{Point, median, pareto_front};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The configuration keys to vary, each with its non-default values to try.
const DIMENSIONS: [(&str, &[&str]); 4] = [
    ("unstable.batch_bytes_max", &["4KiB", "32KiB", "1MiB"]),
    ("unstable.window_bytes_max", &["64KiB", "1MiB"]),
    ("unstable.spin", &["0", "30us", "300us"]),
    ("client.threads", &["1", "2", "4"]),
];
/// Fewer rounds than a row gets, which leaves time for more configurations.
const ROUNDS_MAX: u32 = 3;

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Tuning")]
pub(super) struct TuneArgs {
    /// Instead of comparing, search for the settings with the best trade-offs (Pareto front)
    /// between throughput, p99 latency and CPU time.
    #[arg(long)]
    pub(super) tune: bool,
    /// Stop trying new configurations after N seconds, not counting build time.
    #[arg(long, requires = "tune", default_value = "300", value_parser = seconds, value_name = "N")]
    budget: Duration,
    /// Comma-separated variants of the server to build and try as well. Each build takes minutes.
    #[arg(long, requires = "tune", value_enum, value_delimiter = ',')]
    builds: Vec<Build>,
    /// The cluster's storage backend.
    #[arg(long, requires = "tune", default_value = "file", value_name = "BACKEND")]
    storage_backend: String,
    /// Number of client connections.
    #[arg(long, requires = "tune", default_value = "50", value_name = "N")]
    connections: NonZeroUsize,
    /// Commands in flight per connection.
    #[arg(long, requires = "tune", default_value = "16", value_name = "N")]
    depth: NonZeroUsize,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Build {
    /// Fat link-time optimization with one code generation unit.
    FatLto,
    /// Like fat-lto, but optimized for this machine's CPU.
    Native,
}

impl Build {
    /// Builds the server and returns its path.
    fn run(self) -> Result<PathBuf> {
        let (name, flags) = match self {
            Self::FatLto => ("fat-lto", ""),
            Self::Native => ("native", "-C target-cpu=native"),
        };
        let target = Path::new("target/tune").join(name);
        let status = Command::new("cargo")
            .args(["build", "--profile=dist", "--locked", "-p", "quorate-server", "--target-dir"])
            .arg(&target)
            .env("CARGO_PROFILE_DIST_LTO", "fat")
            .env("RUSTFLAGS", flags)
            .status()
            .context("cannot start cargo")?;
        ensure!(status.success(), "the build `{name}` failed: {status}");
        Ok(target.join("dist/quorate"))
    }
}

pub(super) fn run(args: &CompareArgs) -> Result<()> {
    let TuneArgs { budget, builds, storage_backend, connections, depth, .. } = &args.tuning;
    let mut programs = vec![args.cluster.clone()];
    for build in builds {
        programs.push(ClusterArgs { program: Some(build.run()?), ..args.cluster.clone() });
    }
    let candidates = candidates(programs);

    println!("SET {connections}×{depth}, {storage_backend}, for {budget:?}");
    let (start, mut points) = (Instant::now(), Vec::new());
    for candidate in candidates.iter().take_while(|_| start.elapsed() < *budget) {
        match measure(args, candidate) {
            Ok(point) => {
                println!("{point}");
                points.push(point);
            }
            Err(error) => println!("failed: {error:#}\n    {}", options(candidate)),
        }
    }
    ensure!(!points.is_empty(), "no configuration produced a result");

    let front = pareto_front(&points);
    println!("\nPareto front after {} of {} configurations:", points.len(), candidates.len());
    front.iter().for_each(|point| println!("{point}"));
    let json = serde_json::json!({ "front": front, "points": points });
    write(&args.out.join("tune.json"), &format!("{json:#}"))
}

/// All combinations: first the defaults, then single changes, then the others in random order. Keys
/// given with `--set` stay fixed.
fn candidates(mut candidates: Vec<ClusterArgs>) -> Vec<ClusterArgs> {
    let base = candidates[0].clone();
    for (key, values) in DIMENSIONS {
        if base.settings.iter().any(|setting| setting.starts_with(key)) {
            continue;
        }
        for index in 0..candidates.len() {
            for value in values {
                let mut candidate = candidates[index].clone();
                candidate.settings.push(format!("{key}={value}"));
                candidates.push(candidate);
            }
        }
    }

    fastrand::shuffle(&mut candidates);
    candidates.sort_by_key(|candidate| {
        let changed_keys = candidate.settings.len() - base.settings.len();
        (changed_keys + usize::from(candidate.program != base.program)).min(2)
    });
    candidates
}

/// The command line options that select a candidate.
fn options(candidate: &ClusterArgs) -> String {
    let program = candidate.program.iter().map(|path| format!("--program {}", path.display()));
    let settings = candidate.settings.iter().map(|setting| format!("--set {setting}"));
    let options: Vec<String> = program.chain(settings).collect();
    if options.is_empty() { "defaults".into() } else { options.join(" ") }
}

fn measure(args: &CompareArgs, candidate: &ClusterArgs) -> Result<Point> {
    let cluster = start_cluster(candidate, &args.tuning.storage_backend)?;
    fill(&cluster.server()?, KEYS)?;

    let load = sets(args.tuning.connections.get(), args.tuning.depth.get(), args.time);
    let rounds =
        || (0..args.rounds.min(ROUNDS_MAX)).map(|_| load.run(&cluster.server()?)).collect();
    let (results, conditions): (Vec<_>, _) =
        observe(scratch::directory(candidate)?.path(), rounds)?;
    Ok(Point {
        configuration: options(candidate),
        rate: median(results.iter().map(LoadResult::rate)),
        p99_us: median(results.iter().map(|result| result.latency_us(0.99))),
        cpu_us: median(results.iter().map(LoadResult::cpu_us)),
        conditions,
    })
}
