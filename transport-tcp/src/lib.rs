//! Quorate's transport for TCP and other byte streams.
//!
//! This crate implements the `quorate_transport` contract on networks without RDMA. A
//! [`StreamTransport`] gets its connections from a [`Connector`], and [`TcpTransport`] is simply a
//! `StreamTransport` with the [`Tcp`] connector.
//!
//! Each pair of replicas has one connection per channel. One-sided writes are emulated by sending
//! frames. The receiver reads payloads of 4 KiB or more from the socket directly into the target
//! region. Shorter ones share a read, and are copied there. Every write goes through the same
//! access check that an RDMA device would perform. Apart from DNS lookups, all work happens on the
//! caller's thread, inside `poll`, `flush` and `park`.
//!
//! # Security
//!
//! If you configure a [`Secret`], peers authenticate each other. The cluster ID only guards against
//! misconfiguration. Use the `tls` feature to encrypt connections. Without it, an attacker on the
//! network can read and modify commands.
//!
//! # Why TCP is just a connector
//!
//! Emulating one-sided writes, authenticating peers and following membership changes work the same
//! way on any kind of stream. We implement them once, and TCP uses the same public trait as
//! everyone else, at the cost of one virtual call per read and write. The trait is non-blocking
//! because blocking streams would need their own threads, which would add thread switches to every
//! message.
//!
//! # Features
//!
//! - `tls` encrypts connections with rustls.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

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
#[cfg(feature = "tls")]
pub mod pem;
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

/// A placeholder for the TLS settings, which require the `tls` feature.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Copy, Debug)]
pub enum Tls {}
pub use transport::StreamTransport;

#[cfg(test)]
mod tests;
