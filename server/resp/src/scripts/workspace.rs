//! The keys that a script uses, and the effect of its commands on them.

use super::MEMORY_BYTES_MAX;
use crate::backend::{Backend, Freshness, SubmitError, skip_frames};
use crate::commands::{Handler, Local, accepts, lookup};
use crate::users::User;
use crate::wire::errors::ErrorText;
use bytes::{Bytes, BytesMut};
use quorate_consensus::PROTOCOL_FIRST;
use quorate_store::frame::take_bytes;
use quorate_store::{
    Args, Command, Condition, ExpireOptions, Expiry, Items, PackedItems, SetForm, Store,
    TRANSACTION_OVERHEAD_BYTES, Token, TtlForm,
};
use std::collections::HashSet;
use std::sync::Arc;
use tokio::runtime::Handle;

const MALFORMED: &str = "ERR internal error: malformed reply";

/// Deadlines that are nearer become relative.
const NEAR_MS: i64 = 60_000;

/// The time in the log is later than that of the script. A deadline between the two would remove a
/// key in the middle of the transaction. Near deadlines therefore become relative, and past ones
/// are past at any time.
fn fix_deadline(command: &mut Command<'_>, now_ms: u64) {
    let expiry = match command {
        Command::Set { expiry, .. }
        | Command::GetEx { expiry, .. }
        | Command::Expire { expiry, .. } => expiry,
        _ => return,
    };
    let Expiry::At(deadline) = *expiry else { return };
    match deadline.saturating_sub(now_ms as i64) {
        ..=0 => *expiry = Expiry::At(deadline.min(1)),
        remaining @ 1..NEAR_MS => *expiry = Expiry::In(remaining),
        _ => {}
    }
}

/// A write with the same effect and a short reply. One whose reply exceeded the limit would have no
/// effect, although the script has already succeeded.
fn without_old_value<'a>(write: Command<'a>, args: Args<'a>) -> Command<'a> {
    match write {
        Command::Set { key, value, condition, expiry, form, .. } => {
            Command::Set { key, value, condition, expiry, form, get: false }
        }
        Command::GetDel { .. } => Command::Del { keys: Items::Args(args.from(1)) },
        Command::GetEx { key, expiry: Expiry::None } => Command::Persist { key },
        Command::GetEx { key, expiry } => {
            Command::Expire { key, expiry, options: ExpireOptions::default(), seconds: false }
        }
        _ => write,
    }
}

/// What the commands of a script may do.
#[derive(Clone, Debug)]
pub(super) struct Permissions {
    pub(super) user: Arc<User>,
    pub(super) is_read_only: bool,
    /// Maximum size of the watched keys and the writes together.
    pub(super) transaction_bytes_max: usize,
}

/// A copy of the keys that a script uses. Commands change the copy; the writes among them are
/// collected for a transaction.
pub(super) struct Workspace<'a, B> {
    backend: &'a B,
    permissions: &'a Permissions,
    /// The replicated time at the start of the script. It does not advance, as in Redis.
    time_ms: u64,
    store: Store,
    keys: HashSet<Vec<u8>>,
    /// The keys with the versions that were copied.
    pub(super) watches: PackedItems,
    /// The commands that changed a key.
    pub(super) writes: PackedItems,
    /// Why the script cannot be committed.
    pub(super) failure: Option<SubmitError>,
    /// Why keys could not be copied. The script then fails as a whole, even if it catches the
    /// error: these keys would look absent, and are not watched.
    pub(super) incomplete: Option<ErrorText>,
}

impl<'a, B: Backend> Workspace<'a, B> {
    pub(super) fn new(backend: &'a B, permissions: &'a Permissions) -> Self {
        Self {
            backend,
            permissions,
            time_ms: backend.time_ms(),
            store: Store::default(),
            keys: HashSet::new(),
            watches: PackedItems::default(),
            writes: PackedItems::default(),
            failure: None,
            incomplete: None,
        }
    }

    /// Executes a command and appends its reply.
    pub(super) fn execute(&mut self, args: Args<'_>, reply: &mut BytesMut) {
        let start = reply.len();
        if let Err(text) = self.try_execute(args, reply) {
            reply.truncate(start);
            Token::Error(text.as_bytes()).encode(reply);
        }
    }

