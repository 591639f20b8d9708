//! The RDMA transport: an implementation of the `quorate_transport` contract on top of RDMA verbs.
//!
//! Log records and rows (each replica's vote and heartbeat) are sent as one-sided writes over a
//! reliable connection. They go straight into memory that the peer has granted us access to,
//! without involving the peer's CPU. For everything else, [`RdmaTransport`] wraps a
//! [`quorate_transport_tcp::StreamTransport`]:
//!
//! * The inner transport's control channel sends messages. It runs over an RDMA [`stream`] while
//!   the writes use RDMA, and over TCP otherwise.
//! * The inner transport's data channel is a TCP connection that stays open alongside the RDMA
//!   connection. The two ends use it to exchange queue pairs and keys, and it tells us immediately
//!   when the peer's process exits.
//! * When RDMA is unavailable, the writes fall back to that same TCP connection.
//!
//! An epoch of the data channel is the lifetime of that TCP connection, whether the writes use RDMA
//! or TCP.
//!
//! A peer can write to granted memory at any time, so we always copy data out of it and never hand
//! out references. Each peer gets its own memory registration, which lets us fence one peer by
//! calling `ibv_dereg_mr` without affecting the others (`docs/internals/design.md`).
//!
//! # Security
//!
//! One-sided writes are neither encrypted nor authenticated, and their keys are not secret. Use
//! them only between hosts that trust each other. The cluster secret and TLS protect messages over
//! both RDMA and TCP.
//!
//! # Features
//!
//! - `shm` adds a device that uses shared memory instead of a NIC, for processes on the same host.
//! - `tokio` adds `stream::TokioStream`, an async byte stream over RDMA.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod chain;
mod connected;
mod control;
pub mod diagnosis;
mod fence;
pub mod fence_test;
mod link;
mod mailbox;
mod options;
mod peer;
pub mod proof;
mod pulse;
mod regions;
mod registration;
mod send_queue;
mod setup;
mod staging;
mod statistics;
pub mod stream;
mod transport;
mod wakeup;

pub use connected::connected;
pub use link::SEND_DEPTH;
pub use options::{RdmaOptions, StartError};
pub use peer::{RETRY_MAX, RETRY_MIN};
#[cfg(feature = "shm")]
pub use quorate_ffi::shm;
pub use quorate_ffi::verbs;
pub use send_queue::{SEND_QUEUE_BYTES_MAX, SEND_QUEUE_PIECES_MAX};
pub use setup::adapter::{Adapter, AdapterOptions, STALL_TIMEOUT};
pub use setup::selection::{LocalAddress, local_addresses};
pub use staging::STAGING_BYTES;
pub use statistics::Statistics;
pub use transport::RdmaTransport;
pub use wakeup::WAKEUPS_MAX;

#[cfg(test)]
mod tests;
