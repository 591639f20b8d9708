//! Translates the replies of the backend for the client.
//!
//! The connection calls `Renderer::slot` for each slot of a batch, in order. Every slot of a
//! command consumes one reply, also if `CLIENT REPLY` has muted it, so that the later replies stay
//! with their requests.
//!
//! Rendering has effects, too: `WATCH` stores its versions in the session, and `EXEC` runs the
//! queued commands of the front end.

use crate::backend::Backend;
use crate::batch::Slot;
use crate::commands::transaction::Queued;
use crate::commands::{Local, local};
use crate::pubsub::{Kind, MatchPace};
use crate::sequel::Sequel;
use crate::session::Session;
use crate::wire::writer::{Protocol, Writer};
use bytes::{Buf, BytesMut};
use quorate_store::OwnedArgs;
use quorate_store::frame::take_bytes;
use quorate_store::{Token, take_reply};
use std::sync::atomic::Ordering;

const MISSING_REPLY: &str = "ERR internal error: malformed reply";
/// Size of the replies to commands of the front end in a transaction, from which on those that only
/// report are no longer run. Commands with an effect still are.
const LOCAL_REPLY_BYTES_MAX: usize = 16 << 20;
const TOO_MANY_LOCAL_REPLIES: &str = "ERR not executed: the replies before it are too long";

/// Writes the replies of one batch, slot by slot.
pub(crate) struct Renderer<'a, B> {
    /// Remaining replies of the backend, framed.
    pub(crate) replies: &'a [u8],
    /// The error of the backend call, which replaces every reply.
    pub(crate) error: Option<&'a str>,
    pub(crate) session: &'a mut Session,
    pub(crate) backend: &'a B,
    pub(crate) out: &'a mut BytesMut,
}

impl<'a, B: Backend> Renderer<'a, B> {
    /// Writes the replies of a slot. `locals` holds the remaining local replies of the batch.
    pub(crate) async fn slot(&mut self, slot: Slot, locals: &mut BytesMut) -> Option<Sequel> {
        match slot {
            Slot::Local(length) => {
                self.out.extend_from_slice(&locals[..length]);
                locals.advance(length);
            }
            Slot::Store { protocol, muted, name, is_lookup } => {
                self.store(protocol, muted, name, is_lookup)
            }
            Slot::PubSub { muted: true, .. } => drop(self.next_reply()),
            Slot::PubSub { protocol, args, .. } => match self.next_reply() {
                Ok(_) => drop(Box::pin(self.run_local(Local::PubSub, &args)).await),
                Err(error) => Writer::new(self.out, protocol).error(error),
            },
            // Boxed, since every connection would otherwise take the memory of this future.
            Slot::Exec { protocol, muted, queue } => {
                return Box::pin(self.exec(protocol, muted, &queue)).await;
            }
            Slot::Watch { protocol, muted, keys } => self.watch(protocol, muted, &keys),
            Slot::Publish { protocol, muted, kind, channel } => {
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

    /// Runs a command of the front end that may take long. The other connections of this thread run
    /// after it.
    async fn run_local(&mut self, local: Local, args: &OwnedArgs) -> Option<Sequel> {
        let sequel = local::run(self.session, local, args.args(), self.backend, self.out);
        tokio::task::yield_now().await;
        sequel
    }

    /// Takes the reply to the command `name`, and notes if that has met a ceiling.
    fn next_reply_to(&mut self, name: &'static str) -> Result<&'a [u8], &'a str> {
        let reply = self.next_reply()?;
        if let Some(Token::Ceiling(error)) = Token::take(&mut &*reply) {
            self.session.statistics.ceilings.note(name, error);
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

        let mut writer = Writer::new(self.out, protocol);
        match reply {
            Ok(reply) => {
                writer.reply(reply);
            }
            Err(error) => writer.error(error),
        }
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

    /// Writes the reply to `EXEC`. The commands of the front end run now, even if their replies are
    /// muted.
    async fn exec(&mut self, protocol: Protocol, muted: bool, queue: &[Queued]) -> Option<Sequel> {
        let start = self.out.len();
        let mut sequel = None;
        let written = match self.next_reply_to("exec") {
            Ok(reply) => self.exec_elements(protocol, queue, reply, &mut sequel).await,
            Err(error) => Err(error),
        };
        if let Err(error) = written {
            self.out.truncate(start);
            Writer::new(self.out, protocol).error(error);
        }
        if muted {
            self.out.truncate(start);
        }
        sequel
    }

    async fn exec_elements(
        &mut self,
        protocol: Protocol,
        queue: &[Queued],
        mut reply: &[u8],
        sequel: &mut Option<Sequel>,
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
                        writer.reply(take_reply(&mut reply).ok_or(MISSING_REPLY)?);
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
                        *sequel = Some(sequel.take().unwrap_or(Sequel::NextBatch).and(later));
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
        if let Token::Error(text) | Token::Ceiling(text) =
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

/// The reply to `PUBLISH`: the number of receivers at all replicas.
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
