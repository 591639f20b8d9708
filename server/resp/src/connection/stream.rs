//! [`Stream`]: every kind of client socket as one type, so that the connection code is compiled
//! once instead of four times.

use super::listener::Duplex;
use quorate::sockets::{Connection, EventLoop, LoopSocket};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) enum Stream {
    /// Plaintext TCP on a client thread.
    Tcp(Connection),
    /// Plaintext TCP on the replica's thread.
    InEventLoop(Connection<LoopSocket>),
    /// TLS or RDMA, which stay on client threads.
    Other(Box<dyn Duplex>),
}

impl Stream {
    /// Moves a plaintext socket from a client thread to the replica's thread, or back.
    pub(super) fn switch_threads(self, event_loop: &Arc<EventLoop>) -> io::Result<Self> {
        match self {
            Self::Tcp(stream) => stream.convert(|it| event_loop.adopt(it)).map(Self::InEventLoop),
            Self::InEventLoop(socket) => socket.convert(LoopSocket::release).map(Self::Tcp),
            Self::Other(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn io(self: Pin<&mut Self>) -> Pin<&mut dyn Duplex> {
        Pin::new(match self.get_mut() {
            Self::Tcp(stream) => stream,
            Self::InEventLoop(socket) => socket,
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

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_shutdown(context)
    }
}
