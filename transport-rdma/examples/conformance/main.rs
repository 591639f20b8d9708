//! Runs the transport conformance suite on a real device:
//! `conformance [DEVICE] [FILTER] [broken-fence]`.
//!
//! `FILTER` selects the scenarios whose names contain it. With `broken-fence`, revoked memory stays
//! registered, so the suite is expected to fail.

mod broken;

use broken::BrokenFence;
use quorate_ffi::verbs::Library;
use quorate_transport::{Transport, conformance};
use quorate_transport_rdma::{AdapterOptions, connected};
use std::error::Error;
use std::process::ExitCode;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let device = arguments.next().filter(|name| name != "-");
    let filter = arguments.next().unwrap_or_default();

    let broken = match arguments.next().as_deref() {
        None => false,
        Some("broken-fence") => true,
        Some(other) => {
            return Err(format!("unknown argument {other}: expected broken-fence").into());
        }
    };

    let library = Library::load()?;
    let adapter = AdapterOptions { device, ..AdapterOptions::default() };
    // Report device errors before the suite starts.
    drop(connected(&library, &adapter, 1)?);

    let mut build = |count| {
        let ends =
            connected(&library, &adapter, count).expect("creating transports succeeded above");
        let boxed = |end| match broken {
            true => Box::new(BrokenFence(end)) as Box<dyn Transport>,
            false => Box::new(end),
        };
        ends.into_iter().map(boxed).collect()
    };

    let report = conformance::run_matching(&mut build, &filter);
    print!("{report}");
    let failed = report.failures().count();
    let skipped = report.cases.iter().filter(|case| case.skipped.is_some()).count();
    println!(
        "{} passed, {failed} failed, {skipped} skipped",
        report.cases.len() - failed - skipped
    );
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
