//! The status of a replica: a snapshot for operators, metrics and tests.

pub(crate) mod distribution;
pub mod metrics;
pub(crate) mod stages;

mod json;
mod problem;

pub use problem::Problem;

use crate::status::distribution::{Distribution, Quantiles};
use crate::status::stages::{Stage, StageLatency};
use parking_lot::Mutex;
use quorate_consensus::{Address, Ballot, Configuration, NodeId, RoleName, Slot};
use quorate_pmem_log::{Durability, LogStatistics, MediumKind};
use quorate_transport::LinkStatus;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// A replica at one moment.
///
/// Its JSON form is the reply to `QUORATE STATUS`. Replicas of different versions read each
/// other's: a field that is added later needs `#[serde(default)]`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// Replica ID.
    pub node: NodeId,
    /// Process ID.
    pub process: u32,
    /// Cluster ID; none before the bootstrap.
    #[serde(with = "json::optional_hex")]
    pub cluster: Option<u64>,
    /// The cluster from which this one was recovered after a permanent quorum loss.
    #[serde(with = "json::optional_hex")]
    pub recovered_from: Option<u64>,
    /// Active protocol version; 0 before the bootstrap.
    pub protocol: u16,
    /// Newest protocol version that this replica supports.
    pub supported_protocol: u16,
    /// Current role.
    pub role: RoleName,
    /// The leader that this replica follows, or itself.
    pub leader: Option<NodeId>,
    /// Current ballot.
    pub ballot: Ballot,
    /// Newest slot that is known to be chosen, with all slots below it.
    pub commit_slot: Slot,
    /// Newest slot applied to the state machine.
    pub applied_slot: Slot,
    /// Newest slot with an accepted value.
    pub last_slot: Slot,
    /// The newest slot that this replica has made durable, with all slots below it.
    #[serde(default)]
    pub durable_slot: Slot,
    /// Time since the commit slot last advanced; `None` if it has not since the start.
    #[serde(default)]
    pub last_commit_ms: Option<u64>,
    /// Whether this replica can serve.
    #[serde(default)]
    pub availability: Availability,
    /// Time since a command of this replica last came back; `None` if none has since the start.
    #[serde(default)]
    pub last_reply_ms: Option<u64>,
    /// See [`crate::Handle::set_app_tag`].
    #[serde(default)]
    pub app_tag: u32,
    /// Digest of all commands and replies up to `applied_slot`. Replicas with the same applied slot
    /// have the same digest, unless the state machine is not deterministic.
    #[serde(with = "json::hex")]
    pub digest: u64,
    /// Whether a majority of the voters has another digest at some slot. This replica then serves
    /// no client and does not lead until [`crate::Handle::rebuild`].
    #[serde(default)]
    pub diverged: bool,
    /// Whether this replica's votes count.
    pub votes: bool,
    /// Whether this replica leads and serves linearizable reads under a lease.
    pub holds_lease: bool,
    /// Newest known configuration; none before the bootstrap.
    pub configuration: Option<Configuration>,
    /// The addresses of the members, in the order of their IDs: from the configuration, else from
    /// the builder of this replica. The first change of members replicates the latter.
    #[serde(default)]
    pub addresses: Vec<Address>,
    /// Log medium.
    pub medium: MediumKind,
    /// What an acknowledged write survives at this replica.
    pub durability: Durability,
    /// How far the wall clock of this machine is ahead of those of a majority, in milliseconds;
    /// negative if it is behind.
    #[serde(default)]
    pub clock_skew_ms: i64,
    /// The same for replicated time, by which keys and sessions expire.
    #[serde(default)]
    pub time_skew_ms: i64,
    /// Whether writes are rejected here because the log failed or cannot grow.
    #[serde(default)]
    pub log_blocked: bool,
    /// What is wrong; `None` if the replica is healthy. In JSON the key `unhealthy_reason` has its
    /// text.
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
    /// Counters since the start.
    pub counters: Counters,
    /// Counters of the log since the start.
    pub log: LogStatistics,
    /// Checkpoints, and the log that remains beside them.
    pub checkpoints: CheckpointStatus,
    /// Latencies since the start.
    pub latencies: Latencies,
    /// Where the latency of writes went while this replica was leader.
    #[serde(default)]
    pub stages: BTreeMap<Stage, StageLatency>,
    /// Commands per proposed batch since the start.
    pub batch_commands: Quantiles,
}

impl Status {
    /// The members that have an address for clients, each with that address.
    pub fn client_addresses(&self) -> impl Iterator<Item = (NodeId, &String)> {
        self.addresses.iter().filter(|at| !at.client.is_empty()).map(|at| (at.node, &at.client))
    }

    /// Whether the state is thousands of slots behind the log, as after a restart. A command would
    /// wait until all those are applied.
    #[must_use]
    pub fn is_replaying(&self) -> bool {
        self.applied_slot.0 + quorate_consensus::LATE_SLOTS < self.commit_slot.0
    }

