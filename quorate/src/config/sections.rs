//! The sections of the configuration file. `docs/reference/configuration.md` documents every key.

use super::{ConfigError, is_default, units};
use crate::HostPort;
#[cfg(doc)]
use crate::options::NodeOptions;
use crate::options::StorageBackend;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// `[replica]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ReplicaConfig {
    /// Replica ID, 1..=65535. It must match one of the members.
    #[serde(deserialize_with = "units::replica_id", skip_serializing_if = "is_default")]
    pub node: u16,
    /// The name of your service. It tells the `quorate` command that the file is not for its
    /// server.
    pub service: Option<String>,
    /// Directory of the log and the checkpoints. Reading a file fills in the default.
    #[serde(deserialize_with = "directory", skip_serializing_if = "is_default")]
    pub directory: PathBuf,
    /// `file`, `dax`, `emulated` or `memory`.
    pub storage_backend: StorageBackend,
    /// Transport between replicas.
    pub transport: TransportKind,
    /// The file that the transport `shm` shares. By default, one in `/dev/shm` for each user.
    pub shared_memory_file: Option<PathBuf>,
    /// Listen address for peers, if it differs from the member's `peer` address.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen_peer: Option<HostPort>,
    /// File containing the shared secret that replicas use to authenticate each other and to
    /// encrypt their connections. During a rotation it holds two secrets, one per line.
    pub secret_file: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without authentication.
    #[serde(skip_serializing_if = "is_default")]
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
    /// [`NodeOptions::command_bytes_max`].
    #[serde(with = "units::size")]
    pub command_bytes_max: Option<usize>,
    /// [`NodeOptions::event_bytes_max`].
    #[serde(with = "units::size")]
    pub event_bytes_max: Option<usize>,
    /// [`NodeOptions::ring_bytes`].
    #[serde(with = "units::size")]
    pub ring_bytes: Option<usize>,
    /// [`NodeOptions::window_slots_max`].
    pub window_slots_max: Option<u64>,
}

/// Refuses an empty path, which would look like a missing key.
fn directory<'de, D: serde::Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
    let path = PathBuf::deserialize(from)?;
    if is_default(&path) {
        crate::paths::check("replica.directory", &path).map_err(serde::de::Error::custom)?;
    }
    Ok(path)
}

impl Default for ReplicaConfig {
    fn default() -> Self {
        Self {
            node: 0,
            service: None,
            directory: PathBuf::new(),
            storage_backend: StorageBackend::File,
            transport: TransportKind::Tcp,
            shared_memory_file: None,
            listen_peer: None,
            secret_file: None,
            trusted_network: false,
            tls_certificate: None,
            tls_key: None,
            tls_ca: None,
            dedicated_core: None,
            readmit: None,
            priority: None,
            protocol_max: None,
            command_bytes_max: None,
            event_bytes_max: None,
            ring_bytes: None,
            window_slots_max: None,
        }
    }
}

/// The transport between replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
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

impl FromStr for TransportKind {
    type Err = ConfigError;

    fn from_str(name: &str) -> Result<Self, ConfigError> {
        from_name(name)
    }
}

/// How followers vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Followers {
    /// A follower votes once it has made an entry durable.
    #[default]
    Active,
    /// A completed RDMA write to a follower's memory counts as its vote. Needs transport `rdma` or
    /// `shm`, and storage backend `memory`.
    Passive,
}

impl FromStr for Followers {
    type Err = ConfigError;

    fn from_str(name: &str) -> Result<Self, ConfigError> {
        from_name(name)
    }
}

fn from_name<T: for<'de> Deserialize<'de>>(name: &str) -> Result<T, ConfigError> {
    let parsed = T::deserialize(toml::Value::from(name));
    parsed.map_err(|error| ConfigError(super::suggestion::without_rust_types(error.message())))
}

/// `[[member]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MemberConfig {
    /// Replica ID.
    #[serde(deserialize_with = "units::replica_id")]
    pub node: u16,
    /// Address for the other replicas.
    #[serde(deserialize_with = "units::listen_address")]
    pub peer: HostPort,
    /// Address for clients: of the `[remote]` port, or of one that the application serves itself.
    #[serde(default, deserialize_with = "units::listen_address")]
    pub client: Option<HostPort>,
    /// Address for administration. The replica's own entry opens that port.
    #[serde(default, deserialize_with = "units::listen_address")]
    pub admin: Option<HostPort>,
}

