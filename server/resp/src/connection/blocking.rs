//! Blocking commands: the connection repeats one until the store's reply is not nil.
//!
//! A proposed write cannot be withdrawn. During an outage, clients time out and retry. Each of
//! those pops would commit afterwards and remove a job that no client receives. Each attempt to
//! pop therefore begins with a linearizable read, which has no effect after a timeout.

use super::{Connection, Outcome};
use crate::backend::{Backend, Freshness, SubmitError};
use crate::pubsub::{Competitors, Waiter};
use crate::session::Blocking;
use crate::wire::owned_args::OwnedArgs;
use bytes::{Bytes, BytesMut};
use quorate_store::frame::{put_framed, take_bytes};
use quorate_store::{Command, Items, OPERATIONS, Operation, Timeout, Token};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, sleep, sleep_until};

/// A longer timeout is shortened to this one, about 30 years.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 30);

/// Further requests beyond this length end the wait as a timeout does. The end of the stream is
/// behind them, so the connection must not stop reading.
const INPUT_BYTES_MAX: usize = 1 << 20;

/// After a read that took longer, the client may have left. Otherwise the end of its stream is not
/// looked for: a program such as `nc` closes its half at once, and still expects the reply.
const SLOW_READ: Duration = Duration::from_millis(100);

/// A waiting command exists as its arguments, in its batch, encoded, and in the waiter.
const COPIES: usize = 4;
/// The memory of a waiter for each key, without its name.
const KEY_BYTES: usize = 512;

fn encode(database: u8, operation: &'static Operation, words: &[&[u8]]) -> Bytes {
    let mut args = OwnedArgs::default();
    words.iter().for_each(|word| args.push(word));
    let mut out = BytesMut::new();
    Command::Collection { operation, seed: 0, args: Items::Args(args.args()) }
        .encode_framed(database, &mut out);
    out.freeze()
}

impl Outcome {
    /// The tokens of the first reply.
    fn tokens(&self) -> impl Iterator<Item = Token<'_>> {
        let mut reply = take_bytes(&mut &self.replies[..]).unwrap_or_default();
        std::iter::from_fn(move || Token::take(&mut reply))
    }

    fn of(token: Token<'_>) -> Self {
        let mut reply = BytesMut::new();
        put_framed(&mut reply, |out| token.encode(out));
        Ok(reply.freeze()).into()
    }
}

impl<S, B> Connection<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    B: Backend,
{
    /// Executes a blocking command, the only request of its batch.
    pub(super) async fn block(&mut self, blocking: Blocking) -> io::Result<Outcome> {
        let Blocking { spec, operation, args, timeout_ms } = blocking;
        let timeout = Some(Duration::from_millis(timeout_ms)).filter(|it| !it.is_zero());
        let deadline = Instant::now() + timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);

        let mut words: Vec<&[u8]> = args.args().from(1).iter().collect();
        let mut keys = operation.keys_of(&words);
        if operation.adds_data {
            // The second key of a move is its destination.
            keys.truncate(1);
        }
        let is_stream = operation.timeout == Some(Timeout::Block);
        let competitors = match is_stream {
            true => operation.group_of(&words).map(|name| Competitors::Group(name.into())),
            false => Some(Competitors::Pops),
        };
        let database = self.session.database;
        let waiter = Waiter::new(Arc::clone(self.backend.broker()), database, &keys, competitors);

        // `$` stands for the newest entry of a stream now, and not at the last attempt.
        let mut newest = Vec::new();
        if is_stream && !operation.is_write() {
            let first_id = words.len() - keys.len();
            for (at, key) in (first_id..).zip(&keys).filter(|(at, _)| words[*at] == b"$") {
                match self.newest_id(key).await? {
                    Ok(id) => newest.push((at, id)),
                    Err(failed) => return Ok(failed),
                }
            }
        }
        newest.iter().for_each(|(at, id)| words[*at] = id);

        let command = encode(database, operation, &words);
        let bytes = COPIES * command.len() + KEY_BYTES * keys.len();
        loop {
            // Being woken is no evidence of a majority: a replica that is cut off wakes all
            // waiters, and one that fails wakes the next.
            if operation.is_write()
                && let Some(outcome) = self.reach_majority(bytes).await?
            {
                return Ok(outcome);
            }
            let outcome = self.call(1, operation.is_write(), &command).await?;
            if !matches!(outcome.tokens().next(), Some(Token::Nil | Token::NilArray)) {
                return Ok(outcome);
            }
            drop(outcome);
            if let Some(outcome) = self.wait(waiter.woken(), deadline, bytes).await? {
                return Ok(outcome);
            }
            if let Err(text) = self.session.authorize(spec, args.args()) {
                return Ok(Outcome::of(Token::Error(text.as_bytes())));
            }
        }
    }

    /// Waits until a majority answers. Otherwise the same as [`Connection::wait`].
    async fn reach_majority(&mut self, bytes: usize) -> io::Result<Option<Outcome>> {
        let mut query = BytesMut::new();
        Command::DbSize.encode_framed(0, &mut query);
        let started = Instant::now();
        match self.backend.read(1, query.freeze(), Freshness::Linearizable).await {
            Ok(_) if started.elapsed() < SLOW_READ => Ok(None),
            // The runtime needs a turn to notice what has arrived.
            Ok(_) => self.wait(sleep(Duration::from_millis(1)), started + TIMEOUT_MAX, bytes).await,
            failed => Ok(Some(failed.into())),
        }
    }

    /// The ID of the newest entry of a stream, or the failure of the backend.
    async fn newest_id(&mut self, key: &[u8]) -> io::Result<Result<Vec<u8>, Outcome>> {
        let range = OPERATIONS.iter().find(|it| it.name == "xrevrange").expect("in the table");
        let query = encode(self.session.database, range, &[key, b"+", b"-", b"count", b"1"]);
        let outcome = self.read(1, &query).await?;
        let id = match outcome.tokens().nth(2) {
            Some(Token::Bulk(id)) => Some(id.to_vec()),
            _ => matches!(outcome.tokens().next(), Some(Token::Array(0))).then(|| b"0".to_vec()),
        };
        Ok(id.ok_or(outcome))
    }

    /// Waits until the next attempt is `due`. Returns the reply instead if the command ends. The
    /// command occupies `bytes` meanwhile.
    ///
    /// # Errors
    /// If the client disconnects: an element that it took now would be lost.
    async fn wait(
        &mut self,
        due: impl Future<Output = ()>,
        deadline: Instant,
        bytes: usize,
    ) -> io::Result<Option<Outcome>> {
        let mut due = std::pin::pin!(due);
        while self.input.len() < INPUT_BYTES_MAX {
            let held = self.held_bytes() + bytes;
            self.account.hold(held);
            tokio::select! {
                biased;
                _ = self.shutdown.wait_for(|down| *down) => {
                    return Ok(Some(Err(SubmitError::ShuttingDown).into()));
                }
                error = self.account.is_evicted() => return Err(error),
                count = self.stream.read_buf(&mut self.input) => {
                    if count? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                () = sleep_until(deadline) => break,
                () = &mut due => {
                    self.account.set(held);
                    return Ok(None);
                }
                () = self.session.has_messages() => self.session.put_messages(&mut self.output),
            }

            // With RESP3 a client that waits can be a subscriber.
            if !self.output.is_empty() {
                self.write_output().await?;
            }
            if self.session.closing {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        Ok(Some(Outcome::of(Token::NilArray)))
    }
}
