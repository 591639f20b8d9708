//! The command line.

use crate::config::location::{self, CONFIG_VARIABLE, PACKAGED_CONFIG};
use crate::config::{Config, Followers, TimerConfig, TransportKind};
use crate::local::cluster_directory::ClusterDirectory;
use crate::local::manifest::{self, Manifest};
use crate::point_in_time;
use crate::setup::{CA_DAYS, Host};
use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use quorate::replay::Target;
use std::path::PathBuf;
use std::time::Duration;

/// A linearizable, durable key-value store with the Redis protocol.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
    /// Log level (error, warn, info, debug, trace) or a filter like `quorate=debug,info`.
    #[arg(long, global = true, default_value = "info", value_name = "FILTER")]
    pub log: String,
    /// Log format.
    #[arg(long, global = true, value_enum, default_value = "text")]
    pub log_format: LogFormat,
}

/// Format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local cluster, one process per replica.
    ///
    /// Exit code 1: all replicas failed.
    Cluster(ClusterArgs),
    /// Generate the files of a secured cluster: one directory for each host.
    ///
    /// Each directory has a configuration, a TLS certificate, the replicas' secret and the users
    /// `admin` and `app`. Copy its files to /etc/quorate on the host, or run it where it is.
    ///
    /// Run the command again to add or remove hosts, or to renew the certificates. It never
    /// replaces a key or a password, and it does not contact the hosts.
    Setup(SetupArgs),
    /// Run one replica.
    ///
    /// Exit code 0: a signal stopped it; 2: it could not start, or it failed.
    Serve(ServeArgs),
    /// Create a new cluster of running replicas, once.
    ///
    /// All members must run, with empty or restored directories. If the cluster exists, nothing is
    /// changed. Never run this at each start: a replica that has lost its disk joins by itself.
    ///
    /// Exit code 0: the cluster exists, and every voter is up and has the data; 1: it exists, but
    /// is not healthy yet; 2: there is no cluster yet.
    Init(InitArgs),
    /// Work with configuration files.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show the state of a cluster, its problems, and what to do about them.
    ///
    /// Exit code 0: the cluster serves reads and writes, and it is safe to stop one replica (see
    /// --require); 1: it does not, or it is not; 2: the command could not run.
    Status(StatusArgs),
    /// Show the state of a cluster live: roles, rates, latencies and problems.
    Top(TopArgs),
    /// Show or change the members of a running cluster.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Take a checkpoint now, and wait until it is durable.
    Checkpoint(CheckpointArgs),
    /// Copy the state of a running cluster into a file.
    ///
    /// The backup contains every write that was acknowledged before the command started. Requests
    /// continue meanwhile.
    Backup(BackupArgs),
    /// Create a new cluster from a backup, or from an RDB file of Redis or Valkey.
    ///
    /// For three replicas on this machine: `quorate restore FILE --dir DIR`, then `quorate cluster
    /// --dir DIR`.
    ///
    /// For one replica per machine: empty the directories of all replicas, and run `quorate restore
    /// FILE --config CONFIG` for one of them, or for each. Then start all replicas, and run
    /// `quorate init`.
    Restore(RestoreArgs),
    /// Replace the state of a replica that differs from the majority by the state of a peer.
    ///
    /// The replica keeps running and keeps its vote. Only a replica whose status reports such a
    /// difference accepts this.
    Rebuild(RebuildArgs),
    /// Set replicated time back to the clocks, after the clocks of a majority were ahead.
    ///
    /// Correct the clocks first. Each key keeps the time to live that it has now. Safe to run
    /// again.
    ResetTime(ClusterAddressArgs),
    /// Inspect a log, or skip a slot in it.
    #[command(subcommand)]
    Log(LogCommand),
    /// Rebuild an earlier state from a replica's log, and write it as a backup.
    ///
    /// To undo a command, find its position with `quorate log inspect DIR --command NAME`, run
    /// `quorate replay DIR --before POSITION --export FILE`, and then `quorate restore FILE`. The
    /// directory is never changed, and the replica may be running.
    Replay(ReplayArgs),
    /// Recover from permanent quorum loss by starting a new cluster from one surviving replica.
    ///
    /// Without --accept-loss this is a dry run: it prints which writes may be lost, changes nothing
    /// and exits with code 1.
    Recover(RecoverArgs),
    /// Transfer leadership to another replica.
    ///
    /// Exit code 0: the transfer is complete; 1: the old leader remains.
    Transfer(TransferArgs),
    /// Check which transports and durabilities this machine supports, and what others would need.
    ///
    /// Exit code 1: an RDMA device failed a test, the transport of --transport or --config is not
    /// usable, or the durability of --config is not.
    Doctor(DoctorArgs),
    /// Check hosts, compare RDMA with TCP on them, and write a report.
    ///
    /// Copies this binary to each host over SSH, and measures a scratch cluster there that touches
    /// no existing data. Without hosts, compares shared memory with TCP on this machine.
    ///
    /// Exit code 1: a check or a measurement failed, or traffic fell back to TCP.
    Bench(crate::bench::BenchArgs),
    /// Serve `quorate bench` on one host.
    #[command(hide = true)]
    BenchAgent,
    /// Print a completion script for a shell.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write the manual pages of all commands.
    Man {
        /// Directory for the pages.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

/// `quorate cluster`
#[derive(Clone, Debug, Args)]
pub struct ClusterArgs {
    /// Number of replicas.
    #[arg(long, default_value_t = Manifest::REPLICAS,
          value_parser = clap::value_parser!(u16).range(1..=9))]
    pub replicas: u16,
    /// Data directory; an existing cluster in it is restarted [default: in the user's data
    /// directory].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// First port: replica N uses PORT + N - 1 for clients, PORT + 99 + N for peers and
    /// PORT + 199 + N for metrics.
    #[arg(long, default_value_t = Manifest::BASE_PORT, value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(1..=65_000))]
    pub base_port: u16,
    /// What an acknowledged write survives: `file` (power failure), `dax` (power failure, with
    /// persistent memory), `emulated` (a crash of all processes) or `memory` (nothing)
    /// [default: `file`, or that of the existing cluster].
    #[arg(long, value_name = "MEDIUM")]
    pub durability: Option<quorate::options::MediumKind>,
    /// Transport between replicas.
    #[arg(long, value_enum, default_value_t)]
    pub transport: TransportKind,
    /// How followers vote (unstable).
    #[arg(long, value_enum, default_value_t)]
    pub followers: Followers,
    /// Heartbeat and election timers.
    #[arg(long, value_enum, default_value_t)]
    pub timers: Timers,
}

