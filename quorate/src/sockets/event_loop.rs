//! An event loop that serves connections directly on the replica's thread, which saves thread
//! wake-ups on every command.
//!
//! Each connection is a task on an [`Executor`]. A socket event or a reply wakes the task, and the
//! replica's thread runs it between two iterations of its own loop. Requests go through a `Handle`,
//! just as they would on any other thread. If a slow state machine is holding up the replica's
//! thread, the connections run on the tokio runtime instead.

use super::nonblocking::{pending_if_blocked, read_once};
use crate::front_end::{Executor, FrontEnd, LocalClient};
use mio::unix::SourceFd;
use mio::{Events, Interest, Registry, Token};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io::{self, IoSlice, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;

/// Maximum number of socket events per system call.
const EVENTS_MAX: usize = 1024;
/// Sockets use their file descriptor as the token, so this value cannot collide with them.
const WAKER: Token = Token(usize::MAX);
/// How long connections may run between two iterations of the replica's loop.
const TIME_SLICE: Duration = Duration::from_millis(1);

thread_local! {
    /// The descriptor of the event loop that this thread polls before it blocks.
    static POLLS: Cell<Option<RawFd>> = const { Cell::new(None) };
}

/// Serves connections on the replica's thread.
#[derive(Debug)]
pub struct EventLoop {
    poller: Mutex<Poller>,
    registry: Registry,
    /// Indexed by file descriptor.
    sockets: Mutex<Vec<Readiness>>,
    executor: Executor,
    runtime: Handle,
    stopped: SetOnce<()>,
}

#[derive(Debug)]
struct Poller {
    poll: mio::Poll,
    events: Events,
    /// Whether the last poll may have left some events uncollected.
    has_more: bool,
}

/// A socket's readiness, as reported by its events.
#[derive(Debug, Default)]
struct Readiness {
    is_readable: bool,
    /// The peer has closed its side, so there will be no more events.
    is_closed: bool,
    task: Option<Waker>,
}

impl EventLoop {
    /// Creates an event loop with no connections. `runtime` provides the timers and the fallback
    /// threads.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn new(runtime: Handle) -> io::Result<Arc<Self>> {
        let poll = mio::Poll::new()?;
        let events = Events::with_capacity(EVENTS_MAX);
        let registry = poll.registry().try_clone()?;
        let waker = Arc::new(LoopWaker(mio::Waker::new(&registry, WAKER)?, registry.as_raw_fd()));
        Ok(Arc::new(Self {
            registry,
            poller: Mutex::new(Poller { poll, events, has_more: false }),
            sockets: Mutex::default(),
            executor: Executor::new(waker.into()),
            runtime,
            stopped: SetOnce::new(),
        }))
    }

    /// Returns the front end that a replica uses to drive this loop.
    #[must_use]
    pub fn front_end(self: Arc<Self>) -> impl FrontEnd {
        Connections { event_loop: self, is_standby: false }
    }

    /// Returns the executor whose tasks the replica's thread runs.
    #[must_use]
    pub fn executor(&self) -> &Executor {
        &self.executor
    }

    /// Resolves when the replica has stopped, after which the loop's sockets get no more events.
    pub async fn stopped(&self) {
        self.stopped.wait().await;
    }

    /// Takes a socket over from the runtime.
    ///
    /// # Errors
    /// Fails if the kernel is out of memory.
    pub fn adopt(self: &Arc<Self>, stream: tokio::net::TcpStream) -> io::Result<LoopSocket> {
        let stream = stream.into_std()?;
        let descriptor = stream.as_raw_fd();
        let index = descriptor as usize;

        let mut sockets = self.sockets.lock();
        if sockets.len() <= index {
            sockets.resize_with(index + 1, Readiness::default);
        }
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.registry.register(&mut SourceFd(&descriptor), Token(index), interest)?;
        let registration = Registration { event_loop: Arc::clone(self), index };
        Ok(LoopSocket { registration, stream, must_yield: false })
    }

    /// Collects socket events. Returns whether there is work.
    fn poll(&self, is_readable: bool) -> bool {
        POLLS.set(Some(self.registry.as_raw_fd()));
        let mut sockets = self.sockets.lock();
        // No socket was ever adopted, as at a follower without clients, so there is nothing to
        // poll.
        if sockets.is_empty() {
            return self.executor.has_tasks();
        }

        let Poller { poll, events, has_more } = &mut *self.poller.lock();
        if is_readable || *has_more {
            let is_interrupted = poll.poll(events, Some(Duration::ZERO)).is_err();
            *has_more = is_interrupted || events.iter().count() == EVENTS_MAX;
            for event in events.iter() {
                let Some(socket) = sockets.get_mut(event.token().0) else { continue };
                socket.is_readable |= event.is_readable();
                socket.is_closed |= event.is_read_closed() || event.is_error();
                socket.task.iter().for_each(Waker::wake_by_ref);
            }
        }
        *has_more || self.executor.has_tasks()
    }
}

