//! The `quorate-sim` command. It runs seeds, and prints each failure with a command that reproduces
//! it.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "outside of the runs")]

use anyhow::{Result, anyhow, bail};
use clap::Parser;
use parking_lot::Mutex;
use quorate_consensus::trace::Trace;
use quorate_sim::simulator;
use quorate_simulator::{
    Counts, Coverage, CoveredBy, Focus, Outcome, Point, Remedy, RunKind, Scenario, attempt,
    parse_seeds,
};
use std::collections::BTreeMap;
use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Run whole clusters with simulated time, network and disks
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Print one line per event
    #[arg(long)]
    trace: bool,
    /// Print the steps of all consensus cores, as input for `tests/proof/conform.py`
    #[arg(long, requires = "seed", conflicts_with = "trace")]
    steps: bool,
    /// Run seeds A up to but excluding B (`A..B`), or N new seeds (`fresh:N`)
    #[arg(long)]
    seeds: Option<String>,
    /// Run new seeds for this many minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// First run the seeds in this file (one per line; text after the seed is ignored)
    #[arg(long)]
    regressions: Option<std::path::PathBuf>,
    /// Destroy a quorum of disks in each run, which may force the simulated operator to recover the
    /// cluster or restore a backup
    #[arg(long)]
    disasters: bool,
    /// Use passive followers in each run, so that a completed one-sided write counts as a vote
    #[arg(long, conflicts_with = "disasters")]
    passive: bool,
    /// Limit the throughput of disks, links and state machines in each run, and overload them with
    /// a burst of commands
    #[arg(long, conflicts_with_all = ["disasters", "passive"])]
    overload: bool,
    /// Run many shards on four hosts, while an operator creates, moves, deletes and restores them
    #[arg(
        long,
        conflicts_with_all = ["disasters", "passive", "overload", "focus", "steps"]
    )]
    shards: bool,
    /// Fail if any simulated fault was never injected or never observed, or if a fault injection
    /// point in Quorate's code was never hit
    #[arg(long)]
    covered: bool,
    /// Print the fault catalogue, and what tests each entry
    #[arg(long)]
    catalogue: bool,
    /// Comma-separated subjects that every run must exercise
    #[arg(
        long,
        value_name = "SUBJECTS",
        conflicts_with_all = ["disasters", "passive", "overload"]
    )]
    focus: Option<Focus>,
    /// Stop at the first seed that fails, and print only the seed and the violation
    #[arg(long)]
    fail_fast: bool,
}

/// Number of trace lines shown per failure.
const LINES: usize = 60;
/// Number of failures shown in full. Further ones are only counted.
const SHOWN: usize = 5;

fn main() -> ExitCode {
    // Silence the panic hook, because a panic in the code under test is reported with its seed.
    std::panic::set_hook(Box::new(|_| {}));
    match try_main(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(what) => {
            eprintln!("{what}");
            ExitCode::from(2)
        }
    }
}

fn try_main(arguments: &Arguments) -> Result<bool> {
    if arguments.catalogue {
        catalogue();
        return Ok(true);
    }

    let run_kind = match arguments.focus {
        Some(focus) => RunKind::Focused(focus),
        None if arguments.disasters => RunKind::Disaster,
        None if arguments.passive => RunKind::Passive,
        None if arguments.overload => RunKind::Overload,
        None if arguments.shards => RunKind::Shards,
        None => RunKind::Plain,
    };

    if let Some(seed) = arguments.seed {
        if arguments.steps {
            return print_steps(seed, run_kind);
        }
        return Ok(one(seed, run_kind, arguments.trace));
    }

    let mut seeds: Vec<u64> = Vec::new();
    if let Some(path) = &arguments.regressions {
        let text = std::fs::read_to_string(path)?;
        let first = |line: &str| line.split_whitespace().next().map(str::to_owned);
        for word in text.lines().filter_map(first).filter(|word| !word.starts_with('#')) {
            seeds.push(
                word.parse()
                    .map_err(|_| anyhow!("'{word}' is not a valid seed; expected a number"))?,
            );
        }
    }

    let mut deadline = None;
    let mut fresh = 0..0;
    if let Some(minutes) = arguments.minutes {
        deadline = Some(Instant::now() + Duration::from_secs(minutes * 60));
        fresh = parse_seeds("fresh:1")?.start..u64::MAX;
    } else if let Some(text) = &arguments.seeds {
        fresh = parse_seeds(text)?;
    } else if seeds.is_empty() {
        fresh = parse_seeds("fresh:100")?;
    }

    println!("seeds: {} regressions, then {}..", seeds.len(), fresh.start);
    let plan = Plan { kept: seeds, fresh, deadline, run_kind, fail_fast: arguments.fail_fast };
    let sum = many(&plan, arguments.jobs.max(1));
    let covered = !arguments.covered || is_covered(&sum);
    Ok(sum.failures.is_empty() && covered)
}

/// The seeds to run, and how.
struct Plan {
    kept: Vec<u64>,
    fresh: std::ops::Range<u64>,
    deadline: Option<Instant>,
    run_kind: RunKind,
    fail_fast: bool,
}

