//! The TOML configuration file for `quorate serve`. Every key is documented in
//! `docs/reference/configuration.md`.
//!
//! Optional keys override the corresponding field of [`NodeOptions`], where the defaults are
//! documented.

pub mod location;
pub mod memory;
mod network;
pub mod permissions;
mod suggestion;
mod support;
mod units;

pub use network::network;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytesize::ByteSize;
use clap::ValueEnum;
use quorate::options::{NodeOptions, PROTOCOL_FIRST, PROTOCOL_NEWEST, StorageBackend};
use quorate_resp::BufferScale;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support::check_segment;
pub use support::{check_followers, check_transport};

/// The configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// This replica.
    pub replica: ReplicaConfig,
    /// All initial members, this replica included.
    #[serde(rename = "member")]
    pub members: Vec<MemberConfig>,
    /// The Redis front end.
    #[serde(default)]
    pub client: ClientConfig,
    /// The Prometheus endpoint.
    #[serde(default)]
    pub metrics: MetricsConfig,
    /// Timers of the protocol.
    #[serde(default)]
    pub timers: TimerConfig,
    /// Limits.
    #[serde(default)]
    pub limits: LimitConfig,
    /// The RDMA device to use if the transport is `rdma`.
    #[serde(default, skip_serializing_if = "RdmaConfig::is_default")]
    pub rdma: RdmaConfig,
    /// Checkpoints and log retention.
    #[serde(default)]
    pub checkpoints: CheckpointConfig,
    /// Expert settings, which any release may change or remove.
    #[serde(default)]
    pub unstable: UnstableConfig,
}

/// `[replica]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaConfig {
    /// Replica ID, 1..=65535. It must match one of the members.
    #[serde(deserialize_with = "units::replica_id")]
    pub node: u16,
    /// Directory of the log and the checkpoints. [`Config::read`] fills in the default.
    #[serde(default)]
    pub directory: PathBuf,
    /// `file`, `dax`, `emulated` or `memory`.
    #[serde(default = "default_storage_backend")]
    pub storage_backend: StorageBackend,
    /// Transport between replicas.
    #[serde(default)]
    pub transport: TransportKind,
    /// Listen address for peers, if it differs from the member's `peer` address.
    pub listen_peer: Option<String>,
    /// File containing the shared secret that replicas use to authenticate each other and to
    /// encrypt their connections. During a rotation it holds two secrets, one per line.
    pub secret_file: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without a secret or TLS, or without any users
    /// configured.
    #[serde(default, skip_serializing_if = "is_false")]
    pub trusted_network: bool,
    /// PEM file with the certificate for connections between replicas. Enables TLS for them.
    pub tls_certificate: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// PEM file with the CAs that sign the certificates of the replicas.
    pub tls_ca: Option<PathBuf>,
    /// The CPU on which the replica's thread polls; see [`NodeOptions::dedicated_core`]. A negative
    /// number counts back from the last CPU that the process may run on.
    pub dedicated_core: Option<isize>,
    /// [`NodeOptions::readmit`].
    pub readmit: Option<bool>,
    /// Leader priority. A leader transfers leadership to a caught-up replica with a higher one.
    pub priority: Option<u8>,
    /// Highest protocol version to use, so that the cluster stays compatible with older binaries.
    pub protocol_max: Option<u16>,
}

/// The transport between replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TransportKind {
    /// TCP.
    #[default]
    Tcp,
    /// RDMA, with fallback to TCP. Needs an RDMA device.
    Rdma,
    /// Shared memory, between replicas on one machine.
    Shm,
}

impl TransportKind {
    /// The name in configuration files and in the status of a channel.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
            Self::Shm => "shm",
        }
    }
}

/// How a follower processes commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnFollower {
    /// Forward them to the leader, and reply when they are applied at the follower.
    #[default]
    Forward,
    /// Reply with the leader's address.
    Redirect,
}

