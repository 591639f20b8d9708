//! `quorate-soft-roce run`, and the parts of it that `lab` shares.

use crate::output::{self, History, Labeled};
use crate::traffic::{Packets, REQUIRE_RDMA};
use crate::{Accelerator, Location, Options, RunArgs};
use anyhow::{Context, Result, bail};
use quorate_soft_roce::{Builder, Host, Lab, Pmem, Program, Status, agent, requirements, rxe};
use serde::{Deserialize, Serialize};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The exit code when the command succeeds, but doesn't meet `--require-rdma`.
const NO_RDMA: u8 = 123;
/// The exit code when the command times out, the same as for timeout(1).
pub(crate) const TIMED_OUT: u8 = 124;
/// The exit code when this tool fails, as opposed to the command that it runs.
pub(crate) const OWN_FAILURE: u8 = 125;
/// Exit code of a command that was interrupted by Ctrl-C, as in a shell.
pub(crate) const INTERRUPTED: u8 = 130;
/// Interval at which events are checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a guest may take to write its cached changes to the host.
const SYNC_TIMEOUT: Duration = Duration::from_secs(240);
/// Lengthens Quorate's default timeouts, because a guest is slow and shares its host's CPUs.
const TIMEOUT_FACTOR: u32 = 10;

pub(crate) fn run(args: &RunArgs) -> Result<ExitCode> {
    let options = &args.options;
    // On this kernel, the packet counters would include the traffic of other processes.
    let needs_machine = args.hosts > 1
        || options.pmem.is_some()
        || options.pmem_file.is_some()
        || options.disk.is_some()
        || options.second_network
        || options.require_rdma.is_some();

    match args.place {
        Location::Auto | Location::Vm if only_lists_tests(&options.command) => {
            let error = local_command(options)?.exec();
            Ok(ExitCode::from(exit_code(&Status::NotStarted(error.to_string()))))
        }
        Location::Here if needs_machine => {
            bail!(
                "multiple hosts, disks, persistent memory and --require-rdma are only available \
                 in virtual machines. Use `--in vm`"
            )
        }
        Location::Here => here(options),
        Location::Auto if !needs_machine && (rxe::existing().is_some() || can_create()) => {
            here(options)
        }
        _ => in_machines(args),
    }
}

/// Whether a test runner is asking for the names of the tests. That needs no RDMA device, and CMake
/// only waits 5 s for the answer, which is too short to boot a machine.
fn only_lists_tests(command: &[String]) -> bool {
    let Some((program, arguments)) = command.split_first() else { return false };
    // Cargo appends a hash to the name of a test binary.
    let is_hash = |text: &str| text.len() == 16 && text.chars().all(|it| it.is_ascii_hexdigit());
    let is_cargo_test = program.rsplit_once('-').is_some_and(|(_, suffix)| is_hash(suffix));
    arguments.iter().any(|argument| match argument.as_str() {
        "--list" => is_cargo_test,
        // GoogleTest, Catch2 and doctest.
        "--gtest_list_tests" | "--list-tests" | "--list-test-cases" => true,
        _ => false,
    })
}

fn can_create() -> bool {
    rustix::process::geteuid().is_root()
        && Command::new("modprobe")
            .args(["--dry-run", "--quiet", "rdma_rxe"])
            .status()
            .is_ok_and(|status| status.success())
}

