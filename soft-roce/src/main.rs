//! `quorate-soft-roce`: runs programs with Soft-RoCE and emulated persistent memory.
#![forbid(unsafe_code)]

mod demo;
mod faults;
mod output;
mod run;
mod script;
mod steps;
mod traffic;

use anyhow::{Context, Result, anyhow};
use clap::{Args, Parser, Subcommand, ValueEnum};
use quorate_soft_roce::requirements;
use std::path::PathBuf;
use std::process::ExitCode;

/// Run programs with Soft-RoCE and emulated persistent memory on any Linux machine.
///
/// The virtual machines boot this host's kernel, or a packaged kernel that is downloaded once. To
/// use a different kernel, set QUORATE_KERNEL to its image or to its unpacked package.
#[derive(Debug, Parser)]
#[command(name = "quorate-soft-roce", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Demonstrate replication over RDMA: start three replicas, write some values, kill the leader,
    /// read everything back, and print the kernel's counters. Fails if any replication traffic uses
    /// TCP.
    Demo(demo::DemoArgs),
    /// Check the requirements and report any that are missing. Exits with code 0 if virtual
    /// machines can run.
    Check {
        /// Install missing packages (requires root) and download a kernel into your cache
        /// directory.
        #[arg(long)]
        install: bool,
    },
    /// Run a command with an RDMA device, either on this kernel or in a virtual machine. It keeps
    /// its environment, working directory, input, output and exit code, so you can use this as a
    /// Cargo target runner or a CMake test launcher.
    Run(RunArgs),
    /// Boot several virtual machines, and run a script on this host that controls them with
    /// `start`, `exec`, `wait` and `fault`. Exits with the script's exit code.
    Lab(LabArgs),
    #[command(flatten)]
    Step(steps::Step),
    /// Run inside a virtual machine and execute commands for the host.
    #[command(hide = true)]
    Agent,
}

/// Where to run a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Location {
    /// On this kernel if it supports Soft-RoCE and no other option needs a virtual machine,
    /// otherwise in a virtual machine.
    Auto,
    /// On this kernel.
    Here,
    /// In virtual machines.
    Vm,
}

/// How the guests are virtualized.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Accelerator {
    /// Use KVM if a test guest boots with it, otherwise software emulation.
    Auto,
    /// Hardware virtualization.
    Kvm,
    /// Software emulation.
    Tcg,
}

/// When a run without RDMA traffic fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Requirement {
    /// The command must use RDMA.
    Always,
    /// A command that doesn't use TCP either may pass. Use this for a test suite that also has
    /// unit tests.
    IfNetworked,
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Number of virtual machines to start and connect to one network. The command runs on each of
    /// them, with QUORATE_HOST set to 1, 2 and so on.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    hosts: u16,
    /// Where to run the command.
    #[arg(long = "in", value_enum, default_value = "auto")]
    place: Location,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
struct LabArgs {
    /// Number of virtual machines. Their addresses are 10.77.0.1, 10.77.0.2 and so on.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=9))]
    hosts: u16,
    #[command(flatten)]
    options: Options,
}

