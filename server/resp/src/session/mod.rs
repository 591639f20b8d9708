//! A connection's state between requests, and how each request changes it.
//!
//! The connection passes each parsed request to `RedisSession::accept`, which authorizes it and
//! then does one of three things: answers it locally, queues it in the open transaction, or encodes
//! it into the batch. Nothing in this module awaits the backend.
//!
//! If a request depends on the results of earlier ones or doesn't fit into the batch, `accept`
//! returns `Flow::Defer`. The request then stays in the input buffer and is accepted again after
//! the batch has run, so it must not have had any effect yet. For example, we only call
//! `take_muted` once the request can no longer be deferred.

mod login;

use crate::audit;
use crate::backend::{Backend, Freshness};
use crate::batch::{ReplySource, RequestBatch};
use crate::clients::Client;
use crate::commands::cluster_versions::check_active;
use crate::commands::transaction::{Queued, Transaction};
use crate::commands::{Control, Handler, Local, Parser, Spec, arguments, published, resolve};
use crate::next_action::{Blocking, NextAction};
use crate::pubsub::{Kind, Subscriber};
use crate::settings::Settings;
use crate::statistics::Statistics;
use crate::users::User;
use crate::wire::errors::ErrorText;
use crate::wire::keyword::is;
use crate::wire::parser::size_advice;
use crate::wire::writer::{Protocol, Writer};
use bytes::BytesMut;
use login::Login;
use quorate::front_end::Commands;
use quorate_store::OwnedArgs;
use quorate_store::{
    Args, Command, Items, Operation, PackedItems, TRANSACTION_OVERHEAD_BYTES, category,
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

/// The largest number of keys that one connection can watch.
const MAX_WATCHED_KEYS: usize = 65_536;
/// An upper bound on what a watched key adds to a transaction on top of the key itself: two varints
/// and the database number.
const WATCH_OVERHEAD_BYTES: usize = 16;

/// Whether replies are sent (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// Off for the next command only.
    SkipNext,
}

/// What the connection has to do after a request.
#[derive(Debug)]
pub(crate) enum Flow {
    /// The request is in the batch, and the batch can take more.
    Continue,
    /// The request is in the batch. Execute the batch before the next request.
    Execute,
    /// Like `Execute`, but with an action to perform as well.
    Then(NextAction),
    /// The request is not in the batch. Execute the batch, then pass the request again.
    Defer,
}

/// Whether a command name looks like the start of an HTTP request or its `Host` header. A malicious
/// web page can put Redis commands in a request body, but the browser sends these two lines first.
/// Redis rejects the same two.
fn is_http(name: &[u8]) -> bool {
    let begins_with =
        |text: &[u8]| name.get(..text.len()).is_some_and(|start| start.eq_ignore_ascii_case(text));
    name.eq_ignore_ascii_case(b"post") || begins_with(b"host:")
}

/// Whether a command only replies after its batch has run. Such commands cannot be part of a
/// transaction.
fn replies_later(local: Local, args: Args<'_>) -> bool {
    match local {
        Local::Quorate => {
            !["help", "read", "slot", "status"].into_iter().any(|name| is(args.at(1), name))
        }
        Local::Acl => is(args.at(1), "load"),
        Local::Config => crate::commands::config::sets_max_bulk_bytes(args),
        _ => false,
    }
}

/// The state of one connection.
#[derive(Debug)]
pub struct RedisSession {
    pub(crate) client: Arc<Client>,
    /// The client's address for the audit log. We format it once up front, because every script
    /// call includes it.
    peer: String,
    pub(crate) statistics: Arc<Statistics>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) name: Vec<u8>,
    login: Login,
    /// Name and version of the client library (`CLIENT SETINFO`).
    pub(crate) library: [Vec<u8>; 2],
    pub(crate) protocol: Protocol,
    pub(crate) database: u8,
    /// The command of the last request, if it was valid and permitted.
    pub(crate) command: Option<&'static Spec>,
    pub(crate) reply_mode: ReplyMode,
    /// Whether the reply of the current local command is dropped. `CLIENT REPLY ON` resets this.
    pub(crate) muted: bool,
    /// How fresh reads must be (`READONLY`, `QUORATE READ`).
    pub(crate) freshness: Freshness,
    /// The last active application version that we saw. The version never decreases, so we
    /// only ask the backend again when a command needs a newer one.
    pub(crate) active_version: u32,
    /// A slot that includes all of this connection's writes.
    pub(crate) written_slot: u64,
    /// Present while there are subscriptions.
    pub(crate) subscriber: Option<Subscriber>,
    transaction: Option<Transaction>,
    watches: PackedItems,
}

