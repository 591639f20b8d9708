//! The configuration file of `quorate serve`, in TOML. `docs/configuration.md` and
//! `docs/tuning.md` document every key.
//!
//! An optional key overrides the default of [`NodeOptions`], which states it.

pub mod memory;
mod millis;
mod network;

pub use millis::Millis;
pub use network::network;
pub(crate) use network::replicate_over;

use clap::ValueEnum;
use quorate::options::{MediumKind, NodeOptions, PROTOCOL_FIRST, PROTOCOL_NEWEST};
use quorate_resp::BufferScale;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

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
    /// The RDMA device, where the transport is `rdma`.
    #[serde(default, skip_serializing_if = "RdmaConfig::is_default")]
    pub rdma: RdmaConfig,
    /// Checkpoints and log retention.
    #[serde(default)]
    pub checkpoints: CheckpointConfig,
}

/// `[replica]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaConfig {
    /// Replica ID, 1..=65535: that of one of the members.
    pub node: u16,
    /// Directory of the log and the checkpoints.
    pub directory: PathBuf,
    /// `file`, `dax`, `emulated` or `memory`.
    #[serde(default = "default_durability", with = "medium_name")]
    pub durability: MediumKind,
    /// Transport between replicas.
    #[serde(default)]
    pub transport: TransportKind,
    /// How followers vote.
    #[serde(default, skip_serializing_if = "Followers::is_active")]
    pub followers: Followers,
    /// Listen address for peers, if it differs from the member's `peer` address.
    pub listen_peer: Option<String>,
    /// File with the secret with which replicas authenticate each other, the same for all. While
    /// it is changed there are two, one on each line.
    pub secret_file: Option<PathBuf>,
    /// Listen beyond loopback although there is no secret or TLS, or although there are no users.
    #[serde(default, skip_serializing_if = "is_false")]
    pub trusted_network: bool,
    /// PEM file with the certificate for connections between replicas. Enables TLS for them.
    pub tls_certificate: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// PEM file with the CAs that sign the certificates of the replicas.
    pub tls_ca: Option<PathBuf>,
    /// [`NodeOptions::spin`] in microseconds.
    #[serde(default = "default_spin_us")]
    pub spin_us: u64,
    /// [`NodeOptions::dedicated_core`]: the processor on which the replica's thread polls. A
    /// negative number counts from the last processor on which the process may run.
    pub dedicated_core: Option<isize>,
    /// After the loss of its disk, the replica asks for its vote back without an operator.
    #[serde(default, skip_serializing_if = "is_false")]
    pub readmit: bool,
    /// Size of a log segment.
    #[serde(default = "default_segment_bytes")]
    pub segment_bytes: u64,
    /// Leader priority. A leader transfers leadership to a caught-up replica with a higher one.
    pub priority: Option<u8>,
    /// Upper limit for the protocol version, so that the cluster stays compatible with older
    /// programs.
    pub protocol_max: Option<u16>,
}

/// The transport between replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TransportKind {
    /// TCP.
    #[default]
    Tcp,
    /// RDMA, with fallback to TCP. Needs a device.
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

