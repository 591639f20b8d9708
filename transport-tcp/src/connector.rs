//! [`Connector`] and [`ByteStream`]: where the connections of a transport come from.

use crate::Readiness;
use mio::net::UnixStream;
use quorate_consensus::NodeId;
use quorate_transport::Channel;
use rustix::net::{SendFlags, sendmsg};
use std::any::Any;
use std::fmt;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// A source of byte streams between replicas: TCP, Unix sockets, QUIC, a port of the application.
///
/// Each pair of replicas uses two streams, which the replica with the higher ID opens. The
/// transport adds framing, authentication, TLS and reconnection with back-off.
///
/// All methods run on the replica's thread and **must not block**. Like a future, a method that
/// cannot complete arranges a wake-up through its [`Readiness`] and fails with
/// [`io::ErrorKind::WouldBlock`].
pub trait Connector: Send + 'static {
    /// Opens a stream to a peer.
    ///
    /// The stream may still be connecting: its writes fail with `WouldBlock` until it is
    /// established. The transport drops a stream that accepts no byte within 500 ms.
    ///
    /// # Errors
    /// After `WouldBlock` the transport repeats the call at the next wake-up, or after 500 ms,
    /// without a limit: the connector must time out such an attempt. Another error appears in the
    /// status of the link, and the next attempt follows within 375 ms.
    fn connect(
        &mut self,
        target: Target<'_>,
        readiness: Readiness<'_>,
    ) -> io::Result<Box<dyn ByteStream>>;

    /// Returns the next stream that a peer has opened. The transport identifies the peer.
    ///
    /// # Errors
    /// `WouldBlock` if there is none: the next call follows a wake-up. Another error is logged, and
    /// the next call follows after 100 ms.
    fn accept(&mut self, readiness: Readiness<'_>) -> io::Result<Box<dyn ByteStream>>;

    /// Checks the form of a peer's address, at the start and when a member is added. The error for
    /// a new member is logged, and that member stays unconnected. The default accepts any text.
    ///
    /// # Errors
    /// What is wrong with it, for the operator.
    fn check_address(&self, _address: &str) -> io::Result<()> {
        Ok(())
    }

    /// The name of this network in the status of a link.
    fn carrier(&self) -> &'static str {
        "stream"
    }
}

impl fmt::Debug for dyn Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connector({})", self.carrier())
    }
}

/// The destination of [`Connector::connect`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Target<'a> {
    /// The address of the member, never empty. Only the connector interprets it.
    pub address: &'a str,
    /// The ID of the member.
    pub peer: NodeId,
    /// The channel that the stream will carry. Each has at most one attempt at a time.
    pub channel: Channel,
    /// Number of failed attempts so far. It can select one of several routes to the address.
    pub failures: usize,
}

/// A reliable, ordered, non-blocking stream of bytes in both directions.
///
/// * `read`, `write` and `flush` fail with [`io::ErrorKind::WouldBlock`] instead of waiting. A
///   wake-up must follow when the call can make progress, also by failing.
/// * Reads and writes may be short. A stream may hold written bytes until `flush`.
/// * Dropping the stream closes it: `read` at the other end returns 0 or an error.
/// * The stream must fail within seconds when the other end is unreachable, by a keepalive: a
///   healthy stream may be idle. Until then the transport rejects a restarted peer as a duplicate.
pub trait ByteStream: Read + Write + Send + Any {
    /// Arranges the wake-ups of this stream. It is called once, before the first read or write.
    ///
    /// # Errors
    /// The transport drops the stream.
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()>;

    /// Like `write_vectored`. Sockets override it, because their `write_vectored` raises `SIGPIPE`
    /// if the peer has closed the connection.
    ///
    /// # Errors
    /// Those of `write_vectored`.
    fn send_vectored(&mut self, buffers: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.write_vectored(buffers)
    }

    /// Whether a read that does not fill its buffer has emptied the stream, and the next byte
    /// causes a wake-up. This holds for a socket, and saves the read that fails with `WouldBlock`.
    fn short_read_drains(&self) -> bool {
        false
    }

    /// The address of the other end, for error messages.
    fn remote_address(&self) -> Option<String> {
        None
    }
}

impl fmt::Debug for dyn ByteStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ByteStream").field(&self.remote_address()).finish()
    }
}

pub(crate) fn send_without_signal(
    socket: impl AsFd,
    buffers: &[io::IoSlice<'_>],
) -> io::Result<usize> {
    Ok(sendmsg(socket, buffers, &mut Default::default(), SendFlags::NOSIGNAL)?)
}

impl ByteStream for UnixStream {
    fn send_vectored(&mut self, buffers: &[io::IoSlice<'_>]) -> io::Result<usize> {
        send_without_signal(self, buffers)
    }

    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()> {
        readiness.watch(self)
    }

    fn short_read_drains(&self) -> bool {
        true
    }
}
