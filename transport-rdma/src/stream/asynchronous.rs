//! [`TokioStream`]: a [`Stream`] for tokio.

use super::connection::Connection;
use super::{Poller, Stream};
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
    /// These two are declared before `stream`, so that they are dropped first and the endpoint's
    /// thread is the one that frees the channel and the connection.
    channel: AsyncFd<CompletionChannel>,
    polled: Option<Polled>,
    stream: Stream,
    tasks: Arc<Tasks>,
}

/// A stream's membership in a [`Poller`].
#[derive(Debug)]
struct Polled(Arc<Poller>, Arc<Mutex<Connection>>);

impl Drop for Polled {
    fn drop(&mut self) {
        self.0.forget(&self.1);
    }
}

impl TokioStream {
    /// Registers `stream` with the current runtime. If you pass a `poller`, it busy-polls the
    /// stream for a while after each read or write, which avoids being woken through the file
    /// descriptor.
    ///
    /// # Errors
    /// Fails if the runtime cannot register the file descriptor.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn new(mut stream: Stream, poller: Option<Arc<Poller>>) -> io::Result<Self> {
        // The replacement for this deprecated call is unsafe. Its requirement does hold here, since
        // the channel owns its file descriptor.
        #[allow(deprecated, reason = "this crate forbids unsafe code")]
        let channel = AsyncFd::with_interest(stream.channel.clone(), Interest::READABLE)?;
        let tasks = Arc::<Tasks>::default();
        stream.set_waker(Arc::clone(&tasks).into());
        let polled = poller.map(|poller| Polled(poller, Arc::clone(&stream.connection)));
        Ok(Self { channel, polled, stream, tasks })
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
                    self.polled.iter().for_each(|polled| polled.0.note_activity());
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
        if let Some(Polled(poller, connection)) = &self.polled
            && poller.watch(connection, context.waker())
        {
            return Poll::Pending;
        }

        let count = ready!(self.poll(READER, context, |stream| {
            // Only what has arrived is zeroed first, however large the buffer is.
            stream.connection.lock().read(buffer.remaining(), |memory, range| {
                memory.copy_out(range.start, buffer.initialize_unfilled_to(range.len()));
            })
        }))?;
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