/// A [`MediumKind`] as its name, for serde: the log's crate does not depend on it.
pub(crate) mod medium_name {
    use super::MediumKind;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn serialize<S: Serializer>(kind: &MediumKind, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(kind)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<MediumKind, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// How followers vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Followers {
    /// When an entry is durable.
    #[default]
    Active,
    /// When an RDMA write to their memory completes. Needs the transport `rdma` or
    /// `shm`, and the durability `memory`.
    Passive,
}

impl Followers {
    /// Whether this is the default, which files omit.
    pub(crate) fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

/// `[[member]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// Replica ID.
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
    /// Listen address for clients over RDMA, with Valkey's protocol; by default there is none.
    pub listen_rdma: Option<String>,
    /// Limit of the registered memory of all clients over RDMA, in bytes.
    pub rdma_memory_max: usize,
    /// Commands at a follower: `forward` them to the leader, or `redirect` the client.
    pub on_follower: OnFollower,
    /// Maximum number of connections; by default [`CONNECTIONS_MAX`], or fewer with little memory.
    pub connections_max: Option<usize>,
    /// Maximum size of a value in a new cluster; by default 16 MiB, or less with little memory.
    pub value_bytes_max: Option<usize>,
    /// Threads of the front end; 0 for one per core, at most 4.
    pub threads: usize,
    /// Request timeout.
    pub request_timeout_ms: Option<u64>,
    /// Disconnect a client after this many seconds without a request; 0 for never.
    pub idle_timeout_s: u64,
    /// File of users; by default every client has all permissions.
    pub users: Option<PathBuf>,
    /// Whether clients may run Lua scripts.
    pub scripts: bool,
    /// The name of the service that clients of Sentinel ask for.
    pub sentinel_name: String,
    /// Also listen on the client port plus this number, as a Sentinel that needs no login.
    pub sentinel_port_offset: Option<u16>,
    /// Memory for the buffered requests and unread replies of all connections.
    pub buffer_bytes_max: Option<usize>,
    /// File of the replica's certificate; by default there is no TLS.
    pub tls_certificate: Option<PathBuf>,
    /// File of the certificate's private key.
    pub tls_key: Option<PathBuf>,
    /// File of CAs; if set, clients need a certificate that one of them signed.
    pub tls_ca: Option<PathBuf>,
    /// Whether clients without TLS are rejected.
    pub tls_only: bool,
}

/// The default of [`ClientConfig::connections_max`] on a large machine, as in Redis.
pub const CONNECTIONS_MAX: usize = 10_000;

/// Lower limit for `stall_ms`: a device retries for about this long before it reports an error.
const STALL_MS_MIN: u64 = 50;

/// `[rdma]`: by default, the device with the peer address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RdmaConfig {
    /// Device name.
    pub device: Option<String>,
    /// Port of the device, from 1.
    pub port: Option<u8>,
    /// IP address of the RDMA connections. By default the peer address, if the device has it.
    pub address: Option<std::net::IpAddr>,
    /// Traffic class of the packets: DSCP and ECN bits. By default that of the host.
    pub traffic_class: Option<u8>,
    /// Fall back to TCP when the peer's device does not respond for this long. By default 1000.
    pub stall_ms: Option<u64>,
}

impl RdmaConfig {
    /// The options of the transport.
    #[cfg(feature = "rdma")]
    pub fn adapter_options(&self) -> quorate::rdma::AdapterOptions {
        quorate::rdma::AdapterOptions {
            device: self.device.clone(),
            port: self.port,
            address: self.address,
            stall: self.stall_ms.map(Duration::from_millis),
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
    pub heartbeat_ms: Option<Millis>,
    /// Minimum election timeout: at least three heartbeat intervals.
    pub election_timeout_min_ms: Option<Millis>,
    /// Maximum election timeout. Each timeout is drawn at random between the two.
    pub election_timeout_max_ms: Option<Millis>,
    /// Leader lease duration. Under a lease the leader serves reads without a quorum round trip. 0
    /// disables leases.
    pub lease_ms: Option<Millis>,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    pub clock_drift_ppm: Option<u32>,
    /// Heartbeats without activity after which an idle cluster stops its heartbeats until the next
    /// request; 0 disables it.
    pub quiesce_after_heartbeats: Option<u32>,
}

/// `[limits]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitConfig {
    /// Maximum size of a batch; a single larger command is a batch of its own.
    pub batch_bytes_max: Option<usize>,
    /// Maximum number of payload bytes in flight.
    pub window_bytes_max: Option<usize>,
    /// Payload bytes kept in memory for lagging followers.
    pub cache_bytes_max: Option<usize>,
    /// The memory that this replica may use; by default that of its control group or machine. The
    /// defaults of the other limits follow from it.
    pub memory_bytes: Option<u64>,
    /// Maximum size of the data of a new cluster; 0 for no limit.
    pub memory_max: Option<u64>,
    /// Slow writes while a replica needs long to catch up, so that it can finish.
    pub slow_writes_for_catch_up: Option<bool>,
}

/// `[checkpoints]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CheckpointConfig {
    /// Take a checkpoint after this many log bytes; 0 disables this trigger.
    pub log_bytes: Option<u64>,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger.
    pub slots: Option<u64>,
    /// Take a checkpoint after this many seconds, if entries were applied; 0 disables this trigger.
    pub interval_s: Option<u64>,
    /// Take a checkpoint when a restart would apply the log for N seconds; 0 disables this.
    pub replay_s: Option<u64>,
    /// Number of checkpoints to keep.
    pub keep: Option<usize>,
    /// Log bytes to keep beside the checkpoints, for lagging replicas.
    pub log_tail_bytes: Option<u64>,
    /// Bandwidth limit for checkpoints in bytes per second; 0 for no limit.
    pub bytes_per_second: Option<u64>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the shape that serde asks for")]
fn is_false(value: &bool) -> bool {
    !value
}

fn default_durability() -> MediumKind {
    MediumKind::File
}

/// The default of [`ReplicaConfig::spin_us`].
#[must_use]
pub fn default_spin_us() -> u64 {
    NodeOptions::default().spin.as_micros() as u64
}

fn default_segment_bytes() -> u64 {
    quorate::options::SEGMENT_BYTES
}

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
            request_timeout_ms: None,
            idle_timeout_s: 0,
            scripts: true,
            sentinel_name: "mymaster".into(),
            sentinel_port_offset: None,
            buffer_bytes_max: None,
            users: None,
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
        replace(&mut options.heartbeat_interval, self.heartbeat_ms.map(Duration::from));
        replace(
            &mut options.election_timeout_min,
            self.election_timeout_min_ms.map(Duration::from),
        );
        replace(
            &mut options.election_timeout_max,
            self.election_timeout_max_ms.map(Duration::from),
        );
        replace(&mut options.lease, self.lease_ms.map(Duration::from));
        replace(&mut options.clock_drift_ppm, self.clock_drift_ppm);
        replace(&mut options.quiesce_after_heartbeats, self.quiesce_after_heartbeats);
    }
}

