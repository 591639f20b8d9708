//! Row 13: compares the CPU time of consensus libraries by running `benches/comparisons`.

use super::Comparison;
use anyhow::{Context, Result, ensure};
use quorate_benches::{Sample, Unit, Work};
use std::process::{Command, Stdio};
use std::time::Duration;

pub(super) fn measure(run: &mut Comparison) -> Result<()> {
    // Without I/O, short runs are accurate.
    let time = run.args.time / 5;
    // The first call builds the binary, which must not count as load during a measurement.
    cpu_per_command("quorate", 1, time)?;

    for (peer, in_flight) in [("omnipaxos", 1), ("omnipaxos", 64), ("raft-rs", 64)] {
        let title = format!("CPU time per command, {in_flight} in flight");
        run.compare(
            Work::new(13, &title, peer, Unit::Microseconds),
            || cpu_per_command("quorate", in_flight, time),
            || cpu_per_command(peer, in_flight, time),
        )?;
    }
    Ok(())
}

fn cpu_per_command(library: &str, in_flight: u64, time: Duration) -> Result<Sample> {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/comparisons/Cargo.toml");
    let output = Command::new("cargo")
        .args(["run", "--quiet", "--release", "--manifest-path", manifest, "--", library])
        .args([in_flight.to_string(), time.as_secs_f64().to_string()])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "the benchmark of {library} failed");
    Ok(String::from_utf8(output.stdout)?.trim().parse::<f64>()?.into())
}
