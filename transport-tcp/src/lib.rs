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
//! With a [`Secret`] or [`Tls`], peers authenticate each other and encrypt their connections. The
//! cluster ID only guards against misconfiguration.
//!
//! # Why TCP is just a connector
//!
//! Emulating one-sided writes, authenticating peers and following membership changes work the same
//! way on any kind of stream. We implement them once, and TCP uses the same public trait as
//! everyone else, at the cost of one virtual call per read and write. The trait is non-blocking
//! because blocking streams would need their own threads, which would add thread switches to every
//! message.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod channel;
mod connection;
pub mod connections;
mod connector;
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
mod recovery;
mod resolver;
mod secret;
mod stream;
mod tcp;
#[doc(hidden)]
pub mod throwaway;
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
pub use rustls;
pub use secret::{Secret, nonce};
pub use tcp::{Tcp, TcpTransport};
pub use tls::{Tls, TlsConfig, provider};
pub use transport::StreamTransport;

#[cfg(test)]
mod tests;