/// The arguments that `run` and `lab` share.
#[derive(Debug, Args)]
struct Options {
    /// Forbid Quorate's fallback to TCP, and exit with code 123 if the command succeeds although
    /// no RDMA packet was delivered.
    #[arg(long, value_name = "WHEN", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "always")]
    require_rdma: Option<Requirement>,
    /// Give each machine emulated persistent memory of this size, such as 256M. It is mounted at
    /// /quorate/pmem with direct access (DAX), and is discarded on exit unless you set --pmem-file.
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    pmem: Option<u32>,
    /// Store the persistent memory in this file, so that the next run can use it again.
    #[arg(long, value_name = "FILE")]
    pmem_file: Option<PathBuf>,
    /// Add a temporary disk of this size to each machine, mounted at /quorate/disk.
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    disk: Option<u32>,
    /// Connect the machines with a second network, 10.77.1.0/24, on which each has the RDMA device
    /// rxe1.
    #[arg(long)]
    second_network: bool,
    /// Memory per machine.
    #[arg(long, value_name = "SIZE", default_value = "2G", value_parser = mebibytes)]
    memory: u32,
    /// CPUs per machine.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    cpus: u32,
    /// A host directory that the machines can write to. It is mounted at /quorate/results.
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Set an environment variable for the command, in addition to those that it inherits.
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = variable)]
    environment: Vec<(String, String)>,
    /// Timeout in seconds. When it expires, the command is killed and the exit code is 124.
    #[arg(long, value_name = "SECONDS", default_value_t = 1800)]
    time_limit: u64,
    /// How the machines are virtualized.
    #[arg(long, value_enum, default_value = "auto")]
    accelerator: Accelerator,
    /// Install missing requirements first, like `check --install`.
    #[arg(long)]
    install: bool,
    /// Print only the command's output.
    #[arg(long, short)]
    quiet: bool,
    /// Command and arguments.
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Parses `256M`, `1G`, or a plain number of mebibytes.
fn mebibytes(text: &str) -> Result<u32> {
    let (digits, factor) = match text.strip_suffix(['G', 'g']) {
        Some(digits) => (digits, 1024),
        None => (text.strip_suffix(['M', 'm']).unwrap_or(text), 1),
    };
    let invalid = || anyhow!("invalid size {text}: expected a value such as 256M or 1G");
    let number: u32 = digits.parse().map_err(|_| invalid())?;
    let size = number.checked_mul(factor).filter(|size| (1..=65_536).contains(size));
    size.with_context(|| format!("size {text} is out of range: it must be between 1M and 64G"))
}

fn variable(text: &str) -> Result<(String, String)> {
    let (name, value) =
        text.split_once('=').with_context(|| format!("expected NAME=VALUE, got `{text}`"))?;
    Ok((name.into(), value.into()))
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Check { install } => check(install),
        Command::Demo(args) => demo::run(&args),
        Command::Run(args) => run::run(&args),
        Command::Lab(args) => script::run(&args),
        Command::Step(step) => steps::send(step),
        Command::Agent => quorate_soft_roce::agent::run().map(|()| ExitCode::SUCCESS),
    };
    result.unwrap_or_else(|error| {
        eprintln!("quorate-soft-roce: {error:#}");
        ExitCode::from(run::OWN_FAILURE)
    })
}

fn check(install: bool) -> Result<ExitCode> {
    if install {
        requirements::install_packages()?;
        requirements::provide_kernel()?;
    }
    let found = requirements::check()?;
    for (name, path) in &found.present {
        println!("found    {name:<28} {path}");
    }

    match quorate_soft_roce::rxe::existing() {
        Some(device) => println!("This kernel has a Soft-RoCE device: {device}."),
        None => println!("This kernel has no Soft-RoCE device."),
    }

    if !found.complete() {
        println!("Virtual machines cannot run yet.\n{}", found.summary());
        return Ok(ExitCode::FAILURE);
    }

    if let Some(kernel) = &found.kernel {
        kernel.modules(&quorate_soft_roce::kernel::ESSENTIAL_MODULES)?;
        let accelerator = quorate_soft_roce::accelerator(kernel)?;
        println!(
            "Virtual machines can run (Linux {}, accelerator {accelerator:?}).",
            kernel.release()
        );
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Cargo and CTest append the test and its arguments without a `--`.
    #[test]
    fn command_keeps_its_arguments() {
        for separator in ["", "--"] {
            let line = format!("tool run --require-rdma {separator} test --quiet -- --help");
            let Command::Run(args) = Cli::parse_from(line.split_whitespace()).command else {
                panic!("{line}");
            };
            assert_eq!(args.options.command, ["test", "--quiet", "--", "--help"]);
            assert_eq!(args.options.require_rdma, Some(Requirement::Always));
            assert!(!args.options.quiet);
        }
    }

    #[test]
    fn sizes() {
        assert_eq!(mebibytes("256M").unwrap(), 256);
        assert_eq!(mebibytes("2g").unwrap(), 2048);
        assert_eq!(mebibytes("64").unwrap(), 64);
        for wrong in ["", "M", "0", "-1", "1T", "100G", "99999999999G"] {
            assert!(mebibytes(wrong).is_err(), "{wrong}");
        }
    }
}
