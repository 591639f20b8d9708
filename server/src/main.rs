//! The whole `quorate` program: the commands of [`quorate_cli`], and the server with its own.
#![forbid(unsafe_code)]

use clap::CommandFactory;
use quorate_cli::arguments::{Cli, Command};
use quorate_cli::program;
use quorate_ffi::allocator::avoid_stalls;
use quorate_server::arguments::AnyCommand;
use quorate_server::config::Config;
use quorate_server::local::cluster;
use quorate_server::node::serve;
use quorate_server::offline::{replay, restore};
use quorate_server::{RedisServer, backup};
use std::process::ExitCode;

/// mimalloc is faster than the system allocator for the store's pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(feature = "scripts")]
    if std::env::args_os().nth(1).is_some_and(|word| word == quorate_server::SCRIPT_WORKER) {
        return quorate_resp::scripts::serve_scripts()
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }

    let cli = Cli::<AnyCommand>::parse_with_paths();
    // This must run before any thread starts, including the logging thread.
    let runs_replica =
        matches!(cli.command, AnyCommand::Serve(_) | AnyCommand::General(Command::BenchAgent));
    let allocator_error = runs_replica.then(avoid_stalls).and_then(Result::err);
    let general =
        if let AnyCommand::General(command) = &cli.command { Some(command) } else { None };
    program::main(&cli, general, || {
        if let Some(error) = allocator_error {
            tracing::warn!(%error, "cannot tune the memory allocator; expect occasional latency \
                 spikes. Check that /proc is mounted and that no sandbox blocks system calls");
        }
        run(&cli)
    })
}

fn run(cli: &Cli<AnyCommand>) -> anyhow::Result<ExitCode> {
    // A variable that was set for another program must not silence the audit log.
    if matches!(cli.command, AnyCommand::Serve(_) | AnyCommand::Cluster(_))
        && std::env::var_os("RUST_LOG").is_some_and(|it| !it.is_empty() && *it != *cli.log)
    {
        tracing::warn!("RUST_LOG is ignored; set the log filter with --log");
    }
    match &cli.command {
        AnyCommand::General(it) => program::dispatch(it, &RedisServer, Cli::<AnyCommand>::command),
        AnyCommand::Cluster(args) => cluster::run(args, &cli.log),
        AnyCommand::Serve(args) => {
            serve::serve(&Config::read(&args.config)?, args.stop_with_stdin)?;
            Ok(ExitCode::SUCCESS)
        }
        AnyCommand::Backup(args) => backup::run(args),
        AnyCommand::Restore(args) => restore::run(args),
        AnyCommand::Replay(args) => replay::run(args),
    }
}
