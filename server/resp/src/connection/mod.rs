//! The request loop of one connection.
//!
//! One socket read is parsed into one [`Batch`], executed with at most one backend call, and
//! answered with one socket write. The connection reads nothing in the meantime, so a client that
//! does not read its replies occupies the memory of one batch and its replies.

mod blocking;
pub(crate) mod event_loop;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod local_writes;
mod tally;

use crate::backend::{Backend, SubmitError, skip_frames};
use crate::batch::{Batch, Slot};
use crate::commands::{local, quorate_command};
use crate::connection::event_loop::Socket;
use crate::memory::Account;
use crate::renderer::Renderer;
use crate::session::{Flow, Session};
use crate::settings::Settings;
use crate::wire::parser::Parser;
use bytes::{Buf, Bytes, BytesMut};
use quorate_store::repeatable_from;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tally::Tally;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

/// Read buffer of an idle connection.
const IDLE_BUFFER_BYTES: usize = 2 * 1024;
/// Read buffer of a connection whose reads fill the idle buffer.
const BUSY_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum length of a request before `AUTH`.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;
/// Maximum time to read from a closing connection.
const LINGER: Duration = Duration::from_secs(1);
/// How long a script is sent again while those of other clients fill the log entries.
const REPEAT_TIME: Duration = Duration::from_secs(10);
/// With more connections than this, an idle one keeps no larger buffers than a new one.
const BUFFERED_CONNECTIONS_MAX: u64 = 256;

/// What an argument counts for while it is executed: its position, and a short reply.
const ARGUMENT_BYTES: usize = 16;

/// One client connection.
#[derive(Debug)]
pub struct Connection<S, B> {
    stream: S,
    backend: B,
    session: Session,
    settings: Arc<Settings>,
    parser: Parser,
    input: BytesMut,
    output: BytesMut,
    batch: Batch,
    tally: Tally,
    account: Account,
    /// Whether the last read filled the buffer, so that more input is likely.
    has_more_input: bool,
    shutdown: watch::Receiver<bool>,
}

/// The replies to a batch, or the error in their place.
struct Outcome {
    replies: Bytes,
    error: Option<String>,
}

impl From<Result<Bytes, SubmitError>> for Outcome {
    fn from(result: Result<Bytes, SubmitError>) -> Self {
        let error = result.as_ref().err().map(SubmitError::to_string);
        Self { replies: result.unwrap_or_default(), error }
    }
}

impl<B: Backend> Connection<TcpStream, B> {
    /// The same as [`Connection::serve`], but on the replica's thread while the client sends only
    /// store commands.
    pub(crate) async fn serve_plaintext(mut self) -> io::Result<()> {
        let Some(event_loop) = self.settings.event_loop.clone() else { return self.serve().await };

        while self.serve_while(|batch| !batch.has_streak()).await? {
            let mut moved = self.convert(|stream| event_loop.adopt(stream))?;
            let served = event_loop.spawn(async move {
                let is_open = moved.serve_while(Batch::has_streak).await?;
                io::Result::Ok(is_open.then_some(moved))
            });
            let Some(moved) = served.await? else { break };
            self = moved.convert(Socket::release)?;
        }
        Ok(())
    }
}

impl<S, B> Connection<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    B: Backend,
{
    /// A connection before its first request. It closes after the current batch when `shutdown`
    /// becomes true or loses its sender.
    pub fn new(stream: S, backend: B, session: Session, shutdown: watch::Receiver<bool>) -> Self {
        let settings = Arc::clone(&session.settings);
        Connection {
            stream,
            parser: Parser::new(backend.size_limits().parser_limits()),
            backend,
            account: Account::new(Arc::clone(&session.statistics.memory), session.client.id),
            settings,
            session,
            input: BytesMut::new(),
            output: BytesMut::new(),
            batch: Batch::default(),
            tally: Tally::default(),
            has_more_input: false,
            shutdown,
        }
    }

    /// Serves requests until the client disconnects, sends `QUIT`, violates the protocol or exceeds
    /// a timeout.
    ///
    /// # Errors
    /// The error of the stream, or `TimedOut`.
    pub async fn serve(mut self) -> io::Result<()> {
        self.serve_while(|_| true).await.map(drop)
    }