impl LimitConfig {
    /// By how much the buffers shrink for `memory_bytes`.
    #[must_use]
    pub fn scale(&self) -> BufferScale {
        self.memory_bytes.map_or_else(BufferScale::default, BufferScale::new)
    }

    fn apply(&self, options: &mut NodeOptions) {
        let NodeOptions { window_bytes_max, cache_bytes_max, .. } = options;
        for bytes in [window_bytes_max, cache_bytes_max] {
            *bytes = self.scale().of(*bytes).max(LOG_BUFFER_BYTES_MIN);
        }
        replace(&mut options.batch_bytes_max, self.batch_bytes_max);
        replace(&mut options.slow_writes_for_catch_up, self.slow_writes_for_catch_up);
        replace(&mut options.window_bytes_max, self.window_bytes_max);
        replace(&mut options.cache_bytes_max, self.cache_bytes_max);
    }
}

impl CheckpointConfig {
    fn apply(&self, options: &mut NodeOptions) {
        replace(&mut options.checkpoint_log_bytes, self.log_bytes);
        replace(&mut options.checkpoint_slots, self.slots);
        replace(&mut options.checkpoint_interval, self.interval_s.map(Duration::from_secs));
        replace(&mut options.checkpoint_replay_time, self.replay_s.map(Duration::from_secs));
        replace(&mut options.checkpoints_kept, self.keep);
        replace(&mut options.log_tail_bytes, self.log_tail_bytes);
        replace(&mut options.checkpoint_bytes_per_second, self.bytes_per_second);
    }
}

/// Replaces a default by the configured value, if there is one.
fn replace<T>(default: &mut T, configured: Option<T>) {
    if let Some(value) = configured {
        *default = value;
    }
}

/// Why a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file is unreadable.
    #[error("cannot read the configuration {path}: {source}")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is malformed.
    #[error("{path}: {text}")]
    Text {
        /// Path of the file.
        path: PathBuf,
        /// The error and its line.
        text: String,
    },
    /// The keys contradict each other.
    #[error("{0}")]
    Contradiction(String),
}

/// Size of a command without its value: key, options, framing.
pub const COMMAND_OVERHEAD_BYTES: usize = 256 << 10;
/// The possible limits on a value. With the lowest one a client can still log in and raise it. With
/// the highest one, a command and its overhead fit one message between replicas.
pub const VALUE_BYTES_RANGE: RangeInclusive<usize> = 1024..=31 << 20;
/// The size of a ring is that of two commands, within these bounds. Rings are locked memory with
/// RDMA, and a value that does not fit travels in fragments.
const RING_BYTES_RANGE: RangeInclusive<usize> = 4 << 20..=16 << 20;
/// However little memory there is, the log has this much in flight, and as much for slow followers.
const LOG_BUFFER_BYTES_MIN: usize = 4 << 20;
/// Lower limit for `memory_bytes`. A lower number is probably meant in another unit.
const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// The timeouts of requests stand still for this long while one command runs, and a leader keeps
/// its role. It covers the longest script that the default `command-time-limit` permits.
const EXECUTION_GRACE: Duration = Duration::from_secs(180);

