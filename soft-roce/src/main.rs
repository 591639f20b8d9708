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
/// Virtual machines boot this host's kernel, or a packaged one that is downloaded once. To choose
/// another, set QUORATE_KERNEL to its image or its unpacked package.
#[derive(Debug, Parser)]
#[command(name = "quorate-soft-roce", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show RDMA at work: start three replicas, write, kill the leader, read everything back, and
    /// print the kernel's counters. Fails if any replication traffic uses TCP.
    Demo(demo::DemoArgs),
    /// List the requirements and report which are missing. Exit code 0: virtual machines can run.
    Check {
        /// Install missing packages (as root) and download a kernel into the user's cache.
        #[arg(long)]
        install: bool,
    },
    /// Run a command with an RDMA device, on this kernel or in virtual machines. Output and exit
    /// code are passed through. Files that the command writes in a virtual machine are lost, except
    /// those in --results.
    Run(RunArgs),
    /// Serve the host inside a virtual machine.
    #[command(hide = true)]
    Agent,
}

/// Where to run a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Location {
    /// On this kernel if it supports Soft-RoCE and no option requires virtual machines; otherwise
    /// in a virtual machine.
    Auto,
    /// On this kernel.
    Here,
    /// In virtual machines.
    Vm,
}

/// Virtualization of the guests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Accelerator {
    /// KVM if a test guest runs on it, otherwise emulation.
    Auto,
    /// Hardware virtualization.
    Kvm,
    /// Software emulation.
    Tcg,
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Number of virtual machines, connected by a network. The command runs on each, with
    /// QUORATE_HOST=1 and so on.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    hosts: u16,
    /// Add emulated persistent memory of this size, such as 256M, to each machine. It is mounted at
    /// /quorate/pmem with direct access (DAX), and lost at the end unless --pmem-file is set.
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
    /// Processors per machine.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    cpus: u32,
    /// Directory that the machines can write to, mounted at /quorate/results.
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Set an environment variable of the command. LANG, RUST_*, CARGO_* and QUORATE_* are always
    /// passed.
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = variable)]
    environment: Vec<(String, String)>,
    /// Inject a fault while the command runs, such as '5 cut-rdma 1 2', '7.5 kill 1' or '20 heal':
    /// seconds after the start, and the fault. `--fault help` lists all faults.
    #[arg(long = "fault", value_name = "SECONDS VERB", value_parser = faults::planned)]
    faults: Vec<faults::Planned>,
    /// Time limit in seconds. Then the command is killed and the exit code is 124.
    #[arg(long, value_name = "SECONDS", default_value_t = 1800)]
    time_limit: u64,
    /// Where to run the command.
    #[arg(long = "in", value_enum, default_value = "auto")]
    place: Location,
    /// Virtualization of the machines.
    #[arg(long, value_enum, default_value = "auto")]
    accelerator: Accelerator,
    /// Install missing requirements first, like `check --install`.
    #[arg(long)]
    install: bool,
    /// Print only the output of the command.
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
    size.with_context(|| format!("size {text} is out of range: use 1M to 64G"))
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
        println!("Only the tests also need: {}", found.missing_for_tests.join(" "));
    }
    if !found.complete() {
        println!("Virtual machines cannot run yet.\n{}", found.summary());
        return Ok(ExitCode::FAILURE);
    }

    if let Some(kernel) = &found.kernel {
        kernel.modules(&quorate_soft_roce::kernel::ESSENTIAL_MODULES)?;
        let accelerator = quorate_soft_roce::accelerator(kernel)?;
        println!("Virtual machines can run: Linux {}, {accelerator:?}.", kernel.release());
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
