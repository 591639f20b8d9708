//! `COPY`, `MOVE`, `DUMP` and `RESTORE`, which operate on whole values of any type.
//!
//! `COPY` and `MOVE` share the value instead of copying its elements. `DUMP` and `RESTORE` use
//! Redis' own encoding (see `formats/rdb`), so existing tools can move keys between Redis and
//! Quorate.

use super::call::{Call, Outcome, SYNTAX, integer, is};
use crate::data::database::{DATABASES, Database};
use crate::data::page::{Entry, NewValue, Value};
use crate::formats::rdb;
use crate::formats::reply::Token;
use crate::limits::budget::TOO_MUCH_WORK;
use crate::store::{Store, entry_bytes};

const SAME_KEY: &str = "ERR source and destination objects are the same";
/// Work for encoding or decoding a byte of a payload, with its checksum.
const PAYLOAD_BYTE_WORK: usize = 3;

fn parse_database(text: &[u8]) -> Outcome<u8> {
    let number = u8::try_from(integer(text)?).ok();
    Ok(number.filter(|number| *number < DATABASES).ok_or("ERR DB index is out of range")?)
}

/// Sets a key's value and deadline, and wakes any clients that are blocked on it.
fn place(store: &mut Store, key: &[u8], (value, deadline_ms): (Value, u64), event: &'static str) {
    store.put_until(key, NewValue::Moved(value), deadline_ms);
    store.notify(event, key);
    store.notify_ready(key, usize::MAX);
}

/// Stores a shared reference to a value under a key in the given database. Returns whether it did
/// so.
fn share(
    store: &mut Store,
    from: &[u8],
    (database, to): (u8, &[u8]),
    (replaces, event): (bool, &'static str),
) -> Outcome<bool> {
    let source = store.selected;
    if (source, from) == (database, to) {
        return Err(SAME_KEY.into());
    }
    let deadline_ms = store.entry(from).map(|entry| entry.deadline_ms);
    let Some(found) = store.table.value(from).zip(deadline_ms) else { return Ok(false) };

    store.select(database);
    let is_allowed = replaces || !store.contains(to);
    if is_allowed {
        place(store, to, found, event);
    }
    store.select(source);
    Ok(is_allowed)
}

/// `COPY source destination [DB number] [REPLACE]`. Both keys share the value until one changes.
pub(super) fn copy(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut database = store.selected;
    let mut replaces = false;
    let mut options = call.args[2..].iter();
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "replace") => replaces = true,
            _ if is(word, "db") => database = parse_database(options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX.into()),
        }
    }
    // Sharing a string is free, but the next in-place change will copy it. We charge for that copy
    // now.
    call.spend_visit(store.value(call.key()).map_or(0, <[u8]>::len))?;
    // Copying a collection takes no work or memory yet, but the copy needs its full size in a
    // checkpoint and after a restart.
    let size = |entry: Entry<'_>| entry_bytes(call.args[1], entry.value, entry.collection);
    if let Some(entry) = store.entry(call.key()) {
        store.check_soft_limits(size(entry))?;
        call.reserve(size(entry))?;
    }
    let is_copied = share(store, call.key(), (database, call.args[1]), (replaces, "copy_to"))?;
    call.count(is_copied.into())
}

/// `MOVE key number`.
pub(super) fn move_key(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let key = call.key();
    let is_moved = share(store, key, (parse_database(call.args[1])?, key), (false, "move_to"))?;
    if is_moved {
        store.remove(key);
        store.notify("move_from", key);
    }
    call.count(is_moved.into())
}

pub(super) fn dump(store: &Database, call: &mut Call<'_>) -> Outcome {
    let Some(entry) = store.entry(call.key()) else { return call.finish(Token::Nil) };
    let collection = call.unpack(entry)?;
    let bytes = collection.as_ref().map_or(entry.value.len(), |it| it.bytes());
    call.budget.hold(bytes)?;
    call.spend_visit(PAYLOAD_BYTE_WORK * bytes)?;
    call.spend_changes(collection.as_ref().map_or(0, |it| it.groups().len()))?;
    call.bulk(&rdb::dump(entry.value, collection.as_deref(), call.dialect))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ count]`.
pub(super) fn restore(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut replaces = false;
    let mut base_ms = call.now_ms;
    let mut options = call.args[3..].iter();
    while let Some(word) = options.next() {
        match word {
            _ if is(word, "replace") => replaces = true,
            _ if is(word, "absttl") => base_ms = 0,
            // Migration tools send these options. They only matter for eviction, which we don't do.
            _ if is(word, "idletime") || is(word, "freq") => {
                integer(options.next().ok_or(SYNTAX)?)?;
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    let key = call.key();
    if !replaces && store.contains(key) {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let deadline_ms = match u64::try_from(integer(call.args[1])?) {
        Ok(0) => 0,
        Ok(ttl_ms) => base_ms.saturating_add(ttl_ms).min(i64::MAX as u64),
        Err(_) => return Err("ERR Invalid TTL value, must be >= 0".into()),
    };

    let payload = call.args[2];
    call.spend_visit(payload.len())?;
    let loaded = rdb::load(payload, (store.limits, call.dialect), call.budget);
    let value = loaded.map_err(|error| match error {
        rdb::Error::Checksum => "ERR DUMP payload version or checksum are wrong".into(),
        rdb::Error::TooMuchWork => TOO_MUCH_WORK,
        rdb::Error::TooLarge => call.budget.headroom.failure(),
        rdb::Error::Unsupported(what) | rdb::Error::Unreadable(what) => {
            format!("ERR cannot restore the payload: {what} is not supported").into()
        }
        _ => "ERR Bad data format".into(),
    })?;
    if store.is_past(deadline_ms) {
        store.delete(key);
    } else {
        place(store, key, (value, deadline_ms), "restore");
    }
    call.finish(Token::Ok)
}
