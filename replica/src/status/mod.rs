//! A replica's status, for operators, metrics and tests.

pub(crate) mod distribution;
pub(crate) mod host;
pub mod metrics;
pub(crate) mod stages;
pub(crate) mod verdict;

mod json;
mod problem;
mod report;

pub use host::{HostReport, ShardReport, name_shards};
pub use problem::{ApplicationProblem, Problem, Severity};
pub use report::{ClientTraffic, Report, ServiceInfo};
pub use verdict::{EVIDENCE_TIMEOUT, Verdict};

use crate::status::distribution::{Distribution, Quantiles};
use crate::status::stages::{Stage, StageLatency};
use parking_lot::Mutex;
use quorate_consensus::{Address, Ballot, Configuration, Nanos, NodeId, RoleName, Slot, Versions};
use quorate_pmem_log::{Durability, LogStatistics, StorageBackend};
use quorate_transport::LinkStatus;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// A snapshot of a replica's status.
///
/// `quorate status` reads this as JSON, also from replicas of other versions,
/// so any field that is added later needs `#[serde(default)]`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// Replica ID.
    pub node: NodeId,
    /// Process ID.
    pub process: u32,
    /// The cluster ID, or `None` until the replica has joined a cluster.
    #[serde(with = "json::optional_hex")]
    pub cluster: Option<u64>,
    /// The cluster from which this one was recovered after a permanent quorum loss.
    #[serde(with = "json::optional_hex")]
    pub recovered_from: Option<u64>,
    /// The last slot of the backup that was restored into this replica's directory. This is only
    /// set until the replica joins a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_slot: Option<Slot>,
    /// The active protocol version, or 0 until the replica has joined a cluster.
    pub protocol: u16,
    /// Newest protocol version that this replica supports.
    pub supported_protocol: u16,
    /// The active application version, or 0 until the replica has joined a cluster.
    #[serde(default)]
    pub application_version: u32,
    /// The application versions that this replica supports.
    #[serde(default)]
    pub supported_versions: Versions,
    /// Current role.
    pub role: RoleName,
    /// The current leader, which may be this replica.
    pub leader: Option<NodeId>,
    /// Current ballot.
    pub ballot: Ballot,
    /// The slot up to which this replica knows that all slots are committed.
    pub commit_slot: Slot,
    /// Newest slot applied to the state machine.
    pub applied_slot: Slot,
    /// Newest slot with an accepted value.
    pub last_slot: Slot,
    /// The slot up to which this replica has made all slots durable.
    #[serde(default)]
    pub durable_slot: Slot,
    /// Time since the commit slot last advanced, or `None` if it has not advanced since startup.
    #[serde(default)]
    pub last_commit_ms: Option<u64>,
    /// Whether this replica can serve requests.
    #[serde(default)]
    pub availability: Availability,
    /// How long the current outage has lasted, including the time that it took to notice it. This
    /// is `None` unless the replica is [unavailable](Availability::Unavailable).
    #[serde(default)]
    pub outage_ms: Option<u64>,
    /// Time since a command from this replica was last committed and applied here, or `None` if
    /// that has not happened since startup.
    #[serde(default)]
    pub last_reply_ms: Option<u64>,
    /// See [`crate::Handle::set_app_tag`].
    #[serde(default)]
    pub app_tag: u32,
    /// Digest of all commands and replies up to `applied_slot`. Replicas with the same applied slot
    /// have the same digest, unless the state machine is not deterministic.
    #[serde(with = "json::hex")]
    pub digest: u64,
    /// Whether this replica's digest differs from the majority's at some slot. If so, it does not
    /// serve clients or become leader until you call [`crate::Handle::rebuild`].
    #[serde(default)]
    pub diverged: bool,
    /// Whether this replica's votes count.
    pub votes: bool,
    /// Whether this replica is the leader and serves linearizable reads under a lease.
    pub holds_lease: bool,
    /// The newest known configuration, or `None` until the replica has joined a cluster.
    pub configuration: Option<Configuration>,
    /// The members' addresses, sorted by ID. They come from the configuration or, if it has none,
    /// from this replica's builder. The first membership change replicates the builder's addresses.
    #[serde(default)]
    pub addresses: Vec<Address>,
    /// The members' admin addresses, as far as they are known. Only the admin port fills this in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin_addresses: Vec<(NodeId, String)>,
    /// The log's storage backend.
    pub storage_backend: StorageBackend,
    /// Which failures an acknowledged write survives on this replica.
    pub durability: Durability,
    /// How far this host's wall clock is ahead of the majority's clocks, in milliseconds. Negative
    /// if it is behind.
    #[serde(default)]
    pub clock_skew_ms: i64,
    /// How far replicated time, which drives key and session expiry, is ahead of the majority's
    /// clocks, in milliseconds.
    #[serde(default)]
    pub time_skew_ms: i64,
    /// Whether writes are rejected here because the log failed or cannot grow.
    #[serde(default)]
    pub log_blocked: bool,
    /// The most urgent problem, or `None` if the replica is healthy. In JSON, the message and its
    /// hint are under the key `unhealthy_reason`.
    #[serde(flatten, with = "problem::keys")]
    pub problem: Option<Problem>,
    /// The other replicas.
    pub peers: Vec<PeerStatus>,
    /// Client requests in the queues.
    pub waiting_requests: usize,
    /// Commands that are proposed or forwarded and not yet applied here.
    pub commands_in_flight: usize,
    /// Payload bytes of the log in memory.
    pub window_bytes: usize,
    /// The cluster's open named sessions as of `applied_slot`, including those that the state
    /// machine keeps.
    #[serde(default)]
    pub open_sessions: usize,
    /// This replica's feeds and retained events.
    #[serde(default)]
    pub events: EventStatus,
    /// Counters since startup.
    pub counters: Counters,
    /// Log counters since startup.
    pub log: LogStatistics,
    /// The checkpoints, and how much of the log is kept.
    pub checkpoints: CheckpointStatus,
    /// Latencies since startup.
    pub latencies: Latencies,
    /// A breakdown of write latency, measured while this replica was the leader.
    #[serde(default)]
    pub stages: BTreeMap<Stage, StageLatency>,
    /// Commands per proposed batch since startup.
    pub batch_commands: Quantiles,
}

