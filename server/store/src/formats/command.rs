//! How commands are encoded in the log. Each has an optional database number, a one-byte code, and
//! its fields.
//!
//! A Redis command is encoded as the code of its row in [`OPERATIONS`](crate::OPERATIONS), followed
//! by its arguments exactly as the client sent them. The remaining codes are for things that have
//! no row: transactions, scripts and the server's internal commands.
//!
//! Decoding borrows from the input and doesn't allocate. Malformed input returns a [`Malformed`]
//! error and never panics. Durations stay relative in the log. For example, `EX 10` only becomes a
//! deadline when the command is applied, based on the replicated timestamp, so that every replica
//! computes the same deadline.
//!
//! # Codes and versions
//!
//! During a rolling upgrade, replicas with two different versions apply the same log. If one of
//! them executes a command that another rejects as malformed, their states diverge. Each code
//! therefore records the application version that introduced it, and the front end rejects any
//! command that is newer than the active version. A new command thus always appears in the log
//! after the activation, which no older replica applies (rules V4 and V5).
//!
//! To add a command, give it a new code and a version that has not been released yet, and raise
//! [`VERSION`](crate::VERSION) to that. Do the same when you make an existing command accept or do
//! more than before, and keep its old behaviour for the older versions (see `dialect.rs`).
//! `fixtures/commands.txt` pins all codes and encodings.

use super::frame::{
    put_bytes, put_framed_at_least, put_varint, take_byte, take_bytes, take_varint,
};
use super::items::Items;
use crate::atomic::scripts::Script;
use crate::commands::{Operation, accepts};
use crate::data::database::DATABASES;
use crate::limits::budget::TIME_LIMIT_RANGE_MS;
use crate::limits::disks::DiskLimit;
use bytes::{BufMut, BytesMut};

/// See [`probable_keys`].
const PROBABLE_KEYS_MAX: usize = 8;

/// The codes that have no row in the command table. Never renumber or reuse them.
pub(crate) mod code {
    pub(super) const SELECT: u8 = 2;
    pub(crate) const TRANSACTION: u8 = 3;
    pub(super) const VERSIONS: u8 = 4;
    pub(crate) const EVAL: u8 = 5;
    pub(super) const EFFECTS: u8 = 6;
    pub(super) const SCRIPT_LOAD: u8 = 7;
    pub(super) const INITIALIZE: u8 = 8;
    pub(super) const SET_MEMORY_MAX: u8 = 9;
    pub(super) const SET_TIME_LIMIT: u8 = 10;
    // 11 is retired.
    pub(super) const SUBSCRIBED: u8 = 12;
    pub(super) const DISK_LIMIT: u8 = 13;
    pub(super) const LAST_IDS: u8 = 14;
    /// Only a query has this code (see `atomic/trials.rs`).
    pub(crate) const TRIAL: u8 = 15;
    /// The lowest code of a row.
    pub(crate) const FIRST_ROW: u8 = 32;
}

/// The bytes are not a command that this version can decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed command. This indicates a bug, or replicas that run incompatible versions")]
pub struct Malformed;

/// Splits an encoded command into its database number and the rest. Database 0 is implicit and
/// takes no bytes.
#[inline]
pub(crate) fn split_database(command: &[u8]) -> (u8, &[u8]) {
    match *command {
        // If nothing follows the database number, this is the `SELECT` command itself.
        [code::SELECT, database @ ..DATABASES, _, ..] => (database, &command[2..]),
        _ => (0, command),
    }
}

/// A replicated setting of the store, with its new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// `maxmemory`, in bytes; 0 for no limit.
    MemoryMax(u64),
    /// `command-time-limit`, in milliseconds within [`TIME_LIMIT_RANGE_MS`].
    TimeLimitMs(u64),
}