fn catalogue() {
    for scenario in Scenario::ALL {
        let covered_by = match scenario.covered_by() {
            CoveredBy::Simulated => "simulated".to_owned(),
            CoveredBy::Elsewhere(elsewhere) => elsewhere.to_owned(),
        };
        println!("{scenario:?}: {}\n    {covered_by}", scenario.description());
    }
}

/// Prints what the runs did not cover. Returns true if they covered everything.
fn is_covered(sum: &Sum) -> bool {
    let scenarios = sum.coverage.missed();
    for scenario in &scenarios {
        println!("MISSED: {scenario:?} ({})", scenario.description());
    }
    let points = Point::ALL.iter().zip(sum.buggify).filter(|(_, hits)| *hits == 0);
    let points: Vec<_> = points.map(|(point, _)| point).collect();
    for point in &points {
        println!("MISSED: {point:?}");
    }
    if sum.store_commands == 0 {
        println!("MISSED: commands of the key-value store");
    }
    // The others need a disaster: see `tests/seeds.rs`.
    let mut remedies = vec![Remedy::Wait, Remedy::Replace, Remedy::Rebuild];
    remedies.retain(|remedy| !sum.remedies.contains_key(remedy));
    for remedy in &remedies {
        println!("MISSED: {remedy:?}");
    }
    scenarios.is_empty() && points.is_empty() && remedies.is_empty() && sum.store_commands > 0
}

fn print_steps(seed: u64, run_kind: RunKind) -> Result<bool> {
    let steps = Trace::new(Arc::new(|line| println!("{line}")));
    if !steps.is_on() {
        bail!("this build cannot record steps; build without `--release`");
    }
    let outcome = simulator(run_kind).run_recorded(seed, steps);
    outcome.violation.map_or(Ok(true), |violation| bail!(violation))
}

fn one(seed: u64, run_kind: RunKind, trace: bool) -> bool {
    let outcome = simulator(run_kind).run_traced(seed);
    if trace {
        let mut out = std::io::stdout().lock();
        for line in &outcome.trace {
            // The reader has closed the pipe.
            if writeln!(out, "{line}").is_err() {
                break;
            }
        }
    }
    println!(
        "seed {seed}: {} events, {:.1} simulated seconds, {} slots, trace {:016x}",
        outcome.events,
        outcome.nanos as f64 / 1e9,
        outcome.commits,
        outcome.hash
    );
    match &outcome.violation {
        None => true,
        Some(what) => {
            explain(seed, run_kind, what, &outcome.trace);
            false
        }
    }
}

fn explain(seed: u64, run_kind: RunKind, what: &str, trace: &[String]) {
    println!("\nseed {seed} FAILED: {what}");
    println!("commit {}", commit());
    let (items, all) = simulator(run_kind).shrink(seed, what);
    if all > 0 {
        println!("{} of the {all} faults are enough to reproduce it:", items.len());
    }
    for item in &items {
        println!("  {item}");
    }
    println!("end of the trace ({} lines):", trace.len());
    for line in trace.iter().skip(trace.len().saturating_sub(LINES)) {
        println!("  {line}");
    }
    let run_kind = match run_kind {
        RunKind::Plain => String::new(),
        RunKind::Disaster => " --disasters".to_owned(),
        RunKind::Passive => " --passive".to_owned(),
        RunKind::Overload => " --overload".to_owned(),
        RunKind::Shards => " --shards".to_owned(),
        RunKind::Focused(focus) => format!(" --focus {focus}"),
    };
    println!("reproduce: cargo run -p quorate-sim -- --seed {seed}{run_kind} --trace");
}