impl Config {
    /// The members in a file, for a command that connects to them.
    ///
    /// # Errors
    /// As [`Config::read`], or the command would send its password in plaintext.
    pub fn read_members(path: &Path) -> Result<Vec<MemberConfig>, ConfigError> {
        let config = Self::read(path)?;
        if config.client.tls_certificate.is_some() {
            quorate_resp::tls::client::check_login_is_encrypted()
                .map_err(ConfigError::Contradiction)?;
        }
        Ok(config.members)
    }

    /// Reads and checks a file.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| ConfigError::Read { path: path.into(), source })?;
        let config =
            Self::parse(&text).map_err(|text| ConfigError::Text { path: path.into(), text })?;
        config.check()?;
        Ok(config)
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// The first error and its line; for an unknown key, also the nearest known one.
    pub fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| with_suggestion(&error.to_string()))
    }

    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// [`ConfigError::Contradiction`].
    pub fn check(&self) -> Result<(), ConfigError> {
        let contradiction = |text: String| Err(ConfigError::Contradiction(text));
        let node = self.replica.node;

        if self.member(node).is_none() {
            return contradiction(format!("replica.node is {node}, but no [[member]] has this ID"));
        }
        if let Err(text) = check_transport(self.replica.transport) {
            return contradiction(format!("replica.transport: {text}"));
        }
        if let Err(text) = check_followers(&self.replica) {
            return contradiction(format!("replica.followers: {text}"));
        }
        if let Some(core) = self.replica.dedicated_core.filter(|core| processor(*core).is_none()) {
            return contradiction(format!(
                "replica.dedicated_core is {core}, but this process has fewer processors: use -1"
            ));
        }
        let client = &self.client;
        if client.tls_certificate.is_some() != client.tls_key.is_some() {
            return contradiction("set both client.tls_certificate and client.tls_key".into());
        }
        if client.tls_ca.is_some() && client.tls_certificate.is_none() {
            return contradiction(
                "client.tls_ca requires client.tls_certificate and client.tls_key".into(),
            );
        }
        let ReplicaConfig { tls_certificate, tls_key, tls_ca, .. } = &self.replica;
        let files = [tls_certificate, tls_key, tls_ca].into_iter().filter(|file| file.is_some());
        if ![0, 3].contains(&files.count()) {
            return contradiction(
                "set replica.tls_certificate, replica.tls_key and replica.tls_ca, or none".into(),
            );
        }
        if !client.tls_only && client.tls_certificate.is_none() {
            return contradiction(
                "client.tls_only has no effect without client.tls_certificate".into(),
            );
        }
        if client.listen_rdma.is_some() {
            if let Err(text) = check_transport(TransportKind::Rdma) {
                return contradiction(format!("client.listen_rdma: {text}"));
            }
            if client.tls_only && client.tls_certificate.is_some() {
                return contradiction(
                    "clients over RDMA have no TLS: remove client.listen_rdma, or permit plaintext \
                     with client.tls_only = false"
                        .into(),
                );
            }
        }
        if let Some(stall_ms @ ..STALL_MS_MIN) = self.rdma.stall_ms {
            return contradiction(format!(
                "rdma.stall_ms is {stall_ms}: use {STALL_MS_MIN} or more"
            ));
        }
        if self.replica.transport == TransportKind::Tcp && !self.rdma.is_default() {
            return contradiction(
                "[rdma] has no effect over TCP: set replica.transport, or remove the section"
                    .into(),
            );
        }
        if !VALUE_BYTES_RANGE.contains(&self.value_bytes_max()) {
            let (min, max) = VALUE_BYTES_RANGE.into_inner();
            return contradiction(format!(
                "client.value_bytes_max is {}: use {min} to {max}, which a follower can forward to \
                 the leader",
                self.value_bytes_max()
            ));
        }
        if let Some(bytes @ ..MEMORY_BYTES_MIN) = self.limits.memory_bytes {
            return contradiction(format!(
                "limits.memory_bytes is {bytes}: it counts bytes, so use {MEMORY_BYTES_MIN} or more"
            ));
        }
        if let Err(text) = check_segment(self.replica.segment_bytes) {
            return contradiction(format!("replica.segment_bytes: {text}"));
        }
        self.node_options().check().map_err(|error| ConfigError::Contradiction(error.message))
    }

    /// The limit on values in a new cluster. The default admits a job of 10 MB in base64, as Celery
    /// sends it. Each queue may hold one value beyond its limit, so below 4 GiB it is lower.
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
        self.limits.apply(&mut options);
        self.checkpoints.apply(&mut options);
        let request_timeout = self.client.request_timeout_ms.map(Duration::from_millis);
        replace(&mut options.request_timeout, request_timeout);
        replace(&mut options.priority, self.replica.priority);

        options.command_bytes_max = self.value_bytes_max() + COMMAND_OVERHEAD_BYTES;
        let (min, max) = RING_BYTES_RANGE.into_inner();
        let ring_bytes = (2 * options.command_bytes_max).min(self.limits.scale().of(max));
        options.ring_bytes = ring_bytes.max(min).next_multiple_of(64);
        options.execution_grace = EXECUTION_GRACE;
        let protocol_max = self.replica.protocol_max.unwrap_or(PROTOCOL_NEWEST);
        options.protocol = protocol_max.clamp(PROTOCOL_FIRST, PROTOCOL_NEWEST);
        options.spin = Duration::from_micros(self.replica.spin_us);
        options.dedicated_core = self.replica.dedicated_core.and_then(processor);
        options.passive = self.replica.followers == Followers::Passive;
        options
    }
}