/// How followers vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Followers {
    /// A follower votes once it has made an entry durable.
    #[default]
    Active,
    /// A completed RDMA write to a follower's memory counts as its vote. Needs transport `rdma` or
    /// `shm`, and storage backend `memory`.
    Passive,
}

impl Followers {
    /// Lets serde leave this key out of generated files when it has the default value.
    pub(crate) fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

/// `[[member]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// Replica ID.
    #[serde(deserialize_with = "units::replica_id")]
    pub node: u16,
    /// Address for the other replicas, `HOST:PORT`.
    pub peer: String,
    /// Address for clients, `HOST:PORT`.
    pub client: String,
}

/// `[client]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientConfig {
    /// Listen address, if it differs from the member's `client` address.
    pub listen: Option<String>,
    /// Listen address for clients that use Valkey's RDMA protocol. Disabled by default.
    pub listen_rdma: Option<String>,
    /// Limit on the total registered memory for RDMA clients, in bytes.
    #[serde(with = "units::size")]
    pub rdma_memory_max: usize,
    /// Whether a follower should `forward` commands to the leader or `redirect` the client.
    pub on_follower: OnFollower,
    /// Maximum number of connections; by default [`CONNECTIONS_MAX`], or fewer with little memory.
    pub connections_max: Option<usize>,
    /// Maximum size of a value in a new cluster; by default 16 MiB, or less with little memory.
    #[serde(with = "units::size")]
    pub value_bytes_max: Option<usize>,
    /// Threads for client connections; 0 to choose from the available CPUs.
    pub threads: usize,
    /// Request timeout.
    #[serde(with = "units::duration")]
    pub request_timeout: Option<Duration>,
    /// How long commands wait for an outage to end before their connections are closed.
    #[serde(with = "units::duration")]
    pub outage_timeout: Option<Duration>,
    /// Disconnect a client after this long without a request; 0 for never.
    #[serde(with = "units::duration")]
    pub idle_timeout: Option<Duration>,
    /// ACL file that defines the users. Without it, every client has all permissions.
    pub users: Option<PathBuf>,
    /// File with the `USER:PASSWORD` that administrative commands log in with. The replica itself
    /// does not read it.
    pub admin_login_file: Option<PathBuf>,
    /// Whether clients may run Lua scripts.
    pub scripts: bool,
    /// The service name that Sentinel clients ask for.
    pub sentinel_name: String,
    /// Also listen on the client port plus this offset, as a Sentinel that needs no login.
    pub sentinel_port_offset: Option<u16>,
    /// Memory for the buffered requests and unread replies of all connections.
    #[serde(with = "units::size")]
    pub buffer_bytes_max: Option<usize>,
    /// File with the replica's certificate. TLS is disabled by default.
    pub tls_certificate: Option<PathBuf>,
    /// File of the certificate's private key.
    pub tls_key: Option<PathBuf>,
    /// File with CA certificates. If set, clients need a certificate signed by one of them.
    pub tls_ca: Option<PathBuf>,
    /// Whether clients without TLS are rejected.
    pub tls_only: bool,
}

/// The default of [`ClientConfig::connections_max`] on a large machine, as in Redis.
pub const CONNECTIONS_MAX: usize = 10_000;

/// The shortest `stall_timeout`. A NIC retries for about this long before it reports an error.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// `[rdma]`. By default, the replica uses the device that has its peer address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RdmaConfig {
    /// Never fall back to TCP: don't start without a device, and leave links down instead.
    pub required: bool,
    /// Allow TLS between replicas, although RDMA carries the log in clear text.
    pub trusted_fabric: bool,
    /// Device name.
    pub device: Option<String>,
    /// Port of the device, from 1.
    pub port: Option<u8>,
    /// IP address of the RDMA connections. By default the peer address, if the device has it.
    pub address: Option<std::net::IpAddr>,
    /// Traffic class of the packets (DSCP and ECN bits). Defaults to the host's setting.
    pub traffic_class: Option<u8>,
    /// Fall back to TCP when the peer's device does not respond for this long. By default 1 s.
    #[serde(with = "units::duration")]
    pub stall_timeout: Option<Duration>,
}

