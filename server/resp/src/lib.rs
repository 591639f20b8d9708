//! The Redis front end: RESP2 and RESP3 over any byte stream, in front of any [`Backend`].
//!
//! The [`parser`] splits the input into requests. The table in [`commands`] identifies each one,
//! and `arguments` turns it into an encoded [`Command`](quorate_store::Command); some commands are
//! answered locally.
//!
//! The requests of one socket read form a batch: one backend call and one socket write. If a batch
//! contains a write, its reads pass through the log as well, in order. A mixed pipeline therefore
//! takes one round trip, and a client observes its own order.
//!
//! [`serve`] accepts connections; [`Connection`] serves one over any stream.
#![forbid(unsafe_code)]

mod arguments;
mod backend;
mod batch;
mod cluster_protocol;
pub mod commands;
mod connection;
mod errors;
mod event_loop;
pub mod files;
mod handshake;
pub mod hex;
mod info;
mod keyword;
mod listener;
mod local;
mod owned_args;
pub mod parser;
pub mod process_usage;
pub mod pubsub;
mod quorate_command;
mod renderer;
mod reply_memory;
pub mod scripts;
mod session;
mod settings;
mod statistics;
mod subscriptions;
#[cfg(test)]
mod tests;
pub mod tls;
mod transaction;
pub mod users;
pub mod writer;

pub use backend::{Backend, Freshness, Memory, SubmitError};
pub use cluster_protocol::ClusterProtocol;
pub use connection::Connection;
pub use errors::ErrorText;
pub use event_loop::EventLoop;
pub use handshake::{TLS_REQUIRED, Tls};
pub use listener::serve;
pub use quorate::Commands;
pub use session::Session;
pub use settings::Settings;
pub use statistics::Statistics;
