//! Errors while an RDMA connection is set up. The link then uses TCP, and reports the message.

use quorate_ffi::verbs::{PostFailure, Status, VerbsError};

/// Why an RDMA connection was not established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error("the driver has not destroyed the earlier connections yet")]
    CleanupPending,
    #[error("a test of {feature} failed: {status}")]
    Probe { feature: &'static str, status: Status },
    #[error(transparent)]
    Post(PostFailure),
    #[error("the driver does not support inline data: reconnecting without it")]
    Inline,
    #[error("a connection of the device to itself timed out")]
    SelfTestTimeout,
    #[error("the driver has not answered {calls} earlier calls")]
    DriverBusy { calls: usize },
    #[error("cannot start a thread: {error}")]
    Thread { error: std::io::Error },
    /// The device is gone, for this reason.
    #[error("{0}")]
    NoDevice(String),
    /// An earlier connection's write access could not be revoked, for this reason.
    #[error("{0}")]
    Unfenced(String),
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Region(#[from] quorate_transport::RegionError),
}
