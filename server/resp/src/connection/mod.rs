//! The request loop of one connection.
//!
//! One socket read is parsed into one [`Batch`], executed with at most one backend call, and
//! answered with one socket write. The connection reads nothing in the meantime, so a client that
//! does not read its replies occupies the memory of one batch and its replies.

pub(crate) mod event_loop;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod reply_memory;

use crate::backend::{Backend, Freshness, SubmitError};
use crate::batch::Batch;
use crate::commands::{local, quorate_command};
use crate::connection::event_loop::Socket;
use crate::connection::reply_memory::Reserved;
use crate::renderer::Renderer;
use crate::session::{Flow, Session};
use crate::settings::Settings;
use crate::wire::parser::Parser;
use bytes::{Buf, Bytes, BytesMut};
use quorate_store::frame::take_bytes;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Read buffer of an idle connection.
const IDLE_BUFFER_BYTES: usize = 2 * 1024;
/// Read buffer of a connection whose reads fill the idle buffer.
const BUSY_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum length of a request before `AUTH`.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;
/// Maximum time to read from a closing connection.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum time that a read waits until there is memory for its replies.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    /// Memory for the replies in `output`.
    reserved: Option<Reserved>,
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
            backend,
            parser: Parser::new(settings.parser_limits()),
            settings,
            session,
            input: BytesMut::new(),
            output: BytesMut::new(),
            batch: Batch::default(),
            reserved: None,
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
            let needs_input = self.fill_batch();
            if self.batch.has_commands() && self.session.subscriber.is_none() {
                self.batch.extend_streak();
            }
            self.execute_batch().await?;
            quorate_command::change_members(&mut self.session, &self.backend, &mut self.output)
                .await;
            self.session.watch_changes(self.backend.broker(), &mut self.output).await;
            self.session.put_messages(&mut self.output)?;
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
                close(&mut self.stream, self.settings.max_request_bytes).await;
                return Ok(false);
            }
            if needs_input {
                self.shrink();
                if !self.read_input().await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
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
            reserved: self.reserved,
            shutdown: self.shutdown,
        })
    }

    /// Parses the input into the batch. Returns whether the next request needs more input.
    fn fill_batch(&mut self) -> bool {
        let Connection { session, batch, parser, backend, .. } = self;
        let mut consumed = 0;
        let needs_input = loop {
            if batch.requests >= self.settings.max_batch_commands || session.closing {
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

            let flow = session.accept(parser.args(input), batch, backend, local::run);
            if flow != Flow::Defer {
                consumed += length;
            }
            if flow != Flow::Continue {
                break false;
            }
        };

        self.input.advance(consumed);
        session.statistics.commands.fetch_add(batch.requests as u64, Ordering::Relaxed);
        needs_input
    }

    /// Executes the batch and writes all replies into the output buffer.
    ///
    /// The backend limits the replies of one call. Reads without a reply are repeated after the
    /// client has received the replies before them, unless a write follows: then a repeated read
    /// could return the result of that write.
    async fn execute_batch(&mut self) -> io::Result<()> {
        let Batch { count, through_writes, .. } = self.batch;
        let mut commands = self.batch.commands.split().freeze();
        let mut outcome = match (count, through_writes) {
            (0, _) => Outcome::from(Ok(Bytes::new())),
            (_, 0) => self.read(count, &commands).await,
            _ => {
                let outcome = Outcome::from(match self.session.script.take() {
                    Some(call) => call.execute(&self.backend, self.session.freshness).await,
                    None => {
                        let large = self.batch.large.take();
                        let commands = large.unwrap_or_else(|| commands.clone().into());
                        self.backend.write(count, commands).await
                    }
                });
                self.reserved = Reserved::new(&self.session.statistics, outcome.replies.len());
                outcome
            }
        };

        // `first` is the first command of the last call, `next` the next one to answer.
        let mut first = 0;
        let mut next = 0;
        let mut offset = 0;
        let mut errors = self.batch.errors;
        let mut slots = std::mem::take(&mut self.batch.slots);
        for slot in slots.drain(..) {
            if slot.is_command() {
                let is_dropped = outcome.replies.get(offset) == Some(&0);
                if is_dropped && next > first && next >= through_writes {
                    outcome.replies = Bytes::new();
                    self.write_output().await?;
                    commands = skip_frames(&commands, next - first);
                    outcome = self.read(count - next, &commands).await;
                    (first, offset) = (next, 0);
                }
                next += 1;
            }

            let start = self.output.len();
            let is_command = slot.is_command();
            let mut renderer = Renderer {
                replies: &outcome.replies[offset..],
                error: outcome.error.as_deref(),
                only_short: self.reserved.is_none(),
                session: &mut self.session,
                backend: &self.backend,
                out: &mut self.output,
            };
            renderer.slot(slot, &mut self.batch.locals);
            offset = outcome.replies.len() - renderer.replies.len();
            errors += u64::from(is_command && self.output.get(start) == Some(&b'-'));
        }

        self.session.statistics.errors.fetch_add(errors, Ordering::Relaxed);
        self.batch.slots = slots;
        self.batch.clear();
        Ok(())
    }

    /// Answers reads, and reserves memory for the replies. If other clients occupy it, the reads
    /// are repeated when there is enough.
    async fn read(&mut self, count: usize, queries: &Bytes) -> Outcome {
        let statistics = Arc::clone(&self.session.statistics);
        let deadline = Instant::now() + MEMORY_TIMEOUT;
        let freshness = match self.batch.is_linearizable {
            true => Freshness::Linearizable,
            false => self.session.freshness,
        };
        loop {
            let result = self.backend.read(count, queries.clone(), freshness).await;
            let length = result.as_ref().map_or(0, Bytes::len);
            self.reserved = Reserved::new(&statistics, length);
            if self.reserved.is_some() || Instant::now() >= deadline {
                return result.into();
            }

            drop(result);
            while !statistics.replies.fits(length) && Instant::now() < deadline {
                sleep(MEMORY_POLL_INTERVAL).await;
            }
        }
    }

    /// Sends the replies. Fails if the client accepts no byte within the write timeout.
    async fn write_output(&mut self) -> io::Result<()> {
        let limit = self.settings.write_timeout;
        while !self.output.is_empty() {
            let written = tokio::select! {
                biased;
                written = timeout(limit, self.stream.write(&self.output)) => written,
                error = self.session.is_disconnected() => return Err(error),
            };
            match written?? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.output.advance(count),
            }
        }
        self.reserved = None;
        // A TLS stream still has the last records.
        timeout(limit, self.stream.flush()).await?
    }

    /// Reads more input, or waits for messages. Returns `false` at the end of the stream and at
    /// shutdown.
    async fn read_input(&mut self) -> io::Result<bool> {
        let expected = self.parser.expected_bytes().saturating_sub(self.input.len());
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
            count = self.stream.read_buf(&mut self.input) => count?,
            () = self.session.has_messages() => return Ok(true),
            () = idle => return Err(io::ErrorKind::TimedOut.into()),
        };

        // A full buffer indicates more input than one small read can take.
        if count == free_bytes && free_bytes < BUSY_BUFFER_BYTES {
            self.input.reserve(BUSY_BUFFER_BYTES);
        }
        Ok(count > 0)
    }

    /// Releases large buffers before the connection idles.
    fn shrink(&mut self) {
        if self.input.is_empty() && self.input.capacity() > BUSY_BUFFER_BYTES {
            self.input = BytesMut::new();
        }
        if self.output.capacity() > BUSY_BUFFER_BYTES {
            self.output = BytesMut::new();
        }
        self.batch.shrink(BUSY_BUFFER_BYTES);

        // Spans of an incomplete request must survive.
        if self.input.is_empty() {
            self.parser.shrink();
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

/// The frames behind the first `count` ones.
fn skip_frames(frames: &Bytes, count: usize) -> Bytes {
    let mut rest = &frames[..];
    (0..count).for_each(|_| {
        take_bytes(&mut rest);
    });
    frames.slice_ref(rest)
}
