//! Command-line arguments. The doc comments in this file are the `--help` text.

use crate::config::{TransportKind, choices};
use crate::duration::parse_timeout;
use crate::setup::{CA_DAYS, Host, Name, Service};
use crate::shards::{BalanceArgs, DrainArgs, ShardCommand, ShardOption, ShardSet};
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use std::path::PathBuf;
use std::time::Duration;

/// Set up and operate clusters that use Quorate's state machine replication over RDMA, shared
/// memory or TCP: your own service, or the included store for Redis clients.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true)]
pub struct Cli<C: Subcommand> {
    /// The subcommand.
    #[command(subcommand)]
    pub command: C,
    /// Log level (error, warn, info, debug, trace) or a filter like `quorate_replica=debug`.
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

/// The subcommands that work the same for every application.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Generate the configuration and credentials for a secure cluster.
    ///
    /// Writes one directory per host, containing a configuration file, a TLS certificate, the
    /// replicas' shared secret and the clients' credentials. Copy the files to /etc/quorate on that
    /// host, or run the replica straight from the directory.
    ///
    /// Run the command again to add or remove hosts, or to renew certificates. It never replaces an
    /// existing key or password, and it does not contact the hosts.
    Setup(SetupArgs),
    /// Initialize a new cluster. Run this once, after starting all replicas.
    ///
    /// Every member must be running, with a data directory that is empty or restored from a backup.
    /// If the cluster already exists, nothing changes. Never run this on every startup, or for a
    /// replica that has lost its disk. That replica catches up from the other members, and votes
    /// again after `quorate member replace ID ID`.
    ///
    /// Exits with code 0 once the cluster exists and every voter is up and has the data, with 1 if
    /// the cluster exists but is not healthy yet, and with 2 if there is still no cluster.
    Init(InitArgs),
    /// Work with configuration files.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show the state of a cluster, its problems, and what to do about them.
    ///
    /// By default, exits with code 0 if the cluster serves reads and writes and it is safe to stop
    /// one replica, and with 1 otherwise. Use --require to choose a different condition. Exits with
    /// code 2 if the command itself could not run.
    Status(StatusArgs),
    /// Watch a cluster live: roles, request rates, latencies and problems.
    Top(TopArgs),
    /// Show or change the members of a running cluster.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Show or end the named sessions of a running cluster.
    #[command(subcommand)]
    Sessions(SessionsCommand),
    /// List, create, move, restore or delete the shards of a sharded service.
    #[command(subcommand)]
    Shard(ShardCommand),
    /// Move all shards off some hosts, to the hosts that have the fewest.
    ///
    /// Each new replica catches up before it replaces an old one, so no shard loses its quorum. The
    /// hosts may be down. It is safe to run the command again. Exits with code 0 once they are
    /// empty, and with 1 if a move has failed.
    Drain(DrainArgs),
    /// Move shards until the hosts have about equally many.
    ///
    /// This also finishes interrupted moves, and replaces the replicas that a host has lost with
    /// its disk. It is safe to run the command again. Exits with code 1 if a move has failed.
    Balance(BalanceArgs),
    /// Take a checkpoint now, and wait until it is durable.
    Checkpoint(CheckpointArgs),
    /// Repair a replica whose state has diverged from the majority, by copying a peer's state.
    ///
    /// The replica keeps running and voting. It accepts this command only if its status reports
    /// that it has diverged.
    Rebuild(RebuildArgs),
    /// Move the cluster's replicated time back after a majority of the host clocks ran ahead.
    ///
    /// Correct the clocks first. Every timer keeps its remaining time. It is safe to run this
    /// command more than once.
    ResetTime(ClusterAddressArgs),
    /// Finish an upgrade by activating the new release's commands and formats.
    ///
    /// Run this once all replicas are upgraded and you no longer want to roll back, because older
    /// releases cannot run the cluster afterwards. It is safe to run this command more than once.
    Activate(ActivateArgs),
    /// Inspect, verify or export a replica's log, or skip a slot in it.
    #[command(subcommand)]
    Log(LogCommand),
    /// Recover from permanent quorum loss by starting a new cluster from one surviving replica.
    ///
    /// Without --accept-loss this is a dry run: it prints which writes may be lost, changes nothing
    /// and exits with code 1.
    Recover(RecoverArgs),
    /// Transfer leadership to another replica.
    ///
    /// Exits with code 0 once the transfer is complete, with 1 if it timed out or the chosen
    /// replica is not a voter, and with 2 if there is no leader to ask or the request fails.
    #[command(override_usage = "quorate transfer [--to <ID>] [OPTIONS]")]
    Transfer(TransferArgs),
    /// Check which transports and storage backends work on this host, and what is missing for
    /// the rest.
    ///
    /// Exits with code 1 if an RDMA device fails a test, if the transport selected by --transport
    /// or --config is not usable, or if the storage backend in --config is not usable.
    Doctor(DoctorArgs),
    /// Check a set of hosts, benchmark RDMA against TCP on them, and write a report.
    ///
    /// Copies this binary to each host over SSH and measures a temporary cluster there, without
    /// touching existing data. If you give no hosts, it compares shared memory with TCP on this
    /// machine.
    ///
    /// Exits with code 1 if a check or a measurement fails, or if traffic falls back to TCP.
    Bench(crate::bench::BenchArgs),
    /// Run the agent that `quorate bench` starts on each host.
    #[command(hide = true)]
    BenchAgent,
    /// Print a completion script for a shell.
    Completions {
        /// Shell to generate the script for.
        shell: Shell,
    },
    /// Generate man pages for all commands.
    Man {
        /// Directory to write the man pages to.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

/// `quorate setup`
#[derive(Clone, Debug, Args)]
pub struct SetupArgs {
    /// Hosts to add, as names or IPv4 or IPv6 addresses. By default a replica uses port 6379 for
    /// clients, 7101 for peers and 9101 for metrics. If you give a different PORT, it uses PORT for
    /// clients, PORT + 100 for peers and PORT + 200 for metrics.
    #[arg(value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub hosts: Vec<Host>,
    /// Set up your own program, which embeds the library, instead of the Redis server. Its client
    /// port defaults to 7001, and its admin port is 7301, or PORT + 300. Later runs remember this.
    #[arg(long, value_name = "NAME")]
    pub service: Option<Service>,
    /// Output directory. Keep it safe, because it contains the CA's private key.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    pub dir: PathBuf,
    /// Remove this host from every configuration file, but keep its directory. Can be repeated.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub remove: Vec<Host>,
    /// Make every certificate valid for this DNS name or IP address too, such as a load balancer's.
    /// Later runs remember it. Can be repeated.
    #[arg(long = "name", value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<Name>,
    /// Remove this name from every certificate. Can be repeated.
    #[arg(long = "remove-name", value_name = "NAME", value_delimiter = ',')]
    pub removed_names: Vec<Name>,
    /// Issue new certificates for all hosts, with the same keys and names.
    #[arg(long)]
    pub renew: bool,
    /// Number of days that new certificates are valid.
    #[arg(long, value_name = "N", default_value_t = 730,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(CA_DAYS)))]
    pub days: u16,
}

/// `quorate config`
#[derive(Clone, Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate a configuration file without starting a replica.
    ///
    /// This also tests the certificates with a TLS handshake and checks who can read the private
    /// keys. It does not open any ports or try to use the data directory. To test the directory,
    /// run `quorate doctor --config FILE`.
    ///
    /// Exits with code 0 if the file is valid, and with 2 if it is not.
    Check {
        /// Configuration file [default: `QUORATE_CONFIG` if set, otherwise
        /// /etc/quorate/replica.toml].
        #[arg(value_name = "FILE", conflicts_with = "config")]
        file: Option<PathBuf>,
        /// Alternative to the positional argument.
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

/// Options that select the cluster to connect to.
#[derive(Clone, Debug, Default, Args)]
pub struct ClusterAddressArgs {
    /// Addresses of replicas, comma separated: admin addresses if there is an admin secret,
    /// otherwise the server's client addresses.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',',
          conflicts_with_all = ["config", "dir"])]
    pub addr: Vec<String>,
    /// Connect to the members listed in this configuration file, using its credentials [default:
    /// `QUORATE_CONFIG` if set, otherwise /etc/quorate/replica.toml].
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    pub config: Option<PathBuf>,
    /// Connect to the local cluster in this directory [default: the same directory as
    /// the server's `quorate cluster`].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// File with the secret of the replicas' admin ports [default: the one in the configuration
    /// file].
    #[arg(long, value_name = "FILE", env = ADMIN_SECRET_VARIABLE)]
    pub admin_secret_file: Option<PathBuf>,
    /// The shards.
    #[command(flatten)]
    pub shard: ShardOption,
}

/// The environment variable that stands in for `--admin-secret-file`.
pub const ADMIN_SECRET_VARIABLE: &str = "QUORATE_ADMIN_SECRET_FILE";

/// Options that supply the credentials for a command that is given its addresses.
#[derive(Clone, Debug, Default, Args)]
pub struct CredentialArgs {
    /// Use the credentials in this configuration file [default: `QUORATE_CONFIG` if set, otherwise
    /// /etc/quorate/replica.toml, but only if that file lists the address].
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// File with the secret of the replicas' admin ports [default: the one in the configuration
    /// file].
    #[arg(long, value_name = "FILE", env = ADMIN_SECRET_VARIABLE)]
    pub admin_secret_file: Option<PathBuf>,
    /// The shards.
    #[command(flatten)]
    pub shard: ShardOption,
}

impl ClusterAddressArgs {
    /// Whether none of the options was given, so that the default cluster is used.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.addr.is_empty() && self.config.is_none() && self.dir.is_none()
    }
}

