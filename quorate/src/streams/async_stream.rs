//! [`AsyncStream`], which adapts a tokio stream to [`ByteStream`].

use super::{ByteStream, Readiness};
use std::io::{self, IoSlice, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Adapts an async stream, such as a QUIC stream or an upgraded HTTP connection, to [`ByteStream`].
///
/// The replica's thread polls the stream from outside any runtime, so the runtime that drives the
/// stream must keep running. That runtime wakes the replica when data arrives, which costs one
/// thread switch per received message. The stream needs its own keepalive or idle timeout.
#[derive(Debug)]
pub struct AsyncStream<S> {
    stream: Pin<Box<S>>,
    waker: Waker,
}

impl<S> AsyncStream<S> {
    /// Wraps a connected stream. If you have separate read and write halves, combine them with
    /// `tokio::io::join` first.
    pub fn new(stream: S) -> Self {
        Self { stream: Box::pin(stream), waker: Waker::noop().clone() }
    }

    fn poll<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> io::Result<T> {
        match poll(self.stream.as_mut(), &mut Context::from_waker(&self.waker)) {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl<S: AsyncRead> Read for AsyncStream<S> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(into);
        self.poll(|stream, context| stream.poll_read(context, &mut buffer))?;
        Ok(buffer.filled().len())
    }
}

impl<S: AsyncWrite> Write for AsyncStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.poll(|stream, context| stream.poll_write(context, bytes))
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.poll(|stream, context| stream.poll_write_vectored(context, buffers))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.poll(AsyncWrite::poll_flush)
    }
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> ByteStream for AsyncStream<S> {
    fn register(&mut self, readiness: Readiness<'_>) -> io::Result<()> {
        self.waker = readiness.waker();
        Ok(())
    }
}
