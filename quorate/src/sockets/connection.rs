//! An accepted connection, whose kernel memory is counted until the kernel has freed it.

use super::Port;
use super::buffers::{Buffers, Loan, LoginFlag, Pool};
use quorate_ffi::socket;
use quorate_transport_tcp::connections::reset;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// How long a client has to receive the rest of its replies after we have closed its connection.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A permit for each closed connection that may still be delivering replies.
static DELIVERIES: Semaphore = Semaphore::const_new(64);

/// A stream whose kernel buffers grow only after a login, and within the process's limit.
#[derive(Debug)]
pub struct Connection<S: AsFd = TcpStream> {
    /// Only `None` while the connection is being converted.
    pub(super) parts: Option<(S, Buffers)>,
}

impl<S: AsFd> Connection<S> {
    pub(super) fn new(stream: S, pool: &'static Pool) -> Self {
        let buffers = Buffers::new(stream.as_fd(), pool);
        Self { parts: Some((stream, buffers)) }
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
        Ok(Connection { parts: Some((convert(stream)?, buffers)) })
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
            Poll::Ready(_) => buffers.on_transfer(stream.as_fd(), buffer.filled().len() - filled),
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
        buffers.on_transfer(stream.as_fd(), length);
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
        let Some((stream, buffers)) = &mut self.parts else { return };
        // If there is unread input, closing resets the connection, which frees everything.
        if socket::memory(&*stream).is_ok_and(|it| it.undelivered > 0 && it.unread == 0)
            && let Ok(copy) = stream.as_fd().try_clone_to_owned()
        {
            deliver_rest(copy.into(), buffers.loan.take());
        }
    }
}

fn deliver_rest(socket: std::net::TcpStream, loan: Loan) {
    let Ok(runtime) = Handle::try_current() else { return };
    let permit = match DELIVERIES.try_acquire() {
        Ok(permit) if Port::Clients.may_use(&socket) => Some(permit),
        _ => None,
    };
    // This only fails if the connection has already ended.
    let _ = socket.shutdown(Shutdown::Write);
    if permit.is_none() {
        return reset(socket);
    }
    runtime.spawn(async move {
        let delivered = async {
            while socket::memory(&socket).is_ok_and(|memory| memory.undelivered > 0) {
                sleep(DELIVERY_POLL_INTERVAL).await;
            }
        };
        if timeout(DELIVERY_TIMEOUT, delivered).await.is_err() {
            reset(socket);
        }
        drop((permit, loan));
    });
}
