//! The `quorate` command without the server, for operating a service that embeds the library.
#![forbid(unsafe_code)]

use anyhow::bail;
use clap::{CommandFactory, Subcommand};
use quorate_cli::arguments::{BackupArgs, Cli, Command, RestoreArgs};
use quorate_cli::backup::{self, Verbatim};
use quorate_cli::config::location;
use quorate_cli::offline::restore::{self, Input};
use quorate_cli::program;
use quorate_cli::server::NoServer;
use std::ffi::OsString;
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
enum AnyCommand {
    #[command(flatten)]
    General(Command),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    #[command(hide = true, aliases = ["cluster", "replay"], disable_help_flag = true)]
    Serve {
        #[arg(allow_hyphen_values = true)]
        _arguments: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    let cli = Cli::<AnyCommand>::parse_with_paths();
    let general =
        if let AnyCommand::General(command) = &cli.command { Some(command) } else { None };
    program::main(&cli, general, || match &cli.command {
        AnyCommand::General(it) => program::dispatch(it, &NoServer, Cli::<AnyCommand>::command),
        AnyCommand::Backup(args) => backup::run(args, &NoServer, &Verbatim),
        AnyCommand::Restore(RestoreArgs { file, config, shard: Some(shards) }) => {
            quorate_cli::shards::restore(shards, file, config, &NoServer)
        }
        AnyCommand::Restore(args) => {
            let files = location::restore_targets(&args.config)?;
            restore::run(Input::open(&args.file, 0)?, &files, &NoServer)
        }
        AnyCommand::Serve { .. } => bail!(
            "this program was built without the server. Install the package, or run `cargo install \
             --locked --path server`. For your own service, run `quorate setup --service NAME`"
        ),
    })
}
