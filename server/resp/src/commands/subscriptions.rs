//! The pub/sub commands (`SUBSCRIBE` and its variants), and sending messages to the client.
//!
//! Subscription confirmations are not part of a batch. Like messages, they are sent whenever they
//! are ready. The connection's other requests wait for them, so that replies stay in order.

use crate::backend::{Backend, Freshness, SubmitError};
use crate::batch::{ReplySource, RequestBatch};
use crate::pubsub::{Broker, Delivery, Kind, Message, Request, Subscriber};
use crate::session::{Flow, RedisSession, receives_only_messages};
use crate::users::User;
use crate::users::permissions::Call;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use bytes::{Bytes, BytesMut};
use quorate_store::OwnedArgs;
use quorate_store::{Args, Command, category, glob};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of steps to match all channels against a pattern, about 50 ms.
const MATCH_STEPS_MAX: u64 = 10_000_000;
/// How long we keep retrying the read for a subscription change, and the delay between attempts.
const RETRY_TIME: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The prefix that commands and messages of this kind have in their names.
fn prefix(kind: Kind) -> &'static str {
    match kind {
        Kind::Channel => "",
        Kind::Pattern => "p",
        Kind::Shard => "s",
    }
}

/// `PING [text]`. In RESP2, a subscriber gets the reply in the form of a message.
pub(crate) fn ping(session: &RedisSession, args: Args<'_>, writer: &mut Writer<'_>) {
    let text = args.get(1);
    if receives_only_messages(session) {
        writer.array(2);
        writer.bulk(b"pong");
        return writer.bulk(text.unwrap_or(b""));
    }
    match text {
        None => writer.simple("PONG"),
        Some(text) => writer.bulk(text),
    }
}

impl RedisSession {
    /// `SUBSCRIBE`, `UNSUBSCRIBE` and their forms for patterns and shard channels.
    pub(crate) fn change_subscriptions(
        &mut self,
        batch: &mut RequestBatch,
        broker: &Arc<Broker>,
        request: impl FnOnce(&mut Subscriber),
    ) -> Flow {
        // Earlier requests in the batch may publish, and their replies must come first.
        if !batch.sources.is_empty() || self.subscriber.as_ref().is_some_and(|it| !it.has_space()) {
            return Flow::Defer;
        }
        // As in Redis, `CLIENT REPLY` does not affect the confirmations.
        self.take_muted();
        batch.requests += 1;
        request(self.subscriber.get_or_insert_with(|| Subscriber::new(Arc::clone(broker))));
        Flow::Continue
    }

    /// Submits the subscription changes that were parsed since the last call.
    pub(crate) fn submit_subscriptions<B: Backend>(&mut self, backend: &B) {
        let Some(subscriber) = self.subscriber.as_mut().filter(|it| it.has_requests()) else {
            return;
        };
        let backend = backend.clone();
        subscriber.begin_round(move |query| read_with_retries(backend.clone(), query));
    }

    /// Whether a subscription change is still waiting for its confirmation.
    pub(crate) fn is_confirming(&self) -> bool {
        self.subscriber.as_ref().is_some_and(|it| it.unconfirmed_bytes() > 0)
    }

    /// Handles `PUBSUB` by issuing a read. Once the read completes, this replica has the other
    /// replicas' subscriber counts.
    pub(crate) fn request_counts(&mut self, args: Args<'_>, batch: &mut RequestBatch) -> Flow {
        Command::NOTHING.encode_framed(0, &mut batch.commands);
        let muted = self.take_muted();
        let source =
            ReplySource::PubSub { protocol: self.protocol, muted, args: OwnedArgs::new(args) };
        batch.push_command(source, &Command::NOTHING);
        Flow::Execute
    }

    /// Leaves subscriber mode if no subscriptions are left, so that the connection accepts all
    /// commands again.
    fn end_empty_subscriber(&mut self) {
        if self.subscriber.as_ref().is_some_and(|it| it.count() == 0) && !self.is_confirming() {
            self.subscriber = None;
        }
    }

    /// Resolves when there are messages for [`RedisSession::put_messages`].
    pub(crate) async fn has_messages(&self) {
        match &self.subscriber {
            Some(subscriber) => subscriber.has_messages().await,
            None => std::future::pending().await,
        }
    }

    /// Resolves when the connection must be closed because the subscriber missed messages.
    pub(crate) async fn is_disconnected(&self) -> io::Error {
        match &self.subscriber {
            Some(subscriber) => subscriber.is_disconnected().await,
            None => std::future::pending().await,
        }
        self.missed_messages()
    }

    fn missed_messages(&self) -> io::Error {
        tracing::warn!(
            peer = %self.client.address(),
            "disconnected a subscriber that would otherwise miss messages. The client reads too \
             slowly, there are more messages or patterns than this replica can handle, or this \
             replica is lagging or unavailable. The client must reconnect and subscribe again"
        );
        io::ErrorKind::TimedOut.into()
    }

