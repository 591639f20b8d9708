//! A connection's byte stream, which is the connector's stream with optional TLS on top.

use crate::ByteStream;
use crate::connections::shut_down;
#[cfg(feature = "tls")]
use crate::encrypted::Encrypted;
use mio::net::{TcpStream, UnixStream};
use std::any::Any;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};

/// A non-blocking stream.
#[derive(Debug)]
pub(crate) enum Stream {
    Plain(Box<dyn ByteStream>),
    #[cfg(feature = "tls")]
    Encrypted(Box<Encrypted>),
}

impl Stream {
    /// Returns the connector's underlying stream.
    pub(crate) fn inner(&self) -> &dyn ByteStream {
        match self {
            Self::Plain(socket) => &**socket,
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => &*stream.socket,
        }
    }

    pub(crate) const fn is_encrypted(&self) -> bool {
        !matches!(self, Self::Plain(_))
    }

    /// Whether the other end's certificate is valid for one of `hosts`, or `None` if it presented
    /// no certificate.
    #[cfg_attr(not(feature = "tls"), expect(unused_variables, reason = "no certificates"))]
    pub(crate) fn certificate_names_any(&self, hosts: &[String]) -> Option<bool> {
        match self {
            Self::Plain(_) => None,
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.certificate_names_any(hosts),
        }
    }
}

/// If a forked child kept the connection open, the peer would reject this replica's next run as a
/// duplicate.
impl Drop for Stream {
    fn drop(&mut self) {
        let stream: &dyn Any = self.inner();
        if let Some(socket) = stream.downcast_ref::<TcpStream>() {
            shut_down(socket);
        } else if let Some(socket) = stream.downcast_ref::<UnixStream>() {
            shut_down(socket);
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(buffer),
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.read(buffer),
        }
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read_vectored(buffers),
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.read_vectored(buffers),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.write(bytes),
        }
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.send_vectored(buffers),
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.write_vectored(buffers),
        }
    }

    /// Sends any buffered data. Returns `WouldBlock` if the socket doesn't accept all of it.
    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            #[cfg(feature = "tls")]
            Self::Encrypted(stream) => stream.flush(),
        }
    }
}