/// The number of the processor that [`ReplicaConfig::dedicated_core`] means. Kubernetes assigns
/// processors when a container starts, so a file cannot name them.
fn processor(core: isize) -> Option<usize> {
    if core >= 0 {
        return Some(core.unsigned_abs());
    }
    let allowed = sched_getaffinity(None).ok()?;
    (0..CpuSet::MAX_CPU).rev().filter(|it| allowed.is_set(*it)).nth(core.unsigned_abs() - 1)
}

/// Checks that this build includes the transport.
///
/// # Errors
/// The alternatives.
pub fn check_transport(transport: TransportKind) -> Result<(), String> {
    match transport {
        TransportKind::Rdma if !cfg!(feature = "rdma") => {
            Err("this build does not include RDMA: use tcp, or build with the feature `rdma`"
                .into())
        }
        TransportKind::Shm if !cfg!(feature = "shm") => {
            Err("this build does not include shared memory: use tcp, or build with the feature \
                 `shm`"
                .into())
        }
        TransportKind::Tcp | TransportKind::Rdma | TransportKind::Shm => Ok(()),
    }
}

/// Checks a size of segments for any medium. The log does so only when it is opened.
fn check_segment(bytes: u64) -> Result<(), String> {
    if (16 << 10..=1 << 30).contains(&bytes) && bytes.is_multiple_of(4096) {
        return Ok(());
    }
    Err(format!("{bytes} is not possible: use a multiple of 4096 from 16 KiB to 1 GiB"))
}

/// Checks that the mode of the followers matches the transport and the durability.
///
/// # Errors
/// What does not match, and what to do.
pub fn check_followers(replica: &ReplicaConfig) -> Result<(), String> {
    if replica.followers == Followers::Active {
        return Ok(());
    }
    if replica.transport == TransportKind::Tcp {
        return Err("passive followers require transport = \"rdma\" or \"shm\": set it, or use \
                    \"active\""
            .into());
    }
    let reason = match replica.durability {
        MediumKind::Memory => return Ok(()),
        MediumKind::Dax => "memory on a DAX file system cannot be registered with the device",
        MediumKind::Emulated => "it must survive a crash of all processes",
        _ => "it must survive power failure",
    };
    Err(format!(
        "passive followers vote with their memory alone, and durability = \"{}\" is more: \
         {reason}. Use durability = \"memory\", or \"active\"",
        replica.durability
    ))
}

/// Adds the nearest known key to an error about an unknown one.
fn with_suggestion(message: &str) -> String {
    let quoted: Vec<&str> = message
        .find("unknown field")
        .map(|at| message[at..].split('`').skip(1).step_by(2).collect())
        .unwrap_or_default();
    let Some((unknown, known)) = quoted.split_first() else { return message.to_string() };

    let distance = |key: &&&str| strsim::damerau_levenshtein(unknown, key);
    match known.iter().min_by_key(distance) {
        Some(nearest) => format!("{}\ndid you mean `{nearest}`?", message.trim_end()),
        None => message.to_string(),
    }
}

#[cfg(test)]
mod tests;
