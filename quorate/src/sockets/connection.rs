//! An accepted connection, whose kernel memory is counted until the kernel has freed it.

use super::buffers::{Buffers, LoginFlag, Pool};
use super::{PendingLogins, Port};
use quorate_ffi::socket;
use quorate_transport_tcp::connections::{reset, shut_down};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

/// How long a client has to receive the rest of its replies after we have closed its connection.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// We check the delivery at intervals that double between these bounds.
const DELIVERY_POLL_MIN: Duration = Duration::from_millis(20);
const DELIVERY_POLL_MAX: Duration = Duration::from_secs(1);
/// A permit for each closed connection without a login that may still be delivering replies.
static ANONYMOUS_DELIVERIES: Semaphore = Semaphore::const_new(64);
/// Notified whenever a connection has released its descriptor.
pub(super) static CLOSED: Notify = Notify::const_new();

/// A stream whose kernel buffers grow only after a login, and within the process's limit.
#[derive(Debug)]
pub struct Connection<S: AsFd = TcpStream> {
    /// Only `None` while the connection is being converted.
    pub(super) parts: Option<(S, Buffers)>,
    /// The port's closed connections that had logged in and are still delivering replies.
    closing: PendingLogins,
}

impl<S: AsFd> Connection<S> {
    pub(super) fn new(stream: S, pool: &'static Pool, closing: PendingLogins) -> Self {
        let buffers = Buffers::new(stream.as_fd(), pool);
        Self { parts: Some((stream, buffers)), closing }
    }

    /// Returns the socket.
    pub fn get_ref(&self) -> &S {
        let Some((stream, _)) = &self.parts else { unreachable!("`convert` consumes `self`") };
        stream
    }

    pub(super) fn parts(&mut self) -> &mut (S, Buffers) {
        let Some(parts) = &mut self.parts else { unreachable!("`convert` consumes `self`") };
        parts
    }

    /// Returns the flag that you must set once the client has logged in.
    pub fn login_flag(&mut self) -> LoginFlag {
        self.parts().1.login.clone()
    }

    /// Wraps the same socket in another type, for example to move it to another event loop.
    ///
    /// # Errors
    /// Returns the error from `convert`.
    pub fn convert<T: AsFd>(
        mut self,
        convert: impl FnOnce(S) -> io::Result<T>,
    ) -> io::Result<Connection<T>> {
        let Some((stream, buffers)) = self.parts.take() else { unreachable!("it is taken once") };
        Ok(Connection { parts: Some((convert(stream)?, buffers)), closing: self.closing.clone() })
    }
}

impl<S: AsFd> AsFd for Connection<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.get_ref().as_fd()
    }
}

impl<S: AsFd + AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (stream, buffers) = self.parts();
        let filled = buffer.filled().len();
        let read = Pin::new(&mut *stream).poll_read(context, buffer);
        match read {
            Poll::Ready(_) => buffers.after_read(stream.as_fd(), buffer.filled().len() - filled),
            Poll::Pending => buffers.on_pending(stream.as_fd(), context),
        }
        read
    }
}

impl<S: AsFd + AsyncWrite + Unpin> Connection<S> {
    fn write_with(
        &mut self,
        context: &mut Context<'_>,
        length: usize,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let (stream, buffers) = self.parts();
        buffers.before_write(stream.as_fd(), length);
        let written = write(Pin::new(&mut *stream), context);
        if written.is_pending() {
            buffers.on_pending(stream.as_fd(), context);
        }
        written
    }
}

impl<S: AsFd + AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write_with(context, bytes.len(), |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        self.write_with(context, length, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.get_ref().is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.parts().0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.parts().0).poll_shutdown(context)
    }
}

/// The kernel keeps a closed socket's undelivered data for minutes. A client could pile up any
/// amount of it by reconnecting, so we keep such a socket open and counted until it is empty.
impl<S: AsFd> Drop for Connection<S> {
    fn drop(&mut self) {
        let Some((stream, buffers)) = self.parts.take() else { return };
        // If there is unread input, closing resets the connection, which frees everything.
        let is_delivering =
            socket::memory(&stream).is_ok_and(|it| it.undelivered > 0 && it.unread == 0);
        let copy = is_delivering.then(|| stream.as_fd().try_clone_to_owned());
        // A forked child may have a copy. As after a close, further input resets the connection.
        shut_down(&stream);
        drop(stream);
        if let Some(Ok(copy)) = copy {
            deliver_rest(copy.into(), buffers, &self.closing);
        }
        CLOSED.notify_waiters();
    }
}

fn deliver_rest(socket: std::net::TcpStream, buffers: Buffers, closing: &PendingLogins) {
    let Ok(runtime) = Handle::try_current() else { return };
    let socket = match Port::Clients.renumber(socket) {
        Ok(socket) => socket,
        Err(socket) => return reset(socket),
    };
    let (evict, evicted) = oneshot::channel::<()>();
    let place = if buffers.login.is_set() {
        (Some(closing.enter(move || drop(evict))), None)
    } else if let Ok(permit) = ANONYMOUS_DELIVERIES.try_acquire() {
        (None, Some((permit, evict)))
    } else {
        return reset(socket);
    };

    let loan = buffers.send_loan;
    runtime.spawn(async move {
        let delivered = timeout(DELIVERY_TIMEOUT, async {
            let mut interval = DELIVERY_POLL_MIN;
            while socket::memory(&socket).is_ok_and(|memory| memory.undelivered > 0) {
                sleep(interval).await;
                interval = DELIVERY_POLL_MAX.min(2 * interval);
            }
        });
        tokio::select! {
            _ = delivered => {}
            _ = evicted => {}
        }
        if socket::memory(&socket).is_ok_and(|memory| memory.undelivered > 0) {
            reset(socket);
        } else {
            drop(socket);
        }
        drop((place, loan));
        CLOSED.notify_waiters();
    });
}
