//! Remote access to a cluster: [`Client`], and the listener that serves it on each replica.
//!
//! Each client opens a session with a random ID and numbers its commands. The session table is part
//! of the replicated state, and it applies each command once and remembers the reply. A client can
//! therefore send a command to any replica and safely retry it on another. Connections are secured
//! with the client secret and the replica's TLS settings (see `handshake.rs`).
//!
//! ```text
//! Client, Session, Feed --> queue --> ClientState <--> link <=== pipe ===> connection <--> Calls
//!                                      | route                                             |
//!                                      | unnamed, named: a pipeline each            PortClient
//!                                      | queries, feeds
//!                                      | renewals, sides
//! ```
//! [`state::ClientState`] and [`calls::Calls`] do no I/O, so the simulator runs both ends.
//!
//! # Outcomes
//!
//! A command ends in one of three ways:
//!
//! * It is applied, and the caller gets the reply.
//! * It is *rejected*, which means that it was not executed and never will be. We report this only
//!   if every attempt was definitely refused.
//! * Its outcome is *unknown*, because an attempt could still take effect when the deadline passed.
//!   Every copy of the command carries that deadline, and the client's next group (a batch of its
//!   commands) skips the command's number (rules S4 and S15). A named session ends instead (S20).
//!
//! The cluster closes idle sessions based on replicated time (rule S8). To stay clear of that, a
//! client that has been idle for half the idle timeout switches to a new session, unless the
//! outcome of its last command is unknown.
//!
//! # Why each client has its own session
//!
//! When a connection breaks, the client doesn't know what happened to its last commands. If they
//! had been sent in that replica's session, the client couldn't ask another replica for their
//! outcome. With its own session, the client simply resends the same group to the next replica,
//! whose session proxy (`replica/src/node/requests/sessions/proxy.rs`) returns the original
//! outcome.
//!
//! We rejected two alternatives. If only the leader answered clients, a client that cannot reach
//! the leader would get no service. With one session per command, commands would be unordered and
//! the session table would grow without bound.

mod alarm;
mod application;
mod batch;
mod calls;
mod client;
mod connection;
mod connector;
mod driver;
mod family;
mod feeds;
mod handshake;
mod input;
mod lending;
#[cfg(test)]
mod lending_tests;
mod link;
mod listener;
mod named;
mod named_session;
mod options;
mod output;
mod pipe;
mod pipeline;
mod port;
mod queries;
mod queue;
mod renewals;
mod route;
mod router;
mod session;
mod shared_link;
mod side_pipes;
mod sides;
mod state;
mod subscribers;
mod target;
mod threads;
mod traffic;
mod trunk;
mod unnamed;
#[cfg(feature = "rdma")]
mod upgrade;
mod welcome;
mod wire;

/// Both ends of the protocol without any sockets, for use in the simulator.
pub mod protocol {
    pub use super::calls::{Calls, TICK};
    pub use super::state::{ClientState, Disconnect};
    pub use super::wire::{ClientMessage, Malformed, ReplicaMessage, take_client_message};
}

pub use calls::{FEEDS_MAX, IN_FLIGHT_MAX, TOPIC_BYTES_MAX};
pub use client::{Client, ConnectError};
pub(crate) use handshake::{Greeting, Guard};
pub use listener::{CLIENTS_MAX, Listener};
pub use options::{ClientNetwork, ClientOptions, Prefer};
pub use router::{RouteError, Router};
pub use session::{Opening, Session};
pub(crate) use threads::{IdleRuntime, PortThread};
#[cfg(feature = "rdma")]
pub(crate) use upgrade::StreamPort;

/// `lending_tests.rs` replaces these with loom's.
use std::sync::atomic;
