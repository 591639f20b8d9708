//! The calls of a connection to its backend.
//!
//! A connection has no rule of its own for outages. The replica rejects a command that has not left
//! it, and voids one that comes too late. All that the connection adds is to give up a command
//! whose client has gone: a pop that waited for an election would take a job that nobody receives.

use super::Connection;
use crate::backend::{Backend, SubmitError};
use bytes::Bytes;
use quorate::front_end::Commands;
use quorate_store::Token;
use quorate_store::frame::take_bytes;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, sleep, timeout};

/// Interval at which a connection that waits for a write looks for the end of its stream.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A stream that ends after this much silence was abandoned, and not just closed for writing.
const ABANDON_TIME: Duration = Duration::from_millis(500);
/// A connection that waits keeps reading, since it sees the end of its stream only behind all
/// requests. It stops when its input has this length.
pub(super) const INPUT_BYTES_MAX: usize = 1 << 20;

/// The replies to a batch, or the error in their place.
pub(super) struct Outcome {
    pub(super) replies: Bytes,
    pub(super) error: Option<String>,
}

impl From<Result<Bytes, SubmitError>> for Outcome {
    fn from(result: Result<Bytes, SubmitError>) -> Self {
        let error = result.as_ref().err().map(SubmitError::to_string);
        Self { replies: result.unwrap_or_default(), error }
    }
}

/// The offset of the first of these framed replies whose command was postponed. No command
/// behind it was executed.
fn first_postponed(replies: &[u8]) -> Option<usize> {
    let mut rest = replies;
    loop {
        let offset = replies.len() - rest.len();
        // Most replies are longer, and need not be decoded.
        if let mut reply @ [_] = take_bytes(&mut rest)?
            && let Some(Token::Postponed) = Token::take(&mut reply)
        {
            return Some(offset);
        }
    }
}

/// What the commands of a call are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Call {
    Reads,
    /// At least one of them writes.
    Writes,
    /// One attempt of a blocking pop.
    Pop,
}

impl<S, B> Connection<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    B: Backend,
{
    /// Passes `count` commands of the batch to the backend. The outcome has the replies to the
    /// first ones, at least one.
    pub(super) async fn call(
        &mut self,
        call: Call,
        count: usize,
        commands: &Bytes,
    ) -> io::Result<Outcome> {
        if count == 0 {
            return Ok(Ok(Bytes::new()).into());
        }
        if let Some(large) = self.batch.large.take() {
            return self.write(call, count, large).await;
        }

        loop {
            let mut outcome = if call == Call::Reads {
                self.read(count, commands).await?
            } else {
                self.write(call, count, commands.clone().into()).await?
            };

            // The leader postpones a script for which a log entry has no time or room left.
            let Some(offset) = first_postponed(&outcome.replies) else {
                return Ok(outcome);
            };
            if offset > 0 {
                outcome.replies.truncate(offset);
                return Ok(outcome);
            }
        }
    }

    /// Proposes commands, and waits for their outcome.
    ///
    /// The wait has up to three phases. Most writes end in the first, which ignores the socket. A
    /// slow one then also reads from the socket, to notice the end of the stream. After that end,
    /// the last phase decides whether the client still expects the reply.
    ///
    /// # Errors
    /// If the client has gone meanwhile. Dropping the call then gives the commands up.
    async fn write(&mut self, call: Call, count: usize, commands: Commands) -> io::Result<Outcome> {
        let mut written = pin!(self.backend.write(count, commands));
        // One timer serves many writes: to start one for each would cost every batch a lock.
        let timer = self.watch_timer.get_or_insert_with(|| Box::pin(sleep(WATCH_INTERVAL)));
        if timer.is_elapsed() {
            timer.as_mut().reset(Instant::now() + WATCH_INTERVAL);
        }
        // Without a leader a pop has not left yet, and can still be withdrawn.
        let is_held_pop = || call == Call::Pop && !self.backend.has_leader();
        if !is_held_pop() {
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                () = timer => {}
            }
        }

        let mut heard_at = Instant::now();
        loop {
            if self.input.len() >= INPUT_BYTES_MAX {
                return Ok(written.await.into());
            }
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                count = self.stream.read_buf(&mut self.input) => match count {
                    Ok(1..) => heard_at = Instant::now(),
                    Ok(0) | Err(_) => break,
                }
            }
        }

        // A client that closes long after its last request has met its timeout, and would not take
        // the job that its command pops. Requests behind this call are still owed their execution,
        // except behind a blocking pop: Redis drops those with the client, too.
        let is_last = call == Call::Pop || self.input.is_empty();
        if is_last && heard_at.elapsed() >= ABANDON_TIME {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // A program such as `nc` closes its half at once, and still expects the reply. It gets it,
        // however slow the command is, unless that blocks or has no leader to go to. Those waits
        // may be long, and a closed half looks like a client that has left: during an outage, the
        // sockets of such clients would pile up. The requests behind this call are dropped then,
        // of which none was acknowledged.
        loop {
            let grace = if is_held_pop() { Duration::ZERO } else { WATCH_INTERVAL };
            if let Ok(result) = timeout(grace, &mut written).await {
                return Ok(result.into());
            }
            if call == Call::Pop || !self.backend.has_leader() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Answers reads. If there is no memory for the replies, they are repeated when there is. They
    /// are also repeated, once, if they may have overtaken a subscription (`pubsub/position.rs`).
    async fn read(&mut self, count: usize, queries: &Bytes) -> io::Result<Outcome> {
        let freshness = self.session.freshness;
        let mut starts = Some(self.backend.broker().starts());
        loop {
            let result = self.backend.read(count, queries.clone(), freshness).await;
            if let Some(starts) = starts.take()
                && result.is_ok()
                && self.backend.broker().has_overtaken(starts).await
            {
                continue;
            }

            let bytes = self.held_bytes() + result.as_ref().map_or(0, Bytes::len);
            if self.account.fits(bytes) {
                return Ok(result.into());
            }

            drop(result);
            self.account.wait_for(bytes).await?;
            self.account.set(bytes);
        }
    }
}
