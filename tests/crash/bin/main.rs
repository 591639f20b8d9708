//! The crash explorer's command line.
#![forbid(unsafe_code)]

use clap::Parser;
use quorate_crash::log::{
    Flips, LogSubject, corrupt_every_file, corrupt_pairs, flip_every_byte, try_mutants, workload,
};
use quorate_crash::store::{self, StoreSubject};
use quorate_crash::{Budget, Statistics, Verdict, explore};
use std::process::ExitCode;
use std::time::Instant;

#[derive(Parser, Debug)]
#[command(version, about = "Test log recovery on every disk image that a crash can leave behind")]
struct Arguments {
    /// Number of operations in the workload.
    #[arg(long, default_value_t = 10_000)]
    operations: u64,
    /// Seed for the workload and for sampling.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of disk images to sample at crash points that have more than 1024 possible images.
    #[arg(long, default_value_t = 64)]
    samples: u32,
    /// Number of threads.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Test only this storage backend: pmem, file, or (with --flips) paged.
    #[arg(long)]
    medium: Option<String>,
    /// Also check that the explorer catches each mutant (a skipped persist or reordered
    /// operations).
    #[arg(long)]
    mutants: bool,
    /// Test corruption instead of crashes, on a log with this many records: flip one bit in each
    /// byte, corrupt each file as a whole, and corrupt pairs of locations.
    #[arg(long)]
    flips: Option<u64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(records) = arguments.flips {
        return flip_bits(records, arguments.medium.as_deref(), arguments.jobs.max(1));
    }

    let mut failed = false;
    for (name, subject) in [("pmem", LogSubject::PMEM), ("file", LogSubject::FILE)] {
        if arguments.medium.as_deref().is_none_or(|only| only == name) {
            failed |= run(&arguments, name, &subject).is_err();
        }
    }

    for (name, subject) in [("pmem", StoreSubject::PMEM), ("file", StoreSubject::FILE)] {
        if arguments.medium.as_deref().is_none_or(|only| only == name) {
            failed |= run_store(&arguments, &format!("checkpoints on {name}"), &subject).is_err();
        }
    }

    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Explores crashes of the checkpoint store.
fn run_store(arguments: &Arguments, name: &str, subject: &StoreSubject) -> Result<(), ()> {
    let begin = Instant::now();
    let seed = arguments.seed;
    let jobs = arguments.jobs.max(1);
    let budget = Budget { samples: arguments.samples, seed, ..Budget::default() };

    let events =
        store::workload(subject).map_err(|fault| println!("{name}: without a crash: {fault}"))?;
    println!("{name}: {} events", events.len());

    let explored = explore(subject, subject.crash_model(), budget, None, &events, jobs);
    let statistics = explored.map_err(|violation| println!("{name}: VIOLATION: {violation}"))?;
    print_statistics(name, &statistics, begin.elapsed().as_secs_f64());

    if !arguments.mutants {
        return Ok(());
    }

    let begin = Instant::now();
    let verdicts = store::try_mutants(subject, &events, budget, &statistics, jobs);
    print_verdicts(name, &verdicts, begin.elapsed().as_secs_f64())
}

/// Prints each mutant's result. Fails if a harmful mutant was missed or a supposedly harmless one
/// was caught.
fn print_verdicts(name: &str, verdicts: &[Verdict], seconds: f64) -> Result<(), ()> {
    let mut found = 0;
    let mut wrong = 0;

    for verdict in verdicts {
        let result = match (&verdict.found, verdict.harmless) {
            (Some(violation), None) => {
                found += 1;
                format!("found: {}", violation.what)
            }
            (None, Some(why)) => format!("harmless: {why}"),
            (None, None) => "NOT FOUND".to_owned(),
            (Some(violation), Some(_)) => format!("NOT HARMLESS: {violation}"),
        };
        wrong += usize::from(verdict.found.is_some() == verdict.harmless.is_some());
        println!("{name}: mutant: {}: {result}", verdict.mutant);
    }

    let all = verdicts.len();
    println!("{name}: {found} of {all} mutants found, {wrong} unexpected, {seconds:.1} s");
    if wrong == 0 { Ok(()) } else { Err(()) }
}

fn flip_bits(records: u64, only: Option<&str>, jobs: usize) -> ExitCode {
    let media =
        [("pmem", LogSubject::PMEM), ("paged", LogSubject::PAGED), ("file", LogSubject::FILE)];
    for (name, subject) in media {
        if only.is_some_and(|only| only != name) {
            continue;
        }

        let begin = Instant::now();
        let flipped = corrupt_every_file(&subject, records).and_then(|cases| {
            println!("{name}: {cases} files short, missing, exchanged or older");
            // More records, so that every medium has several segments.
            println!("{name}: {} pairs of corruptions", corrupt_pairs(&subject, 4 * records)?);
            flip_every_byte(&subject, records, jobs)
        });
        let seconds = begin.elapsed().as_secs_f64();

        match flipped {
            Ok(Flips { bytes, corruption, survived, unused }) => println!(
                "{name}: flipped one bit in each of {bytes} bytes ({records} records): \
                 {corruption} reported as corruption, {survived} repaired from the other \
                 superblock copy, {unused} without effect; {seconds:.1} s"
            ),
            Err(fault) => {
                println!("{name}: VIOLATION: {fault}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

fn run(arguments: &Arguments, name: &str, subject: &LogSubject) -> Result<(), ()> {
    let begin = Instant::now();
    let seed = arguments.seed;
    let recorded = workload(subject, arguments.operations, seed);
    let (events, done) = recorded.map_err(|fault| println!("{name}: without a crash: {fault}"))?;
    println!("{name}: seed {seed}, {} events of {done:?}", events.len());

    let budget = Budget { samples: arguments.samples, seed, ..Budget::default() };
    let model = subject.crash_model();
    let explored = explore(subject, model, budget, None, &events, arguments.jobs.max(1));

    let seconds = begin.elapsed().as_secs_f64();
    match explored {
        Ok(statistics) if !arguments.mutants => {
            print_statistics(name, &statistics, seconds);
            Ok(())
        }
        Ok(statistics) => {
            print_statistics(name, &statistics, seconds);
            let begin = Instant::now();
            let verdicts =
                try_mutants(subject, &events, budget, &statistics, arguments.jobs.max(1));
            print_verdicts(name, &verdicts, begin.elapsed().as_secs_f64())
        }
        Err(violation) => {
            println!("{name}: VIOLATION after {seconds:.1} s: {violation}");
            Err(())
        }
    }
}

fn print_statistics(name: &str, statistics: &Statistics, seconds: f64) {
    let Statistics { points, sampled, images, nested_runs, process_crashes, .. } = statistics;
    println!("{name}: {points} crash points, {sampled} of them sampled; {images} images");
    for (depth, images) in &statistics.nested_images {
        println!("{name}: {images} images after {depth} interrupted recoveries");
    }
    println!("{name}: {nested_runs} recoveries explored, {process_crashes} after a process crash");
    for (site, times) in &statistics.sites {
        println!("{name}: {times:>8} × {site}");
    }
    println!("{name}: 0 violations in {} images, {seconds:.1} s", statistics.all_images());
}
