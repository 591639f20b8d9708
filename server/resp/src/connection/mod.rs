//! The request loop of one connection.
//!
//! The requests that have arrived are parsed into one [`Batch`], which usually takes one backend
//! call and one socket write. The connection keeps reading in the meantime (`duplex.rs`), within
//! the memory limit for clients (`memory.rs`).
//!
//! `serve_while` is the loop: `fill_batch` passes each request to the session, `execute_batch`
//! calls the backend (`calls.rs`) and renders the replies, and a `Sequel` states what follows. Only
//! one batch is in flight, which keeps the commands of a client in order.

mod blocking;
mod calls;
mod duplex;
pub(crate) mod event_loop;
pub(crate) mod handshake;
pub(crate) mod listener;
mod outage;
mod stream;
mod tally;

use crate::backend::{Backend, Freshness, SubmitError, skip_frames};
use crate::batch::{Batch, Slot};
use crate::commands::{local, quorate_command};
use crate::memory::{Account, POLL_INTERVAL};
use crate::renderer::Renderer;
use crate::sequel::Sequel;
use crate::session::{Flow, Session};
use crate::settings::Settings;
use crate::wire::parser::Parser;
use bytes::{Buf, BytesMut};
use calls::Call;
use duplex::{BUSY_READ_BYTES, Duplex, IDLE_READ_BYTES, Progress};
use outage::Resend;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use stream::Stream;
use tally::Tally;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout};

/// A client that has accepted no reply for this long, while we cannot buffer more of its requests,
/// is presumably blocked in a write of its own.
const STALL_TIME: Duration = Duration::from_secs(2);
/// Maximum length of a request before `AUTH`.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;
/// A connection yields its thread after local commands that took this long.
const TIME_SLICE: Duration = Duration::from_micros(100);
/// Maximum time to read from a closing connection.
const LINGER: Duration = Duration::from_secs(1);
/// With more connections than this, an idle one keeps no larger buffers than a new one.
const BUFFERED_CONNECTIONS_MAX: u64 = 256;

/// What an argument counts for while it is executed: its position, and a short reply.
const ARGUMENT_BYTES: usize = 16;

/// One client connection.
#[derive(Debug)]
pub struct Connection<S, B> {
    io: Duplex<S>,
    backend: B,
    session: Session,
    settings: Arc<Settings>,
    parser: Parser,
    batch: Batch,
    /// The size of the next batch, from the speed of the last ones.
    batch_bytes: usize,
    tally: Tally,
    account: Account,
    resend: Resend,
    /// Ends the time in which a write does not look for the end of the stream.
    watch_timer: Option<Pin<Box<Sleep>>>,
    shutdown: watch::Receiver<bool>,
}

