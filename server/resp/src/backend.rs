//! The interface between the front end and the replicated store.
//!
//! Connections reach the replica only through `Backend`. The server implements it in
//! `server/src/node/backend.rs`, and the tests of this crate with a store in their own process.
//! Each `SubmitError` is the text that clients get, and only `Unknown` leaves open whether a
//! command takes effect.

use crate::commands::cluster_protocol::ClusterProtocol;
use crate::pubsub::Broker;
use crate::settings::SizeLimits;
use bytes::Bytes;
use quorate::front_end::Commands;
use quorate::options::PROTOCOL_NEWEST;
use quorate_machine::Memory;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Required freshness of a connection's reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Freshness {
    /// Reads observe every write that was acknowledged before.
    #[default]
    Linearizable,
    /// Reads observe the log at least up to this slot (`QUORATE READ slot`).
    AtLeast(u64),
    /// Reads return the local state of the replica (`READONLY`).
    Stale,
}

/// Executes encoded commands: a replicated log, or a store in the same process.
///
/// A batch contains `count` consecutive [frame]s, each with an encoded
/// [`Command`](quorate_store::Command). The result contains as many frames, each with one reply in
/// the encoding of [`Token`](quorate_store::Token)s. After long replies or much work it may end
/// early, with at least one frame: the other commands were not executed.
///
/// Each connection has at most one call in flight, besides the reads for changes of its
/// subscriptions. [`Broker::query`] answers those.
///
/// [frame]: quorate_store::frame
pub trait Backend: Clone + Send + Sync + 'static {
    /// Runs commands in order, after all earlier calls of this connection. Resolves when they are
    /// durable and applied. The batch may contain reads. Dropping the future gives them up, if they
    /// are not on their way yet.
    fn write(
        &self,
        count: usize,
        commands: Commands,
    ) -> impl Future<Output = Result<Bytes, SubmitError>> + Send;

    /// Answers reads with the given freshness.
    fn read(
        &self,
        count: usize,
        queries: Bytes,
        freshness: Freshness,
    ) -> impl Future<Output = Result<Bytes, SubmitError>> + Send;

    /// Whether this replica has concluded that it cannot serve, so that its clients should leave.
    fn is_unavailable(&self) -> bool {
        false
    }

    /// Whether this process has just resumed after a long pause. The backend holds writes back
    /// meanwhile, so that connections can drop those of clients that have given up.
    fn was_paused(&self) -> bool {
        false
    }

    /// Whether commands have a leader to go to.
    fn has_leader(&self) -> bool {
        true
    }

    /// The protocol versions of the cluster. The default is for a backend without replicas, which
    /// supports every command.
    fn cluster_protocol(&self) -> ClusterProtocol {
        ClusterProtocol { active: PROTOCOL_NEWEST, supported: Vec::new() }
    }

    /// The subscriptions of this replica's clients.
    fn broker(&self) -> &Arc<Broker>;

    /// The latest slot that this replica applies or has applied (`QUORATE SLOT`). Every reply sent
    /// so far reflects this slot or an earlier one.
    fn applied_slot(&self) -> u64;

    /// Starts a leadership transfer to replica `to`, or to the best candidate (`QUORATE TRANSFER`).
    /// The status shows the outcome.
    ///
    /// # Errors
    /// The reason, without a prefix.
    fn transfer(&self, to: Option<u16>) -> Result<(), AdminError>;

    /// Starts a checkpoint (`QUORATE CHECKPOINT`). The status shows the outcome.
    ///
    /// # Errors
    /// The reason, without a prefix.
    fn begin_checkpoint(&self) -> Result<(), AdminError>;

    /// Starts to replace a diverged state by that of a peer (`QUORATE REBUILD`). The status shows
    /// the outcome.
    ///
    /// # Errors
    /// The reason, without a prefix.
    fn begin_rebuild(&self) -> Result<(), AdminError> {
        Err(AdminError::Unsupported)
    }

    /// Starts to set replicated time back to the clocks (`QUORATE RESETTIME`). The status shows the
    /// outcome.
    ///
    /// # Errors
    /// The reason, without a prefix.
    fn begin_time_reset(&self) -> Result<(), AdminError> {
        Err(AdminError::Unsupported)
    }

    /// Starts a backup (`QUORATE BACKUP`) and returns its reply in pieces.
    /// `server/src/backup.rs` describes the format.
    ///
    /// # Errors
    /// The reason, without a prefix.
    fn backup(&self) -> Result<mpsc::Receiver<Bytes>, AdminError> {
        Err(AdminError::Unsupported)
    }

    /// The client addresses of the cluster. The default is for a backend without replicas.
    fn topology(&self) -> Topology {
        Topology { accepts_writes: true, ..Topology::default() }
    }

    /// The status of this replica as JSON (`QUORATE STATUS`).
    fn status_json(&self) -> String;

    /// The status with a health verdict (`QUORATE HEALTH`). This may commit a no-op write, and wait
    /// briefly for it.
    fn health_json(&self) -> impl Future<Output = String> + Send {
        std::future::ready(self.status_json())
    }

    /// Changes the cluster membership (`QUORATE MEMBERS`) and returns the ID of the configuration.
    /// The backend defines the format.
    ///
    /// # Errors
    /// The text of an error reply.
    fn change_members(
        &self,
        _change: &str,
    ) -> impl Future<Output = Result<u64, AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// Creates the cluster unless it exists (`QUORATE INIT`), and returns a line that states which.
    ///
    /// # Errors
    /// The text of an error reply.
    fn init(&self, _grace: Grace) -> impl Future<Output = Result<String, AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// Whether [`Backend::size_limits`] and the limit of [`Backend::memory`] are those of the
    /// cluster. After a start they are not, until the replica has caught up with a leader.
    fn knows_settings(&self) -> bool {
        true
    }

    /// The limits that are in force. Each batch asks for them, so this must be cheap.
    fn size_limits(&self) -> SizeLimits {
        SizeLimits::default()
    }

    /// Changes the maximum length of an argument at all replicas (`CONFIG SET
    /// proto-max-bulk-len`).
    ///
    /// # Errors
    /// The text of an error reply.
    fn set_max_bulk_bytes(
        &self,
        _bytes: u64,
    ) -> impl Future<Output = Result<(), AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// The backend's sections of `INFO`: `# Section` and `key:value` lines, each ended by `\r\n`.
    /// They follow the sections of the front end.
    fn info(&self) -> String;

    /// The memory of the store. The default is for a backend without a limit.
    fn memory(&self) -> Memory {
        Memory::default()
    }

    /// See [`quorate_store::Store::time_limit`].
    fn time_limit(&self) -> Duration;

    /// The number of keys that have expired at this replica since it started or was restored.
    fn expired_keys(&self) -> u64 {
        0
    }

    /// The number of replicas besides the leader that hold every acknowledged write (`WAIT`).
    fn acknowledged_replicas(&self) -> u32;
}

