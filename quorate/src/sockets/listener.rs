//! The shared listener, for ports that run on tokio.

use super::buffers::POOL;
use super::{Arrival, Connection, Port, listen_addresses};
use quorate_transport_tcp::connections;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;

/// How long to wait after a failed accept. The process is probably out of memory or file
/// descriptors, which is usually temporary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A listening port whose connections stay within the process's limits.
#[derive(Debug)]
pub struct Listener(AsyncFd<connections::Listener>);

impl Listener {
    /// Listens at `address`. This must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the address is in use or does not belong to this host.
    pub fn bind(address: SocketAddr, port: Port) -> io::Result<Self> {
        let listener = connections::Listener::bind(address, port)?;
        #[allow(deprecated, reason = "the replacement is unsafe, and `listener` owns its socket")]
        AsyncFd::with_interest(listener, Interest::READABLE).map(Self)
    }

    /// Listens at the first usable IP address of `HOST:PORT` (see [`listen_addresses`]).
    ///
    /// # Errors
    /// Fails if the name cannot be resolved, or if [`Listener::bind`] fails for all its addresses.
    pub fn open(address: &str, port: Port) -> io::Result<Self> {
        let mut listener = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in listen_addresses(address)? {
            listener = listener.or_else(|_| Self::bind(address, port));
        }
        listener
    }

    /// Waits for the next connection. Cancel safe.
    pub async fn accept(&self) -> Arrival<Connection> {
        loop {
            match self.try_accept().await {
                Ok(arrival) => return arrival,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn try_accept(&self) -> io::Result<Arrival<Connection>> {
        Ok(match self.0.async_io(Interest::READABLE, connections::Listener::accept).await? {
            Arrival::Admitted(socket, peer) => {
                Arrival::Admitted(Connection::new(TcpStream::from_std(socket)?, &POOL), peer)
            }
            Arrival::Refused(socket) => Arrival::Refused(socket),
        })
    }

    /// Returns the listen address, including the port that was assigned.
    ///
    /// # Errors
    /// Returns the error from getsockname(2).
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.get_ref().local_addr()
    }
}