impl<B: Backend> Connection<Stream, B> {
    /// The same as [`Connection::serve`], but on the replica's thread while the client sends only
    /// store commands.
    pub(crate) async fn serve_plaintext(mut self) -> io::Result<()> {
        let Some(event_loop) = self.settings.event_loop.clone() else { return self.serve().await };

        while self.serve_while(|batch| !batch.has_streak()).await? {
            self.io = self.io.convert(|stream| stream.switch_threads(&event_loop))?;
            let served = event_loop.executor.spawn(async move {
                let is_open = self.serve_while(Batch::has_streak).await?;
                io::Result::Ok(is_open.then_some(self))
            });
            let Some(moved) = served.await? else { break };
            self = moved;
            self.io = self.io.convert(|stream| stream.switch_threads(&event_loop))?;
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
            io: Duplex::new(stream),
            parser: Parser::new(backend.size_limits().parser_limits()),
            backend,
            account: Account::new(Arc::clone(&session.statistics.memory), session.client.id),
            batch_bytes: calls::FIRST_BATCH_BYTES.min(settings.max_batch_bytes),
            settings,
            session,
            batch: Batch::default(),
            tally: Tally::default(),
            resend: Resend::default(),
            watch_timer: None,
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
        let mut must_give_way = false;
        while condition(&self.batch) {
            // Without input a subscriber has woken for its messages, which must not wait.
            if must_give_way && !self.io.input.is_empty() {
                tokio::task::yield_now().await;
            }

            // A request takes more memory once it is parsed.
            self.account.wait_for_room().await?;
            let started = Instant::now();
            let received = self.io.input.len();
            let sequel = self.fill_batch();
            self.session.check_login();
            // A batch with store commands gives way when it calls the backend. Any other would keep
            // the thread for as long as its client sends.
            must_give_way = !self.batch.has_commands()
                && self.io.input.len() < received
                && (started.elapsed() >= TIME_SLICE || self.io.has_more_input);

            let unparsed = self.io.input.len();
            let is_blocking = matches!(sequel, Sequel::Block(_));
            if self.batch.has_commands() && self.session.subscriber.is_none() {
                self.batch.extend_streak();
            }
            if self.session.is_confirming() {
                self.session.submit_subscriptions(&self.backend);
                // Further changes of subscriptions may follow without waiting, but no other reply.
                if !matches!(sequel, Sequel::ReadInput) || !self.batch.slots.is_empty() {
                    Box::pin(self.send_confirmations()).await?;
                }
            }
            self.resend.begin_batch(started, received - unparsed, self.batch.requests);
            let sequel = self.execute_batch(sequel).await?;
            self.resend.end_batch(!self.io.input.is_empty());
            self.tally.finish(&mut self.session, (!is_blocking).then_some(started));

            // Boxed, since every connection would otherwise take the memory of the rare sequels.
            let is_open = match sequel {
                Sequel::ReadInput => {
                    self.send_replies_until(unparsed.max(self.parser.expected_bytes())).await?;
                    // More requests may have arrived during the batch or its replies.
                    let has_input = self.io.input.len() > unparsed || self.read_input().await?;
                    if !has_input {
                        Box::pin(self.send_confirmations()).await?;
                    }
                    has_input
                }
                Sequel::NextBatch => self.send_replies_until(0).await.map(|()| true)?,
                sequel => Box::pin(self.carry_out(sequel)).await?,
            };
            if !is_open {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Carries out a sequel, and sends the replies. Returns whether the connection is still open.
    async fn carry_out(&mut self, sequel: Sequel) -> io::Result<bool> {
        let Self { session, backend, io, .. } = self;
        let output = &mut io.output.bytes;
        match sequel {
            Sequel::NextBatch | Sequel::ReadInput | Sequel::Block(_) => {}
            Sequel::AwaitReport => backend.broker().reported().await,
            Sequel::Delay(delay) => sleep(delay).await,
            Sequel::Operate(deferred) => {
                quorate_command::complete(deferred, session, backend, output).await
            }
            Sequel::SendBackup(mut pieces) => {
                self.send_replies().await?;
                while let Some(piece) = pieces.recv().await {
                    self.io.output.bytes.extend_from_slice(&piece);
                    self.write_output().await?;
                }
                self.close().await;
                return Ok(false);
            }
            Sequel::Close(delay) => {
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

    /// Sends the replies so far, and behind them the messages of a subscriber.
    ///
    /// # Errors
    /// Also if the subscriber would miss messages. The connection is closed then.
    async fn send_replies(&mut self) -> io::Result<()> {
        self.send_replies_until(usize::MAX).await
    }

    /// As [`Connection::send_replies`], but may return early as [`Connection::write_until`] does.
    async fn send_replies_until(&mut self, input_bytes: usize) -> io::Result<()> {
        // A subscriber's messages have their own limit, which they must not escape.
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

    /// Waits until all changes of the subscriptions are confirmed, and sends messages meanwhile.
    async fn send_confirmations(&mut self) -> io::Result<()> {
        while self.session.is_confirming() {
            self.send_replies().await?;
            if self.session.is_confirming() {
                self.session.has_messages().await;
            }
        }
        Ok(())
    }

    /// Parses the input into the batch. Returns what has ended it.
    fn fill_batch(&mut self) -> Sequel {
        let Connection { session, batch, parser, backend, .. } = self;
        let limits = backend.size_limits();
        parser.set_limits(limits.parser_limits());
        // A batch is one submission to the replica, so it stays well below the limit of one.
        batch.bytes_max =
            self.batch_bytes.min(limits.max_command_bytes.min(limits.max_call_bytes) / 2);
        let mut consumed = 0;
        let sequel = loop {
            if batch.requests >= self.settings.max_batch_commands {
                break Sequel::NextBatch;
            }

            let input = &self.io.input.bytes[consumed..];
            let length = match parser.next(input) {
                Ok(Some(length)) => length,
                Ok(None) => {
                    let length = input.len().max(parser.expected_bytes());
                    if length > UNAUTHENTICATED_BYTES_MAX && session.user().is_none() {
                        break session.protocol_error("unauthenticated request is too long", batch);
                    }
                    break Sequel::ReadInput;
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
                    self.resend.on_command(spec.name);
                }
            }
            match flow {
                Flow::Continue => {}
                Flow::Execute | Flow::Defer => break Sequel::NextBatch,
                Flow::Then(sequel) => break sequel,
            }
        };

        self.io.input.advance(consumed);
        parser.shrink();
        session.statistics.commands.fetch_add(batch.requests as u64, Ordering::Relaxed);
        session.statistics.input_bytes.fetch_add(consumed as u64, Ordering::Relaxed);
        self.io.input.compact(self.kept_bytes().max(IDLE_READ_BYTES));
        sequel
    }

    /// Executes the batch and writes all replies into the output buffer. Returns what is left of
    /// `sequel`, with what the replies add to it.
    ///
    /// The backend ends a call when its replies are long or its work is large, and has not executed
    /// the commands behind them. These follow in another call, after the client has received the
    /// replies so far.
    async fn execute_batch(&mut self, mut sequel: Sequel) -> io::Result<Sequel> {
        let Batch { count, through_writes, .. } = self.batch;
        let mut commands = self.batch.commands.split().freeze();
        let request_bytes = commands.len()
            + self.batch.large.as_ref().map_or(0, |large| large.len())
            + self.batch.locals.len()
            + self.batch.slots.len() * size_of::<Slot>()
            + self.batch.arguments * ARGUMENT_BYTES;
        self.account.set(self.held_bytes() + request_bytes);
        let call_from = |first| if first < through_writes { Call::Writes } else { Call::Reads };
        let is_blocking = matches!(sequel, Sequel::Block(_));
        let may_resend_pop = is_blocking && !self.resend.has_written();
        let mut outcome = if let Sequel::Block(blocking) = sequel {
            sequel = Sequel::NextBatch;
            // Boxed, since every connection would otherwise take the memory of this future.
            Box::pin(self.block(*blocking)).await?
        } else {
            self.call(call_from(0), count, &commands).await?
        };

        // `first` is the first command of the last call, `next` the next one to answer.
        let mut first = 0;
        let mut next = 0;
        let mut errors = self.batch.errors;
        let mut first_failure = None;
        let mut slots = std::mem::take(&mut self.batch.slots);
        for slot in slots.drain(..) {
            if slot.is_command() {
                if outcome.replies.is_empty() && outcome.error.is_none() && next > first {
                    drop(outcome);
                    self.write_output().await?;
                    commands = skip_frames(&commands, next - first);
                    // What is not executed goes through the log in vain, so we offer only twice as
                    // much as the last call has taken.
                    let offered = (count - next).min(2 * (next - first));
                    let length = commands.len() - skip_frames(&commands, offered).len();
                    outcome =
                        self.call(call_from(next), offered, &commands.slice(..length)).await?;
                    first = next;
                }
                next += 1;
            }

            let start = self.io.output.len();
            let is_command = slot.is_command();
            if is_command && outcome.error.is_some() {
                first_failure.get_or_insert(start);
            }
            let mut renderer = Renderer {
                replies: &outcome.replies,
                error: outcome.error.as_ref().map(|(_, text)| text.as_str()),
                session: &mut self.session,
                backend: &self.backend,
                out: &mut self.io.output.bytes,
            };
            if let Some(later) = renderer.slot(slot, &mut self.batch.locals).await {
                sequel = sequel.and(later);
            }
            outcome.replies.advance(outcome.replies.len() - renderer.replies.len());
            errors += u64::from(is_command && self.io.output.bytes.get(start) == Some(&b'-'));
        }

        self.session.statistics.errors.fetch_add(errors, Ordering::Relaxed);
        self.batch.slots = slots;
        self.batch.clear();
        self.batch.shrink(self.kept_bytes());

        // A client that has asked for stale reads can still use this replica.
        let failure = outcome.error.filter(|_| self.session.freshness != Freshness::Stale);
        let Some(((error, _), start)) = failure.zip(first_failure) else { return Ok(sequel) };
        self.resend.on_failure();
        let is_outage = self.backend.is_unavailable() || *self.shutdown.borrow();
        let should_resend = match error {
            // A worker issues its blocking pop again whatever the outcome was.
            SubmitError::Unknown(_) => may_resend_pop,
            error => error.is_temporary(is_outage) && !self.resend.has_written(),
        };
        let is_silent = should_resend && self.resend.is_established();
        if is_silent {
            self.io.output.bytes.truncate(start);
        }

        // Rule S16: stock clients look for another master only when their connection ends. But a
        // pipeline that has written gets all its replies first (`outage.rs`).
        let must_finish =
            self.resend.has_written() && self.resend.may_continue(!self.io.input.is_empty());
        let closes = is_silent || (is_outage && !must_finish);
        Ok(if closes { sequel.and(Sequel::CLOSE) } else { sequel })
    }

    /// What the connection holds between two batches.
    fn held_bytes(&self) -> usize {
        self.io.input.held_bytes()
            + self.parser.held_bytes()
            + self.io.output.held_bytes()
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

    /// Sends replies, and reads while the client accepts none.
    ///
    /// Returns early if the input is then longer than both `input_bytes` and the output, so that
    /// the caller executes it. A client that does not read thus costs the smaller of its requests
    /// and its replies, twice: a bulk load has short replies, and a bulk read has short requests.
    ///
    /// # Errors
    /// If the client makes no progress within the write timeout, or exceeds the memory limit.
    async fn write_until(&mut self, input_bytes: usize) -> io::Result<()> {
        let unsent = self.io.output.len();
        let mut stalled = Duration::ZERO;
        loop {
            let held = self.held_bytes();
            self.account.hold(held);
            let wanted = self.io.next_read_bytes();
            let is_logged_in = self.session.user().is_some();
            let is_paused = self.io.has_more_input && !self.account.may_grow();
            let may_read = is_logged_in && !is_paused && self.account.may_buffer(held + wanted);
            let should_execute =
                is_logged_in && self.io.input.len() > input_bytes.max(self.io.output.len());

            let patience = STALL_TIME.min(self.settings.write_timeout);
            let read_bytes = if may_read && !should_execute { wanted } else { 0 };
            let progress = tokio::select! {
                biased;
                progress = self.io.transfer(read_bytes) => Some(progress?),
                error = self.session.is_disconnected() => return Err(error),
                error = self.account.is_evicted() => return Err(error),
                () = std::future::ready(()), if should_execute => break,
                () = async { sleep(POLL_INTERVAL).await }, if is_paused => continue,
                () = async { sleep(patience).await } => None,
            };
            match progress {
                Some(Progress::Flushed) => break,
                Some(Progress::Wrote | Progress::Read) => stalled = Duration::ZERO,
                None if stalled + patience >= self.settings.write_timeout => {
                    let peer = self.session.client.peer;
                    tracing::warn!(?peer, "client disconnected: it has stopped reading replies");
                    return Err(io::ErrorKind::TimedOut.into());
                }
                None if is_logged_in
                    && !may_read
                    && self.io.has_more_input
                    && !self.io.input.is_empty() =>
                {
                    self.account.wait_to_buffer(held + wanted).await?
                }
                None => stalled += patience,
            }
        }

        let sent = unsent - self.io.output.len();
        self.session.statistics.output_bytes.fetch_add(sent as u64, Ordering::Relaxed);
        self.io.output.compact(BUSY_READ_BYTES);
        self.account.set(self.held_bytes());
        Ok(())
    }

    /// Reads more input, or waits for messages. Returns `false` at the end of the stream and at
    /// shutdown.
    async fn read_input(&mut self) -> io::Result<bool> {
        if self.io.has_ended {
            return Ok(false);
        }
        self.shrink();
        while !self.account.may_grow() {
            Box::pin(sleep(POLL_INTERVAL)).await;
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
            _ = self.shutdown.wait_for(|down| *down) => return Ok(false),
            error = self.account.is_evicted() => return Err(error),
            read = self.io.read(wanted) => read?,
            () = self.session.has_messages() => return Ok(true),
            () = idle => return Err(io::ErrorKind::TimedOut.into()),
        }

        self.account.set(self.held_bytes());
        let is_open = !self.io.has_ended;
        if self.io.has_more_input && self.session.user().is_some() {
            self.read_arrived().await?;
        }
        Ok(is_open)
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

/// Closes after the last reply. Closing with unread input would reset the connection, and the
/// client would lose the reply. Up to `bytes_max` bytes of input are therefore discarded.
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