/// Presets of the protocol's timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum Timers {
    /// The defaults of a configuration file: for any network, and for busy machines.
    #[default]
    Default,
    /// Heartbeat 4 ms, election timeout 16 to 32 ms: for machines without pauses of that length.
    Fast,
}

impl Timers {
    /// The timers as configuration keys.
    #[must_use]
    pub fn config(self) -> TimerConfig {
        match self {
            Self::Default => TimerConfig::default(),
            Self::Fast => TimerConfig {
                heartbeat: Some(Duration::from_millis(4)),
                election_timeout: Some(Duration::from_millis(16)),
                ..TimerConfig::default()
            },
        }
    }
}

/// `quorate setup`
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Hosts to add: names, IPv4 or IPv6 addresses. A replica uses port 6379 for clients, 7101 for
    /// peers and 9101 for metrics. With another PORT it uses PORT, PORT + 100 and PORT + 200.
    #[arg(value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub hosts: Vec<Host>,
    /// Directory for the files. Keep it: it has the CA's key.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    pub dir: PathBuf,
    /// Remove this host from the configurations. Its directory is kept. Can be repeated.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub remove: Vec<Host>,
    /// Issue new certificates for all hosts, with their existing keys.
    #[arg(long)]
    pub renew: bool,
    /// Lifetime of new certificates.
    #[arg(long, value_name = "N", default_value_t = 730,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(CA_DAYS)))]
    pub days: u16,
}

