//! The [`Connector`] and [`ByteStream`] traits, which supply a transport's connections.

use crate::Readiness;
use mio::net::UnixStream;
use quorate_consensus::NodeId;
use quorate_transport::Channel;
use rustix::net::{SendFlags, send, sendmsg};
use std::any::Any;
use std::fmt;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;

/// Opens and accepts byte streams between replicas, for example over TCP, Unix sockets, QUIC or
/// your application's own port.
///
/// Each pair of replicas uses two streams, both opened by the replica with the higher ID. The
/// transport takes care of framing, authentication, TLS and reconnecting with backoff.
///
/// All methods run on the replica's thread and **must not block**. They work like futures: a method
/// that cannot complete yet arranges a wake-up through its [`Readiness`] and returns
/// [`io::ErrorKind::WouldBlock`].
pub trait Connector: Send + 'static {
    /// Opens a stream to a peer.
    ///
    /// You may return a stream that is still connecting, as long as its writes return `WouldBlock`
    /// until it is established. The transport drops a stream that has not accepted any data within
    /// 500 ms.
    ///
    /// # Errors
    /// If you return `WouldBlock`, the transport calls this method again at the next wake-up or
    /// after 500 ms. It does so indefinitely, so the connector must time out the attempt itself.
    /// Any other error is shown in the link's status, and the transport retries within 375 ms.
    fn connect(
        &mut self,
        target: Target<'_>,
        readiness: Readiness<'_>,
    ) -> io::Result<Box<dyn ByteStream>>;

    /// Returns the next incoming stream. You don't need to identify the peer, because the transport
    /// does that in its handshake.
    ///
    /// # Errors
    /// Return `WouldBlock` if no stream is waiting, and the transport calls again after a wake-up.
    /// Any other error is logged, and the transport calls again after 100 ms.
    fn accept(&mut self, readiness: Readiness<'_>) -> io::Result<Box<dyn ByteStream>>;

    /// Checks that a peer's address is well formed. The default implementation accepts any string.
    ///
    /// This is called at startup and whenever a member is added or moved. A membership change is
    /// rejected if its address is invalid.
    ///
    /// # Errors
    /// Return an error that tells the operator what is wrong with the address.
    fn check_address(&self, _address: &str) -> io::Result<()> {
        Ok(())
    }

    /// Returns the transport name to show in a link's status.
    fn transport(&self) -> &'static str {
        "stream"
    }
}

impl fmt::Debug for dyn Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connector({})", self.transport())
    }
}

/// The destination of [`Connector::connect`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Target<'a> {
    /// The peer's address. It is never empty, and its format is up to the connector.
    pub address: &'a str,
    /// The peer's ID.
    pub peer: NodeId,
    /// The channel that the stream is for. Each channel has at most one attempt in progress.
    pub channel: Channel,
    /// The number of failed attempts so far. You can use it to rotate through several routes to the
    /// address.
    pub failures: usize,
}

/// A reliable, ordered, bidirectional byte stream that never blocks.
///
/// Implementations must follow these rules:
///
/// * `read`, `write` and `flush` return [`io::ErrorKind::WouldBlock`] instead of waiting. The
///   stream must then wake the transport as soon as the call can make progress or would fail.
/// * Reads and writes may be short, and the stream may buffer written bytes until `flush`.
/// * Dropping the stream closes it, so that `read` at the other end returns 0 or an error.
/// * If the other end becomes unreachable, the stream must fail within seconds. That requires a
///   keepalive, because a healthy stream may be idle. Until the old stream fails, the transport
///   rejects a restarted peer as a duplicate.
pub trait ByteStream: Read + Write + Send + Any {
    /// Registers this stream for wake-ups. It is called once, before the first read or write.
    ///
    /// # Errors
    /// If this fails, the transport drops the stream.
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()>;

    /// Like `write_vectored`. Sockets override it, because their `write_vectored` raises `SIGPIPE`
    /// if the peer has closed the connection.
    ///
    /// # Errors
    /// Fails for the same reasons as `write_vectored`.
    fn send_vectored(&mut self, buffers: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.write_vectored(buffers)
    }

    /// Returns `true` if a short read means that the stream is drained and that the next byte will
    /// trigger a wake-up. This is the case for sockets, and lets the transport skip the extra read
    /// that would return `WouldBlock`.
    fn short_read_drains(&self) -> bool {
        false
    }

    /// Returns the other end's address, for use in error messages.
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
    Ok(match buffers {
        [bytes] => send(socket, bytes, SendFlags::NOSIGNAL)?,
        _ => sendmsg(socket, buffers, &mut Default::default(), SendFlags::NOSIGNAL)?,
    })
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
