//! The encoding of commands in the log: an operation code, then the fields in order.
//!
//! Decoding borrows from the input and does not allocate; malformed input is a [`Malformed`] error,
//! never a panic. Durations stay relative: `EX 10` becomes a deadline when the command is applied,
//! from the replicated timestamp, so that every replica computes the same one.
//!
//! A command for another database than 0 follows the two bytes of a [`Command::Select`].

use crate::code::Code;
use crate::database::DATABASES;
use crate::frame::{
    put_bytes, put_framed_at_least, put_signed, put_varint, take_byte, take_bytes, take_signed,
    take_varint,
};
use crate::items::Items;
use crate::operations::{OPERATIONS, Operation};
use crate::scripts::Script;
use bytes::{BufMut, BytesMut};

/// The bytes are not a command of this version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed command")]
pub struct Malformed;

/// The condition of a `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition<'a> {
    /// No condition.
    Always,
    /// `NX`: the key must be absent.
    Absent,
    /// `XX`: the key must exist.
    Present,
    /// `IFEQ`: the key must have this value (as in Valkey 8.1).
    Equals(&'a [u8]),
}

/// The deadline that a command gives to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// No deadline.
    None,
    /// The current one (`KEEPTTL`).
    Keep,
    /// Milliseconds after the replicated time at which the command is applied.
    In(i64),
    /// Milliseconds since the Unix epoch.
    At(i64),
}

/// The Redis command behind a [`Command::Set`]. It determines the reply and the error text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetForm {
    /// `SET` and `GETSET`, answered with `OK` or nil.
    Set,
    /// `SETEX`.
    SetEx,
    /// `PSETEX`.
    PSetEx,
    /// `SETNX`, answered with 1 or 0.
    SetNx,
}

impl SetForm {
    /// The command's name in error messages.
    pub fn name(self) -> &'static str {
        match self {
            SetForm::Set => "set",
            SetForm::SetEx => "setex",
            SetForm::PSetEx => "psetex",
            SetForm::SetNx => "setnx",
        }
    }
}

/// The options of the `EXPIRE` family: a bit set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpireOptions(u8);

impl ExpireOptions {
    /// `NX`: the key must have no deadline.
    pub const NX: ExpireOptions = ExpireOptions(1);
    /// `XX`: the key must have a deadline.
    pub const XX: ExpireOptions = ExpireOptions(2);
    /// `GT`: the new deadline must be later.
    pub const GT: ExpireOptions = ExpireOptions(4);
    /// `LT`: the new deadline must be earlier.
    pub const LT: ExpireOptions = ExpireOptions(8);

    /// The union of two sets.
    #[must_use]
    pub fn with(self, other: ExpireOptions) -> ExpireOptions {
        ExpireOptions(self.0 | other.0)
    }

    /// Whether all options of `other` are set.
    pub fn has(self, other: ExpireOptions) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether the options let the deadline `new` replace `current`. A key without a deadline
    /// counts as one that expires infinitely late.
    pub(crate) fn permit(self, current: Option<i64>, new: i64) -> bool {
        let is_later = current.is_some_and(|current| new > current);
        let is_earlier = current.is_none_or(|current| new < current);

        (current.is_none() || !self.has(ExpireOptions::NX))
            && (current.is_some() || !self.has(ExpireOptions::XX))
            && (is_later || !self.has(ExpireOptions::GT))
            && (is_earlier || !self.has(ExpireOptions::LT))
    }
}

/// The variants of `TTL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlForm {
    /// The deadline (`EXPIRETIME`) instead of the remaining time (`TTL`).
    pub absolute: bool,
    /// Milliseconds instead of seconds.
    pub milliseconds: bool,
}