impl MemberConfig {
    /// A member that has only a peer address.
    #[must_use]
    pub fn new(node: u16, peer: HostPort) -> Self {
        Self { node, peer, client: None, admin: None }
    }
}

/// `[remote]`: the connections between replicas and [`Client`](crate::Client)s. Both ends read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RemoteConfig {
    /// Listen address, if it differs from the member's `client` address.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen: Option<HostPort>,
    /// Threads for client connections; 0 to choose from the available CPUs.
    pub threads: usize,
    /// File with the secret that clients authenticate with.
    pub secret_file: Option<PathBuf>,
    /// PEM file with the certificate of this end. By default, `[replica]` has the TLS files.
    pub tls_certificate: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// PEM file with the CAs that sign the certificates of the other end.
    pub tls_ca: Option<PathBuf>,
}

/// `[admin]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AdminConfig {
    /// Listen address, if it differs from the member's `admin` address.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen: Option<HostPort>,
    /// File with the secret that administrative commands authenticate with.
    pub secret_file: Option<PathBuf>,
}

/// `[rdma]`. By default, the replica uses the device that has its peer address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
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
    #[serde(with = "units::timeout")]
    pub stall_timeout: Option<Duration>,
    /// Pinned memory from which the leader sends commands without copying them again.
    #[serde(with = "units::size")]
    pub buffer_pool_bytes: Option<usize>,
}

/// `[metrics]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct MetricsConfig {
    /// Listen address for HTTP; by default there is none.
    #[serde(deserialize_with = "units::listen_address")]
    pub listen: Option<HostPort>,
}

/// `[timers]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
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
    #[serde(with = "units::timeout")]
    pub lease: Option<Duration>,
    /// Maximum rate error of any replica's clock, in parts per million. Only leases depend on it.
    pub clock_drift_ppm: Option<u32>,
    /// [`NodeOptions::request_timeout`].
    #[serde(with = "units::timeout")]
    pub request_timeout: Option<Duration>,
    /// [`NodeOptions::execution_grace`].
    #[serde(with = "units::timeout")]
    pub execution_grace: Option<Duration>,
    /// [`NodeOptions::stop_timeout`].
    #[serde(with = "units::timeout")]
    pub stop_timeout: Option<Duration>,
    /// [`NodeOptions::campaign_delay_max`].
    #[serde(with = "units::duration")]
    pub campaign_delay_max: Option<Duration>,
}

/// `[checkpoints]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CheckpointConfig {
    /// Take a checkpoint after this many log bytes; 0 disables this trigger.
    #[serde(with = "units::size")]
    pub log_bytes: Option<u64>,
    /// Take a checkpoint when replaying the log after a restart would take this long; 0 disables
    /// this trigger.
    #[serde(with = "units::timeout")]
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
    /// [`NodeOptions::log_tail_bytes`]. By default at most a quarter of `log_bytes`.
    #[serde(with = "units::size")]
    pub log_tail_bytes: Option<u64>,
}

/// `[unstable]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct UnstableConfig {
    /// How followers vote.
    #[serde(skip_serializing_if = "is_default")]
    pub followers: Followers,
    /// Whether an idle cluster stops its heartbeats until the next request.
    pub quiesce: Option<bool>,
    /// How long the replica's thread and the log's sync thread poll before they block.
    #[serde(with = "units::duration")]
    pub spin: Option<Duration>,
    /// Accepted, but has no effect.
    pub direct_writes: Option<bool>,
    /// Size of a log segment.
    #[serde(with = "units::size")]
    pub segment_bytes: Option<u64>,
    /// Maximum size of a batch. A larger command is sent alone.
    #[serde(with = "units::size")]
    pub batch_bytes_max: Option<usize>,
    /// Maximum number of payload bytes in flight.
    #[serde(with = "units::size")]
    pub window_bytes_max: Option<usize>,
    /// Applied commands to keep in memory for replicas that lag, in bytes.
    #[serde(with = "units::size")]
    pub cache_bytes_max: Option<usize>,
    /// Take a checkpoint after this many applied slots; 0 disables this trigger.
    pub checkpoint_slots: Option<u64>,
}
