//! Runs the fence test on a real device: `fence_test [DEVICE] [ROUNDS]`.
//!
//! The test fails if a write landed after deregistration had returned, or if the control run
//! without a fence showed no late writes.

use quorate_ffi::verbs::Library;
use quorate_transport_rdma::AdapterOptions;
use quorate_transport_rdma::fence_test::{Fence, Finding, run};
use std::error::Error;
use std::process::ExitCode;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let device = arguments.next().filter(|name| name != "-");
    let rounds = arguments.next().map_or(Ok(100), |rounds| rounds.parse())?;
    let library = Library::load()?;
    let options = AdapterOptions { device, ..AdapterOptions::default() };

    println!("fence           bytes  rounds  late  torn  rejected");
    let mut held = true;
    let mut detected = true;
    for bytes in [512, 4096, 65_536] {
        let fenced = run(&library, &options, Fence::Deregister, bytes, rounds)?;
        let control = run(&library, &options, Fence::None, bytes, rounds)?;
        show("ibv_dereg_mr", &fenced);
        show("none", &control);
        held &= fenced.rounds > 0 && fenced.late == 0;
        detected &= control.late > 0;
    }

    println!(
        "{}; {}",
        if held { "the fence holds" } else { "THE FENCE DOES NOT HOLD" },
        if detected {
            "the control showed late writes"
        } else {
            "THE CONTROL SHOWED NO LATE WRITES"
        }
    );
    Ok(if held && detected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn show(name: &str, found: &Finding) {
    let Finding { bytes, rounds, late, torn, rejected, .. } = found;
    println!("{name:<14} {bytes:>6} {rounds:>7} {late:>5} {torn:>5} {rejected:>9}");
}
