//! The [`Listener`] through which every port accepts its connections.
//!
//! It sets the socket options and enforces the budget of file descriptors, so that a new port
//! cannot forget either. `cargo xtask tidy` checks that nothing else listens.
//!
//! # File descriptors
//!
//! The kernel always assigns the lowest free number, so we can divide the process's descriptors
//! without counting open files. Each kind of [`Port`] may use the numbers below its own ceiling:
//!
//! ```text
//! 0                                                                      limit on open files
//! | clients and leader discovery | monitoring: 64 | peers: 96 | log and checkpoints: 128 |
//! ```
//!
//! Once its own share is full, a port can use those to its left, but never those to its right. If
//! the limit is less than twice the sum of the reserves, they all shrink in proportion.

use crate::PENDING_MAX;
use quorate_ffi::socket::{Autotuning, set_autotuning};
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::Duration;

/// The most connections that a monitoring port needs at a time.
pub const MONITORING_CONNECTIONS_MAX: usize = 64;
/// Descriptors for peers that are in their handshake, and for the two links to each of 16 peers.
const PEER_DESCRIPTORS: u64 = PENDING_MAX as u64 + 2 * 16;
/// Descriptors that no accepted connection may use, so that the log and checkpoints can open files.
const LOG_DESCRIPTORS: u64 = 128;
const RESERVED_DESCRIPTORS: u64 =
    MONITORING_CONNECTIONS_MAX as u64 + PEER_DESCRIPTORS + LOG_DESCRIPTORS;
/// We don't renumber a socket into a reserved range that starts above this number, because the
/// kernel's descriptor table would have to grow that far. If the limit on open files is that high,
/// low numbers rarely run out.
const FLOOR_MAX: u64 = 16 << 10;

/// Length of the accept queue. When it is full the kernel drops a client's first packet, and the
/// client retries after a second. The kernel's own limit (`somaxconn`) is 4096 by default.
const BACKLOG: i32 = 4096;
/// The segment size of a jumbo frame. Loopback would use 64 KiB, and a buffer that holds only one
/// segment stalls on every delayed acknowledgement.
const SEGMENT_BYTES_MAX: u32 = 8960;
/// Limits the unsent data on kernels where we cannot limit the buffers.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// Idle time before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 3;
/// A connection is also closed if sent data goes unacknowledged for this long.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Who connects to a port. This determines its descriptors and its socket buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Port {
    /// Clients of the library, or of a front end.
    Clients,
    /// Clients that only ask for the leader's address.
    Discovery,
    /// Metrics scrapers, health probes and browsers.
    Monitoring,
    /// Other replicas.
    Peers,
}

impl Port {
    /// Returns the lowest descriptor number that this port's connections may not use.
    #[must_use]
    pub fn descriptor_ceiling(self) -> u64 {
        self.ceiling_within(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    fn ceiling_within(self, limit: u64) -> u64 {
        let reserved = match self {
            Self::Clients | Self::Discovery => RESERVED_DESCRIPTORS,
            Self::Monitoring => PEER_DESCRIPTORS + LOG_DESCRIPTORS,
            Self::Peers => LOG_DESCRIPTORS,
        };
        limit - reserved * RESERVED_DESCRIPTORS.min(limit / 2) / RESERVED_DESCRIPTORS
    }

    /// Gives `socket` a descriptor that this port may use, preferably from its own share.
    ///
    /// # Errors
    /// Returns the socket if there is none.
    pub fn renumber(self, socket: TcpStream) -> Result<TcpStream, TcpStream> {
        let floor = match self {
            Self::Clients | Self::Discovery => 0,
            Self::Monitoring => Self::Clients.descriptor_ceiling(),
            Self::Peers => Self::Monitoring.descriptor_ceiling(),
        };
        let floor = if floor <= FLOOR_MAX { floor } else { 0 };
        let ceiling = self.descriptor_ceiling();
        let number = |socket: BorrowedFd<'_>| u64::from(socket.as_raw_fd().unsigned_abs());
        let current = number(socket.as_fd());
        if (floor..ceiling).contains(&current) {
            return Ok(socket);
        }
        match rustix::io::fcntl_dupfd_cloexec(&socket, floor as RawFd) {
            Ok(copy) if number(copy.as_fd()) < ceiling => Ok(copy.into()),
            _ if current < ceiling => Ok(socket),
            _ => Err(socket),
        }
    }

    /// Returns the buffers that a connection starts with. Peers keep the kernel's defaults, because
    /// there are few of them and a handshake is too short to make the buffers grow.
    const fn buffers(self) -> Option<BufferSizes> {
        match self {
            Self::Clients | Self::Monitoring => Some(BufferSizes::INITIAL),
            Self::Discovery => Some(BufferSizes { receive: 16 << 10, send: 16 << 10 }),
            Self::Peers => None,
        }
    }
}

/// The sizes of a socket's kernel buffers in bytes, including the overhead of each packet. The
/// kernel may exceed the send buffer by one packet of up to 64 KiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BufferSizes {
    /// The size of the receive buffer.
    pub receive: usize,
    /// The size of the send buffer.
    pub send: usize,
}

impl BufferSizes {
    /// The buffers of a new client connection.
    pub const INITIAL: Self = Self { receive: 64 << 10, send: 32 << 10 };

