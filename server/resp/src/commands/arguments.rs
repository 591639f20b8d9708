//! The arguments of each command: from a request to a command of the store.
//!
//! The arguments include the name, and the command table has checked their number. Errors and their
//! precedence match Redis 7.0.

use crate::wire::errors::{ErrorText, NOT_AN_INTEGER, SYNTAX_ERROR, invalid_expiry, wrong_arity};
use crate::wire::keyword::is;
use quorate_store::{
    Args, Command, Condition, ExpireOptions, Expiry, Items, Kind, SetForm, TtlForm, parse_integer,
};
use std::borrow::Cow;

/// Keys per step of `SCAN` without `COUNT`, as in Redis.
const DEFAULT_SCAN_COUNT: u64 = 10;

type Parsed<'a> = Result<Command<'a>, ErrorText>;

fn integer(text: &[u8]) -> Result<i64, ErrorText> {
    parse_integer(text).ok_or(NOT_AN_INTEGER)
}

pub(crate) fn get(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Get { key: args.at(1) })
}

pub(crate) fn strlen(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Strlen { key: args.at(1) })
}

pub(crate) fn getrange(args: Args<'_>) -> Parsed<'_> {
    let start = integer(args.at(2))?;
    let end = integer(args.at(3))?;
    Ok(Command::GetRange { key: args.at(1), start, end })
}

pub(crate) fn mget(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::MGet { keys: Items::Args(args.from(1)) })
}

pub(crate) fn exists(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Exists { keys: Items::Args(args.from(1)) })
}

