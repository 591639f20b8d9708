//! Builds the test suites from mutated sources, and runs them for each mutation.

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use super::{Mutation, catalogue, mutated};
use crate::report::Report;
use crate::workspace::{cargo, output, root};

/// Directory of the mutated sources and their build. In the workspace's own build directory, cargo
/// would replace the real crates by the mutated ones, which have the same names.
const COPY: &str = "target/mutations";

/// Environment variable with the name of the active mutation.
const VARIABLE: &str = "QUORATE_MUTATION";

/// The suites, each with its package and binary.
const SUITES: [(&str, &str, &str); 8] = [
    ("crash", "quorate-crash", "quorate-crash"),
    ("contracts", "quorate-protocol-tests", "contracts"),
    ("scripts", "quorate-protocol-tests", "scripts"),
    ("walks", "quorate-protocol-tests", "random_walk"),
    ("sim", "quorate-sim", "quorate-sim"),
    ("redis", "quorate-sim-redis", "quorate-sim-redis"),
    ("conform", "quorate-protocol-tests", "steps"),
    ("rdma", "quorate-transport-rdma", "quorate_transport_rdma"),
];

/// Last seed to search for a failure.
const SEED_MAX: u64 = 3_000;
/// The same for the simulator of Redis clients, whose runs are ten times as long.
const REDIS_SEED_MAX: u64 = 100;

/// Timeout for a test under a mutation, which may make it hang. A test that times out counts as
/// failed.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for searches, and for all runs without a mutation. These always terminate, and a busy
/// machine must not make them look like failures.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Which mutations to run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Selection {
    All,
    /// Those whose names contain this text.
    Only(String),
    /// This number of mutations, selected at random.
    Random(usize),
}

/// Splits `command` into its suite and the options.
pub(super) fn suite(command: &str) -> Option<(&'static str, Vec<&str>)> {
    let mut words = command.split_whitespace();
    let name = words.next()?;
    let (suite, ..) = SUITES.iter().find(|(suite, ..)| *suite == name)?;
    Some((suite, words.collect()))
}

/// Runs each selected mutation under the suites that must detect it.
pub(crate) fn run(selection: &Selection) -> Result<Report> {
    let all = catalogue()?;
    let texts = mutated(&all).map_err(|faults| anyhow!(faults.join("\n")))?;
    copy(texts)?;
    let selected = select(&all, selection);
    let commands = selected.iter().flat_map(|mutation| &mutation.found_by);
    let needed: Vec<_> = commands.filter_map(|command| Some(suite(command)?.0)).collect();
    let suites = Suites { programs: build(&needed)?, passed: Mutex::default() };

    let next = AtomicUsize::new(0);
    let missed = Mutex::new(Vec::new());
    let work = || {
        while let Some(mutation) = selected.get(next.fetch_add(1, Ordering::Relaxed)) {
            let start = Instant::now();
            let mut printed = Vec::new();
            for command in &mutation.found_by {
                match suites.detects(command, &mutation.name) {
                    Ok(what) => printed.push(format!("{command}: {what}")),
                    Err(what) => {
                        printed.push(format!("NOT FOUND by {command}: {what:#}"));
                        let fault = format!("{}: {command}: {what}", mutation.name);
                        missed.lock().push(fault);
                    }
                }
            }
            let seconds = start.elapsed().as_secs();
            println!("{:<26} {seconds:>4} s  {}", mutation.name, printed.join("; "));
        }
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));

    let mut report = Report::new("mutations", "mutations");
    report.checked(selected.len());
    let missed = missed.into_inner();
    let is_missed = |mutation: &&&Mutation| {
        missed.iter().any(|fault: &String| fault.starts_with(&format!("{}:", mutation.name)))
    };
    let found = selected.len() - selected.iter().filter(is_missed).count();
    report.note(format!("{found} of {} found", selected.len()));
    missed.into_iter().for_each(|fault| report.fault(fault));
    Ok(report)
}

