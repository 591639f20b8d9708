//! [`LoopSocket`], a TCP socket or an RDMA stream that an event loop watches.
//!
//! It belongs to one loop for life. During the handshake, a tokio task uses it, and the loop only
//! passes its events on. After the login, the loop runs the connection itself.

use super::Connection;
use super::event_loop::EventLoop;
use super::scheduler::{Change, Work};
use mio::unix::SourceFd;
use mio::{Interest, Token};
use parking_lot::Mutex;
#[cfg(feature = "rdma")]
use quorate_transport_rdma::stream::Stream;
use rustix::net::{SendAncillaryBuffer, SendFlags};
use std::io::{self, IoSlice};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection yields after this many reads and writes, so that it cannot starve the others.
const TRANSFERS_MAX: u8 = 8;

/// What carries a connection's bytes.
pub(super) enum Medium {
    Socket(Connection<TcpStream>),
    #[cfg(feature = "rdma")]
    Stream(Arc<Stream>),
}

impl Medium {
    fn descriptor(&self) -> RawFd {
        match self {
            Self::Socket(socket) => socket.as_fd().as_raw_fd(),
            #[cfg(feature = "rdma")]
            Self::Stream(stream) => stream.as_fd().as_raw_fd(),
        }
    }
}

/// What a socket shares with its loop. The flags only count once the loop runs the connection, and
/// so only one thread uses them at a time.
pub(super) struct Signal {
    event_loop: Arc<EventLoop>,
    key: usize,
    /// The task that uses the socket until then.
    task: Mutex<Option<Waker>>,
    is_served: AtomicBool,
    is_readable: AtomicBool,
    /// The peer has closed its side, so there will be no more events.
    is_closed: AtomicBool,
    budget: AtomicU8,
    #[cfg(feature = "rdma")]
    stream: std::sync::Weak<Stream>,
    /// Whether a read has found the stream empty, and has left it to the loop to watch it.
    #[cfg(feature = "rdma")]
    is_unarmed: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.event_loop.post(Change::Wake(self.key));
    }
}

/// Whether `event` is the last one for a socket's input.
pub(super) fn is_end(event: &mio::event::Event) -> bool {
    event.is_read_closed() || event.is_error()
}

impl Signal {
    pub(super) fn on_closed(&self) {
        self.is_closed.store(true, Relaxed);
    }

    pub(super) fn on_event(&self, event: &mio::event::Event) {
        if is_end(event) {
            self.on_closed();
        } else if event.is_readable() {
            self.is_readable.store(true, Relaxed);
        }
    }

    pub(super) fn on_served(&self) {
        self.is_served.store(true, Relaxed);
        self.is_readable.store(true, Relaxed);
    }

    pub(super) fn wake_task(&self) {
        let task = self.task.lock().take();
        task.into_iter().for_each(Waker::wake);
    }

    pub(super) fn renew_budget(&self) {
        self.budget.store(TRANSFERS_MAX, Relaxed);
    }

    #[cfg(feature = "rdma")]
    pub(super) fn take_unarmed(&self) -> bool {
        self.is_unarmed.load(Relaxed) && self.is_unarmed.swap(false, Relaxed)
    }

    /// Whether the stream has input. If not and it `must_arm`, its descriptor will signal the next.
    #[cfg(feature = "rdma")]
    pub(super) fn has_input(&self, must_arm: bool) -> bool {
        let has_input = if must_arm { Stream::expect_input } else { Stream::has_input };
        self.stream.upgrade().is_some_and(|stream| has_input(&stream))
    }

    /// Has the loop run `work`, which uses this socket.
    pub(super) fn serve(&self, work: Work) {
        self.event_loop.post(Change::Serve(self.key, work));
    }

    /// Call this before each read or write. Returns whether the loop runs the connection.
    #[inline]
    fn poll_turn(&self, context: &Context<'_>) -> Poll<bool> {
        if !self.is_served.load(Relaxed) {
            *self.task.lock() = Some(context.waker().clone());
            return Poll::Ready(false);
        }
        if self.budget.load(Relaxed) == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(true)
    }

