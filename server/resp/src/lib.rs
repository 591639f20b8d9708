//! The Redis front end. It speaks RESP2 and RESP3 over any byte stream, and executes commands on
//! any [`Backend`].
//!
//! [`wire::parser`] splits the input into requests, and the table in [`commands`] identifies each
//! one. Most requests become an encoded [`Command`](quorate_store::Command) for the backend, and a
//! few are answered locally.
//!
//! All requests that have arrived on a connection form a batch, which takes one backend call and
//! one socket write. If a batch contains a write, its reads also go through the log, in order. A
//! mixed pipeline therefore needs only one round trip, and the client's commands take effect in the
//! order it sent them.
//!
//! Use [`serve`] to accept connections, or [`Connection`] to serve a single connection over any
//! stream.
#![forbid(unsafe_code)]

pub mod admin;
mod audit;
mod backend;
mod batch;
mod clients;
pub mod commands;
mod connection;
mod hard_limits;
mod memory;
mod next_action;
pub mod pubsub;
mod renderer;
pub mod scripts;
mod sentinel_port;
mod session;
mod settings;
mod slow_log;
mod statistics;
#[cfg(test)]
mod tests;
pub mod users;
pub mod wire;

pub use audit::AUDIT_TARGET;
pub use backend::{
    AdminError, Administration, Backend, Freshness, Introspection, Outages, SubmitError, Topology,
};
pub use commands::sentinel::announce_leader;
pub use connection::Connection;
pub use connection::handshake::TLS_REQUIRED;
pub use connection::listener::serve;
pub use hard_limits::HardLimitErrors;
pub use memory::BufferScale;
pub use quorate::front_end::Commands;
pub use quorate_machine::Memory;
pub use sentinel_port::SentinelPort;
pub use session::RedisSession;
pub use settings::{LogFilter, Settings, SizeLimits, Tls};
pub use statistics::Statistics;
pub use wire::errors::ErrorText;
