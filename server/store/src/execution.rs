//! How the store executes a command: decoding it, giving it a budget, running it and reporting its
//! cost.
//!
//! This is the entry point for the server's state machine (`server/machine/src/lib.rs`). It calls
//! `Store::apply` on every replica for each command in the log, and `Store::query` on a single
//! replica for reads that bypass the log. Both append exactly one reply, even for malformed input.
//!
//! The reply and the cost returned by `apply` must depend only on the state, the command and its
//! timestamp. Replicas compare their replies to detect divergence. The cost decides where they stop
//! applying a log entry that is too expensive, and they must all stop at the same command.

use crate::atomic::scripts::is_script;
use crate::commands::category::{HASH, SET, SORTEDSET};
use crate::commands::{Circumstances, Failure, Operation, Outcome, Run, Timeout};
use crate::data::collection::Kind;
use crate::data::database::Database;
use crate::data::table::PREFETCHED_MAX;
use crate::data::tree::Tree;
use crate::dialect::Dialect;
use crate::formats::command::{Command, Malformed, Setting, probable_keys, split_database};
use crate::formats::frame::frames;
use crate::formats::items::Items;
use crate::formats::reply::Token;
use crate::limits::budget::{Budget, READ_WORK, counted};
use crate::number::parse_double;
use crate::store::Store;
use bytes::{Bytes, BytesMut};
use std::time::Duration;

/// More work than any log entry is allowed, which forces the replica to end the entry (rule S7).
/// Otherwise, a command that follows an unresolved script would overtake that script.
const ENDS_ENTRY: Duration = Duration::from_secs(1);
const NOT_A_READ: &str =
    "ERR internal error: a write was submitted as a read. Please report this bug";

impl From<Malformed> for Failure {
    fn from(malformed: Malformed) -> Self {
        format!("ERR {malformed}").into()
    }
}

impl Store {
    /// Applies a command from the log and appends one reply, encoded as [`Token`]s.
    ///
    /// `now_ms` is the replicated time in milliseconds since the Unix epoch. It is ignored if it is
    /// earlier than the store's time. A malformed command gets an error reply, and changes nothing
    /// except for advancing the time.
    ///
    /// Returns the work that was counted, which is the same on all replicas. If it is a second or
    /// more, the caller must not apply the rest of the request, just as the replica doesn't. This
    /// keeps commands in order when the leader has left a script unresolved.
    pub fn apply(&mut self, now_ms: u64, encoded: &[u8], reply: &mut BytesMut) -> Duration {
        self.advance(now_ms);
        self.sequence += 1;
        self.update_hard_limits();
        let (database, encoded) = split_database(encoded);

        let start = reply.len();
        let command = match Command::decode(encoded) {
            Ok(command) => command,
            Err(malformed) => {
                Failure::from(malformed).replace_reply(start, reply);
                return Duration::ZERO;
            }
        };
        if has_script(&command) {
            // The leader had no time or space left to run this script in this entry.
            Token::Postponed.encode(reply);
            return ENDS_ENTRY;
        }

        let mut budget = self.budget();
        self.select(database);
        if let Err(failure) = self.execute(&command, encoded.len(), &mut budget, reply) {
            failure.replace_reply(start, reply);
        }
        self.selected = 0;
        self.free_discarded();

        // A script is charged the work that it took on the leader.
        counted(if let Command::Effects { work, .. } = command { work } else { budget.spent() })
    }

    /// Like [`Store::apply`], but avoids a copy. If a value makes up at least seven eighths of
    /// `command`, the store keeps a reference to it instead.
    pub fn apply_shared(&mut self, now_ms: u64, command: &Bytes, reply: &mut BytesMut) -> Duration {
        self.shared_command = Some(command.clone());
        let cost = self.apply(now_ms, command, reply);
        self.shared_command = None;
        cost
    }

    /// Prefetches the commands' keys, and the members that they name, into the CPU cache.
    pub fn prepare(&self, commands: &[&[u8]]) {
        if commands.len() < 2 {
            return;
        }
        let mut keys = Vec::with_capacity(2 * commands.len());
        commands.iter().for_each(|command| probable_keys(command, |key| keys.push(key)));
        keys.chunks(PREFETCHED_MAX).for_each(|keys| self.table.prefetch(keys.iter().copied()));
        Tree::prefetch(commands.iter().filter_map(|command| self.searches(command)).flatten());
    }

