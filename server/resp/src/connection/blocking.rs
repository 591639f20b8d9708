//! Blocking commands such as `BLPOP`. The store never blocks, so the connection retries the command
//! until the reply is not nil.
//!
//! Between attempts, a blocked command exists only in its connection, so a failover cannot lose it.
//! If the replica gives up on an outage, it wakes all waiters and rejects their next attempt.

use super::Connection;
use super::calls::{CallKind, CallResult, WATCH_INTERVAL};
use crate::backend::{Backend, SubmitError};
use crate::commands::wait::Wait;
use crate::next_action::Blocking;
use crate::pubsub::{Competitors, Waiter};
use crate::wire::writer::Writer;
use bytes::{Bytes, BytesMut};
use quorate_store::OwnedArgs;
use quorate_store::frame::{put_framed, take_bytes};
use quorate_store::{Command, Items, Timeout, Token};
use std::future::ready;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Longer timeouts are capped at this value, about 30 years.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 30);

/// How many copies of a blocked command we hold: its arguments, its batch, its encoding and its
/// waiter.
const COPIES: usize = 4;
/// The memory that a waiter uses per key, not counting the key's name.
const KEY_BYTES: usize = 512;

const TOO_MANY_KEYS: &[u8] =
    b"ERR blocking on this many keys needs too much memory. Pass fewer keys";

impl CallResult {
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
    /// Executes a blocking command, which is always the only request in its batch.
    pub(super) async fn block(&mut self, blocking: Blocking) -> io::Result<CallResult> {
        let Blocking { spec, operation, args, timeout_ms } = blocking;
        self.write_output().await?;
        self.session.update_client(std::time::Instant::now());
        self.session.client.state().is_blocked = true;
        let timeout = Some(Duration::from_millis(timeout_ms)).filter(|it| !it.is_zero());
        let deadline = Instant::now() + timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);

        let mut words: Vec<&[u8]> = args.args().from(1).iter().collect();
        let mut keys = operation.keys.among(operation.name, &words);
        if operation.adds_data {
            // Only moves such as `BLMOVE` both block and add data. They wait on the source key
            // only, not on the destination.
            keys.truncate(1);
        }

        // Reserve the memory before registering anything.
        let bytes = COPIES * args.total_bytes() + KEY_BYTES * keys.len();
        if bytes > self.account.blocking_bytes_max() {
            return Ok(CallResult::of(Token::HardLimit(TOO_MANY_KEYS)));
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

        // `$` means the newest entry at the time the command started. We resolve it to an ID once
        // up front, because otherwise each attempt would skip the very entry that woke it.
        let last_ids;
        let first_id = words.len() - keys.len();
        if is_stream && !operation.is_write() && words[first_id..].contains(&&b"$"[..]) {
            let streams: OwnedArgs = keys.iter().collect();
            let query = self.encode(&Command::LastIds { keys: Items::Args(streams.args()) });
            last_ids = self.call(CallKind::Reads, 1, &query).await?;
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
        let call = if operation.is_write() { CallKind::Pop } else { CallKind::Reads };
        // The store answers a pop as a read if there is nothing to pop, which keeps idle workers
        // from filling the log. A busy worker saves that round trip.
        let mut is_empty = false;
        if call == CallKind::Pop && !self.is_queue_busy {
            let started = Instant::now();
            let outcome = self.call(CallKind::Reads, 1, &command).await?;
            if outcome.error.is_some() {
                return Ok(outcome);
            }
            is_empty = outcome.is_nil();

            // The worker may have left during a slow read, and must not take a job with it.
            if started.elapsed() >= WATCH_INTERVAL
                && let Some(outcome) = self.wait(ready(()), started + TIMEOUT_MAX, bytes).await?
            {
                return Ok(outcome);
            }
        }

        self.is_queue_busy = true;
        loop {
            if !std::mem::take(&mut is_empty) {
                // The next waiter is woken only after this attempt is queued, so the oldest waiter
                // is served first.
                let attempt = self.call(call, 1, &command);
                let outcome = tokio::join!(biased; attempt, async { waiter.pass_on() }).0?;
                if !outcome.is_nil() {
                    return Ok(outcome);
                }
            }
            self.is_queue_busy = false;
            self.stage.on_served();
            if let Some(outcome) = self.wait(waiter.woken(), deadline, bytes).await? {
                return Ok(outcome);
            }
            // The user may have lost its permission during the wait.
            if let Err(text) = self.session.authorize(spec, args.args()) {
                return Ok(CallResult::of(Token::Error(text.as_bytes())));
            }
        }
    }

    /// Carries out `WAIT` or `WAITAOF`, and appends the reply.
    pub(super) async fn wait_for_copies(&mut self, wait: Wait) -> io::Result<()> {
        let (slot, started) = (self.session.written_slot, Instant::now());
        let deadline = started + wait.timeout.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
        let mut stored = pin!(wait.until_stored(slot, self.backend.clone()));
        // Most waits are so short that one write can send all replies.
        let mut copies = timeout_at(deadline.min(started + WATCH_INTERVAL), &mut stored).await.ok();
        if copies.is_none() && Instant::now() < deadline {
            self.write_output().await?;
            self.session.client.state().is_blocked = true;
            // This waits for no key, but `INFO` counts it among the blocked clients.
            let _waiter = Waiter::new(Arc::clone(self.backend.broker()), 0, &[], None);
            self.wait(async { copies = Some(stored.await) }, deadline, 0).await?;
            self.session.client.state().is_blocked = false;
        }
        let copies = match copies {
            Some(copies) => copies,
            None => wait.count(slot, self.backend.clone()).await,
        };
        if !self.session.muted {
            wait.reply(copies, &mut Writer::new(&mut self.io.output.bytes, self.session.protocol));
        }
        Ok(())
    }

    /// Encodes a command as a frame, ready to be submitted.
    fn encode(&self, command: &Command<'_>) -> Bytes {
        let mut out = BytesMut::new();
        command.encode_framed(self.session.database, &mut out);
        out.freeze()
    }

    /// Waits until the next attempt is `due`. If the command finishes first, returns its reply
    /// instead. `bytes` is the memory that the command holds while it waits.
    ///
    /// # Errors
    /// Fails if the client disconnects, because any element popped after that would be lost.
    async fn wait(
        &mut self,
        due: impl Future<Output = ()>,
        deadline: Instant,
        bytes: usize,
    ) -> io::Result<Option<CallResult>> {
        // We must notice a disconnected client before the next attempt pops an element for it.
        // Yielding lets the runtime poll its sockets before this task continues. That way EOF takes
        // priority over the wake-up, even if both happened while this process was paused.
        let mut due = pin!(async {
            due.await;
            tokio::task::yield_now().await;
        });
        loop {
            if self.io.has_ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // We have to keep reading, because EOF only shows up after any further requests.
            let wanted = self.io.next_read_bytes();
            let held = self.held_bytes() + bytes + wanted;
            self.account.wait_to_buffer(held).await?;
            self.account.hold(held);
            tokio::select! {
                biased;
                () = std::future::poll_fn(|context| self.shutdown.poll(context)) => {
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

            // In RESP3, a blocked client can also be a subscriber.
            self.send_replies().await?;
        }
        Ok(Some(CallResult::of(Token::NilArray)))
    }
}