    /// Serves batches while `condition` holds. Returns whether the connection is still open.
    async fn serve_while(&mut self, condition: fn(&Batch) -> bool) -> io::Result<bool> {
        while condition(&self.batch) {
            // A request takes more memory once it is parsed.
            self.account.wait_for_room().await?;
            let started = Instant::now();
            let needs_input = self.fill_batch();
            let is_blocking = self.session.blocking.is_some();
            if is_blocking {
                self.session.update_client(started);
            }
            if self.batch.has_commands() && self.session.subscriber.is_none() {
                self.batch.extend_streak();
            }
            if self.session.is_confirming() {
                self.session.submit_subscriptions(&self.backend);
                if !needs_input || !self.batch.slots.is_empty() {
                    Box::pin(self.send_confirmations()).await?;
                }
            }
            self.execute_batch().await?;
            self.tally.finish(&mut self.session, (!is_blocking).then_some(started));
            if std::mem::take(&mut self.session.awaits_report) {
                Box::pin(self.backend.broker().reported()).await;
            }
            if let Some(delay) = self.session.login_delay.take() {
                sleep(delay).await;
            }
            quorate_command::complete(&mut self.session, &self.backend, &mut self.output).await;
            self.session.watch_changes(self.backend.broker(), &mut self.output).await;
            self.session.put_messages(&mut self.output);
            self.write_output().await?;

            if let Some(mut stream) = self.session.stream.take() {
                while let Some(piece) = stream.recv().await {
                    self.output.extend_from_slice(&piece);
                    self.write_output().await?;
                }
                self.session.closing = true;
            }
            if self.session.closing {
                self.input = BytesMut::new();
                close(&mut self.stream, self.backend.size_limits().max_request_bytes).await;
                return Ok(false);
            }
            if needs_input {
                self.shrink();
                if !self.read_input().await? {
                    Box::pin(self.send_confirmations()).await?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Waits until all changes of the subscriptions are confirmed, and sends messages meanwhile.
    async fn send_confirmations(&mut self) -> io::Result<()> {
        while self.session.is_confirming() {
            self.session.put_messages(&mut self.output);
            self.write_output().await?;
            if self.session.is_confirming() {
                self.session.has_messages().await;
            }
        }
        Ok(())
    }

    /// The same connection over another type of stream.
    fn convert<T>(self, convert: impl FnOnce(S) -> io::Result<T>) -> io::Result<Connection<T, B>> {
        Ok(Connection {
            stream: convert(self.stream)?,
            backend: self.backend,
            session: self.session,
            settings: self.settings,
            parser: self.parser,
            input: self.input,
            output: self.output,
            batch: self.batch,
            tally: self.tally,
            account: self.account,
            has_more_input: self.has_more_input,
            shutdown: self.shutdown,
        })
    }

    /// Parses the input into the batch. Returns whether the next request needs more input.
    fn fill_batch(&mut self) -> bool {
        let Connection { session, batch, parser, backend, .. } = self;
        parser.set_limits(backend.size_limits().parser_limits());
        let mut consumed = 0;
        let needs_input = loop {
            if batch.requests >= self.settings.max_batch_commands || session.is_interrupted() {
                break false;
            }

            let input = &self.input[consumed..];
            let length = match parser.next(input) {
                Ok(Some(length)) => length,
                Ok(None) => {
                    let length = input.len().max(parser.expected_bytes());
                    if length > UNAUTHENTICATED_BYTES_MAX && session.user().is_none() {
                        session.protocol_error("unauthenticated request is too long", batch);
                        break false;
                    }
                    break true;
                }
                Err(violation) => {
                    session.protocol_error(&violation.to_string(), batch);
                    break false;
                }
            };

            let args = parser.args(input);
            batch.arguments += args.len();
            let work = batch.work;
            let flow = session.accept(args, batch, backend, local::run);
            if flow != Flow::Defer {
                consumed += length;
                if let Some(spec) = session.command {
                    self.tally.add(spec, args, batch.work - work);
                }
            }
            if flow != Flow::Continue {
                break false;
            }
        };

        self.input.advance(consumed);
        parser.shrink();
        session.statistics.commands.fetch_add(batch.requests as u64, Ordering::Relaxed);
        session.statistics.input_bytes.fetch_add(consumed as u64, Ordering::Relaxed);
        if consumed > self.kept_bytes().max(IDLE_BUFFER_BYTES) && self.input.len() < consumed {
            // The rest would keep the whole buffer alive.
            self.input = BytesMut::from(&self.input[..]);
        }
        needs_input
    }

    /// Executes the batch and writes all replies into the output buffer.
    ///
    /// The backend ends a call when its replies are long, and has not executed the commands behind
    /// them. These follow in another call, after the client has received the replies so far.
    async fn execute_batch(&mut self) -> io::Result<()> {
        let Batch { count, through_writes, .. } = self.batch;
        let mut commands = self.batch.commands.split().freeze();
        let request_bytes = commands.len()
            + self.batch.large.as_ref().map_or(0, |large| large.len())
            + self.batch.locals.len()
            + self.batch.slots.len() * size_of::<Slot>()
            + self.batch.arguments * ARGUMENT_BYTES;
        self.account.set(self.held_bytes() + request_bytes);
        let mut outcome = match self.session.blocking.take() {
            // Boxed, since every connection would otherwise take the memory of this future.
            Some(blocking) => Box::pin(self.block(*blocking)).await?,
            None => self.call(count, through_writes > 0, &commands).await?,
        };

        // `first` is the first command of the last call, `next` the next one to answer.
        let mut first = 0;
        let mut next = 0;
        let mut errors = self.batch.errors;
        let mut slots = std::mem::take(&mut self.batch.slots);
        for slot in slots.drain(..) {
            if slot.is_command() {
                if outcome.replies.is_empty() && outcome.error.is_none() && next > first {
                    drop(outcome);
                    self.write_output().await?;
                    commands = skip_frames(&commands, next - first);
                    outcome = self.call(count - next, next < through_writes, &commands).await?;
                    first = next;
                }
                next += 1;
            }

            let start = self.output.len();
            let is_command = slot.is_command();
            let mut renderer = Renderer {
                replies: &outcome.replies,
                error: outcome.error.as_deref(),
                session: &mut self.session,
                backend: &self.backend,
                out: &mut self.output,
            };
            renderer.slot(slot, &mut self.batch.locals);
            outcome.replies.advance(outcome.replies.len() - renderer.replies.len());
            errors += u64::from(is_command && self.output.get(start) == Some(&b'-'));
        }

        self.session.statistics.errors.fetch_add(errors, Ordering::Relaxed);
        self.batch.slots = slots;
        self.batch.clear();
        self.batch.shrink(self.kept_bytes());
        Ok(())
    }

    /// Passes commands of the batch to the backend.
    async fn call(&mut self, count: usize, writes: bool, commands: &Bytes) -> io::Result<Outcome> {
        if count == 0 {
            return Ok(Ok(Bytes::new()).into());
        }
        if !writes {
            return self.read(count, commands).await;
        }
        if let Some(large) = self.batch.large.take() {
            return Ok(self.backend.write(count, large).await.into());
        }

        // A script that had no room in its log entry counts as not answered, and is sent again:
        // queues take any error for a failure of the job.
        let mut outcome: Outcome = self.backend.write(count, commands.clone().into()).await.into();
        if repeatable_from(commands, &outcome.replies).is_some() {
            outcome = Box::pin(self.repeat(count, commands, outcome)).await;
        }
        Ok(outcome)
    }

    /// Sends commands again until the first one is executed, and drops the replies of those that
    /// can follow in another call.
    ///
    /// The connections take turns, the oldest first. Otherwise the leader would run all waiting
    /// scripts for each log entry, and keep only a few.
    async fn repeat(&mut self, count: usize, commands: &Bytes, mut outcome: Outcome) -> Outcome {
        let is_refused = |outcome: &Outcome| repeatable_from(commands, &outcome.replies) == Some(0);
        let started = Instant::now();
        if is_refused(&outcome)
            && let Ok(_turn) = timeout(REPEAT_TIME, self.session.statistics.repetition.lock()).await
        {
            while is_refused(&outcome) && started.elapsed() < REPEAT_TIME {
                outcome = self.backend.write(count, commands.clone().into()).await.into();
            }
        }

        if let Some(length @ 1..) = repeatable_from(commands, &outcome.replies) {
            outcome.replies.truncate(length);
        }
        outcome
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

    /// What the connection holds between two batches.
    fn held_bytes(&self) -> usize {
        self.input.len()
            + self.parser.held_bytes()
            + self.output.len()
            + self.session.queued_bytes()
    }

    /// The size of the empty buffers that a connection may keep.
    fn kept_bytes(&self) -> usize {
        let connected = self.session.statistics.connected.load(Ordering::Relaxed);
        if connected > BUFFERED_CONNECTIONS_MAX { 0 } else { BUSY_BUFFER_BYTES }
    }

    /// Sends the replies. Fails if the client accepts no byte within the write timeout.
    async fn write_output(&mut self) -> io::Result<()> {
        let limit = self.settings.write_timeout;
        let is_large = self.output.len() > BUSY_BUFFER_BYTES;
        self.session.statistics.output_bytes.fetch_add(self.output.len() as u64, Ordering::Relaxed);
        self.account.hold(self.held_bytes());
        while !self.output.is_empty() {
            let written = tokio::select! {
                biased;
                written = timeout(limit, self.stream.write(&self.output)) => written,
                error = self.session.is_disconnected() => return Err(error),
                error = self.account.is_evicted() => return Err(error),
            };
            match written?? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.output.advance(count),
            }
        }
        if is_large {
            self.output = BytesMut::new();
        }
        self.account.set(self.held_bytes());
        // A TLS stream still has the last records.
        timeout(limit, self.stream.flush()).await?
    }

    /// Reads more input, or waits for messages. Returns `false` at the end of the stream and at
    /// shutdown.
    async fn read_input(&mut self) -> io::Result<bool> {
        let expected = self.parser.expected_bytes().saturating_sub(self.input.len());
        let is_busy = self.has_more_input && !self.input.is_empty();
        let expected = expected.max(if is_busy { BUSY_BUFFER_BYTES } else { 0 });
        let needed = self.held_bytes() + expected;
        self.account.wait_for(needed).await?;
        self.account.hold(needed);
        self.input.reserve(expected.max(IDLE_BUFFER_BYTES));
        let free_bytes = self.input.capacity() - self.input.len();

        let login_deadline = self.session.login_deadline();
        let idle = async {
            match self.settings.idle_timeout {
                _ if let Some(deadline) = login_deadline => sleep_until(deadline.into()).await,
                Some(limit) if self.session.subscriber.is_none() => sleep(limit).await,
                _ => std::future::pending().await,
            }
        };
        let count = tokio::select! {
            biased;
            _ = self.shutdown.wait_for(|down| *down) => return Ok(false),
            error = self.account.is_evicted() => return Err(error),
            count = self.stream.read_buf(&mut self.input) => count?,
            () = self.session.has_messages() => return Ok(true),
            () = idle => return Err(io::ErrorKind::TimedOut.into()),
        };

        if login_deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.has_more_input = count == free_bytes;
        self.account.set(self.held_bytes());
        Ok(count > 0)
    }

    /// Releases large buffers before the connection idles.
    fn shrink(&mut self) {
        let kept = self.kept_bytes();
        if self.input.is_empty() && self.input.capacity() > kept.max(IDLE_BUFFER_BYTES) {
            self.input = BytesMut::new();
        }
        if self.output.capacity() > kept {
            self.output = BytesMut::new();
        }
    }
}

/// Closes after the last reply. Closing with unread input would reset the connection, and the
/// client would lose the reply. Up to `bytes_max` bytes of input are therefore discarded.
pub(crate) async fn close(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes_max: usize) {
    let drained = async {
        stream.shutdown().await?;
        let mut input = BytesMut::with_capacity(BUSY_BUFFER_BYTES);
        let mut left = bytes_max;
        while left > 0 {
            input.clear();
            match stream.read_buf(&mut input).await? {
                0 => break,
                count => left = left.saturating_sub(count),
            }
        }
        io::Result::Ok(())
    };
    // A client that is still sending after this time loses the reply.
    let _ = timeout(LINGER, drained).await;
}