/// `quorate init`
#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// Give up after this long. It is safe to run the command again.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// The replicas.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate status`
#[derive(Clone, Debug, Args)]
pub struct StatusArgs {
    /// Shorthand for --addr.
    #[arg(value_name = "HOST:PORT", value_delimiter = ',',
          conflicts_with_all = ["addr", "config", "dir"])]
    pub replicas: Vec<String>,
    /// Print a JSON array with the status of each replica.
    #[arg(long)]
    pub json: bool,
    /// Also break down the latency of recent writes by stage.
    #[arg(long)]
    pub stages: bool,
    /// What must be true for the command to exit with code 0.
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Requirement::Healthy)]
    pub require: Requirement,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// The levels of `quorate status --require`. Each level includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Requirement {
    /// Every voter is up and has applied a recent write. Use this during a rolling restart.
    SafeToStop,
    /// The cluster meets `safe-to-stop` and has no problem that affects clients, such as a full
    /// disk or data that has reached the memory limit.
    Healthy,
    /// The cluster meets `healthy` and has no warnings, such as a certificate that expires soon.
    NoWarnings,
}

/// `quorate top`
#[derive(Clone, Debug, Args)]
pub struct TopArgs {
    /// Shorthand for --addr.
    #[arg(value_name = "HOST:PORT", value_delimiter = ',',
          conflicts_with_all = ["addr", "config", "dir"])]
    pub replicas: Vec<String>,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate transfer`
#[derive(Clone, Debug, Args)]
pub struct TransferArgs {
    /// ID of the new leader [default: the most suitable follower].
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
    pub to: Option<u16>,
    /// Give up after this long. It is safe to run the command again.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate activate`
