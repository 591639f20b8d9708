//! A connection's socket with its input and output buffers. All socket reads happen here.
//!
//! Many clients send a whole pipeline before they read any replies. If we stopped reading while
//! replies were pending, both sides would deadlock on full socket buffers. A connection therefore
//! keeps reading while it writes and while it waits for the backend.

use crate::wire::large_values::LargeValues;
use bytes::{Buf, BufMut, BytesMut};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

/// The read size for an idle connection.
pub(super) const IDLE_READ_BYTES: usize = 2 << 10;
/// The read size while the client keeps sending.
pub(super) const BUSY_READ_BYTES: usize = 64 << 10;

/// The most parts of the output that one write sends.
const SLICES_MAX: usize = 32;

/// A byte queue that also tracks how many consumed bytes its allocation may still be holding on to.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    pub(super) bytes: BytesMut,
    consumed: usize,
}

impl Buffer {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        self.consumed + self.len()
    }

    #[inline]
    pub(super) fn advance(&mut self, count: usize) {
        // Clearing leaves the buffer at its start, so the next use needs no `reserve`.
        if count == self.len() {
            self.bytes.clear()
        } else {
            self.bytes.advance(count)
        }
        self.consumed += count;
    }

    /// Makes room for a read of up to `wanted` bytes. Growing the buffer copies its contents, so we
    /// accept a shorter read for as long as there is some space left.
    #[inline]
    fn prepare_read(&mut self, wanted: usize) {
        let spare = self.bytes.capacity() - self.len();
        if wanted > BUSY_READ_BYTES.max(spare) {
            // This is the rest of a large value. The margin lets us read ahead after it.
            self.bytes.reserve(wanted + IDLE_READ_BYTES);
        } else if self.is_empty() && spare < BUSY_READ_BYTES {
            // If we have kept a large buffer, start again at its beginning.
            if !self.bytes.try_reclaim(BUSY_READ_BYTES) {
                self.bytes.reserve(wanted);
            }
        } else if spare < IDLE_READ_BYTES {
            // Aim for `wanted` bytes in total, which an idle connection may keep. Beyond that size,
            // `reserve` doubles the capacity.
            self.bytes.reserve(wanted.saturating_sub(self.len()).max(IDLE_READ_BYTES));
        }
    }

    /// Frees the consumed part if it is longer than both the rest and `kept_bytes`.
    #[inline]
    pub(super) fn compact(&mut self, kept_bytes: usize) {
        if self.consumed > self.len().max(kept_bytes) {
            *self = Self { bytes: BytesMut::from(&self.bytes[..]), consumed: 0 };
        } else if self.is_empty() {
            self.consumed = 0;
        }
    }
}

/// What [`Duplex::transfer`] has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    /// All output is sent.
    Flushed,
    /// A part of the output is sent.
    Wrote,
    /// No output could be written, but the client sent input or half-closed the socket.
    Read,
}

