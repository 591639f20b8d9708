//! Converts the backend's replies into RESP for the client.
//!
//! The connection calls `Renderer::render` for each `ReplySource` in a batch, in order. Every
//! command consumes one backend reply, even if `CLIENT REPLY` has muted it, so that later replies
//! still line up with their requests.
//!
//! Rendering also has side effects. `WATCH` stores its key versions in the session, and `EXEC` runs
//! the queued front-end commands.

use crate::backend::Backend;
use crate::batch::ReplySource;
use crate::commands::transaction::Queued;
use crate::commands::{Local, local};
use crate::next_action::NextAction;
use crate::pubsub::{Kind, MatchPace};
use crate::session::RedisSession;
use crate::wire::large_values::LargeValues;
use crate::wire::writer::{Protocol, Writer};
use bytes::{Buf, Bytes, BytesMut};
use quorate_store::OwnedArgs;
use quorate_store::frame::take_bytes;
use quorate_store::{Token, take_reply};
use std::sync::atomic::Ordering;

const MISSING_REPLY: &str =
    "ERR internal error: the store returned a malformed reply. Please report this bug";
/// Once the replies to a transaction's front-end commands reach this size, we skip the remaining
/// ones that only report information. Commands with side effects still run.
const LOCAL_REPLY_BYTES_MAX: usize = 16 << 20;
const TOO_MANY_LOCAL_REPLIES: &str = "ERR not executed, because the earlier replies in this transaction are too large. Run the \
     command outside the transaction";

/// Writes the replies of one batch.
pub(crate) struct Renderer<'a, B> {
    /// All replies to the backend call, as frames, and those that remain.
    pub(crate) source: &'a Bytes,
    pub(crate) replies: &'a [u8],
    /// The backend call's error, if any. It replaces every reply.
    pub(crate) error: Option<&'a str>,
    pub(crate) session: &'a mut RedisSession,
    pub(crate) backend: &'a B,
    pub(crate) out: &'a mut BytesMut,
    pub(crate) large_values: &'a mut LargeValues,
}

impl<'a, B: Backend> Renderer<'a, B> {
    /// Writes the replies from one source. `locals` holds the remaining local replies of the batch.
    pub(crate) async fn render(
        &mut self,
        source: ReplySource,
        locals: &mut BytesMut,
    ) -> Option<NextAction> {
        match source {
            ReplySource::Local(length) => {
                self.out.extend_from_slice(&locals[..length]);
                locals.advance(length);
            }
            ReplySource::Store { protocol, muted, name, is_lookup } => {
                self.store(protocol, muted, name, is_lookup)
            }
            ReplySource::PubSub { muted: true, .. } => drop(self.next_reply()),
            ReplySource::PubSub { protocol, args, .. } => match self.next_reply() {
                Ok(_) => drop(Box::pin(self.run_local(Local::PubSub, &args)).await),
                Err(error) => Writer::new(self.out, protocol).error(error),
            },
            // Boxed, because otherwise every connection would reserve memory for this future.
            ReplySource::Exec { protocol, muted, queue } => {
                return Box::pin(self.exec(protocol, muted, &queue)).await;
            }
            ReplySource::Watch { protocol, muted, keys } => self.watch(protocol, muted, &keys),
            ReplySource::Publish { protocol, muted, kind, channel } => {
                self.publish(protocol, muted, (kind, &channel))
            }
        }
        None
    }

    /// Takes the reply to the next command, or the error in its place.
    fn next_reply(&mut self) -> Result<&'a [u8], &'a str> {
        if let Some(error) = self.error {
            return Err(error);
        }
        take_bytes(&mut self.replies).ok_or(MISSING_REPLY)
    }

    /// Runs a front-end command that may be slow, and then yields to this thread's other
    /// connections.
    async fn run_local(&mut self, local: Local, args: &OwnedArgs) -> Option<NextAction> {
        let next_action = local::run(self.session, local, args.args(), self.backend, self.out);
        tokio::task::yield_now().await;
        // As in Redis, nothing blocks inside a transaction.
        if let Some(NextAction::Wait(wait)) = next_action {
            let copies = wait.count(self.session.written_slot, self.backend.clone()).await;
            wait.reply(copies, &mut Writer::new(self.out, self.session.protocol));
            return None;
        }
        next_action
    }

    /// Takes the reply to the command `name`, and records it if the command exceeded a hard limit.
    fn next_reply_to(&mut self, name: &'static str) -> Result<&'a [u8], &'a str> {
        let reply = self.next_reply()?;
        if let Some(Token::HardLimit(error)) = Token::take(&mut &*reply) {
            self.session.statistics.hard_limits.note(name, error);
        }
        Ok(reply)
    }

    fn store(&mut self, protocol: Protocol, muted: bool, name: &'static str, is_lookup: bool) {
        let reply = self.next_reply_to(name);
        if is_lookup && let Ok(mut reply) = reply {
            use Token::{Array, Map, Nil, NilArray, Pairs, Set};
            let statistics = &self.session.statistics;
            let counter = match Token::take(&mut reply) {
                Some(Nil | NilArray | Array(0) | Map(0) | Set(0) | Pairs(0)) => &statistics.misses,
                _ => &statistics.hits,
            };
            counter.fetch_add(1, Ordering::Relaxed);
        }
        if muted {
            return;
        }

        match reply {
            Ok(reply) => self.put_reply(protocol, reply),
            Err(error) => Writer::new(self.out, protocol).error(error),
        }
    }

