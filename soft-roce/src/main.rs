//! `quorate-soft-roce`: runs programs with Soft-RoCE and emulated persistent memory.
#![forbid(unsafe_code)]

mod demo;
mod faults;
mod run;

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
    /// Run a command with an RDMA device, either on this kernel or in virtual machines. The
    /// command's output and exit code are passed through. Files that it writes in a virtual machine
    /// are discarded, except those in the --results directory.
    Run(RunArgs),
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

#[derive(Debug, Args)]
struct RunArgs {
    /// Number of virtual machines to start and connect to one network. The command runs on each of
    /// them, with QUORATE_HOST set to 1, 2 and so on.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    hosts: u16,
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
    /// Memory per machine.
    #[arg(long, value_name = "SIZE", default_value = "768M", value_parser = mebibytes)]
    memory: u32,
    /// CPUs per machine.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    cpus: u32,
    /// A host directory that the machines can write to. It is mounted at /quorate/results.
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Set an environment variable for the command. LANG, RUST_*, CARGO_* and QUORATE_* are always
    /// passed through.
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = variable)]
    environment: Vec<(String, String)>,
    /// Inject a fault while the command runs. Give the number of seconds after the start and then
    /// the fault, such as '5 cut-rdma 1 2', '7.5 kill 1' or '20 heal'. `--fault help` lists all
    /// faults.
    #[arg(long = "fault", value_name = "SECONDS VERB", value_parser = faults::planned)]
    faults: Vec<faults::Planned>,
    /// Timeout in seconds. When it expires, the command is killed and the exit code is 124.
    #[arg(long, value_name = "SECONDS", default_value_t = 1800)]
    time_limit: u64,
    /// Where to run the command.
    #[arg(long = "in", value_enum, default_value = "auto")]
    place: Location,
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
    #[arg(last = true, required = true, value_name = "COMMAND")]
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

    if !found.missing_for_tests.is_empty() {
        println!(
            "Running this repository's tests also requires these packages: {}",
            found.missing_for_tests.join(" ")
        );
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
