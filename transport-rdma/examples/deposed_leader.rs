//! Runs the deposed leader test on a real device: `deposed_leader [DEVICE] [ROUNDS]
//! [CONTROL_SECONDS]`.
//!
//! The test fails if a record whose write completed was not reported after the fence, or if a write
//! landed after the fence. Two control runs, one with a late fence and one with none, continue
//! until they lose records or `CONTROL_SECONDS` have passed.

#[path = "../tests/deposed_leader/harness.rs"]
mod harness;

use harness::{Finding, Promise, run};
use quorate_ffi::verbs::Library;
use quorate_transport_rdma::AdapterOptions;
use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How many rounds a control run does between checks of its result.
const CONTROL_ROUNDS: u32 = 10;

fn main() -> Result<ExitCode, Box<dyn Error + Send + Sync>> {
    let mut arguments = std::env::args().skip(1);
    let device = arguments.next().filter(|name| name != "-");
    let rounds = arguments.next().map_or(Ok(100), |rounds| rounds.parse())?;
    let seconds = arguments.next().map_or(Ok(60), |seconds| seconds.parse())?;
    let library = Library::load()?;
    let options = AdapterOptions { device, ..AdapterOptions::default() };

    println!("promise          rounds completed reported     lost rounds_lost  late ahead");
    let found = run(&library, &options, rounds, Promise::FenceThenRead)?;
    show("fence, read", &found);
    let held = found.lost == 0 && found.late == 0 && found.ahead > 0;

    let mut detected = true;
    for (name, promise) in
        [("read, fence", Promise::ReadThenFence), ("read, no fence", Promise::ReadOnly)]
    {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let mut found = Finding::default();
        while found.lost == 0 && Instant::now() < deadline {
            found = run(&library, &options, CONTROL_ROUNDS, promise)?;
            show(name, &found);
        }
        detected &= found.lost > 0;
    }

    println!(
        "{}; {}",
        if held { "all completed records were reported" } else { "COMPLETED RECORDS WERE LOST" },
        if detected { "the controls lost records" } else { "THE CONTROLS LOST NOTHING" }
    );
    Ok(if held && detected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(name: &str, found: &Finding) {
    let Finding { rounds, completed, reported, lost, rounds_lost, late, ahead } = found;
    println!(
        "{name:<15} {rounds:>7} {completed:>9} {reported:>8} {lost:>8} {rounds_lost:>11} \
         {late:>5} {ahead:>5}"
    );
}
