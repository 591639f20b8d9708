//! Opens a port in a replica's process, with the limits that keep its connections from using up the
//! replica's file descriptors and memory.

#[cfg(feature = "tokio")]
mod admission;
#[cfg(feature = "tokio")]
mod buffers;
#[cfg(feature = "tokio")]
mod connection;
#[cfg(feature = "tokio")]
mod event_loop;
#[cfg(feature = "tokio")]
mod listener;
mod lockout;
#[cfg(feature = "tokio")]
mod loop_socket;
#[cfg(feature = "tokio")]
mod pending_logins;
#[cfg(feature = "tokio")]
mod scheduler;
#[cfg(all(test, feature = "tokio"))]
mod tests;
mod threads;
#[cfg(feature = "tokio")]
mod visitor;

pub use lockout::{Culprit, LockoutDetector};
pub use quorate_transport_tcp::connections::{Arrival, MONITORING_CONNECTIONS_MAX, Port};
pub use quorate_transport_tcp::listen_addresses;
pub use threads::ClientThreads;
#[cfg(feature = "tokio")]
pub use {
    admission::{Entrance, Limits, Refusal},
    buffers::{LoginFlag, set_buffer_pool_bytes},
    connection::Connection,
    event_loop::EventLoops,
    listener::Listener,
    pending_logins::{PendingLogin, PendingLogins},
    visitor::{Duplex, Place, Visitor},
};
