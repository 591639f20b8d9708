//! [`TokioStream`]: a [`Stream`] for tokio.

use super::Stream;
use parking_lot::Mutex;
use quorate_ffi::verbs::CompletionChannel;
use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

const READER: usize = 0;
const WRITER: usize = 1;

/// The wakers of the reading task and the writing task. The stream and its file descriptor each
/// hold only one waker, which has to wake both.
#[derive(Debug, Default)]
struct Tasks(Mutex<[Option<Waker>; 2]>);

impl Wake for Tasks {
    fn wake(self: Arc<Self>) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

/// A [`Stream`] that implements tokio's `AsyncRead` and `AsyncWrite`.
///
/// The protocol has no half-close. `shutdown` only waits until the peer's device has received all
/// bytes, and the peer sees EOF when you drop the stream.
#[derive(Debug)]
pub struct TokioStream {
    /// Declared before `stream`, so that it is dropped first and the endpoint's thread is the one
    /// that frees the channel.
    channel: AsyncFd<CompletionChannel>,
    stream: Stream,
    tasks: Arc<Tasks>,
}

impl TokioStream {
    /// Registers `stream` with the current runtime.
    ///
    /// # Errors
    /// Fails if the runtime cannot register the file descriptor.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn new(stream: Stream) -> io::Result<Self> {
        // The replacement for this deprecated call is unsafe. Its requirement does hold here, since
        // the channel owns its file descriptor.
        #[allow(deprecated, reason = "this crate forbids unsafe code")]
        let channel = AsyncFd::with_interest(stream.channel.clone(), Interest::READABLE)?;
        let tasks = Arc::<Tasks>::default();
        stream.set_waker(Arc::clone(&tasks).into());
        Ok(Self { channel, stream, tasks })
    }

    /// Takes the stream out of the runtime.
    #[must_use]
    pub fn into_inner(self) -> Stream {
        self.stream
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
                    return Poll::Ready(result);
                }
            }
            let both = Waker::from(Arc::clone(&self.tasks));
            ready!(self.channel.poll_read_ready(&mut Context::from_waker(&both)))?.clear_ready();
            // The event woke both tasks and consumed their wakers, so store ours again.
            self.tasks.0.lock()[task] = Some(context.waker().clone());
        }
    }
}

impl AsyncRead for TokioStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(READER, context, |stream| stream.append_to(buffer)).map_ok(drop)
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
        self.poll(WRITER, context, |stream| stream.deliver())
    }
}