impl Status {
    /// Iterates over the members that have a client address, together with that address.
    pub fn client_addresses(&self) -> impl Iterator<Item = (NodeId, &String)> {
        self.addresses.iter().filter(|at| !at.client.is_empty()).map(|at| (at.node, &at.client))
    }

    /// Whether the state is thousands of slots behind the log, as it can be after a restart. A new
    /// command would have to wait until all of those slots are applied.
    #[must_use]
    pub fn is_replaying(&self) -> bool {
        self.applied_slot.0 + quorate_consensus::LATE_SLOTS < self.commit_slot.0
    }

    /// The message for [`Status::problem`], or an empty string if the replica is healthy.
    #[must_use]
    pub fn unhealthy_reason(&self) -> String {
        self.problem.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

/// Whether a replica can serve requests, which means that the commands it proposes get committed
/// and applied on it in time (rule S16).
///
/// Use this to decide where to send clients, whatever the cause of an outage is.
/// [`Status::problem`] tells you the cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// No command has completed since startup, and it is too early to tell whether the replica
    /// works.
    #[default]
    Starting,
    /// Commands are completing, or the replica is idle and has no reason to think that they would
    /// not. A replica stays in this state during a normal election.
    Serving,
    /// No command has completed for a request timeout (or for 3 s without a leader), or the replica
    /// has failed. It keeps sending probes, and serves again as soon as one completes in time.
    Unavailable,
}

impl Availability {
    /// All variants, indexed by discriminant.
    pub(crate) const ALL: [Self; 3] = [Self::Starting, Self::Serving, Self::Unavailable];
}

/// The status of a replica's events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EventStatus {
    /// The local and remote feeds that this replica serves. A remote feed does not count while its
    /// client has stopped asking for more, because the application does not read it.
    pub feeds: usize,
    /// The size of the retained events, as [`crate::NodeOptions::event_bytes_max`] counts it.
    pub retained_bytes: usize,
    /// Slot of the oldest retained event; 0 if there is none.
    pub oldest_slot: Slot,
}

