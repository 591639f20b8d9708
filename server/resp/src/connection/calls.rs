//! How a connection calls its backend.
//!
//! While a call is in flight, the connection reads ahead to collect the requests for its next
//! batch. It also cancels the call if the client has disconnected. Otherwise a pop that was waiting
//! out an election would take a job that no worker ever receives.

use super::Connection;
use super::duplex::Duplex;
use crate::backend::{Backend, Freshness, SubmitError, skip_frames};
use crate::batch::RequestBatch;
use crate::memory::Account;
use crate::scripts::Forecast;
use bytes::Bytes;
use quorate::front_end::Commands;
use quorate_store::frame::take_bytes;
use quorate_store::{Token, encode_trial};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout};

/// How often a connection checks for EOF while it waits for a write.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// If a client closes its socket after this much silence, we assume that it has given up rather
/// than just half-closed the connection.
const ABANDON_TIME: Duration = Duration::from_millis(500);
/// If it closes after waiting this long for a reply, we assume so even if it has kept sending, as
/// the callers on a shared connection do.
const SHARED_ABANDON_TIME: Duration = Duration::from_millis(800);

/// The size limit for a connection's first batch. Later batches never get a smaller limit.
pub(super) const FIRST_BATCH_BYTES: usize = 128 << 10;
/// A batch may be at most this many times larger than the previous one, in case that one was
/// unusually fast.
const GROWTH_MAX: f64 = 8.0;

/// The replies to a batch, or the error that replaces them.
pub(super) struct CallResult {
    pub(super) replies: Bytes,
    /// The length of the replies that have been rendered.
    pub(super) taken: usize,
    /// The error and its text, which every command in the batch gets as its reply.
    pub(super) error: Option<(SubmitError, String)>,
}

impl CallResult {
    /// Whether the call succeeded, and all of its replies have been taken.
    pub(super) fn is_used_up(&self) -> bool {
        self.taken == self.replies.len() && self.error.is_none()
    }
}

impl From<Result<Bytes, SubmitError>> for CallResult {
    #[inline]
    fn from(result: Result<Bytes, SubmitError>) -> Self {
        match result {
            Ok(replies) => Self { replies, taken: 0, error: None },
            Err(error) => {
                let text = error.to_string();
                Self { replies: Bytes::new(), taken: 0, error: Some((error, text)) }
            }
        }
    }
}

/// Returns the offset of the first framed reply whose command was postponed. None of the later
/// commands were executed either.
fn first_postponed(replies: &[u8]) -> Option<usize> {
    let mut rest = replies;
    loop {
        let offset = replies.len() - rest.len();
        // Most replies are longer than one byte, so we can skip decoding them.
        if let mut reply @ [_] = take_bytes(&mut rest)?
            && let Some(Token::Postponed) = Token::take(&mut reply)
        {
            return Some(offset);
        }
    }
}

/// The kind of commands in a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    Reads,
    /// Scripts and reads, which only need the log if a script changes something.
    Trial,
    /// At least one of the commands is a write.
    Writes,
    /// One attempt of a blocking pop.
    Pop,
}

/// Divides the commands of a batch among backend calls, each of which answers at least one.
pub(super) struct Calls {
    /// The commands from the first one of the latest call on.
    frames: Bytes,
    /// How many commands `frames` holds, and how many up to and including the last write and the
    /// last script.
    count: usize,
    through_writes: usize,
    through_scripts: usize,
    /// How many commands the latest call has answered.
    answered: usize,
    /// Whether that call was a trial that has stopped at a script that writes.
    has_failed_trial: bool,
}

impl Calls {
    /// The first call submits all of the commands in `batch`.
    #[inline]
    pub(super) fn new(batch: &RequestBatch) -> Self {
        let RequestBatch { count, through_writes, through_scripts, .. } = *batch;
        let (frames, answered, has_failed_trial) = Default::default();
        Self { frames, count, through_writes, through_scripts, answered, has_failed_trial }
    }

    /// Takes the commands out of `batch`, if they are still there.
    pub(super) fn take_frames(&mut self, batch: &mut RequestBatch) {
        if !batch.commands.is_empty() {
            self.frames = batch.commands.split().freeze();
        }
    }

    /// Whether there are commands, and they neither write nor run scripts.
    #[inline]
    pub(super) fn are_reads(&self) -> bool {
        self.count > 0 && self.through_writes + self.through_scripts == 0
    }

