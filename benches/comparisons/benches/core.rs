//! Measures the protocol's CPU cost per command, with three consensus cores on one thread.
//!
//! Run it with `cargo bench --bench core`.
//!
//! Contracts in the `checked` tier are compiled in only with debug assertions. To measure their
//! cost, run the benchmark with `-- --save-baseline off`, and then again with
//! `--config profile.bench.debug-assertions=true` and `-- --baseline off`.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use quorate_comparisons::CorePump;

fn three_cores(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("three cores, one thread");
    for (commands, bytes) in [(1, 16), (16, 16), (64, 16), (64, 1024)] {
        const BATCHES: u64 = 256;
        group.throughput(Throughput::Elements(BATCHES * commands as u64));
        let id = BenchmarkId::new(format!("{bytes} B"), format!("{commands} per batch"));
        let mut pump = CorePump::new();
        group.bench_function(id, |bencher| {
            bencher.iter(|| pump.run(BATCHES, commands, bytes));
        });
    }
    group.finish();
}

criterion_group!(benches, three_cores);
criterion_main!(benches);