/// Wakes the replica's thread when another thread has woken one of its tasks.
struct LoopWaker(mio::Waker, RawFd);

impl Wake for LoopWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if POLLS.get() != Some(self.1) {
            // Fails only if a wake-up is pending already.
            let _ = self.0.wake();
        }
    }
}

/// Adapts an event loop to be the front end of the replica's thread or its standby thread.
struct Connections {
    event_loop: Arc<EventLoop>,
    is_standby: bool,
}

impl FrontEnd for Connections {
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.event_loop.registry.as_fd())
    }

    fn poll(&mut self, is_readable: bool) -> bool {
        self.event_loop.poll(is_readable)
    }

    fn run(&mut self, _: &mut LocalClient) {
        let EventLoop { executor, runtime, .. } = &*self.event_loop;
        if self.is_standby {
            executor.pass_to(runtime);
        } else {
            let _timers = runtime.enter();
            executor.run_for(TIME_SLICE);
        }
    }

    fn standby(&self) -> Option<Box<dyn FrontEnd>> {
        let event_loop = Arc::clone(&self.event_loop);
        Some(Box::new(Self { event_loop, is_standby: true }))
    }
}

impl Drop for Connections {
    /// The replica has stopped. Hand the connections to the runtime, which sends the errors for any
    /// pending writes.
    fn drop(&mut self) {
        self.event_loop.executor.pass_to(&self.event_loop.runtime);
        let _ = self.event_loop.stopped.set(());
    }
}

/// A socket's entry in the event loop.
#[derive(Debug)]
struct Registration {
    event_loop: Arc<EventLoop>,
    index: usize,
}

impl Registration {
    /// Updates the socket's readiness, and registers this task to be woken by its future events.
    fn update<T>(&self, context: &Context<'_>, change: impl FnOnce(&mut Readiness) -> T) -> T {
        let readiness = &mut self.event_loop.sockets.lock()[self.index];
        readiness.task.get_or_insert_with(|| context.waker().clone());
        change(readiness)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut sockets = self.event_loop.sockets.lock();
        // The socket is still open and registered, so this cannot fail.
        let _ = self.event_loop.registry.deregister(&mut SourceFd(&(self.index as i32)));
        sockets[self.index] = Readiness::default();
    }
}

/// A socket in an [`EventLoop`], for use by one task.
#[derive(Debug)]
pub struct LoopSocket {
    /// Must be dropped before the file descriptor can be reused.
    registration: Registration,
    stream: TcpStream,
    /// Forces a yield between two reads, so that a fast client cannot starve other tasks.
    must_yield: bool,
}

impl LoopSocket {
    /// Returns the socket to the runtime.
    ///
    /// # Errors
    /// Fails if the kernel is out of memory.
    pub fn release(self) -> io::Result<tokio::net::TcpStream> {
        drop(self.registration);
        tokio::net::TcpStream::from_std(self.stream)
    }
}

impl AsFd for LoopSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl AsyncRead for LoopSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.must_yield) {
            self.registration.update(context, |socket| socket.is_readable = true);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        // Cleared before the read, so that an event during the read is not lost.
        let take = |at: &mut Readiness| std::mem::take(&mut at.is_readable) || at.is_closed;
        if !self.registration.update(context, take) {
            return Poll::Pending;
        }

        // A short read means that the socket is drained, and new data will trigger another event.
        self.must_yield = ready!(read_once(&self.stream, buffer))?;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LoopSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.registration.update(context, |_| ());
        pending_if_blocked(self.stream.write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.registration.update(context, |_| ());
        pending_if_blocked(self.stream.write_vectored(slices))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.stream.shutdown(Shutdown::Write))
    }
}