    /// The text of [`Status::problem`], for people; empty if the replica is healthy.
    #[must_use]
    pub fn unhealthy_reason(&self) -> String {
        self.problem.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

/// Whether a replica can serve: whether the commands that it proposes come back to it, committed
/// and applied (rule S16). It is the one answer for everything that steers clients, whatever the
/// cause. [`Status::problem`] names the cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// Nothing has come back since the start, and it is too early to conclude anything.
    #[default]
    Starting,
    /// Its commands come back, or it is idle and has no reason to doubt that they would. This lasts
    /// through an election.
    Serving,
    /// Nothing has come back for a request timeout, or for 3 s without a leader, or the replica has
    /// failed. It keeps probing, and serves again as soon as a probe returns in time.
    Unavailable,
}

impl Availability {
    /// By discriminant.
    pub(crate) const ALL: [Self; 3] = [Self::Starting, Self::Serving, Self::Unavailable];
}

/// Checkpoints of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CheckpointStatus {
    /// Whether the state machine supports checkpoints. Without them the log is never trimmed.
    pub supported: bool,
    /// Valid checkpoints on disk.
    pub kept: usize,
    /// Damaged checkpoints on disk.
    pub bad: usize,
    /// Slot of the newest checkpoint; 0 if there is none.
    pub newest_slot: Slot,
    /// Size of the newest checkpoint.
    pub newest_bytes: u64,
    /// Slot of the oldest checkpoint; 0 if there is none.
    pub oldest_slot: Slot,
    /// Bytes written so far of the checkpoint that is being taken.
    pub taking_bytes: Option<u64>,
    /// Whether the state machine is being restored from a checkpoint.
    pub restoring: bool,
    /// Progress of the checkpoint that is being fetched from a peer.
    pub receiving: Option<Receiving>,
    /// Checkpoints taken since the start.
    pub taken: u64,
    /// Checkpoints that failed since the start.
    pub failed: u64,
    /// Checkpoints fetched from peers since the start.
    pub received: u64,
    /// First slot that peers can fetch from the log.
    pub log_first: Slot,
    /// The earliest slot whose state an offline replay can rebuild; 0 is the empty state before the
    /// first command. `None` if there is none, as with a log in memory.
    pub history_slot: Option<Slot>,
    /// Replicated time at `history_slot`, in milliseconds since 1970; 0 for the initial state.
    pub history_time_ms: Option<u64>,
    /// Disk space of the log.
    pub log_disk_bytes: u64,
    /// Why the last checkpoint failed; empty if it succeeded.
    pub error: String,
}

/// Progress of a checkpoint that is fetched from a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Receiving {
    /// Slot of the checkpoint.
    pub slot: Slot,
    /// Next block.
    pub next: u64,
    /// Total number of blocks.
    pub blocks: u64,
}

/// A checkpoint that was taken on request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CheckpointTaken {
    /// Last slot that the checkpoint covers.
    pub slot: Slot,
    /// Size of the checkpoint.
    pub bytes: u64,
}

/// A peer, as this replica sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// Replica ID of the peer.
    pub node: NodeId,
    /// Connection to the peer.
    pub link: LinkStatus,
    /// Milliseconds since the last contact; none before the first.
    pub last_contact_ms: Option<u64>,
    /// Whether the fields below were received over an earlier connection. The peer may have lost
    /// state in a restart since then.
    pub outdated: bool,
    /// The peer's commit slot.
    pub commit_slot: Slot,
    /// The peer's applied slot.
    pub applied_slot: Slot,
    /// Slots for which the peer's vote is missing; none unless this replica leads.
    pub lag: Option<u64>,
    /// Slots among them that were already sent to the peer; none unless this replica leads.
    pub in_flight: Option<u64>,
    /// Whether a completed RDMA write counts as the peer's vote (decision 23); false unless this
    /// replica leads.
    pub passive: bool,
    /// Ballot and slot of the peer's newest durable vote.
    pub vote: (Ballot, Slot),
    /// Leader priority. A leader transfers leadership to a peer with a higher one.
    pub priority: u8,
    /// Newest protocol version that the peer supports.
    pub supported_protocol: u16,
    /// Tag that the peer's application set: see [`crate::Handle::set_app_tag`].
    pub app_tag: u32,
    /// Whether the peer's votes count.
    pub votes: bool,
    /// Whether the peer's log failed.
    pub log_failed: bool,
}

/// Counters since the start of the replica's thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Counters {
    /// Complete passes of the scrub over the log and the checkpoints.
    pub scrub_passes: u64,
    /// Damaged entries and checkpoints that the scrub found.
    pub scrub_damage: u64,
    /// Commands applied to the state machine.
    pub commands_applied: u64,
    /// Retried commands that had been applied before and returned their first outcome.
    pub commands_deduplicated: u64,
    /// Command groups rejected because an earlier group of their session is missing.
    pub session_gaps: u64,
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
    /// Iterations of the replica's loop.
    pub steps: u64,
    /// Times that the replica's thread blocked.
    pub parks: u64,
}

/// Latencies in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Latencies {
    /// From the submission of a client's request at this replica to its reply.
    pub request: Quantiles,
    /// From the proposal of a batch to its commit, as leader.
    pub commit: Quantiles,
    /// Fsync of the log, or the flush of its cache lines.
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

/// A status whose quantiles are computed by its first reader, and not by the replica's thread.
type LazyStatus = LazyLock<Status, Box<dyn FnOnce() -> Status + Send>>;

/// The newest status. The replica's thread renews it a few times per second.
#[derive(Debug)]
pub(crate) struct SharedStatus(Mutex<Arc<LazyStatus>>);

impl SharedStatus {
    pub(crate) fn new(status: Status) -> Self {
        Self(Mutex::new(Arc::new(LazyLock::new(Box::new(|| status)))))
    }

    pub(crate) fn get(&self) -> Status {
        let newest = Arc::clone(&self.0.lock());
        Status::clone(&newest)
    }

    pub(crate) fn set(&self, complete: impl FnOnce() -> Status + Send + 'static) {
        *self.0.lock() = Arc::new(LazyLock::new(Box::new(complete)));
    }
}
