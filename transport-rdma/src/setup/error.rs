//! Errors during RDMA connection setup. The link reports the message in its status.

use crate::setup::negotiation::Step;
use quorate_ffi::verbs::{PostFailure, Status, VerbsError};
use std::net::IpAddr;
use std::time::Duration;

/// Why an RDMA connection was not established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error(
        "the RDMA driver is still tearing down earlier connections. If this persists, check \
         `dmesg` for driver errors"
    )]
    CleanupPending,
    #[error("the new RDMA connection failed a test of {feature}: {status}")]
    Probe { feature: &'static str, status: Status },
    #[error(transparent)]
    Post(PostFailure),
    #[error(
        "the RDMA driver does not support inline data, so the connection is being set up again \
         without it. No action is needed"
    )]
    Inline,
    #[error("RDMA setup timed out after {timeout:?}, {}", step.explanation())]
    Timeout { step: Step, timeout: Duration },
    #[error(
        "RDMA setup timed out after {timeout:?}, because a connection packet from {peer} did not \
         arrive. Check that the hosts' RDMA addresses can reach each other, and that UDP port \
         4791 (RoCE v2) is open"
    )]
    Lost { peer: IpAddr, timeout: Duration },
    #[error(
        "the RDMA driver appears to hang: {calls} earlier calls have not returned. Check `dmesg` \
         for driver errors"
    )]
    DriverBusy { calls: usize },
    #[error(
        "cannot start a thread for RDMA setup: {error}. Check the process's thread and memory \
         limits"
    )]
    Thread { error: std::io::Error },
    /// The device is gone. The string says why.
    #[error("{0}")]
    NoDevice(String),
    /// An earlier connection's write access could not be revoked. The string says why.
    #[error("{0}")]
    Unfenced(String),
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Region(#[from] quorate_transport::RegionError),
}
