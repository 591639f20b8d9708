//! The server's own command-line arguments. The doc comments in this file are the `--help` text.

use clap::{Args, Subcommand, ValueEnum};
use quorate::config::{Followers, TimerConfig, TransportKind};
use quorate::replay::Target;
use quorate_cli::arguments::{self as general, Command};
use quorate_cli::config::choices;
use quorate_cli::config::location::CONFIG_VARIABLE;
use quorate_cli::point_in_time;
use std::path::PathBuf;
use std::time::Duration;

/// All subcommands.
#[derive(Debug, Subcommand)]
pub enum AnyCommand {
    /// Run a local cluster of the store, one process per replica.
    ///
    /// Exits with code 1 if all replicas fail.
    Cluster(ClusterArgs),
    /// Run one replica of the store.
    ///
    /// Exits with code 0 when stopped by a signal, and with 2 if the replica fails or cannot start.
    Serve(ServeArgs),
    /// The commands for any application.
    #[command(flatten)]
    General(Command),
    /// Back up a running cluster to a file.
    ///
    /// The backup contains every write that was acknowledged before the command started. The
    /// cluster keeps serving requests during the backup.
    Backup(BackupArgs),
    /// Create a new cluster from a backup, or from a Redis or Valkey RDB file.
    ///
    /// For a local cluster of three replicas, run `quorate restore FILE --dir DIR` and then
    /// `quorate cluster --dir DIR`.
    ///
    /// For one replica per host, empty every replica's data directory and run
    /// `quorate restore FILE --config CONFIG` for one replica, or for all of them. Then start all
    /// replicas and run `quorate init`.
    Restore(RestoreArgs),
    /// Reconstruct an earlier state from the store's log, and optionally save it as a backup.
    ///
    /// To undo a command, find its position with `quorate log inspect DIR --command NAME`, run
    /// `quorate replay DIR --before POSITION --export FILE`, and then `quorate restore FILE`.
    /// Replay only reads the directory, so the replica can keep running.
    Replay(ReplayArgs),
}

/// `quorate cluster`
#[derive(Clone, Debug, Args)]
pub struct ClusterArgs {
    /// Number of replicas [default: 3, or the existing cluster's setting].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub replicas: Option<u16>,
    /// Data directory. If it already contains a cluster, that cluster is restarted [default: a
    /// subdirectory of your user data directory].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Client port of replica 1. Each further replica uses the next port. A replica's peer port is
    /// its client port plus 100, and its metrics port is its client port plus 200 [default: 7000,
    /// or the existing cluster's setting].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub base_port: Option<u16>,
    /// Which failures an acknowledged write survives. With `file` or `dax` (which needs persistent
    /// memory), it survives a power failure. With `emulated`, it survives a crash of all replica
    /// processes. With `memory`, it only survives the loss of a minority of them [default: `file`,
    /// or the existing cluster's setting].
    #[arg(long, value_name = "BACKEND")]
    pub storage_backend: Option<quorate::options::StorageBackend>,
    /// Transport between replicas.
    #[arg(long, value_parser = choices::transport(), default_value = "tcp")]
    pub transport: TransportKind,
    /// How followers acknowledge writes to the leader (unstable).
    #[arg(long, value_parser = choices::followers(), default_value = "active")]
    pub followers: Followers,
    /// Heartbeat and election timers.
    #[arg(long, value_enum, default_value_t)]
    pub timers: Timers,
}

/// Presets for the heartbeat and election timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum Timers {
    /// The same defaults as in a configuration file. Suitable for any network and for busy hosts.
    #[default]
    Default,
    /// Heartbeat every 4 ms and an election timeout of 16 to 32 ms. Only for hosts that never pause
    /// that long.
    Fast,
}

impl Timers {
    /// The `[timers]` settings for this preset.
    #[must_use]
    pub fn config(self) -> TimerConfig {
        let mut timers = TimerConfig::default();
        if let Self::Fast = self {
            timers.heartbeat = Some(Duration::from_millis(4));
            timers.election_timeout = Some(Duration::from_millis(16));
        }
        timers
    }
}

/// `quorate serve`
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Configuration file (TOML); see docs/reference/configuration.md.
    #[arg(long, value_name = "FILE", env = CONFIG_VARIABLE)]
    pub config: PathBuf,
    /// Exit when standard input closes. A parent process uses this so that its replicas exit with
    /// it.
    #[arg(long, hide = true)]
    pub stop_with_stdin: bool,
}

/// `quorate backup`
#[derive(Debug, Args)]
#[group(skip)]
pub struct BackupArgs {
    /// The arguments for any application.
    #[command(flatten)]
    pub general: general::BackupArgs,
    /// Write an RDB file that Valkey and Redis 7.0 or later can load. With this option, the command
    /// holds the whole data set in memory.
    #[arg(long)]
    pub rdb: bool,
    /// The server that will load the RDB file. Only needed if the export fails and asks for it.
    #[arg(long, value_name = "SERVER", requires = "rdb")]
    pub rdb_for: Option<RdbReader>,
}

/// The servers that encode some streams differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum RdbReader {
    /// Redis 7.0.
    Redis7,
    /// Valkey 9.1, and also Redis 8.8.
    Valkey9,
}

/// `quorate restore`
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup or RDB file to restore, or `-` for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Create a local cluster of three replicas in this directory, for `quorate cluster`.
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub dir: Option<PathBuf>,
    /// Restore into the data directory of the replica that this file configures. Can be repeated if
    /// several replicas run on this host [default: `QUORATE_CONFIG`].
    #[arg(long, value_name = "CONFIG")]
    pub config: Vec<PathBuf>,
    /// Restore these shards of your own service onto its running hosts, as `quorate shard restore`
    /// does.
    #[arg(long, value_name = "IDS|all", conflicts_with_all = ["dir", "skip_unsupported"])]
    pub shard: Option<quorate_cli::shards::ShardSet>,
    /// When importing an RDB file, skip records that Quorate does not support, such as functions
    /// and module data, or the incremental files of an append-only directory. Without this option,
    /// the command lists what it would skip and imports nothing.
    #[arg(long)]
    pub skip_unsupported: bool,
}

/// `quorate replay`
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Data directory of a replica, including its checkpoints.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Replay up to and including this slot (log position), or up to this time. A time must include
    /// its time zone, as in 2027-01-31T14:05:00Z [default: the last slot known to be committed, or
    /// the end of the log with --export or --merge].
    #[arg(long, value_name = "SLOT|TIME", value_parser = point_in_time::parse_slot_or_time)]
    pub to: Option<Target>,
    /// Stop just before the command at this position, which `quorate log inspect` prints as
    /// SLOT.NUMBER.
    #[arg(long, value_name = "POSITION", conflicts_with = "to",
          value_parser = point_in_time::parse_position)]
    pub before: Option<Target>,
    /// Print the state digest after each slot. Diff the output of two replicas to find where they
    /// diverge.
    #[arg(long)]
    pub slots: bool,
    /// Save the state to this file as a backup for `quorate restore`. Use `-` for standard output.
    #[arg(long, value_name = "FILE")]
    pub export: Option<PathBuf>,
    /// Also use the log entries in another stopped replica's directory, or in a copy of it. An
    /// export of the newest state needs at least half of the voters' directories. Can be repeated.
    #[arg(long, value_name = "DIR", conflicts_with = "before")]
    pub merge: Vec<PathBuf>,
    /// Export the newest state even if the other replicas may have acknowledged later writes.
    #[arg(long, requires = "export")]
    pub accept_loss: bool,
}
