//! Measures the checker's single-threaded throughput, excluding the time to generate histories. Run
//! it with `cargo run --release -p quorate-linearizability --example throughput`.

use std::time::Instant;

use quorate_linearizability::generate::{Commands, Random, Workload, linearizable};
use quorate_linearizability::{History, Kv, KvInput, KvOutput, Limits, Verdict, check};

fn main() {
    println!("clients  keys  operations  unknown  commands      operations/s");

    let workload = |clients, keys, operations, unknown_per_mille, commands| Workload {
        clients,
        keys,
        operations,
        unknown_per_mille,
        commands,
    };

    for workload in [
        workload(10, 10, 100_000, 0, Commands::Registers),
        workload(10, 10, 100_000, 0, Commands::All),
        workload(30, 10, 100_000, 0, Commands::Registers),
        workload(10, 100, 1_000_000, 0, Commands::Registers),
        workload(10, 100, 100_000, 10, Commands::Registers),
        workload(10, 100, 100_000, 10, Commands::All),
        workload(10, 1, 10_000, 0, Commands::Registers),
        workload(20, 1, 10_000, 0, Commands::Registers),
    ] {
        measure(&workload, linearizable(&workload, &mut Random::new(1)));
        measure(&workload, with_wrong_read(linearizable(&workload, &mut Random::new(1))));
    }
}

fn measure(workload: &Workload, history: History<KvInput, KvOutput>) {
    let start = Instant::now();
    let verdict = check(&Kv, &history, &Limits::default());

    let seconds = start.elapsed().as_secs_f64();

    let rate = match verdict {
        Verdict::Linearizable { operations } => format!("{:.0}", operations as f64 / seconds),
        Verdict::Violation(minimal) => {
            format!("violation, reduced to {}, in {seconds:.2} s", minimal.operations.len())
        }
        undecided => format!("{undecided}, in {seconds:.2} s"),
    };

    println!(
        "{:>7} {:>5} {:>11} {:>7}%  {:<12}  {rate}",
        workload.clients,
        workload.keys,
        workload.operations,
        workload.unknown_per_mille as f64 / 10.0,
        format!("{:?}", workload.commands),
    );
}

/// Replaces the last value read by one that was never written.
fn with_wrong_read(history: History<KvInput, KvOutput>) -> History<KvInput, KvOutput> {
    let mut operations = history.into_operations();
    let found = |output: &KvOutput| matches!(output, KvOutput::Value(Some(_)));
    let mut returns = operations.iter_mut().rev().filter_map(|operation| operation.ret.as_mut());

    if let Some(ret) = returns.find(|ret| found(&ret.output)) {
        ret.output = KvOutput::value("never");
    }

    History::new(operations).expect("the times are unchanged")
}
