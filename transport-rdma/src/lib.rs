//! Transport over RDMA: implements the contract of `quorate_transport` with verbs.
//!
//! Log records and rows are one-sided writes over a reliable connection, directly into memory that
//! the peer has granted; the peer's processor is not involved. [`RdmaTransport`] contains a
//! [`quorate_transport_tcp::StreamTransport`] for everything else:
//!
//! * Its control channel carries messages: over a [`stream`] while the writes use RDMA, otherwise
//!   over TCP.
//! * Its data channel accompanies the RDMA connection. Both ends exchange queue pairs and keys over
//!   it, and it reports at once that the peer has stopped.
//! * Where RDMA is unavailable, its data channel carries the writes.
//!
//! An epoch of the data channel is an epoch of that TCP connection, no matter whether its writes go
//! over RDMA or TCP.
//!
//! Memory that a peer can write is copied, never referenced. A peer is fenced by `ibv_dereg_mr` of
//! the memory region that was registered for it alone
//! (`docs/decisions/0018-fence-by-deregistration.md`).
//!
//! One-sided writes are neither encrypted nor authenticated, and their keys are not secret. Use
//! them only between machines that trust each other. Secret and TLS apply to messages on both
//! carriers.
#![forbid(unsafe_code)]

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
pub use staging::STAGING_BYTES;
pub use statistics::Statistics;
pub use transport::RdmaTransport;
pub use wakeup::WAKEUPS_MAX;

#[cfg(test)]
mod tests;