    /// The searches that a command probably begins with, if it is for a large collection.
    fn searches(&self, command: &[u8]) -> Option<impl Iterator<Item = (&Tree, u64)>> {
        let (database, command) = split_database(command);
        let (code, command) = command.split_first()?;
        let operation = Operation::with_code(*code).filter(|it| it.has(HASH | SET | SORTEDSET))?;
        let mut args = frames(command.get(1..)?);
        let (key, second) = (args.next()?, args.next()?);
        let entry = self.databases.get(usize::from(database))?.table.get(key)?;
        let collection = entry.collection.filter(|it| it.is_large())?;
        Some(match operation.name {
            "zadd" => collection.searches(args.next()?, parse_double(second)),
            "zincrby" => collection.searches(args.next()?, None),
            _ => collection.searches(second, None),
        })
    }

    /// Answers a read and returns the work that was counted. A write gets an error reply.
    ///
    /// `now_ms` only affects the remaining time that `TTL` reports. Whether a key has expired
    /// depends on the replicated time.
    pub fn query(&self, now_ms: u64, query: &[u8], reply: &mut BytesMut) -> Duration {
        self.answer((self.dialect, now_ms), query, reply)
    }

    /// Like [`Store::query`], but in an application version that may have been activated since the
    /// last command.
    pub fn query_in_version(
        &self,
        (version, now_ms): (u32, u64),
        query: &[u8],
        reply: &mut BytesMut,
    ) -> Duration {
        self.answer((Dialect::of(version), now_ms), query, reply)
    }

    #[inline]
    fn answer(
        &self,
        (dialect, now_ms): (Dialect, u64),
        query: &[u8],
        reply: &mut BytesMut,
    ) -> Duration {
        let settled = self.settle(query);
        let (database, query) = split_database(settled.as_deref().unwrap_or(query));
        let start = reply.len();
        let mut budget = self.budget();
        let now_ms = now_ms.max(self.time_ms);
        let place = (database, Circumstances { now_ms, dialect, is_in_script: false });
        let command = Command::decode(query).map_err(Failure::from);
        let read = command.and_then(|command| match command {
            Command::Versions { keys } => {
                self.versions(database, keys, self.marker(), &mut budget, reply)
            }
            _ => self.read(place, &command, &mut budget, reply),
        });
        if let Err(failure) = read {
            failure.replace_reply(start, reply);
        }
        counted(budget.spent())
    }

    /// The budget of one command.
    #[inline]
    pub(crate) fn budget(&self) -> Budget {
        Budget::new(self.working_bytes(), self.limits, self.settings.time_limit_ms)
    }

    #[inline]
    fn circumstances(&self) -> Circumstances {
        Circumstances {
            now_ms: self.time_ms,
            dialect: self.dialect,
            is_in_script: self.is_in_script,
        }
    }

    /// Executes a command at the store's current time. `length` is its encoded size in bytes.
    ///
    /// # Errors
    /// A command that fails has no effect, but it may have appended a partial reply.
    #[inline]
    fn execute(
        &mut self,
        command: &Command<'_>,
        length: usize,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        match *command {
            _ if !command.is_write() => self.read_selected(command, budget, reply),
            Command::Transaction { watches, commands, .. } => {
                self.transaction(watches, commands, budget, reply)
            }
            // The leader has already checked the limits against the same state (rule S13).
            Command::Effects { digest, writes, reply: result, .. } => {
                self.apply_effects(digest, writes, result, reply)
            }
            _ => {
                if command.adds_data() {
                    self.check_soft_limits(0)?;
                }
                self.write_within_hard_limits(command, length, budget, reply)
            }
        }
    }

    /// Executes a single write that has passed the memory and disk limit checks.
    #[inline]
    pub(crate) fn write(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        match *command {
            Command::Call { operation, seed, args } if let Run::Write(run) = operation.run => {
                operation
                    .call((seed, self.circumstances()), args, budget, reply, |call| run(self, call))
            }
            _ => self.write_other(command, reply),
        }
    }