/// `quorate serve`
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Configuration file (TOML); see docs/configuration.md.
    #[arg(long, value_name = "FILE", env = CONFIG_VARIABLE)]
    pub config: PathBuf,
    /// Exit when standard input closes. A parent process uses this to end with its replicas.
    #[arg(long, hide = true)]
    pub stop_with_stdin: bool,
}

/// `quorate config`
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check a configuration file as `quorate serve` does, without starting a replica.
    ///
    /// It also tests the certificates with a TLS handshake, and checks who can read the keys.
    ///
    /// Exit code 0: the file is valid; 2: it is not.
    Check {
        /// Configuration file.
        #[arg(value_name = "FILE", env = CONFIG_VARIABLE, default_value = PACKAGED_CONFIG)]
        file: PathBuf,
    },
}

/// The cluster that a command contacts.
#[derive(Debug, Default, Args)]
pub struct ClusterAddressArgs {
    /// Client addresses of replicas, comma separated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',',
          conflicts_with_all = ["config", "dir"])]
    pub addr: Vec<String>,
    /// Contact the members in this configuration file, with its CA and login [default:
    /// `QUORATE_CONFIG`, or else /etc/quorate/replica.toml].
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    pub config: Option<PathBuf>,
    /// Contact the local cluster in this directory [default: that of `quorate cluster`].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

impl ClusterAddressArgs {
    /// Whether the default applies.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.addr.is_empty() && self.config.is_none() && self.dir.is_none()
    }

    /// The client addresses of the cluster's replicas.
    ///
    /// # Errors
    /// When the configuration cannot be read, or there is no cluster in the directory.
    pub fn addresses(&self) -> Result<Vec<String>> {
        if !self.addr.is_empty() {
            return Ok(self.addr.clone());
        }
        // Clap would take the variable for an option, which conflicts with `--addr` and `--dir`.
        let default = || if self.is_empty() { default_config() } else { None };
        if let Some(path) = &self.config.clone().or_else(default) {
            return Ok(Config::read_members(path)?
                .into_iter()
                .map(|member| member.client)
                .collect());
        }

        let directory = manifest::directory(self.dir.as_deref())?;
        let manifest = Manifest::read(&directory)?.with_context(|| {
            format!(
                "there is no cluster in {}: use --addr HOST:PORT with the address of a replica, \
                 --config with a configuration file, or --dir with another directory",
                directory.display()
            )
        })?;
        Ok(manifest.client_addresses())
    }
}

/// The configuration file for a command that names no cluster. `None` selects the local cluster.
fn default_config() -> Option<PathBuf> {
    location::from_environment().or_else(|| {
        let local = manifest::directory(None).ok();
        let prefers_packaged = match std::fs::metadata(PACKAGED_CONFIG) {
            // Installing the package must not hide the `quorate cluster` in the other terminal.
            Ok(_) => !local.is_some_and(|path| ClusterDirectory::is_in_use(&path)),
            // Unless this user has a local cluster, report that the file is unreadable.
            Err(error) => {
                error.kind() == std::io::ErrorKind::PermissionDenied
                    && !local.is_some_and(|path| path.exists())
            }
        };
        prefers_packaged.then(|| PACKAGED_CONFIG.into())
    })
}

/// `quorate init`
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Time out after N seconds. Safe to run again.
    #[arg(long, value_name = "N", default_value_t = 30)]
    pub timeout: u64,
    /// The replicas.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate status`
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Print a JSON array with the status of each replica.
    #[arg(long)]
    pub json: bool,
    /// Also show where the latency of recent writes went.
    #[arg(long)]
    pub stages: bool,
    /// What exit code 0 means.
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Requirement::Healthy)]
    pub require: Requirement,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// The conditions of `quorate status --require`. Each includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Requirement {
    /// Every voter is up and has a recent write. Use this in a rolling restart.
    SafeToStop,
    /// Also, clients are not affected, for example by full memory or disks.
    Healthy,
    /// Also, there are no warnings, such as a certificate that expires soon.
    NoWarnings,
}

