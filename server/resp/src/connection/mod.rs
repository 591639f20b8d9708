//! The request loop of one connection.
//!
//! The requests of one socket read are parsed into one [`Batch`], which usually takes one backend
//! call and one socket write. The connection parses nothing further in the meantime, so a client
//! that does not read its replies occupies the memory of one batch and its replies.
//!
//! `serve_while` is the loop: `fill_batch` passes each request to the session, `execute_batch`
//! calls the backend (`calls.rs`) and renders the replies, and a `Sequel` states what follows. Only
//! one batch is in flight, which keeps the commands of a client in order.

mod blocking;
mod calls;
pub(crate) mod event_loop;
pub(crate) mod handshake;
pub(crate) mod listener;
mod tally;

use crate::backend::{Backend, Freshness, skip_frames};
use crate::batch::{Batch, Slot};
use crate::commands::{local, quorate_command};
use crate::connection::event_loop::Socket;
use crate::memory::Account;
use crate::renderer::Renderer;
use crate::sequel::Sequel;
use crate::session::{Flow, Session};
use crate::settings::Settings;
use crate::wire::parser::Parser;
use bytes::{Buf, BytesMut};
use calls::Call;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tally::Tally;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep, timeout};

/// Read buffer of an idle connection.
const IDLE_BUFFER_BYTES: usize = 2 * 1024;
/// Read buffer of a connection whose reads fill the idle buffer.
const BUSY_BUFFER_BYTES: usize = 64 * 1024;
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
    /// Ends the time in which a write does not look for the end of the stream.
    watch_timer: Option<Pin<Box<Sleep>>>,
    shutdown: watch::Receiver<bool>,
}

