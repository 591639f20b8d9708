//! [`Pipe`], a client's connection after its handshake. It never blocks and needs no runtime, so
//! any thread can use it.

use super::trunk::Channel;
use bytes::{Buf, BytesMut};
#[cfg(feature = "rdma")]
use quorate_transport_rdma::stream::Stream;
use quorate_transport_tcp::connections::shut_down;
use quorate_transport_tcp::rustls::ClientConnection;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use std::io::{self, BufRead, IoSlice, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;

/// Timeout for sending the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The space reserved in the read buffer whenever less than a quarter of this is free.
const READ_BYTES: usize = 16 << 10;

/// What carries a pipe's bytes.
#[derive(Debug)]
pub(super) enum Medium {
    /// In an `Arc`, so that a caller can block on the socket without holding the link's lock.
    Socket(Arc<OwnedFd>),
    #[cfg(feature = "rdma")]
    Stream(Stream),
    Channel(Channel),
}

impl Medium {
    /// Appends to `into`, and returns whether there may be more to read.
    fn read(&mut self, into: &mut BytesMut) -> io::Result<bool> {
        if !matches!(self, Self::Channel(_)) && into.capacity() - into.len() < READ_BYTES / 4 {
            into.reserve(READ_BYTES);
        }
        let space = into.capacity() - into.len();
        let (count, has_more) = match self {
            Self::Socket(socket) => {
                quorate_ffi::socket::receive(socket, into).map(|count| (count, count == space))?
            }
            // Only a read that finds nothing makes the descriptor signal again.
            #[cfg(feature = "rdma")]
            Self::Stream(stream) => (stream.append_to(into)?, true),
            Self::Channel(channel) => return channel.read(into).map(|()| false),
        };
        if count == 0 { Err(closed()) } else { Ok(has_more) }
    }
}

fn closed() -> io::Error {
    io::Error::other("the replica closed the connection")
}

impl Write for Medium {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            // Unlike the library's threads, a caller's thread may not have blocked `SIGPIPE`.
            Self::Socket(socket) => {
                let control = &mut SendAncillaryBuffer::default();
                Ok(sendmsg(socket, pieces, control, SendFlags::NOSIGNAL)?)
            }
            #[cfg(feature = "rdma")]
            Self::Stream(stream) => stream.write_vectored(pieces),
            Self::Channel(channel) => channel.write(pieces),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Medium {
    fn drop(&mut self) {
        if let Self::Socket(socket) = self {
            shut_down(socket);
        }
    }
}

/// A pipe's registration with the runtime. A channel needs none.
pub(super) struct Watch(Option<AsyncFd<RawFd>>);

impl Watch {
    /// Returns whether the connection has become readable, and whether writable. If so, this does
    /// not register the waker.
    pub(super) fn poll(&self, context: &mut Context<'_>) -> [bool; 2] {
        let Some(descriptor) = &self.0 else { return [false; 2] };
        [descriptor.poll_read_ready(context), descriptor.poll_write_ready(context)]
            .map(|event| event.map_ok(|mut event| event.clear_ready()).is_ready())
    }
}

/// A TLS session, and the bytes that it has yet to decrypt.
#[derive(Debug)]
pub(super) struct Encryption {
    pub(super) session: ClientConnection,
    pub(super) received: BytesMut,
}

impl Encryption {
    fn decrypt(&mut self, into: &mut BytesMut) -> io::Result<()> {
        loop {
            let mut reader = self.session.reader();
            match reader.fill_buf() {
                Ok([]) => return Err(closed()),
                Ok(text) => {
                    let count = text.len();
                    into.extend_from_slice(text);
                    reader.consume(count);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.received.is_empty() => return Ok(()),
                Err(_) => {
                    let count = self.session.read_tls(&mut &self.received[..])?;
                    self.received.advance(count);
                    self.session.process_new_packets().map_err(io::Error::other)?;
                }
            }
        }
    }
}

/// The TLS state and the buffered input that a pipe inherits from the handshake.
pub(super) struct Established {
    pub(super) encryption: Option<Box<Encryption>>,
    /// Clear text that arrived after the last handshake message.
    pub(super) incoming: BytesMut,
}

/// A connection to a replica, with its buffers of clear text.
#[derive(Debug)]
pub(super) struct Pipe {
    pub(super) medium: Medium,
    /// `tcp`, `rdma` or `shm`.
    pub(super) transport: &'static str,
    encryption: Option<Box<Encryption>>,
    pub(super) incoming: BytesMut,
    pub(super) outgoing: BytesMut,
}

impl Pipe {
    pub(super) fn new(
        medium: Medium,
        transport: &'static str,
        Established { mut encryption, mut incoming }: Established,
    ) -> io::Result<Self> {
        if let Some(encryption) = &mut encryption {
            encryption.decrypt(&mut incoming)?;
        }
        Ok(Self { medium, transport, encryption, incoming, outgoing: BytesMut::new() })
    }

    /// Reads once, and returns whether there may be more. Even if it fails, it may have added to
    /// `incoming`.
    pub(super) fn read(&mut self) -> io::Result<bool> {
        let Some(encryption) = &mut self.encryption else {
            return self.medium.read(&mut self.incoming);
        };
        let has_more = self.medium.read(&mut encryption.received)?;
        encryption.decrypt(&mut self.incoming).map(|()| has_more)
    }

    /// Writes all of `outgoing`, or fails with `WouldBlock`.
    pub(super) fn write(&mut self) -> io::Result<()> {
        while self.has_output() {
            let count = match self.encryption.as_mut().map(|it| &mut it.session) {
                None => self.medium.write(&self.outgoing)?,
                Some(session) if session.wants_write() => {
                    session.write_tls(&mut self.medium).map(|_| 0)?
                }
                Some(session) => session.writer().write(&self.outgoing)?,
            };
            self.outgoing.advance(count);
        }
        Ok(())
    }

    /// Has the runtime watch the connection. Drop the result before the pipe.
    pub(super) fn register(&self) -> io::Result<Watch> {
        let descriptor = match &self.medium {
            Medium::Socket(socket) => socket.as_raw_fd(),
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => std::os::fd::AsFd::as_fd(stream).as_raw_fd(),
            Medium::Channel(_) => return Ok(Watch(None)),
        };
        #[allow(deprecated, reason = "the replacement is unsafe, and the pipe outlives this")]
        Ok(Watch(Some(AsyncFd::new(descriptor)?)))
    }

    /// Sets the waker for the events that no descriptor signals.
    pub(super) fn set_waker(&self, waker: &Waker) {
        match &self.medium {
            Medium::Socket(_) => {}
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => stream.set_waker(waker.clone()),
            Medium::Channel(channel) => channel.set_waker(waker),
        }
    }

    /// Has the task woken for whatever happens from now on. Read and write after this.
    pub(super) fn watch(&self, watch: &Watch, context: &mut Context<'_>) {
        self.set_waker(context.waker());
        if watch.poll(context) != [false; 2] && watch.poll(context) != [false; 2] {
            context.waker().wake_by_ref();
        }
    }

    /// Whether it may have input that its descriptor has not signalled.
    pub(super) fn is_stream(&self) -> bool {
        !matches!(self.medium, Medium::Socket(_))
    }

    pub(super) fn has_output(&self) -> bool {
        !self.outgoing.is_empty()
            || self.encryption.as_ref().is_some_and(|it| it.session.wants_write())
    }

    /// Succeeds once all output will reach the replica even if this process exits. Until then, it
    /// fails with `WouldBlock`.
    fn finish(&mut self) -> io::Result<()> {
        self.write()?;
        if let Some(encryption) = &mut self.encryption {
            encryption.session.send_close_notify();
            self.write()?;
        }
        match &mut self.medium {
            Medium::Socket(_) | Medium::Channel(_) => Ok(()),
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => stream.deliver(),
        }
    }

    /// Sends the last bytes, unless that takes too long.
    pub(super) async fn close(mut self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while self.finish().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}