    /// Appends the next confirmations and messages. Call this only after the output of the previous
    /// call has been sent.
    ///
    /// # Errors
    /// Fails if the subscriber would miss messages or has lost permission to receive them. As in
    /// Redis, the connection is then closed without an error reply. Such a reply would not match
    /// any request, and ioredis crashes the process when it gets one.
    pub(crate) fn put_messages(&mut self, out: &mut BytesMut) -> io::Result<()> {
        let Some(mut subscriber) = self.subscriber.take() else { return Ok(()) };
        let may_receive = self.user().is_some_and(|user| may_receive(user, &subscriber));
        if !may_receive {
            tracing::warn!(
                peer = %self.client.address(),
                "disconnected a subscriber because its user no longer has permission for its \
                 subscriptions. If that is unintended, check the user with ACL GETUSER"
            );
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let mut writer = Writer::new(out, self.protocol);
        let was_confirming = subscriber.unconfirmed_bytes() > 0;
        while let Some(round) = subscriber.take_round() {
            for request in round.requests.iter() {
                put_confirmations(request, &mut subscriber, &mut writer);
            }
        }

        let messages = subscriber.take_messages().map_err(|_| self.missed_messages())?;
        for Delivery { kind, name, message } in messages {
            if subscriber.is_confirmed(kind, &name) {
                put_message(kind, &name, &message, &mut writer);
            }
        }

        self.subscriber = Some(subscriber);
        if was_confirming {
            self.end_empty_subscriber();
            self.update_client(Instant::now());
        }
        Ok(())
    }
}

/// Performs a linearizable read, retrying while this replica is recovering from a restart, is
/// overloaded or waits for an outage to end.
async fn read_with_retries<B: Backend>(backend: B, query: Bytes) -> Option<Bytes> {
    let started = tokio::time::Instant::now();
    let patience = RETRY_TIME.max(backend.outage_timeout());
    loop {
        match backend.read(1, &query, Freshness::Linearizable).await {
            Ok(replies) => return Some(replies),
            Err(SubmitError::ShuttingDown) => return None,
            Err(_) if backend.has_given_up() || started.elapsed() >= patience => return None,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

fn put_confirmations(request: &Request, subscriber: &mut Subscriber, writer: &mut Writer<'_>) {
    match *request {
        Request::Subscribe { kind, ref names } => {
            let reply = format!("{}subscribe", prefix(kind));
            for name in names {
                let Some(name) = name else {
                    writer.error(
                        "ERR too many subscriptions, or the name is longer than 256 KiB. \
                         Unsubscribe from some channels, or use a shorter name",
                    );
                    continue;
                };
                subscriber.confirm(kind, name);
                confirm(&reply, Some(name), subscriber.count_for_confirmation(kind), writer);
            }
        }
        Request::Unsubscribe { kind, ref names, is_all } => {
            let reply = format!("{}unsubscribe", prefix(kind));
            if is_all && subscriber.count_of(kind) == 0 {
                return confirm(&reply, None, subscriber.count_for_confirmation(kind), writer);
            }
            for name in names {
                if !is_all || subscriber.is_confirmed(kind, name) {
                    subscriber.end(kind, name);
                    confirm(&reply, Some(name), subscriber.count_for_confirmation(kind), writer);
                }
            }
        }
    }
}

/// Appends a message for the subscription to `name`.
fn put_message(kind: Kind, name: &[u8], message: &Message, writer: &mut Writer<'_>) {
    writer.push(if kind == Kind::Pattern { 4 } else { 3 });
    match kind {
        Kind::Channel => writer.bulk(b"message"),
        Kind::Shard => writer.bulk(b"smessage"),
        Kind::Pattern => {
            writer.bulk(b"pmessage");
            writer.bulk(name);
        }
    }
    writer.bulk(&message.channel);
    writer.bulk(&message.text);
}

/// Whether `user` still has the permissions for these subscriptions.
fn may_receive(user: &User, subscriber: &Subscriber) -> bool {
    let permissions = &user.permissions;
    let may_call = |command| {
        let call =
            Call { command, argument: b"", categories: category::completed(category::PUBSUB) };
        permissions.check_call(user.name(), call).is_ok()
    };
    let may_subscribe = |(kind, command)| {
        let mut names = subscriber.names(kind);
        (names.len() == 0 || may_call(command))
            && (permissions.has_everything()
                || names.all(|name| permissions.check_channel(kind, name).is_ok()))
    };
    Kind::ALL.into_iter().zip(["subscribe", "psubscribe", "ssubscribe"]).all(may_subscribe)
}

fn confirm(reply: &str, name: Option<&[u8]>, count: usize, writer: &mut Writer<'_>) {
    writer.push(3);
    writer.bulk(reply.as_bytes());
    match name {
        Some(name) => writer.bulk(name),
        None => writer.nil(),
    }
    writer.int(count as i64);
}

/// Handles `PUBSUB`, which reports the subscriptions on all replicas.
pub(crate) fn run<B: Backend>(
    session: &mut RedisSession,
    args: Args<'_>,
    backend: &B,
    writer: &mut Writer<'_>,
) {
    let broker = backend.broker();
    let is_of_shards = is(args.at(1), "shardnumsub") || is(args.at(1), "shardchannels");
    let kind = if is_of_shards { Kind::Shard } else { Kind::Channel };
    match args.at(1) {
        word if is(word, "numpat") => {
            writer.int(broker.names(Kind::Pattern, |_| true).len() as i64)
        }
        word if is(word, "numsub") || is(word, "shardnumsub") => {
            writer.array(2 * (args.len() - 2));
            for channel in args.from(2).iter() {
                writer.bulk(channel);
                writer.int(broker.subscribers(kind, channel) as i64);
            }
        }
        word if args.len() > 3 => {
            let word = String::from_utf8_lossy(word);
            writer.error(&format!(
                "ERR unknown subcommand or wrong number of arguments for '{word}'. Try PUBSUB HELP."
            ));
        }
        _ => {
            let pattern = args.get(2).unwrap_or(b"*");
            let mut steps = MATCH_STEPS_MAX;
            let user = session.user();
            let channels = broker.names(kind, |name| {
                steps > 0
                    && user.is_some_and(|user| user.permissions.check_channel(kind, name).is_ok())
                    && glob::matches_within(pattern, name, false, &mut steps)
            });
            if steps == 0 {
                return writer.error(
                    "ERR matching this pattern against all channels takes too long. Use a shorter \
                     pattern",
                );
            }
            writer.array(channels.len());
            channels.iter().for_each(|channel| writer.bulk(channel));
        }
    }
}
