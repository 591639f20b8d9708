//! The request loop for a single connection.
//!
//! All requests that have arrived so far are parsed into one [`RequestBatch`], which usually takes
//! one backend call and one socket write. Meanwhile the connection keeps reading (`duplex.rs`), as
//! far as the client memory limit allows (`memory.rs`).
//!
//! The loop itself is `serve_while`. It calls `fill_batch`, which passes each request to the
//! session, and then `execute_batch`, which calls the backend (`calls.rs`) and renders the replies.
//! A `NextAction` says what to do after that. Only one batch is in flight at a time, which keeps a
//! client's commands in order.
//!
//! An ordinary request waits only for the socket and for the backend. So each step first tries the
//! plain way, and the futures that watch timers, memory and messages are only built if it must.

mod blocking;
mod calls;
mod duplex;
pub(crate) mod handshake;
pub(crate) mod listener;
mod outage;
mod presence;
mod shutdown;
mod tally;

use crate::backend::{Backend, SubmitError};
use crate::batch::RequestBatch;
use crate::commands::{local, quorate_command};
use crate::memory::{Account, POLL_INTERVAL};
use crate::next_action::NextAction;
use crate::renderer::Renderer;
use crate::session::{Flow, RedisSession};
use crate::settings::Settings;
use crate::wire::parser::Parser;
use crate::wire::writer::Writer;
use bytes::{Bytes, BytesMut};
use calls::Calls;
use duplex::{BUSY_READ_BYTES, Duplex, IDLE_READ_BYTES, Progress};
use outage::{AfterFailure, SETTLE_TIME, Stage};
use presence::Presence;
use quorate::admin::{self, BackupPart};
use quorate::front_end::Absences;
use quorate::sockets::{self, Place};
use shutdown::Shutdown;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tally::Tally;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout};

/// If a client has not read any replies for this long while we cannot buffer more of its requests,
/// we assume that it is blocked writing to us.
const STALL_TIME: Duration = Duration::from_secs(2);
/// How long a client may take to receive large values before we copy them (see `large_values.rs`).
const SHARING_TIME: Duration = Duration::from_millis(100);
/// Maximum length of a request before `AUTH`.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;
/// A connection yields its thread after local commands that took this long.
const TIME_SLICE: Duration = Duration::from_micros(100);
/// Maximum time to read from a closing connection.
const LINGER: Duration = Duration::from_secs(1);
/// Above this many connections, idle connections shrink their buffers back to the initial size.
const BUFFERED_CONNECTIONS_MAX: u64 = 256;

/// One client connection.
#[derive(Debug)]
pub struct Connection<S, B> {
    io: Duplex<S>,
    backend: B,
    session: RedisSession,
    settings: Arc<Settings>,
    parser: Parser,
    batch: RequestBatch,
    /// The size limit for the next batch, based on how fast recent batches were.
    batch_bytes: usize,
    tally: Tally,
    account: Account,
    stage: Stage,
    presence: Presence,
    /// When the connection counts as established at the latest, unless it began during an outage.
    settles_at: Option<Instant>,
    /// Whether the last blocking pop found an element without waiting.
    is_queue_busy: bool,
    /// When this timer fires, a pending write starts checking the socket for EOF.
    watch_timer: Option<Pin<Box<Sleep>>>,
    /// The result of a plain read that needs more care, and the broker's starts before it.
    first_read: Option<Box<(Result<Bytes, SubmitError>, u64)>>,
    shutdown: Shutdown,
}

impl<B: Backend> Connection<Box<dyn sockets::Duplex>, B> {
    /// Like [`Connection::serve`], but continues in the socket's event loop after the login.
    pub(crate) async fn serve_at(mut self: Box<Self>, place: &Place) {
        // An error only closes this connection, and the client will notice that.
        if let Ok(true) = Box::pin(self.serve_while(|session| session.user().is_none())).await {
            place.serve(async move { drop(self.serve_while(|_| true).await) }).await;
        }
    }
}