#[derive(Debug)]
pub(super) struct Duplex<S> {
    pub(super) stream: S,
    pub(super) input: Buffer,
    /// The replies, except for `large_values`.
    pub(super) output: Buffer,
    pub(super) large_values: LargeValues,
    /// Whether the last read was large enough that more input is probably waiting.
    pub(super) has_more_input: bool,
    /// Whether we have reached EOF on the input.
    pub(super) has_ended: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Duplex<S> {
    pub(super) fn new(stream: S) -> Self {
        let (input, output, large_values) = Default::default();
        Self { stream, input, output, large_values, has_more_input: false, has_ended: false }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.output.len() + self.large_values.unsent_bytes()
    }

    /// How much memory the next read should get.
    pub(super) fn next_read_bytes(&self) -> usize {
        if self.has_more_input && !self.input.is_empty() {
            BUSY_READ_BYTES
        } else {
            IDLE_READ_BYTES
        }
    }

    /// Reads once, expecting about `bytes` bytes. Never resolves if `bytes` is 0 or after EOF.
    /// Cancel safe.
    pub(super) async fn read(&mut self, bytes: usize) -> io::Result<()> {
        poll_fn(|context| self.poll_read(context, bytes)).await
    }

    #[inline]
    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<io::Result<()>> {
        if bytes == 0 || self.has_ended {
            return Poll::Pending;
        }
        self.input.prepare_read(bytes);
        // A buffer left over from earlier reads may have more capacity than we asked for.
        let mut space = (&mut self.input.bytes).limit(bytes.max(BUSY_READ_BYTES));
        let count = match ready!(pin!(self.stream.read_buf(&mut space)).poll(context)) {
            // A TLS client has half-closed without `close_notify`, and may still want its replies.
            // Requests are delimited, so a truncated one is never executed.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            count => count?,
        };
        self.has_more_input = count >= IDLE_READ_BYTES;
        self.has_ended = count == 0;
        Poll::Ready(Ok(()))
    }

    /// Writes output. If the socket is not writable, reads like [`Duplex::read`] instead. Cancel
    /// safe.
    pub(super) async fn transfer(&mut self, read_bytes: usize) -> io::Result<Progress> {
        poll_fn(|context| match self.poll_write(context) {
            Poll::Pending => self.poll_read(context, read_bytes).map_ok(|()| Progress::Read),
            written => written,
        })
        .await
    }

    #[inline]
    pub(super) fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Progress>> {
        if !self.output.is_empty() {
            let stream = Pin::new(&mut self.stream);
            let written = if self.large_values.is_empty() {
                stream.poll_write(context, &self.output.bytes)
            } else {
                let slices = self.large_values.interleave(&self.output.bytes).take(SLICES_MAX);
                stream.poll_write_vectored(context, &slices.collect::<Vec<_>>())
            };
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.output.advance(self.large_values.advance(count)),
            }
            if !self.output.is_empty() {
                return Poll::Ready(Ok(Progress::Wrote));
            }
        }
        // A TLS stream buffers its last records until it is flushed.
        Pin::new(&mut self.stream).poll_flush(context).map_ok(|()| Progress::Flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt, DuplexStream};

    /// Receives `length` bytes, and then reads ahead once, as a connection does.
    async fn receive(io: &mut Duplex<DuplexStream>, length: usize, is_length_known: bool) {
        while io.input.len() < length {
            let missing = if is_length_known { length - io.input.len() } else { 0 };
            io.read(missing.max(io.next_read_bytes())).await.unwrap();
        }
        let mut context = Context::from_waker(std::task::Waker::noop());
        assert!(io.poll_read(&mut context, io.next_read_bytes()).is_pending());
    }

    /// Input that ends like a TLS stream without `close_notify`.
    struct Truncated;

    impl AsyncRead for Truncated {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut tokio::io::ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()))
        }
    }

    #[tokio::test]
    async fn missing_close_notify_is_eof() {
        let (_client, server) = tokio::io::duplex(1);
        let mut io = Duplex::new(tokio::io::join(Truncated, server));
        io.output.bytes.extend_from_slice(b"+OK\r\n");
        assert_eq!(io.transfer(1).await.unwrap(), Progress::Wrote);
        assert_eq!(io.transfer(1).await.unwrap(), Progress::Read);
        assert!(io.has_ended);
    }

    #[tokio::test]
    async fn short_pipelines_reuse_one_buffer() {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let mut io = Duplex::new(server);
        let mut first = None;
        for _ in 0..10 {
            client.write_all(&[0; 17_000]).await.unwrap();
            receive(&mut io, 17_000, false).await;
            // An idle connection would free a larger buffer.
            assert!(io.input.bytes.capacity() <= BUSY_READ_BYTES);
            assert_eq!(*first.get_or_insert(io.input.bytes.as_ptr()), io.input.bytes.as_ptr());
            io.input.advance(17_000);
        }
    }

    #[tokio::test]
    async fn reading_ahead_does_not_reallocate_a_large_value() {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let mut io = Duplex::new(server);
        client.write_all(&vec![0; 1 << 20]).await.unwrap();
        receive(&mut io, 1 << 20, true).await;
        assert!(io.input.bytes.capacity() <= (1 << 20) + IDLE_READ_BYTES);
    }
}