/// Runs the command on this kernel.
fn here(options: &Options) -> Result<ExitCode> {
    let existing = rxe::existing();
    let temporary = match existing {
        Some(_) => None,
        None => Some(rxe::Temporary::create()?),
    };
    let device = match (&temporary, existing) {
        (Some(temporary), _) => temporary.device.name.clone(),
        (None, name) => name.unwrap_or_default(),
    };
    log(options, &format!("using {device} on this kernel"));

    let mut command = local_command(options)?;
    command.env("QUORATE_RDMA_DEVICE", &device).env("QUORATE_HOST", "1").env("QUORATE_HOSTS", "1");
    if let Some(temporary) = &temporary {
        command.env("QUORATE_GID_INDEX", temporary.device.gid_index.to_string());
    }

    // Ctrl-C reaches the command directly. This process must survive it to clean up.
    let interrupted = catch_interrupts()?;
    let limits = Limits::new(options, &interrupted);
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run {}", command.get_program().display()))?;
    loop {
        if let Some(status) = child.try_wait()? {
            let was_interrupted = interrupted.load(Ordering::Relaxed);
            let code = if was_interrupted { INTERRUPTED } else { Status::of(status).code() };
            return Ok(ExitCode::from(code));
        }
        if limits.has_timed_out() {
            child.kill()?;
            child.wait()?;
            return Ok(ExitCode::from(TIMED_OUT));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prepares the command to run on this host.
pub(crate) fn local_command(options: &Options) -> Result<Command> {
    let (program, arguments) = options.command.split_first().context("no command was given")?;
    let mut command = Command::new(program);
    command.args(arguments).envs(option_variables(options));
    Ok(command)
}

/// The environment variables that the options set.
fn option_variables(options: &Options) -> Vec<(String, String)> {
    let mut variables = options.environment.clone();
    if options.require_rdma.is_some() {
        variables.push((REQUIRE_RDMA.into(), "1".into()));
    }
    variables
}

/// The environment variables that describe the lab.
pub(crate) fn lab_variables(lab: &Lab) -> [(String, String); 2] {
    let addresses = Vec::from_iter(lab.hosts().iter().map(|host| host.address().to_string()));
    [
        ("QUORATE_HOSTS".into(), addresses.len().to_string()),
        ("QUORATE_ADDRESSES".into(), addresses.join(",")),
    ]
}

/// What a program in a guest inherits from the process that asked for it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    directory: String,
    environment: Vec<(String, String)>,
}

impl Caller {
    /// Describes this process. Variables that are not valid UTF-8 are left out.
    pub(crate) fn current() -> Result<Self> {
        let directory = std::env::current_dir().context(
            "cannot determine the current directory (change to a directory that exists)",
        )?;
        let directory =
            directory.to_str().context("the path of the current directory is not valid UTF-8")?;
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Ok(Self { directory: directory.into(), environment: environment.collect() })
    }

    pub(crate) fn program(&self, command: &[String], host: &Host) -> Result<Program> {
        let ready = host.ready()?;
        // The caller's own value comes later, and so takes precedence.
        let slow_host = ("QUORATE_TIMEOUT_FACTOR".into(), TIMEOUT_FACTOR.to_string());
        let program = Program {
            argv: command.to_vec(),
            environment: [&[slow_host], &self.environment[..]].concat(),
            directory: Some(self.directory.clone()),
        };
        Ok(program
            .variable("QUORATE_HOST", host.number().to_string())
            .variable("QUORATE_RDMA_DEVICE", ready.device.unwrap_or_default())
            .variable("QUORATE_GID_INDEX", ready.gid_index.to_string()))
    }
}

/// The reasons to stop a command early.
pub(crate) struct Limits<'a> {
    interrupted: &'a AtomicBool,
    begin: Instant,
    seconds: u64,
}

impl<'a> Limits<'a> {
    pub(crate) fn new(options: &Options, interrupted: &'a AtomicBool) -> Self {
        Self { interrupted, begin: Instant::now(), seconds: options.time_limit }
    }

    /// Returns the exit code if the command has to stop.
    pub(crate) fn exceeded(&self) -> Option<u8> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Some(INTERRUPTED);
        }
        self.has_timed_out().then_some(TIMED_OUT)
    }

    /// Checks the time limit, and tells the user if it has expired.
    fn has_timed_out(&self) -> bool {
        let seconds = self.seconds;
        if self.begin.elapsed().as_secs() < seconds {
            return false;
        }
        eprintln!(
            "quorate-soft-roce: killed after {seconds} s because the command timed out (see \
             --time-limit)"
        );
        true
    }
}

pub(crate) fn log(options: &Options, message: &str) {
    if !options.quiet {
        eprintln!("quorate-soft-roce: {message}");
    }
}

/// Returns a program's exit code, and tells the user if it did not start.
pub(crate) fn exit_code(status: &Status) -> u8 {
    if let Status::NotStarted(reason) = status {
        eprintln!("quorate-soft-roce: cannot start the command: {reason}");
    }
    status.code()
}

pub(crate) fn catch_interrupts() -> Result<Arc<AtomicBool>> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&interrupted);
    ctrlc::set_handler(move || seen.store(true, Ordering::Relaxed)).context(
        "cannot install a handler for Ctrl-C (check the limits on threads and open files)",
    )?;
    Ok(interrupted)
}

/// Runs the command in virtual machines.
fn in_machines(args: &RunArgs) -> Result<ExitCode> {
    let options = &args.options;
    let interrupted = catch_interrupts()?;
    let mut caller = Caller::current()?;
    let mut builder = builder(options, args.hosts)?;
    // Several hosts would overwrite each other's files, and a mount on `/` would have no effect.
    if args.hosts == 1 && caller.directory != "/" {
        builder = builder.writable(&caller.directory);
    }
    let Some(lab) = boot(options, builder, &interrupted)? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };

    caller.environment.extend(lab_variables(&lab));
    caller.environment.extend(option_variables(options));
    let limits = Limits::new(options, &interrupted);
    let code = match lab.hosts() {
        [host] => on_one_host(host, &caller.program(&options.command, host)?, &limits)?,
        hosts => on_each_host(hosts, &options.command, &caller, &limits)?,
    };

    let code = judge(options, &lab, code)?;
    if options.pmem_file.is_some() {
        lab.power_off();
    }
    Ok(ExitCode::from(code))
}

/// Runs the program as if it were on this host, and returns its exit code.
fn on_one_host(host: &Host, program: &Program, limits: &Limits<'_>) -> Result<u8> {
    let running = host.spawn_with_stdin(program, std::io::stdin())?;
    let code = loop {
        if let Some(code) = limits.exceeded() {
            break code;
        }
        if let Some(event) = running.next(POLL_INTERVAL)?
            && let Some(status) = output::pass_through(event)?
        {
            break exit_code(&status);
        }
    };
    drop(running);
    host.shell("sync", SYNC_TIMEOUT).context("cannot save the files that the command wrote")?;
    Ok(code)
}