    /// Once all writes have been answered, the remaining commands don't need the log.
    fn kind(&self, forecast: &Forecast) -> CallKind {
        match (self.through_writes, self.through_scripts) {
            (0, 0) => CallKind::Reads,
            (0, _) if forecast.expects_no_change(&self.frames) => CallKind::Trial,
            _ => CallKind::Writes,
        }
    }

    pub(super) fn on_answered(&mut self) {
        self.answered += 1;
    }

    pub(super) fn has_progressed(&self) -> bool {
        self.answered > 0
    }

    /// Drops the answered commands. Returns how many to submit next, and their frames.
    fn next_call(&mut self) -> (usize, Bytes) {
        let answered = std::mem::take(&mut self.answered);
        if answered == 0 {
            return (self.count, self.frames.clone());
        }
        self.frames = skip_frames(&self.frames, answered);
        self.count -= answered;
        self.through_writes = self.through_writes.saturating_sub(answered);
        self.through_scripts = self.through_scripts.saturating_sub(answered);
        if std::mem::take(&mut self.has_failed_trial) {
            return (self.count, self.frames.clone());
        }

        // Commands that don't get executed go through the log for nothing, so we submit at most
        // twice as many as the previous call executed.
        let count = self.count.min(2 * answered);
        let length = self.frames.len() - skip_frames(&self.frames, count).len();
        (count, self.frames.slice(..length))
    }
}

/// Reads ahead once. Never resolves if the input already fills a batch of `batch_bytes`, or if
/// memory is short. Cancel safe.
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

/// Whether an outage has already delayed a write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Retry,
}

impl Attempt {
    fn after(failed_at: Option<Instant>) -> Self {
        if failed_at.is_some() { Self::Retry } else { Self::First }
    }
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

    /// Whether there is memory for the `replies` to reads, and they cannot have overtaken a
    /// subscription. `starts` is from before the call.
    #[inline]
    pub(super) fn may_use(&self, replies: &[u8], starts: u64) -> bool {
        !self.backend.broker().may_have_overtaken(starts)
            && self.account.fits(self.held_bytes() + replies.len())
    }

    /// Makes the next call for the batch's commands.
    pub(super) async fn call_next(&mut self, calls: &mut Calls) -> io::Result<CallResult> {
        calls.take_frames(&mut self.batch);
        let (count, commands) = calls.next_call();
        let mut kind = calls.kind(&self.session.statistics.forecast);
        if kind == CallKind::Trial {
            let mut outcome = self.call(kind, count, &commands).await?;
            self.session.statistics.forecast.learn(&commands, &outcome.replies, true);
            let Some(offset) = first_postponed(&outcome.replies) else { return Ok(outcome) };
            // The rest of the batch goes through the log at once, or scripts that write now and
            // then would each take two round trips.
            calls.through_writes = calls.through_scripts;
            if offset > 0 {
                calls.has_failed_trial = true;
                outcome.replies.truncate(offset);
                return Ok(outcome);
            }
            kind = CallKind::Writes;
        }
        let outcome = self.call(kind, count, &commands).await?;
        if calls.through_scripts > 0 {
            self.session.statistics.forecast.learn(&commands, &outcome.replies, false);
        }
        Ok(outcome)
    }

    /// Passes `count` commands from the batch to the backend. The outcome may hold replies for only
    /// the first few commands, but always for at least one.
    pub(super) async fn call(
        &mut self,
        call: CallKind,
        count: usize,
        commands: &Bytes,
    ) -> io::Result<CallResult> {
        if count == 0 {
            return Ok(Ok(Bytes::new()).into());
        }
        let mut failed_at = None;
        if let Some(large) = self.batch.large.take() {
            // The command's buffer becomes the log entry, so there is no copy left to retry. We
            // wait before submitting it instead.
            while self.backend.is_unavailable() {
                let error = SubmitError::Unavailable;
                if !Box::pin(self.wait_to_retry(&error, &mut failed_at)).await? {
                    return Ok(Err(error).into());
                }
            }
            return self.write(call, count, large, Attempt::after(failed_at)).await;
        }

        loop {
            let mut outcome = if matches!(call, CallKind::Reads | CallKind::Trial) {
                self.read(call, count, commands).await?
            } else {
                self.write(call, count, commands.clone().into(), Attempt::after(failed_at)).await?
            };

            if let Some((error, _)) = &outcome.error
                && Box::pin(self.wait_to_retry(error, &mut failed_at)).await?
            {
                continue;
            }

            // The leader postpones a script if the current log entry has no time or space left for
            // it.
            let Some(offset) =
                first_postponed(&outcome.replies).filter(|_| call != CallKind::Trial)
            else {
                return Ok(outcome);
            };
            if offset > 0 {
                outcome.replies.truncate(offset);
                return Ok(outcome);
            }
        }
    }

