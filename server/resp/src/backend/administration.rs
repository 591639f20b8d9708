//! [`Administration`]: the commands of operators.

use super::SubmitError;
use quorate::admin;
use std::time::Duration;

const UNSUPPORTED: &str = "this command is only available on a replicated server";

/// A backend's share of `QUORATE`, `ACL` and `CONFIG SET`.
pub trait Administration {
    /// Carries out an operator's request, as [`quorate::admin::execute`] does.
    ///
    /// # Errors
    /// If the request does not succeed within the timeout. The default suits an unreplicated
    /// backend.
    fn administer(
        &self,
        _request: admin::Request,
        _timeout: Duration,
    ) -> impl Future<Output = Result<admin::Reply, admin::Error>> + Send {
        async { Err(admin::Error::Rejected(UNSUPPORTED.into())) }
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
}

/// Why an administrative command failed. The message is the error reply, including its error code.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The backend is not replicated.
    #[error("ERR {UNSUPPORTED}")]
    Unsupported,
    /// An argument is invalid. Holds the reason.
    #[error("ERR {0}")]
    InvalidArgument(String),
    /// Other members may grant more than the file that `ACL LOAD` has loaded. Holds their IDs.
    #[error(
        "ERR this replica has loaded its users, but these replicas may still grant the old access: \
         {0}. Make sure that they are running and have the same users file, and run ACL LOAD again"
    )]
    NotRevoked(String),
    /// A write that the command depends on failed.
    #[error(transparent)]
    Submit(#[from] SubmitError),
}