pub(crate) fn ttl(args: Args<'_>) -> Parsed<'_> {
    ttl_as(args, TtlForm { absolute: false, milliseconds: false })
}

pub(crate) fn pttl(args: Args<'_>) -> Parsed<'_> {
    ttl_as(args, TtlForm { absolute: false, milliseconds: true })
}

pub(crate) fn expiretime(args: Args<'_>) -> Parsed<'_> {
    ttl_as(args, TtlForm { absolute: true, milliseconds: false })
}

pub(crate) fn pexpiretime(args: Args<'_>) -> Parsed<'_> {
    ttl_as(args, TtlForm { absolute: true, milliseconds: true })
}

fn ttl_as(args: Args<'_>, form: TtlForm) -> Parsed<'_> {
    Ok(Command::Ttl { key: args.at(1), form })
}

pub(crate) fn key_type(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Type { key: args.at(1) })
}

pub(crate) fn randomkey(_: Args<'_>) -> Parsed<'_> {
    // Pick the seed here: the state machine must be deterministic.
    Ok(Command::RandomKey { seed: quorate::random() })
}

pub(crate) fn keys(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Keys { pattern: args.at(1) })
}

pub(crate) fn dbsize(_: Args<'_>) -> Parsed<'_> {
    Ok(Command::DbSize)
}

pub(crate) fn scan(args: Args<'_>) -> Parsed<'_> {
    let cursor = std::str::from_utf8(args.at(1)).ok().and_then(|text| text.parse::<u64>().ok());
    let cursor = cursor.ok_or(Cow::Borrowed("ERR invalid cursor"))?;

    let mut count = DEFAULT_SCAN_COUNT;
    let mut pattern = &b"*"[..];
    let mut kinds = u8::MAX;
    let mut at = 2;
    while let Some(option) = args.get(at) {
        let value = args.get(at + 1).ok_or(SYNTAX_ERROR)?;

        if is(option, "count") {
            let number = integer(value)?;
            count = u64::try_from(number).ok().filter(|n| *n > 0).ok_or(SYNTAX_ERROR)?;
        } else if is(option, "match") {
            pattern = value;
        } else if is(option, "type") {
            let kind = Kind::ALL.into_iter().find(|kind| is(value, kind.name()));
            kinds = kind.map_or(0, |kind| 1 << kind as u8);
        } else {
            return Err(SYNTAX_ERROR);
        }
        at += 2;
    }

    Ok(Command::Scan { cursor, count, pattern, kinds })
}

/// Parses a positive duration or time, in milliseconds. The store checks whether the current time
/// plus the duration overflows.
fn positive(text: &[u8], seconds: bool, name: &str) -> Result<i64, ErrorText> {
    let amount = integer(text)?;
    let unit = if seconds { 1_000 } else { 1 };
    if amount <= 0 {
        return Err(invalid_expiry(name));
    }
    amount.checked_mul(unit).ok_or_else(|| invalid_expiry(name))
}

/// The expiry option of `SET` and `GETEX`. Its value is parsed after all options, as in Redis.
#[derive(Clone, Copy)]
struct ExpiryOption<'a> {
    word: &'static str,
    value: &'a [u8],
}

impl<'a> ExpiryOption<'a> {
    /// Parses `EX`, `PX`, `EXAT` or `PXAT`. One of them can be repeated, but they cannot be mixed.
    fn read(
        option: &[u8],
        value: Option<&'a [u8]>,
        earlier: Option<ExpiryOption<'a>>,
    ) -> Option<Self> {
        let word = ["ex", "px", "exat", "pxat"].into_iter().find(|word| is(option, word))?;
        if earlier.is_some_and(|earlier| earlier.word != word) {
            return None;
        }
        Some(ExpiryOption { word, value: value? })
    }

    fn expiry(&self, name: &str) -> Result<Expiry, ErrorText> {
        Ok(self.with(positive(self.value, self.word.starts_with('e'), name)?))
    }

    /// For `GETEX`, which reports an invalid amount only if the key exists: it becomes a negative
    /// amount, which the store rejects.
    fn unchecked_expiry(&self) -> Result<Expiry, ErrorText> {
        integer(self.value)?;
        Ok(self.with(positive(self.value, self.word.starts_with('e'), "").unwrap_or(-1)))
    }

    fn with(&self, milliseconds: i64) -> Expiry {
        let absolute = self.word.ends_with("at");
        if absolute { Expiry::At(milliseconds) } else { Expiry::In(milliseconds) }
    }
}

pub(crate) fn set(args: Args<'_>) -> Parsed<'_> {
    let mut condition = Condition::Always;
    let mut expiry = None;
    let mut keep = false;
    let mut get = false;
    let mut at = 3;
    while let Some(option) = args.get(at) {
        let permits = |new: Condition<'_>| condition == Condition::Always || condition == new;

        if is(option, "nx") && permits(Condition::Absent) {
            condition = Condition::Absent;
        } else if is(option, "xx") && permits(Condition::Present) {
            condition = Condition::Present;
        } else if is(option, "ifeq") && condition == Condition::Always {
            at += 1;
            condition = Condition::Equals(args.get(at).ok_or(SYNTAX_ERROR)?);
        } else if is(option, "get") {
            get = true;
        } else if is(option, "keepttl") && expiry.is_none() {
            keep = true;
        } else {
            at += 1;
            if keep {
                return Err(SYNTAX_ERROR);
            }
            let read = ExpiryOption::read(option, args.get(at), expiry);
            expiry = Some(read.ok_or(SYNTAX_ERROR)?);
        }
        at += 1;
    }

    let expiry = match expiry {
        Some(option) => option.expiry("set")?,
        None if keep => Expiry::Keep,
        None => Expiry::None,
    };

    let key = args.at(1);
    let value = args.at(2);
    Ok(Command::Set { key, value, condition, expiry, get, form: SetForm::Set })
}

pub(crate) fn getset(args: Args<'_>) -> Parsed<'_> {
    let expiry = Expiry::None;
    let condition = Condition::Always;
    let key = args.at(1);
    let value = args.at(2);
    Ok(Command::Set { key, value, condition, expiry, get: true, form: SetForm::Set })
}

pub(crate) fn setnx(args: Args<'_>) -> Parsed<'_> {
    let expiry = Expiry::None;
    let condition = Condition::Absent;
    let key = args.at(1);
    let value = args.at(2);
    Ok(Command::Set { key, value, condition, expiry, get: false, form: SetForm::SetNx })
}

pub(crate) fn setex(args: Args<'_>) -> Parsed<'_> {
    set_for(args, SetForm::SetEx)
}

pub(crate) fn psetex(args: Args<'_>) -> Parsed<'_> {
    set_for(args, SetForm::PSetEx)
}

fn set_for(args: Args<'_>, form: SetForm) -> Parsed<'_> {
    let duration = positive(args.at(2), form == SetForm::SetEx, form.name())?;
    let condition = Condition::Always;
    let expiry = Expiry::In(duration);
    let key = args.at(1);
    let value = args.at(3);
    Ok(Command::Set { key, value, condition, expiry, get: false, form })
}

pub(crate) fn getex(args: Args<'_>) -> Parsed<'_> {
    let mut expiry = None;
    let mut persist = false;
    let mut at = 2;
    while let Some(option) = args.get(at) {
        if is(option, "persist") && expiry.is_none() {
            persist = true;
        } else {
            at += 1;
            if persist {
                return Err(SYNTAX_ERROR);
            }
            let read = ExpiryOption::read(option, args.get(at), expiry);
            expiry = Some(read.ok_or(SYNTAX_ERROR)?);
        }
        at += 1;
    }

    let key = args.at(1);
    match expiry {
        Some(option) => Ok(Command::GetEx { key, expiry: option.unchecked_expiry()? }),
        None if persist => Ok(Command::GetEx { key, expiry: Expiry::None }),
        // Without an option `GETEX` is a read.
        None => Ok(Command::Get { key }),
    }
}

pub(crate) fn getdel(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::GetDel { key: args.at(1) })
}

pub(crate) fn mset(args: Args<'_>) -> Parsed<'_> {
    mset_if(args, "mset", false)
}

pub(crate) fn msetnx(args: Args<'_>) -> Parsed<'_> {
    mset_if(args, "msetnx", true)
}

fn mset_if<'a>(args: Args<'a>, name: &str, only_if_absent: bool) -> Parsed<'a> {
    let pairs = args.from(1);
    if !pairs.len().is_multiple_of(2) {
        return Err(wrong_arity(name));
    }
    Ok(Command::MSet { pairs: Items::Args(pairs), only_if_absent })
}

pub(crate) fn del(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Del { keys: Items::Args(args.from(1)) })
}

/// `DELEX key [IFEQ value]`.
pub(crate) fn delex(args: Args<'_>) -> Parsed<'_> {
    match args.get(2) {
        None => del(args),
        Some(option) if is(option, "ifeq") && args.len() == 4 => {
            Ok(Command::DelIfEqual { key: args.at(1), value: args.at(3) })
        }
        Some(_) => Err(SYNTAX_ERROR),
    }
}

pub(crate) fn delifeq(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::DelIfEqual { key: args.at(1), value: args.at(2) })
}

pub(crate) fn incr(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::IncrBy { key: args.at(1), by: 1 })
}

pub(crate) fn decr(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::IncrBy { key: args.at(1), by: -1 })
}

pub(crate) fn incrby(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::IncrBy { key: args.at(1), by: integer(args.at(2))? })
}

pub(crate) fn decrby(args: Args<'_>) -> Parsed<'_> {
    let by = integer(args.at(2))?.checked_neg();
    let by = by.ok_or(Cow::Borrowed("ERR decrement would overflow"))?;
    Ok(Command::IncrBy { key: args.at(1), by })
}

pub(crate) fn incrbyfloat(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::IncrByFloat { key: args.at(1), by: args.at(2) })
}

pub(crate) fn append(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Append { key: args.at(1), value: args.at(2) })
}

pub(crate) fn setrange(args: Args<'_>) -> Parsed<'_> {
    let offset = u64::try_from(integer(args.at(2))?);
    let offset = offset.map_err(|_| Cow::Borrowed("ERR offset is out of range"))?;
    Ok(Command::SetRange { key: args.at(1), offset, value: args.at(3) })
}

pub(crate) fn expire(args: Args<'_>) -> Parsed<'_> {
    expire_as(args, "expire", true, Expiry::In)
}

pub(crate) fn pexpire(args: Args<'_>) -> Parsed<'_> {
    expire_as(args, "pexpire", false, Expiry::In)
}

pub(crate) fn expireat(args: Args<'_>) -> Parsed<'_> {
    expire_as(args, "expireat", true, Expiry::At)
}

pub(crate) fn pexpireat(args: Args<'_>) -> Parsed<'_> {
    expire_as(args, "pexpireat", false, Expiry::At)
}

fn expire_as<'a>(
    args: Args<'a>,
    name: &str,
    seconds: bool,
    expiry: fn(i64) -> Expiry,
) -> Parsed<'a> {
    let mut options = ExpireOptions::default();
    for word in args.from(3).iter() {
        options = options.with(match word {
            word if is(word, "nx") => ExpireOptions::NX,
            word if is(word, "xx") => ExpireOptions::XX,
            word if is(word, "gt") => ExpireOptions::GT,
            word if is(word, "lt") => ExpireOptions::LT,
            other => {
                let other = String::from_utf8_lossy(other);
                return Err(format!("ERR Unsupported option {other}").into());
            }
        });
    }

    let gt = options.has(ExpireOptions::GT);
    let lt = options.has(ExpireOptions::LT);
    if options.has(ExpireOptions::NX) && (options.has(ExpireOptions::XX) || gt || lt) {
        let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
        return Err(text.into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }

    let amount = integer(args.at(2))?;
    let unit = if seconds { 1_000 } else { 1 };
    let amount = amount.checked_mul(unit).ok_or_else(|| invalid_expiry(name))?;
    Ok(Command::Expire { key: args.at(1), expiry: expiry(amount), options, seconds })
}

pub(crate) fn persist(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Persist { key: args.at(1) })
}

pub(crate) fn publish(args: Args<'_>) -> Parsed<'_> {
    // Transactions and scripts pass here too, whatever their user may do.
    if super::sentinel::is_reserved(args.at(1)) {
        return Err(
            "ERR this channel belongs to Sentinel, and only the server publishes there".into()
        );
    }
    Ok(Command::Publish { channel: args.at(1), message: args.at(2) })
}

pub(crate) fn rename(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Rename { from: args.at(1), to: args.at(2), only_if_absent: false })
}

pub(crate) fn renamenx(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::Rename { from: args.at(1), to: args.at(2), only_if_absent: true })
}

/// `CONFIG SET maxmemory`. It is part of the state of the store.
pub(crate) fn config_set(args: Args<'_>) -> Parsed<'_> {
    if args.len() != 4 {
        return Err(super::config::UNSUPPORTED.into());
    }
    let bytes = memory_bytes(args.at(3));
    let bytes = bytes.ok_or("ERR CONFIG SET failed - argument must be a memory value")?;
    Ok(Command::SetMemoryMax { bytes })
}

/// An amount of memory with an optional unit, as in Redis: `kb` is 1024 bytes, `k` is 1000.
pub(super) fn memory_bytes(text: &[u8]) -> Option<u64> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (number, unit) = text.split_at(digits);
    let units = [("", 0, 0), ("b", 0, 0), ("k", 3, 0), ("kb", 0, 10), ("m", 6, 0), ("mb", 0, 20)];
    let mut units = units.into_iter().chain([("g", 9, 0), ("gb", 0, 30)]);
    let (_, tens, twos) = units.find(|(name, ..)| is(unit, name))?;
    let number: u64 = std::str::from_utf8(number).ok()?.parse().ok()?;
    number.checked_mul(10u64.pow(tens) << twos)
}

pub(crate) fn flush(args: Args<'_>) -> Parsed<'_> {
    match args.get(1) {
        None => Ok(Command::FlushAll),
        Some(mode) if args.len() == 2 && (is(mode, "async") || is(mode, "sync")) => {
            Ok(Command::FlushAll)
        }
        Some(_) => Err(SYNTAX_ERROR),
    }
}

pub(crate) fn flushdb(args: Args<'_>) -> Parsed<'_> {
    flush(args).map(|_| Command::FlushDb)
}

pub(crate) fn select(args: Args<'_>) -> Parsed<'_> {
    let number = i32::try_from(integer(args.at(1))?)
        .map_err(|_| "ERR value is out of range, value must between -2147483648 and 2147483647")?;
    let database = u8::try_from(number).ok().filter(|number| *number < quorate_store::DATABASES);
    Ok(Command::Select { database: database.ok_or("ERR DB index is out of range")? })
}

pub(crate) fn script_exists(args: Args<'_>) -> Parsed<'_> {
    Ok(Command::ScriptExists { shas: Items::Args(args.from(2)) })
}

pub(crate) fn script_flush(args: Args<'_>) -> Parsed<'_> {
    let flushed = flush(args.from(1)).map(|_| Command::ScriptFlush);
    flushed.map_err(|_| "ERR SCRIPT FLUSH only support SYNC|ASYNC option".into())
}