impl Drop for RedisSession {
    fn drop(&mut self) {
        self.statistics.clients.remove(self.client.id);
    }
}

impl RedisSession {
    /// Creates the session for a new connection.
    pub fn new(
        id: u64,
        peer: Option<SocketAddr>,
        statistics: Arc<Statistics>,
        settings: Arc<Settings>,
    ) -> RedisSession {
        let login = Login::new(&settings.users);
        let client = statistics.clients.add(id, peer, login.user.as_deref().map_or("", User::name));
        RedisSession {
            client,
            peer: peer.map_or_else(|| "unknown".into(), |peer| peer.to_string()),
            login,
            statistics,
            settings,
            name: Vec::new(),
            library: [Vec::new(), Vec::new()],
            protocol: Protocol::Resp2,
            database: 0,
            command: None,
            reply_mode: ReplyMode::On,
            muted: false,
            freshness: Freshness::Linearizable,
            active_version: 1,
            written_slot: 0,
            subscriber: None,
            transaction: None,
            watches: PackedItems::default(),
        }
    }

    /// Publishes the session's current state for `CLIENT LIST`.
    pub(crate) fn update_client(&self, now: Instant) {
        let count = |kind| self.subscriber.as_ref().map_or(0, |it| it.count_of(kind));
        let mut state = self.client.state();
        if (&state.name, &state.library, &*state.user)
            != (&self.name, &self.library, self.user_name())
        {
            state.name.clone_from(&self.name);
            state.library.clone_from(&self.library);
            state.user = self.user_name().into();
        }
        state.protocol = self.protocol;
        state.database = self.database;
        state.channels = count(Kind::Channel) + count(Kind::Shard);
        state.patterns = count(Kind::Pattern);
        state.queued = self.queued_len();
        state.is_blocked = false;
        state.reads_stale = self.freshness == Freshness::Stale;
        state.command = self.command.map(|spec| spec.name);
        state.active_at = Some(now);
    }

    /// The number of queued commands, or -1 outside of `MULTI`.
    pub(crate) fn queued_len(&self) -> i64 {
        self.transaction.as_ref().map_or(-1, |transaction| transaction.count as i64)
    }