#[derive(Clone, Debug, Args)]
pub struct ActivateArgs {
    /// The application version to activate, as `quorate status` shows it.
    #[arg(id = "application_version", value_name = "VERSION",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub version: u32,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// `quorate sessions`
#[derive(Clone, Debug, Subcommand)]
pub enum SessionsCommand {
    /// List the open sessions, ordered by name.
    List {
        /// Print a JSON array with an object for each session.
        #[arg(long)]
        json: bool,
        /// The cluster.
        #[command(flatten)]
        cluster: ClusterAddressArgs,
    },
    /// End a session, as if the state machine had revoked it.
    ///
    /// Its client can open a new session of the same name. Exits with code 2 if no open session has
    /// this name.
    End {
        /// The session's name, as `quorate sessions list` shows it.
        name: String,
        /// The cluster.
        #[command(flatten)]
        cluster: ClusterAddressArgs,
    },
}

/// `quorate rebuild`
#[derive(Clone, Debug, Args)]
pub struct RebuildArgs {
    /// Admin address of the replica, or the server's client address.
    #[arg(value_name = "HOST:PORT")]
    pub addr: String,
    /// Stop waiting after this long. The rebuild continues in the background.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// The credentials.
    #[command(flatten)]
    pub credentials: CredentialArgs,
}

/// `quorate checkpoint`
#[derive(Clone, Debug, Args)]
pub struct CheckpointArgs {
    /// Admin addresses of the replicas that should take a checkpoint, or the server's client
    /// addresses, comma separated.
    #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub addr: Vec<String>,
    /// Stop waiting after this long. The checkpoint continues in the background.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// The credentials.
    #[command(flatten)]
    pub credentials: CredentialArgs,
}

/// Back up a running cluster to a file.
///
/// The backup contains every write that was acknowledged before the command started. The
/// cluster keeps serving requests during the backup.
#[derive(Clone, Debug, Args)]
#[command(allow_missing_positional = true)]
pub struct BackupArgs {
    /// Shorthand for --addr. If a replica fails, the next one is tried.
    #[arg(value_name = "HOST:PORT", conflicts_with_all = ["addr", "config", "dir"])]
    pub replicas: Option<String>,
    /// File to write, or `-` for standard output. An existing file is replaced only if it is an
    /// older backup of the same cluster, and only once the new backup is complete. For several
    /// shards, this is a directory, which gets a file `shard-ID.backup` for each.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
}

/// Create a new cluster from a backup.
///
/// Empty every replica's data directory, and run this for one replica, or for all of them. Then
/// start all replicas and run `quorate init`.
#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// Backup to restore, or `-` for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Restore into the data directory of the replica that this file configures. Can be repeated if
    /// several replicas run on this host [default: `QUORATE_CONFIG`].
    #[arg(long, value_name = "CONFIG")]
    pub config: Vec<PathBuf>,
    /// Restore these shards onto running hosts, as `quorate shard restore` does.
    #[arg(long, value_name = "IDS|all")]
    pub shard: Option<ShardSet>,
}

