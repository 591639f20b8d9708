//! String and counter commands.
//!
//! A counter is just a decimal string, which is parsed again on every increment. Commands that
//! replace a value, such as `SET`, clear the key's deadline. Commands that modify a value, such as
//! `INCR` or `APPEND`, keep it.
//!
//! A command that returns the old value writes its reply before making any change. That way it has
//! no effect if the key has the wrong type or the reply is too long.

use super::call::{Call, NOT_AN_INTEGER, Outcome, SYNTAX, integer, is};
use crate::data::database::Database;
use crate::data::page::NewValue;
use crate::formats::reply::Token;
use crate::limits::budget::FLOAT_WORK;
use crate::number::{FloatError, parse_integer};
use crate::store::Store;
use std::io::Write as _;

/// The longest `i64` in decimal, with its sign.
const INTEGER_BYTES_MAX: usize = 20;

/// A time unit. The discriminant is its length in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds = 1_000,
    Milliseconds = 1,
}

/// What a time in a command is counted from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The replicated time at which the command is applied.
    Now,
    /// The Unix epoch.
    Epoch,
}

/// Converts `amount` units after `origin` into milliseconds since the Unix epoch.
pub(super) fn time_ms(call: &Call<'_>, amount: i64, unit: Unit, origin: Origin) -> Outcome<i64> {
    let base_ms = if origin == Origin::Now { i64::try_from(call.now_ms).ok() } else { Some(0) };
    let time_ms = amount.checked_mul(unit as i64).zip(base_ms);
    Ok(time_ms.and_then(|(ms, base)| ms.checked_add(base)).ok_or_else(|| invalid_expiry(call))?)
}

fn invalid_expiry(call: &Call<'_>) -> String {
    format!("ERR invalid expire time in '{}' command", call.name)
}

/// The deadline that `SET` or `GETEX` gives to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry<'a> {
    /// Without an option.
    Default,
    /// `KEEPTTL` for `SET`, or `PERSIST` for `GETEX`. Each does the opposite of its command's
    /// default.
    Opposite,
    /// `EX`, `PX`, `EXAT` or `PXAT`. As in Redis, its value is parsed after all options.
    After(&'a [u8], Unit, Origin),
}

impl<'a> Expiry<'a> {
    /// Adds the option `word`. If the same option is repeated, the last value wins. Combining two
    /// different options is a syntax error.
    fn with(
        self,
        word: &[u8],
        opposite: &str,
        rest: &mut impl Iterator<Item = &'a [u8]>,
    ) -> Outcome<Self> {
        let form = match word {
            _ if is(word, opposite) && !matches!(self, Self::After(..)) => {
                return Ok(Self::Opposite);
            }
            _ if is(word, "ex") => (Unit::Seconds, Origin::Now),
            _ if is(word, "px") => (Unit::Milliseconds, Origin::Now),
            _ if is(word, "exat") => (Unit::Seconds, Origin::Epoch),
            _ if is(word, "pxat") => (Unit::Milliseconds, Origin::Epoch),
            _ => return Err(SYNTAX.into()),
        };
        match self {
            Self::Opposite => Err(SYNTAX.into()),
            Self::After(_, unit, origin) if (unit, origin) != form => Err(SYNTAX.into()),
            _ => Ok(Self::After(rest.next().ok_or(SYNTAX)?, form.0, form.1)),
        }
    }
}

/// The deadline for a positive amount of time.
fn deadline_ms(call: &Call<'_>, amount: &[u8], unit: Unit, origin: Origin) -> Outcome<u64> {
    match integer(amount)? {
        amount @ 1.. => Ok(time_ms(call, amount, unit, origin)? as u64),
        _ => Err(invalid_expiry(call).into()),
    }
}

/// The condition of a `SET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    Always,
    /// `NX`.
    Absent,
    /// `XX`.
    Present,
    /// `IFEQ`, as in Valkey 8.1.
    Equals(&'a [u8]),
}

/// Sets a value and a deadline. Pass 0 for no deadline, or `None` to keep the current one.
#[inline]
fn assign(store: &mut Store, key: &[u8], value: &[u8], deadline_ms: Option<u64>) {
    match deadline_ms {
        Some(deadline_ms) => store.put_until(key, NewValue::Copied(value), deadline_ms),
        None => store.put(key, value),
    }
    store.notify("set", key);
    if let Some(deadline_ms @ 1..) = deadline_ms {
        store.notify_deadline(key, deadline_ms);
    }
}

