//! The commands on hashes. Those that hashes share with sets, such as `HDEL` and `HSCAN`, are in
//! `members.rs`.
//!
//! A hash is either packed into one string or a tree (`data/collection.rs`). Other types unpack a
//! small collection for each command. The functions here work on the packed form directly, because
//! queues change the hash of each job several times, and unpacking allocates for every field.

use super::call::{Call, Outcome, integer};
use crate::data::collection::Kind::Hash;
use crate::data::collection::{Pair, packed_pairs, put_packed};
use crate::data::database::Database;
use crate::data::page::{Entry, NewValue};
use crate::data::tree::Element;
use crate::formats::reply::Token;
use crate::number::{FloatError, add_decimals, parse_integer};
use crate::store::Store;

fn find<'a>(hash: Entry<'a>, field: &[u8]) -> Option<&'a [u8]> {
    match hash.collection {
        Some(hash) => hash.find(field).map(Element::value),
        None => packed_pairs(hash.value).find(|[name, _]| *name == field).map(|[_, value]| value),
    }
}

/// The value of the field that the second argument names.
fn field<'a>(store: &'a Database, call: &Call<'_>) -> Outcome<Option<&'a [u8]>> {
    Ok(store.entry_of(call.key(), Hash)?.and_then(|hash| find(hash, call.args[1])))
}

/// The number of fields of the key, and each with its value.
fn all<'a>(store: &'a Database, key: &[u8]) -> Outcome<(usize, impl Iterator<Item = Pair<'a>>)> {
    // The form that the hash does not have is empty, so chaining both gives one type of iterator.
    let hash = store.entry_of(key, Hash)?;
    let packed = hash.map_or(&[][..], |hash| hash.value);
    let tree = hash.and_then(|hash| hash.collection);

    let len = packed_pairs(packed).count() + tree.map_or(0, |tree| tree.len());
    let elements = tree.into_iter().flat_map(|tree| tree.elements().iter());
    Ok((len, packed_pairs(packed).chain(elements.map(|field| [field.name(), field.value()]))))
}

/// Sets fields, and returns the number of new ones.
fn put(store: &mut Store, key: &[u8], event: &'static str, pairs: &[Pair<'_>]) -> Outcome<usize> {
    let hash = store.entry_of(key, Hash)?;
    if hash.is_none_or(|hash| hash.is_packed)
        && let Some((packed, added)) = put_packed(hash.map_or(&[], |hash| hash.value), pairs)
    {
        let deadline_ms = hash.map_or(0, |hash| hash.deadline_ms);
        store.put_until(key, NewValue::Packed(&packed), deadline_ms);
        store.notify(event, key);
        return Ok(added);
    }

    let mut added = 0;
    store.change(key, Hash, event, |hash| {
        added = pairs.iter().filter(|[field, value]| hash.put(field, value)).count();
        true
    })?;
    Ok(added)
}

pub(super) fn get(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.bulk_or_nil(field(store, call)?)
}

pub(super) fn value_len(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.count(field(store, call)?.map_or(0, <[u8]>::len))
}

pub(super) fn get_many(store: &Database, call: &mut Call<'_>) -> Outcome {
    let hash = store.entry_of(call.key(), Hash)?;
    let fields = &call.args[1..];
    call.array(fields.len());
    let mut values = fields.iter().map(|field| find(hash?, field));
    values.try_for_each(|value| call.bulk_or_nil(value))
}

pub(super) fn get_all(store: &Database, call: &mut Call<'_>) -> Outcome {
    let (len, pairs) = all(store, call.key())?;
    call.put(Token::Map(len as u64));
    pairs.flatten().try_for_each(|text| call.bulk(text))
}

/// `HKEYS` and `HVALS`.
pub(super) fn list(store: &Database, call: &mut Call<'_>, lists_fields: bool) -> Outcome {
    let (len, mut pairs) = all(store, call.key())?;
    call.array(len);
    pairs.try_for_each(|[field, value]| call.bulk(if lists_fields { field } else { value }))
}

/// `HSET`, and `HMSET`, which replies `OK`.
pub(super) fn set(store: &mut Store, call: &mut Call<'_>, replies_ok: bool) -> Outcome {
    let (pairs, []) = call.args[1..].as_chunks() else { return call.wrong_arity() };
    let added = put(store, call.key(), "hset", pairs)?;
    if replies_ok { call.finish(Token::Ok) } else { call.count(added) }
}

pub(super) fn set_if_absent(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let is_absent = field(store, call)?.is_none();
    if is_absent {
        put(store, call.key(), "hset", &[[call.args[1], call.args[2]]])?;
    }
    call.count(is_absent.into())
}

pub(super) fn increment(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = integer(call.args[2])?;
    let old = field(store, call)?.map_or(Some(0), parse_integer);
    let new = old.ok_or("ERR hash value is not an integer")?.checked_add(by);
    let new = new.ok_or("ERR increment or decrement would overflow")?;
    put(store, call.key(), "hincrby", &[[call.args[1], new.to_string().as_bytes()]])?;
    call.finish(Token::Int(new))
}

pub(super) fn increment_float(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = call.args[2];
    call.spend_visit(crate::limits::budget::FLOAT_WORK as usize)?;
    // Adding to 0 only validates the increment. As in Redis, its error precedes those of the key.
    add_decimals(b"0", by).map_err(|error| match error {
        FloatError::NotANumber => "ERR value is not a valid float",
        FloatError::NotFinite => "ERR value is NaN or Infinity",
    })?;
    let old = field(store, call)?;
    let new = add_decimals(old.unwrap_or(b"0"), by).map_err(|error| match error {
        FloatError::NotANumber => "ERR hash value is not a float",
        FloatError::NotFinite => "ERR increment would produce NaN or Infinity",
    })?;
    // The reply can meet a ceiling, so it precedes the change.
    call.bulk(new.as_bytes())?;
    put(store, call.key(), "hincrbyfloat", &[[call.args[1], new.as_bytes()]]).map(drop)
}