fn select<'a>(all: &'a [Mutation], selection: &Selection) -> Vec<&'a Mutation> {
    match selection {
        Selection::All => all.iter().collect(),
        Selection::Only(text) => all.iter().filter(|one| one.name.contains(text)).collect(),
        Selection::Random(count) => {
            let since = UNIX_EPOCH.elapsed().unwrap_or_default();
            let mut state = since.as_nanos() as u64;
            let mut left: Vec<&Mutation> = all.iter().collect();
            let mut draw = |_| {
                // Knuth's MMIX generator.
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(0x1405_7b7e_f767_814f);
                left.swap_remove((state >> 33) as usize % left.len())
            };
            (0..(*count).min(all.len())).map(&mut draw).collect()
        }
    }
}

/// Writes the mutated copy of all tracked files. Unchanged files are not written, so that a
/// repeated run compiles little.
fn copy(mut texts: BTreeMap<&str, String>) -> Result<()> {
    let directory = root().join(COPY).join("source");
    let read = |path: &str| fs::read(root().join(path)).map_err(|error| anyhow!("{path}: {error}"));
    for (library, line) in [
        ("consensus/src/lib.rs", "\npub mod mutation;\n"),
        // Re-exported because the server and its Redis front end don't depend on quorate-consensus.
        ("quorate/src/lib.rs", "\npub use quorate_consensus::mutation;\n"),
    ] {
        let text = match texts.remove(library) {
            Some(text) => text,
            None => String::from_utf8_lossy(&read(library)?).into_owned(),
        };
        texts.insert(library, text + line);
    }
    texts.insert("consensus/src/mutation.rs", module());

    let tracked = output(Command::new("git").arg("ls-files").current_dir(root()))?;
    let others = tracked.lines().filter(|path| !texts.contains_key(path));
    let others = others.filter(|path| root().join(path).is_file());
    let mut files: Vec<(&str, Vec<u8>)> = Vec::new();
    for path in others {
        files.push((path, read(path)?));
    }
    files.extend(texts.into_iter().map(|(path, text)| (path, text.into_bytes())));

    // Remove stale files from the copy: cargo could build them as tests or hit a module clash.
    let list = directory.with_file_name("files");
    let paths: Vec<&str> = files.iter().map(|(path, _)| *path).collect();
    let previous = fs::read_to_string(&list).unwrap_or_default();
    for stale in previous.lines().filter(|path| !paths.contains(path)) {
        // It may be gone already.
        let _ = fs::remove_file(directory.join(stale));
    }
    let listed = fs::create_dir_all(&directory).and_then(|()| fs::write(&list, paths.join("\n")));
    listed.with_context(|| list.display().to_string())?;

    for (path, bytes) in files {
        let to = directory.join(path);
        if fs::read(&to).is_ok_and(|there| there == bytes) {
            continue;
        }
        let written = to.parent().map_or(Ok(()), fs::create_dir_all);
        written.and_then(|()| fs::write(&to, bytes)).map_err(|error| anyhow!("{path}: {error}"))?;
    }
    Ok(())
}

/// Source of the module that reads the active mutation.
fn module() -> String {
    format!(
        "//! Which mutation is active.
extern crate std;

static ACTIVE: std::sync::LazyLock<std::string::String> =
    std::sync::LazyLock::new(|| std::env::var({VARIABLE:?}).unwrap_or_default());

/// Whether this mutation is active.
#[inline]
pub fn active(name: &str) -> bool {{
    *ACTIVE == name
}}
"
    )
}