/// `SET key value [NX | XX | IFEQ value] [GET] [EX … | KEEPTTL]`.
pub(super) fn set(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut condition = Condition::Always;
    let mut expiry = Expiry::Default;
    let mut returns_old = false;
    let mut options = call.args[2..].iter().copied();
    while let Some(word) = options.next() {
        match condition {
            Condition::Always | Condition::Absent if is(word, "nx") => {
                condition = Condition::Absent;
            }
            Condition::Always | Condition::Present if is(word, "xx") => {
                condition = Condition::Present;
            }
            Condition::Always if is(word, "ifeq") => {
                condition = Condition::Equals(options.next().ok_or(SYNTAX)?);
            }
            _ if is(word, "get") => returns_old = true,
            _ => expiry = expiry.with(word, "keepttl", &mut options)?,
        }
    }
    let deadline_ms = match expiry {
        Expiry::Default => Some(0),
        Expiry::Opposite => None,
        Expiry::After(amount, unit, origin) => Some(deadline_ms(call, amount, unit, origin)?),
    };

    let key = call.key();
    let holds = match condition {
        Condition::Always => true,
        Condition::Absent => !store.contains(key),
        Condition::Present => store.contains(key),
        Condition::Equals(expected) => store.string(key)? == Some(expected),
    };
    match returns_old {
        true => get(store, call)?,
        false => call.put(if holds { Token::Ok } else { Token::Nil }),
    }
    if holds {
        assign(store, key, call.args[1], deadline_ms);
    }
    Ok(())
}

/// `SETEX` and `PSETEX`.
pub(super) fn set_for(store: &mut Store, call: &mut Call<'_>, unit: Unit) -> Outcome {
    let deadline_ms = deadline_ms(call, call.args[1], unit, Origin::Now)?;
    assign(store, call.key(), call.args[2], Some(deadline_ms));
    call.finish(Token::Ok)
}

/// `MSET`.
pub(super) fn set_many(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (pairs, []) = call.args.as_chunks() else { return call.wrong_arity() };
    pairs.iter().for_each(|[key, value]| assign(store, key, value, Some(0)));
    call.finish(Token::Ok)
}

/// `SETNX` and `MSETNX`.
pub(super) fn set_if_absent(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (pairs, []) = call.args.as_chunks() else { return call.wrong_arity() };
    if pairs.iter().any(|[key, _]| store.contains(key)) {
        return call.count(0);
    }
    pairs.iter().for_each(|[key, value]| assign(store, key, value, Some(0)));
    call.count(1)
}

#[inline]
pub(super) fn get(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.bulk_or_nil(store.string(call.key())?)
}

/// `MGET`. A key of another type counts as absent.
pub(super) fn get_many(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.array(call.args.len());
    let mut keys = store.table.prefetched(call.args.iter().copied());
    keys.try_for_each(|key| call.bulk_or_nil(store.value(key)))
}

/// `GETSET`.
pub(super) fn exchange(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    get(store, call)?;
    assign(store, call.key(), call.args[1], Some(0));
    Ok(())
}

/// `GETDEL`.
pub(super) fn take(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    get(store, call)?;
    store.delete(call.key());
    Ok(())
}

/// `GETEX key [EX … | PERSIST]`.
pub(super) fn get_and_expire(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut expiry = Expiry::Default;
    let mut options = call.args[1..].iter().copied();
    while let Some(word) = options.next() {
        expiry = expiry.with(word, "persist", &mut options)?;
    }

    // As in Redis, an invalid amount is reported only if the key exists.
    let key = call.key();
    get(store, call)?;
    let Some(old_ms) = store.entry(key).map(|entry| entry.deadline_ms) else { return Ok(()) };
    let new_ms = match expiry {
        Expiry::Default => return Ok(()),
        Expiry::Opposite => 0,
        Expiry::After(amount, unit, origin) => deadline_ms(call, amount, unit, origin)?,
    };

    if new_ms != old_ms {
        store.set_deadline(key, new_ms);
    }
    if new_ms != 0 || old_ms != 0 {
        store.notify_deadline(key, new_ms);
    }
    Ok(())
}

/// `STRLEN`.
pub(super) fn len(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.count(store.string(call.key())?.map_or(0, <[u8]>::len))
}