/// Whether `QUORATE INIT` gives the members of an existing cluster time to reach the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// It does.
    Wait,
    /// It does not (`NOWAIT`): for replicas with a new secret, which no cluster can reach.
    Skip,
}

/// The members that serve clients, with their addresses as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// All but this replica.
    pub others: Vec<String>,
    /// The leader, if this replica follows one or leads, and can serve.
    pub leader: Option<String>,
    /// A number that rises with each election.
    pub epoch: u64,
    /// Whether this replica executes or forwards writes, and can serve.
    pub accepts_writes: bool,
}

/// A batch without a result. Every command of the batch gets this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// A queue is full; nothing was executed.
    #[error("TRYAGAIN the server is busy, nothing was executed: try again")]
    Busy,
    /// Rejected; nothing was executed.
    #[error("ERR rejected, nothing was executed: {0}")]
    Rejected(String),
    /// The outcome is unknown: the commands may have been executed, or may be executed later.
    #[error("UNKNOWN outcome, the command may or may not take effect: {0}")]
    Unknown(String),
    /// The replica belongs to no cluster; nothing was executed.
    #[error(
        "CLUSTERDOWN this replica belongs to no cluster yet, nothing was executed: it waits to \
         join its own. Only if there is none, run `quorate init`"
    )]
    NoCluster,
    /// The cluster has no leader; nothing was executed.
    #[error("CLUSTERDOWN no leader at the moment, nothing was executed: try again")]
    NoLeader,
    /// The commands of this replica do not come back; nothing was executed.
    #[error("CLUSTERDOWN this replica cannot serve, nothing was executed: use another one")]
    Unavailable,
    /// This replica applies its log after a restart; nothing was executed.
    #[error(
        "LOADING this replica is applying its log, nothing was executed: try again, or use \
         another replica"
    )]
    Loading,
    /// Another replica is the leader; nothing was executed.
    #[error("{}", not_leader(leader.as_deref()))]
    NotLeader {
        /// The leader's client address as `host:port`, if known.
        leader: Option<String>,
    },
    /// The batch exceeds the limit of the log; nothing was executed.
    #[error("ERR command of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The size of the batch.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// All commands add data, and the disks have no room for more; nothing was executed.
    #[error("{}", quorate_store::DISK_LOW)]
    DiskLow,
    /// The server is shutting down; nothing was executed.
    #[error("CLUSTERDOWN this server is shutting down, nothing was executed")]
    ShuttingDown,
}