/// One command of the key-value store.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are named in the description of each variant")]
pub enum Command<'a> {
    /// A Redis command from the table. `args` excludes the command name. The store is
    /// deterministic, so `seed` supplies the randomness for picking keys and members.
    Call { operation: &'static Operation, seed: u64, args: Items<'a> },
    /// `SELECT` for the rest of a transaction or script. The number is below [`DATABASES`].
    Select { database: u8 },

    /// `EXEC`. Each item in `watches` holds a varint version, a database and a key. If any key has
    /// a different version when the command is applied, nothing runs and the reply is [`NilArray`].
    ///
    /// [`NilArray`]: crate::Token::NilArray
    Transaction { writes: bool, watches: Items<'a>, commands: Items<'a> },
    /// The read behind `WATCH`. It returns the keys' versions as an array of integers, with a
    /// marker for a missing key (see `atomic/watches.rs`).
    Versions { keys: Items<'a> },
    /// The read that resolves `$` in a blocking `XREAD`. It returns each stream's highest ID as an
    /// array of strings.
    LastIds { keys: Items<'a> },

    /// `EVAL` and its variants. The leader replaces this with [`Command::Effects`].
    Eval(Script<'a>),
    /// A script's `writes` and `reply`. `digest` covers the replies that the writes got on the
    /// leader, and `work` is how long the script took there, in nanoseconds.
    Effects { digest: u64, work: u64, writes: Items<'a>, reply: &'a [u8] },
    /// Caches a script that compiled successfully. The reply is `sha`.
    ScriptLoad { sha: &'a [u8], source: &'a [u8] },

    /// Sets a new store's hash function key and its memory limit in bytes (0 for none). Only the
    /// first such command has any effect.
    Initialize { hash_key: [u64; 2], memory_max: u64 },
    /// `CONFIG SET`.
    Configure(Setting),
    /// Updates a replica's subscriber counts (see [`crate::Subscriptions::push_count`]). If
    /// `is_reset` is set, they replace all of its earlier counts.
    Subscribed { replica: u16, is_reset: bool, counts: Items<'a> },
    /// Reports how much data a replica's disk can hold, replacing that replica's previous report.
    DiskLimit(DiskLimit),
}

/// The lowercase name of an encoded command, without its arguments. Empty for an internal one.
pub fn command_name(command: &[u8]) -> &'static str {
    match Command::decode(split_database(command).1) {
        Ok(Command::Call { operation, .. }) => operation.name,
        Ok(Command::Transaction { .. }) => "exec",
        Ok(Command::Eval(_) | Command::Effects { .. }) => "eval",
        _ => "",
    }
}

/// What a log listing shows of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandSummary<'a> {
    /// The lowercase name.
    pub name: &'static str,
    /// The database that the command runs in.
    pub database: u8,
    /// The first of its keys, if it has any.
    pub first_key: Option<&'a [u8]>,
    /// The number of its keys.
    pub keys: usize,
}

/// Summarizes an encoded command, followed by the commands inside it, if it is a transaction or a
/// resolved script. The leader resolves a transaction that contains a script into one flat list of
/// writes. Internal commands are left out.
pub fn summarize(command: &[u8]) -> Vec<CommandSummary<'_>> {
    let (mut database, outer) = split_database(command);
    let mut commands = vec![(database, outer)];
    match Command::decode(outer) {
        // Each of a script's writes names its database, whereas a transaction contains `SELECT`.
        Ok(Command::Effects { writes, .. }) => commands.extend(writes.iter().map(split_database)),
        Ok(Command::Transaction { commands: inner, .. }) => {
            for command in inner.iter() {
                match Command::decode(command) {
                    Ok(Command::Select { database: selected }) => database = selected,
                    _ => commands.push((database, command)),
                }
            }
        }
        _ => {}
    }

    let summary = |(database, command)| {
        let keys = match Command::decode(command) {
            Ok(Command::Call { operation, args, .. }) => {
                operation.keys.among(operation.name, &args.iter().collect::<Vec<_>>())
            }
            _ => Vec::new(),
        };
        let (name, first_key) = (command_name(command), keys.first().copied());
        CommandSummary { name, database, first_key, keys: keys.len() }
    };
    commands.into_iter().map(summary).filter(|summary| !summary.name.is_empty()).collect()
}

impl<'a> Command<'a> {
    /// Builds a call to the table command with this lowercase name, using seed 0.
    ///
    /// # Panics
    /// Panics if there is no such command.
    pub fn call(name: &str, args: Items<'a>) -> Self {
        let operation = crate::OPERATIONS.iter().find(|operation| operation.name == name);
        Self::Call { operation: operation.expect("a name of the table"), seed: 0, args }
    }

    /// A read that does no work, for callers that only need a position in the command order.
    pub const NOTHING: Self = Self::Versions { keys: Items::Packed { count: 0, bytes: &[] } };

    /// Whether the command must go through the log, because it can change the store or publishes a
    /// message.
    #[inline]
    pub fn is_write(&self) -> bool {
        use Command::*;
        match self {
            Call { operation, .. } => operation.is_write(),
            Transaction { writes, .. } => *writes,
            Select { .. } | Versions { .. } | LastIds { .. } => false,
            Eval(_) | Effects { .. } | ScriptLoad { .. } => true,
            Initialize { .. } | Configure(_) => true,
            Subscribed { .. } | DiskLimit(_) => true,
        }
    }

    /// Whether the command's purpose is to add data, so that a full store rejects it.
    #[inline]
    pub fn adds_data(&self) -> bool {
        matches!(self, Self::Call { operation, .. } if operation.adds_data)
    }

