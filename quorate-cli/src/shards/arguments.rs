//! The arguments for hosts of shards. The doc comments in this file are the `--help` text.

use crate::arguments::ADMIN_SECRET_VARIABLE;
use crate::duration::parse_timeout;
use clap::{Args, Subcommand};
use quorate::Secret;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// The highest ID of a shard.
const ID_MAX: u16 = 16_383;

/// Some or all shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardSet {
    /// All that exist.
    All,
    /// At least one ID.
    Listed(BTreeSet<u16>),
}

impl ShardSet {
    pub(crate) fn is_one(&self) -> bool {
        matches!(self, Self::Listed(ids) if ids.len() == 1)
    }

    /// The listed IDs, or else `all`.
    pub(super) fn or(&self, all: BTreeSet<u16>) -> BTreeSet<u16> {
        if let Self::Listed(ids) = self { ids.clone() } else { all }
    }
}

impl FromStr for ShardSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "all" {
            return Ok(Self::All);
        }
        let id = |text: &str| text.parse::<u16>().ok().filter(|id| *id <= ID_MAX);
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(id(first)?..=id(last)?).filter(|range| !range.is_empty())
        };
        let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
        let ids = ranges.map(|ranges| Self::Listed(ranges.into_iter().flatten().collect()));
        ids.ok_or_else(|| {
            format!("expected `all`, or IDs up to {ID_MAX}, such as `7` or `0-31,40`")
        })
    }
}

/// `--shard`
#[derive(Clone, Debug, Default, Args)]
pub struct ShardOption {
    /// For hosts of shards: run the command for each of these shards, such as `7` or `0-31,40`.
    #[arg(long, value_name = "IDS|all")]
    pub shard: Option<ShardSet>,
    /// The one that the command is running for.
    #[arg(skip)]
    pub placement: Option<Placement>,
}

/// Where a shard's replicas are.
#[derive(Clone, Debug)]
pub struct Placement {
    pub(crate) id: u16,
    /// The hosts' admin addresses.
    pub(crate) addresses: Vec<String>,
    pub(crate) secret: Secret,
}

/// Options that select the hosts.
#[derive(Clone, Debug, Default, Args)]
pub struct HostArgs {
    /// Admin addresses of all hosts, comma separated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', conflicts_with = "config")]
    pub addr: Vec<String>,
    /// Connect to the hosts listed in this configuration file, using its credentials [default:
    /// `QUORATE_CONFIG` if set, otherwise /etc/quorate/replica.toml].
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// File with the secret of the hosts' admin ports [default: the one in the configuration file].
    #[arg(long, value_name = "FILE", env = ADMIN_SECRET_VARIABLE)]
    pub admin_secret_file: Option<PathBuf>,
    /// Give up on a shard after this long [default: 5m]. If you run the command again, it resumes
    /// where it stopped.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub timeout: Option<Duration>,
}

/// Options that place new shards.
#[derive(Clone, Debug, Args)]
pub struct PlaceArgs {
    /// IDs of the hosts for each shard, comma separated [default: those with the fewest shards].
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', conflicts_with = "replicas")]
    pub on: Vec<u16>,
    /// Number of hosts for each shard.
    #[arg(long, value_name = "N", default_value_t = REPLICAS,
          value_parser = clap::value_parser!(u16).range(1..))]
    pub replicas: u16,
    /// The hosts.
    #[command(flatten)]
    pub hosts: HostArgs,
}

pub(super) const REPLICAS: u16 = 3;

/// `quorate shard`
#[derive(Clone, Debug, Subcommand)]
pub enum ShardCommand {
    /// List the shards, with their hosts and leaders.
    List(HostArgs),
    /// Create shards. Those that exist are left alone.
    Create {
        /// The shards, such as `7` or `0-31,40`.
        #[arg(value_name = "IDS")]
        shards: ShardSet,
        /// Their hosts.
        #[command(flatten)]
        place: PlaceArgs,
    },
    /// Make exactly these hosts the members of some shards, and delete their other replicas.
    ///
    /// Each new replica catches up before it replaces an old one. A listed host that has lost its
    /// replica gets a new one.
    Move {
        /// The shards, such as `7` or `0-31,40`.
        #[arg(value_name = "IDS|all")]
        shards: ShardSet,
        /// IDs of all of their future hosts, comma separated.
        #[arg(long, required = true, value_name = "HOSTS", value_delimiter = ',')]
        to: Vec<u16>,
        /// Confirm that a shard may end up with fewer replicas than it has now.
        #[arg(long)]
        shrink: bool,
        /// The hosts.
        #[command(flatten)]
        hosts: HostArgs,
    },
    /// Create shards from their backups. A shard that exists is never replaced.
    Restore {
        /// The shards, or `all` for those that have a file in the directory.
        #[arg(value_name = "IDS|all")]
        shards: ShardSet,
        /// A directory from `quorate backup --shard`, or the file of one shard.
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Their hosts.
        #[command(flatten)]
        place: PlaceArgs,
    },
    /// Delete shards and their data from all hosts.
    ///
    /// Without --accept-loss this is a dry run, which exits with code 1.
    Delete {
        /// The shards, such as `7` or `0-31,40`.
        #[arg(value_name = "IDS|all")]
        shards: ShardSet,
        /// Really delete them, instead of doing a dry run.
        #[arg(long)]
        accept_loss: bool,
        /// The hosts.
        #[command(flatten)]
        hosts: HostArgs,
    },
}

/// `quorate drain`
#[derive(Clone, Debug, Args)]
pub struct DrainArgs {
    /// IDs of the hosts to empty.
    #[arg(required = true, value_name = "HOST", value_delimiter = ',')]
    pub nodes: Vec<u16>,
    /// Where their shards go.
    #[command(flatten)]
    pub targets: BalanceArgs,
}

/// `quorate balance`
#[derive(Clone, Debug, Args)]
pub struct BalanceArgs {
    /// IDs of the hosts to use, comma separated [default: all that answer].
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub among: Vec<u16>,
    /// Only print the moves.
    #[arg(long)]
    pub dry_run: bool,
    /// The hosts.
    #[command(flatten)]
    pub hosts: HostArgs,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_have_ids_and_ranges() {
        assert_eq!("5,0-2".parse(), Ok(ShardSet::Listed([0, 1, 2, 5].into())));
        for bad in ["", "3-1", "1,", "16384", "-1", "all,1"] {
            assert!(bad.parse::<ShardSet>().is_err(), "{bad}");
        }
    }
}