/// `quorate member`
#[derive(Clone, Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members.
    ///
    /// If there is no leader, this shows what the running replicas know and exits with code 1.
    List(ClusterAddressArgs),
    /// Add a replica as a learner (non-voting) and wait until it has caught up.
    Add {
        /// Replica ID.
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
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
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
        node: u16,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Remove members one at a time, and wait until it is safe to stop them.
    Remove {
        /// Replica IDs.
        #[arg(required = true, value_name = "ID",
              value_parser = clap::value_parser!(u16).range(1..))]
        nodes: Vec<u16>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Replace a voter with another replica in one step.
    ///
    /// Adds the new replica, waits for it to catch up, swaps it in, and waits until it is safe to
    /// stop the old one. To re-add a replica that lost its disk, pass the same ID twice.
    Replace {
        /// ID of the replica to remove.
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        old: u16,
        /// ID of the replica to add.
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        new: u16,
        /// Peer address of the new replica, HOST:PORT. Not needed if it is already a member.
        peer: Option<String>,
        /// Client address of the new replica, HOST:PORT.
        client: Option<String>,
        /// The cluster.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Make every member listed in a configuration file a voter, with the addresses from that file.
    ///
    /// Members that already match are skipped. Members that are not in the file are kept, unless
    /// you pass --prune.
    Ensure {
        /// Configuration file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Afterwards, remove the members that are not in the file.
        #[arg(long)]
        prune: bool,
        /// The cluster. Defaults to the members in FILE.
        #[command(flatten)]
        args: MemberArgs,
    },
    /// Change the addresses of a member.
    Move {
        /// Replica ID.
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u16).range(1..))]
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
#[derive(Clone, Debug, Args)]
pub struct MemberArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterAddressArgs,
    /// Give up after this long. If you run the command again, it resumes where it stopped.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_timeout)]
    pub timeout: Duration,
}

