//! Measures the protocol's CPU cost per command, with three consensus cores on one thread.
//!
//! Contracts in the `checked` tier are compiled in only with debug assertions. To measure their
//! cost, run the benchmark with `-- --save-baseline off`, and then again with
//! `--config profile.bench.debug-assertions=true` and `-- --baseline off`.

use criterion::{Criterion, Throughput};
use quorate_protocol_tests::CorePump;

const BATCHES: u64 = 256;

pub(crate) fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("core");
    for (commands, bytes) in [(1, 16), (16, 16), (64, 16), (64, 1024)] {
        group.throughput(Throughput::Elements(BATCHES * commands as u64));
        let mut pump = CorePump::new();
        group.bench_function(format!("{BATCHES} batches of {commands} x {bytes} B"), |bencher| {
            bencher.iter(|| pump.run(BATCHES, commands, bytes));
        });
    }
    group.finish();
}
