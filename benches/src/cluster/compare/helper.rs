//! Hidden subcommands that `compare` runs as child processes of this same binary.

use super::{baselines, one_sided};
use crate::process::Process;
use anyhow::Result;
use clap::Subcommand;
use std::path::PathBuf;
use std::process::{Command, Stdio};

#[derive(Debug, Subcommand)]
pub(crate) enum Helper {
    /// Run the leader of the minimal replication baseline.
    Leader { directory: PathBuf, listen: String, followers: Vec<String> },
    /// Run a follower of the minimal replication baseline.
    Follower { directory: PathBuf, listen: String },
    /// Discard a TCP stream.
    Sink { listen: String },
    /// Run the leader of the shared-memory benchmark.
    OneSidedLeader { mode: String, nanos: u64, rate: u32 },
    /// Run the follower of the shared-memory benchmark.
    OneSided { cluster: Vec<String> },
}

impl Helper {
    pub(super) fn command(arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--log", "error", "helper"]).args(arguments).stdout(Stdio::piped());
        Ok(command)
    }

    pub(super) fn start(arguments: &[&str]) -> Result<Process> {
        Ok(Process::start(Self::command(arguments)?)?)
    }

    pub(crate) fn run(&self) -> Result<()> {
        // Standard input closes when the parent exits.
        std::thread::spawn(|| {
            let _ = std::io::read_to_string(std::io::stdin());
            std::process::exit(0);
        });

        match self {
            Self::Leader { directory, listen, followers } => {
                baselines::lead(directory, listen, followers)
            }
            Self::Follower { directory, listen } => baselines::follow(directory, listen),
            Self::Sink { listen } => baselines::discard(listen),
            Self::OneSidedLeader { mode, nanos, rate } => one_sided::lead(mode, *nanos, *rate),
            Self::OneSided { cluster } => quorate_benches_commit::follow(cluster),
        }
    }
}