    fn try_execute(&mut self, args: Args<'_>, reply: &mut BytesMut) -> Result<(), ErrorText> {
        let spec = lookup(args.at(0)).ok_or("ERR Unknown Redis command called from script")?;
        if !accepts(spec.arity, args.len()) {
            return Err("ERR Wrong number of args calling Redis command from script".into());
        }
        spec.authorize(&self.permissions.user, args)?;
        let parse = match spec.handler {
            Handler::Store(parse) if spec.has_keys() => parse,
            Handler::Local(Local::Time) => {
                self.put_time(reply);
                return Ok(());
            }
            _ => return Err("ERR This Redis command is not allowed from script".into()),
        };
        let mut command = parse(args)?;
        fix_deadline(&mut command, self.time_ms);
        if command.is_write() && self.permissions.is_read_only {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        if command.introduced_in() > PROTOCOL_FIRST {
            self.backend.cluster_protocol().check(spec.name, command.introduced_in())?;
        }
        self.load(spec.keys_of(args))?;

        let mut encoded = BytesMut::new();
        command.encode(&mut encoded);
        let before = self.store.modifications();
        self.store.apply(self.time_ms, &encoded, reply);
        if self.store.modifications() != before {
            self.writes.push(|out| without_old_value(command, args).encode(out));
            self.check_size();
        }
        Ok(())
    }

    /// `TIME`, which does not advance during a script.
    fn put_time(&self, reply: &mut BytesMut) {
        Token::Array(2).encode(reply);
        for number in [self.time_ms / 1_000, self.time_ms % 1_000 * 1_000] {
            Token::Bulk(number.to_string().as_bytes()).encode(reply);
        }
    }

    fn check_size(&mut self) {
        let bytes = self.watches.bytes() + self.writes.bytes() + TRANSACTION_OVERHEAD_BYTES;
        let limit = self.permissions.transaction_bytes_max;
        if bytes > limit {
            self.failure = Some(SubmitError::TooLarge { bytes, limit });
        }
    }

    /// Copies keys from the replicated store.
    pub(super) fn load<'k>(
        &mut self,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<(), ErrorText> {
        if self.incomplete.is_none() {
            self.incomplete = self.copy(keys).err();
        }
        self.incomplete.clone().map_or(Ok(()), Err)
    }

    fn copy<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) -> Result<(), ErrorText> {
        let mut missing = Vec::new();
        let mut list = PackedItems::default();
        for key in keys {
            if self.keys.insert(key.to_vec()) {
                missing.push(key);
                list.push(|out| out.extend_from_slice(key));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }

        // The versions come first: if a key changes meanwhile, its version is an old one, and the
        // transaction fails.
        let mut queries = BytesMut::new();
        let mut push = |query: Command<'_>| query.encode_framed(&mut queries);
        push(Command::Versions { keys: list.items() });
        push(Command::MGet { keys: list.items() });
        let form = TtlForm { absolute: false, milliseconds: true };
        missing.iter().for_each(|key| push(Command::Ttl { key, form }));

        let replies = self.read(2 + missing.len(), queries.freeze())?;
        self.insert(&missing, &replies)?;
        self.check_size();
        Ok(())
    }

    /// Reads the local state. That it is not too old is checked with the transaction, so the
    /// queries that long replies have left out can follow in another call.
    fn read(&mut self, mut count: usize, mut queries: Bytes) -> Result<BytesMut, ErrorText> {
        let mut all = BytesMut::new();
        while count > 0 {
            let read = self.backend.read(count, queries.clone(), Freshness::Stale);
            let replies = Handle::current().block_on(read).map_err(|error| {
                let text = error.to_string();
                self.failure = Some(error);
                text
            })?;

            let mut rest = &replies[..];
            let answered = std::iter::from_fn(|| take_bytes(&mut rest)).count();
            if answered == 0 || answered > count {
                return Err(MALFORMED.into());
            }
            count -= answered;
            queries = skip_frames(&queries, answered);
            all.extend_from_slice(&replies);
        }
        Ok(all)
    }

    /// Adds keys with the replies to the queries of [`Workspace::load`].
    fn insert(&mut self, keys: &[&[u8]], mut replies: &[u8]) -> Result<(), ErrorText> {
        let mut next = || take_bytes(&mut replies).filter(|reply| !reply.is_empty());
        let mut versions = next().ok_or(MALFORMED)?;
        let mut values = next().ok_or("ERR the keys of the script are too long")?;
        for list in [&mut versions, &mut values] {
            match Token::take(list) {
                Some(Token::Array(_)) => {}
                Some(Token::Error(text)) => {
                    return Err(String::from_utf8_lossy(text).into_owned().into());
                }
                _ => return Err(MALFORMED.into()),
            }
        }

        for &key in keys {
            let Some(Token::Int(version)) = Token::take(&mut versions) else {
                return Err(MALFORMED.into());
            };
            self.watches.push_watch(key, version as u64);

            let remaining_ms = next().and_then(|mut reply| Token::take(&mut reply));
            match (Token::take(&mut values), remaining_ms) {
                (Some(Token::Bulk(value)), Some(Token::Int(ms))) => self.put(key, value, ms),
                (Some(Token::Nil), _) => {}
                _ => return Err(MALFORMED.into()),
            }
        }
        if self.store.memory_bytes() > MEMORY_BYTES_MAX {
            let text = format!("ERR the script uses more than {MEMORY_BYTES_MAX} bytes of data");
            return Err(text.into());
        }
        Ok(())
    }

    /// Adds a key. `remaining_ms` is negative for a key without a deadline.
    fn put(&mut self, key: &[u8], value: &[u8], remaining_ms: i64) {
        // A key whose time has run out exists until the replicated time reaches its deadline.
        let expiry = if remaining_ms < 0 { Expiry::None } else { Expiry::In(remaining_ms.max(1)) };
        let condition = Condition::Always;
        let form = SetForm::Set;
        let mut command = BytesMut::new();
        Command::Set { key, value, condition, expiry, get: false, form }.encode(&mut command);
        self.store.apply(self.time_ms, &command, &mut BytesMut::new());
    }
}
