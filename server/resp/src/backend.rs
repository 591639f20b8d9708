//! The interface between the front end and the replicated store.
//!
//! Connections talk to the replica only through the `Backend` trait. The server implements it in
//! `server/src/node/backend.rs`, and this crate's tests implement it with an in-process store.
//!
//! When a call fails, the `SubmitError`'s `Remedy` decides what the client sees. Every variant
//! except `Unknown` guarantees that the command was not executed.

use crate::pubsub::Broker;
use crate::settings::SizeLimits;
use bytes::Bytes;
use quorate::front_end::{Absences, Commands};
use quorate_machine::Memory;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How fresh a connection's reads must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Freshness {
    /// Reads observe every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Reads observe the log at least up to this slot (`QUORATE READ slot`).
    AtLeast(u64),
    /// Reads return the replica's local state, which may be stale (`READONLY`).
    Stale,
}

/// Executes encoded commands, either through a replicated log or on an in-process store.
///
/// A batch consists of `count` consecutive [frame]s, each holding an encoded
/// [`Command`](quorate_store::Command). The result has one frame per command, holding its reply as
/// [`Token`](quorate_store::Token)s. If the replies get long or the commands take a lot of work,
/// the backend may stop early and return fewer frames, but always at least one. Commands without a
/// reply were not executed.
///
/// Each connection has at most one call in flight, not counting the reads that it issues when its
/// subscriptions change. Those reads are answered by [`Broker::query`].
///
/// [frame]: quorate_store::frame
pub trait Backend: Clone + Send + Sync + 'static {
    /// Runs commands in order, after all of this connection's earlier calls. The batch may also
    /// contain reads.
    ///
    /// The future resolves once the commands are durable and applied. Dropping it cancels the
    /// commands, unless they have already been sent.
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

    /// Whether this replica has concluded that it cannot commit writes right now.
    fn is_unavailable(&self) -> bool {
        false
    }

    /// How long a command waits for an outage to end. A write that is in flight waits this long
    /// inside [`Backend::write`], and the connection retries any command that was rejected.
    fn outage_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether the outage has already lasted that long or cannot end by itself, so that clients
    /// should move to another replica at once.
    fn has_given_up(&self) -> bool {
        false
    }

    /// How often this replica has been paused or cut off. The backend holds writes back after each
    /// time, so that connections can drop the writes of clients that have given up.
    fn absences(&self) -> Absences {
        Absences::default()
    }

    /// Whether there is currently a leader to send commands to.
    fn has_leader(&self) -> bool {
        true
    }

    /// The active application version, which never decreases. The default suits an unreplicated
    /// backend, which supports every command.
    fn application_version(&self) -> u32 {
        quorate_store::VERSION
    }

    /// The subscriptions of this replica's clients.
    fn broker(&self) -> &Arc<Broker>;

    /// The latest slot that this replica has applied or is applying (`QUORATE SLOT`). Every reply
    /// sent so far reflects this slot or an earlier one.
    fn applied_slot(&self) -> u64;

    /// Starts transferring leadership to replica `to`, or to the best candidate
    /// (`QUORATE TRANSFER`). Poll the status to see the outcome.
    ///
    /// # Errors
    /// If the transfer cannot be started.
    fn transfer(&self, to: Option<u16>) -> Result<(), AdminError>;

    /// Starts a checkpoint (`QUORATE CHECKPOINT`). Poll the status to see the outcome.
    ///
    /// # Errors
    /// If the checkpoint cannot be started.
    fn begin_checkpoint(&self) -> Result<(), AdminError>;

    /// Starts replacing this replica's diverged state with a peer's (`QUORATE REBUILD`). Poll the
    /// status to see the outcome.
    ///
    /// # Errors
    /// If the rebuild cannot be started.
    fn begin_rebuild(&self) -> Result<(), AdminError> {
        Err(AdminError::Unsupported)
    }

    /// Starts resetting replicated time to match the replicas' clocks (`QUORATE RESETTIME`). Poll
    /// the status to see the outcome.
    ///
    /// # Errors
    /// If the reset cannot be started.
    fn begin_time_reset(&self) -> Result<(), AdminError> {
        Err(AdminError::Unsupported)
    }

    /// Starts a backup (`QUORATE BACKUP`) and returns a channel that streams the reply in chunks.
    /// The format is described in `server/src/backup.rs`.
    ///
    /// # Errors
    /// If the backup cannot be started.
    fn backup(&self) -> Result<mpsc::Receiver<Bytes>, AdminError> {
        Err(AdminError::Unsupported)
    }

    /// The cluster's client addresses. The default suits an unreplicated backend.
    fn topology(&self) -> Topology {
        Topology { accepts_writes: true, ..Topology::default() }
    }

    /// Whether the cluster has other members, each of which has its own users.
    fn has_peers(&self) -> bool {
        false
    }

    /// Called after `ACL SETUSER`, so that an `ACL LOAD` on another member sees the change.
    fn publish_users(&self) {}

    /// Makes the other members load their users files, and waits until none of them grants more
    /// than this replica.
    ///
    /// # Errors
    /// If a member has other users or cannot be reached.
    fn await_revocation(&self) -> impl Future<Output = Result<(), AdminError>> + Send {
        async { Ok(()) }
    }

    /// The status of this replica as JSON (`QUORATE STATUS`).
    fn status_json(&self) -> String;

    /// The status plus a health verdict (`QUORATE HEALTH`). This may commit a no-op write and wait
    /// briefly for it.
    fn health_json(&self) -> impl Future<Output = String> + Send {
        std::future::ready(self.status_json())
    }

    /// Changes the cluster membership (`QUORATE MEMBERS`) and returns the new configuration's ID.
    /// The argument format is up to the backend.
    ///
    /// # Errors
    /// If the change was rejected, is still in progress, or has an unknown outcome.
    fn change_members(
        &self,
        _change: &str,
    ) -> impl Future<Output = Result<u64, AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// Activates an application version (`QUORATE ACTIVATE`).
    ///
    /// # Errors
    /// If a member does not support the version, or the outcome is unknown.
    fn activate(&self, _version: u32) -> impl Future<Output = Result<(), AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// Creates the cluster if it does not exist yet (`QUORATE INIT`). Returns a line of text that
    /// says whether it was created or already existed.
    ///
    /// # Errors
    /// If the cluster could not be created.
    fn init(&self, _grace: Grace) -> impl Future<Output = Result<String, AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// Whether [`Backend::size_limits`] and the limit in [`Backend::memory`] reflect the cluster's
    /// settings. After startup, this is false until the replica has caught up with a leader.
    fn knows_settings(&self) -> bool {
        true
    }

    /// The size limits currently in force. This is called for every batch, so it must be cheap.
    fn size_limits(&self) -> SizeLimits {
        SizeLimits::default()
    }

    /// Changes the maximum argument length on all replicas (`CONFIG SET proto-max-bulk-len`).
    ///
    /// # Errors
    /// If the value is out of range, or the change could not be committed.
    fn set_max_bulk_bytes(
        &self,
        _bytes: u64,
    ) -> impl Future<Output = Result<(), AdminError>> + Send {
        async { Err(AdminError::Unsupported) }
    }

    /// The backend's sections of `INFO`, as `# Section` and `key:value` lines that each end in
    /// `\r\n`. They are appended after the front end's sections.
    fn info(&self) -> String;

    /// The store's memory usage. The default suits a backend without a memory limit.
    fn memory(&self) -> Memory {
        Memory::default()
    }

    /// See [`quorate_store::Store::time_limit`].
    fn time_limit(&self) -> Duration;

    /// The number of keys that have expired at this replica since it started or was restored.
    fn expired_keys(&self) -> u64 {
        0
    }

    /// The number of replicas, not counting the leader, that hold every acknowledged write
    /// (`WAIT`).
    fn acknowledged_replicas(&self) -> u32;
}