/// The status of a replica's checkpoints.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CheckpointStatus {
    /// Whether the state machine supports checkpoints. Without them the log is never trimmed.
    pub supported: bool,
    /// The number of valid checkpoints on disk.
    pub kept: usize,
    /// The number of corrupt checkpoints on disk.
    pub bad: usize,
    /// Slot of the newest checkpoint; 0 if there is none.
    pub newest_slot: Slot,
    /// Size of the newest checkpoint.
    pub newest_bytes: u64,
    /// Slot of the oldest checkpoint; 0 if there is none.
    pub oldest_slot: Slot,
    /// How many bytes have been written so far, if a checkpoint is being taken.
    pub taking_bytes: Option<u64>,
    /// Whether the state machine is being restored from a checkpoint.
    pub restoring: bool,
    /// The snapshot that this replica is fetching from a peer, or waiting for.
    pub receiving: Option<SnapshotTransfer>,
    /// The peers for which this replica is preparing or sending a snapshot.
    pub sending: Vec<SnapshotTransfer>,
    /// Checkpoints taken since startup.
    pub taken: u64,
    /// Checkpoints that failed since startup.
    pub failed: u64,
    /// Checkpoints fetched from peers since startup.
    pub received: u64,
    /// First slot that peers can fetch from the log.
    pub log_first: Slot,
    /// The earliest slot that an offline replay can reach, where 0 is the empty state before the
    /// first command. `None` if there is no such slot, as with an in-memory log.
    pub history_slot: Option<Slot>,
    /// Replicated time at `history_slot`, in milliseconds since 1970; 0 for the initial state.
    pub history_time_ms: Option<u64>,
    /// The log's disk usage in bytes.
    pub log_disk_bytes: u64,
    /// Why the last checkpoint failed; empty if it succeeded.
    pub error: String,
}

/// The progress of a snapshot transfer, as one of its two ends sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotTransfer {
    /// The replica at the other end.
    pub peer: NodeId,
    /// Bytes transferred so far. While the source is preparing the snapshot, this is how much of it
    /// the source has written, which stays 0 for a durable state machine.
    pub bytes: u64,
    /// Size of the snapshot, rounded up to whole blocks. `None` while the source is preparing it.
    pub total_bytes: Option<u64>,
    /// Milliseconds since the transfer between these two replicas began, including the preparation.
    pub elapsed_ms: u64,
}

/// A checkpoint that was taken on request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckpointTaken {
    /// Last slot that the checkpoint covers.
    pub slot: Slot,
    /// Size of the checkpoint.
    pub bytes: u64,
}

/// The replicas that have stored a slot. See [`crate::Handle::copies`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Copies {
    /// Whether this replica is among them.
    pub own: bool,
    /// The number of the others.
    pub others: usize,
}

/// A peer, as this replica sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// Replica ID of the peer.
    pub node: NodeId,
    /// Connection to the peer.
    pub link: LinkStatus,
    /// Milliseconds since the last contact, or `None` if there has been none.
    pub last_contact_ms: Option<u64>,
    /// Whether the fields below were received over an earlier connection. The peer may have lost
    /// state in a restart since then.
    pub outdated: bool,
    /// The peer's commit slot.
    pub commit_slot: Slot,
    /// The peer's applied slot.
    pub applied_slot: Slot,
    /// How many slots the peer is behind the leader. `None` unless this replica is the leader.
    pub lag: Option<u64>,
    /// How many of those slots have already been sent to the peer. `None` unless this replica is
    /// the leader.
    pub in_flight: Option<u64>,
    /// Whether a completed RDMA write counts as the peer's vote; false unless this replica is the
    /// leader.
    pub passive: bool,
    /// Ballot and slot of the peer's newest durable vote.
    pub vote: (Ballot, Slot),
    /// Leader priority. A leader transfers leadership to a peer with a higher one.
    pub priority: u8,
    /// Newest protocol version that the peer supports.
    pub supported_protocol: u16,
    /// The application versions that the peer supports, or `None` if there has been no contact.
    #[serde(default)]
    pub supported_versions: Option<Versions>,
    /// Tag that the peer's application set: see [`crate::Handle::set_app_tag`].
    pub app_tag: u32,
    /// Whether the peer's votes count.
    pub votes: bool,
    /// Whether the peer's log failed.
    pub log_failed: bool,
    /// Whether the peer votes, has a leader, and has no problem that is worse than a warning.
    #[serde(default)]
    pub healthy: bool,
    /// Whether the peer is connected to every voter.
    #[serde(default)]
    pub fully_connected: bool,
    /// Whether the peer is willing and able to lead.
    #[serde(default)]
    pub eligible: bool,
}

