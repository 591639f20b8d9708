//! Opens a port in a replica's process, with the limits that keep its connections from using up the
//! replica's file descriptors and memory.

#[cfg(feature = "tokio")]
mod buffers;
#[cfg(feature = "tokio")]
mod connection;
#[cfg(feature = "tokio")]
mod listener;
mod lockout;
#[cfg(feature = "tokio")]
mod pending_logins;
#[cfg(all(test, feature = "tokio"))]
mod tests;

pub use lockout::{Culprit, LockoutDetector};
pub use quorate_transport_tcp::connections::{Arrival, MONITORING_CONNECTIONS_MAX, Port};
pub use quorate_transport_tcp::listen_addresses;
#[cfg(feature = "tokio")]
pub use {
    buffers::{LoginFlag, set_buffer_pool_bytes},
    connection::Connection,
    listener::Listener,
    pending_logins::{PendingLogin, PendingLogins},
};
