//! A TLS session on top of a byte stream.

use crate::ByteStream;
use crate::throwaway::channel_binding;
use rustls::Connection;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use std::io;
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::ops::Range;

/// Maximum number of encrypted bytes that we buffer while waiting for the socket.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// How much we read from the socket at once. rustls would make a system call for every 4 KiB.
const INPUT_BYTES: usize = 64 << 10;

/// Encrypts the data of a socket. The handshake runs with the first reads and writes.
#[derive(Debug)]
pub(crate) struct Encryption {
    tls: Connection,
    /// Clear text that must be sent before the handshake.
    preamble: Vec<u8>,
    input: Vec<u8>,
    /// The part of `input` that rustls has not seen yet.
    unread: Range<usize>,
}

impl Encryption {
    pub(crate) fn new(mut tls: Connection, preamble: Vec<u8>) -> Self {
        tls.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Self { tls, preamble, input: vec![0; INPUT_BYTES], unread: 0..0 }
    }

    pub(crate) fn certificate_names_any(&self, hosts: &[String]) -> Option<bool> {
        let certificate = self.tls.peer_certificates()?.first()?;
        let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return Some(false) };
        let mut names = hosts.iter().filter_map(|host| ServerName::try_from(host.as_str()).ok());
        Some(names.any(|name| verify_server_name(&certificate, &name).is_ok()))
    }

    /// Completes the handshake, and returns the session's [`channel_binding`].
    pub(crate) fn binding(&mut self, socket: &mut dyn ByteStream) -> io::Result<[u8; 32]> {
        while self.tls.is_handshaking() {
            self.try_flush(socket)?;
            if !self.receive(socket)? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        match &self.tls {
            Connection::Client(tls) => channel_binding(tls),
            Connection::Server(tls) => channel_binding(tls),
        }
    }

    /// Receives and decrypts data. Returns `false` at the end of the stream.
    fn receive(&mut self, socket: &mut dyn ByteStream) -> io::Result<bool> {
        while self.unread.is_empty() {
            match socket.read(&mut self.input) {
                Ok(0) => return Ok(false),
                Ok(length) => self.unread = 0..length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        let length = self.tls.read_tls(&mut &self.input[self.unread.clone()])?;
        self.unread.start += length;
        let processed = self.tls.process_new_packets();
        // Send any handshake response, or the alert after an error.
        let sent = if self.tls.wants_write() { self.try_flush(socket) } else { Ok(()) };
        processed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        sent.map(|()| length > 0)
    }

    /// Reads as much as is available, so that a short read means that the socket is empty.
    pub(crate) fn read(
        &mut self,
        socket: &mut dyn ByteStream,
        mut buffers: &mut [IoSliceMut<'_>],
    ) -> io::Result<usize> {
        let mut filled = 0;
        let mut is_drained = false;
        let mut at = 0;
        while let Some(buffer) = buffers.first_mut() {
            if at == buffer.len() {
                (buffers, at) = (&mut buffers[1..], 0);
                continue;
            }
            match self.tls.reader().read(&mut buffer[at..]) {
                Ok(0) => break,
                Ok(length) => {
                    at += length;
                    filled += length;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            let reads_socket = self.unread.is_empty();
            if reads_socket && is_drained && filled > 0 {
                break;
            }
            match self.receive(socket) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && filled > 0 => break,
                Err(error) => return Err(error),
            }
            if reads_socket {
                is_drained = self.unread.end < INPUT_BYTES && socket.short_read_drains();
            }
        }
        Ok(filled)
    }

    /// Accepts data only when the socket has accepted all earlier data.
    pub(crate) fn write(
        &mut self,
        socket: &mut dyn ByteStream,
        buffers: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        self.flush(socket)?;
        let length = self.tls.writer().write_vectored(buffers)?;
        self.try_flush(socket)?;
        if length == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(length) }
    }

    /// Never returns `Interrupted`, because a caller would then resend bytes that TLS has already
    /// accepted.
    pub(crate) fn flush(&mut self, mut socket: &mut dyn ByteStream) -> io::Result<()> {
        while !self.preamble.is_empty() || self.tls.wants_write() {
            let written = match self.preamble.is_empty() {
                true => self.tls.write_tls(&mut NoSignal(socket)),
                false => socket.write(&self.preamble).inspect(|n| drop(self.preamble.drain(..*n))),
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        crate::queue::flush(&mut socket)
    }

    /// Sends as much as the socket accepts.
    fn try_flush(&mut self, socket: &mut dyn ByteStream) -> io::Result<()> {
        match self.flush(socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            outcome => outcome,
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