    /// The application version that must be active before the command may enter the log. For a
    /// transaction, this ignores the commands inside it, which have their own versions.
    #[inline]
    pub fn introduced_in(&self) -> u32 {
        use Command::*;
        match self {
            Call { operation, .. } => operation.introduced_in,
            Select { .. } | Transaction { .. } | Versions { .. } | LastIds { .. } => 1,
            Eval(_) | Effects { .. } | ScriptLoad { .. } => 1,
            Initialize { .. } | Configure(_) => 1,
            Subscribed { .. } | DiskLimit(_) => 1,
        }
    }

    /// The number of arguments or keys.
    #[inline]
    pub(crate) fn argument_count(&self) -> usize {
        match self {
            Self::Call { args: items, .. }
            | Self::Versions { keys: items }
            | Self::LastIds { keys: items }
            | Self::Subscribed { counts: items, .. } => items.len(),
            _ => 1,
        }
    }

    /// A lower bound on the encoded length. It is a close estimate for table commands, and 0 for
    /// all others.
    #[inline]
    pub fn bytes_min(&self) -> usize {
        match self {
            Self::Call { args, .. } => args.total_bytes(),
            _ => 0,
        }
    }

    /// Appends the encoding with a database, as a frame. A long argument is copied only once.
    #[inline]
    pub fn encode_framed(&self, database: u8, out: &mut BytesMut) {
        put_framed_at_least(out, self.bytes_min(), |out| self.encode_addressed(database, out));
    }

    /// Appends the encoding with a database. Not for the commands inside a transaction.
    #[inline]
    pub fn encode_addressed(&self, database: u8, out: &mut BytesMut) {
        if database != 0 {
            out.put_slice(&[code::SELECT, database]);
        }
        self.encode(out);
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        let put_numbers = |out: &mut BytesMut, code: u8, numbers: &[u64]| {
            out.put_u8(code);
            numbers.iter().for_each(|number| put_varint(out, *number));
        };
        match *self {
            Self::Call { operation, seed, args } => {
                out.put_u8(operation.code);
                if operation.is_random {
                    put_varint(out, seed);
                }
                args.encode(out);
            }
            Self::Select { database } => out.put_slice(&[code::SELECT, database]),

            Self::Transaction { writes, watches, commands } => {
                put_numbers(out, code::TRANSACTION, &[writes.into()]);
                watches.encode(out);
                commands.encode(out);
            }
            Self::Versions { keys } => {
                out.put_u8(code::VERSIONS);
                keys.encode(out);
            }
            Self::LastIds { keys } => {
                out.put_u8(code::LAST_IDS);
                keys.encode(out);
            }

            Self::Eval(script) => {
                let flags = [script.source.is_some(), script.is_read_only, script.only_loads];
                put_numbers(out, code::EVAL, &flags.map(u64::from));
                put_bytes(out, script.sha);
                script.source.into_iter().for_each(|source| put_bytes(out, source));
                put_bytes(out, script.user);
                put_bytes(out, script.peer);
                put_varint(out, script.key_count);
                script.arguments.encode(out);
            }
            Self::Effects { digest, work, writes, reply } => {
                put_numbers(out, code::EFFECTS, &[digest, work]);
                writes.encode(out);
                put_bytes(out, reply);
            }
            Self::ScriptLoad { sha, source } => {
                out.put_u8(code::SCRIPT_LOAD);
                put_bytes(out, sha);
                put_bytes(out, source);
            }

            Self::Initialize { hash_key: [first, second], memory_max } => {
                put_numbers(out, code::INITIALIZE, &[first, second, memory_max]);
            }
            Self::Configure(Setting::MemoryMax(bytes)) => {
                put_numbers(out, code::SET_MEMORY_MAX, &[bytes]);
            }
            Self::Configure(Setting::TimeLimitMs(ms)) => {
                put_numbers(out, code::SET_TIME_LIMIT, &[ms]);
            }
            Self::Subscribed { replica, is_reset, counts } => {
                put_numbers(out, code::SUBSCRIBED, &[replica.into(), is_reset.into()]);
                counts.encode(out);
            }
            Self::DiskLimit(DiskLimit { replica, bytes, tolerated, is_shared }) => {
                let numbers = [replica.into(), bytes, tolerated.into(), is_shared.into()];
                put_numbers(out, code::DISK_LIMIT, &numbers);
            }
        }
    }