    /// The memory used by the queued transaction, the watched keys and the unconfirmed
    /// subscriptions.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.transaction.as_ref().map_or(0, Transaction::held_bytes)
            + self.watches.bytes()
            + self.subscriber.as_ref().map_or(0, Subscriber::unconfirmed_bytes)
    }

    pub(crate) fn unwatch(&mut self) {
        self.watches = PackedItems::default();
    }

    /// Adds a watched key. If a key is watched twice, both versions must match.
    pub(crate) fn watch(&mut self, key: &[u8], version: u64) {
        self.watches.push_watch(self.database, key, version);
    }

    /// `RESET`: restores the state of a new connection.
    fn reset(&mut self) {
        self.transaction = None;
        self.subscriber = None;
        self.database = 0;
        self.unwatch();
        self.name.clear();
        self.protocol = Protocol::Resp2;
        self.reply_mode = ReplyMode::On;
        self.freshness = Freshness::Linearizable;
        self.log_out();
    }

    /// Checks the permission for a command.
    pub(crate) fn authorize(&mut self, spec: &Spec, args: Args<'_>) -> Result<(), ErrorText> {
        use Control::{Quit, Reset};
        use Local::{Auth, Hello};
        match self.user() {
            _ if matches!(
                spec.handler,
                Handler::Local(Auth | Hello) | Handler::Control(Quit | Reset)
            ) =>
            {
                Ok(())
            }
            Some(user) => {
                spec.authorize(user, args)?;
                self.on_authorized(spec);
                Ok(())
            }
            None => {
                self.on_missing_login();
                Err("NOAUTH Authentication required.".into())
            }
        }
    }

    /// Adds a request to the batch. `run_local` is called to execute front-end commands.
    pub(crate) fn accept<B: Backend>(
        &mut self,
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
        run_local: impl FnOnce(
            &mut RedisSession,
            Local,
            Args<'_>,
            &B,
            &mut BytesMut,
        ) -> Option<NextAction>,
    ) -> Flow {
        self.command = None;
        let Some(name) = args.get(0) else { return Flow::Continue };
        if self.is_confirming() && !changes_subscriptions(args) {
            return Flow::Defer;
        }
        if is_http(name) {
            if self.statistics.http_warning_is_due() {
                tracing::warn!(
                    peer = %self.client.address(),
                    "closed a connection that sent an HTTP request to the Redis port. Either a \
                     client uses the wrong port, or a web page is trying to write to the database. \
                     Check what is running at the peer's address"
                );
            }
            return Flow::Then(NextAction::CLOSE);
        }
        let resolved = resolve(args).and_then(|spec| {
            self.authorize(spec, args)?;
            let is_scripting = spec.categories & category::SCRIPTING != 0;
            if is_scripting && !cfg!(feature = "scripts") {
                return Err(
                    "ERR this server was built without Lua support. To run scripts, rebuild it \
                     with the `scripts` feature"
                        .into(),
                );
            }
            if is_scripting && !self.settings.allows_scripts {
                return Err(
                    "ERR scripts are disabled on this replica. To allow them, set client.scripts \
                     = true in its configuration"
                        .into(),
                );
            }
            check_context(self, spec)?;
            audit::check_length(spec, args)?;
            Ok(spec)
        });
        let spec = match resolved {
            Ok(spec) => spec,
            Err(text) => return self.reject(batch, &text),
        };

        self.command = Some(spec);

        if matches!(spec.name, "publish" | "spublish") {
            backend.broker().note_publish();
            batch.match_steps += backend.broker().match_steps();
        }

        // Queued commands are logged at `EXEC`. Copy the username now, because the command may
        // delete the user.
        let audited = audit::describe(spec, args)
            .filter(|_| self.transaction.is_none())
            .map(|command| (self.user_name().to_owned(), command));
        let flow = match spec.handler {
            Handler::Control(control) => self.control(control, args, batch, backend),
            _ if self.transaction.is_some() => self.queue(spec, args, batch, backend),
            Handler::Store(Parser::Call(operation)) if operation.timeout.is_some() => {
                self.submit_blocking((spec, operation), args, batch, backend)
            }
            Handler::Store(parser) => self.submit_request((spec, parser), args, batch, backend),
            Handler::Local(kind) if kind.is_barrier() && batch.has_commands() => Flow::Defer,
            Handler::Local(Local::PubSub) => self.request_counts(args, batch),
            Handler::Local(kind) => {
                self.muted = self.take_muted();
                let start = batch.locals.len();
                let next_action = run_local(self, kind, args, backend, &mut batch.locals);
                if self.muted {
                    batch.locals.truncate(start);
                }
                batch.push_local(start);
                if let Some(next_action) = next_action {
                    Flow::Then(next_action)
                } else if kind.is_barrier() || batch.is_complete() {
                    Flow::Execute
                } else {
                    Flow::Continue
                }
            }
        };
        if let Some((user, command)) = audited
            && !matches!(flow, Flow::Defer)
        {
            audit::log(user.as_bytes(), self.peer.as_bytes(), &command);
        }
        flow
    }

    fn user_name(&self) -> &str {
        self.login.user.as_deref().map_or("", User::name)
    }

    #[inline]
    fn submit_request<B: Backend>(
        &mut self,
        (spec, parser): (&Spec, Parser),
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        let mut buffer = Vec::new();
        match parser.parse(args, self.user_name(), &self.peer, &mut buffer) {
            // Every command carries its own database number, so a standalone `SELECT` never reaches
            // the store.
            Ok(Command::Select { database }) => {
                self.database = database;
                self.answer(batch, |writer| writer.ok())
            }
            Ok(command) => self.submit(spec.name, &command, None, batch, backend),
            Err(text) => self.answer(batch, |writer| writer.error(&text)),
        }
    }

    /// Submits a command that may block. If its arguments do make it block, it must be the only
    /// request in the batch.
    fn submit_blocking<B: Backend>(
        &mut self,
        (spec, operation): (&'static Spec, &'static Operation),
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        let timeout_ms = operation.timeout_ms(&args.from(1).iter().collect::<Vec<_>>());
        if timeout_ms.is_some() && batch.requests > 0 {
            return Flow::Defer;
        }
        let flow = self.submit_request((spec, Parser::Call(operation)), args, batch, backend);
        // Without a valid timeout, the command runs just once and the store reports the invalid
        // timeout, if any. If the batch has no commands, the request was rejected above.
        let Some(timeout_ms) = timeout_ms.filter(|_| batch.has_commands()) else { return flow };
        let args = OwnedArgs::new(args);
        Flow::Then(NextAction::Block(Box::new(Blocking { spec, operation, args, timeout_ms })))
    }

    /// Whether to drop the reply of the current command. Ends [`ReplyMode::SkipNext`].
    pub(crate) fn take_muted(&mut self) -> bool {
        match self.reply_mode {
            ReplyMode::On => false,
            ReplyMode::Off => true,
            ReplyMode::SkipNext => {
                self.reply_mode = ReplyMode::On;
                true
            }
        }
    }

    /// Adds a reply that does not need the backend.
    pub(crate) fn answer(
        &mut self,
        batch: &mut RequestBatch,
        write: impl FnOnce(&mut Writer<'_>),
    ) -> Flow {
        let start = batch.locals.len();
        if !self.take_muted() {
            write(&mut Writer::new(&mut batch.locals, self.protocol));
        }
        batch.push_local(start);
        Flow::Continue
    }

    /// Answers with an error and aborts the open transaction.
    fn reject(&mut self, batch: &mut RequestBatch, text: &str) -> Flow {
        if let Some(transaction) = &mut self.transaction {
            transaction.aborted = true;
        }
        self.answer(batch, |writer| writer.error(text))
    }

    /// Rejects a command that is newer than the cluster's active application version. This applies
    /// to reads as well, because a pipeline that contains a write sends its reads through the log.
    pub(crate) fn check_version<B: Backend>(
        &mut self,
        name: &str,
        command: &Command<'_>,
        backend: &B,
    ) -> Result<(), ErrorText> {
        let introduced_in = command.introduced_in();
        if introduced_in > self.active_version {
            self.active_version = backend.application_version();
        }
        check_active(name, introduced_in, self.active_version)
    }

    /// Adds a store command to the batch. For a transaction, the caller also passes its queue.
    fn submit<B: Backend>(
        &mut self,
        name: &'static str,
        command: &Command<'_>,
        queue: Option<Vec<Queued>>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        if let Err(text) = self.check_version(name, command, backend) {
            return self.answer(batch, |writer| writer.error(&text));
        }

        let start = batch.commands.len();
        // Encode a large `SET` directly into the buffer that becomes its log entry, which saves a
        // copy.
        let is_large = start == 0 && name == "set" && arguments::is_large_set(command);
        let large =
            is_large.then(|| Commands::encode(0, |out| command.encode_framed(self.database, out)));
        if !is_large {
            command.encode_framed(self.database, &mut batch.commands);
        }

        let length = large.as_ref().map_or(batch.commands.len() - start, |large| large.len());
        let limit = backend.size_limits().max_command_bytes;
        if length > limit {
            batch.commands.truncate(start);
            let text = format!(
                "ERR command of {length} bytes exceeds the limit of {limit} bytes. {}",
                size_advice(limit)
            );
            return self.answer(batch, |writer| writer.error(&text));
        }

        // A transaction cannot be deferred at this point, because it has already been taken out of
        // the session. `exec` has checked that it fits into the batch.
        let is_full = start > 0 && start + length > batch.bytes_max;
        if is_full && queue.is_none() {
            batch.commands.truncate(start);
            return Flow::Defer;
        }

        let muted = self.take_muted();
        let protocol = self.protocol;
        let source = match queue {
            None => match published(command) {
                Some((kind, channel)) => {
                    ReplySource::Publish { protocol, muted, kind, channel: channel.to_vec() }
                }
                None => {
                    let is_lookup = !command.is_write() && self.command.is_some_and(Spec::has_keys);
                    ReplySource::Store { protocol, muted, name, is_lookup }
                }
            },
            Some(queue) => ReplySource::Exec { protocol, muted, queue },
        };
        batch.large = large;
        batch.push_command(source, command);
        if batch.is_complete() { Flow::Execute } else { Flow::Continue }
    }

    fn control<B: Backend>(
        &mut self,
        control: Control,
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        match control {
            Control::Multi if self.transaction.is_some() => {
                self.reject(batch, "ERR MULTI calls can not be nested")
            }
            Control::Multi => {
                self.transaction = Some(Transaction::new(self.login.user.clone()));
                self.answer(batch, |w| w.ok())
            }
            Control::Discard => {
                if self.transaction.take().is_none() {
                    return self.answer(batch, |w| w.error("ERR DISCARD without MULTI"));
                }
                self.unwatch();
                self.answer(batch, |w| w.ok())
            }
            Control::Watch => self.request_versions(args, batch, backend),
            Control::Exec => self.exec(batch, backend),
            Control::Subscribe(kind) => self.change_subscriptions(batch, backend.broker(), |it| {
                it.subscribe(kind, args.from(1))
            }),
            Control::Unsubscribe(kind) => {
                self.change_subscriptions(batch, backend.broker(), |it| {
                    it.unsubscribe(kind, args.from(1))
                })
            }

            Control::Quit => {
                self.answer(batch, |w| w.ok());
                Flow::Then(NextAction::CLOSE)
            }
            // Earlier commands in the batch need the current session state to render their replies.
            Control::Reset if batch.has_commands() => Flow::Defer,
            Control::Reset => {
                let was_subscribed = self.subscriber.is_some();
                self.reset();
                let flow = self.answer(batch, |w| w.simple("RESET"));
                if was_subscribed { Flow::Then(NextAction::AwaitReport) } else { flow }
            }
        }
    }

    /// Handles `WATCH` by requesting the keys' versions. They are added to the session when the
    /// reply arrives.
    fn request_versions<B: Backend>(
        &mut self,
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        if self.transaction.is_some() {
            return self.reject(batch, "ERR WATCH inside MULTI is not allowed");
        }
        // The batch may write to the keys.
        if batch.has_commands() {
            return Flow::Defer;
        }

        let keys = args.from(1);
        let bytes = self.watches.bytes() + keys.total_bytes() + WATCH_OVERHEAD_BYTES * keys.len();
        if self.watches.count() + keys.len() > MAX_WATCHED_KEYS
            || bytes > backend.size_limits().max_command_bytes
        {
            return self.answer(batch, |w| {
                w.error("ERR too many watched keys. Watch fewer keys, or call UNWATCH first")
            });
        }

        let command = Command::Versions { keys: Items::Args(keys) };
        if let Err(text) = self.check_version("watch", &command, backend) {
            return self.answer(batch, |w| w.error(&text));
        }

        let protocol = self.protocol;
        let muted = self.take_muted();
        command.encode_framed(self.database, &mut batch.commands);
        batch.push_command(
            ReplySource::Watch { protocol, muted, keys: OwnedArgs::new(keys) },
            &command,
        );
        Flow::Execute
    }

    fn exec<B: Backend>(&mut self, batch: &mut RequestBatch, backend: &B) -> Flow {
        let Some(transaction) = &self.transaction else {
            return self.answer(batch, |w| w.error("ERR EXEC without MULTI"));
        };

        // A deferred request is accepted again later, so leave the transaction in the session for
        // now.
        let has_local = transaction.has_local();
        let bytes =
            transaction.commands.bytes() + self.watches.bytes() + TRANSACTION_OVERHEAD_BYTES;
        let is_full = batch.commands.len() + bytes > batch.bytes_max;
        if batch.has_commands() && (is_full || has_local) {
            return Flow::Defer;
        }

        let transaction = self.transaction.take().unwrap_or_default();
        let watches = std::mem::take(&mut self.watches);
        let users = transaction.user.as_deref().zip(self.login.user.as_deref());
        if !users.is_some_and(|(before, now)| before.permissions == now.permissions) {
            let text = "EXECABORT Transaction discarded because permissions have changed. Your \
                        user or its ACL rules changed after MULTI, so send the transaction again.";
            return self.answer(batch, |w| w.error(text));
        }
        if transaction.aborted {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return self.answer(batch, |w| w.error(text));
        }

        for command in transaction.audited.lines() {
            audit::log(self.user_name().as_bytes(), self.peer.as_bytes(), command);
        }
        let command = Command::Transaction {
            writes: transaction.writes,
            watches: watches.items(),
            commands: transaction.commands.items(),
        };
        let flow = self.submit("exec", &command, Some(transaction.queue), batch, backend);

        // Front-end commands run while the reply is written, and they may change the session.
        if has_local { Flow::Execute } else { flow }
    }

    /// Queues a request of an open transaction.
    fn queue<B: Backend>(
        &mut self,
        spec: &Spec,
        args: Args<'_>,
        batch: &mut RequestBatch,
        backend: &B,
    ) -> Flow {
        let Some(transaction) = &mut self.transaction else {
            return Flow::Continue;
        };
        let limit = backend.size_limits().max_command_bytes;
        if !transaction.count_request(args, limit) {
            let text = format!(
                "ERR transaction exceeds the limit of {limit} bytes, or has too many commands. \
                 Split it into smaller transactions"
            );
            return self.answer(batch, |w| w.error(&text));
        }

        if !transaction.aborted
            && let Some(command) = audit::describe(spec, args)
        {
            transaction.audited.extend([&command, "\n"]);
        }
        if !transaction.aborted
            && let Err(text) = self.push_queued(spec, args, backend)
        {
            return self.reject(batch, &text);
        }
        self.answer(batch, |w| w.simple("QUEUED"))
    }

    fn push_queued<B: Backend>(
        &mut self,
        spec: &Spec,
        args: Args<'_>,
        backend: &B,
    ) -> Result<(), ErrorText> {
        let mut buffer = Vec::new();
        let queued = match spec.handler {
            Handler::Control(_) => return Ok(()),
            Handler::Local(local) if replies_later(local, args) => {
                return Err("ERR Command not allowed inside a transaction".into());
            }
            Handler::Local(local) => Queued::Local(local, OwnedArgs::new(args)),
            Handler::Store(parser) => {
                match parser.parse(args, self.user_name(), &self.peer, &mut buffer) {
                    Ok(command) => {
                        self.check_version(spec.name, &command, backend)?;
                        if let Some(transaction) = &mut self.transaction {
                            transaction.push(&command);
                        }
                        return Ok(());
                    }
                    // As in Redis, invalid arguments fail this command but not the transaction.
                    Err(text) => Queued::Invalid(text),
                }
            }
        };

        if let Some(transaction) = &mut self.transaction {
            transaction.queue.push(queued);
        }
        Ok(())
    }

    /// Replies to a protocol violation. The connection is closed afterwards.
    pub(crate) fn protocol_error(&mut self, text: &str, batch: &mut RequestBatch) -> NextAction {
        let start = batch.locals.len();
        Writer::new(&mut batch.locals, self.protocol).error(&format!("ERR Protocol error: {text}"));
        batch.push_local(start);
        NextAction::CLOSE
    }
}

