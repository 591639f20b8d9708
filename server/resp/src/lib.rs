//! The Redis front end: RESP2 and RESP3 over any byte stream, in front of any [`Backend`].
//!
//! The [`wire::parser`] splits the input into requests. The table in [`commands`] identifies each
//! one. Most become an encoded [`Command`](quorate_store::Command); some are answered locally.
//!
//! The requests that have arrived form a batch: one backend call and one socket write. If a batch
//! contains a write, its reads pass through the log as well, in order. A mixed pipeline therefore
//! takes one round trip, and a client observes its own order.
//!
//! [`serve`] accepts connections; [`Connection`] serves one over any stream.
#![forbid(unsafe_code)]

mod audit;
mod backend;
mod batch;
mod ceilings;
mod clients;
pub mod commands;
mod connection;
pub mod files;
mod memory;
pub mod process_usage;
pub mod pubsub;
mod renderer;
pub mod scripts;
mod sentinel_port;
mod sequel;
mod session;
mod settings;
mod slow_log;
mod statistics;
#[cfg(test)]
mod tests;
pub mod tls;
pub mod users;
pub mod wire;

pub use backend::{AdminError, Backend, Freshness, Grace, SubmitError, Topology};
pub use ceilings::Ceilings;
pub use commands::cluster_protocol::ClusterProtocol;
pub use commands::sentinel::announce_leader;
pub use connection::Connection;
pub use connection::event_loop::EventLoop;
pub use connection::handshake::TLS_REQUIRED;
pub use connection::listener::{Duplex, StreamListener, serve};
pub use memory::BufferScale;
pub use quorate::front_end::Commands;
pub use quorate_machine::Memory;
pub use sentinel_port::{SentinelPort, sentinel_address};
pub use session::Session;
pub use settings::{Settings, SizeLimits, Tls};
pub use statistics::Statistics;
pub use wire::errors::ErrorText;
