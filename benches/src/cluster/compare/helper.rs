//! Child processes that run this program.

use super::{baselines, one_sided};
use crate::process::Process;
use anyhow::Result;
use clap::Subcommand;
use std::path::PathBuf;
use std::process::{Command, Stdio};

#[derive(Debug, Subcommand)]
pub(crate) enum Helper {
    /// Lead the minimal replication.
    Leader { directory: PathBuf, listen: String, followers: Vec<String> },
    /// Follow in the minimal replication.
    Follower { directory: PathBuf, listen: String },
    /// Discard a TCP stream.
    Sink { listen: String },
    /// Lead over shared memory.
    OneSidedLeader { mode: String, nanos: u64, rate: u32 },
    /// Follow over shared memory.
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
        // The standard input closes when the parent ends.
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