impl RdmaConfig {
    /// The options of the transport.
    #[cfg(feature = "rdma")]
    pub fn adapter_options(&self) -> quorate::rdma::AdapterOptions {
        quorate::rdma::AdapterOptions {
            device: self.device.clone(),
            port: self.port,
            address: self.address,
            stall: self.stall_timeout,
            required: self.required,
            traffic_class: self.traffic_class,
            ..quorate::rdma::AdapterOptions::default()
        }
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// `[metrics]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetricsConfig {
    /// Listen address of the Prometheus endpoint, `HOST:PORT`; by default there is none.
    pub listen: Option<String>,
}

/// `[timers]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TimerConfig {
    /// Heartbeat interval.
    #[serde(with = "units::duration")]
    pub heartbeat: Option<Duration>,
    /// Election timeout, which must be at least three heartbeat intervals. Each actual timeout is
    /// randomized, up to twice this value.
    #[serde(with = "units::duration")]
    pub election_timeout: Option<Duration>,
    /// Leader lease duration. Under a lease the leader serves reads without a quorum round trip. 0
    /// disables leases.
    #[serde(with = "units::duration")]
    pub lease: Option<Duration>,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    pub clock_drift_ppm: Option<u32>,
}

/// `[limits]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitConfig {
    /// The memory that this replica may use. Defaults to the cgroup limit or the host's RAM. The
    /// defaults of the other limits are derived from it.
    #[serde(with = "units::size")]
    pub process_memory_bytes: Option<u64>,
    /// Initial limit on the size of the data set in a new cluster; 0 for no limit.
    #[serde(with = "units::size")]
    pub dataset_bytes_max: Option<u64>,
}

/// `[checkpoints]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CheckpointConfig {
    /// Take a checkpoint after this many log bytes; 0 disables this trigger.
    #[serde(with = "units::size")]
    pub log_bytes: Option<u64>,
    /// Take a checkpoint when replaying the log after a restart would take this long; 0 disables
    /// this trigger.
    #[serde(with = "units::duration")]
    pub replay_time: Option<Duration>,
    /// Number of checkpoints to keep.
    pub keep: Option<usize>,
    /// How far back a point-in-time restore should reach.
    #[serde(with = "units::duration")]
    pub history: Option<Duration>,
    /// Maximum amount of log to keep for `history`, in bytes.
    #[serde(with = "units::size")]
    pub history_bytes: Option<u64>,
    /// Bandwidth limit for checkpoints in bytes per second; 0 for no limit.
    #[serde(with = "units::size")]
    pub bytes_per_second: Option<u64>,
}

/// `[unstable]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UnstableConfig {
    /// How followers vote.
    #[serde(skip_serializing_if = "Followers::is_active")]
    pub followers: Followers,
    /// Whether an idle cluster stops its heartbeats until the next request.
    #[serde(skip_serializing_if = "is_false")]
    pub quiesce: bool,
    /// How long the replica's thread polls before it blocks.
    #[serde(with = "units::duration")]
    pub spin: Option<Duration>,
    /// Size of a log segment.
    #[serde(with = "units::size")]
    pub segment_bytes: u64,
    /// Maximum size of a batch. A larger command is sent alone.
    #[serde(with = "units::size")]
    pub batch_bytes_max: Option<usize>,
    /// Maximum number of payload bytes in flight.
    #[serde(with = "units::size")]
    pub window_bytes_max: Option<usize>,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger.
    pub checkpoint_slots: Option<u64>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_false(value: &bool) -> bool {
    !value
}

fn default_storage_backend() -> StorageBackend {
    StorageBackend::File
}

impl Default for UnstableConfig {
    fn default() -> Self {
        Self {
            followers: Followers::Active,
            quiesce: false,
            spin: None,
            segment_bytes: quorate::options::SEGMENT_BYTES,
            batch_bytes_max: None,
            window_bytes_max: None,
            checkpoint_slots: None,
        }
    }
}

