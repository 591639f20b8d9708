//! An operator's requests to a replica: status, membership changes, backups and so on.
//!
//! [`Builder::admin`](crate::Builder::admin) opens a port for these requests, and the `quorate`
//! command sends them. To send one from a program, use [`call`]. To offer them through your own
//! protocol instead, pass them to [`execute`]. [`Hosts`] creates, moves, restores and deletes
//! shards.
//!
//! ```no_run
//! use quorate::admin::{self, Reply, Request};
//! use std::time::Duration;
//!
//! # async fn example(secret: quorate::Secret) -> Result<(), Box<dyn std::error::Error>> {
//! let stream = tokio::net::TcpStream::connect("10.0.0.1:7301").await?;
//! let request = Request::Transfer { to: None };
//! if let Reply::Leader(leader) =
//!     admin::call(stream, &secret, &request, Duration::from_secs(5)).await??
//! {
//!     println!("replica {leader} is now the leader");
//! }
//! # Ok(())
//! # }
//! ```

mod addresses;
mod backup;
mod execute;
pub(crate) mod host;
mod hosts;
pub mod json;
pub(crate) mod placement;
pub(crate) mod port;
mod protocol;
mod survey;

pub use backup::{Backup, BackupPart};
pub use execute::execute;
pub use hosts::Hosts;
pub use protocol::{call, serve};
pub use survey::Survey;

use crate::NodeId;
use crate::backup::CheckpointTaken;
use crate::members::MemberChange;
use crate::session::OpenSession;
use crate::status::{HostReport, Report};
use serde::{Deserialize, Serialize};

/// An operator's request. Any replica's admin port takes any request, and passes it to the leader
/// if necessary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Request {
    /// Returns the replica's [status](Reply::Status). This needs neither a cluster nor a leader. A
    /// host of shards answers this and `Health` with [`Reply::Host`].
    Status,
    /// Like `Status`, but adds a verdict, for which the replica may commit an empty write.
    Health,
    /// [Creates the cluster](crate::Handle::init), and activates the newest application version
    /// that all members support. The reply is [`Reply::Initialized`].
    Init {
        /// Skips the [grace period](crate::members::INIT_GRACE), which comes on top of the timeout.
        /// Only set this if no existing cluster can possibly use the members' addresses.
        skip_grace: bool,
    },
    /// [Changes a member](crate::Handle::change_member). The reply is [`Reply::Configuration`] or
    /// [`Reply::Unchanged`].
    ChangeMember(MemberChange),
    /// Transfers leadership. The reply is [`Reply::Leader`].
    Transfer {
        /// The new leader, or `None` for the most suitable follower.
        to: Option<NodeId>,
    },
    /// [Activates](crate::Handle::activate) an application version, which cannot be undone.
    Activate {
        /// The version.
        version: u32,
    },
    /// Takes a checkpoint on this replica. The reply is [`Reply::Checkpoint`].
    Checkpoint,
    /// [Rebuilds](crate::Handle::rebuild) this replica after it has diverged. The reply is
    /// [`Reply::Rebuilt`].
    Rebuild,
    /// [Sets replicated time back](crate::Handle::reset_time) if it is ahead of the clocks by
    /// [`TIME_AHEAD_MS_MIN`] or more.
    ResetTime,
    /// Streams a backup of this replica's state. The reply is [`Reply::Backup`]. The timeout does
    /// not apply, because a backup takes longer as the state grows.
    Backup,
    /// Records that a backup from this replica is safely stored, for the metric of the last backup.
    BackupStored,
    /// Lists some of the open named sessions, ordered by name. The reply is [`Reply::Sessions`].
    Sessions {
        /// Empty at first, and then the last name of the previous reply, until that has none.
        after: String,
    },
    /// [Ends](crate::Handle::end_session) the session that has this name now. The reply is
    /// [`Reply::SessionEnded`].
    EndSession {
        /// The session's name.
        name: String,
    },
    /// Has a host of shards carry out a request on its replica of one shard.
    Shard {
        /// The shard.
        id: u16,
        /// Any of the other requests.
        request: Box<Request>,
    },
    /// A step of one of the calls of [`Hosts`].
    #[doc(hidden)]
    Host(host::Step),
}

impl Request {
    /// The request without its shard.
    fn unwrapped(&self) -> &Self {
        if let Self::Shard { request, .. } = self { request } else { self }
    }
}

/// If replicated time is ahead by less than this, it corrects itself within ten seconds.
pub const TIME_AHEAD_MS_MIN: i64 = 1_000;

/// The outcome of a [`Request`] that has succeeded.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reply {
    /// The request is complete, and there is nothing more to report.
    Done,
    /// The replica's status.
    Status(Box<Report>),
    /// The status of a host of shards.
    Host(Box<HostReport>),
    /// The cluster exists.
    Initialized {
        /// Its ID.
        cluster: u64,
        /// Whether this request created it.
        is_new: bool,
    },
    /// The change is complete, in the configuration with this ID.
    Configuration(u64),
    /// The request was to re-add a voter with a new disk, but its disk has not changed.
    Unchanged,
    /// This replica is now the leader.
    Leader(NodeId),
    /// This checkpoint is durable.
    Checkpoint(CheckpointTaken),
    /// The replica has replaced its state with a peer's checkpoint at this slot.
    Rebuilt(crate::Slot),
    /// The next open sessions.
    Sessions {
        /// Empty after the last one.
        sessions: Vec<OpenSession>,
        /// The current time on the clock of [`OpenSession::renewed_at_ms`].
        now_ms: u64,
    },
    /// This session has ended.
    SessionEnded(OpenSession),
    /// The backup has begun. This is the only reply that cannot be serialized.
    #[serde(skip)]
    Backup(Backup),
}

/// Why a [`Request`] has not succeeded. The messages are meant for the operator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Error {
    /// The request cannot succeed until something else changes.
    #[error("{0}")]
    Rejected(String),
    /// The request has not succeeded yet, or its outcome is unknown. It is safe to repeat it,
    /// except that a transfer without a named successor may move leadership twice, and that
    /// `EndSession` may end a later session of the same name.
    #[error("{0}")]
    TryAgain(String),
    /// A checkpoint, a rebuild or a time reset has outlasted the timeout, and is continuing.
    #[error("{0}")]
    InProgress(String),
    /// Only this other replica, the leader, can carry out a `Transfer` or a `ResetTime`. An admin
    /// port passes the request on instead, if it knows the leader's admin address.
    #[error("this replica is not the leader. Send the command to replica {0}")]
    NotLeader(NodeId),
}