/// Whether `QUORATE INIT` first waits to see if members of an existing cluster contact the
/// replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// Wait for a grace period before creating the cluster.
    Wait,
    /// Don't wait (`NOWAIT`). This is meant for replicas with a newly generated secret, which no
    /// existing cluster can reach.
    Skip,
}

/// The members that serve clients, with their addresses as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// All members except this replica.
    pub others: Vec<String>,
    /// The leader, which may be this replica. `None` if this replica has no leader or is
    /// unavailable.
    pub leader: Option<String>,
    /// A number that increases with every election.
    pub epoch: u64,
    /// Whether this replica is available and either executes or forwards writes.
    pub accepts_writes: bool,
}

/// Why a batch produced no result. Every command in the batch gets this error as its reply.
///
/// The messages are part of the interface: test clients look for the phrase "nothing was executed".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// A queue is full; nothing was executed.
    #[error(
        "TRYAGAIN the server is overloaded, so nothing was executed. Retry after a short delay"
    )]
    Busy,
    /// The commands could not be sent or confirmed in time; nothing was executed.
    #[error("TRYAGAIN the request timed out, and nothing was executed. Retry after a short delay")]
    TimedOut,
    /// Any replica would reject the commands; nothing was executed.
    #[error("ERR rejected, nothing was executed: {0}")]
    Rejected(String),
    /// This replica needs an operator, but another one may work; nothing was executed.
    #[error("ERR rejected, nothing was executed: {0}")]
    ReplicaFailed(String),
    /// The outcome is unknown: the commands may have been executed, or may be executed later.
    #[error(
        "UNKNOWN outcome, the command may or may not take effect: {0}. Only retry it if running \
         it twice is harmless"
    )]
    Unknown(String),
    /// The replica is not part of a cluster yet; nothing was executed.
    #[error(
        "CLUSTERDOWN this replica is not part of a cluster yet, so nothing was executed. Run \
         `quorate status` to see what it is waiting for. Run `quorate init` only if you are \
         creating a new cluster"
    )]
    NoCluster,
    /// The cluster has no leader; nothing was executed.
    #[error(
        "CLUSTERDOWN the cluster has no leader right now, so nothing was executed. Retry shortly, \
         and run `quorate status` if this persists"
    )]
    NoLeader,
    /// This replica cannot commit writes; nothing was executed.
    #[error(
        "CLUSTERDOWN this replica cannot commit writes, so nothing was executed. Try another \
         replica"
    )]
    Unavailable,
    /// This replica is replaying its log after a restart; nothing was executed.
    #[error(
        "LOADING this replica is replaying its log after a restart, so nothing was executed. \
         Retry shortly, or use another replica"
    )]
    Loading,
    /// Another replica is the leader; nothing was executed.
    #[error("{}", not_leader(leader.as_deref()))]
    NotLeader {
        /// The leader's client address as `host:port`, if known.
        leader: Option<String>,
    },
    /// The batch is too large for the log; nothing was executed.
    #[error(
        "ERR command of {bytes} bytes exceeds the limit of {limit} bytes. Split it into smaller \
         commands"
    )]
    TooLarge {
        /// The size of the batch in bytes.
        bytes: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// Every command in the batch adds data, and the disks are full; nothing was executed.
    #[error("{}", quorate_store::DISK_LOW)]
    DiskLow,
    /// The server is shutting down; nothing was executed.
    #[error(
        "CLUSTERDOWN this replica is shutting down, so nothing was executed. Try another replica"
    )]
    ShuttingDown,
}