    /// Waits briefly, and returns whether to submit the commands that failed with `error` again.
    /// `failed_at` keeps the time of their first failure.
    ///
    /// # Errors
    /// Returns the stream's I/O error.
    async fn wait_to_retry(
        &mut self,
        error: &SubmitError,
        failed_at: &mut Option<Instant>,
    ) -> io::Result<bool> {
        let waited = failed_at.get_or_insert_with(Instant::now).elapsed();
        if self.shutdown.is_requested() || !self.stage.should_retry(error, waited, &self.backend) {
            return Ok(false);
        }
        let mut delay = pin!(sleep(WATCH_INTERVAL));
        let batch_bytes = self.settings.max_batch_bytes;
        while !self.io.has_ended {
            tokio::select! {
                biased;
                read = read_ahead(&mut self.io, &mut self.account, batch_bytes) => read?,
                () = &mut delay => return Ok(true),
            }
        }
        // The commands must not take effect long after the client has given up on them.
        Ok(false)
    }

    /// Returns once we know that the client has not left during an absence of this replica.
    ///
    /// # Errors
    /// See [`super::presence::Presence::confirm`].
    pub(super) async fn confirm_presence(&mut self) -> io::Result<()> {
        let Self { presence, io, account, backend, .. } = self;
        if presence.is_in_doubt(backend.absences()) {
            Box::pin(presence.confirm(io, account, backend)).await?;
        }
        Ok(())
    }

    /// Proposes commands and records whether they may have taken effect.
    async fn write(
        &mut self,
        call: CallKind,
        count: usize,
        commands: Commands,
        attempt: Attempt,
    ) -> io::Result<CallResult> {
        self.confirm_presence().await?;
        let bytes = commands.len();
        let started = (bytes >= FIRST_BATCH_BYTES / 4).then(Instant::now);
        let outcome = self.propose(call, count, commands, attempt).await?;
        if let Some(started) = started {
            let growth = self.settings.batch_time.div_duration_f64(started.elapsed());
            let next = (bytes as f64 * growth.min(GROWTH_MAX)) as usize;
            self.batch_bytes = next.max(FIRST_BATCH_BYTES).min(self.settings.max_batch_bytes);
        }

        let was_executed = matches!(outcome.error, None | Some((SubmitError::Unknown(_), _)));
        if was_executed && !(call == CallKind::Pop && outcome.is_nil()) {
            self.account.on_write();
            self.session.written_slot = self.backend.applied_slot();
        }
        Ok(outcome)
    }

    /// Proposes commands and waits for their outcome.
    ///
    /// The wait has up to three phases. Most writes finish in the first phase, which ignores the
    /// socket. If the write is slow or pipelined, the second phase reads ahead, which also detects
    /// EOF. After EOF, the third phase decides whether the client still expects a reply.
    ///
    /// A retry only has the second phase, because its client has waited long enough to give up at
    /// any moment.
    ///
    /// # Errors
    /// Fails if the client has disconnected in the meantime. Dropping the call then cancels the
    /// commands.
    async fn propose(
        &mut self,
        call: CallKind,
        count: usize,
        commands: Commands,
        attempt: Attempt,
    ) -> io::Result<CallResult> {
        let mut written = pin!(self.backend.write(count, commands));
        // We reuse one timer for many writes, because starting a new one would take a lock for
        // every batch.
        let timer = self.watch_timer.get_or_insert_with(|| Box::pin(sleep(WATCH_INTERVAL)));
        if timer.is_elapsed() {
            timer.as_mut().reset(Instant::now() + WATCH_INTERVAL);
        }
        // Without a leader, the pop has not been sent yet and can still be cancelled.
        let is_held_pop = || call == CallKind::Pop && !self.backend.has_leader();
        if attempt == Attempt::First && !is_held_pop() && !self.io.has_more_input {
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                () = &mut *timer => {}
            }
        }

