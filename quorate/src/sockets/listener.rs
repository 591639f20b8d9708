//! The shared listener, for ports that run on tokio.

use super::buffers::POOL;
use super::connection::CLOSED;
use super::{Arrival, Connection, PendingLogins, Port, listen_addresses};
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
/// How many connections we evict for one newcomer. Another port may take the freed descriptor.
const EVICTIONS_MAX: usize = 4;

/// A listening port whose connections stay within the process's limits.
#[derive(Debug)]
pub struct Listener {
    socket: AsyncFd<connections::Listener>,
    closing: PendingLogins,
}

impl Listener {
    /// Listens at `address`. This must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the address is in use or does not belong to this host.
    pub fn bind(address: SocketAddr, port: Port) -> io::Result<Self> {
        let listener = connections::Listener::bind(address, port)?;
        #[allow(deprecated, reason = "the replacement is unsafe, and `listener` owns its socket")]
        let socket = AsyncFd::with_interest(listener, Interest::READABLE)?;
        Ok(Self { socket, closing: PendingLogins::default() })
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
        match self.socket.async_io(Interest::READABLE, connections::Listener::accept).await? {
            Arrival::Admitted(socket, peer) => Ok(Arrival::Admitted(self.wrap(socket)?, peer)),
            Arrival::Refused(socket) => Ok(Arrival::Refused(socket)),
        }
    }

    pub(super) fn wrap(&self, socket: std::net::TcpStream) -> io::Result<Connection> {
        Ok(Connection::new(TcpStream::from_std(socket)?, &POOL, self.closing.clone()))
    }

    /// Admits a refused `socket` in the place of another connection. `evict` must start closing one
    /// and return whether it could. If it can't, we reset a [closing](Self::closing) connection.
    ///
    /// # Errors
    /// Returns the socket if there is no room for it, or `None` if its connection has failed.
    pub async fn make_room(
        &self,
        mut socket: std::net::TcpStream,
        mut evict: impl FnMut() -> bool,
    ) -> Result<(Connection, SocketAddr), Option<std::net::TcpStream>> {
        let peer = socket.peer_addr().map_err(|_| None)?;
        for _ in 0..EVICTIONS_MAX {
            let closed = CLOSED.notified();
            if !evict() && !self.closing.evict_oldest() {
                break;
            }
            let _ = tokio::time::timeout(RETRY_DELAY, closed).await;
            socket = match self.socket.get_ref().admit(socket, peer) {
                Arrival::Admitted(socket, _) => {
                    return Ok((self.wrap(socket).map_err(|_| None)?, peer));
                }
                Arrival::Refused(socket) => socket,
            };
        }
        Err(Some(socket))
    }

    /// Returns the closed connections that had logged in and are still delivering replies. You must
    /// count them toward your limit on connections, and evict the oldest if you need its place.
    #[must_use]
    pub fn closing(&self) -> &PendingLogins {
        &self.closing
    }

    /// Returns the listen address, including the port that was assigned.
    ///
    /// # Errors
    /// Returns the error from getsockname(2).
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }
}