/// Why an administrative command failed. The message is the error reply, including its error code.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The backend is not replicated.
    #[error("ERR this command is only available on a replicated server")]
    Unsupported,
    /// Only the leader can execute the command. Holds the leader's ID.
    #[error("ERR this replica is not the leader. Send the command to replica {0}")]
    NotLeader(u16),
    /// Only the leader can execute the command, and there is currently no leader.
    #[error(
        "ERR the cluster has no leader right now. Retry shortly, and run `quorate status` if this \
         persists"
    )]
    NoLeader,
    /// An argument is invalid. Holds the reason.
    #[error("ERR {0}")]
    InvalidArgument(String),
    /// The membership change is continuing in the background.
    #[error(
        "TRYAGAIN the membership change is still in progress. Send the command again to continue \
         it"
    )]
    InProgress,
    /// Other members may grant more than the file that `ACL LOAD` has loaded. Holds their IDs.
    #[error(
        "ERR this replica has loaded its users, but these replicas may still grant the old access: \
         {0}. Make sure that they are running and have the same users file, and run ACL LOAD again"
    )]
    NotRevoked(String),
    /// The replica rejected the command, or does not know its outcome.
    #[error("{code} {reason}")]
    Replica {
        /// The reply's error code, which tells the client whether to retry.
        code: &'static str,
        /// The cause.
        reason: quorate::Reason,
    },
    /// A write that the command depends on failed.
    #[error(transparent)]
    Submit(#[from] SubmitError),
}

/// What an established connection does about a [`SubmitError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remedy {
    /// Submit the commands again, and close the connection if the outage lasts.
    Wait,
    /// Close the connection, as a crashed Redis would.
    Close,
    /// Send the error, because it concerns the command or Redis has it too.
    Reply,
}

impl SubmitError {
    pub(crate) fn remedy(&self) -> Remedy {
        match self {
            Self::Busy
            | Self::TimedOut
            | Self::NoLeader
            | Self::Unavailable
            | Self::NotLeader { leader: None } => Remedy::Wait,
            Self::Unknown(_) | Self::ReplicaFailed(_) | Self::NoCluster | Self::ShuttingDown => {
                Remedy::Close
            }
            Self::Rejected(_)
            | Self::Loading
            | Self::NotLeader { leader: Some(_) }
            | Self::TooLarge { .. }
            | Self::DiskLow => Remedy::Reply,
        }
    }
}

/// Builds a `MOVED` redirect, which Redis Cluster clients follow automatically. The hash slot is
/// always 0 and has no meaning here. These clients expect IPv6 addresses without brackets.
fn not_leader(leader: Option<&str>) -> String {
    match leader {
        Some(address) => format!("MOVED 0 {}", address.replace(['[', ']'], "")),
        None => {
            "CLUSTERDOWN this replica is not the leader and does not know the leader's address, \
             so nothing was executed. Retry shortly, or use another replica"
                .to_owned()
        }
    }
}

/// Returns the frames that remain after the first `count`, which a call has already answered.
pub(crate) fn skip_frames(frames: &Bytes, count: usize) -> Bytes {
    let mut rest = &frames[..];
    (0..count).for_each(|_| {
        quorate_store::frame::take_bytes(&mut rest);
    });
    frames.slice_ref(rest)
}
