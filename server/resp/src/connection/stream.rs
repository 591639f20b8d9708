//! [`Stream`]: every kind of client socket as one type, so that the connection code is compiled
//! once instead of four times.

use super::listener::Duplex;
use quorate::sockets::{Connection, EventLoop, LoopSocket};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

pub(crate) enum Stream {
    /// TCP on a client thread.
    Tcp(Connection),
    /// TCP on the replica's thread.
    InEventLoop(Connection<LoopSocket>),
    /// TLS over one of those.
    Tls(Box<TlsStream<Stream>>),
    /// RDMA, which stays on client threads.
    Other(Box<dyn Duplex>),
}

impl Stream {
    /// Moves a socket from a client thread to the replica's thread, or back.
    pub(super) fn switch_threads(self, event_loop: &Arc<EventLoop>) -> io::Result<Self> {
        match self {
            Self::Tcp(stream) => stream.convert(|it| event_loop.adopt(it)).map(Self::InEventLoop),
            Self::InEventLoop(socket) => socket.convert(LoopSocket::release).map(Self::Tcp),
            Self::Tls(mut stream) => {
                let (socket, _) = stream.get_mut();
                let taken = std::mem::replace(socket, Self::Other(Box::new(tokio::io::empty())));
                *socket = taken.switch_threads(event_loop)?;
                Ok(Self::Tls(stream))
            }
            Self::Other(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn io(self: Pin<&mut Self>) -> Pin<&mut dyn Duplex> {
        Pin::new(match self.get_mut() {
            Self::Tcp(stream) => stream,
            Self::InEventLoop(socket) => socket,
            Self::Tls(stream) => stream.as_mut(),
            Self::Other(stream) => stream.as_mut(),
        })
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io().poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        !matches!(self, Self::Other(stream) if !stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_shutdown(context)
    }
}