/// `quorate top`
#[derive(Debug, Args)]
pub struct TopArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate transfer`
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// ID of the new leader [default: the most suitable follower].
    #[arg(long, value_name = "NODE")]
    pub to: Option<u16>,
    /// Time out after N seconds. Safe to run again.
    #[arg(long, value_name = "N", default_value_t = 30)]
    pub timeout: u64,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate rebuild`
#[derive(Debug, Args)]
pub struct RebuildArgs {
    /// Client address of the replica.
    #[arg(value_name = "HOST:PORT")]
    pub addr: String,
    /// Time out after N seconds. The rebuild continues in the background.
    #[arg(long, value_name = "N", default_value_t = 600)]
    pub timeout: u64,
}

/// `quorate checkpoint`
#[derive(Debug, Args)]
pub struct CheckpointArgs {
    /// Client addresses of the replicas that take a checkpoint, comma separated.
    #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// Time out after this many seconds. The checkpoint continues in the background.
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    pub timeout: u64,
}

/// `quorate backup`
#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub struct BackupArgs {
    /// Short for --addr. If a replica fails, the next one is tried.
    #[arg(value_name = "HOST:PORT", conflicts_with_all = ["addr", "config", "dir"])]
    pub replicas: Option<String>,
    /// The backup, or `-` for standard output. An existing file is replaced when the new backup is
    /// complete.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Write an RDB file that Redis 7.0 and later, and Valkey, can load. This command then holds
    /// all data in its memory.
    #[arg(long)]
    pub rdb: bool,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate restore`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("target").required(true)))]
pub struct RestoreArgs {
    /// The backup or the RDB file, or `-` for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Create a local cluster of three replicas in this directory, for `quorate cluster`.
    #[arg(long, value_name = "DIR", group = "target")]
    pub dir: Option<PathBuf>,
    /// Create the data directory of the replica with this configuration file. Can be repeated if
    /// several replicas run on this machine.
    #[arg(long, value_name = "CONFIG", group = "target")]
    pub config: Vec<PathBuf>,
    /// Import an RDB file without the records that Quorate does not support, such as functions and
    /// the data of modules. Without this option they are listed, and nothing is imported.
    #[arg(long)]
    pub skip_unsupported: bool,
}

/// `quorate member`
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members.
    ///
    /// Without a leader, this shows what the running replicas know, and exits with 1.
    List(ClusterAddressArgs),
    /// Add a replica as a learner (non-voting) and wait until it has caught up.
    Add {
        /// Replica ID.
        node: u16,
        /// Peer address, HOST:PORT.
        peer: String,
        /// Client address, HOST:PORT.
        client: Option<String>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Promote a learner to a voter.
    Promote {
        /// Replica ID.
        node: u16,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Remove members one after the other, and wait until it is safe to stop them.
    Remove {
        /// Replica IDs.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<u16>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Replace a voter by another replica in one step.
    ///
    /// Adds the new replica, waits until it has caught up, replaces the old one, and waits until it
    /// is safe to stop that one. Use the same ID twice to readmit a replica that lost its disk.
    Replace {
        /// ID of the replica to remove.
        old: u16,
        /// ID of the replica to add.
        new: u16,
        /// Peer address of the new replica, HOST:PORT, unless it is a member already.
        peer: Option<String>,
        /// Client address of the new replica, HOST:PORT.
        client: Option<String>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Make every member in a configuration file a voter, with the addresses in the file.
    ///
    /// Skips members that match already. Keeps members that are not in the file, unless --prune
    /// is given.
    Ensure {
        /// Configuration file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Then remove the members that are not in the file.
        #[arg(long)]
        prune: bool,
        /// The cluster; by default the members in FILE.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Change the addresses of a member.
    Move {
        /// Replica ID.
        node: u16,
        /// New peer address, HOST:PORT.
        peer: String,
        /// New client address, HOST:PORT.
        client: Option<String>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
}

/// Options of all `quorate member` subcommands.
#[derive(Debug, Args)]
pub struct MemberArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
    /// Time out after this many seconds. Safe to run again: the command resumes where it stopped.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub timeout: u64,
}

/// `quorate doctor`
#[derive(Clone, Debug, Default, Args)]
pub struct DoctorArgs {
    /// Directory for the durability checks [default: the data directory in --config, or else the
    /// temporary directory].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Check the data directory and the RDMA device that this configuration file selects.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Skip each RDMA device's fence test and conformance suite, which take up to a minute.
    #[arg(long)]
    pub quick: bool,
    /// Check only this RDMA device, and fail unless it is usable.
    #[arg(long, value_name = "NAME")]
    pub device: Option<String>,
    /// Fail unless this transport is usable [default: the one in --config].
    #[arg(long, value_enum)]
    pub transport: Option<TransportKind>,
    /// Also write the output to this file, with the version of the kernel. It contains neither keys
    /// nor data, and can be attached to an issue.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
}

/// `quorate log`
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Print the records with their times and command names, and how far back the log reaches.
    Inspect(InspectArgs),
    /// Verify all checksums of the log and the checkpoints. Exit code 0: intact; 1: damaged.
    Verify(LogArgs),
    /// Print all records with their values, one JSON object per line. Exit code 1: a damaged log.
    Export(LogArgs),
    /// Show what the next start would truncate, and why.
    TruncateReport(LogArgs),
    /// Skip the commands in a slot, if a state machine panics on them at every start.
    ///
    /// Their effect is lost. Stop all replicas, and skip the slot in the log of each one that has
    /// it: otherwise their states diverge. Without --accept-loss this is a dry run.
    Skip(SkipArgs),
}

/// `quorate log skip`
#[derive(Debug, Args)]
pub struct SkipArgs {
    /// Log directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// The slot that the replica's status names.
    #[arg(value_name = "SLOT")]
    pub slot: u64,
    /// Proceed.
    #[arg(long)]
    pub accept_loss: bool,
}

/// A log directory.
#[derive(Debug, Args)]
pub struct LogArgs {
    /// Log directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
}

/// `quorate log inspect`
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Log directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// List only these commands, comma separated, with their positions for `quorate replay
    /// --before`. Also finds them inside transactions and scripts.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub command: Vec<String>,
}