/// Why an administrative command has failed. The message is the reply, starting with its code.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The backend is not replicated.
    #[error("ERR this command needs replication")]
    Unsupported,
    /// Only the leader, which has this ID, can execute the command.
    #[error("ERR not the leader: send this to replica {0}")]
    NotLeader(u16),
    /// Only the leader can execute the command, and there is none.
    #[error("ERR there is no leader")]
    NoLeader,
    /// An argument is invalid, for this reason.
    #[error("ERR {0}")]
    InvalidArgument(String),
    /// The change continues in the background.
    #[error("TRYAGAIN the change is in progress")]
    InProgress,
    /// The replica has rejected the command, or does not know its outcome.
    #[error("{code} {reason}")]
    Replica {
        /// The reply's error code, which tells the client whether to retry.
        code: &'static str,
        /// The cause.
        reason: quorate::Reason,
    },
    /// A write that the command needs has failed.
    #[error(transparent)]
    Submit(#[from] SubmitError),
}

impl SubmitError {
    /// Whether nothing was executed, and the same commands can succeed on a new connection.
    /// `is_outage` is whether this replica cannot serve. `-LOADING` does not count, because Redis
    /// sends it too, and client libraries handle it.
    pub(crate) fn is_temporary(&self, is_outage: bool) -> bool {
        match self {
            Self::Busy | Self::NoLeader | Self::Unavailable | Self::ShuttingDown => true,
            Self::NotLeader { leader } => leader.is_none(),
            Self::Rejected(_) => is_outage,
            Self::Unknown(_)
            | Self::NoCluster
            | Self::Loading
            | Self::TooLarge { .. }
            | Self::DiskLow => false,
        }
    }
}

/// Clients of a Redis cluster follow `MOVED` automatically. The slot 0 has no meaning here. They
/// expect an IPv6 address without brackets.
fn not_leader(leader: Option<&str>) -> String {
    match leader {
        Some(address) => format!("MOVED 0 {}", address.replace(['[', ']'], "")),
        None => {
            "CLUSTERDOWN another replica is the leader but its address is unknown, nothing was \
                 executed"
                .to_owned()
        }
    }
}

/// The frames behind the first `count` ones, which a call has answered.
pub(crate) fn skip_frames(frames: &Bytes, count: usize) -> Bytes {
    let mut rest = &frames[..];
    (0..count).for_each(|_| {
        quorate_store::frame::take_bytes(&mut rest);
    });
    frames.slice_ref(rest)
}
