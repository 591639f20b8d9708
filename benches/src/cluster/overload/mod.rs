//! Measures goodput and latency while clients offer up to ten times the cluster's capacity, and how
//! quickly the cluster recovers afterwards.

mod offer;
mod plot;

use crate::OverloadArgs;
use crate::load::{Keys, Load, Operation};
use crate::scratch::{Scratch, directory, manifest};
use anyhow::{Context, Result, ensure};
use offer::{Offer, Sample};
use quorate_cli::admin;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The offered load of each phase, as a multiple of the capacity.
const FACTORS: [f64; 4] = [0.5, 1.0, 2.0, 10.0];
/// The load after the last phase, and its duration in seconds.
const AFTERWARDS: (f64, u64) = (0.1, 15);
const SLOW_DISK_MB_PER_SECOND: u32 = 20;

/// The samples for one value size on one kind of disk.
struct Run {
    title: String,
    /// Commands per second achieved in a closed loop.
    capacity: f64,
    phase_seconds: f64,
    samples: Vec<Sample>,
    has_kept_ballot: bool,
}

pub(crate) fn run(args: &OverloadArgs) -> Result<()> {
    let wrappers = directory(&args.cluster)?;
    let mut slow = args.clone();
    slow.cluster.program = Some(with_slow_disk(args, wrappers.path())?);

    println!(
        "| values, disk | peak | offered 0.5 × | 1 × | 2 × | 10 × | elections | drained | normal |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- | --- |");
    let mut runs = Vec::new();
    for (args, disk) in [(args, "local".into()), (&slow, format!("{SLOW_DISK_MB_PER_SECOND} MB/s"))]
    {
        for (size, offer) in [("64 B", Offer::SMALL), ("1 MB", Offer::LARGE)] {
            let title = format!("{size}, {disk}");
            if !title.contains(&args.only) {
                continue;
            }
            let run = measure(args, offer, title)?;
            println!("{}", run.row());
            runs.push(run);
        }
    }
    if let Some(path) = &args.plot {
        std::fs::write(path, plot::svg(&runs))?;
    }
    Ok(())
}

/// Writes a wrapper script that runs a replica with a slow disk.
fn with_slow_disk(args: &OverloadArgs, directory: &Path) -> Result<PathBuf> {
    let source = directory.join("slow_disk.c");
    let library = directory.join("slow_disk.so");
    std::fs::write(&source, include_str!("slow_disk.c"))?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &format!("-DBYTES_PER_US={SLOW_DISK_MB_PER_SECOND}"), "-o"]);
    let status = compiler.args([&library, &source]).status().context("cannot run cc")?;
    ensure!(status.success(), "cc failed");

    let program = args.cluster.program.clone().map_or_else(std::env::current_exe, Ok)?;
    let wrapper = directory.join("quorate");
    let library = library.display();
    let program = program.display();
    std::fs::write(
        &wrapper,
        format!("#!/bin/sh\nLD_PRELOAD='{library}' exec '{program}' \"$@\"\n"),
    )?;
    std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755))?;
    Ok(wrapper)
}

fn measure(args: &OverloadArgs, offer: Offer, title: String) -> Result<Run> {
    let cluster = Scratch::start(&args.cluster, manifest(&args.cluster, "file"))?;
    let addresses = cluster.manifest.client_addresses();
    let ballot = || {
        admin::leader(&quorate_server::admin::at(&addresses).poll())
            .map(|(_, status)| status.ballot)
    };
    let before = ballot();

    let closed_loop = Load {
        operation: Operation::Set,
        connections: 16,
        depth: offer.depth,
        keys: Keys::Random(16),
        value_bytes: offer.value_bytes,
        time: Duration::from_secs(5),
    };
    let capacity = closed_loop.run(&cluster.server()?)?.rate();

    let phases = FACTORS.map(|factor| (factor, args.seconds)).into_iter().chain([AFTERWARDS]);
    let phases = phases.map(|(factor, seconds)| (factor * capacity, Duration::from_secs(seconds)));
    let samples = offer.run(&addresses, phases)?;
    let has_kept_ballot = ballot() == before;
    Ok(Run { title, capacity, phase_seconds: args.seconds as f64, samples, has_kept_ballot })
}

impl Run {
    /// Acknowledged commands per second.
    fn goodput(&self, time: Range<f64>) -> f64 {
        let within = self.samples.iter().filter(|sample| time.contains(&sample.answered_at));
        within.map(|sample| sample.acknowledged as f64).sum::<f64>() / (time.end - time.start)
    }

    /// A quantile of the latency of the acknowledged requests that were due within `time`.
    fn latency(&self, time: Range<f64>, quantile: f64) -> Option<f64> {
        let within = |sample: &&Sample| sample.acknowledged > 0 && time.contains(&sample.due_at);
        let mut latencies: Vec<f64> =
            self.samples.iter().filter(within).map(Sample::latency).collect();
        latencies.sort_by(f64::total_cmp);
        latencies.get((latencies.len() as f64 * quantile) as usize).copied()
    }

    fn phase(&self, index: usize) -> Range<f64> {
        index as f64 * self.phase_seconds..(index + 1) as f64 * self.phase_seconds
    }

    fn peak(&self) -> f64 {
        (0..FACTORS.len())
            .map(|index| self.goodput(self.phase(index)))
            .fold(self.capacity, f64::max)
    }

    /// Returns two recovery times, in seconds from the end of the overload. The first lasts until
    /// the overload's last command was acknowledged. The second lasts until the due time of a
    /// request that was back within the p99 latency measured at half capacity.
    fn recovery(&self) -> (f64, Option<f64>) {
        let end = self.phase(FACTORS.len()).start;
        let acknowledged = || self.samples.iter().filter(|sample| sample.acknowledged > 0);
        let admitted = acknowledged().filter(|sample| sample.due_at < end);
        let drained = admitted.map(|sample| sample.answered_at).fold(end, f64::max);

        let normal = self.latency(self.phase(0), 0.99).unwrap_or_default();
        let is_normal = |sample: &&Sample| sample.due_at >= end && sample.latency() <= normal;
        let first = acknowledged().filter(is_normal).map(|sample| sample.due_at).reduce(f64::min);
        (drained - end, first.map(|at| at - end))
    }

    fn row(&self) -> String {
        let peak = self.peak();
        let share = |index| format!("{:.0} %", 100.0 * self.goodput(self.phase(index)) / peak);
        let shares: Vec<String> = (0..FACTORS.len()).map(share).collect();
        let elections = if self.has_kept_ballot { "none" } else { "some" };
        let (drained, normal) = self.recovery();
        let normal = normal.map_or("never".into(), |seconds| format!("{seconds:.1} s"));
        let title = &self.title;
        let shares = shares.join(" | ");
        format!("| {title} | {peak:.0}/s | {shares} | {elections} | {drained:.1} s | {normal} |")
    }
}