/// The default for `client.outage_timeout`: a 10 s freeze, and the election that follows it.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(13);

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            listen: None,
            listen_rdma: None,
            rdma_memory_max: 64 << 20,
            on_follower: OnFollower::Forward,
            connections_max: None,
            value_bytes_max: None,
            threads: 0,
            request_timeout: None,
            outage_timeout: None,
            idle_timeout: None,
            scripts: true,
            sentinel_name: "mymaster".into(),
            sentinel_port_offset: None,
            buffer_bytes_max: None,
            users: None,
            admin_login_file: None,
            tls_certificate: None,
            tls_key: None,
            tls_ca: None,
            tls_only: true,
        }
    }
}

impl TimerConfig {
    /// Applies the overrides.
    pub fn apply(&self, options: &mut NodeOptions) {
        replace(&mut options.heartbeat_interval, self.heartbeat);
        replace(&mut options.election_timeout_min, self.election_timeout);
        replace(&mut options.lease, self.lease);
        replace(&mut options.clock_drift_ppm, self.clock_drift_ppm);
    }
}

impl LimitConfig {
    /// The factor by which buffers are scaled down to fit `process_memory_bytes`.
    #[must_use]
    pub fn scale(&self) -> BufferScale {
        self.process_memory_bytes.map_or_else(BufferScale::default, BufferScale::new)
    }
}

impl CheckpointConfig {
    fn apply(&self, options: &mut NodeOptions) {
        // Someone who lowers `log_bytes` wants to save disk space, and the default history would
        // defeat that.
        let is_small = |bytes| (1..options.checkpoint_log_bytes).contains(&bytes);
        if self.log_bytes.is_some_and(is_small) && self.history_bytes.is_none() {
            options.history = Duration::ZERO;
        }
        replace(&mut options.checkpoint_log_bytes, self.log_bytes);
        replace(&mut options.checkpoint_replay_time, self.replay_time);
        replace(&mut options.checkpoints_kept, self.keep);
        replace(&mut options.history, self.history);
        replace(&mut options.history_bytes, self.history_bytes);
        if options.checkpoint_log_bytes > 0 {
            options.log_tail_bytes = options.log_tail_bytes.min(options.checkpoint_log_bytes / 4);
        }
        replace(&mut options.checkpoint_bytes_per_second, self.bytes_per_second);
    }
}

impl UnstableConfig {
    fn apply(&self, options: &mut NodeOptions) {
        options.unstable.passive = self.followers == Followers::Passive;
        options.unstable.quiesce_after_heartbeats =
            if self.quiesce { QUIESCE_AFTER_HEARTBEATS } else { 0 };
        replace(&mut options.unstable.spin, self.spin);
        replace(&mut options.unstable.batch_bytes_max, self.batch_bytes_max);
        replace(&mut options.unstable.window_bytes_max, self.window_bytes_max);
        replace(&mut options.unstable.checkpoint_slots, self.checkpoint_slots);
    }
}

/// Replaces a default by the configured value, if there is one.
fn replace<T>(default: &mut T, configured: Option<T>) {
    if let Some(value) = configured {
        *default = value;
    }
}

/// With the default heartbeat, an idle cluster quiesces after one second.
const QUIESCE_AFTER_HEARTBEATS: u32 = 40;
/// Size of a command without its value: key, options, framing.
pub const COMMAND_OVERHEAD_BYTES: usize = 256 << 10;
/// The allowed range for the value size limit. At the minimum, a client can still log in and raise
/// the limit. At the maximum, a command and its overhead still fit in one message between replicas.
pub const VALUE_BYTES_RANGE: RangeInclusive<usize> =
    1024..=quorate_resp::wire::parser::HIGHEST_BULK_LIMIT;