/// Checks whether the command is allowed in the connection's current state.
///
/// # Errors
/// Returns the error reply if it is not.
pub(crate) fn check_context(session: &RedisSession, spec: &Spec) -> Result<(), ErrorText> {
    use Control::{Subscribe, Unsubscribe};
    let is_subscription = matches!(spec.handler, Handler::Control(Subscribe(_) | Unsubscribe(_)));
    if is_subscription && session.queued_len() >= 0 {
        return Err("ERR Command not allowed inside a transaction".into());
    }

    let is_allowed = is_subscription
        || matches!(
            spec.handler,
            Handler::Local(Local::Ping) | Handler::Control(Control::Quit | Control::Reset)
        );
    if !is_allowed && receives_only_messages(session) {
        let name = spec.name;
        return Err(format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
             RESET are allowed in this context"
        )
        .into());
    }
    Ok(())
}

#[cold]
fn changes_subscriptions(args: Args<'_>) -> bool {
    use Control::{Subscribe, Unsubscribe};
    let handler = resolve(args).map(|spec| &spec.handler);
    matches!(handler, Ok(Handler::Control(Subscribe(_) | Unsubscribe(_))))
}

/// Whether the client is a RESP2 subscriber, which cannot tell replies from messages.
pub(crate) fn receives_only_messages(session: &RedisSession) -> bool {
    session.subscriber.is_some() && session.protocol == Protocol::Resp2
}