impl<S, B> Connection<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    B: Backend,
{
    /// Creates a connection. When `shutdown` becomes true or its sender is dropped, the connection
    /// finishes its current batch and closes.
    pub fn new(
        stream: S,
        backend: B,
        session: RedisSession,
        shutdown: watch::Receiver<bool>,
    ) -> Self {
        let settings = Arc::clone(&session.settings);
        Connection {
            io: Duplex::new(stream),
            parser: Parser::new(backend.size_limits().parser_limits()),
            settles_at: (!backend.is_unavailable()).then(|| Instant::now() + SETTLE_TIME),
            presence: Presence::new(backend.absences()),
            backend,
            account: Account::new(Arc::clone(&session.statistics.memory), session.client.id),
            batch_bytes: calls::FIRST_BATCH_BYTES.min(settings.max_batch_bytes),
            settings,
            session,
            batch: RequestBatch::default(),
            tally: Tally::default(),
            stage: Stage::New,
            is_queue_busy: false,
            watch_timer: None,
            first_read: None,
            shutdown: Shutdown::new(shutdown),
        }
    }

    /// For a connection that was accepted some time before it was created.
    fn accepted_after(self, absences: Absences) -> Self {
        Self { presence: Presence::new(absences), ..self }
    }

    /// Serves requests until the client disconnects, sends `QUIT`, violates the protocol or exceeds
    /// a timeout.
    ///
    /// # Errors
    /// Returns the stream's I/O error, or `TimedOut`.
    pub async fn serve(mut self) -> io::Result<()> {
        self.serve_while(|_| true).await.map(drop)
    }

