//! Measures the log's commit latency and recovery speed. Run it with `cargo bench --bench log`.
//!
//! Each storage backend is compared with a baseline that only writes the same bytes:
//! `memcpy + clwb + sfence` for `emulated`, and `pwrite + fdatasync` for `file`. The log is also
//! compared with raft-engine. The ratios are printed at the end.
//!
//! Environment variables:
//!
//! - `QUORATE_BENCH_MEMORY`: directory for `emulated` [default: `/dev/shm`].
//! - `QUORATE_BENCH_DISK`: directory for `file` [default: in the build directory].
//! - `QUORATE_DAX_DIR`: directory on a DAX file system. Without it, `dax` is skipped.
//! - `QUORATE_BENCH_ROUNDS`: rounds per median [default: 101]. Use many rounds on disks whose fsync
//!   times vary.

use criterion::{
    BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use quorate_comparisons::log::{BASELINE, Comparison, LOG, Load, PEER, recovery_log};
use quorate_pmem_log::StorageBackend;
use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

const SIZES: [usize; 4] = [64, 256, 1 << 10, 64 << 10];
const BATCHES: [usize; 3] = [1, 16, 256];
/// Minimum number of rounds per median, unless running them takes too long.
const ROUNDS: usize = 101;
const ROUND_LIMIT: Duration = Duration::from_millis(80);
/// Payload of the recovered log.
const RECOVERED_BYTES: u64 = 1 << 30;

/// A line of the printed results.
struct Row {
    medium: StorageBackend,
    load: Load,
    nanos: [Option<f64>; 3],
    ratio: Option<f64>,
    peer_ratio: Option<f64>,
}

thread_local! {
    static ROWS: RefCell<Vec<Row>> = const { RefCell::new(Vec::new()) };
    static RECOVERIES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

fn temporary_directory(medium: StorageBackend) -> Option<TempDir> {
    let named = |name| std::env::var_os(name).map(PathBuf::from);
    let target = || PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let memory = || Some(PathBuf::from("/dev/shm")).filter(|path| path.is_dir());
    let parent = match medium {
        StorageBackend::Dax => named("QUORATE_DAX_DIR")?,
        StorageBackend::File => named("QUORATE_BENCH_DISK").unwrap_or_else(target),
        _ => named("QUORATE_BENCH_MEMORY").or_else(memory).unwrap_or_else(target),
    };
    Some(TempDir::new_in(parent).expect("the benchmark can create a directory"))
}

fn commits(criterion: &mut Criterion) {
    let rounds = std::env::var("QUORATE_BENCH_ROUNDS")
        .map_or(ROUNDS, |rounds| rounds.parse().expect("QUORATE_BENCH_ROUNDS must be a number"));

    for medium in [StorageBackend::Dax, StorageBackend::Emulated, StorageBackend::File] {
        let shapes: &[bool] =
            if medium == StorageBackend::File { &[false] } else { &[false, true] };
        for separate in shapes {
            let how = if *separate { "one entry per command" } else { "batched" };
            let mut group = criterion.benchmark_group(format!("commit on {medium}, {how}"));
            group.sampling_mode(SamplingMode::Flat).sample_size(10);
            group.warm_up_time(Duration::from_millis(200));
            group.measurement_time(Duration::from_millis(700));

            for (bytes, batch) in SIZES.into_iter().flat_map(|it| BATCHES.map(|batch| (it, batch)))
            {
                if *separate && batch == 1 {
                    continue;
                }
                let Some(directory) = temporary_directory(medium) else { continue };

                let load = Load { bytes, batch, separate: *separate };
                let mut comparison = None;
                group.throughput(Throughput::Bytes(load.commit_bytes() as u64));
                group.bench_function(BenchmarkId::new(format!("{bytes} B"), batch), |bencher| {
                    let comparison = comparison
                        .get_or_insert_with(|| Comparison::new(medium, directory.path(), load));
                    bencher.iter_custom(|commits| comparison.run(commits));
                });

                // The command line filtered this benchmark out.
                let Some(mut comparison) = comparison else { continue };
                comparison.run_rounds(rounds, ROUND_LIMIT * rounds as u32);

                let row = Row {
                    medium,
                    load,
                    nanos: [LOG, BASELINE, PEER].map(|side| comparison.nanos(side)),
                    ratio: comparison.ratio(BASELINE),
                    peer_ratio: comparison.ratio(PEER),
                };
                ROWS.with_borrow_mut(|rows| rows.push(row));
            }
            group.finish();
        }
    }
}

fn recovery(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("recovery of 1 GiB");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    group.warm_up_time(Duration::from_millis(1));
    group.measurement_time(Duration::from_secs(4));
    group.throughput(Throughput::Bytes(RECOVERED_BYTES));

    for medium in [StorageBackend::Dax, StorageBackend::Emulated, StorageBackend::File] {
        for bytes in [1 << 10, 64 << 10] {
            let Some(directory) = temporary_directory(medium) else { continue };

            let mut log = None;
            let mut times = Vec::new();
            let id = BenchmarkId::new(medium.to_string(), format!("entries of {bytes} B"));
            group.bench_function(id, |bencher| {
                let log = log.get_or_insert_with(|| {
                    recovery_log(medium, directory.path(), RECOVERED_BYTES, bytes)
                });
                bencher.iter_custom(|count| {
                    let times = &mut times;
                    let opened = (0..count).map(|_| {
                        let (wall, cpu) = log.open();
                        times.push((wall, cpu));
                        wall
                    });
                    opened.sum()
                });
            });

            let rate = |mut times: Vec<Duration>| {
                times.sort();
                let median = times.get(times.len() / 2).copied().unwrap_or_default();
                RECOVERED_BYTES as f64 / median.as_secs_f64() / 1e9
            };

            if !times.is_empty() {
                let (wall, cpu) = times.into_iter().unzip();
                let line = format!(
                    "{:<9} entries of {bytes:>6} B  {:>6.2} GB/s, {:>6.2} GB/s of CPU time",
                    medium.to_string(),
                    rate(wall),
                    rate(cpu)
                );
                RECOVERIES.with_borrow_mut(|lines| lines.push(line));
            }
        }
    }
    group.finish();
}

/// The upper limit of a row's ratio, if there is one.
fn target(row: &Row) -> Option<f64> {
    match (row.medium, row.load) {
        (_, Load { separate: true, batch: 2.., .. }) => None,
        (StorageBackend::File, _) => Some(1.15),
        (_, Load { bytes: 1024.., .. }) => Some(1.3),
        _ => Some(2.0),
    }
}

fn table(_: &mut Criterion) {
    let show = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |it| format!("{it:.0}"));
    println!(
        "\n{:<9} {:>6} {:>5} {:<8} {:>12} {:>12} {:>6} {:>6}  {:>14} {:>8}",
        "medium",
        "bytes",
        "batch",
        "entries",
        "log ns",
        "baseline ns",
        "ratio",
        "goal",
        "raft-engine ns",
        "ratio"
    );

    ROWS.with_borrow(|rows| {
        for row in rows {
            let Load { bytes, batch, separate } = row.load;
            let ratio = |ratio: Option<f64>| ratio.map_or("-".to_owned(), |it| format!("{it:.2}"));
            let missed = matches!((row.ratio, target(row)), (Some(is), Some(goal)) if is > goal);
            println!(
                "{:<9} {bytes:>6} {batch:>5} {:<8} {:>12} {:>12} {:>6} {:>6}  {:>14} {:>8}{}",
                row.medium.to_string(),
                if separate { "each" } else { "batched" },
                show(row.nanos[LOG]),
                show(row.nanos[BASELINE]),
                ratio(row.ratio),
                ratio(target(row)),
                show(row.nanos[PEER]),
                ratio(row.peer_ratio),
                if missed { "  MISSED" } else { "" },
            );
        }
    });

    println!("\nrecovery of 1 GiB");
    RECOVERIES.with_borrow(|lines| lines.iter().for_each(|line| println!("{line}")));
}

criterion_group!(benches, commits, recovery, table);
criterion_main!(benches);