impl PeerStatus {
    /// Whether both channels to the peer are up, and it has reported over them.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.link.data_up && self.link.control_up && !self.outdated
    }
}

/// Counters since the start of the replica's thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Counters {
    /// Complete passes of the scrub over the log and the checkpoints.
    pub scrub_passes: u64,
    /// Corrupt log entries and checkpoints that the scrub found.
    pub scrub_corruptions: u64,
    /// Commands applied to the state machine.
    pub commands_applied: u64,
    /// Retried commands that had already been applied, and returned their original outcome.
    pub commands_deduplicated: u64,
    /// Command groups rejected because an earlier group of their session is missing.
    pub session_gaps: u64,
    /// Named sessions that have expired since this replica caught up after its start.
    pub sessions_expired: u64,
    /// Batches proposed as leader.
    pub batches_proposed: u64,
    /// Commands in those batches.
    pub commands_proposed: u64,
    /// Linearizable reads.
    pub reads: u64,
    /// Stale reads.
    pub stale_reads: u64,
    /// Requests that failed.
    pub requests_failed: u64,
    /// Elections that this replica won.
    pub elections_won: u64,
    /// Changes of the known leader.
    pub leader_changes: u64,
    /// Event loop iterations.
    pub steps: u64,
    /// Times that the replica's thread blocked.
    pub parks: u64,
}

/// Latencies in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Latencies {
    /// From submitting a request to this replica until its reply.
    pub request: Quantiles,
    /// From proposing a batch until it commits, measured on the leader.
    pub commit: Quantiles,
    /// The duration of a log fsync, or of a cache line flush.
    pub log_fsync: Quantiles,
}

/// The distributions behind [`Latencies`] and [`Status::batch_commands`].
#[derive(Debug)]
pub(crate) struct Histograms {
    /// Microseconds.
    pub(crate) request: Distribution,
    /// Microseconds.
    pub(crate) commit: Distribution,
    /// Commands.
    pub(crate) batch: Distribution,
    /// Microseconds.
    pub(crate) log_fsync: Distribution,
}

impl Histograms {
    pub(crate) fn new() -> Self {
        let empty = Distribution::new;
        Self { request: empty(), commit: empty(), batch: empty(), log_fsync: empty() }
    }
}

/// A status whose quantiles are computed by its first reader, which keeps that work off the
/// replica's thread.
type LazyStatus = LazyLock<Status, Box<dyn FnOnce() -> Status + Send>>;

/// The newest status and its time. The replica's thread updates it a few times per second.
#[derive(Debug)]
pub(crate) struct SharedStatus(Mutex<(Arc<LazyStatus>, Nanos)>);

impl SharedStatus {
    pub(crate) fn new(status: Status) -> Self {
        Self(Mutex::new((Arc::new(LazyLock::new(Box::new(|| status))), Nanos(0))))
    }

    pub(crate) fn get(&self) -> (Status, Nanos) {
        let (newest, at) = self.0.lock().clone();
        (Status::clone(&newest), at)
    }

    pub(crate) fn set(&self, at: Nanos, complete: impl FnOnce() -> Status + Send + 'static) {
        *self.0.lock() = (Arc::new(LazyLock::new(Box::new(complete))), at);
    }
}
