//! Blocking commands: the connection repeats one until the store's reply is not nil.
//!
//! Between its attempts a blocked command exists only in its connection, so an outage has nothing
//! of it to lose. A replica that cannot serve wakes all waiters, and rejects their next attempt.

use super::Connection;
use super::calls::{Call, Outcome};
use crate::backend::{Backend, SubmitError};
use crate::pubsub::{Competitors, Waiter};
use crate::sequel::Blocking;
use bytes::{Bytes, BytesMut};
use quorate_store::OwnedArgs;
use quorate_store::frame::{put_framed, take_bytes};
use quorate_store::{Command, Items, Timeout, Token};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until};

/// A longer timeout is shortened to this one, about 30 years.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 30);

/// A waiting command exists as its arguments, in its batch, encoded, and in the waiter.
const COPIES: usize = 4;
/// The memory of a waiter for each key, without its name.
const KEY_BYTES: usize = 512;

const TOO_MANY_KEYS: &[u8] = b"ERR a blocking command needs too much memory: name fewer keys";

impl Outcome {
    /// The tokens of the first reply.
    fn tokens(&self) -> impl Iterator<Item = Token<'_>> {
        let mut reply = take_bytes(&mut &self.replies[..]).unwrap_or_default();
        std::iter::from_fn(move || Token::take(&mut reply))
    }

    pub(super) fn is_nil(&self) -> bool {
        matches!(self.tokens().next(), Some(Token::Nil | Token::NilArray))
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
        self.write_output().await?;
        self.session.update_client(std::time::Instant::now());
        self.session.client.state().is_blocked = true;
        let timeout = Some(Duration::from_millis(timeout_ms)).filter(|it| !it.is_zero());
        let deadline = Instant::now() + timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);

        let mut words: Vec<&[u8]> = args.args().from(1).iter().collect();
        let mut keys = operation.keys.among(operation.name, &words);
        if operation.adds_data {
            // Only moves such as `BLMOVE` both block and add data. They wait for their source, and
            // not for the second key, which is the destination.
            keys.truncate(1);
        }

        // The memory is taken before anything is registered.
        let bytes = COPIES * args.total_bytes() + KEY_BYTES * keys.len();
        if bytes > self.account.lasting_bytes_max() {
            return Ok(Outcome::of(Token::Ceiling(TOO_MANY_KEYS)));
        }
        self.account.wait_for(self.held_bytes() + bytes).await?;
        self.account.set(self.held_bytes() + bytes);

        let is_stream = operation.timeout == Some(Timeout::Block);
        let competitors = match is_stream {
            true => operation.group_of(&words).map(|name| Competitors::Group(name.into())),
            false => Some(Competitors::Pops),
        };
        let database = self.session.database;
        let waiter = Waiter::new(Arc::clone(self.backend.broker()), database, &keys, competitors);

        // `$` stands for the newest entry at the start of the command. It is replaced by that ID
        // once, or each attempt would skip the entry that has woken it.
        let last_ids;
        let first_id = words.len() - keys.len();
        if is_stream && !operation.is_write() && words[first_id..].contains(&&b"$"[..]) {
            let streams: OwnedArgs = keys.iter().collect();
            let query = self.encode(&Command::LastIds { keys: Items::Args(streams.args()) });
            last_ids = self.call(Call::Reads, 1, &query).await?;
            if !matches!(last_ids.tokens().next(), Some(Token::Array(_))) {
                return Ok(last_ids);
            }
            for (word, last_id) in words[first_id..].iter_mut().zip(last_ids.tokens().skip(1)) {
                if let (b"$", Token::Bulk(id)) = (*word, last_id) {
                    *word = id;
                }
            }
        }

        let words: OwnedArgs = words.into_iter().collect();
        let command =
            self.encode(&Command::Call { operation, seed: 0, args: Items::Args(words.args()) });
        drop(words);
        let call = if operation.is_write() { Call::Pop } else { Call::Reads };
        loop {
            // The next waiter starts once this attempt is queued, so the oldest is served first.
            let attempt = self.call(call, 1, &command);
            let outcome = tokio::join!(biased; attempt, async { waiter.pass_on() }).0?;
            if !outcome.is_nil() {
                return Ok(outcome);
            }
            drop(outcome);
            self.resend.on_blocked();
            if let Some(outcome) = self.wait(waiter.woken(), deadline, bytes).await? {
                return Ok(outcome);
            }
            // The user may have lost its permission during the wait.
            if let Err(text) = self.session.authorize(spec, args.args()) {
                return Ok(Outcome::of(Token::Error(text.as_bytes())));
            }
        }
    }

    /// A command of the batch, as a frame.
    fn encode(&self, command: &Command<'_>) -> Bytes {
        let mut out = BytesMut::new();
        command.encode_framed(self.session.database, &mut out);
        out.freeze()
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
        // A client that has gone must be noticed before the next attempt takes an element for it. A
        // task that yields continues after the runtime has polled its sockets. So the end of the
        // stream wins over the wake-up, also if both happened during a pause of this process.
        let mut due = std::pin::pin!(async {
            due.await;
            tokio::task::yield_now().await;
        });
        loop {
            if self.io.has_ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // We must keep reading, since the end of the stream comes behind all further requests.
            let wanted = self.io.next_read_bytes();
            let held = self.held_bytes() + bytes + wanted;
            self.account.wait_to_buffer(held).await?;
            self.account.hold(held);
            tokio::select! {
                biased;
                _ = self.shutdown.wait_for(|down| *down) => {
                    return Ok(Some(Err(SubmitError::ShuttingDown).into()));
                }
                error = self.account.is_evicted() => return Err(error),
                read = self.io.read(wanted) => read?,
                () = sleep_until(deadline) => break,
                () = &mut due => {
                    self.account.set(held);
                    return Ok(None);
                }
                () = self.session.has_messages() => {}
            }

            // With RESP3 a client that waits can be a subscriber.
            self.send_replies().await?;
        }
        Ok(Some(Outcome::of(Token::NilArray)))
    }
}