/// `quorate replay`
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Log directory of a replica, with its checkpoints.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Last slot to apply, or a time with its zone, such as 2027-01-31T14:05:00Z [default: the last
    /// slot that is known to be committed].
    #[arg(long, value_name = "SLOT|TIME", value_parser = point_in_time::parse_slot_or_time)]
    pub to: Option<Target>,
    /// Stop just before the command at this position, which `quorate log inspect` prints as
    /// SLOT.NUMBER.
    #[arg(long, value_name = "POSITION", conflicts_with = "to",
          value_parser = point_in_time::parse_position)]
    pub before: Option<Target>,
    /// Print the digest after each slot. Diff the output of two replicas to find where they
    /// diverge.
    #[arg(long)]
    pub slots: bool,
    /// Write the state to this file as a backup for `quorate restore`; `-` for standard output.
    #[arg(long, value_name = "FILE")]
    pub export: Option<PathBuf>,
}

/// `quorate recover`
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Configuration file of the surviving replica. The replica must be stopped.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Add the entries from the directory of another surviving replica, or from a copy of it. The
    /// directory is not changed. Can be repeated.
    #[arg(long, value_name = "DIR")]
    pub merge: Vec<PathBuf>,
    /// Recover from a learner's directory or a replacement disk, which may lack any amount of data.
    /// Use this only if no voter's directory is left.
    #[arg(long)]
    pub from_non_voter: bool,
    /// Proceed despite possible data loss. Pass the cluster ID printed by the dry run.
    #[arg(long, value_name = "CLUSTER")]
    pub accept_loss: Option<String>,
}
