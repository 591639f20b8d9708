//! Hash commands. The ones that share an implementation with sets, such as `HDEL` and `HSCAN`, are
//! in `members.rs`.

use super::call::{Call, Outcome, integer};
use crate::data::collection::Kind::Hash;
use crate::data::collection::Pair;
use crate::data::database::Database;
use crate::data::editor::Editor;
use crate::data::view::{Member, Text, View};
use crate::formats::reply::Token;
use crate::number::{FloatError, parse_integer};
use crate::store::Store;

fn find<'a>(hash: Option<View<'a>>, field: &[u8]) -> Option<Text<'a>> {
    hash?.find(field).map(Member::into_value)
}

/// Returns the value of the field given in the second argument.
fn field<'a>(store: &'a Database, call: &Call<'_>) -> Outcome<Option<Text<'a>>> {
    Ok(find(store.view(call.key(), Hash)?, call.args[1]))
}

/// Sets fields, and returns the number of new ones.
fn put(
    store: &mut Store,
    call: &mut Call<'_>,
    event: &'static str,
    pairs: &[Pair<'_>],
) -> Outcome<usize> {
    let mut added = 0;
    store.edit(call.key(), Hash, event, call.budget, |hash| {
        let put = |hash: &mut Editor<'_>, [field, value]: &Pair<'_>| {
            added += usize::from(hash.put(field, value));
        };
        hash.for_each(pairs, |[field, _]| (field, None), put);
        true
    })?;
    Ok(added)
}

pub(super) fn get(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.bulk_or_nil(field(store, call)?.as_deref())
}

pub(super) fn value_len(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.count(field(store, call)?.as_deref().map_or(0, <[u8]>::len))
}

pub(super) fn get_many(store: &Database, call: &mut Call<'_>) -> Outcome {
    let hash = store.view(call.key(), Hash)?;
    let fields = &call.args[1..];
    call.spend_searches(hash, fields.len())?;
    call.array(fields.len());
    let mut values = fields.iter().map(|field| find(hash, field));
    values.try_for_each(|value| call.bulk_or_nil(value.as_deref()))
}

pub(super) fn get_all(store: &Database, call: &mut Call<'_>) -> Outcome {
    let Some(hash) = store.view(call.key(), Hash)? else { return call.finish(Token::Map(0)) };
    call.put(Token::Map(hash.len() as u64));
    hash.iter().try_for_each(|field| {
        call.bulk(field.name())?;
        call.bulk(field.value())
    })
}

/// `HKEYS` and `HVALS`.
pub(super) fn list(store: &Database, call: &mut Call<'_>, lists_fields: bool) -> Outcome {
    let Some(hash) = store.view(call.key(), Hash)? else { return call.finish(Token::Array(0)) };
    call.array(hash.len());
    hash.iter().try_for_each(|it| call.bulk(if lists_fields { it.name() } else { it.value() }))
}

/// `HSET`, and `HMSET`, which replies `OK`.
pub(super) fn set(store: &mut Store, call: &mut Call<'_>, replies_ok: bool) -> Outcome {
    let (pairs, []) = call.args[1..].as_chunks() else { return call.wrong_arity() };
    let added = put(store, call, "hset", pairs)?;
    if replies_ok { call.finish(Token::Ok) } else { call.count(added) }
}

pub(super) fn set_if_absent(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let is_absent = field(store, call)?.is_none();
    if is_absent {
        put(store, call, "hset", &[[call.args[1], call.args[2]]])?;
    }
    call.count(is_absent.into())
}

pub(super) fn increment(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = integer(call.args[2])?;
    let old = field(store, call)?.as_deref().map_or(Some(0), parse_integer);
    let new = old.ok_or("ERR hash value is not an integer")?.checked_add(by);
    let new = new.ok_or("ERR increment or decrement would overflow")?;
    put(store, call, "hincrby", &[[call.args[1], new.to_string().as_bytes()]])?;
    call.finish(Token::Int(new))
}

pub(super) fn increment_float(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let by = call.args[2];
    call.spend_visit(crate::limits::budget::FLOAT_WORK as usize)?;
    // Adding to 0 just validates the increment. As in Redis, an invalid increment is reported
    // before any error about the key.
    call.add_floats(b"0", by)?.map_err(|error| match error {
        FloatError::NotANumber => "ERR value is not a valid float",
        FloatError::NotFinite => "ERR value is NaN or Infinity",
    })?;
    let old = field(store, call)?;
    let sum = call.add_floats(old.as_deref().unwrap_or(b"0"), by)?;
    let new = sum.map_err(|error| match error {
        FloatError::NotANumber => "ERR hash value is not a float",
        FloatError::NotFinite => "ERR increment would produce NaN or Infinity",
    })?;
    // Writing the reply can exceed a hard limit, so do it before making the change.
    call.bulk(new.as_bytes())?;
    put(store, call, "hincrbyfloat", &[[call.args[1], new.as_bytes()]]).map(drop)
}
