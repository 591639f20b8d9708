//! A byte stream over an RDMA reliable connection, compatible with Valkey's RESP over RDMA.
//!
//! Use an [`Endpoint`] to open and accept streams. A [`Stream`] never blocks. The wire format and
//! protocol logic, without any I/O, are in [`protocol`].
//!
//! The peer is not trusted. Each stream has its own protection domain, so a bad length, key or
//! address only closes that peer's stream and affects nothing else. The stream provides no
//! encryption or authentication, but you can run TLS over it.

#[cfg(feature = "tokio")]
mod asynchronous;
mod buffers;
mod connection;
mod endpoint;
pub(crate) mod probe;
pub mod protocol;
mod send_ring;
mod supervisor;

#[cfg(feature = "tokio")]
pub use asynchronous::TokioStream;
pub use buffers::StreamOptions;
pub use endpoint::{Acceptor, Connecting, Endpoint, EndpointOptions, REGISTERED_BYTES_MAX};

use buffers::Buffers;
use bytes::BufMut;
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

/// Why a stream closed. This is the inner error of the [`io::Error`]s that a stream returns.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection was closed. A read reports this as EOF.
    #[error("the RDMA connection is closed, usually because the peer stopped or disconnected")]
    Closed,
    /// The peer violated the protocol.
    #[error(transparent)]
    Violation(#[from] Violation),
    /// A request has failed with this status.
    #[error("the RDMA connection failed: {0}")]
    Request(Status),
    /// The peer's device acknowledged nothing for ten probes in a row.
    #[error(
        "the peer's RDMA device stopped acknowledging requests. Check that the peer's host and \
         the network are up"
    )]
    Stalled,
    /// A call to the local device or kernel has failed.
    #[error("the RDMA connection failed on this host: {0}")]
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

/// A reliable, ordered, bidirectional byte stream.
///
/// A call that cannot proceed fails with [`io::ErrorKind::WouldBlock`]. Retry it when the file
/// descriptor ([`AsFd`]) becomes readable (edge-triggered) or when the waker is woken. Each write
/// is posted immediately, so `flush` does nothing.
///
/// Dropping a stream does not block. The endpoint's thread waits up to a second for the written
/// bytes to reach the peer, and then disconnects.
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
    /// Starts a stream on a connected queue pair. The queue pair must have been created for
    /// `buffers` and have all of [`Buffers::receives`] posted, and the peer's queue pair must be
    /// ready to receive.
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

    /// On the accepting end, returns the private data that the dialer sent. It may be padded with
    /// zeros.
    #[must_use]
    pub fn private_data(&self) -> &[u8] {
        &self.private_data
    }

    /// Sets the waker that reports any progress which the file descriptor does not signal.
    pub fn set_waker(&self, waker: Waker) {
        self.connection.lock().set_waker(waker);
    }

    /// Whether a read would return without blocking. This makes no system call unless another call
    /// is waiting.
    #[must_use]
    pub fn has_input(&self) -> bool {
        self.connection.lock().has_input()
    }

    /// Like [`Stream::has_input`], but if there is none, the descriptor or the waker will signal
    /// it.
    #[must_use]
    pub fn expect_input(&self) -> bool {
        self.connection.lock().expect_input()
    }

    /// Like a read, but appends to the next chunk of `into`, without zeroing that first.
    ///
    /// # Errors
    /// Those of a read.
    pub fn append_to(&self, into: &mut impl BufMut) -> io::Result<usize> {
        self.connection.lock().read(into.chunk_mut().len(), |memory, range| {
            memory.append_out(range.start, range.len(), into);
        })
    }

    /// Like a vectored write, but for a shared stream.
    ///
    /// # Errors
    /// Those of a write.
    pub fn send(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.connection.lock().write(pieces)
    }

    /// Wakes any calls that can now proceed. As long as the caller promises that it
    /// `will_poll_again`, the file descriptor is not signaled.
    pub(crate) fn poll(&self, will_poll_again: bool) {
        self.connection.lock().poll(will_poll_again);
    }

    /// Succeeds once the peer's device has acknowledged all written bytes.
    ///
    /// # Errors
    /// Returns `WouldBlock` until then, or the reason why the stream closed.
    pub fn deliver(&self) -> io::Result<()> {
        self.connection.lock().deliver()
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.connection.lock().read(into.len(), |memory, range| {
            memory.copy_out(range.start, &mut into[..range.len()]);
        })
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send(pieces)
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