/// Runs the command on all hosts, and returns the highest exit code.
fn on_each_host(
    hosts: &[Host],
    command: &[String],
    caller: &Caller,
    limits: &Limits<'_>,
) -> Result<u8> {
    let mut running = Vec::new();
    for host in hosts {
        running.push(Labeled::new(host.number(), host.spawn(&caller.program(command, host)?)?));
    }

    let mut highest = 0;
    while !running.is_empty() {
        std::thread::sleep(POLL_INTERVAL);
        for mut labeled in std::mem::take(&mut running) {
            match labeled.forward(&mut History::default())? {
                Some(status) => highest = highest.max(exit_code(&status)),
                None => running.push(labeled),
            }
        }
        if let Some(code) = limits.exceeded() {
            return Ok(code);
        }
    }
    Ok(highest)
}

/// Applies `--require-rdma` to a command that has exited with `code`, and returns our own exit
/// code. The packet counts are also shown after a failure, because they may explain it.
pub(crate) fn judge(options: &Options, lab: &Lab, code: u8) -> Result<u8> {
    let Some(requirement) = options.require_rdma else { return Ok(code) };
    let packets = Packets::count(lab)?;
    log(options, &packets.to_string());
    let Some(complaint) = packets.complaint(requirement) else { return Ok(code) };
    eprintln!("quorate-soft-roce: RDMA is required, but {complaint}");
    Ok(if code == 0 { NO_RDMA } else { code })
}

/// Configures the machines.
pub(crate) fn builder(options: &Options, hosts: u16) -> Result<Builder> {
    let own = std::env::current_exe().context(
        "cannot determine the path of the quorate-soft-roce binary (check that /proc is mounted)",
    )?;
    let mut builder = Builder::new(own)
        .hosts(hosts)
        .memory_mebibytes(options.memory)
        .cpus(options.cpus)
        .second_network(options.second_network)
        .disk_mebibytes(options.disk.unwrap_or(0));

    builder = match (options.pmem, &options.pmem_file) {
        (size, Some(file)) => {
            let file = std::path::absolute(file).context("the --pmem-file path is invalid")?;
            builder.pmem(Pmem::Kept { file, mebibytes: size.unwrap_or(256) })
        }
        (Some(mebibytes), None) => builder.pmem(Pmem::Volatile { mebibytes }),
        (None, None) => builder,
    };

    if let Some(root) = &options.results {
        std::fs::create_dir_all(root)
            .with_context(|| format!("cannot create the --results directory {}", root.display()))?;
        builder = builder.results(std::fs::canonicalize(root)?);
    }

    Ok(match options.accelerator {
        Accelerator::Auto => builder,
        Accelerator::Kvm => builder.accelerator(quorate_soft_roce::Accelerator::Kvm),
        Accelerator::Tcg => builder.accelerator(quorate_soft_roce::Accelerator::Tcg),
    })
}

/// Boots the machines. Returns `None` if interrupted.
pub(crate) fn boot(
    options: &Options,
    builder: Builder,
    interrupted: &AtomicBool,
) -> Result<Option<Lab>> {
    if options.install {
        requirements::install_packages()?;
    }
    let begin = Instant::now();
    let Some(lab) = start(builder, interrupted)? else { return Ok(None) };

    let machines = match lab.hosts().len() {
        1 => "virtual machine".to_owned(),
        hosts => format!("{hosts} virtual machines"),
    };
    let seconds = begin.elapsed().as_secs_f64();
    let accelerator = lab.accelerator();
    let device = agent::DEVICE;
    log(
        options,
        &format!("{machines} ready after {seconds:.0} s ({accelerator:?}), RDMA device {device}"),
    );
    Ok(Some(lab))
}

/// Starts a lab, with a downloaded kernel if necessary. Returns `None` if interrupted.
pub(crate) fn start(builder: Builder, interrupted: &AtomicBool) -> Result<Option<Lab>> {
    requirements::provide_kernel()?;
    // Boot on another thread, so that we notice Ctrl-C. The machines are killed when this process
    // exits.
    let (sender, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // Fails after an interrupt.
        let _ = sender.send(builder.start());
    });
    loop {
        if let Ok(lab) = result.recv_timeout(POLL_INTERVAL) {
            return lab.map(Some);
        }
        if interrupted.load(Ordering::Relaxed) {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_listings_need_no_machine() {
        let lists =
            |line: &str| only_lists_tests(&Vec::from_iter(line.split(' ').map(String::from)));
        assert!(lists("out/cluster-5ad565542eb6a121 --list --format terse"));
        assert!(lists("build/tests --gtest_list_tests"));
        assert!(!lists("out/cluster-5ad565542eb6a121 list"));
        assert!(!lists("redis-cli --list"));
        assert!(!lists("ibv_devinfo --list"));
    }
}
