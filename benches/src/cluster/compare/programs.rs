//! Finds the Valkey and Redis binaries to compare with.

use super::Missing;
use anyhow::Result;
use clap::Args;
use std::path::PathBuf;
use std::process::Command;

#[derive(Clone, Copy)]
pub(super) enum Program {
    Valkey,
    Redis,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Peers")]
pub(super) struct ProgramArgs {
    /// The Valkey binary for the replicated comparisons. It must support `WAITAOF`.
    #[arg(long, default_value = "valkey-server", value_name = "PATH")]
    valkey: PathBuf,
    /// The Redis binary for the unreplicated comparisons.
    #[arg(long, default_value = "redis-server", value_name = "PATH")]
    redis: PathBuf,
}

impl ProgramArgs {
    /// Returns a binary's path, and its name and version.
    pub(super) fn find(&self, program: Program) -> Result<(PathBuf, String)> {
        let (path, peer, option, package) = match program {
            Program::Valkey => {
                (&self.valkey, "valkey-server", "valkey", "conda-forge's `valkey-server`")
            }
            Program::Redis => (&self.redis, "redis-server", "redis", "Debian's `redis-server`"),
        };
        // Peers run in other directories, so make the path absolute. A bare name is left alone, to
        // be looked up in `PATH`.
        let is_bare = path.components().count() == 1;
        let path = if is_bare { path.clone() } else { std::path::absolute(path)? };

        let output = Command::new(&path).arg("--version").output().map_err(|error| {
            let remedy = format!(
                "cannot run {} ({error}); install {package}, or pass --{option} PATH",
                path.display()
            );
            Missing { peer, remedy }
        })?;

        // Take the name from the output too, because Valkey also installs itself as `redis-server`.
        let text = String::from_utf8_lossy(&output.stdout);
        let mut words = text.split([' ', '=', '\n']);
        let name = words.next().unwrap_or(peer);
        let number = words.find(|word| word.contains('.')).unwrap_or("of unknown version");
        Ok((path, format!("{name} {number}")))
    }
}