/// Builds the `needed` suites in the copy, and returns each suite's binary.
fn build(needed: &[&str]) -> Result<BTreeMap<&'static str, PathBuf>> {
    let directory = root().join(COPY);
    let command = |verb| {
        let mut build = cargo();
        build
            .current_dir(directory.join("source"))
            .env("CARGO_TARGET_DIR", directory.join("build"));
        build.env("RUSTFLAGS", "--cap-lints=allow");
        let format = "--message-format=json-render-diagnostics";
        build.args([verb, "-q", "--locked", "--profile=search", format]);
        build
    };

    let mut build = command("build");
    build.arg("--bins");
    // The replay against the model also runs the simulator, and most mutations need it anyway.
    build.args(["-p", "quorate-sim"]);
    for (suite, package, target) in SUITES {
        if needed.contains(&suite) && suite != "rdma" {
            build.args(["-p", package]);
            if matches!(suite, "contracts" | "scripts" | "walks") {
                build.args(["--test", target]);
            }
        }
    }
    let mut printed = String::new();
    if needed.iter().any(|suite| *suite != "rdma") {
        printed += &output(&mut build)?;
    }

    // Unit tests need a separate command, because `--lib` would build them for all packages above.
    if needed.contains(&"rdma") {
        let mut test = command("test");
        printed += &output(test.args(["--no-run", "--lib", "-p", "quorate-transport-rdma"]))?;
    }

    let messages = printed.lines().filter_map(|line| serde_json::from_str(line).ok());
    let messages: Vec<serde_json::Value> = messages.collect();
    let mut programs = BTreeMap::new();
    for (suite, _, target) in SUITES.into_iter().filter(|(suite, ..)| needed.contains(suite)) {
        let built = messages.iter().filter(|message| message["target"]["name"] == target);
        let path = built.filter_map(|message| message["executable"].as_str()).next_back();
        programs.insert(suite, path.with_context(|| format!("{target} was not built"))?.into());
    }
    Ok(programs)
}

struct Suites {
    programs: BTreeMap<&'static str, PathBuf>,
    /// Whether each command passes without a mutation.
    passed: Mutex<BTreeMap<String, bool>>,
}

impl Suites {
    /// Checks that `command` fails with the mutation `name` and passes without it. Returns the
    /// failure, or the reason why the mutation was not detected.
    fn detects(&self, command: &str, name: &str) -> Result<String> {
        let (suite, mut options) = suite(command).context("unknown suite")?;
        let mut program = self.programs[suite].as_path();
        let replay = root().join("tests/proof/conform.py");
        if suite == "conform" {
            // Use only random runs, because a script would trivially catch the bug that it was
            // written for.
            let directory = program.parent().and_then(Path::to_str).context("no directory")?;
            options.extend(["--no-scripts", "--fail-fast", "--programs", directory]);
            program = &replay;
        }
        match suite {
            "sim" => return simulate(program, &options, name, SEED_MAX),
            "redis" => return simulate(program, &options, name, REDIS_SEED_MAX),
            // Also run ignored tests, but skip `long_` ones unless the command has `--ignored`.
            "walks" | "rdma" if !options.contains(&"--ignored") => {
                options.extend(["--include-ignored", "--skip", "long_"]);
            }
            _ => {}
        }
        let mut passed = self.passed.lock();
        if !passed.contains_key(command) {
            let failure = fails(program, &options, None, SEARCH_TIMEOUT)?;
            passed.insert(command.to_owned(), failure.is_none());
        }
        if !passed[command] {
            bail!("it also fails without a mutation");
        }
        drop(passed);
        let timeout = if suite == "conform" { SEARCH_TIMEOUT } else { TIMEOUT };
        let printed = fails(program, &options, Some(name), timeout)?
            .context("it still passes with the mutation")?;
        Ok(what_failed(&printed))
    }
}

/// The first seed that fails with the mutation `name` and passes without.
fn simulate(program: &Path, options: &[&str], name: &str, last: u64) -> Result<String> {
    let run = |first: u64, end: u64, name| {
        let seeds = format!("{first}..{end}");
        let options = [&["--fail-fast", "--seeds", &seeds], options].concat();
        fails(program, &options, name, SEARCH_TIMEOUT)
    };
    let mut first = 1;
    while first <= last {
        let printed = run(first, last + 1, Some(name))?;
        let printed = printed.with_context(|| format!("no failure up to seed {last}"))?;
        let failure = printed.lines().find_map(|line| {
            let (seed, what) = line.strip_prefix("seed ")?.split_once(" FAILED: ")?;
            Some((seed.parse::<u64>().ok()?, what))
        });
        let Some((seed, what)) = failure else {
            bail!("cannot find a seed in this output: {printed}")
        };
        if run(seed, seed + 1, None)?.is_none() {
            return Ok(format!("seed {seed}: {what}"));
        }
        first = seed + 1;
    }
    Err(anyhow!("every failing seed also fails without the mutation"))
}

