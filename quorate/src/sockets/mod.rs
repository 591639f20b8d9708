//! Opens a port in a replica's process, with the limits that keep its connections from using up the
//! replica's file descriptors and memory.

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
pub(crate) mod nonblocking;
#[cfg(feature = "tokio")]
mod pending_logins;
#[cfg(all(test, feature = "tokio"))]
mod tests;
mod threads;

pub use lockout::{Culprit, LockoutDetector};
pub use quorate_transport_tcp::connections::{Arrival, MONITORING_CONNECTIONS_MAX, Port};
pub use quorate_transport_tcp::listen_addresses;
pub use threads::ClientThreads;
#[cfg(feature = "tokio")]
pub use {
    buffers::{LoginFlag, set_buffer_pool_bytes},
    connection::Connection,
    event_loop::{EventLoop, LoopSocket},
    listener::Listener,
    pending_logins::{PendingLogin, PendingLogins},
};