impl<B: Backend> Connection<TcpStream, B> {
    /// The same as [`Connection::serve`], but on the replica's thread while the client sends only
    /// store commands.
    pub(crate) async fn serve_plaintext(mut self) -> io::Result<()> {
        let Some(event_loop) = self.settings.event_loop.clone() else { return self.serve().await };

        while self.serve_while(|batch| !batch.has_streak()).await? {
            let mut moved = self.convert(|stream| event_loop.adopt(stream))?;
            let served = event_loop.executor.spawn(async move {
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
            if must_give_way && !self.input.is_empty() {
                tokio::task::yield_now().await;
            }

            // A request takes more memory once it is parsed.
            self.account.wait_for_room().await?;
            let started = Instant::now();
            let received = self.input.len();
            let sequel = self.fill_batch();
            self.session.check_login();
            // A batch with store commands gives way when it calls the backend. Any other would keep
            // the thread for as long as its client sends.
            must_give_way = !self.batch.has_commands()
                && self.input.len() < received
                && (started.elapsed() >= TIME_SLICE || self.has_more_input);

            let unparsed = self.input.len();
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
            let sequel = self.execute_batch(sequel).await?;
            self.tally.finish(&mut self.session, (!is_blocking).then_some(started));

            // Boxed, since every connection would otherwise take the memory of the rare sequels.
            let is_open = match sequel {
                // A slow write may have read further requests.
                Sequel::ReadInput if self.input.len() == unparsed => {
                    self.send_replies().await?;
                    self.shrink();
                    let has_input = self.read_input().await?;
                    if !has_input {
                        Box::pin(self.send_confirmations()).await?;
                    }
                    has_input
                }
                Sequel::ReadInput | Sequel::NextBatch => {
                    self.send_replies().await.map(|()| true)?
                }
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
        let Self { session, backend, output, .. } = self;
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
                    self.output.extend_from_slice(&piece);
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
        let is_subscribed = self.session.put_messages(&mut self.output);
        self.write_output().await?;
        if is_subscribed.is_err() {
            Box::pin(self.close()).await;
        }
        is_subscribed
    }

    async fn close(&mut self) {
        self.input = BytesMut::new();
        close(&mut self.stream, self.backend.size_limits().max_request_bytes).await;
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
            watch_timer: self.watch_timer,
            shutdown: self.shutdown,
        })
    }

    /// Parses the input into the batch. Returns what has ended it.
    fn fill_batch(&mut self) -> Sequel {
        let Connection { session, batch, parser, backend, .. } = self;
        parser.set_limits(backend.size_limits().parser_limits());
        let mut consumed = 0;
        let sequel = loop {
            if batch.requests >= self.settings.max_batch_commands {
                break Sequel::NextBatch;
            }

            let input = &self.input[consumed..];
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
                }
            }
            match flow {
                Flow::Continue => {}
                Flow::Execute | Flow::Defer => break Sequel::NextBatch,
                Flow::Then(sequel) => break sequel,
            }
        };

        self.input.advance(consumed);
        parser.shrink();
        session.statistics.commands.fetch_add(batch.requests as u64, Ordering::Relaxed);
        session.statistics.input_bytes.fetch_add(consumed as u64, Ordering::Relaxed);
        if consumed > self.kept_bytes().max(IDLE_BUFFER_BYTES) && self.input.len() < consumed {
            // The unparsed rest is copied, since it would keep the whole large buffer allocated.
            self.input = BytesMut::from(&self.input[..]);
        }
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
                    outcome = self.call(call_from(next), count - next, &commands).await?;
                    first = next;
                }
                next += 1;
            }

            let start = self.output.len();
            let is_command = slot.is_command();
            if is_command && outcome.error.is_some() {
                first_failure.get_or_insert(start);
            }
            let mut renderer = Renderer {
                replies: &outcome.replies,
                error: outcome.error.as_deref(),
                session: &mut self.session,
                backend: &self.backend,
                out: &mut self.output,
            };
            if let Some(later) = renderer.slot(slot, &mut self.batch.locals).await {
                sequel = sequel.and(later);
            }
            outcome.replies.advance(outcome.replies.len() - renderer.replies.len());
            errors += u64::from(is_command && self.output.get(start) == Some(&b'-'));
        }

        self.session.statistics.errors.fetch_add(errors, Ordering::Relaxed);
        self.batch.slots = slots;
        self.batch.clear();
        self.batch.shrink(self.kept_bytes());

        // Rule S16. Stock clients look for another master only when their connection ends. One that
        // has asked for stale reads can still use this replica.
        let has_failed = outcome.error.is_some() && self.session.freshness != Freshness::Stale;
        if has_failed && (self.backend.is_unavailable() || *self.shutdown.borrow()) {
            if let Some(start) = first_failure.filter(|_| self.would_end_worker(is_blocking)) {
                self.output.truncate(start);
            }
            return Ok(sequel.and(Sequel::CLOSE));
        }
        Ok(sequel)
    }

    /// Whether an error about an outage should be left out, so that the client sees only the end of
    /// its connection.
    ///
    /// The workers of Celery and RQ connect again after that, but exit after any error reply. They
    /// mostly wait in a blocking command. Their other commands can be recognized only by the name
    /// of their library. Other clients get the error: ioredis would repeat a write with an unknown
    /// outcome. Before there is a cluster all clients get it, since waiting does not help then.
    fn would_end_worker(&self, is_blocking: bool) -> bool {
        let is_redis_py = self.session.library[0].starts_with(b"redis-py");
        (is_blocking || is_redis_py) && self.backend.knows_settings()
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
        let write_timeout = self.settings.write_timeout;
        let is_large = self.output.len() > BUSY_BUFFER_BYTES;
        self.session.statistics.output_bytes.fetch_add(self.output.len() as u64, Ordering::Relaxed);
        self.account.hold(self.held_bytes());
        while !self.output.is_empty() {
            let written = tokio::select! {
                biased;
                written = timeout(write_timeout, self.stream.write(&self.output)) => written,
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
        // A TLS stream buffers its last records until it is flushed.
        timeout(write_timeout, self.stream.flush()).await?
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

        let idle = async {
            match self.settings.idle_timeout {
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