    /// Decodes a command that has no database prefix. It must take up all of `input`.
    #[inline]
    pub fn decode(mut input: &'a [u8]) -> Result<Command<'a>, Malformed> {
        let command = take_command(&mut input).ok_or(Malformed)?;
        if input.is_empty() { Ok(command) } else { Err(Malformed) }
    }

    /// Decodes a command with its database.
    #[inline]
    pub fn decode_addressed(input: &'a [u8]) -> Result<(u8, Command<'a>), Malformed> {
        let (database, command) = split_database(input);
        Ok((database, Self::decode(command)?))
    }

    /// Decodes a command inside a transaction. Nested transactions are rejected as malformed, which
    /// bounds the recursion depth.
    pub(crate) fn decode_inner(command: &'a [u8]) -> Result<Self, Malformed> {
        match Self::decode(command)? {
            Self::Transaction { .. } | Self::Effects { .. } => Err(Malformed),
            command => Ok(command),
        }
    }
}

/// Passes the probable keys of an encoded command to `found`: the first argument of each table
/// command in it, or the keys of a script.
///
/// This is only a hint for prefetching, so a wrong result costs no more than a cache miss.
#[inline]
pub(crate) fn probable_keys<'a>(command: &'a [u8], found: impl FnMut(&'a [u8])) {
    // Skip the code and the argument count, assuming that the count fits in one byte.
    let first_argument = |command| take_bytes(&mut split_database(command).1.get(2..)?);
    let (_, bare) = split_database(command);
    if !matches!(bare, [code::TRANSACTION | code::EVAL | code::EFFECTS, ..]) {
        return first_argument(command).into_iter().for_each(found);
    }
    match Command::decode(bare) {
        Ok(Command::Eval(script)) => script.keys().take(PROBABLE_KEYS_MAX).for_each(found),
        Ok(Command::Transaction { commands, .. } | Command::Effects { writes: commands, .. }) => {
            commands.iter().take(PROBABLE_KEYS_MAX).filter_map(first_argument).for_each(found);
        }
        _ => {}
    }
}

#[inline]
fn take_command<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let code = take_byte(input)?;
    let Some(operation) = Operation::with_code(code) else { return take_other(code, input) };
    let seed = if operation.is_random { take_varint(input)? } else { 0 };
    let args = Items::take(input).filter(|args| accepts(operation.arity, args.len() + 1))?;
    Some(Command::Call { operation, seed, args })
}

fn take_other<'a>(code: u8, input: &mut &'a [u8]) -> Option<Command<'a>> {
    Some(match code {
        code::SELECT => {
            Command::Select { database: take_byte(input).filter(|it| *it < DATABASES)? }
        }
        code::TRANSACTION => Command::Transaction {
            writes: take_bool(input)?,
            watches: Items::take(input)?,
            commands: Items::take(input)?,
        },
        code::VERSIONS => Command::Versions { keys: Items::take(input)? },
        code::LAST_IDS => Command::LastIds { keys: Items::take(input)? },

        code::EVAL => {
            let has_source = take_bool(input)?;
            Command::Eval(Script {
                is_read_only: take_bool(input)?,
                only_loads: take_bool(input)?,
                sha: take_bytes(input)?,
                source: if has_source { Some(take_bytes(input)?) } else { None },
                user: take_bytes(input)?,
                peer: take_bytes(input)?,
                key_count: take_varint(input)?,
                arguments: Items::take(input)?,
            })
        }
        code::EFFECTS => Command::Effects {
            digest: take_varint(input)?,
            work: take_varint(input)?,
            writes: Items::take(input)?,
            reply: take_bytes(input)?,
        },
        code::SCRIPT_LOAD => {
            Command::ScriptLoad { sha: take_bytes(input)?, source: take_bytes(input)? }
        }

        code::INITIALIZE => Command::Initialize {
            hash_key: [take_varint(input)?, take_varint(input)?],
            memory_max: take_varint(input)?,
        },
        code::SET_MEMORY_MAX => Command::Configure(Setting::MemoryMax(take_varint(input)?)),
        code::SET_TIME_LIMIT => {
            let ms = take_varint(input).filter(|ms| TIME_LIMIT_RANGE_MS.contains(ms))?;
            Command::Configure(Setting::TimeLimitMs(ms))
        }
        code::SUBSCRIBED => Command::Subscribed {
            replica: take_varint(input)?.try_into().ok()?,
            is_reset: take_bool(input)?,
            counts: Items::take(input)?,
        },
        code::DISK_LIMIT => Command::DiskLimit(DiskLimit {
            replica: take_varint(input)?.try_into().ok()?,
            bytes: take_varint(input)?,
            tolerated: take_varint(input)?.try_into().ok()?,
            is_shared: take_bool(input)?,
        }),
        _ => return None,
    })
}

fn take_bool(input: &mut &[u8]) -> Option<bool> {
    match take_byte(input)? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}
