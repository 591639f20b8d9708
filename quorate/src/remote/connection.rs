//! Passes bytes between a client's stream and its [`Calls`].

use super::calls::{Admission, Calls, PortShare, TICK};
use crate::sockets::Duplex;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::AsyncReadExt;
use tokio::time::{Sleep, sleep};

struct Connection {
    calls: Calls,
    /// `None` once it has failed.
    stream: Option<Box<dyn Duplex>>,
    /// Whether the client may still send requests.
    is_reading: bool,
    /// Whether the stream may hold bytes back, as TLS does.
    must_flush: bool,
    tick: Option<Pin<Box<Sleep>>>,
}

/// Serves a client until it has left and its commands have ended. One task must do all the polling.
pub(super) async fn serve(stream: Box<dyn Duplex>, admission: Admission, port: Arc<PortShare>) {
    let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let calls = Calls::on_port(port, admission, waker);
    let is_reading = !calls.is_refused();
    let mut connection =
        Connection { calls, stream: Some(stream), is_reading, must_flush: false, tick: None };
    poll_fn(|context| connection.poll(context)).await;
}

impl Connection {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.transfer(context).is_err() {
            (self.stream, self.is_reading, self.must_flush) = (None, false, false);
            self.calls.cancel_reads();
        }
        // A client that has stopped sending still gets the replies to its commands. If it has gone,
        // the commands still run.
        if self.stream.is_none() {
            self.calls.poll();
            self.calls.discard_output();
        }
        let is_done = !self.is_reading && self.calls.is_empty() && !self.is_blocked();
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    }

    fn is_blocked(&self) -> bool {
        self.must_flush || self.calls.has_output()
    }

    /// Does all that is possible without waiting.
    fn transfer(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.stream.is_none() {
            return Ok(());
        }
        loop {
            if self.tick.take_if(|tick| tick.is_elapsed()).is_some() {
                self.calls.on_tick(self.is_blocked())?;
            }
            self.send(context)?;
            if self.is_reading && self.receive(context)? && self.calls.has_news() {
                continue;
            }
            if self.tick.is_some() || !self.calls.needs_ticks() && !self.must_flush {
                return Ok(());
            }
            if self.tick.insert(Box::pin(sleep(TICK))).as_mut().poll(context).is_pending() {
                return Ok(());
            }
        }
    }

    fn send(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        self.calls.poll();
        while self.calls.has_output() {
            self.must_flush = true;
            let written = self.calls.output(|pieces| {
                match Pin::new(&mut **stream).poll_write_vectored(context, pieces) {
                    Poll::Pending => Err(None),
                    Poll::Ready(Ok(0)) => Err(Some(io::ErrorKind::WriteZero.into())),
                    Poll::Ready(written) => written.map_err(Some),
                }
            });
            if let Err(error) = written {
                return error.map_or(Ok(()), Err);
            }
            self.calls.poll();
        }
        if self.must_flush {
            self.must_flush = Pin::new(&mut **stream).poll_flush(context)?.is_pending();
        }
        Ok(())
    }

    /// Submits all that has arrived, as far as there is room. Returns whether there was anything.
    fn receive(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let Some(stream) = &mut self.stream else { return Ok(false) };
        // Requests may have been waiting for room.
        let mut has_received = self.calls.on_input()?;
        while let Some(mut space) = self.calls.space() {
            match pin!(stream.read_buf(&mut space)).poll(context) {
                Poll::Pending => break,
                Poll::Ready(Ok(1..)) => has_received |= self.calls.on_input()?,
                // That error is a TLS client that has left without `close_notify`.
                Poll::Ready(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    return Err(error);
                }
                Poll::Ready(_) => {
                    self.is_reading = false;
                    self.calls.cancel_reads();
                    break;
                }
            }
        }
        Ok(has_received)
    }
}
