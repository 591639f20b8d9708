//! [`TokioStream`]: a [`Stream`] for tokio.

use super::{Poller, Stream};
use parking_lot::Mutex;
use quorate_ffi::verbs::CompletionChannel;
use std::io::{self, IoSlice, Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

const READER: usize = 0;
const WRITER: usize = 1;
/// Maximum length of a read. The caller's buffer is zeroed up to this length first.
const READ_BYTES_MAX: usize = 64 << 10;

/// The tasks that read and write. The stream and its descriptor have one waker for both.
#[derive(Debug, Default)]
struct Tasks(Mutex<[Option<Waker>; 2]>);

impl Wake for Tasks {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

/// A [`Stream`] with tokio's `AsyncRead` and `AsyncWrite`.
///
/// The protocol has no half-close: `shutdown` waits until the peer's device has all bytes, and the
/// peer reads the end of the stream when this is dropped.
#[derive(Debug)]
pub struct TokioStream {
    /// It precedes `stream`, so that the endpoint's thread closes the channel.
    channel: AsyncFd<CompletionChannel>,
    stream: Stream,
    tasks: Arc<Tasks>,
    poller: Option<Arc<Poller>>,
}

impl TokioStream {
    /// Registers `stream` with the current runtime. A `poller` polls it after each read or
    /// write, which saves the wake-up by the descriptor.
    ///
    /// # Errors
    /// The error of the runtime's event queue.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(mut stream: Stream, poller: Option<Arc<Poller>>) -> io::Result<Self> {
        // Its successor is unsafe, and requires what holds here: the channel owns its descriptor.
        #[allow(deprecated, reason = "this crate forbids unsafe code")]
        let channel = AsyncFd::with_interest(stream.channel.clone(), Interest::READABLE)?;
        let tasks = Arc::<Tasks>::default();
        stream.set_waker(Arc::clone(&tasks).into());
        Ok(Self { channel, stream, tasks, poller })
    }

    fn poll<T>(
        &mut self,
        task: usize,
        context: &Context<'_>,
        mut call: impl FnMut(&mut Stream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        // Stored before the call, so that no wake-up after it is lost.
        self.tasks.0.lock()[task] = Some(context.waker().clone());
        loop {
            match call(&mut self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    self.tasks.0.lock()[task] = None;
                    self.poller.iter().for_each(|poller| poller.note_activity());
                    return Poll::Ready(result);
                }
            }
            let both = Waker::from(Arc::clone(&self.tasks));
            ready!(self.channel.poll_read_ready(&mut Context::from_waker(&both)))?.clear_ready();
            // The event has woken both tasks, and taken their wakers.
            self.tasks.0.lock()[task] = Some(context.waker().clone());
        }
    }
}

impl Drop for TokioStream {
    fn drop(&mut self) {
        if let Some(poller) = &self.poller {
            poller.forget(&self.stream.connection);
        }
    }
}

impl AsyncRead for TokioStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(poller) = &self.poller
            && poller.watch(&self.stream.connection, context.waker())
        {
            return Poll::Pending;
        }

        let into = buffer.initialize_unfilled_to(buffer.remaining().min(READ_BYTES_MAX));
        let count = ready!(self.poll(READER, context, |stream| stream.read(into)))?;
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TokioStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(WRITER, context, |stream| stream.write_vectored(pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(WRITER, context, Stream::deliver)
    }
}
