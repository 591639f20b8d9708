//! Errors during RDMA connection setup. The link reports the message in its status.

use crate::setup::negotiation::Step;
use crate::setup::probe::Shape;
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
        "the RDMA driver {} {}, so the connection is being set up again with simpler requests",
        if *.is_garbled { "sends wrong bytes for" } else { "does not support" },
        .shape.name()
    )]
    Shape { shape: Shape, is_garbled: bool },
    #[error(
        "the new RDMA connection delivered wrong bytes, even for the simplest request. Upgrade \
         rdma-core and the NIC's firmware on both hosts"
    )]
    WrongBytes,
    #[error(
        "one host has only IPv4 addresses on its RDMA devices, and the other only IPv6. Give both \
         an address of the same family"
    )]
    NoCommonFamily,
    /// The string says why the last path has failed.
    #[error("no other RDMA path to the peer is left{}{}", if .0.is_empty() { "" } else { ": " }, .0)]
    NoPath(String),
    #[error(
        "cannot register the RDMA device with epoll: {0}. Check the free memory and the sysctl \
         fs.epoll.max_user_watches"
    )]
    Watch(std::io::Error),
    #[error("the RDMA device was reset or removed. Check `rdma link` and `dmesg`")]
    DeviceLost,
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
    /// No attempt can be made for now. The string says why.
    #[error("{0}")]
    Declined(String),
    #[error(transparent)]
    Start(#[from] crate::StartError),
    #[error(transparent)]
    Verbs(#[from] VerbsError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Region(#[from] quorate_transport::RegionError),
}
