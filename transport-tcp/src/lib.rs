//! Transport over byte streams: implements the contract of `quorate_transport` on any network.
//!
//! A [`StreamTransport`] takes its connections from a [`Connector`]. [`TcpTransport`] is the one
//! whose connector is [`Tcp`].
//!
//! Each pair of replicas has one connection per channel. One-sided writes are frames. The receiver
//! copies their payload into the region when it reads the socket; large payloads are read directly
//! into the region. Every write passes the same access check that an RDMA device would make. All
//! work is done on the caller's thread, in `poll`, `flush` and `park`, except the resolution of
//! host names.
//!
//! Peers authenticate each other if there is a [`Secret`]. The cluster ID protects only from
//! misconfiguration. The feature `tls` encrypts connections; without it, an attacker on the network
//! can read and change commands.
#![forbid(unsafe_code)]

mod channel;
mod connection;
pub mod connections;
mod connector;
#[cfg(feature = "tls")]
mod encrypted;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod greeting;
mod links;
mod listen;
mod options;
mod queue;
mod readiness;
mod receiver;
mod resolver;
mod secret;
mod stream;
mod tcp;
#[cfg(feature = "tls")]
mod tls;
mod tokens;
mod transport;
mod wire;

pub use channel::{BACK_OFF_MAX, BACK_OFF_MIN, CONNECT_TIMEOUT, GREETING_TIMEOUT, PEER_TIMEOUT};
pub use connector::{ByteStream, Connector, Target};
pub use links::PENDING_MAX;
pub use listen::listen_addresses;
pub use mio::net;
pub use options::{BindError, Statistics, StreamOptions, TcpOptions};
pub use queue::{SEND_QUEUE_BYTES_MAX, SEND_QUEUE_PIECES_MAX};
pub use readiness::Readiness;
#[cfg(feature = "tls")]
pub use rustls;
pub use secret::{Secret, nonce};
pub use tcp::{Tcp, TcpTransport};
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsConfig};

/// TLS, which needs the feature `tls`.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Copy, Debug)]
pub enum Tls {}
pub use transport::StreamTransport;

#[cfg(test)]
mod tests;
