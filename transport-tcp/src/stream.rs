//! A connection's byte stream, which is the connector's stream with optional TLS on top.

use crate::ByteStream;
use crate::connections::shut_down;
use crate::encrypted::Encryption;
use mio::net::{TcpStream, UnixStream};
use std::any::Any;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};

/// A non-blocking stream.
#[derive(Debug)]
pub(crate) struct Stream {
    socket: Box<dyn ByteStream>,
    encryption: Option<Box<Encryption>>,
}

impl Stream {
    pub(crate) fn new(socket: Box<dyn ByteStream>) -> Self {
        Self { socket, encryption: None }
    }

    /// Sends `preamble` in clear text, and encrypts everything after it.
    pub(crate) fn encrypt(&mut self, tls: rustls::Connection, preamble: Vec<u8>) {
        self.encryption = Some(Box::new(Encryption::new(tls, preamble)));
    }

    /// Returns the connector's underlying stream.
    pub(crate) fn inner(&self) -> &dyn ByteStream {
        &*self.socket
    }

    pub(crate) const fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    /// See [`Encryption::binding`].
    pub(crate) fn binding(&mut self) -> io::Result<[u8; 32]> {
        let encryption = self.encryption.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        encryption.binding(&mut *self.socket)
    }

    /// Whether the other end's certificate is valid for one of `hosts`, or `None` if it presented
    /// no certificate.
    pub(crate) fn certificate_names_any(&self, hosts: &[String]) -> Option<bool> {
        self.encryption.as_ref()?.certificate_names_any(hosts)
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
        match &mut self.encryption {
            None => self.socket.read(buffer),
            Some(encryption) => encryption.read(&mut *self.socket, &mut [IoSliceMut::new(buffer)]),
        }
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match &mut self.encryption {
            None => self.socket.read_vectored(buffers),
            Some(encryption) => encryption.read(&mut *self.socket, buffers),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.encryption {
            None => self.socket.send_vectored(buffers),
            Some(encryption) => encryption.write(&mut *self.socket, buffers),
        }
    }

    /// Sends any buffered data. Returns `WouldBlock` if the socket doesn't accept all of it.
    fn flush(&mut self) -> io::Result<()> {
        match &mut self.encryption {
            None => self.socket.flush(),
            Some(encryption) => encryption.flush(&mut *self.socket),
        }
    }
}
