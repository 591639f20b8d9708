//! [`LentSocket`], a client's TCP socket that a waiting caller can poll.

use super::shared_tasks::SharedTasks;
use crate::sockets::nonblocking::{pending_if_blocked, read_once};
use parking_lot::Mutex;
use quorate_transport_tcp::connections::shut_down;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use std::io::{self, IoSlice};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The socket that a client's task is waiting for, if any.
#[derive(Debug, Default)]
pub(super) struct Watch(Mutex<Option<Watched>>);

#[derive(Debug)]
struct Watched {
    stream: Arc<TcpStream>,
    task: Waker,
    is_readable: bool,
    waits_to_write: bool,
}

impl Watch {
    pub(super) fn has_socket(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Wakes the task, so that it notices who polls its socket now.
    pub(super) fn wake(&self) {
        let task = self.0.lock().as_ref().map(|watched| watched.task.clone());
        task.into_iter().for_each(Waker::wake);
    }

    /// Waits up to `timeout` for the socket, and wakes the task if it is ready. Returns whether it
    /// was.
    pub(super) fn poll(&self, timeout: Duration) -> bool {
        let wanted = |it: &Watched| (Arc::clone(&it.stream), it.waits_to_write);
        let Some((stream, waits_to_write)) = self.0.lock().as_ref().map(wanted) else {
            return false;
        };
        let flags = if waits_to_write { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        if poll(&mut [PollFd::new(&stream, flags)], Some(&timeout)) != Ok(1) {
            return false;
        }
        if let Some(watched) = &mut *self.0.lock() {
            (watched.is_readable, watched.waits_to_write) = (true, false);
            watched.task.wake_by_ref();
        }
        true
    }
}

/// A socket that the runtime only watches while it has its tasks. Otherwise each reply would wake
/// the runtime thread for nothing. Like a [`super::Socket`], it is shut down when it is dropped.
pub(super) struct LentSocket {
    stream: Arc<TcpStream>,
    registration: Option<AsyncFd<Arc<TcpStream>>>,
    tasks: SharedTasks,
}

impl LentSocket {
    pub(super) fn new(socket: tokio::net::TcpStream, tasks: SharedTasks) -> io::Result<Self> {
        let stream = Arc::new(socket.into_std()?);
        Ok(Self { stream, registration: None, tasks })
    }

    /// Tells the borrower what to wait for, and registers with the runtime if there is none.
    fn watch<T>(
        &mut self,
        context: &Context<'_>,
        update: impl FnOnce(&mut Watched) -> T,
    ) -> io::Result<T> {
        let mut watch = self.tasks.socket().0.lock();
        let watched = watch.get_or_insert_with(|| Watched {
            stream: Arc::clone(&self.stream),
            task: context.waker().clone(),
            is_readable: true,
            waits_to_write: false,
        });
        let updated = update(watched);
        drop(watch);

        // This comes second, so that any later change of hands wakes the task.
        if self.tasks.is_lent() {
            self.registration = None;
        } else if self.registration.is_none() {
            #[allow(deprecated, reason = "the replacement is unsafe, and this owns its socket")]
            let registration = AsyncFd::new(Arc::clone(&self.stream))?;
            self.registration = Some(registration);
        }
        Ok(updated)
    }
}

impl Drop for LentSocket {
    fn drop(&mut self) {
        let watched = self.tasks.socket().0.lock().take();
        drop(watched);
        shut_down(&self.stream);
    }
}

impl AsyncRead for LentSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let is_readable = this.watch(context, |it| std::mem::take(&mut it.is_readable))?;
        let Some(registration) = &this.registration else {
            // The borrower's polls are level-triggered, so the next one finds what is left.
            let read = if is_readable { read_once(&this.stream, buffer) } else { Poll::Pending };
            return read.map_ok(drop);
        };
        loop {
            let mut readiness = ready!(registration.poll_read_ready(context))?;
            let read = read_once(&this.stream, buffer)?;
            if read != Poll::Ready(true) {
                readiness.clear_ready();
            }
            if read.is_ready() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for LentSocket {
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            // Unlike the library's threads, a caller's thread may not have blocked `SIGPIPE`.
            let control = &mut SendAncillaryBuffer::default();
            let sent = sendmsg(&self.stream, slices, control, SendFlags::NOSIGNAL);
            if let sent @ Poll::Ready(_) = pending_if_blocked(sent.map_err(io::Error::from)) {
                return sent;
            }
            self.watch(context, |watched| watched.waits_to_write = true)?;
            let Some(registration) = &self.registration else { return Poll::Pending };
            ready!(registration.poll_write_ready(context))?.clear_ready();
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.shutdown(Shutdown::Write))
    }
}
