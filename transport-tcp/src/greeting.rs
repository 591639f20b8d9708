//! The handshake that opens a connection. Each end identifies itself by sending a greeting.

use crate::connection::truncated;
use crate::error::LinkError;
use crate::receiver::printable;
use crate::recovery::Recoveries;
use crate::secret::End;
use crate::stream::Stream;
use crate::throwaway;
use crate::wire::{HELLO_BYTES, Hello};
use mio::Token;
use std::io::{self, Read, Write};
use std::time::Instant;

/// A connection whose handshake is still in progress.
#[derive(Debug)]
pub(crate) struct Greeting {
    pub(crate) stream: Stream,
    pub(crate) deadline: Instant,
    /// Random number that this end contributes to the incarnation.
    pub(crate) nonce: u64,
    /// The stream may have new data, or accept more.
    pub(crate) ready: bool,
    /// The last greeting that this end sent.
    pub(crate) sent: Option<Hello>,
    /// Bytes that the stream has not accepted yet: at most two greetings and a reason.
    pub(crate) unsent: Vec<u8>,
    /// The address that the peer has advertised; empty if it has not.
    pub(crate) address: String,
    /// What the peer's first greeting says about lost clusters.
    pub(crate) recoveries: Recoveries,
    /// The process at the other end, once it has sent a greeting or a rejection.
    pub(crate) process: Option<u64>,
    /// The extension of our first greeting, until that is queued.
    pub(crate) extension: Vec<u8>,
    /// Whether we only complete the handshake so that the peer can trust that extension.
    pub(crate) is_refusal: bool,
    received: Vec<u8>,
    /// The dialer's first greeting and the listener's answer, exactly as they were sent.
    opening: Vec<u8>,
    has_begun_proofs: bool,
}

impl Greeting {
    pub(crate) fn new(stream: Stream, deadline: Instant, nonce: u64, extension: Vec<u8>) -> Self {
        Self {
            stream,
            deadline,
            nonce,
            ready: true,
            sent: None,
            unsent: Vec::new(),
            address: String::new(),
            recoveries: Recoveries::default(),
            process: None,
            extension,
            is_refusal: false,
            received: Vec::with_capacity(HELLO_BYTES),
            opening: Vec::new(),
            has_begun_proofs: false,
        }
    }

    /// Queues our greeting for [`Self::transmit`]. `text` is the reason if this is a rejection, and
    /// our address otherwise.
    pub(crate) fn queue(&mut self, hello: &Hello, text: &str) {
        let text = truncated(text);
        let length = text.len() as u16;
        let extension = std::mem::take(&mut self.extension);
        let extension_bytes = extension.len() as u16;
        let (header, extension) = match hello.rejection {
            Some(_) => (Hello { rejection: Some(length), ..*hello }, &[][..]),
            None => (Hello { address_bytes: length, extension_bytes, ..*hello }, &extension[..]),
        };
        let bytes = [&header.encode(), text.as_bytes(), extension].concat();
        self.unsent.extend_from_slice(&bytes);
        if !self.has_begun_proofs {
            self.opening.extend_from_slice(&bytes);
        }
        self.sent = Some(*hello);
    }

    /// Sends as much of our greeting as the stream accepts. The rest is sent later, by
    /// [`Self::receive`] or by the established connection.
    pub(crate) fn send(&mut self, hello: &Hello, reason: &str) -> Result<(), LinkError> {
        self.queue(hello, reason);
        self.transmit().map_err(LinkError::Lost)
    }

    /// Writes and flushes as many of the unsent bytes as the stream accepts.
    pub(crate) fn transmit(&mut self) -> io::Result<()> {
        match self.write_unsent() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            outcome => outcome,
        }
    }

    fn write_unsent(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            match self.stream.write(&self.unsent) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(length) => drop(self.unsent.drain(..length)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        crate::queue::flush(&mut self.stream)
    }

    /// Reads the peer's greeting without reading past its end. Returns `None` while it is
    /// incomplete. If the peer rejected us, the error contains its reason.
    pub(crate) fn receive(&mut self) -> Result<Option<Hello>, LinkError> {
        self.transmit().map_err(LinkError::Lost)?;
        loop {
            let mut wanted = HELLO_BYTES;
            if let Some(bytes) = self.received.first_chunk::<HELLO_BYTES>() {
                let hello = Hello::decode(bytes)?;
                let text_end = wanted + usize::from(hello.rejection.unwrap_or(hello.address_bytes));
                wanted = text_end + usize::from(hello.extension_bytes);
                if self.received.len() == wanted {
                    self.process = Some(hello.process);
                    let text = printable(&self.received[HELLO_BYTES..text_end]);
                    if hello.rejection.is_some() {
                        return Err(LinkError::RejectedByPeer { id: hello.from, text });
                    }
                    // The greeting with the proof does not repeat the address.
                    if !text.is_empty() {
                        self.address = text;
                    }
                    if !self.has_begun_proofs {
                        self.opening.extend_from_slice(&self.received);
                        let extension = &self.received[text_end..];
                        self.recoveries = Recoveries::decode(extension);
                    }
                    self.received.clear();
                    return Ok(Some(hello));
                }
            }

            let mut buffer = [0; HELLO_BYTES];
            let missing = (wanted - self.received.len()).min(buffer.len());
            match self.stream.read(&mut buffer[..missing]) {
                Ok(0) => return Err(LinkError::Closed),
                Ok(length) => self.received.extend_from_slice(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready = false;
                    return Ok(None);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(LinkError::Lost(error)),
            }
        }
    }

    /// Ends the opening, and encrypts what follows unless certificates already do.
    pub(crate) fn begin_proofs(&mut self, end: End) -> io::Result<()> {
        self.has_begun_proofs = true;
        if !self.stream.is_encrypted() {
            let peer = matches!(end, End::Dialer).then(throwaway::server_name);
            let session = throwaway::config()?.session(peer)?;
            self.stream.encrypt(session, std::mem::take(&mut self.unsent));
        }
        Ok(())
    }

    pub(crate) const fn has_begun_proofs(&self) -> bool {
        self.has_begun_proofs
    }

    /// Returns the bytes that the proofs cover, or `None` while the TLS handshake is in progress.
    pub(crate) fn transcript(&mut self) -> Result<Option<Vec<u8>>, LinkError> {
        match self.stream.binding() {
            Ok(binding) => Ok(Some([&binding[..], &self.opening].concat())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.ready = false;
                Ok(None)
            }
            Err(error) => Err(LinkError::Lost(error)),
        }
    }

    /// Whether the other end has presented a valid certificate and sent nothing else. A peer that
    /// then closes the connection was testing its certificates, which is not worth a warning.
    pub(crate) fn is_handshake_only(&self) -> bool {
        let has_certificate = self.stream.certificate_names_any(&[]).is_some();
        has_certificate && self.received.is_empty() && self.sent.is_none()
    }
}

/// An accepted connection whose peer is not known yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) token: Token,
    pub(crate) greeting: Greeting,
    /// The greeting of the peer, which must prove the secret next.
    pub(crate) unproven: Option<Hello>,
}
