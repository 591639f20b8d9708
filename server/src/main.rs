//! The `quorate` binary. It parses the command line and dispatches to the library crates.
#![forbid(unsafe_code)]

use quorate_cli::admin::{
    activate, checkpoint, init, members, rebuild, reset_time, status, top, transfer,
};
use quorate_cli::arguments::{Cli, Command, ConfigCommand};
use quorate_cli::config::{Config, location, permissions};
use quorate_cli::local::cluster;
use quorate_cli::offline::{log_command, recover};
use quorate_cli::{command_docs, doctor, hint, logging, setup};
use quorate_ffi::allocator::avoid_stalls;
use quorate_server::backup;
use quorate_server::node::serve;
use quorate_server::offline::{RedisCommands, replay, restore};
use rustix::fs::Mode;
use rustix::process::umask;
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

    let cli = Cli::parse_with_paths();
    // This must run before any thread starts, including the logging thread.
    let runs_replica = matches!(cli.command, Command::Serve(_) | Command::BenchAgent);
    let allocator_error = runs_replica.then(avoid_stalls).and_then(Result::err);
    // The files that we create contain user data or credentials, so keep them private.
    umask(Mode::RWXG | Mode::RWXO);
    let code = run(&cli, allocator_error).unwrap_or_else(|error| {
        logging::report_error(&chain(&error), hint::find(&error).as_deref());
        ExitCode::from(2)
    });
    logging::finish();
    code
}

/// Formats an error and its causes, skipping any cause that an outer message already quotes.
fn chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            let separator = if text.is_empty() { "" } else { ": " };
            text.push_str(separator);
            text.push_str(&cause);
        }
    }
    text
}

fn run(cli: &Cli, allocator_error: Option<std::io::Error>) -> anyhow::Result<ExitCode> {
    // These commands break connections on purpose, which would be logged as warnings, and they
    // print their own results.
    let quiet =
        matches!(cli.command, Command::Doctor(_) | Command::BenchAgent) && cli.log == "info";
    let filter = if quiet { "error" } else { &cli.log };
    logging::start(filter, cli.log_format)?;
    // A variable that was set for another program must not silence the audit log.
    if matches!(cli.command, Command::Serve(_) | Command::Cluster(_))
        && std::env::var_os("RUST_LOG").is_some_and(|value| !value.is_empty() && value != filter)
    {
        tracing::warn!("RUST_LOG is ignored; set the log filter with --log");
    }
    if let Some(error) = allocator_error {
        tracing::warn!(%error, "cannot tune the memory allocator; expect occasional latency \
             spikes. Check that /proc is mounted and that no sandbox blocks system calls");
    }
    match &cli.command {
        Command::Cluster(args) => cluster::run(args, &cli.log),
        Command::Setup(args) => setup::run(args),
        Command::Serve(args) => {
            serve::serve(&Config::read(&args.config)?, args.stop_with_stdin)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Config(ConfigCommand::Check { file, config }) => {
            let named = file.clone().or_else(|| config.clone());
            let file = &named.unwrap_or_else(location::default_file);
            let config = Config::read_as_meant(file)?;
            if config.is_for_client() {
                config.client_options()?;
                permissions::check_keys_are_private(&config)?;
                logging::print(&format!("{} is valid for a client", file.display()));
                return Ok(ExitCode::SUCCESS);
            }
            serve::check_files(&config)?;
            permissions::check_service_can_read(file, &config)?;
            logging::print(&format!(
                "{} is valid (the ports and the data directory were not tested)",
                file.display()
            ));
            Ok(ExitCode::SUCCESS)
        }
        Command::Init(args) => init::run(args),
        Command::Status(args) => status::run(args),
        Command::Top(args) => top::run(args),
        Command::Member(command) => members::run(command),
        Command::Checkpoint(args) => checkpoint::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Restore(args) => restore::run(args),
        Command::Log(command) => log_command::run(command, &RedisCommands),
        Command::Rebuild(args) => rebuild::run(args),
        Command::Activate(args) => activate::run(args),
        Command::ResetTime(cluster) => reset_time::run(cluster),
        Command::Recover(args) => recover::run(args),
        Command::Replay(args) => replay::run(args),
        Command::Transfer(args) => transfer::run(args),
        Command::Doctor(args) => Ok(ExitCode::from(u8::from(!doctor::examine(args)?.is_sound))),
        Command::Bench(args) => quorate_cli::bench::run(args),
        Command::BenchAgent => quorate_server::bench::run(),
        Command::Completions { shell } => {
            command_docs::print_completions(*shell);
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { directory } => {
            command_docs::write_manual(directory)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