/// `GETRANGE` and `SUBSTR`.
pub(super) fn get_range(store: &Database, call: &mut Call<'_>) -> Outcome {
    let start = integer(call.args[1])?;
    let end = integer(call.args[2])?;
    call.bulk(range(store.string(call.key())?.unwrap_or_default(), start, end))
}

/// The part of `value` between two inclusive offsets. Negative offsets count from the end.
pub(super) fn range(value: &[u8], start: i64, end: i64) -> &[u8] {
    // Values are far shorter than 2^63 bytes.
    let length = value.len() as i64;
    // The order is checked before the offsets are clamped, which could turn both into 0.
    if length == 0 || (start < 0 && end < 0 && start > end) {
        return &[];
    }

    let from_start = |offset: i64| if offset < 0 { (length + offset).max(0) } else { offset };
    let start = from_start(start);
    let end = from_start(end).min(length - 1);
    if start > end { &[] } else { &value[start as usize..=end as usize] }
}

/// `INCR`, `DECR` and `INCRBY`.
pub(super) fn increment(store: &mut Store, call: &mut Call<'_>, by: i64) -> Outcome {
    let key = call.key();
    let old = store.string(key)?.map_or(Some(0), parse_integer).ok_or(NOT_AN_INTEGER)?;
    let new = old.checked_add(by).ok_or("ERR increment or decrement would overflow")?;

    let mut text = [0u8; INTEGER_BYTES_MAX];
    let mut unused = &mut text[..];
    // The buffer holds every i64, so the write cannot fail.
    let _ = write!(unused, "{new}");
    let length = INTEGER_BYTES_MAX - unused.len();
    store.put(key, &text[..length]);
    store.notify("incrby", key);
    call.finish(Token::Int(new))
}

/// `INCRBY`.
pub(super) fn increment_by(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = integer(call.args[1])?;
    increment(store, call, by)
}

/// `DECRBY`.
pub(super) fn decrement_by(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = integer(call.args[1])?.checked_neg().ok_or("ERR decrement would overflow")?;
    increment(store, call, by)
}

/// `INCRBYFLOAT`.
pub(super) fn increment_float(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    call.spend(FLOAT_WORK)?;
    let key = call.key();
    let sum = call.add_floats(store.string(key)?.unwrap_or(b"0"), call.args[1])?;
    let text = sum.map_err(|error| match error {
        FloatError::NotANumber => "ERR value is not a valid float",
        FloatError::NotFinite => "ERR increment would produce NaN or Infinity",
    })?;
    store.put(key, text.as_bytes());
    store.notify("incrbyfloat", key);
    call.finish(Token::Bulk(text.as_bytes()))
}

/// `APPEND key value`.
///
/// A new value comes straight from an argument, whose size the front end limits. Argument bytes
/// don't have to be charged as headroom or work here, because `limits/headroom.rs` already allows
/// for them and the size of a log entry bounds them.
pub(super) fn append(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let key = call.key();
    let tail = call.args[1];
    let old_length = store.string(key)?.map(<[u8]>::len);
    let length = old_length.unwrap_or(0) + tail.len();
    let bytes_max = store.limits.max_value_bytes;
    match old_length {
        None => store.put(key, tail),
        Some(_) if length > bytes_max => return call.too_long(bytes_max),
        Some(end) => store.overwrite(key, length, [(end, tail)]),
    }
    store.notify("append", key);
    call.count(length)
}

/// `SETRANGE key offset value`.
pub(super) fn set_range(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let key = call.key();
    let part = call.args[2];
    let offset =
        usize::try_from(integer(call.args[1])?).map_err(|_| "ERR offset is out of range")?;
    let old_length = store.string(key)?.map_or(0, <[u8]>::len);
    // As in Redis, an empty value neither creates the key nor extends its string.
    if part.is_empty() {
        return call.count(old_length);
    }

    let end = offset.saturating_add(part.len());
    if end > store.limits.max_value_bytes {
        return call.too_long(store.limits.max_value_bytes);
    }
    // The zero padding before the offset doesn't come from the request, so we have to reserve
    // headroom for it.
    let gap = offset.saturating_sub(old_length);
    call.reserve(gap)?;
    call.spend_visit(gap)?;

    store.overwrite(key, end, [(offset, part)]);
    store.notify("setrange", key);
    call.count(end.max(old_length))
}
