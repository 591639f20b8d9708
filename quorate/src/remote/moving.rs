//! Moves a busy connection to the replica's thread, which saves two thread switches per request.

use crate::sockets::{Connection, EventLoop, LoopSocket};
use parking_lot::Mutex;
use quorate_transport_tcp::connections::shut_down;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// A connection is busy once it has sent this many requests within [`BUSY_TIME`]. Subscribers and
/// idle sessions never are, so however many there are, they don't delay commits.
const BUSY_REQUESTS: u32 = 32;
const BUSY_TIME: Duration = Duration::from_millis(100);

/// Moves the task of one connection. The socket moves on its next read or write.
#[derive(Debug)]
pub(super) struct Mover {
    event_loop: Arc<EventLoop>,
    is_in_loop: AtomicBool,
    requests: AtomicU32,
    /// Notified after every [`BUSY_REQUESTS`].
    on_requests: Notify,
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Lends work to the event loop. Dropping this waits for a poll that is in progress, so the work
/// never outlives the runtime that provides its timers.
struct Loan(Arc<Mutex<Option<Work>>>);

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

impl Mover {
    pub(super) fn new(event_loop: Arc<EventLoop>) -> Arc<Self> {
        let (is_in_loop, requests, on_requests) = Default::default();
        Arc::new(Self { event_loop, is_in_loop, requests, on_requests })
    }

    /// Counts a batch of commands or queries.
    pub(super) fn on_request(&self) {
        if (self.requests.fetch_add(1, Relaxed)).is_multiple_of(BUSY_REQUESTS) {
            self.on_requests.notify_one();
        }
    }

    async fn until_busy(&self) {
        self.on_requests.notified().await;
        loop {
            let start = Instant::now();
            self.on_requests.notified().await;
            if start.elapsed() <= BUSY_TIME {
                return;
            }
        }
    }

    /// Runs `work` on the calling task until the connection is busy, then moves it to the event
    /// loop. If the replica stops, `work` resumes on the calling task to notify the client.
    pub(super) async fn run(&self, mut work: Work) {
        tokio::select! {
            () = &mut work => return,
            () = self.until_busy() => {}
        }

        self.is_in_loop.store(true, Relaxed);
        let loan = Loan(Arc::new(Mutex::new(Some(work))));
        let lent = Arc::clone(&loan.0);
        let task = self.event_loop.executor().spawn(poll_fn(move |context| {
            let mut work = lent.lock();
            work.take_if(|work| work.as_mut().poll(context).is_ready());
            if work.is_some() { Poll::Pending } else { Poll::Ready(()) }
        }));
        tokio::select! {
            () = task => return,
            () = self.event_loop.stopped() => {}
        }

        let work = loan.0.lock().take();
        self.is_in_loop.store(false, Relaxed);
        if let Some(work) = work {
            work.await;
        }
    }
}

/// A socket that is polled by whichever thread has its connection's task. Like a
/// [`Socket`](super::Socket), it is shut down when it is dropped.
pub(super) struct MovingSocket {
    /// `None` after a failed move.
    place: Option<Place>,
    mover: Arc<Mover>,
}

enum Place {
    Runtime(Connection),
    Loop(Connection<LoopSocket>),
}

impl MovingSocket {
    pub(super) fn new(socket: Connection, mover: Arc<Mover>) -> Self {
        Self { place: Some(Place::Runtime(socket)), mover }
    }

    fn io(&mut self) -> io::Result<Pin<&mut dyn super::Duplex>> {
        let is_in_loop = self.mover.is_in_loop.load(Relaxed);
        match self.place.take_if(|place| matches!(place, Place::Loop(_)) != is_in_loop) {
            Some(Place::Runtime(socket)) => {
                let socket = socket.convert(|socket| self.mover.event_loop.adopt(socket))?;
                self.place = Some(Place::Loop(socket));
            }
            Some(Place::Loop(socket)) => {
                self.place = Some(Place::Runtime(socket.convert(LoopSocket::release)?));
            }
            None => {}
        }
        Ok(Pin::new(match self.place.as_mut().ok_or(io::ErrorKind::NotConnected)? {
            Place::Runtime(socket) => socket,
            Place::Loop(socket) => socket,
        }))
    }
}

impl Drop for MovingSocket {
    fn drop(&mut self) {
        match &self.place {
            Some(Place::Runtime(socket)) => shut_down(socket),
            Some(Place::Loop(socket)) => shut_down(socket),
            None => {}
        }
    }
}

impl AsyncRead for MovingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for MovingSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_shutdown(context)
    }
}
