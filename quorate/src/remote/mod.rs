//! Access from other processes: [`Client`], and the replica's listener for it.
//!
//! A client has a session with a random ID and numbers its commands. It can send a command to any
//! replica and retry it at another one: the session table is replicated state, which applies each
//! command once and stores its first outcome. There are three outcomes: the reply, *rejected* (the
//! command was not and will not be executed) and *unknown*.
//!
//! Connections use the clients' secret and the TLS of the replica: see `handshake.rs`.
//!
//! The outcome is *unknown* only if an attempt may still take effect when the deadline passes. Each
//! copy of the command has that deadline, too, and the next group skips its number (rules S4 and
//! S15). It is *rejected* if every attempt was certainly refused. Replicated time closes an idle
//! session (rule S8), so the client continues in a new one if it has been idle for half of the
//! limit, unless its last command is unknown.
//!
//! # Why a client has its own session
//!
//! When the connection between a client and its replica breaks, the outcome of the last commands is
//! unknown. If they belonged to the session of that replica, no other replica could determine it.
//! With its own session, the client sends the same group to the next replica, whose session proxy
//! (`replica/src/node/requests/sessions/proxy.rs`) replies with the first outcome.
//!
//! Two alternatives were rejected. If only the leader replied, a client that cannot reach the
//! leader would get no service. One session per command would give no order between commands, and
//! no bound on the session table.

mod call;
mod client;
mod driver;
#[cfg(feature = "rdma")]
mod guests;
mod handshake;
mod listener;
mod port;
mod request;
mod session;
mod state;
#[cfg(feature = "rdma")]
mod upgrade;
mod wire;

/// Both ends of the protocol without their sockets, for the simulator.
pub mod protocol {
    pub use super::call::Call;
    pub use super::request::Request;
    pub use super::state::{ClientState, Disconnect};
    pub use super::wire::{ClientMessage, ReplicaMessage, take_client_message};
}

pub use client::{Client, ConnectError};
pub(crate) use handshake::Guard;
pub use listener::{CLIENTS_MAX, IN_FLIGHT_MAX};
pub use listener::{Listener, RouteError, Router};
pub use request::{ClientNetwork, ClientOptions};
#[cfg(feature = "rdma")]
pub(crate) use upgrade::StreamPort;
