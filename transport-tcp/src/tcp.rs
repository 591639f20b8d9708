//! The [`Tcp`] connector, and the [`TcpTransport`] that uses it.

use crate::channel::PEER_TIMEOUT;
use crate::connections::{Arrival, Listener, Port};
use crate::connector::send_without_signal;
use crate::resolver::Resolver;
use crate::{
    BindError, ByteStream, Connector, Readiness, StreamOptions, StreamTransport, Target, TcpOptions,
};
use mio::net::TcpStream;
use quorate_consensus::NodeId;
use quorate_transport::{Channel, HostPort};
use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// Idle time before the kernel's first keepalive probe, and the interval between probes. At least
/// two probes must fit into [`PEER_TIMEOUT`], so that a single lost segment doesn't close the
/// connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The longest timeout that Linux accepts for `TCP_USER_TIMEOUT`: 24 days.
const USER_TIMEOUT_MAX: Duration = Duration::from_millis(i32::MAX as u64);

/// The transport over TCP.
pub type TcpTransport = StreamTransport<Tcp>;

impl StreamTransport<Tcp> {
    /// Binds the listen address and starts dialing the peers with lower IDs.
    ///
    /// # Errors
    /// Returns a [`BindError`] if the options are invalid or the address cannot be bound.
    pub fn bind(options: TcpOptions) -> Result<Self, BindError> {
        let TcpOptions { local, listen, peers, cluster, secret, tls } = options;
        let listen = Box::new(Tcp::bind(listen)?);
        Self::new(StreamOptions { local, listen, peers, cluster, secret, tls })
    }

    /// Returns the listen address. If you asked for port 0, this has the port that was assigned.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.connector.local_addr()
    }
}

impl<C: Connector + ?Sized> StreamTransport<C> {
    /// Sets whether a channel's current TCP connection stays open while the peer is silent. If you
    /// enable this, you must detect unreachable peers yourself. It has no effect if the channel has
    /// no TCP connection.
    ///
    /// Keepalive probes are still sent, so a peer that has dropped the connection resets it once
    /// the partition heals. Unanswered probes don't close it, because only `TCP_USER_TIMEOUT`
    /// decides that (see tcp(7)).
    pub fn outlast_partitions(&self, peer: NodeId, channel: Channel, outlasts: bool) {
        let stream = self.stream(peer, channel).map(|stream| stream as &dyn Any);
        let Some(socket) = stream.and_then(<dyn Any>::downcast_ref::<TcpStream>) else { return };
        let timeout = if outlasts { USER_TIMEOUT_MAX } else { PEER_TIMEOUT };
        if let Err(error) = socket2::SockRef::from(socket).set_tcp_user_timeout(Some(timeout)) {
            tracing::debug!(%error, "cannot set a socket option");
        }
    }
}

/// The connector for TCP. Addresses are `host:port`; a host name is resolved for each attempt.
#[derive(Debug)]
pub struct Tcp {
    pub(crate) listener: Listener,
    address: SocketAddr,
    resolver: Resolver,
}

impl Tcp {
    /// Returns the listen address, including the port that was assigned.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Listens at `address`. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns [`BindError::InUse`] if the address is taken, and [`BindError::Listen`] for any
    /// other failure.
    pub fn bind(address: SocketAddr) -> Result<Self, BindError> {
        let listener =
            Listener::bind(address, Port::Peers).map_err(|source| match source.kind() {
                io::ErrorKind::AddrInUse => BindError::InUse { address },
                _ => BindError::Listen { address, source },
            })?;
        Ok(Self { address: listener.local_addr()?, listener, resolver: Resolver::default() })
    }
}

impl Connector for Tcp {
    fn connect(
        &mut self,
        target: Target<'_>,
        readiness: Readiness<'_>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let address = match target.address.parse() {
            Ok(literal) => literal,
            Err(_) => {
                let channel = (target.peer, target.channel);
                let addresses =
                    self.resolver.resolve(channel, target.address, readiness.waker())?;
                addresses[target.failures % addresses.len()]
            }
        };
        Ok(Box::new(TcpStream::connect(address)?))
    }

    fn accept(&mut self, readiness: Readiness<'_>) -> io::Result<Box<dyn ByteStream>> {
        readiness.watch(&self.listener)?;
        match self.listener.accept()? {
            Arrival::Admitted(socket, _) => Ok(Box::new(TcpStream::from_std(socket))),
            Arrival::Refused(_) => {
                Err(io::Error::other("the remaining file descriptors are reserved for the log"))
            }
        }
    }

    fn check_address(&self, address: &str) -> io::Result<()> {
        address.parse::<HostPort>()?;
        Ok(())
    }

    fn transport(&self) -> &'static str {
        "tcp"
    }
}

impl ByteStream for TcpStream {
    fn send_vectored(&mut self, buffers: &[io::IoSlice<'_>]) -> io::Result<usize> {
        send_without_signal(self, buffers)
    }

    /// Also tunes the socket for low latency, and makes it fail within 2.5 s if the peer becomes
    /// unreachable. If an option cannot be set, we log that and continue without it.
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()> {
        let socket = socket2::SockRef::from(&*self);
        let keepalive = socket2::TcpKeepalive::new()
            .with_time(KEEPALIVE_INTERVAL)
            .with_interval(KEEPALIVE_INTERVAL);

        let results = [
            self.set_nodelay(true),
            socket.set_tcp_keepalive(&keepalive),
            socket.set_tcp_user_timeout(Some(PEER_TIMEOUT)),
        ];
        for error in results.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot set a socket option");
        }
        readiness.watch(self)
    }

    fn short_read_drains(&self) -> bool {
        true
    }

    fn remote_address(&self) -> Option<String> {
        self.peer_addr().ok().map(|address| address.to_string())
    }
}
