//! A byte stream over a reliable connection, compatible with Valkey's RESP over RDMA.
//!
//! An [`Endpoint`] opens and accepts streams. A [`Stream`] never blocks. [`protocol`] has the wire
//! format and the rules, without I/O.
//!
//! The peer is not trusted. Wrong lengths, keys or addresses end its stream and affect nothing
//! else, since each stream has its own protection domain. The stream does not encrypt or
//! authenticate, but TLS can run over it.

#[cfg(feature = "tokio")]
mod asynchronous;
mod buffers;
mod connection;
mod endpoint;
#[cfg(feature = "tokio")]
mod poller;
pub(crate) mod probe;
pub mod protocol;
mod send_ring;
mod supervisor;

#[cfg(feature = "tokio")]
pub use asynchronous::TokioStream;
pub use buffers::StreamOptions;
pub use endpoint::{Acceptor, Connecting, Endpoint, EndpointOptions, REGISTERED_BYTES_MAX};
#[cfg(feature = "tokio")]
pub use poller::Poller;

use buffers::Buffers;
use connection::Connection;
use parking_lot::Mutex;
use protocol::Violation;
use quorate_ffi::verbs::{self, CompletionChannel, QueuePair, Status};
use quorate_transport_tcp::{ByteStream, Readiness};
use std::io::{self, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use supervisor::Registration;

/// Interval between two checks that the peer's device still responds.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// Why a stream has ended. It is the inner error of the stream's [`io::Error`]s.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection was closed. A read reports this as the end of the stream.
    #[error("the RDMA connection is closed")]
    Closed,
    /// The peer has broken the protocol.
    #[error(transparent)]
    Violation(#[from] Violation),
    /// A request has failed with this status.
    #[error("the RDMA connection has failed: {0}")]
    Request(Status),
    /// The peer's device has acknowledged nothing during ten probes.
    #[error("the peer's RDMA device has stopped acknowledging requests")]
    Stalled,
    /// The local device has failed.
    #[error("the RDMA device has failed: {0}")]
    Device(String),
}

impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        let kind = match error {
            StreamError::Closed => io::ErrorKind::BrokenPipe,
            StreamError::Violation(_) => io::ErrorKind::InvalidData,
            StreamError::Stalled => io::ErrorKind::TimedOut,
            StreamError::Request(_) | StreamError::Device(_) => io::ErrorKind::ConnectionReset,
        };
        Self::new(kind, error)
    }
}

/// A reliable, ordered stream of bytes in both directions.
///
/// A call that cannot proceed fails with [`io::ErrorKind::WouldBlock`]. Repeat it when the
/// descriptor ([`AsFd`]) becomes readable, edge-triggered, or when the waker is woken. Each write
/// is posted at once, so that `flush` does nothing.
///
/// Dropping it does not block. The endpoint's thread waits up to a second for the written bytes to
/// reach the peer, and disconnects.
#[derive(Debug)]
pub struct Stream {
    connection: Arc<Mutex<Connection>>,
    channel: CompletionChannel,
    peer: Option<SocketAddr>,
    private_data: Vec<u8>,
    /// It is dropped last, so that the endpoint's thread holds the last handles.
    registration: Option<Registration>,
}

impl Stream {
    /// Starts a stream on a connected queue pair that was made for `buffers`, and has all of
    /// [`Buffers::receives`] posted. The peer's queue pair must be ready to receive.
    fn new(buffers: Buffers, pair: QueuePair) -> Self {
        let channel = buffers.channel.clone();
        let connection = Arc::new(Mutex::new(Connection::new(buffers, pair)));
        Self { connection, channel, peer: None, private_data: Vec::new(), registration: None }
    }

    fn managed(mut self, manager: &verbs::Connection, registration: Registration) -> Self {
        self.peer = Some(manager.peer_addr());
        self.private_data = manager.private_data().to_vec();
        self.registration = Some(registration);
        self
    }

    /// The address that the peer claims to have.
    #[must_use]
    pub const fn peer_addr(&self) -> Option<SocketAddr> {
        self.peer
    }

    /// The private data of the dialer, at the end that has accepted. Zeros may follow it.
    #[must_use]
    pub fn private_data(&self) -> &[u8] {
        &self.private_data
    }

    /// Sets the waker for progress that the descriptor does not signal.
    pub fn set_waker(&mut self, waker: Waker) {
        self.connection.lock().set_waker(waker);
    }

    /// Whether a read would not block. It makes no system call, unless another call waits.
    pub fn has_input(&mut self) -> bool {
        self.connection.lock().has_input()
    }

    /// Wakes the calls that can proceed now. While the caller promises that it `will_repeat` this,
    /// the descriptor signals nothing.
    pub(crate) fn poll(&self, will_repeat: bool) {
        self.connection.lock().poll(will_repeat);
    }

    /// Succeeds when the peer's device has acknowledged all written bytes.
    ///
    /// # Errors
    /// `WouldBlock` until then, or why the stream has ended.
    pub fn deliver(&mut self) -> io::Result<()> {
        self.connection.lock().deliver()
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.connection.lock().read(into)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.connection.lock().write(pieces)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.fd()
    }
}

impl ByteStream for Stream {
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()> {
        self.set_waker(readiness.waker());
        readiness.watch(self)
    }

    fn remote_address(&self) -> Option<String> {
        self.peer.map(|peer| peer.to_string())
    }
}

#[cfg(test)]
mod tests;
