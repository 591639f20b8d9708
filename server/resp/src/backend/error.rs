//! Why a call to the backend fails, and what the client sees then.
//!
//! Every [`SubmitError`] except `Unknown` guarantees that the command was not executed.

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
