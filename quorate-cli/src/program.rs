//! The frame of a `quorate` program: its logging, its errors, and the dispatch of the commands.

use crate::admin::{
    activate, checkpoint, init, members, rebuild, reset_time, sessions, status, top, transfer,
};
use crate::arguments::{Cli, Command, ConfigCommand};
use crate::config::{self, location};
use crate::offline::{log_command, recover};
use crate::server::Server;
use crate::{bench, command_docs, doctor, hint, logging, setup, shards};
use anyhow::Result;
use clap::Subcommand;
use rustix::fs::Mode;
use rustix::process::umask;
use std::process::ExitCode;

/// Starts logging, calls `run`, and reports its error. `command` is the one in `cli`, unless that
/// is the program's own.
pub fn main<C: Subcommand>(
    cli: &Cli<C>,
    command: Option<&Command>,
    run: impl FnOnce() -> Result<ExitCode>,
) -> ExitCode {
    // The files that we create contain user data or credentials, so keep them private.
    umask(Mode::RWXG | Mode::RWXO);
    // These commands break connections on purpose, which would be logged as warnings, and they
    // print their own results.
    let is_quiet = matches!(command, Some(Command::Doctor(_) | Command::BenchAgent));
    let filter = if is_quiet && cli.log == "info" { "error" } else { &cli.log };
    let code =
        logging::start(filter, cli.log_format).and_then(|()| run()).unwrap_or_else(|error| {
            logging::report_error(&chain(&error), hint::find(&error).as_deref());
            ExitCode::from(2)
        });
    logging::finish();
    code
}

/// Formats an error and its causes, skipping any cause that an outer message already quotes.
pub(crate) fn chain(error: &anyhow::Error) -> String {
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

/// Runs a command. `grammar` returns the whole program's command line, for the generated docs.
///
/// # Errors
/// Returns the command's error, which says what to do.
pub fn dispatch(
    command: &Command,
    server: &dyn Server,
    grammar: fn() -> clap::Command,
) -> Result<ExitCode> {
    shards::dispatch(command, server, |command| run(command, server, grammar))
}

fn run(command: &Command, server: &dyn Server, grammar: fn() -> clap::Command) -> Result<ExitCode> {
    match command {
        Command::Setup(args) => setup::run(args),
        Command::Config(ConfigCommand::Check { file, config }) => {
            let file = file.clone().or_else(|| config.clone());
            config::check(&file.unwrap_or_else(location::default_file), server)
        }
        Command::Init(args) => init::run(args, server),
        Command::Status(args) => status::run(args, server),
        Command::Top(args) => top::run(args, server),
        Command::Member(command) => members::run(command, server),
        Command::Sessions(command) => sessions::run(command, server),
        Command::Shard(command) => shards::run(command, server),
        Command::Drain(args) => shards::drain(args, server),
        Command::Balance(args) => shards::balance(args, server),
        Command::Checkpoint(args) => checkpoint::run(args, server),
        Command::Log(command) => log_command::run(command, server),
        Command::Rebuild(args) => rebuild::run(args, server),
        Command::Activate(args) => activate::run(args, server),
        Command::ResetTime(cluster) => reset_time::run(cluster, server),
        Command::Recover(args) => recover::run(args, server),
        Command::Transfer(args) => transfer::run(args, server),
        Command::Doctor(args) => Ok(u8::from(!doctor::examine(args, server)?.is_sound).into()),
        Command::Bench(args) => bench::run(args),
        Command::BenchAgent => bench::agent::run(),
        Command::Completions { shell } => {
            command_docs::print_completions(*shell, grammar());
            Ok(ExitCode::SUCCESS)
        }
        Command::Man { directory } => {
            command_docs::write_manual(directory, grammar())?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
