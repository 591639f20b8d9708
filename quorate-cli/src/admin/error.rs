//! [`AdminError`], which says why a request got no useful reply, and what to do.

use std::fmt::Display;
use std::io;

pub(super) const TIMED_OUT: &str = "timed out waiting for a reply";

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The connection could not be opened, or it broke.
    #[error("{0}")]
    Io(io::Error),
    /// A process accepted the connection but did not reply. It may be slow or frozen.
    #[error("{0}")]
    NoReply(String),
    /// The credentials cannot be read, so nothing was sent.
    #[error("{0}")]
    Credentials(String),
    /// The replica does not accept this client's login or its TLS settings.
    #[error("{0}")]
    Refused(String),
    /// The replica does not accept the admin secret, or this user may not send the request.
    #[error("{0}")]
    Denied(String),
    /// The replica has answered the request with this error.
    #[error(transparent)]
    Failed(quorate::admin::Error),
    /// A host of shards has answered a request that was meant for one replica.
    #[error(
        "this is a host of shards: choose some with `--shard ID` or `--shard all`, or see `quorate \
         shard --help`"
    )]
    Sharded,
    /// Another kind of server has answered.
    #[error("{0}")]
    NotAReplica(String),
    /// A replica of another cluster answered on the selected cluster's port.
    #[error("{0}")]
    OtherCluster(String),
    /// The reply is an unexpected error, or the peer is not a compatible replica.
    #[error("{0}")]
    Reply(String),
}

impl AdminError {
    /// The error for a reply that makes no sense.
    pub fn unexpected(reply: impl Display) -> Self {
        Self::Reply(format!(
            "unexpected reply ({reply}): check that this is a replica's address, and that the \
             replica runs the same release as this command. If it uses TLS, pass its file with \
             --config"
        ))
    }

    /// Whether a replica is running, but does not accept this client.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        !matches!(
            self,
            Self::Io(_)
                | Self::NoReply(_)
                | Self::Failed(_)
                | Self::NotAReplica(_)
                | Self::Reply(_)
        )
    }

    /// Whether the message already says what to do. The I/O errors that we create have the kind
    /// `Other` and include their own advice, unlike those from the operating system.
    pub(super) fn has_advice(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() == io::ErrorKind::Other,
            Self::NoReply(reason) => reason != TIMED_OUT,
            _ => true,
        }
    }
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // Linux reports a socket timeout as "Resource temporarily unavailable".
            io::ErrorKind::WouldBlock => Self::NoReply(TIMED_OUT.into()),
            _ => Self::Io(error),
        }
    }
}