/// Runs a binary with the mutation `name`, or with none. Returns its output if it fails.
fn fails(
    program: &Path,
    options: &[&str],
    name: Option<&str>,
    timeout: Duration,
) -> Result<Option<String>> {
    static RUNS: AtomicUsize = AtomicUsize::new(0);
    let number = RUNS.fetch_add(1, Ordering::Relaxed);
    let path = root().join(COPY).join(format!("output-{number}.txt"));
    let log = File::create(&path)?;
    let errors = log.try_clone()?;
    let mut command = Command::new(program);
    command.args(options).current_dir(root().join(COPY).join("source/tests/protocol"));
    command.stdin(Stdio::null()).stdout(log).stderr(errors).env("RUST_BACKTRACE", "0");
    match name {
        Some(name) => command.env(VARIABLE, name),
        None => command.env_remove(VARIABLE),
    };
    let mut child = command.spawn().with_context(|| program.display().to_string())?;
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break Some(status);
        }
        if start.elapsed() > timeout {
            let _ = child.kill();
            let _ = child.wait();
            break None;
        }
        thread::sleep(Duration::from_millis(10));
    };
    let printed = fs::read(&path)?;
    let _ = fs::remove_file(&path);
    Ok(match status {
        Some(status) if status.success() => None,
        Some(_) => Some(String::from_utf8_lossy(&printed).into_owned()),
        None => Some(format!("timed out after {} s", timeout.as_secs())),
    })
}

/// Picks the line that best describes a failure: the first error from the model, a script or a
/// test, or else the last line.
fn what_failed(printed: &str) -> String {
    if let Some(rejection) = printed.lines().find_map(|line| line.strip_prefix("REFUSED: ")) {
        return rejection.to_owned();
    }
    let words = printed.split(|character: char| character.is_whitespace() || character == ':');
    let mut scripts = words.filter(|word| word.ends_with(".script"));
    if let Some(script) = scripts.next().and_then(|path| path.rsplit('/').next()) {
        return script.to_owned();
    }
    let mut tests = printed.lines().filter_map(|line| {
        line.strip_prefix("test ")?.split_once(" ... FAILED").map(|(name, _)| name.to_owned())
    });
    tests.next().unwrap_or_else(|| printed.lines().last().unwrap_or("failed").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_failed_is_a_script_or_a_test_or_the_last_line() {
        assert_eq!(what_failed("/a/scripts/b.script:3\n/a/scripts/c.script:9"), "b.script");
        assert_eq!(what_failed("test a::b ... FAILED\ntest c ... ok"), "a::b");
        assert_eq!(what_failed("states\nbroken"), "broken");
    }

    #[test]
    fn a_command_is_a_suite_with_options() {
        assert_eq!(suite("sim --focus members"), Some(("sim", vec!["--focus", "members"])));
        assert_eq!(suite("simulator"), None);
    }

    #[test]
    fn a_selection_takes_each_mutation_once() {
        let edit = Vec::new();
        let one = Mutation {
            name: "A".into(),
            about: String::new(),
            rules: Vec::new(),
            found_by: Vec::new(),
            edit,
        };
        let all = [one.clone(), Mutation { name: "AB".into(), ..one }];
        let names = |selection| {
            let mut names: Vec<_> =
                select(&all, &selection).into_iter().map(|one| one.name.clone()).collect();
            names.sort();
            names.join(",")
        };
        assert_eq!(names(Selection::Random(5)), "A,AB");
        assert_eq!(names(Selection::Only("B".into())), "AB");
    }
}