/// One command of the key-value store.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are the arguments of the Redis command named")]
pub enum Command<'a> {
    // Reads.
    /// `GET key`.
    Get { key: &'a [u8] },
    /// `STRLEN key`.
    Strlen { key: &'a [u8] },
    /// `GETRANGE key start end`.
    GetRange { key: &'a [u8], start: i64, end: i64 },
    /// `MGET key …`.
    MGet { keys: Items<'a> },
    /// `EXISTS key …` and `TOUCH key …`.
    Exists { keys: Items<'a> },
    /// `TTL`, `PTTL`, `EXPIRETIME`, `PEXPIRETIME`.
    Ttl { key: &'a [u8], form: TtlForm },
    /// `TYPE key`.
    Type { key: &'a [u8] },
    /// `RANDOMKEY`. The seed selects the key, since the store is deterministic.
    RandomKey { seed: u64 },
    /// `KEYS pattern`.
    Keys { pattern: &'a [u8] },
    /// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`. `kinds` has a bit for each
    /// [`Kind`](crate::Kind) to return.
    Scan { cursor: u64, count: u64, pattern: &'a [u8], kinds: u8 },
    /// `DBSIZE`.
    DbSize,
    /// `WATCH`: the versions of the keys as an array of integers, 0 for an absent key.
    Versions { keys: Items<'a> },

    // Writes.
    /// `SET`, `SETEX`, `PSETEX`, `SETNX`, `GETSET`. With `get` the reply is the previous value.
    Set {
        key: &'a [u8],
        value: &'a [u8],
        condition: Condition<'a>,
        expiry: Expiry,
        get: bool,
        form: SetForm,
    },
    /// `GETEX` with an option. [`Expiry::None`] stands for `PERSIST`.
    GetEx { key: &'a [u8], expiry: Expiry },
    /// `GETDEL key`.
    GetDel { key: &'a [u8] },
    /// `MSET` and `MSETNX` (`only_if_absent`). Keys and values alternate.
    MSet { pairs: Items<'a>, only_if_absent: bool },
    /// `DEL` and `UNLINK`.
    Del { keys: Items<'a> },
    /// `INCR`, `DECR`, `INCRBY`, `DECRBY`.
    IncrBy { key: &'a [u8], by: i64 },
    /// `INCRBYFLOAT key increment`.
    IncrByFloat { key: &'a [u8], by: &'a [u8] },
    /// `APPEND key value`.
    Append { key: &'a [u8], value: &'a [u8] },
    /// `SETRANGE key offset value`.
    SetRange { key: &'a [u8], offset: u64, value: &'a [u8] },
    /// `EXPIRE` ([`Expiry::In`]), `EXPIREAT` ([`Expiry::At`]), `PEXPIRE` and `PEXPIREAT`.
    Expire { key: &'a [u8], expiry: Expiry, options: ExpireOptions, seconds: bool },
    /// `PERSIST key`.
    Persist { key: &'a [u8] },
    /// `RENAME` and `RENAMENX` (`only_if_absent`).
    Rename { from: &'a [u8], to: &'a [u8], only_if_absent: bool },
    /// `FLUSHALL`.
    FlushAll,
    /// `FLUSHDB`.
    FlushDb,

    /// `EXEC`. Each item of `watches` is a varint version, a database and a key. If a key has
    /// another version when the command is applied, nothing runs and the reply is [`NilArray`].
    ///
    /// [`NilArray`]: super::reply::Token::NilArray
    Transaction { writes: bool, watches: Items<'a>, commands: Items<'a> },

    /// Sets the parameters of a new store: the key of its hash function, and the limit of memory in
    /// bytes (0 for none). The first one counts.
    Initialize { hash_key: [u64; 2], memory_max: u64 },
    /// `CONFIG SET maxmemory`.
    SetMemoryMax { bytes: u64 },
    /// `DELIFEQ key value`.
    DelIfEqual { key: &'a [u8], value: &'a [u8] },
    /// `PUBLISH channel message`. Changes no state. The reply is 0 on every replica; the front end
    /// adds the number of receivers.
    Publish { channel: &'a [u8], message: &'a [u8] },
    /// `QUORATE WATCH prefix`. Changes no state: every replica begins to record changes.
    WatchPrefix { prefix: &'a [u8] },

    /// A read or write of collections. `args` follow the name. The seed selects random members.
    Collection { operation: &'static Operation, seed: u64, args: Items<'a> },

    /// `EVAL` and its relatives. The leader replaces it by [`Command::Effects`].
    Eval(Script<'a>),
    /// The writes and the reply of a script, and the digest of what the writes have replied at the
    /// leader.
    Effects { digest: u64, writes: Items<'a>, reply: &'a [u8] },
    /// Remembers a script that has compiled. The reply is `sha`.
    ScriptLoad { sha: &'a [u8], source: &'a [u8] },
    /// `SCRIPT FLUSH`.
    ScriptFlush,
    /// `SCRIPT EXISTS sha …`, a read.
    ScriptExists { shas: Items<'a> },

    /// `SELECT` for the rest of a transaction or script. The number is below [`DATABASES`].
    Select { database: u8 },
    /// A replica's numbers of subscribers ([`crate::Subscriptions::push_count`]). With `is_reset`
    /// they replace all its earlier ones.
    Subscribed { replica: u16, is_reset: bool, counts: Items<'a> },
    /// How much data the disk of a replica has room for. It replaces that replica's last report.
    DiskLimit(crate::DiskLimit),
}

impl<'a> Command<'a> {
    /// Whether the command requires the log: it can change the store, or has subscribers.
    pub fn is_write(&self) -> bool {
        use Command::*;
        match self {
            Get { .. } | Strlen { .. } | GetRange { .. } | MGet { .. } | Exists { .. } => false,
            Ttl { .. } | Type { .. } | RandomKey { .. } | Keys { .. } | Scan { .. } => false,
            DbSize | Versions { .. } => false,
            Transaction { writes, .. } => *writes,
            Set { .. } | GetEx { .. } | GetDel { .. } | MSet { .. } | Del { .. } => true,
            IncrBy { .. } | IncrByFloat { .. } | Append { .. } | SetRange { .. } => true,
            Expire { .. } | Persist { .. } | Rename { .. } | FlushAll => true,
            Initialize { .. } | SetMemoryMax { .. } | DelIfEqual { .. } => true,
            Publish { .. } | WatchPrefix { .. } => true,
            Collection { operation, .. } => operation.is_write(),
            Eval(_) | Effects { .. } | ScriptLoad { .. } | ScriptFlush => true,
            ScriptExists { .. } | Select { .. } => false,
            FlushDb | Subscribed { .. } | DiskLimit(_) => true,
        }
    }

    /// Whether the command can add data, so that a full store rejects it.
    pub fn adds_data(&self) -> bool {
        use Command::*;
        matches!(
            self,
            Set { .. }
                | MSet { .. }
                | IncrBy { .. }
                | IncrByFloat { .. }
                | Append { .. }
                | SetRange { .. }
                | Collection { operation: Operation { adds_data: true, .. }, .. }
        )
    }

    /// Whether the command is a read that may visit many keys which it does not name.
    pub fn is_scan(&self) -> bool {
        use Command::*;
        matches!(self, Keys { .. } | Scan { .. } | Transaction { writes: false, .. })
    }

    /// The number of keys that the command names, or of commands in a transaction.
    pub(crate) fn item_count(&self) -> usize {
        match self {
            Command::MGet { keys }
            | Command::Exists { keys }
            | Command::Versions { keys }
            | Command::ScriptExists { shas: keys }
            | Command::Subscribed { counts: keys, .. }
            | Command::Del { keys } => keys.len(),
            Command::MSet { pairs, .. } => pairs.len() / 2,
            Command::Transaction { watches, .. } => watches.len(),
            _ => 1,
        }
    }

    /// Decodes a command of a transaction. Nested ones are malformed, which bounds the depth.
    pub(crate) fn decode_inner(command: &'a [u8]) -> Option<Self> {
        Self::decode(command)
            .ok()
            .filter(|inner| !matches!(inner, Command::Transaction { .. } | Command::Effects { .. }))
    }

    /// The key of a command that fails unless its value is a string. `GET` checks that itself.
    pub(crate) fn string_key(&self) -> Option<&'a [u8]> {
        use Command::*;
        match *self {
            Strlen { key } | GetRange { key, .. } | DelIfEqual { key, .. } => Some(key),
            IncrBy { key, .. } | IncrByFloat { key, .. } => Some(key),
            Append { key, .. } | SetRange { key, .. } => Some(key),
            Set { key, condition: Condition::Equals(_), .. } => Some(key),
            _ => self.returned_key(),
        }
    }

    /// The key of a write whose reply is the old value.
    pub(crate) fn returned_key(&self) -> Option<&'a [u8]> {
        use Command::*;
        match *self {
            Set { key, get: true, .. } | GetEx { key, .. } | GetDel { key } => Some(key),
            _ => None,
        }
    }

    /// Appends the encoding for a database as a frame. The value of `SET` is copied only once.
    pub fn encode_framed(&self, database: u8, out: &mut BytesMut) {
        put_framed_at_least(out, self.bytes_min(), |out| self.encode_addressed(database, out));
    }

    /// Appends the encoding for a database. Not for the commands inside a transaction.
    pub fn encode_addressed(&self, database: u8, out: &mut BytesMut) {
        if database != 0 {
            out.put_slice(&[Code::Select as u8, database]);
        }
        self.encode(out);
    }

    /// A lower bound for the length of the encoding. It is close for `SET`, and 0 otherwise.
    pub fn bytes_min(&self) -> usize {
        match self {
            Command::Set { key, value, .. } => key.len() + value.len(),
            _ => 0,
        }
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.code() as u8);

        match *self {
            Command::Get { key }
            | Command::Strlen { key }
            | Command::Type { key }
            | Command::GetDel { key }
            | Command::Persist { key }
            | Command::WatchPrefix { prefix: key } => put_bytes(out, key),
            Command::GetRange { key, start, end } => {
                put_bytes(out, key);
                put_signed(out, start);
                put_signed(out, end);
            }
            Command::MGet { keys }
            | Command::Exists { keys }
            | Command::Versions { keys }
            | Command::ScriptExists { shas: keys }
            | Command::Del { keys } => keys.encode(out),
            Command::Ttl { key, form } => {
                put_bytes(out, key);
                out.put_u8(u8::from(form.absolute) | u8::from(form.milliseconds) << 1);
            }
            Command::RandomKey { seed } => put_varint(out, seed),
            Command::Keys { pattern } => put_bytes(out, pattern),
            Command::Scan { cursor, count, pattern, kinds } => {
                put_varint(out, cursor);
                put_varint(out, count);
                put_bytes(out, pattern);
                out.put_u8(kinds);
            }
            Command::DbSize | Command::FlushAll | Command::FlushDb | Command::ScriptFlush => {}
            Command::Select { database } => out.put_u8(database),
            Command::Subscribed { replica, is_reset, counts } => {
                put_varint(out, replica.into());
                out.put_u8(is_reset.into());
                counts.encode(out);
            }

            Command::Set { key, value, condition, expiry, get, form } => {
                put_bytes(out, key);
                put_bytes(out, value);
                out.put_u8(form as u8 | u8::from(get) << 2);
                put_condition(out, condition);
                put_expiry(out, expiry);
            }
            Command::GetEx { key, expiry } => {
                put_bytes(out, key);
                put_expiry(out, expiry);
            }
            Command::MSet { pairs, only_if_absent } => {
                out.put_u8(u8::from(only_if_absent));
                pairs.encode(out);
            }

            Command::IncrBy { key, by } => {
                put_bytes(out, key);
                put_signed(out, by);
            }
            Command::IncrByFloat { key, by: value }
            | Command::Append { key, value }
            | Command::DelIfEqual { key, value }
            | Command::ScriptLoad { sha: key, source: value }
            | Command::Publish { channel: key, message: value } => {
                put_bytes(out, key);
                put_bytes(out, value);
            }
            Command::SetRange { key, offset, value } => {
                put_bytes(out, key);
                put_varint(out, offset);
                put_bytes(out, value);
            }

            Command::Expire { key, expiry, options, seconds } => {
                put_bytes(out, key);
                put_expiry(out, expiry);
                out.put_u8(options.0 | u8::from(seconds) << 7);
            }
            Command::Rename { from, to, only_if_absent } => {
                put_bytes(out, from);
                put_bytes(out, to);
                out.put_u8(u8::from(only_if_absent));
            }

            Command::Transaction { writes, watches, commands } => {
                out.put_u8(u8::from(writes));
                watches.encode(out);
                commands.encode(out);
            }
            Command::Initialize { hash_key: [first, second], memory_max } => {
                [first, second, memory_max].into_iter().for_each(|number| put_varint(out, number));
            }
            Command::SetMemoryMax { bytes } => put_varint(out, bytes),
            Command::DiskLimit(crate::DiskLimit { replica, bytes, tolerated, is_shared }) => {
                [replica.into(), bytes, tolerated.into(), is_shared.into()]
                    .into_iter()
                    .for_each(|it| put_varint(out, it));
            }

            Command::Collection { operation, seed, args } => {
                put_varint(out, operation.code());
                put_varint(out, seed);
                args.encode(out);
            }
            Command::Eval(Script {
                sha,
                source,
                user,
                is_read_only,
                only_loads,
                client,
                key_count,
                arguments,
            }) => {
                put_bytes(out, sha);
                out.put_u8(u8::from(source.is_some()));
                source.into_iter().for_each(|source| put_bytes(out, source));
                put_bytes(out, user);
                out.put_slice(&[is_read_only, only_loads].map(u8::from));
                put_varint(out, client);
                put_varint(out, key_count);
                arguments.encode(out);
            }
            Command::Effects { digest, writes, reply } => {
                put_varint(out, digest);
                writes.encode(out);
                put_bytes(out, reply);
            }
        }
    }

    /// Decodes one command that fills `input` exactly.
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

    /// The protocol version that must be active before the command may enter the log. A
    /// transaction counts without the commands inside: each has a version of its own.
    pub fn introduced_in(&self) -> u16 {
        self.code().introduced_in()
    }

    fn code(&self) -> Code {
        match self {
            Command::Get { .. } => Code::Get,
            Command::Strlen { .. } => Code::Strlen,
            Command::GetRange { .. } => Code::GetRange,
            Command::MGet { .. } => Code::MGet,
            Command::Exists { .. } => Code::Exists,
            Command::Ttl { .. } => Code::Ttl,
            Command::Type { .. } => Code::Type,
            Command::RandomKey { .. } => Code::RandomKey,
            Command::Keys { .. } => Code::Keys,
            Command::Scan { .. } => Code::Scan,
            Command::DbSize => Code::DbSize,
            Command::Versions { .. } => Code::Versions,
            Command::Set { .. } => Code::Set,
            Command::GetEx { .. } => Code::GetEx,
            Command::GetDel { .. } => Code::GetDel,
            Command::MSet { .. } => Code::MSet,
            Command::Del { .. } => Code::Del,
            Command::IncrBy { .. } => Code::IncrBy,
            Command::IncrByFloat { .. } => Code::IncrByFloat,
            Command::Append { .. } => Code::Append,
            Command::SetRange { .. } => Code::SetRange,
            Command::Expire { .. } => Code::Expire,
            Command::Persist { .. } => Code::Persist,
            Command::Rename { .. } => Code::Rename,
            Command::FlushAll => Code::FlushAll,
            Command::Transaction { .. } => Code::Transaction,
            Command::Initialize { .. } => Code::Initialize,
            Command::SetMemoryMax { .. } => Code::SetMemoryMax,
            Command::DiskLimit(_) => Code::DiskLimit,
            Command::DelIfEqual { .. } => Code::DelIfEqual,
            Command::Publish { .. } => Code::Publish,
            Command::WatchPrefix { .. } => Code::WatchPrefix,
            Command::Collection { .. } => Code::Collection,
            Command::Eval(_) => Code::Eval,
            Command::Effects { .. } => Code::Effects,
            Command::ScriptLoad { .. } => Code::ScriptLoad,
            Command::ScriptFlush => Code::ScriptFlush,
            Command::ScriptExists { .. } => Code::ScriptExists,
            Command::Select { .. } => Code::Select,
            Command::FlushDb => Code::FlushDb,
            Command::Subscribed { .. } => Code::Subscribed,
        }
    }
}

/// The database of an encoded command, and the rest of the encoding.
#[inline]
pub(crate) fn split_database(command: &[u8]) -> (u8, &[u8]) {
    const SELECT: u8 = Code::Select as u8;
    match *command {
        [SELECT, database @ ..DATABASES, _, ..] => (database, &command[2..]),
        _ => (0, command),
    }
}

fn take_command<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let code = Code::from_byte(take_byte(input)?)?;
    Some(match code {
        Code::Get => Command::Get { key: take_bytes(input)? },
        Code::Strlen => Command::Strlen { key: take_bytes(input)? },
        Code::GetRange => Command::GetRange {
            key: take_bytes(input)?,
            start: take_signed(input)?,
            end: take_signed(input)?,
        },
        Code::MGet => Command::MGet { keys: Items::take(input)? },
        Code::Exists => Command::Exists { keys: Items::take(input)? },
        Code::Ttl => Command::Ttl { key: take_bytes(input)?, form: take_ttl_form(input)? },
        Code::Type => Command::Type { key: take_bytes(input)? },
        Code::RandomKey => Command::RandomKey { seed: take_varint(input)? },
        Code::Keys => Command::Keys { pattern: take_bytes(input)? },
        Code::Scan => Command::Scan {
            cursor: take_varint(input)?,
            count: take_varint(input)?,
            pattern: take_bytes(input)?,
            kinds: take_byte(input)?,
        },
        Code::DbSize => Command::DbSize,
        Code::Versions => Command::Versions { keys: Items::take(input)? },

        Code::Set => take_set(input)?,
        Code::GetEx => Command::GetEx { key: take_bytes(input)?, expiry: take_expiry(input)? },
        Code::GetDel => Command::GetDel { key: take_bytes(input)? },
        Code::MSet => take_mset(input)?,
        Code::Del => Command::Del { keys: Items::take(input)? },
        Code::IncrBy => Command::IncrBy { key: take_bytes(input)?, by: take_signed(input)? },
        Code::IncrByFloat => {
            Command::IncrByFloat { key: take_bytes(input)?, by: take_bytes(input)? }
        }
        Code::Append => Command::Append { key: take_bytes(input)?, value: take_bytes(input)? },
        Code::SetRange => Command::SetRange {
            key: take_bytes(input)?,
            offset: take_varint(input)?,
            value: take_bytes(input)?,
        },
        Code::Expire => take_expire(input)?,
        Code::Persist => Command::Persist { key: take_bytes(input)? },
        Code::Rename => Command::Rename {
            from: take_bytes(input)?,
            to: take_bytes(input)?,
            only_if_absent: take_bool(input)?,
        },
        Code::FlushAll => Command::FlushAll,

        Code::Transaction => Command::Transaction {
            writes: take_bool(input)?,
            watches: Items::take(input)?,
            commands: Items::take(input)?,
        },
        Code::Initialize => Command::Initialize {
            hash_key: [take_varint(input)?, take_varint(input)?],
            memory_max: take_varint(input)?,
        },
        Code::SetMemoryMax => Command::SetMemoryMax { bytes: take_varint(input)? },
        Code::DiskLimit => Command::DiskLimit(crate::DiskLimit {
            replica: take_varint(input)?.try_into().ok()?,
            bytes: take_varint(input)?,
            tolerated: take_varint(input)?.try_into().ok()?,
            is_shared: take_varint(input).filter(|flag| *flag <= 1)? == 1,
        }),
        Code::DelIfEqual => {
            Command::DelIfEqual { key: take_bytes(input)?, value: take_bytes(input)? }
        }
        Code::Publish => {
            Command::Publish { channel: take_bytes(input)?, message: take_bytes(input)? }
        }
        Code::WatchPrefix => Command::WatchPrefix { prefix: take_bytes(input)? },

        Code::Collection => take_operation(input)?,
        Code::Eval => Command::Eval(Script {
            sha: take_bytes(input)?,
            source: if take_bool(input)? { Some(take_bytes(input)?) } else { None },
            user: take_bytes(input)?,
            is_read_only: take_bool(input)?,
            only_loads: take_bool(input)?,
            client: take_varint(input)?,
            key_count: take_varint(input)?,
            arguments: Items::take(input)?,
        }),
        Code::Effects => Command::Effects {
            digest: take_varint(input)?,
            writes: Items::take(input)?,
            reply: take_bytes(input)?,
        },
        Code::ScriptLoad => {
            Command::ScriptLoad { sha: take_bytes(input)?, source: take_bytes(input)? }
        }
        Code::ScriptFlush => Command::ScriptFlush,
        Code::ScriptExists => Command::ScriptExists { shas: Items::take(input)? },

        Code::Select => {
            Command::Select { database: take_byte(input).filter(|it| *it < DATABASES)? }
        }
        Code::FlushDb => Command::FlushDb,
        Code::Subscribed => Command::Subscribed {
            replica: take_varint(input)?.try_into().ok()?,
            is_reset: take_bool(input)?,
            counts: Items::take(input)?,
        },
    })
}

fn take_operation<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let operation = OPERATIONS.get(usize::try_from(take_varint(input)?).ok()?)?;
    let seed = take_varint(input)?;
    let args = Items::take(input).filter(|args| crate::accepts(operation.arity, args.len() + 1))?;
    Some(Command::Collection { operation, seed, args })
}

fn take_ttl_form(input: &mut &[u8]) -> Option<TtlForm> {
    let bits = take_byte(input).filter(|bits| *bits < 4)?;
    Some(TtlForm { absolute: bits & 1 != 0, milliseconds: bits & 2 != 0 })
}

fn take_mset<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let only_if_absent = take_bool(input)?;
    let pairs = Items::take(input).filter(|pairs| pairs.len().is_multiple_of(2))?;
    Some(Command::MSet { pairs, only_if_absent })
}

fn take_expire<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let key = take_bytes(input)?;
    let expiry = take_expiry(input)?;
    let bits = take_byte(input)?;
    let options = ExpireOptions(bits & 0x7f);
    Some(Command::Expire { key, expiry, options, seconds: bits & 0x80 != 0 })
}

#[inline]
fn take_set<'a>(input: &mut &'a [u8]) -> Option<Command<'a>> {
    let key = take_bytes(input)?;
    let value = take_bytes(input)?;
    let bits = take_byte(input).filter(|bits| *bits < 8)?;
    let form = match bits & 3 {
        0 => SetForm::Set,
        1 => SetForm::SetEx,
        2 => SetForm::PSetEx,
        _ => SetForm::SetNx,
    };

    let condition = match take_byte(input)? {
        0 => Condition::Always,
        1 => Condition::Absent,
        2 => Condition::Present,
        3 => Condition::Equals(take_bytes(input)?),
        _ => return None,
    };

    let expiry = take_expiry(input)?;
    Some(Command::Set { key, value, condition, expiry, get: bits & 4 != 0, form })
}

fn put_condition(out: &mut BytesMut, condition: Condition<'_>) {
    match condition {
        Condition::Always => out.put_u8(0),
        Condition::Absent => out.put_u8(1),
        Condition::Present => out.put_u8(2),
        Condition::Equals(value) => {
            out.put_u8(3);
            put_bytes(out, value);
        }
    }
}

fn put_expiry(out: &mut BytesMut, expiry: Expiry) {
    match expiry {
        Expiry::None => out.put_u8(0),
        Expiry::Keep => out.put_u8(1),
        Expiry::In(milliseconds) => {
            out.put_u8(2);
            put_signed(out, milliseconds);
        }
        Expiry::At(milliseconds) => {
            out.put_u8(3);
            put_signed(out, milliseconds);
        }
    }
}

fn take_expiry(input: &mut &[u8]) -> Option<Expiry> {
    Some(match take_byte(input)? {
        0 => Expiry::None,
        1 => Expiry::Keep,
        2 => Expiry::In(take_signed(input)?),
        3 => Expiry::At(take_signed(input)?),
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

#[cfg(test)]
mod tests;