/// `quorate doctor`
#[derive(Clone, Debug, Default, Args)]
pub struct DoctorArgs {
    /// Directory to run the storage backend checks in [default: the data directory from --config,
    /// otherwise the temporary directory].
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Check the data directory and the RDMA device that this configuration file selects.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Skip the RDMA tests that take up to a minute: each device's conformance suite, and its fence
    /// test, which checks that revoking a peer's access stops that peer's writes.
    #[arg(long)]
    pub quick: bool,
    /// Check only this RDMA device, and fail unless it is usable.
    #[arg(long, value_name = "NAME")]
    pub device: Option<String>,
    /// Fail unless this transport is usable [default: the one in --config].
    #[arg(long, value_parser = choices::transport())]
    pub transport: Option<TransportKind>,
    /// Also write the output and the kernel version to this file. The report contains no keys or
    /// data, so you can attach it to an issue.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
}

/// `quorate log`
#[derive(Clone, Debug, Subcommand)]
pub enum LogCommand {
    /// List the log records with their timestamps and command names, and show how far back the log
    /// goes.
    Inspect(InspectArgs),
    /// Verify all checksums in the log and the checkpoints. Exits with code 0 if they are intact,
    /// and with 1 if there is corruption.
    Verify(LogArgs),
    /// Print all records with their values, one JSON object per line. Exits with code 1 if the log
    /// is corrupt.
    Export(LogArgs),
    /// Show what the replica would truncate from the log at its next start, and why.
    TruncateReport(LogArgs),
    /// Skip the commands in a slot (a log position) that crashes the state machine on every start.
    ///
    /// The effects of those commands are lost. Stop all replicas first, and skip the slot on every
    /// replica that has it, or their states will diverge. Without --accept-loss this is a dry run.
    Skip(SkipArgs),
}

/// `quorate log skip`
#[derive(Clone, Debug, Args)]
pub struct SkipArgs {
    /// Data directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Slot to skip, as reported in the replica's status.
    #[arg(value_name = "SLOT")]
    pub slot: u64,
    /// Really skip the slot and lose its commands, instead of doing a dry run.
    #[arg(long)]
    pub accept_loss: bool,
}

/// A replica's data directory.
#[derive(Clone, Debug, Args)]
pub struct LogArgs {
    /// Data directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
}

/// `quorate log inspect`
#[derive(Clone, Debug, Args)]
pub struct InspectArgs {
    /// Data directory of a replica.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// List only these commands (comma separated), with the positions to pass to
    /// `quorate replay --before`. Also finds them inside transactions and scripts.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub command: Vec<String>,
}

/// `quorate recover`
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// Configuration file of the surviving replica. The replica must be stopped.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Also use the log entries in another surviving replica's directory, or in a copy of it. That
    /// directory is not modified. Can be repeated.
    #[arg(long, value_name = "DIR")]
    pub merge: Vec<PathBuf>,
    /// Allow recovery from a replica that could not vote, because it was a learner or its disk had
    /// been replaced. It may be missing any amount of data, so use this only if no voter's
    /// directory is left.
    #[arg(long)]
    pub from_non_voter: bool,
    /// Proceed despite possible data loss. Pass the cluster ID printed by the dry run.
    #[arg(long, value_name = "CLUSTER")]
    pub accept_loss: Option<String>,
    /// Recover this shard of a host. --merge then takes the subdirectories `shard-ID`.
    #[arg(long, value_name = "ID")]
    pub shard: Option<u16>,
}
