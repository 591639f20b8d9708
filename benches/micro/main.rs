//! Criterion benchmarks of the consensus core, the log, the ring and a whole commit.
//!
//! `cargo bench` runs all of them, and `cargo bench -- ring` runs one group.
#![forbid(unsafe_code)]

mod commit;
mod core;
mod log;
mod ring;

use criterion::Criterion;
use std::time::Duration;

fn main() {
    // Shorter than Criterion's defaults, so that a full run takes about two minutes.
    let mut criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_millis(1500))
        .sample_size(20)
        .configure_from_args();
    // A process can only use one file for the shared memory transport.
    let directory = tempfile::tempdir().expect("the benchmark can create a directory");
    let shm_file = directory.path().join("shm");

    core::bench(&mut criterion);
    log::bench_append(&mut criterion);
    log::bench_recovery(&mut criterion);
    ring::bench(&mut criterion, &shm_file);
    commit::bench(&mut criterion, &shm_file);
    criterion.final_summary();
}
