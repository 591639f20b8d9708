//! The calls of a connection to its backend.
//!
//! While a call is in flight, the connection reads the requests for its next batch. It also gives
//! up a command whose client has gone: a pop that waited for an election would take a job that no
//! worker receives.

use super::Connection;
use super::duplex::Duplex;
use crate::backend::{Backend, SubmitError};
use crate::memory::Account;
use bytes::Bytes;
use quorate::front_end::Commands;
use quorate_store::Token;
use quorate_store::frame::take_bytes;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout};

/// Interval at which a connection that waits for a write looks for the end of its stream.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A stream that ends after this much silence was abandoned, and not just closed for writing.
const ABANDON_TIME: Duration = Duration::from_millis(500);

/// The size of a connection's first batch, and the lower bound of later ones.
pub(super) const FIRST_BATCH_BYTES: usize = 128 << 10;
/// A batch is at most this many times as large as the last one, in case that was unusually fast.
const GROWTH_MAX: f64 = 8.0;

/// The replies to a batch, or the error in their place.
pub(super) struct Outcome {
    pub(super) replies: Bytes,
    /// With its text, which each command of the batch gets.
    pub(super) error: Option<(SubmitError, String)>,
}

impl From<Result<Bytes, SubmitError>> for Outcome {
    fn from(result: Result<Bytes, SubmitError>) -> Self {
        let error = result.as_ref().err().map(|error| (error.clone(), error.to_string()));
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

/// Reads ahead once, unless the input already fills a batch of `batch_bytes` or memory is scarce.
/// Otherwise it never resolves. Cancel safe.
async fn read_ahead<S>(
    io: &mut Duplex<S>,
    account: &mut Account,
    batch_bytes: usize,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let before = io.input.len();
    let may_read = before == 0 || (before < batch_bytes && account.is_plentiful());
    io.read(if may_read { io.next_read_bytes() } else { 0 }).await?;
    account.add(io.input.len() - before);
    Ok(())
}

impl<S, B> Connection<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    B: Backend,
{
    /// Reads what has already arrived, up to a batch, without waiting.
    pub(super) async fn read_arrived(&mut self) -> io::Result<()> {
        while self.io.has_more_input {
            tokio::select! {
                biased;
                read = read_ahead(&mut self.io, &mut self.account, self.batch_bytes) => read?,
                () = std::future::ready(()) => break,
            }
        }
        Ok(())
    }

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

            // A request that has expired during a pause of this process gets another attempt.
            let is_rejected = outcome.error.as_ref().is_some_and(|(it, _)| it.is_temporary(false));
            if is_rejected && self.backend.was_paused() {
                sleep(WATCH_INTERVAL).await;
                continue;
            }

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

    /// Proposes commands, and notes whether they may have had an effect.
    async fn write(&mut self, call: Call, count: usize, commands: Commands) -> io::Result<Outcome> {
        let bytes = commands.len();
        let started = (bytes >= FIRST_BATCH_BYTES / 4).then(Instant::now);
        let outcome = self.propose(call, count, commands).await?;
        if let Some(started) = started {
            let growth = self.settings.batch_time.div_duration_f64(started.elapsed());
            let next = (bytes as f64 * growth.min(GROWTH_MAX)) as usize;
            self.batch_bytes = next.max(FIRST_BATCH_BYTES).min(self.settings.max_batch_bytes);
        }

        let was_executed = matches!(outcome.error, None | Some((SubmitError::Unknown(_), _)));
        if was_executed && !(call == Call::Pop && outcome.is_nil()) {
            self.resend.on_write();
            self.account.on_write();
        }
        Ok(outcome)
    }

    /// Proposes commands, and waits for their outcome.
    ///
    /// The wait has up to three phases. Most writes end in the first, which ignores the socket. A
    /// slow or pipelined one then reads ahead, and so notices the end of the stream. After that
    /// end, the last phase decides whether the client still expects the reply.
    ///
    /// # Errors
    /// If the client has gone meanwhile. Dropping the call then gives the commands up.
    async fn propose(
        &mut self,
        call: Call,
        count: usize,
        commands: Commands,
    ) -> io::Result<Outcome> {
        let mut written = pin!(self.backend.write(count, commands));
        // One timer serves many writes: to start one for each would cost every batch a lock.
        let timer = self.watch_timer.get_or_insert_with(|| Box::pin(sleep(WATCH_INTERVAL)));
        if timer.is_elapsed() {
            timer.as_mut().reset(Instant::now() + WATCH_INTERVAL);
        }
        // Without a leader a pop has not left yet, and can still be withdrawn.
        let is_held_pop = || call == Call::Pop && !self.backend.has_leader();
        if !is_held_pop() && !self.io.has_more_input {
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                () = timer => {}
            }
        }

        let mut heard_at = Instant::now();
        let batch_bytes = self.settings.max_batch_bytes;
        while !self.io.has_ended {
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                read = read_ahead(&mut self.io, &mut self.account, batch_bytes) => {
                    self.io.has_ended |= read.is_err();
                }
            }
            if !self.io.has_ended {
                heard_at = Instant::now();
            }
        }

        // After a pause of this process, we cannot tell how long ago the client has given up.
        if self.backend.was_paused() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // A client that closes long after its last request has met its timeout, and would not take
        // the job that its command pops. Requests behind this call are still owed their execution,
        // except behind a blocking pop: Redis drops those with the client, too.
        let is_last = call == Call::Pop || self.io.input.is_empty();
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
            let mut answered = pin!(self.backend.read(count, queries.clone(), freshness));
            let result = loop {
                if !self.io.has_more_input {
                    break answered.await;
                }
                let batch_bytes = 2 * self.batch_bytes;
                tokio::select! {
                    biased;
                    result = &mut answered => break result,
                    read = read_ahead(&mut self.io, &mut self.account, batch_bytes) => {
                        self.io.has_ended |= read.is_err();
                    }
                }
            };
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