    /// Serves batches while `condition` holds. Returns whether the connection is still open.
    async fn serve_while(&mut self, condition: fn(&mut RedisSession) -> bool) -> io::Result<bool> {
        let mut must_give_way = false;
        while condition(&mut self.session) {
            // If there is no input, we are a subscriber that was woken for messages, and those must
            // not be delayed.
            if must_give_way && !self.io.input.is_empty() {
                tokio::task::yield_now().await;
            }

            // A request uses more memory once it is parsed.
            if !self.account.is_within_limit() {
                Box::pin(self.account.wait_until_within_limit()).await?;
            }
            let started = Instant::now();
            if self.settles_at.take_if(|at| started >= *at).is_some() {
                self.stage = Stage::Established;
            }
            let received = self.io.input.len();
            let next_action = self.fill_batch();
            self.session.check_login();
            // A batch with store commands yields when it calls the backend. Other batches don't, so
            // without an explicit yield they would hog the thread for as long as the client keeps
            // sending.
            must_give_way = !self.batch.has_commands()
                && self.io.input.len() < received
                && (started.elapsed() >= TIME_SLICE || self.io.has_more_input);

            let unparsed = self.io.input.len();
            let is_blocking = matches!(next_action, NextAction::Block(_));
            if self.session.is_confirming() {
                self.session.submit_subscriptions(&self.backend);
                // More subscription changes may follow right away, but any other reply has to wait
                // for the confirmations.
                if !matches!(next_action, NextAction::ReadInput) || !self.batch.sources.is_empty() {
                    Box::pin(self.send_confirmations()).await?;
                }
            }
            let next_action = self.execute_batch(next_action).await?;
            self.stage.on_served();
            self.tally.finish(&mut self.session, (!is_blocking).then_some(started));

            // Boxed, because otherwise every connection's future would reserve memory for these
            // rare actions.
            let is_open = match next_action {
                NextAction::ReadInput => {
                    if !poll_fn(|context| Poll::Ready(self.try_to_send(context))).await? {
                        self.send_replies_until(unparsed.max(self.parser.expected_bytes())).await?;
                    }
                    // More requests may have arrived during the batch or its replies.
                    let has_arrived = self.io.input.len() > unparsed;
                    let has_input = has_arrived
                        || match self.plain_read_bytes() {
                            Some(bytes) => poll_fn(|it| self.poll_input(it, bytes)).await?,
                            None => self.read_input().await?,
                        };
                    if self.io.has_more_input && !has_arrived && self.io.input.len() > unparsed {
                        self.read_rest().await?;
                    }
                    if !has_input {
                        Box::pin(self.send_confirmations()).await?;
                    }
                    has_input
                }
                NextAction::NextBatch => self.send_replies_until(0).await.map(|()| true)?,
                next_action => Box::pin(self.carry_out(next_action)).await?,
            };
            if !is_open {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Streams the reply to `QUORATE BACKUP`, or returns why it is incomplete.
    async fn send_backup(&mut self) -> io::Result<Result<(), admin::Error>> {
        let mut backup = match self.backend.administer(admin::Request::Backup, Duration::MAX).await
        {
            Ok(admin::Reply::Backup(backup)) => backup,
            other => return Ok(other.map(drop)),
        };
        loop {
            let part = backup.next().await;
            let mut writer = Writer::new(&mut self.io.output.bytes, self.session.protocol);
            match part {
                Ok(Some(BackupPart::Size(size))) => writer.int(size.try_into().unwrap_or(i64::MAX)),
                Ok(Some(BackupPart::Bytes(bytes))) => writer.bulk(&bytes),
                end => return Ok(end.map(drop)),
            }
            self.write_output().await?;
        }
    }

    /// Performs a `NextAction` and sends the replies. Returns whether the connection is still open.
    async fn carry_out(&mut self, next_action: NextAction) -> io::Result<bool> {
        if matches!(&next_action, NextAction::Operate(it) if !it.is_read_only()) {
            self.confirm_presence().await?;
        }
        let Self { session, backend, io, .. } = self;
        let output = &mut io.output.bytes;
        match next_action {
            NextAction::NextBatch | NextAction::ReadInput | NextAction::Block(_) => {}
            NextAction::AwaitReport => backend.broker().reported().await,
            NextAction::Delay(delay) => sleep(delay).await,
            NextAction::Operate(deferred) => {
                quorate_command::complete(deferred, session, backend, output).await
            }
            NextAction::Wait(wait) => self.wait_for_copies(wait).await?,
            NextAction::SendBackup => {
                self.send_replies().await?;
                if let Err(error) = self.send_backup().await? {
                    Writer::new(&mut self.io.output.bytes, self.session.protocol)
                        .error(&format!("ERR {error}"));
                    self.write_output().await?;
                }
                self.close().await;
                return Ok(false);
            }
            NextAction::Close(delay) => {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                self.send_replies().await?;
                self.close().await;
                return Ok(false);
            }
        }
        self.send_replies().await.map(|()| true)
    }

    /// Sends the replies so far, followed by any pub/sub messages.
    ///
    /// # Errors
    /// Fails on I/O errors, and if the subscriber would miss messages. The connection is then
    /// closed.
    async fn send_replies(&mut self) -> io::Result<()> {
        self.send_replies_until(usize::MAX).await
    }

    /// Writes once, and returns whether that has sent everything.
    #[inline]
    fn try_to_send(&mut self, context: &mut std::task::Context<'_>) -> io::Result<bool> {
        if self.session.subscriber.is_some() || !self.io.large_values.is_empty() {
            return Ok(false);
        }
        let unsent = self.io.output.len();
        let progress = self.io.poll_write(context)?;
        self.on_sent(unsent - self.io.output.len());
        Ok(progress == Poll::Ready(Progress::Flushed))
    }

    #[inline]
    fn on_sent(&mut self, bytes: usize) {
        self.session.statistics.output_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.io.output.compact(BUSY_READ_BYTES);
        self.account.set(self.held_bytes());
    }

    /// Like [`Connection::send_replies`], but may return early in the same way as
    /// [`Connection::write_until`].
    async fn send_replies_until(&mut self, input_bytes: usize) -> io::Result<()> {
        // Pub/sub messages have their own memory limit, and returning early would let them bypass
        // it.
        let input_bytes = if self.session.subscriber.is_some() { usize::MAX } else { input_bytes };
        let is_subscribed = self.session.put_messages(&mut self.io.output.bytes);
        self.write_until(input_bytes).await?;
        if is_subscribed.is_err() {
            Box::pin(self.close()).await;
        }
        is_subscribed
    }

    async fn close(&mut self) {
        self.io.input = duplex::Buffer::default();
        close(&mut self.io.stream, self.backend.size_limits().max_request_bytes).await;
    }

    /// Waits until all subscription changes are confirmed, and keeps sending messages in the
    /// meantime.
    async fn send_confirmations(&mut self) -> io::Result<()> {
        while self.session.is_confirming() {
            self.send_replies().await?;
            if self.session.is_confirming() {
                self.session.has_messages().await;
            }
        }
        Ok(())
    }

    /// Parses the input into the batch. Returns the action that ended the batch.
    fn fill_batch(&mut self) -> NextAction {
        let Connection { session, batch, parser, backend, .. } = self;
        let limits = backend.size_limits();
        parser.set_limits(limits.parser_limits());
        // A batch is submitted to the replica as one request, so keep it well below the request
        // size limit.
        batch.bytes_max =
            self.batch_bytes.min(limits.max_command_bytes.min(limits.max_call_bytes) / 2);
        let mut consumed = 0;
        let next_action = loop {
            if batch.requests >= self.settings.max_batch_commands {
                break NextAction::NextBatch;
            }

            let input = &self.io.input.bytes[consumed..];
            let length = match parser.next(input) {
                Ok(Some(length)) => length,
                Ok(None) => {
                    let length = input.len().max(parser.expected_bytes());
                    if length > UNAUTHENTICATED_BYTES_MAX && session.user().is_none() {
                        break session.protocol_error(
                            "unauthenticated request is too long. Send AUTH first",
                            batch,
                        );
                    }
                    break NextAction::ReadInput;
                }
                Err(violation) => break session.protocol_error(&violation.to_string(), batch),
            };

            let args = parser.args(input);
            batch.arguments += args.len();
            let flow = session.accept(args, batch, backend, local::run);
            if !matches!(flow, Flow::Defer) {
                consumed += length;
                if let Some(spec) = session.command {
                    self.tally.add(spec, args);
                    self.stage.on_command(spec.name);
                }
            }
            match flow {
                Flow::Continue => {}
                Flow::Execute | Flow::Defer => break NextAction::NextBatch,
                Flow::Then(next_action) => break next_action,
            }
        };

        self.io.input.advance(consumed);
        parser.shrink();
        session.statistics.commands.fetch_add(batch.requests as u64, Ordering::Relaxed);
        session.statistics.input_bytes.fetch_add(consumed as u64, Ordering::Relaxed);
        self.io.input.compact(self.kept_bytes().max(IDLE_READ_BYTES));
        next_action
    }

    /// Executes the batch and writes all replies to the output buffer. Returns the part of
    /// `next_action` that is still to be done, merged with any action that rendering the replies
    /// produced.
    ///
    /// One backend call usually answers all commands. But the backend cuts a call short if the
    /// replies get long or the commands take a lot of work, and we then call it again for the rest.
    /// If a call fails, so does every remaining command, and `outage.rs` decides what the client
    /// sees. A blocking command has a batch to itself, and its wait takes the place of the call.
    async fn execute_batch(&mut self, mut next_action: NextAction) -> io::Result<NextAction> {
        self.account.set(self.held_bytes() + self.batch.held_bytes());
        let mut calls = Calls::new(&self.batch);
        let mut result = if let NextAction::Block(blocking) = next_action {
            next_action = NextAction::NextBatch;
            calls.take_frames(&mut self.batch);
            // Boxed, because otherwise every connection would reserve memory for this future.
            Box::pin(self.block(*blocking)).await?
        } else if calls.are_reads() && !self.io.has_more_input {
            let (starts, freshness) = (self.backend.broker().starts(), self.session.freshness);
            match self.backend.read(self.batch.count, &self.batch.commands, freshness).await {
                Ok(replies) if self.may_use(&replies, starts) => Ok(replies).into(),
                result => {
                    self.first_read = Some(Box::new((result, starts)));
                    Box::pin(self.call_next(&mut calls)).await?
                }
            }
        } else {
            self.call_next(&mut calls).await?
        };

        // Merge the backend's replies with the local ones, in the order of the requests.
        let mut errors = self.batch.errors;
        let mut failed_from = None;
        let mut sources = std::mem::take(&mut self.batch.sources);
        for source in sources.drain(..) {
            let is_command = source.is_command();
            if is_command {
                // A call without any reply is a bug in the backend, which the renderer reports.
                // Calling again might never end.
                if result.is_used_up() && calls.has_progressed() {
                    // Free the replies so far and send them, so that the memory of one connection
                    // stays bounded by a single call.
                    drop(result);
                    self.write_output().await?;
                    result = self.call_next(&mut calls).await?;
                }
                calls.on_answered();
            }

            let start = self.io.output.len();
            if is_command && result.error.is_some() {
                failed_from.get_or_insert(start);
            }
            let mut renderer = Renderer {
                source: &result.replies,
                replies: &result.replies[result.taken..],
                error: result.error.as_ref().map(|(_, text)| text.as_str()),
                session: &mut self.session,
                backend: &self.backend,
                out: &mut self.io.output.bytes,
                large_values: &mut self.io.large_values,
            };
            if let Some(later) = renderer.render(source, &mut self.batch.locals).await {
                next_action = next_action.and(later);
            }
            result.taken = result.replies.len() - renderer.replies.len();
            errors += u64::from(is_command && self.io.output.bytes.get(start) == Some(&b'-'));
        }

        self.session.statistics.errors.fetch_add(errors, Ordering::Relaxed);
        self.batch.sources = sources;
        self.batch.clear();
        self.batch.shrink(self.kept_bytes());

        match (result.error, failed_from) {
            (Some((error, _)), Some(offset)) => {
                Ok(self.on_failed_call(&error, offset, next_action))
            }
            _ => Ok(next_action),
        }
    }

    /// Carries out rule S16 for a failed call, whose replies start at `offset` in the output.
    #[cold]
    fn on_failed_call(
        &mut self,
        error: &SubmitError,
        offset: usize,
        next_action: NextAction,
    ) -> NextAction {
        let is_out_of_service = self.backend.is_unavailable() || self.shutdown.is_requested();
        match self.stage.on_failure(error.remedy(), is_out_of_service) {
            AfterFailure::Reply => next_action,
            AfterFailure::ReplyAndClose => next_action.and(NextAction::CLOSE),
            AfterFailure::CloseWithoutReply => {
                self.io.output.bytes.truncate(offset);
                next_action.and(NextAction::CLOSE)
            }
        }
    }

    /// The memory that the connection holds between batches.
    #[inline]
    fn held_bytes(&self) -> usize {
        self.io.input.held_bytes()
            + self.parser.held_bytes()
            + self.io.output.held_bytes()
            + self.io.large_values.held_bytes()
            + self.session.queued_bytes()
    }

    /// The size of the empty buffers that a connection may keep.
    fn kept_bytes(&self) -> usize {
        let connected = self.session.statistics.connected.load(Ordering::Relaxed);
        if connected > BUFFERED_CONNECTIONS_MAX { 0 } else { BUSY_READ_BYTES }
    }

    /// Sends all replies.
    async fn write_output(&mut self) -> io::Result<()> {
        self.write_until(usize::MAX).await
    }

    /// Sends replies, and reads input whenever the client is not accepting any.
    ///
    /// Returns early if the buffered input grows larger than both `input_bytes` and the output, so
    /// that the caller can execute it. As a result, a client that doesn't read costs us twice the
    /// smaller of its requests and its replies. That works well in practice, because a bulk load
    /// has short replies and a bulk read has short requests.
    ///
    /// # Errors
    /// Fails if the client makes no progress within the write timeout, or exceeds the memory limit.
    async fn write_until(&mut self, input_bytes: usize) -> io::Result<()> {
        let unsent = self.io.unsent_bytes();
        let mut stalled = Duration::ZERO;
        let mut shared_since = self.io.large_values.has_shared().then(Instant::now);
        loop {
            if shared_since.take_if(|since| since.elapsed() >= SHARING_TIME).is_some() {
                self.io.large_values.unshare();
            }
            let held = self.held_bytes();
            self.account.hold(held);
            let wanted = self.io.next_read_bytes();
            let is_logged_in = self.session.user().is_some();
            let is_paused = self.io.has_more_input && !self.account.may_grow();
            let may_read = is_logged_in && !is_paused && self.account.may_buffer(held + wanted);
            let should_execute =
                is_logged_in && self.io.input.len() > input_bytes.max(self.io.unsent_bytes());

            let stall_time = STALL_TIME.min(self.settings.write_timeout);
            let is_polling = is_paused || shared_since.is_some();
            let read_bytes = if may_read && !should_execute { wanted } else { 0 };
            let progress = tokio::select! {
                biased;
                progress = self.io.transfer(read_bytes) => Some(progress?),
                error = self.session.is_disconnected() => return Err(error),
                error = self.account.is_evicted() => return Err(error),
                () = std::future::ready(()), if should_execute => break,
                () = async { sleep(POLL_INTERVAL).await }, if is_polling => continue,
                () = async { sleep(stall_time).await } => None,
            };
            match progress {
                Some(Progress::Flushed) => break,
                Some(Progress::Wrote | Progress::Read) => stalled = Duration::ZERO,
                None if stalled + stall_time >= self.settings.write_timeout => {
                    let peer = self.session.client.address();
                    tracing::warn!(
                        %peer,
                        "disconnected a client that stopped reading its replies; check whether \
                         that client is hung or has lost its network connection"
                    );
                    return Err(io::ErrorKind::TimedOut.into());
                }
                None if is_logged_in
                    && !may_read
                    && self.io.has_more_input
                    && !self.io.input.is_empty() =>
                {
                    self.account.wait_to_buffer(held + wanted).await?
                }
                None => stalled += stall_time,
            }
        }

        self.io.large_values.unshare();
        self.on_sent(unsent - self.io.unsent_bytes());
        Ok(())
    }

    /// How much to read, unless the connection also has to wait for anything but a shutdown.
    #[inline]
    fn plain_read_bytes(&mut self) -> Option<usize> {
        let is_plain = self.io.input.is_empty()
            && !self.io.has_ended
            && self.session.subscriber.is_none()
            && self.settings.idle_timeout.is_none()
            && self.account.is_uncounted_with(IDLE_READ_BYTES);
        is_plain.then(|| self.shrink()).map(|()| IDLE_READ_BYTES)
    }

    /// Reads once. Resolves to `false` on EOF and on shutdown.
    #[inline]
    fn poll_input(
        &mut self,
        context: &mut std::task::Context<'_>,
        bytes: usize,
    ) -> Poll<io::Result<bool>> {
        if self.shutdown.poll(context).is_ready() {
            return Poll::Ready(Ok(false));
        }
        self.io.poll_read(context, bytes).map_ok(|()| self.on_input())
    }

    /// Returns whether the client may send more.
    #[inline]
    fn on_input(&mut self) -> bool {
        self.presence.on_new_request(self.backend.absences());
        self.account.set(self.held_bytes());
        !self.io.has_ended
    }

    /// Reads more input or waits for messages. Returns `false` on EOF and on shutdown.
    async fn read_input(&mut self) -> io::Result<bool> {
        if self.io.has_ended {
            return Ok(false);
        }
        self.shrink();
        if !self.account.may_grow() {
            Box::pin(self.account.wait_to_grow()).await;
        }
        let expected = self.parser.expected_bytes().saturating_sub(self.io.input.len());
        let wanted = expected.max(self.io.next_read_bytes());
        let needed = self.held_bytes() + wanted;
        self.account.wait_for(needed).await?;
        self.account.hold(needed);

        let idle = async {
            match self.settings.idle_timeout {
                Some(limit) if self.session.subscriber.is_none() => sleep(limit).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = poll_fn(|context| self.shutdown.poll(context)) => return Ok(false),
            error = self.account.is_evicted() => return Err(error),
            read = self.io.read(wanted) => read?,
            () = self.session.has_messages() => return Ok(true),
            () = idle => return Err(io::ErrorKind::TimedOut.into()),
        }
        Ok(self.on_input())
    }

    /// Adds to a long read what else has arrived.
    async fn read_rest(&mut self) -> io::Result<()> {
        if self.session.user().is_some() && !self.awaits_large_value() {
            self.read_arrived().await?;
        }
        Ok(())
    }

    /// Whether the input starts with a large value that is still arriving. We parse its header
    /// before reading further, so that its buffer is allocated once instead of growing in steps.
    fn awaits_large_value(&self) -> bool {
        let input = &self.io.input.bytes;
        let mut parser = Parser::new(self.backend.size_limits().parser_limits());
        parser.next(&input[..input.len().min(IDLE_READ_BYTES)]).is_ok()
            && parser.expected_bytes() > input.len() + BUSY_READ_BYTES
    }

    /// Releases large buffers before the connection idles.
    fn shrink(&mut self) {
        let kept = self.kept_bytes();
        if self.io.input.is_empty() && self.io.input.bytes.capacity() > kept.max(IDLE_READ_BYTES) {
            self.io.input.bytes = BytesMut::new();
        }
        if self.io.output.bytes.capacity() > kept {
            self.io.output.bytes = BytesMut::new();
        }
    }
}

/// Closes the connection after the last reply. Closing a socket with unread input resets the
/// connection and the client would lose the reply, so we first read and discard up to `bytes_max`
/// bytes.
pub(crate) async fn close(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes_max: usize) {
    let drained = async {
        stream.shutdown().await?;
        let mut input = BytesMut::with_capacity(BUSY_READ_BYTES);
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
