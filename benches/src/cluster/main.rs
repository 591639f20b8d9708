//! Benchmarks of whole clusters, each made of three replicas in separate processes.
#![forbid(unsafe_code)]

mod compare;
mod failover;
mod load;
mod machine;
mod overload;
mod process;
mod scratch;
mod throughput;

use clap::{Args, Parser, Subcommand};
use compare::{CompareArgs, Helper};
use quorate_cli::arguments::LogFormat;
use quorate_cli::logging;
use quorate_server::arguments::{ServeArgs, Timers};
use quorate_server::config::Config;
use quorate_server::node::serve;
use std::path::PathBuf;

/// Benchmark a cluster of three replicas.
#[derive(Debug, Parser)]
#[command(name = "quorate-benches")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Log level or filter for the replicas and clients that run in this process.
    #[arg(long, global = true, default_value = "warn", value_name = "FILTER")]
    log: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure throughput and latency of writes.
    Bench(BenchArgs),
    /// Compare Quorate with Valkey, Redis and other systems.
    Compare(Box<CompareArgs>),
    /// Measure how long writes are unavailable when the leader changes.
    Failover(FailoverArgs),
    /// Measure goodput and latency at up to ten times the cluster's capacity, with normal and slow
    /// disks. Requires `cc`.
    Overload(OverloadArgs),
    /// Run one replica. The benchmarks use this to start replicas from the same binary.
    #[command(hide = true)]
    Serve(ServeArgs),
    /// Run a child process of `compare`.
    #[command(hide = true, subcommand)]
    Helper(Helper),
}

/// Options shared by all benchmarks.
#[derive(Clone, Debug, Args)]
struct ClusterArgs {
    /// Which heartbeat and election timeouts to use.
    #[arg(long, value_enum, default_value_t)]
    timers: Timers,
    /// First port to use. See `quorate cluster --help`.
    #[arg(long, default_value_t = 17_000, value_name = "PORT")]
    base_port: u16,
    /// Data directory. Put it on the disk that you want to test [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Run the servers from this `quorate` binary [default: the server built into this benchmark].
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Set a configuration key on the servers, such as `unstable.spin=20us`. Can be repeated.
    #[arg(long = "set", value_name = "TABLE.KEY=VALUE")]
    settings: Vec<String>,
}

#[derive(Clone, Debug, Args)]
struct BenchArgs {
    /// Comma-separated storage backends to measure.
    #[arg(long, default_value = "memory,emulated,file", value_delimiter = ',')]
    storage_backend: Vec<String>,
    /// Comma-separated numbers of in-flight commands to measure.
    #[arg(long, default_value = "1,16,256,4096", value_delimiter = ',')]
    in_flight: Vec<usize>,
    /// Size of a value in bytes.
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Clone, Debug, Args)]
struct FailoverArgs {
    /// Number of leader changes.
    #[arg(long, default_value_t = 100)]
    rounds: u32,
    /// Transfer leadership instead of killing the leader.
    #[arg(long)]
    transfer: bool,
    /// The cluster's storage backend.
    #[arg(long, default_value = "file", value_name = "BACKEND")]
    storage_backend: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Clone, Debug, Args)]
struct OverloadArgs {
    /// Seconds to spend at each load level.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Measure only the rows whose title contains this text.
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// Write a plot to this SVG file.
    #[arg(long, value_name = "PATH")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// mimalloc allocates the store's pages faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    quorate_ffi::allocator::avoid_stalls()?;
    logging::start(&cli.log, LogFormat::Text)?;
    match &cli.command {
        Command::Bench(args) => throughput::run(args),
        Command::Compare(args) => compare::run(args),
        Command::Failover(args) => failover::run(args),
        Command::Overload(args) => overload::run(args),
        Command::Helper(helper) => helper.run(),
        Command::Serve(args) => serve::serve(&Config::read(&args.config)?, args.stop_with_stdin),
    }
}
