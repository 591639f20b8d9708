//! A TLS wrapper around a byte stream.

use crate::ByteStream;
use rustls::Connection;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use std::io;
use std::io::{IoSlice, IoSliceMut, Read, Write};

/// Maximum number of encrypted bytes that we buffer while waiting for the socket.
const UNSENT_BYTES_MAX: usize = 256 << 10;

/// A socket whose data is encrypted. The handshake runs with the first reads and writes.
#[derive(Debug)]
pub(crate) struct Encrypted {
    pub(crate) socket: Box<dyn ByteStream>,
    tls: Connection,
}

impl Encrypted {
    pub(crate) fn new(socket: Box<dyn ByteStream>, mut tls: Connection) -> Self {
        tls.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Self { socket, tls }
    }

    pub(crate) fn certificate_names_any(&self, hosts: &[String]) -> Option<bool> {
        let certificate = self.tls.peer_certificates()?.first()?;
        let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return Some(false) };
        let mut names = hosts.iter().filter_map(|host| ServerName::try_from(host.as_str()).ok());
        Some(names.any(|name| verify_server_name(&certificate, &name).is_ok()))
    }

    /// Receives and decrypts data. Returns `false` at the end of the stream.
    fn receive(&mut self) -> io::Result<bool> {
        let length = self.tls.read_tls(&mut *self.socket)?;
        let processed = self.tls.process_new_packets();
        // Send any handshake response, or the alert after an error.
        let sent = self.flush();
        processed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        match sent {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(length > 0),
        }
    }
}

/// Makes rustls write with [`ByteStream::send_vectored`].
struct NoSignal<'a>(&'a mut dyn ByteStream);

impl Write for NoSignal<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.send_vectored(buffers)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Read for Encrypted {
    /// Reads as much as is available, so that a short read means that the socket is empty.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.tls.reader().read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(length) => {
                    filled += length;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The peer's process exited without sending a TLS close notification.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
            match self.receive() {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && filled > 0 => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut filled = 0;
        for buffer in buffers.iter_mut().filter(|buffer| !buffer.is_empty()) {
            match self.read(buffer) {
                Ok(length) => {
                    filled += length;
                    if length < buffer.len() {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && filled > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }
}

impl Write for Encrypted {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    /// Accepts data only when the socket has accepted all earlier data.
    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.flush()?;
        let length = self.tls.writer().write_vectored(buffers)?;
        match self.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ if length == 0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(length),
        }
    }

    /// Never returns `Interrupted`, because a caller would then resend bytes that TLS has already
    /// accepted.
    fn flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut NoSignal(&mut *self.socket)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        crate::queue::flush(&mut self.socket)
    }
}
