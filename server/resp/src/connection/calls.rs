//! The calls of a connection to its backend.
//!
//! A connection has no rule of its own for outages. The replica rejects a command that has not left
//! it, and voids one that comes too late. All that the connection adds is to give up a command
//! whose client has gone: a pop that waited for an election would take a job that nobody receives.

use super::Connection;
use crate::backend::{Backend, SubmitError};
use bytes::Bytes;
use quorate::Commands;
use quorate_store::repeatable_from;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, sleep, timeout};

/// How long a script is sent again while those of other clients fill the log entries.
const REPEAT_TIME: Duration = Duration::from_secs(10);
/// Interval at which a connection that waits for a write looks for the end of its stream.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// A stream that ends after this much silence was abandoned, and not just closed for writing.
const ABANDON_TIME: Duration = Duration::from_millis(500);
/// A connection that waits reads no more than this. The end of the stream is behind all requests.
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
    /// Passes `count` commands of the batch to the backend.
    pub(super) async fn call(
        &mut self,
        call: Call,
        count: usize,
        commands: &Bytes,
    ) -> io::Result<Outcome> {
        if count == 0 {
            return Ok(Ok(Bytes::new()).into());
        }
        if call == Call::Reads {
            return self.read(count, commands).await;
        }
        // A large `SET` is alone in its batch, in a buffer of its own: there is no script to
        // send again.
        if let Some(large) = self.batch.large.take() {
            return self.write(call, count, large).await;
        }

        // A script that had no room in its log entry counts as not answered, and is sent again:
        // queues take any error for a failure of the job.
        let outcome = self.write(call, count, commands.clone().into()).await?;
        if repeatable_from(commands, &outcome.replies).is_some() {
            return Box::pin(self.repeat(count, commands, outcome)).await;
        }
        Ok(outcome)
    }

    /// Proposes commands, and waits for their outcome.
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
        // however slow the command is, unless that blocks or has no leader to go to.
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

    /// Sends commands again until the first one is executed, and drops the replies of those that
    /// can follow in another call.
    ///
    /// The connections take turns, the oldest first. Otherwise the leader would run all waiting
    /// scripts for each log entry, and keep only a few.
    async fn repeat(
        &mut self,
        count: usize,
        commands: &Bytes,
        mut outcome: Outcome,
    ) -> io::Result<Outcome> {
        let is_refused = |outcome: &Outcome| repeatable_from(commands, &outcome.replies) == Some(0);
        let started = Instant::now();
        let statistics = Arc::clone(&self.session.statistics);
        if is_refused(&outcome)
            && let Ok(_turn) = timeout(REPEAT_TIME, statistics.script_retries.lock()).await
        {
            while is_refused(&outcome) && started.elapsed() < REPEAT_TIME {
                outcome = self.write(Call::Writes, count, commands.clone().into()).await?;
            }
        }

        if let Some(length @ 1..) = repeatable_from(commands, &outcome.replies) {
            outcome.replies.truncate(length);
        }
        Ok(outcome)
    }

    /// Answers reads. If there is no memory for the replies, they are repeated when there is. They
    /// are also repeated, once, if they may have overtaken a subscription (`pubsub/position.rs`).
    pub(super) async fn read(&mut self, count: usize, queries: &Bytes) -> io::Result<Outcome> {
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