/// A ring is sized to hold two commands, within these bounds. We cap it because RDMA pins rings in
/// memory, and a value that does not fit can be sent in fragments.
const RING_BYTES_RANGE: RangeInclusive<usize> = 4 << 20..=16 << 20;
/// Minimum size of the in-flight window and of the cache for slow followers, even if memory is
/// scarce.
const LOG_BUFFER_BYTES_MIN: usize = 4 << 20;
/// Minimum for `process_memory_bytes`. A smaller number probably means that the unit was left out.
const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// While a single command runs, request timeouts are paused and the leader keeps its role for up to
/// this long. This covers the longest script that the default `command-time-limit` allows.
const EXECUTION_GRACE: Duration = Duration::from_secs(180);

impl Config {
    /// Reads and checks a file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// If the file is unreadable, or as [`Config::parse`] and [`Config::check`].
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).map_err(|error| {
            let advice = match error.kind() {
                std::io::ErrorKind::PermissionDenied => "Run this as a user who can read it",
                _ => "Give the path of a TOML file, such as DIR/replica.toml",
            };
            anyhow!("cannot read the configuration file {}: {error}. {advice}", path.display())
        })?;
        if toml::from_str::<crate::local::manifest::Manifest>(&text).is_ok() {
            bail!(
                "{} belongs to `quorate cluster`, and is not a replica's configuration file. To \
                 use that cluster, pass its directory with --dir instead. To create configuration \
                 files for `quorate serve`, run `quorate setup`",
                path.display()
            );
        }
        let mut config = Self::parse(&text).with_context(|| path.display().to_string())?;
        let path = std::path::absolute(path)?;
        config.resolve_paths(path.parent().unwrap_or(&path));
        config.check()?;
        Ok(config)
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// Reports the first error with its line number, and suggests the closest match for an unknown
    /// key.
    pub fn parse(text: &str) -> Result<Self> {
        if let Err(error) = text.parse::<toml::Table>() {
            bail!(suggestion::explain_syntax(&error, text));
        }
        toml::from_str(text).map_err(|error| anyhow!(suggestion::explain(&error)))
    }

    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// If a value is invalid. The message gives the key and says what to write instead.
    pub fn check(&self) -> Result<()> {
        let node = self.replica.node;

        if self.member(node).is_none() {
            bail!(
                "replica.node is {node}, but no [[member]] has this ID: correct replica.node, or \
                 add a [[member]] table for this replica"
            );
        }
        network::check_addresses(self)?;
        check_transport(self.replica.transport).context("replica.transport")?;
        check_followers(self).context("unstable.followers")?;
        if let Some(core) = self.replica.dedicated_core.filter(|core| cpu_number(*core).is_none()) {
            bail!(
                "replica.dedicated_core is {core}, but this process does not have that many CPUs: \
                 use -1 for the last CPU"
            );
        }
        let client = &self.client;
        if client.tls_certificate.is_some() != client.tls_key.is_some() {
            bail!(
                "client TLS needs a certificate and a key: set both client.tls_certificate and \
                 client.tls_key"
            );
        }
        if client.tls_ca.is_some() && client.tls_certificate.is_none() {
            bail!("client.tls_ca requires client.tls_certificate and client.tls_key");
        }
        let ReplicaConfig { tls_certificate, tls_key, tls_ca, .. } = &self.replica;
        let files = [tls_certificate, tls_key, tls_ca].into_iter().filter(|file| file.is_some());
        if ![0, 3].contains(&files.count()) {
            bail!(
                "TLS between replicas is only partly configured: set all of \
                 replica.tls_certificate, replica.tls_key and replica.tls_ca, or none of them"
            );
        }
        let is_rdma = self.replica.transport == TransportKind::Rdma;
        if is_rdma && tls_certificate.is_some() && !self.rdma.trusted_fabric {
            bail!(
                "TLS between replicas is configured, but RDMA would carry the log in clear text: \
                 set replica.transport = \"tcp\", or set rdma.trusted_fabric = true if nobody else \
                 can read or write on the RDMA fabric"
            );
        }
        if !client.tls_only && client.tls_certificate.is_none() {
            bail!(
                "client.tls_only has no effect without client.tls_certificate: remove it, or \
                 configure a certificate"
            );
        }
        if client.listen_rdma.is_some() {
            check_transport(TransportKind::Rdma).context("client.listen_rdma")?;
            if client.tls_only && client.tls_certificate.is_some() {
                bail!(
                    "RDMA client connections do not support TLS: remove client.listen_rdma, or \
                     allow plaintext with client.tls_only = false"
                );
            }
        }
        if let Some(timeout) = self.rdma.stall_timeout.filter(|it| *it < STALL_TIMEOUT_MIN) {
            bail!(
                "rdma.stall_timeout is {timeout:?}, which is too short: use {STALL_TIMEOUT_MIN:?} \
                 or more"
            );
        }
        if self.replica.transport == TransportKind::Tcp && !self.rdma.is_default() {
            bail!(
                "[rdma] has no effect with the TCP transport: set replica.transport = \"rdma\", \
                 or remove the section"
            );
        }
        ensure!(
            !self.rdma.required || self.replica.transport == TransportKind::Rdma,
            "RDMA is required, but not selected: set replica.transport = \"rdma\", or remove \
             rdma.required"
        );
        if !VALUE_BYTES_RANGE.contains(&self.value_bytes_max()) {
            let (min, max) = VALUE_BYTES_RANGE.into_inner();
            let [min, max] = [min, max].map(|bytes| ByteSize(bytes as u64));
            bail!(
                "client.value_bytes_max is {} bytes, which is out of range: use {min} to {max}, \
                 so that a follower can forward any value to the leader",
                self.value_bytes_max()
            );
        }
        if let Some(bytes @ ..MEMORY_BYTES_MIN) = self.limits.process_memory_bytes {
            bail!(
                "limits.process_memory_bytes is {bytes} bytes, which is too small: use {} or more, \
                 for example \"4GiB\"",
                ByteSize(MEMORY_BYTES_MIN)
            );
        }
        check_segment(self.unstable.segment_bytes).context("unstable.segment_bytes")?;
        self.check_magnitudes()?;
        self.check_node_options()
    }

    /// Rejects values that can only come from a wrong unit, such as `"500m"` for `"500ms"`.
    fn check_magnitudes(&self) -> Result<()> {
        let Self { checkpoints, client, limits, timers, unstable, .. } = self;
        let [micros, seconds] = [Duration::from_micros, Duration::from_secs];
        for (key, time, min, max) in [
            ("timers.heartbeat", timers.heartbeat, micros(10), seconds(100)),
            ("timers.election_timeout", timers.election_timeout, micros(30), seconds(300)),
            ("unstable.spin", unstable.spin, Duration::ZERO, seconds(10)),
        ] {
            if let Some(time) = time.filter(|time| !(min..=max).contains(time)) {
                bail!(
                    "{key} is {time:?}, which is out of range: use {min:?} to {max:?} (note that \
                     \"m\" means minutes and \"ms\" milliseconds)"
                );
            }
        }
        for (key, bytes) in [
            ("limits.dataset_bytes_max", limits.dataset_bytes_max),
            ("checkpoints.log_bytes", checkpoints.log_bytes),
            ("checkpoints.history_bytes", checkpoints.history_bytes),
            ("checkpoints.bytes_per_second", checkpoints.bytes_per_second),
        ] {
            if let Some(bytes @ 1..10_000) = bytes {
                bail!("{key} is only {bytes} bytes: did you mean \"{bytes}MiB\"?");
            }
        }
        ensure!(
            client.buffer_bytes_max.is_none_or(|bytes| bytes >= 32 << 20),
            "client.buffer_bytes_max must be at least \"32MiB\""
        );
        ensure!(
            self.replica.storage_backend != StorageBackend::Memory
                || checkpoints.history.is_none_or(|history| history.is_zero()),
            "checkpoints.history has no effect with storage_backend = \"memory\": remove it"
        );
        ensure!(self.replica.protocol_max != Some(0), "replica.protocol_max must be at least 1");
        Ok(())
    }

    /// Runs the library's checks, and reports their errors in terms of this file's keys.
    fn check_node_options(&self) -> Result<()> {
        let options = self.node_options();
        let Err(error) = options.check() else { return Ok(()) };
        let NodeOptions {
            heartbeat_interval: heartbeat, election_timeout_min: timeout, lease, ..
        } = options;
        match error.option {
            "heartbeat_interval" => bail!(
                "timers.heartbeat is {heartbeat:?} and timers.election_timeout is {timeout:?}: \
                 the timeout must be at least three times the heartbeat interval"
            ),
            "lease" => bail!(
                "timers.lease is {lease:?}: it must be between three heartbeats ({:?}) and \
                 timers.election_timeout ({timeout:?}), or 0 to disable leases",
                3 * heartbeat
            ),
            "checkpoints_kept" => bail!("checkpoints.keep is 0: it must be at least 1"),
            "request_timeout" => bail!("client.{}", error.message),
            "batch_bytes_max" | "window_bytes_max" => bail!("unstable.{}", error.message),
            _ => bail!(error.message),
        }
    }

    /// The value size limit for a new cluster. The default fits a 10 MB job in base64, which is how
    /// Celery sends it. With less than 4 GiB of memory the default is lower, because each internal
    /// queue may exceed its limit by one value.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        let by_memory = self.limits.scale().of(48 << 20).clamp(8 << 20, 16 << 20);
        self.client.value_bytes_max.unwrap_or(by_memory)
    }

    /// The member with this ID.
    #[must_use]
    pub fn member(&self, node: u16) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.node == node)
    }

    /// The replica's options.
    #[must_use]
    pub fn node_options(&self) -> NodeOptions {
        let mut options = NodeOptions::default();

        self.timers.apply(&mut options);
        options.unstable.window_bytes_max =
            self.limits.scale().of(options.unstable.window_bytes_max).max(LOG_BUFFER_BYTES_MIN);
        // The other storage backends use some kind of memory, which is too scarce to fill with
        // history by default.
        if self.replica.storage_backend == StorageBackend::File {
            options.history = Duration::from_hours(1);
        }
        self.checkpoints.apply(&mut options);
        self.unstable.apply(&mut options);
        // The cache and the log tail both serve lagging followers, the cache being the faster tier.
        options.unstable.cache_bytes_max =
            options.unstable.window_bytes_max.min(options.log_tail_bytes as usize);
        replace(&mut options.request_timeout, self.client.request_timeout);
        options.readmit = self.replica.readmit;
        replace(&mut options.priority, self.replica.priority);

        options.command_bytes_max = self.value_bytes_max() + COMMAND_OVERHEAD_BYTES;
        let (min, max) = RING_BYTES_RANGE.into_inner();
        let ring_bytes = (2 * options.command_bytes_max).min(self.limits.scale().of(max));
        options.ring_bytes = ring_bytes.max(min).next_multiple_of(64);
        options.execution_grace = EXECUTION_GRACE;
        let protocol_max = self.replica.protocol_max.unwrap_or(PROTOCOL_NEWEST);
        options.protocol = protocol_max.clamp(PROTOCOL_FIRST, PROTOCOL_NEWEST);
        options.dedicated_core = self.replica.dedicated_core.and_then(cpu_number);
        options
    }
}

/// Resolves [`ReplicaConfig::dedicated_core`] to a CPU number. Negative values exist because
/// Kubernetes assigns CPUs when a container starts, so a configuration file can't know their
/// numbers.
fn cpu_number(core: isize) -> Option<usize> {
    if core >= 0 {
        return Some(core.unsigned_abs());
    }
    let allowed = sched_getaffinity(None).ok()?;
    (0..CpuSet::MAX_CPU).rev().filter(|it| allowed.is_set(*it)).nth(core.unsigned_abs() - 1)
}

#[cfg(test)]
mod tests;