fn commit() -> String {
    let output = std::process::Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    let text = output.ok().filter(|output| output.status.success());
    text.map_or_else(
        || "unknown".to_owned(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

#[derive(Default)]
struct Sum {
    runs: u64,
    events: u64,
    nanos: u64,
    commits: u64,
    leaderships: u64,
    passive_votes: u64,
    fences: u64,
    checked: u64,
    store_commands: u64,
    stale_reads: u64,
    probes: u64,
    faults: u64,
    remedies: BTreeMap<Remedy, u64>,
    changes: u64,
    transfers: u64,
    coverage: Coverage,
    buggify: [u64; Point::ALL.len()],
    failures: Vec<(u64, String)>,
}

impl Sum {
    fn add(&mut self, outcome: Outcome) {
        self.runs += 1;
        self.events += outcome.events;
        self.nanos += outcome.nanos;
        self.commits += outcome.commits;
        self.leaderships += outcome.leaderships;
        self.passive_votes += outcome.passive_votes;
        self.fences += outcome.fences;
        self.checked += outcome.checked;
        self.store_commands += outcome.application_commands;
        self.stale_reads += outcome.stale_reads;
        self.probes += outcome.probes;
        self.faults += outcome.faults;
        for remedy in outcome.remedies {
            *self.remedies.entry(remedy).or_default() += 1;
        }
        self.changes += outcome.changes;
        self.transfers += outcome.transfers;
        self.coverage.add(&outcome.coverage);
        for (sum, hits) in self.buggify.iter_mut().zip(outcome.buggify) {
            *sum += hits;
        }
        if let Some(what) = outcome.violation {
            println!("seed {} FAILED: {}", outcome.seed, what.lines().next().unwrap_or_default());
            self.failures.push((outcome.seed, what));
        }
    }
}

/// Runs `seed`. A panic while the run is set up or torn down also fails the seed. Otherwise it
/// would end the worker, and nothing would name the seed.
fn run_caught(seed: u64, run_kind: RunKind) -> Outcome {
    attempt(|| simulator(run_kind).run(seed)).unwrap_or_else(|panic| Outcome {
        seed,
        violation: Some(format!("panic: {panic}")),
        ..Outcome::default()
    })
}

fn many(plan: &Plan, jobs: usize) -> Sum {
    let Plan { kept, fresh, deadline, run_kind, fail_fast } = plan;
    let cpu = cpu_seconds();
    let begin = Instant::now();
    let next = AtomicU64::new(0);
    let sum = Mutex::new(Sum::default());
    let reported = AtomicU64::new(0);

    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let seed = match kept.get(index as usize) {
                        Some(seed) => *seed,
                        None => fresh.start.saturating_add(index - kept.len() as u64),
                    };
                    let is_fresh = index >= kept.len() as u64;
                    if is_fresh && seed >= fresh.end
                        || deadline.is_some_and(|deadline| Instant::now() > deadline)
                    {
                        return;
                    }
                    let outcome = run_caught(seed, *run_kind);
                    let mut sum = sum.lock();
                    if *fail_fast && !sum.failures.is_empty() {
                        return;
                    }
                    sum.add(outcome);
                    let seconds = begin.elapsed().as_secs();
                    if seconds / 10 > reported.swap(seconds / 10, Ordering::Relaxed) {
                        println!("{seconds} s: {} seeds, {} failed", sum.runs, sum.failures.len());
                    }
                }
            });
        }
    });

    let sum = sum.into_inner();
    if *fail_fast && !sum.failures.is_empty() {
        return sum;
    }

    report(&sum, begin.elapsed(), cpu_seconds() - cpu);
    for (seed, what) in sum.failures.iter().take(SHOWN) {
        explain(*seed, *run_kind, what, &simulator(*run_kind).run_traced(*seed).trace);
    }
    sum
}

/// User and system time of this process in seconds; 0 if the system does not report it.
fn cpu_seconds() -> f64 {
    let text = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The process name may contain any text, so count from its end: utime and stime are fields 14
    // and 15, in ticks of 10 ms.
    let after = text.rsplit(')').next().unwrap_or_default();
    let ticks =
        after.split_whitespace().skip(11).take(2).filter_map(|word| word.parse::<f64>().ok());
    ticks.sum::<f64>() / 100.0
}

fn report(sum: &Sum, elapsed: Duration, cpu: f64) {
    let seconds = elapsed.as_secs_f64().max(0.001);
    let cpu = cpu.max(0.001);
    println!("\n{:<30} {:>10} {:>10}", "fault", "injected", "observed");

    let simulated =
        Scenario::ALL.iter().filter(|scenario| scenario.covered_by() == CoveredBy::Simulated);
    let mut injected_all = 0;
    for scenario in simulated {
        let Counts { injected, observed } = sum.coverage.of(*scenario);
        injected_all += injected;
        println!("{:<30} {injected:>10} {observed:>10}", format!("{scenario:?}"));
    }
    println!("\n{:<30} {:>10}", "fault injection point", "times");
    for (point, hits) in Point::ALL.iter().zip(sum.buggify) {
        println!("{:<30} {hits:>10}", format!("{point:?}"));
    }
    let mut kinds: BTreeMap<&str, u64> = BTreeMap::new();
    for (_, what) in &sum.failures {
        *kinds.entry(what.split(':').next().unwrap_or_default()).or_default() += 1;
    }

    println!("\nseeds               {} in {seconds:.0} s", sum.runs);
    println!(
        "CPU time            {cpu:.1} s: {:.1} seeds per second per core",
        sum.runs as f64 / cpu
    );
    println!(
        "events              {}: {:.0} per seed, {:.0} per second per core",
        sum.events,
        sum.events as f64 / sum.runs.max(1) as f64,
        sum.events as f64 / cpu
    );

    let simulated = sum.nanos as f64 / 1e9;
    println!("simulated time      {simulated:.0} s: {:.0} times the CPU time", simulated / cpu);
    println!("faults injected     {injected_all}");
    println!("faults planned      {}", sum.faults);
    println!("slots committed     {}", sum.commits);
    println!("leader changes      {}", sum.leaderships);

    if sum.passive_votes + sum.fences > 0 {
        println!("passive votes       {}, and {} fences", sum.passive_votes, sum.fences);
    }
    println!("membership changes  {}", sum.changes);
    println!("leader transfers    {}", sum.transfers);
    println!("operations checked  {}", sum.checked);
    println!("store commands      {}", sum.store_commands);
    println!("stale reads checked {}", sum.stale_reads);
    println!("disks checked       {}", sum.probes);
    println!("runs by remedy      {:?}", sum.remedies);
    println!("failures            {} {kinds:?}", sum.failures.len());
}
