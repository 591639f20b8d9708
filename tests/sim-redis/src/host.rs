//! The faults of a server's host that its clients notice too: a paused process, and a lost network.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Something that can be stopped for a while. Clones refer to the same thing.
#[derive(Clone)]
pub(crate) struct Stoppage(Arc<Mutex<Range<Instant>>>);

impl Stoppage {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now()..Instant::now())))
    }

    /// Schedules it for this period, counted from now.
    pub(crate) fn schedule(&self, period: Range<Duration>) {
        let now = Instant::now();
        *self.0.lock().expect("no holder panics") = now + period.start..now + period.end;
    }

    /// When it ends, if it is in effect.
    pub(crate) fn end(&self) -> Option<Instant> {
        let period = self.0.lock().expect("no holder panics");
        period.contains(&Instant::now()).then_some(period.end)
    }

    fn poll_over(&self, timer: &mut Option<Pin<Box<Sleep>>>, context: &mut Context) -> Poll<()> {
        let Some(end) = self.end() else { return Poll::Ready(()) };
        timer.insert(Box::pin(sleep_until(end))).as_mut().poll(context)
    }

    /// Runs `task`, except during this stoppage. Its timers keep running, as in a stopped process.
    pub(crate) async fn govern(self, task: impl Future<Output = ()>) {
        let (mut task, mut timer) = (pin!(task), None);
        poll_fn(|context| {
            ready!(self.poll_over(&mut timer, context));
            task.as_mut().poll(context)
        })
        .await;
    }
}

/// The server's end of a connection. What is sent during a stoppage arrives afterwards, even if the
/// client has closed its end by then, because the client's kernel retransmits it.
pub(crate) struct Socket {
    stream: DuplexStream,
    stoppage: Stoppage,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Socket {
    pub(crate) fn new(stream: DuplexStream, stoppage: Stoppage) -> Self {
        Self { stream, stoppage, timer: None }
    }

    fn poll_stream(&mut self, context: &mut Context) -> Poll<Pin<&mut DuplexStream>> {
        self.stoppage.poll_over(&mut self.timer, context).map(|()| Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context,
        buffer: &mut ReadBuf,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context)).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(context)).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
