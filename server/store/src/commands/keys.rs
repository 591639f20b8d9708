//! Commands that work on keys of any type: checking existence, deleting, expiring and renaming.
//!
//! A key's deadline (its expiry time) is stored in milliseconds since the Unix epoch, where 0 means
//! no expiry. Deadlines are only ever compared with replicated time (see `data/deadlines.rs`).
//! Setting a deadline in the past deletes the key.

use super::call::{Call, Outcome, SYNTAX, integer, is, quote};
use super::strings::{Origin, Unit, time_ms};
use crate::data::database::Database;
use crate::data::page::NewValue;
use crate::formats::reply::Token;
use crate::store::{Store, entry_bytes};

/// `EXISTS` and `TOUCH`.
pub(super) fn exists(store: &Database, call: &mut Call<'_>) -> Outcome {
    let keys = store.table.prefetched(call.args.iter().copied());
    call.count(keys.filter(|key| store.contains(key)).count())
}

/// `TYPE`.
pub(super) fn kind(store: &Database, call: &mut Call<'_>) -> Outcome {
    let name = store.entry(call.key()).map_or("none", |entry| entry.kind().name());
    call.finish(Token::Simple(name.as_bytes()))
}

/// `MEMORY USAGE key [SAMPLES count]` returns the key's contribution to `used_memory`. We always
/// know that exactly, so there is nothing to sample.
pub(super) fn memory(store: &Database, call: &mut Call<'_>) -> Outcome {
    if call.subcommand(&[("usage", -3)])?.is_none() {
        return Ok(());
    }
    for option in call.args[2..].chunks(2) {
        match option {
            [word, count] if is(word, "samples") && integer(count)? >= 0 => {}
            _ => return Err(SYNTAX.into()),
        }
    }
    match store.entry(call.args[1]) {
        Some(entry) => call.count(entry_bytes(entry.key, entry.value, entry.collection)),
        None => call.finish(Token::Nil),
    }
}

/// `DEL` and `UNLINK`.
pub(super) fn delete(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    call.count(call.args.iter().filter(|key| store.delete(key)).count())
}

/// Valkey's `DELIFEQ key value` and Redis 8.4's `DELEX key [IFEQ value]`.
pub(super) fn delete_if_equal(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let value = match call.args[1..] {
        [] => return delete(store, call),
        [value] if call.name == "delifeq" => value,
        [word, value] if is(word, "ifeq") => value,
        _ => return Err(SYNTAX.into()),
    };
    let is_removed = store.string(call.key())? == Some(value) && store.delete(call.key());
    call.count(is_removed.into())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`: -2 if the key is absent, -1 without a deadline.
pub(super) fn deadline(
    store: &Database,
    call: &mut Call<'_>,
    unit: Unit,
    origin: Origin,
) -> Outcome {
    let milliseconds = match store.entry(call.key()).map(|entry| entry.deadline_ms) {
        None => return call.finish(Token::Int(-2)),
        Some(0) => return call.finish(Token::Int(-1)),
        Some(deadline_ms) if origin == Origin::Epoch => deadline_ms,
        // The key still exists according to replicated time, so report at least 1 ms regardless of
        // the local clock.
        Some(deadline_ms) => deadline_ms.saturating_sub(call.now_ms).max(1),
    };
    // Redis rounds to the nearest second.
    let amount = milliseconds.saturating_add(unit as u64 / 2) / unit as u64;
    call.finish(Token::Int(i64::try_from(amount).unwrap_or(i64::MAX)))
}

/// The options of the `EXPIRE` family.
#[derive(Default)]
struct ExpireOptions {
    /// `NX` requires that the key has no deadline, and `XX` that it has one.
    needs_none: bool,
    needs_some: bool,
    /// `GT` requires that the new deadline is later, and `LT` that it is earlier.
    needs_later: bool,
    needs_earlier: bool,
}

impl ExpireOptions {
    fn parse(words: &[&[u8]]) -> Outcome<Self> {
        let mut options = Self::default();
        for word in words {
            match word {
                _ if is(word, "nx") => options.needs_none = true,
                _ if is(word, "xx") => options.needs_some = true,
                _ if is(word, "gt") => options.needs_later = true,
                _ if is(word, "lt") => options.needs_earlier = true,
                _ => return Err(format!("ERR Unsupported option {}", quote(word)).into()),
            }
        }

        let Self { needs_none, needs_some, needs_later, needs_earlier } = options;
        if needs_none && (needs_some || needs_later || needs_earlier) {
            return Err(
                "ERR NX and XX, GT or LT options at the same time are not compatible".into()
            );
        }
        if needs_later && needs_earlier {
            return Err("ERR GT and LT options at the same time are not compatible".into());
        }
        Ok(options)
    }

    /// Whether the deadline `new` may replace `current`. A key without a deadline counts as one
    /// that expires infinitely late.
    fn permit(&self, current: Option<i64>, new: i64) -> bool {
        let is_later = current.is_some_and(|current| new > current);
        let is_earlier = current.is_none_or(|current| new < current);

        (current.is_none() || !self.needs_none)
            && (current.is_some() || !self.needs_some)
            && (is_later || !self.needs_later)
            && (is_earlier || !self.needs_earlier)
    }
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub(super) fn expire(
    store: &mut Store,
    call: &mut Call<'_>,
    unit: Unit,
    origin: Origin,
) -> Outcome {
    let key = call.key();
    let options = ExpireOptions::parse(&call.args[2..])?;
    let deadline_ms = time_ms(call, integer(call.args[1])?, unit, origin)?;
    let Some(entry) = store.entry(key) else { return call.count(0) };

    let current = (entry.deadline_ms != 0).then_some(entry.deadline_ms as i64);
    let is_permitted = options.permit(current, deadline_ms);
    if is_permitted {
        // The store reads 0 as "no deadline"; 1 is in the past as well.
        let deadline_ms = deadline_ms.max(1) as u64;
        store.set_deadline(key, deadline_ms);
        store.notify_deadline(key, deadline_ms);
    }
    call.count(is_permitted.into())
}

pub(super) fn persist(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let had_deadline = store.entry(call.key()).is_some_and(|entry| entry.deadline_ms != 0);
    if had_deadline {
        store.set_deadline(call.key(), 0);
        store.notify("persist", call.key());
    }
    call.count(had_deadline.into())
}

/// Renames a key, and returns whether anything changed.
fn move_value(store: &mut Store, from: &[u8], to: &[u8]) -> Outcome<bool> {
    if from == to {
        return if store.contains(from) { Ok(false) } else { Err(NO_SUCH_KEY.into()) };
    }
    let taken = store.contains(from).then(|| store.take(from)).flatten();
    let (value, deadline_ms) = taken.ok_or(NO_SUCH_KEY)?;
    // `take` leaves it to its caller to count the removal.
    store.modifications += 1;
    store.notify("rename_from", from);
    store.put_until(to, NewValue::Moved(value), deadline_ms);
    store.notify("rename_to", to);
    store.notify_ready(to, usize::MAX);
    Ok(true)
}

const NO_SUCH_KEY: &str = "ERR no such key";

pub(super) fn rename(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    move_value(store, call.key(), call.args[1])?;
    call.finish(Token::Ok)
}

/// `RENAMENX`.
pub(super) fn rename_if_absent(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    // As in Redis, an absent source is an error even if the new name is taken.
    let is_taken = store.contains(call.key()) && store.contains(call.args[1]);
    let is_renamed = !is_taken && move_value(store, call.key(), call.args[1])?;
    call.count(is_renamed.into())
}
