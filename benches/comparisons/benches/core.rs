//! Cost of the protocol per command: three cores in one thread.
//!
//! `cargo bench --bench core`
//!
//! Contracts of the tier `checked` exist only with debug assertions. To measure their cost, run
//! this with `-- --save-baseline off`, then with `--config profile.bench.debug-assertions=true` and
//! `-- --baseline off`.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use quorate_comparisons::CorePump;

fn three_cores(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("three cores, one thread");
    for (commands, bytes) in [(1, 16), (16, 16), (64, 16), (64, 1024)] {
        const BATCHES: u64 = 256;
        group.throughput(Throughput::Elements(BATCHES * commands as u64));
        let id = BenchmarkId::new(format!("{bytes} B"), format!("{commands} a batch"));
        let mut pump = CorePump::new();
        group.bench_function(id, |bencher| {
            bencher.iter(|| pump.run(BATCHES, commands, bytes));
        });
    }
    group.finish();
}

criterion_group!(benches, three_cores);
criterion_main!(benches);