        let began_at = Instant::now();
        let mut heard_at = began_at;
        let batch_bytes = self.settings.max_batch_bytes;
        while !self.io.has_ended {
            tokio::select! {
                biased;
                result = &mut written => return Ok(result.into()),
                read = read_ahead(&mut self.io, &mut self.account, batch_bytes) => {
                    self.io.has_ended |= read.is_err();
                    if !self.io.has_ended {
                        heard_at = Instant::now();
                    }
                }
                () = &mut *timer => {
                    timer.as_mut().reset(Instant::now() + WATCH_INTERVAL);
                    let confirmed =
                        self.presence.confirm(&mut self.io, &mut self.account, &self.backend);
                    tokio::select! {
                        biased;
                        result = &mut written => return Ok(result.into()),
                        confirmed = Box::pin(confirmed) => confirmed?,
                    }
                }
            }
        }

        // Cancel the write if we cannot tell a half-close from a client that has given up. That is
        // the case after an absence, and during a retry, because `heard_at` restarts with each
        // attempt.
        let is_in_doubt = || self.presence.is_in_doubt(self.backend.absences());
        if is_in_doubt() || attempt == Attempt::Retry {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // A client that closes long after its last request has probably timed out, and would never
        // receive the job that its command pops. We still have to execute any requests queued after
        // this call, unless the call is a blocking pop. In that case Redis also drops them along
        // with the client.
        let is_last = call == CallKind::Pop || self.io.input.is_empty();
        if is_last && heard_at.elapsed() >= ABANDON_TIME
            || began_at.elapsed() >= SHARED_ABANDON_TIME
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // A tool such as `nc` half-closes the socket right away but still expects the reply. But
        // that looks the same as a client that has left, so we give up if the command blocks, if
        // there is no leader, or before the replica renews the command's deadline (rule S15). We
        // then also drop the requests queued after this call, none of which has been acknowledged.
        let patience = self.settings.request_timeout.saturating_sub(3 * WATCH_INTERVAL);
        loop {
            let grace = if is_held_pop() { Duration::ZERO } else { WATCH_INTERVAL };
            if let Ok(result) = timeout(grace, &mut written).await {
                return Ok(result.into());
            }
            let is_stuck = !self.backend.has_leader() || began_at.elapsed() >= patience;
            if call == CallKind::Pop || is_stuck || is_in_doubt() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Reads ahead while the backend answers.
    async fn read_once(
        &mut self,
        count: usize,
        queries: &[u8],
        freshness: Freshness,
    ) -> Result<Bytes, SubmitError> {
        let mut answered = pin!(self.backend.read(count, queries, freshness));
        let batch_bytes = 2 * self.batch_bytes;
        while self.io.has_more_input {
            tokio::select! {
                biased;
                result = &mut answered => return result,
                read = read_ahead(&mut self.io, &mut self.account, batch_bytes) => {
                    self.io.has_ended |= read.is_err();
                }
            }
        }
        answered.await
    }

    /// Executes reads. If there is no memory for the replies, the reads are retried once memory is
    /// available. They are also retried, at most once, if they may have overtaken a subscription
    /// (see `pubsub/position.rs`).
    async fn read(
        &mut self,
        call: CallKind,
        count: usize,
        queries: &Bytes,
    ) -> io::Result<CallResult> {
        let trial = (call == CallKind::Trial).then(|| encode_trial(queries));
        let (count, queries, freshness) = match &trial {
            // A script that finds nothing to change must not have missed an earlier write.
            Some(trial) => (1, trial, Freshness::Linearizable),
            None => (count, queries, self.session.freshness),
        };
        let (mut first, starts) = self.first_read.take().map(|it| *it).unzip();
        let mut starts = Some(starts.unwrap_or_else(|| self.backend.broker().starts()));
        loop {
            let result = match first.take() {
                Some(result) => result,
                None => self.read_once(count, queries, freshness).await,
            };
            if let Some(starts) = starts.take()
                && result.is_ok()
                && self.backend.broker().has_overtaken(starts).await
            {
                continue;
            }

            let bytes = self.held_bytes() + result.as_ref().map_or(0, Bytes::len);
            if self.account.fits(bytes) {
                // A trial's only reply holds the replies to its commands.
                let unwrap = |it: Bytes| it.slice_ref(take_bytes(&mut &it[..]).unwrap_or_default());
                return Ok(if trial.is_some() { result.map(unwrap) } else { result }.into());
            }

            drop(result);
            self.account.wait_for(bytes).await?;
            self.account.set(bytes);
        }
    }
}
