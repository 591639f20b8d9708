//! Hashes.

use super::call::{Call, Outcome, integer};
use crate::collection::Collection;
use crate::collection::Kind::Hash;
use crate::database::Database;
use crate::number::{FloatError, add_decimals, parse_integer};
use crate::page::Entry;
use crate::reply::Token;
use crate::store::Store;
use crate::tree::Element;

fn find<'a>(hash: Entry<'a>, field: &[u8]) -> Option<&'a [u8]> {
    match hash.collection {
        Some(hash) => hash.find(field).map(Element::value),
        None => Collection::find_packed(hash.value, field),
    }
}

/// The value of the field that the second argument names.
fn field<'a>(store: &'a Database, call: &Call<'_>) -> Outcome<Option<&'a [u8]>> {
    Ok(store.entry_of(call.key(), Hash)?.and_then(|hash| find(hash, call.args[1])))
}

fn put(store: &mut Store, call: &Call<'_>, event: &'static str, value: &[u8]) -> Outcome {
    store.change(call.key(), Hash, event, |hash| {
        hash.put(call.args[1], value);
        true
    })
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
    let Some(hash) = store.collection(call.key(), Hash)? else { return call.finish(Token::Map(0)) };
    call.put(Token::Map(hash.len() as u64));
    hash.elements().iter().try_for_each(|field| {
        call.bulk(field.name())?;
        call.bulk(field.value())
    })
}

/// `HKEYS` and `HVALS`.
pub(super) fn list(store: &Database, call: &mut Call<'_>, lists_fields: bool) -> Outcome {
    let Some(hash) = store.collection(call.key(), Hash)? else {
        return call.finish(Token::Array(0));
    };
    call.array(hash.len());
    let part = if lists_fields { Element::name } else { Element::value };
    hash.elements().iter().try_for_each(|field| call.bulk(part(field)))
}

/// `HSET`, and `HMSET`, which replies `OK`.
pub(super) fn set(store: &mut Store, call: &mut Call<'_>, replies_ok: bool) -> Outcome {
    let (pairs, []) = call.args[1..].as_chunks() else { return call.wrong_arity() };
    let mut added = 0;
    store.change(call.key(), Hash, "hset", |hash| {
        added = pairs.iter().filter(|[field, value]| hash.put(field, value)).count();
        true
    })?;
    if replies_ok { call.finish(Token::Ok) } else { call.count(added) }
}

pub(super) fn set_if_absent(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let is_absent = field(store, call)?.is_none();
    if is_absent {
        put(store, call, "hset", call.args[2])?;
    }
    call.count(is_absent.into())
}

pub(super) fn increment(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = integer(call.args[2])?;
    let old = field(store, call)?.map_or(Some(0), parse_integer);
    let new = old.ok_or("ERR hash value is not an integer")?.checked_add(by);
    let new = new.ok_or("ERR increment or decrement would overflow")?;
    put(store, call, "hincrby", new.to_string().as_bytes())?;
    call.finish(Token::Int(new))
}

pub(super) fn increment_float(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = call.args[2];
    call.spend_visit(crate::budget::FLOAT_WORK as usize)?;
    add_decimals(b"0", by).map_err(|error| match error {
        FloatError::NotANumber => "ERR value is not a valid float",
        FloatError::NotFinite => "ERR value is NaN or Infinity",
    })?;
    let old = field(store, call)?;
    let new = add_decimals(old.unwrap_or(b"0"), by).map_err(|error| match error {
        FloatError::NotANumber => "ERR hash value is not a float",
        FloatError::NotFinite => "ERR increment would produce NaN or Infinity",
    })?;
    call.bulk(new.as_bytes())?;
    put(store, call, "hincrbyfloat", new.as_bytes())
}