    fn write_other(&mut self, command: &Command<'_>, reply: &mut BytesMut) -> Outcome {
        let mut result = Token::Ok;
        match *command {
            Command::ScriptLoad { sha, source } => {
                self.load_script(sha, source);
                result = Token::Bulk(sha);
            }
            Command::Subscribed { replica, is_reset, counts } => {
                self.subscriptions.update(replica, is_reset, counts);
            }
            Command::Initialize { hash_key, memory_max } => self.initialize(hash_key, memory_max),
            Command::Configure(Setting::MemoryMax(bytes)) => self.set_memory_max(bytes),
            Command::Configure(Setting::TimeLimitMs(ms)) => self.settings.time_limit_ms = ms,
            Command::DiskLimit(limit) => {
                let time_ms = self.time_ms;
                self.disks.update(limit, time_ms);
            }
            // Reads, scripts and transactions get here only inside malformed effects.
            _ => return Err(Malformed.into()),
        }
        result.encode(reply);
        Ok(())
    }

    /// Answers a read that is mixed in with writes, or selects another database for those writes.
    pub(crate) fn read_selected(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        if let Command::Select { database } = *command {
            self.select(database);
        }
        self.read((self.selected, self.circumstances()), command, budget, reply)
    }

    /// Answers a read in a database. Its time is at or after the store's time.
    #[inline]
    pub(crate) fn read(
        &self,
        (database, circumstances): (u8, Circumstances),
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        // Databases are created when they are first selected, but a read only has `&self` and
        // cannot do that.
        let unused;
        let keys = match self.databases.get(usize::from(database)) {
            Some(keys) => keys,
            None => {
                unused = self.emptied();
                &unused
            }
        };
        match *command {
            Command::Call { operation, seed, args } => {
                operation.call((seed, circumstances), args, budget, reply, |call| {
                    match operation.run {
                        Run::Read(run) => run(keys, call),
                        Run::ReadStore(run) => run(self, call),
                        // A blocking pop that would change nothing can run as a read.
                        Run::Write(_) if !operation.finds_nothing(keys, call) => {
                            Err(NOT_A_READ.into())
                        }
                        Run::Write(_) if operation.timeout == Some(Timeout::Block) => {
                            call.finish(Token::NilArray)
                        }
                        // An empty store checks the arguments, and gives the right kind of nil.
                        Run::Write(run) => run(&mut Store::new(self.limits), call),
                    }
                })
            }
            Command::Transaction { writes: false, watches, commands } => {
                self.read_transaction((database, circumstances), watches, commands, budget, reply)
            }
            // `WATCH` is always a query, and only a query returns markers.
            Command::Versions { keys } => self.versions(database, keys, 0, budget, reply),
            _ => keys.read_other(command, budget, reply),
        }
    }

    /// Appends the versions of these keys, with `missing` for those that don't exist.
    fn versions(
        &self,
        database: u8,
        keys: Items<'_>,
        missing: u64,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        budget.spend(keys.len() as u64 * READ_WORK)?;
        Token::Array(keys.len() as u64).encode(reply);
        let database = self.databases.get(usize::from(database));
        for key in keys.iter() {
            let version = database.and_then(|it| it.version(key));
            Token::Int(version.unwrap_or(missing) as i64).encode(reply);
        }
        Ok(())
    }
}

impl Database {
    fn read_other(
        &self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        budget.spend(command.argument_count() as u64 * READ_WORK)?;
        match *command {
            Command::LastIds { keys } => {
                Token::Array(keys.len() as u64).encode(reply);
                for key in keys.iter() {
                    // `XREAD` itself reports a key of another type.
                    let stream = self.collection(key, Kind::Stream).ok().flatten();
                    let (time, sequence) = stream.map_or((0, 0), |stream| stream.last_id);
                    Token::Bulk(format!("{time}-{sequence}").as_bytes()).encode(reply);
                }
            }
            // The enclosing transaction or script takes care of switching the database.
            Command::Select { .. } => Token::Ok.encode(reply),
            _ => return Err(NOT_A_READ.into()),
        }
        Ok(())
    }
}

/// Whether a command is a script, or a transaction with one.
#[inline]
pub(crate) fn has_script(command: &Command<'_>) -> bool {
    match command {
        Command::Eval(_) => true,
        Command::Transaction { commands, .. } => commands.iter().any(is_script),
        _ => false,
    }
}
