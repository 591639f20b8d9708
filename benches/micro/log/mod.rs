//! Measures how long the log takes to make a batch durable, and how fast it recovers.
//!
//! Each append benchmark is followed by a baseline that only writes the same bytes:
//! `memcpy + clwb + sfence` for `dax` and `emulated`, and `pwrite + fdatasync` for `file`.
//!
//! Environment variables:
//!
//! - `QUORATE_BENCH_MEMORY`: directory for `emulated` [default: `/dev/shm`].
//! - `QUORATE_BENCH_DISK`: directory for `file` [default: in the build directory].
//! - `QUORATE_DAX_DIR`: directory on a DAX file system. Without it, `dax` is skipped.

mod appender;
mod baseline;

use appender::Appender;
use criterion::{Criterion, SamplingMode, Throughput};
use quorate_consensus::Slot;
use quorate_pmem_log::StorageBackend::{self, Dax, Emulated, File};
use std::env::var_os;
use std::time::Duration;
use tempfile::TempDir;

const SEGMENT_BYTES: u64 = 64 << 20;
/// The log and the baselines all overwrite this much space in a cycle.
const CYCLE_BYTES: usize = 3 * SEGMENT_BYTES as usize;
const RECOVERED_BYTES: usize = 256 << 20;

/// The number of commands in a batch, and the size of each.
const MEMORY_LOADS: &[(usize, usize)] =
    &[(1, 64), (16, 64), (256, 64), (1, 1024), (256, 1024), (16, 65_536)];
const FILE_LOADS: &[(usize, usize)] = &[(1, 64), (256, 1024), (16, 65_536), (256, 65_536)];

/// Returns `None` if the machine has no place for this backend.
pub(crate) fn temporary_directory(backend: StorageBackend) -> Option<TempDir> {
    let parent = match backend {
        Dax => var_os("QUORATE_DAX_DIR")?,
        File => var_os("QUORATE_BENCH_DISK").unwrap_or(env!("CARGO_TARGET_TMPDIR").into()),
        _ => var_os("QUORATE_BENCH_MEMORY").unwrap_or("/dev/shm".into()),
    };
    Some(TempDir::new_in(parent).expect("the benchmark can create a directory"))
}

pub(crate) fn bench_append(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log/append");
    group.sampling_mode(SamplingMode::Flat);
    for (backend, loads) in [(Dax, MEMORY_LOADS), (Emulated, MEMORY_LOADS), (File, FILE_LOADS)] {
        for (commands, bytes) in loads {
            let Some(directory) = temporary_directory(backend) else { continue };
            let directory = directory.path();
            let name = format!("{backend}, {commands} x {bytes} B");
            let batch_bytes = commands * bytes;
            group.throughput(Throughput::Bytes(batch_bytes as u64));

            // The setup is slow, so it waits until we know that the filter selects the benchmark.
            let mut log = None;
            group.bench_function(&name, |bencher| {
                let log = log.get_or_insert_with(|| {
                    Appender::warmed_up(backend, &directory.join("log"), batch_bytes)
                });
                bencher.iter(|| log.commit());
            });
            drop(log);

            let (mut synced, mut flushed) = (None, None);
            group.bench_function(format!("{name}, baseline"), |bencher| {
                if backend == File {
                    let file =
                        synced.get_or_insert_with(|| baseline::Synced::new(directory, batch_bytes));
                    bencher.iter(|| file.commit());
                } else {
                    let memory = flushed.get_or_insert_with(|| baseline::Flushed::new(batch_bytes));
                    bencher.iter(|| memory.commit());
                }
            });
        }
    }
    group.finish();
}

/// Recovery reads every entry, here from the page cache, and verifies its checksum.
pub(crate) fn bench_recovery(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log/recover");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    group.measurement_time(Duration::from_secs(4));
    group.throughput(Throughput::Bytes(RECOVERED_BYTES as u64));

    for backend in [Dax, Emulated, File] {
        for entry_bytes in [1024, 65_536] {
            let Some(directory) = temporary_directory(backend) else { continue };
            let directory = directory.path();
            let mut last_slot: Option<Slot> = None;
            group.bench_function(format!("{backend}, entries of {entry_bytes} B"), |bencher| {
                let last_slot = *last_slot.get_or_insert_with(|| {
                    appender::write_log(backend, directory, RECOVERED_BYTES, entry_bytes)
                });
                bencher.iter(|| {
                    let (_log, recovered) = appender::open(backend, directory);
                    assert_eq!(recovered.last_slot, last_slot);
                    assert!(recovered.corrupted.is_empty());
                });
            });
        }
    }
    group.finish();
}