    /// Gives `socket` these sizes and turns its autotuning off.
    ///
    /// # Errors
    /// Fails and changes nothing before Linux 5.14, where autotuning could not be turned on again.
    pub fn apply(self, socket: impl AsFd) -> io::Result<()> {
        set_autotuning(&socket, Autotuning::Off)?;
        set_receive_buffer(&socket, self.receive)?;
        set_send_buffer(&socket, self.send)
    }
}

/// Fixes the size of the receive buffer at `bytes`, or at twice `rmem_max` if that is less.
///
/// # Errors
/// Returns the error from setsockopt(2).
pub fn set_receive_buffer(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    // The kernel doubles the value (see socket(7)).
    SockRef::from(&socket).set_recv_buffer_size(bytes / 2)
}

/// Fixes the size of the send buffer at `bytes`, or at twice `wmem_max` if that is less.
///
/// # Errors
/// Returns the error from setsockopt(2).
pub fn set_send_buffer(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    SockRef::from(&socket).set_send_buffer_size(bytes / 2)
}

/// The result of [`Listener::accept`].
#[derive(Debug)]
pub enum Arrival<S = TcpStream> {
    /// A non-blocking connection, and the address that it came from.
    Admitted(S, SocketAddr),
    /// A non-blocking connection that took a reserved descriptor. Drop it, or close another
    /// connection and pass this one to [`Listener::admit`].
    Refused(TcpStream),
}

/// A non-blocking listening socket. Dropping it releases the port, even if the process has forked.
#[derive(Debug)]
pub struct Listener {
    socket: std::net::TcpListener,
    port: Port,
}

impl Listener {
    /// Listens at `address`.
    ///
    /// # Errors
    /// Returns the error from socket(2), bind(2) or listen(2).
    pub fn bind(address: SocketAddr, port: Port) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        // A restarted replica reuses the port at once.
        socket.set_reuse_address(true)?;

        // Connections inherit these options, so they also hold in the accept queue. An emulated
        // kernel may lack some of them, and the port then works without.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_PROBES);
        let _ = socket.set_tcp_nodelay(true);
        let _ = socket.set_tcp_keepalive(&keepalive);
        if let Some(buffers) = port.buffers() {
            let _ = socket.set_tcp_mss(SEGMENT_BYTES_MAX);
            let _ = match buffers.apply(&socket) {
                // The handshake fixes the window scale, and would choose one that is too small for
                // a larger buffer if autotuning were off. `accept` turns it off afterwards.
                Ok(()) => set_autotuning(&socket, Autotuning::On),
                Err(_) => socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX),
            };
        }

        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(Self { socket: socket.into(), port })
    }

    /// Accepts the next connection. Its socket has `TCP_NODELAY` set, and times out after two
    /// minutes if the other host becomes unreachable.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no connection is waiting. Other errors usually mean that the process
    /// is out of descriptors or memory.
    pub fn accept(&self) -> io::Result<Arrival> {
        let (socket, peer) = self.socket.accept()?;
        socket.set_nonblocking(true)?;
        Ok(self.admit(socket, peer))
    }

    /// Admits an accepted connection, if its port has a descriptor for it.
    #[must_use]
    pub fn admit(&self, socket: TcpStream, peer: SocketAddr) -> Arrival {
        let socket = match self.port.renumber(socket) {
            Ok(socket) => socket,
            Err(socket) => return Arrival::Refused(socket),
        };
        let _ = SockRef::from(&socket).set_tcp_user_timeout(Some(ACKNOWLEDGEMENT_TIMEOUT));
        if let Some(buffers) = self.port.buffers() {
            let _ = buffers.apply(&socket);
        }
        Arrival::Admitted(socket, peer)
    }

    /// Returns the listen address, including the port that was assigned.
    ///
    /// # Errors
    /// Returns the error from getsockname(2).
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for Listener {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        shut_down(&self.socket);
    }
}

/// Ends a connection, or makes a listener release its port. Call this before you close a socket.
/// Closing alone has no effect while a forked child has a copy of the descriptor (see close(2)).
pub fn shut_down(socket: &impl AsFd) {
    // This only fails if the connection has already ended.
    let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
}

/// Closes a connection with a reset, which frees its undelivered data at once.
pub fn reset(socket: TcpStream) {
    // This only fails if the connection has already ended.
    let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, poll};

    const PORTS: [Port; 4] = [Port::Clients, Port::Discovery, Port::Monitoring, Port::Peers];

    #[test]
    fn every_port_probes_vanished_clients() {
        for port in PORTS {
            let listener = Listener::bind(([127, 0, 0, 1], 0).into(), port).unwrap();
            let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            poll(&mut [PollFd::new(&listener, PollFlags::IN)], None).unwrap();
            let Arrival::Admitted(accepted, _) = listener.accept().unwrap() else { panic!() };

            let socket = SockRef::from(&accepted);
            assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(ACKNOWLEDGEMENT_TIMEOUT));
        }
    }

    #[test]
    fn ceilings_leave_each_reserve() {
        assert_eq!(PORTS.map(|port| port.ceiling_within(1024)), [736, 736, 800, 896]);
        assert_eq!(PORTS.map(|port| port.ceiling_within(100)), [50, 50, 62, 78]);
    }
}