    /// Writes one of the backend's replies, without copying its large values.
    fn put_reply(&mut self, protocol: Protocol, reply: &[u8]) {
        let start = self.out.len();
        let put_large = |out: &mut BytesMut, value: &[u8]| {
            self.large_values.push(out.len(), self.source.slice_ref(value));
        };
        if !Writer::new(self.out, protocol).reply_with(reply, put_large) {
            self.large_values.truncate(start);
        }
    }

    fn truncate(&mut self, length: usize) {
        self.out.truncate(length);
        self.large_values.truncate(length);
    }

    fn publish(&mut self, protocol: Protocol, muted: bool, channel: (Kind, &[u8])) {
        let reply = self.next_reply();
        if muted {
            return;
        }

        let mut writer = Writer::new(self.out, protocol);
        match reply {
            Ok(reply) => put_receivers(reply, channel, self.backend, &mut writer),
            Err(error) => writer.error(error),
        }
    }

    /// Writes the reply to `EXEC`. This is when the queued front-end commands run, even if their
    /// replies are muted.
    async fn exec(
        &mut self,
        protocol: Protocol,
        muted: bool,
        queue: &[Queued],
    ) -> Option<NextAction> {
        let start = self.out.len();
        let mut next_action = None;
        let written = match self.next_reply_to("exec") {
            Ok(reply) => self.exec_elements(protocol, queue, reply, &mut next_action).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            self.truncate(start);
            Writer::new(self.out, protocol).error(error);
        }
        if muted {
            self.truncate(start);
        }
        next_action
    }

    async fn exec_elements(
        &mut self,
        protocol: Protocol,
        queue: &[Queued],
        mut reply: &[u8],
        next_action: &mut Option<NextAction>,
    ) -> Result<(), &'a str> {
        let mut writer = Writer::new(self.out, protocol);
        let header = Token::take(&mut reply).ok_or(MISSING_REPLY)?;
        if !matches!(header, Token::Array(_)) {
            // A watched key was modified, or the store rejected the transaction.
            writer.token(header);
            return Ok(());
        }

        writer.array(queue.iter().map(Queued::len).sum());
        let mut local_bytes = 0;
        let mut pace = MatchPace::default();
        for queued in queue {
            let mut writer = Writer::new(self.out, protocol);
            match queued {
                Queued::Invalid(text) => writer.error(text),
                Queued::Store(count) => {
                    for _ in 0..*count {
                        self.put_reply(protocol, take_reply(&mut reply).ok_or(MISSING_REPLY)?);
                    }
                }
                Queued::Select(database) => {
                    take_reply(&mut reply).ok_or(MISSING_REPLY)?;
                    self.session.database = *database;
                    writer.ok();
                }
                Queued::Publish(kind, channel) => {
                    let reply = take_reply(&mut reply).ok_or(MISSING_REPLY)?;
                    pace.add(self.backend.broker().match_steps()).await;
                    put_receivers(reply, (*kind, channel), self.backend, &mut writer);
                }
                Queued::Local(kind, args)
                    if local_bytes >= LOCAL_REPLY_BYTES_MAX && kind.only_reports(args.args()) =>
                {
                    writer.error(TOO_MANY_LOCAL_REPLIES);
                }
                Queued::Local(kind, args) => {
                    let start = self.out.len();
                    if let Some(later) = self.run_local(*kind, args).await {
                        *next_action =
                            Some(next_action.take().unwrap_or(NextAction::NextBatch).and(later));
                    }
                    local_bytes += self.out.len() - start;

                    // `CLIENT REPLY OFF` has no reply, but the array needs an element.
                    if self.out.len() == start {
                        Writer::new(self.out, protocol).ok();
                    }
                }
            }
        }
        Ok(())
    }

    fn watch(&mut self, protocol: Protocol, muted: bool, keys: &OwnedArgs) {
        let outcome = self.next_reply().and_then(|reply| self.watch_keys(keys, reply));
        if muted {
            return;
        }

        let mut writer = Writer::new(self.out, protocol);
        match outcome {
            Ok(()) => writer.ok(),
            Err(error) => writer.error(error),
        }
    }

    fn watch_keys(&mut self, keys: &OwnedArgs, mut versions: &'a [u8]) -> Result<(), &'a str> {
        if let Token::Error(text) | Token::HardLimit(text) =
            Token::take(&mut versions).ok_or(MISSING_REPLY)?
        {
            return Err(str::from_utf8(text).unwrap_or(MISSING_REPLY));
        }
        for key in keys.args().iter() {
            let Some(Token::Int(version)) = Token::take(&mut versions) else {
                return Err(MISSING_REPLY);
            };
            // Versions are never negative.
            self.session.watch(key, version as u64);
        }
        Ok(())
    }
}

/// Writes the reply to `PUBLISH`, which is the number of receivers across all replicas.
fn put_receivers(
    reply: &[u8],
    (kind, channel): (Kind, &[u8]),
    backend: &impl Backend,
    writer: &mut Writer<'_>,
) {
    match Token::take(&mut &*reply) {
        Some(Token::Int(_)) => writer.int(backend.broker().receivers(kind, channel) as i64),
        _ => {
            writer.reply(reply);
        }
    }
}
