//! Runs the fuzz targets for a limited time on stable Rust. CI runs this for every change.
//!
//! ```text
//! bounded --seconds 40                  run all targets, 40 seconds in total
//! bounded --seconds 60 --target config  run one target
//! bounded --target config --replay FILE run one input
//! bounded --target config --seeds DIR   write the built-in seeds for cargo-fuzz
//! ```
#![forbid(unsafe_code)]

use parking_lot::Mutex;
use quorate_fuzz::{Mutator, TARGETS, Target};
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Timeout for one execution. Exceeding it is a finding.
const EXECUTION_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct Options {
    seconds: f64,
    target: Option<String>,
    seed: Option<u64>,
    replay: Option<PathBuf>,
    seeds: Option<PathBuf>,
}

fn main() -> ExitCode {
    match options().and_then(|options| run(&options)) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(findings) => {
            println!("{findings} findings");
            ExitCode::FAILURE
        }
        Err(what) => {
            eprintln!("{what}");
            ExitCode::from(2)
        }
    }
}

fn options() -> Result<Options, String> {
    let mut options = Options { seconds: 10.0, ..Options::default() };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| format!("{word} needs a value"))?;
        let wrong = |_| format!("{word} {value}: not a number");

        match word.as_str() {
            "--seconds" => options.seconds = value.parse().map_err(|_| wrong(()))?,
            "--seed" => options.seed = Some(value.parse().map_err(|_| wrong(()))?),
            "--target" => options.target = Some(value),
            "--replay" => options.replay = Some(value.into()),
            "--seeds" => options.seeds = Some(value.into()),
            _ => return Err(format!("unknown option {word}; see tests/fuzz/README.md")),
        }
    }
    Ok(options)
}

fn run(options: &Options) -> Result<usize, String> {
    let chosen: Vec<Target> = TARGETS
        .into_iter()
        .filter(|target| options.target.as_ref().is_none_or(|name| name == target.name))
        .collect();
    let first = chosen.first().ok_or_else(|| {
        let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
        format!("unknown target; available: {}", names.join(" "))
    })?;

    let watchdog = Watchdog::start();
    if let Some(directory) = &options.seeds {
        return write_seeds(&chosen, directory);
    }
    if let Some(file) = &options.replay {
        let input = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
        let finding = watchdog.execute(first, &input);
        println!("{}: {}", first.name, finding.as_deref().unwrap_or("no finding"));
        return Ok(usize::from(finding.is_some()));
    }

    let seed = options.seed.unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.as_nanos() as u64
    });
    println!("seed {seed}");

    let each = Duration::from_secs_f64(options.seconds.max(0.0) / chosen.len() as f64);
    let mut findings = 0;
    for target in &chosen {
        findings += usize::from(fuzz(target, seed, each, &watchdog)?);
    }
    Ok(findings)
}

fn write_seeds(chosen: &[Target], directory: &Path) -> Result<usize, String> {
    for target in chosen {
        let directory = directory.join(target.name);
        let wrong = |error| format!("{}: {error}", directory.display());
        std::fs::create_dir_all(&directory).map_err(wrong)?;
        for (index, seed) in (target.seeds)().iter().enumerate() {
            std::fs::write(directory.join(format!("seed-{index:02}")), seed).map_err(wrong)?;
        }
    }
    Ok(0)
}

/// Replays the corpus, then mutates it until the time is over. Stops at the first finding.
fn fuzz(target: &Target, seed: u64, time: Duration, watchdog: &Watchdog) -> Result<bool, String> {
    let mut pool = (target.seeds)();
    let built_in = pool.len();
    pool.extend(corpus(target.name)?);

    let begin = Instant::now();
    let mut executions = 0u64;
    let mut mutator = Mutator::new(seed);

    loop {
        let input = match pool.get(executions as usize) {
            Some(known) => known.clone(),
            None if begin.elapsed() >= time => break,
            None => mutator.next(&pool),
        };
        executions += 1;

        if let Some(what) = watchdog.execute(target, &input) {
            println!("{}: execution {executions} of seed {seed}: {what}", target.name);
            report(target.name, &input);
            return Ok(true);
        }
    }

    let rate = executions as f64 / begin.elapsed().as_secs_f64();
    let files = pool.len() - built_in;
    println!(
        "{:<14} {executions:>9} executions {rate:>9.0}/s  {built_in} seeds, {files} corpus files",
        target.name
    );
    Ok(false)
}

/// Reads the inputs in the repository.
fn corpus(name: &str) -> Result<Vec<Vec<u8>>, String> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
    let Ok(entries) = std::fs::read_dir(&directory) else { return Ok(Vec::new()) };
    let mut paths: Vec<PathBuf> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.is_file())
        .collect();

    paths.sort();
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
    };
    paths.iter().map(read).collect()
}

/// Prints an input and the command that replays it.
fn report(name: &str, input: &[u8]) {
    let hex = input.iter().fold(String::new(), |mut hex, byte| {
        // Writing into a String cannot fail.
        let _ = write!(hex, "{byte:02x}");
        hex
    });

    println!("input of {} bytes: {hex}", input.len());
    println!("replay: echo {hex} | xxd -r -p > finding");
    println!(
        "        cargo run -p quorate-fuzz -- \
         --target {name} --replay finding"
    );
}

/// Reports an execution that times out.
struct Watchdog {
    /// Start of the current execution: milliseconds since `start` plus 1, or 0 if none runs.
    since: Arc<AtomicU64>,
    current: Arc<Mutex<(&'static str, Vec<u8>)>>,
    start: Instant,
    /// Source location of the last panic.
    location: Arc<Mutex<String>>,
}

impl Watchdog {
    fn start() -> Self {
        let since = Arc::new(AtomicU64::new(0));
        let start = Instant::now();

        let current = Arc::new(Mutex::new(("", Vec::new())));
        let watched = Arc::clone(&since);
        let shown = Arc::clone(&current);
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(EXECUTION_MAX / 10);
                let began = watched.load(Ordering::SeqCst);
                let now = start.elapsed().as_millis() as u64;
                if began != 0 && now.saturating_sub(began) > EXECUTION_MAX.as_millis() as u64 {
                    let current = shown.lock();
                    println!("{}: timeout after {EXECUTION_MAX:?}", current.0);
                    report(current.0, &current.1);
                    std::process::exit(1);
                }
            }
        });

        // Findings are printed with their input, so the hook only stores the location.
        let location = Arc::new(Mutex::new(String::new()));
        let noted = Arc::clone(&location);
        std::panic::set_hook(Box::new(move |panic| {
            let at = panic.location().map(ToString::to_string).unwrap_or_default();
            *noted.lock() = at;
        }));
        Self { since, current, start, location }
    }

    /// Runs a target once. Returns the finding, if there is one.
    fn execute(&self, target: &Target, input: &[u8]) -> Option<String> {
        {
            let mut current = self.current.lock();
            current.0 = target.name;
            current.1.clear();
            current.1.extend_from_slice(input);
        }

        self.since.store(1 + self.start.elapsed().as_millis() as u64, Ordering::SeqCst);

        let mut outcome = Ok(());
        let memory = allocation_counter::measure(|| {
            outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
        });
        self.since.store(0, Ordering::SeqCst);

        if let Err(panic) = outcome {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            let location = self.location.lock();
            return Some(format!("panic at {location}: {}", text.unwrap_or("of an unknown kind")));
        }

        let used = memory.bytes_max;
        let max = target.allocation_max;
        (used > max).then(|| format!("{used} bytes allocated, limit {max}"))
    }
}