    #[inline]
    fn spend<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Poll::Pending;
        }
        self.budget.store(self.budget.load(Relaxed).saturating_sub(1), Relaxed);
        Poll::Ready(result)
    }
}

/// A socket's entry in its loop. Dropping it ends whatever the loop runs for that socket.
pub(super) struct Seat(pub(super) Arc<Signal>);

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.event_loop.post(Change::Remove(self.0.key));
    }
}

/// A socket for use by one task.
pub(super) struct LoopSocket {
    medium: Medium,
    signal: Arc<Signal>,
}

impl LoopSocket {
    /// Adds `medium` to a loop. This fails if the kernel is out of memory.
    pub(super) fn new(medium: Medium, event_loop: &Arc<EventLoop>) -> io::Result<(Self, Seat)> {
        let key = event_loop.new_key();
        let signal = Arc::new(Signal {
            event_loop: Arc::clone(event_loop),
            key,
            task: Mutex::default(),
            is_served: AtomicBool::new(false),
            is_readable: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            budget: AtomicU8::new(0),
            #[cfg(feature = "rdma")]
            stream: if let Medium::Stream(it) = &medium {
                Arc::downgrade(it)
            } else {
                <_>::default()
            },
            #[cfg(feature = "rdma")]
            is_unarmed: AtomicBool::new(false),
        });
        #[cfg(feature = "rdma")]
        if let Medium::Stream(stream) = &medium {
            stream.set_waker(Arc::clone(&signal).into());
        }

        // The loop may see events before the new entry. It wakes the task when it adds that.
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered =
            event_loop.registry.register(&mut SourceFd(&medium.descriptor()), Token(key), interest);
        event_loop.post(Change::Add(key, Arc::clone(&signal)));
        let seat = Seat(Arc::clone(&signal));
        registered.map(|()| (Self { medium, signal }, seat))
    }
}

impl Drop for LoopSocket {
    fn drop(&mut self) {
        // A copy of the descriptor would otherwise keep it registered.
        let source = &mut SourceFd(&self.medium.descriptor());
        let _ = self.signal.event_loop.registry.deregister(source);
    }
}

impl AsyncRead for LoopSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { medium, signal } = self.get_mut();
        let is_served = ready!(signal.poll_turn(context));
        match medium {
            Medium::Socket(connection) => {
                let (socket, buffers) = connection.parts();
                if !is_served || signal.is_readable.load(Relaxed) || signal.is_closed.load(Relaxed)
                {
                    let received = quorate_ffi::socket::receive(&*socket, buffer);
                    // After a short read, the socket is empty, and new data causes another event.
                    signal.is_readable.store(buffer.remaining() == 0, Relaxed);
                    if let Poll::Ready(count) = signal.spend(received) {
                        buffers.after_read(socket.as_fd(), count?);
                        return Poll::Ready(Ok(()));
                    }
                }
                buffers.on_pending(socket.as_fd(), context);
                Poll::Pending
            }
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) if is_served && !stream.has_input() => {
                signal.is_unarmed.store(true, Relaxed);
                Poll::Pending
            }
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => signal.spend(stream.append_to(buffer)).map_ok(drop),
        }
    }
}

impl AsyncWrite for LoopSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { medium, signal } = self.get_mut();
        ready!(signal.poll_turn(context));
        let (socket, buffers) = match medium {
            Medium::Socket(connection) => connection.parts(),
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => return signal.spend(stream.send(pieces)),
        };

        buffers.before_write(socket.as_fd(), pieces.iter().map(|piece| piece.len()).sum());
        let (control, flags) = (&mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL);
        let sent = match pieces {
            [bytes] => rustix::net::send(&*socket, bytes, flags),
            _ => rustix::net::sendmsg(&*socket, pieces, control, flags),
        };
        let sent = signal.spend(sent.map_err(io::Error::from));
        if sent.is_pending() {
            buffers.on_pending(socket.as_fd(), context);
        }
        sent
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.signal.poll_turn(context));
        self.signal.spend(match &self.medium {
            Medium::Socket(connection) => connection.get_ref().shutdown(Shutdown::Write),
            #[cfg(feature = "rdma")]
            Medium::Stream(stream) => stream.deliver(),
        })
    }
}
