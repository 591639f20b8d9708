//! List commands. In this module, the left end of a list is called the front and the right end the
//! back.
//!
//! Elements are accessed by rank, which is their position from the front. A stored list is never
//! empty, because `Store::edit` deletes the key along with its last element.
//!
//! Nothing in here blocks. A command such as `BLPOP` validates its timeout, makes a single attempt,
//! and replies with nil if there is no element. The front end does the waiting and retrying (see
//! `server/resp/src/connection/blocking.rs`).

use super::call::{
    Call, NOT_POSITIVE, Outcome, SYNTAX, at_least, choose, end_ranks, integer, is, parse_pop_many,
    ranks, timeout_ms,
};
use super::members::Trim;
use crate::data::collection::Kind::List;
use crate::data::database::Database;
use crate::data::editor::Editor;
use crate::data::tree::Element;
use crate::data::view::{Member, View};
use crate::formats::reply::Token;
use crate::store::Store;

const ENDS: [&str; 2] = ["left", "right"];

fn push_element(list: &mut Editor<'_>, element: Element, is_back: bool) {
    list.insert_at(if is_back { list.len() } else { 0 }, element);
}

fn push_event(is_back: bool) -> &'static str {
    if is_back { "rpush" } else { "lpush" }
}

/// Removes `count` elements from one end. The list must have them.
fn remove_end(list: &mut Editor<'_>, count: usize, is_back: bool) {
    list.remove_range(end_ranks(list.len(), count, is_back));
}

/// Pops up to `count` elements from one end into the reply. Without a `count`, the reply is a
/// single element instead of an array. We write the reply before removing anything, so that no
/// element is lost if the reply turns out to be too long.
fn pop_into_reply(
    store: &mut Store,
    call: &mut Call<'_>,
    key: &[u8],
    count: Option<usize>,
    is_back: bool,
) -> Outcome {
    let Some(list) = store.view(key, List)? else {
        return call.finish(count.map_or(Token::Nil, |_| Token::NilArray));
    };
    let ranks = end_ranks(list.len(), count.unwrap_or(1), is_back);
    let popped = ranks.len();
    call.spend_changes(popped)?;
    if count.is_some() {
        call.array(popped);
    }
    list.range(ranks, is_back).try_for_each(|element| call.bulk(element.name()))?;

    store.edit(key, List, if is_back { "rpop" } else { "lpop" }, call.budget, |list| {
        remove_end(list, popped, is_back);
        popped > 0
    })
}

pub(super) fn push(store: &mut Store, call: &mut Call<'_>, is_back: bool) -> Outcome {
    let mut len = 0;
    store.edit(call.key(), List, push_event(is_back), call.budget, |list| {
        for element in &call.args[1..] {
            push_element(list, Element::new(0, element, b""), is_back);
        }
        len = list.len();
        true
    })?;
    call.count(len)
}

pub(super) fn push_if_present(store: &mut Store, call: &mut Call<'_>, is_back: bool) -> Outcome {
    match store.view(call.key(), List)? {
        Some(_) => push(store, call, is_back),
        None => call.count(0),
    }
}

pub(super) fn pop(store: &mut Store, call: &mut Call<'_>, is_back: bool) -> Outcome {
    let count = match call.args[1..] {
        [] => None,
        [count] => Some(at_least(count, 0, NOT_POSITIVE)?),
        _ => return call.wrong_arity(),
    };
    pop_into_reply(store, call, call.key(), count, is_back)
}

/// Pops from the first key that exists, and includes that key in the reply.
fn pop_from_any(
    store: &mut Store,
    call: &mut Call<'_>,
    keys: &[&[u8]],
    count: Option<usize>,
    is_back: bool,
) -> Outcome {
    let Some(key) = store.first_present(keys, List)? else { return call.finish(Token::NilArray) };
    call.array(2);
    call.bulk(key)?;
    pop_into_reply(store, call, key, count, is_back)
}

/// `BLPOP` and `BRPOP`.
pub(super) fn pop_first(store: &mut Store, call: &mut Call<'_>, is_back: bool) -> Outcome {
    let (keys, timeout) = call.args.split_at(call.args.len() - 1);
    timeout_ms(timeout[0])?;
    pop_from_any(store, call, keys, None, is_back)
}

pub(super) fn pop_many(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (keys, is_back, count) = parse_pop_many(call.args, ENDS)?;
    pop_from_any(store, call, keys, Some(count), is_back)
}

pub(super) fn blocking_pop_many(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (keys, is_back, count) = parse_pop_many(&call.args[1..], ENDS)?;
    timeout_ms(call.args[0])?;
    pop_from_any(store, call, keys, Some(count), is_back)
}

/// Parses the source and destination ends for `LMOVE` or `RPOPLPUSH`. Returns whether each one is
/// the back.
fn ends_of_move(args: &[&[u8]]) -> Outcome<(bool, bool)> {
    match args {
        [_, _, from, to, ..] => Ok((choose(from, ENDS)?, choose(to, ENDS)?)),
        _ => Ok((true, false)),
    }
}

/// `LMOVE` and `RPOPLPUSH`.
pub(super) fn move_element(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (from_back, to_back) = ends_of_move(call.args)?;
    let (from, to) = (call.args[0], call.args[1]);
    let Some(source) = store.view(from, List)? else { return call.finish(Token::Nil) };
    store.view(to, List)?;
    let element = source.list_element(if from_back { source.len() - 1 } else { 0 });
    let element = element.expect("no list is empty");
    call.bulk(element.name())?;

    // Push before popping. Otherwise, rotating a one-element list would delete the key in between,
    // and it would lose its deadline.
    store.edit(to, List, push_event(to_back), call.budget, |list| {
        push_element(list, element, to_back);
        true
    })?;
    store.edit(from, List, if from_back { "rpop" } else { "lpop" }, call.budget, |list| {
        remove_end(list, 1, from_back);
        true
    })
}

/// `BLMOVE` and `BRPOPLPUSH`.
pub(super) fn blocking_move(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    // As in Redis, an invalid end is reported before an invalid timeout.
    ends_of_move(call.args)?;
    timeout_ms(call.args[call.args.len() - 1])?;
    move_element(store, call)
}

/// Converts an index into a rank. A negative index counts from the end.
fn rank_of(list: View<'_>, index: &[u8]) -> Outcome<Option<usize>> {
    let index = integer(index)?;
    let rank = if index < 0 { index + list.len() as i64 } else { index };
    Ok(usize::try_from(rank).ok().filter(|rank| *rank < list.len()))
}

pub(super) fn index(store: &Database, call: &mut Call<'_>) -> Outcome {
    // As in Redis, a missing key returns nil even if the index is not a number.
    let Some(list) = store.view(call.key(), List)? else { return call.finish(Token::Nil) };
    let element = rank_of(list, call.args[1])?.and_then(|rank| list.get(rank));
    call.bulk_or_nil(element.as_ref().map(Member::name))
}

pub(super) fn set(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let list = store.view(call.key(), List)?.ok_or("ERR no such key")?;
    let rank = rank_of(list, call.args[1])?.ok_or("ERR index out of range")?;
    store.edit(call.key(), List, "lset", call.budget, |list| {
        list.remove_at(rank);
        list.insert_at(rank, Element::new(0, call.args[2], b""));
        true
    })?;
    call.finish(Token::Ok)
}

pub(super) fn range(store: &Database, call: &mut Call<'_>) -> Outcome {
    let (start, stop) = (integer(call.args[1])?, integer(call.args[2])?);
    let Some(list) = store.view(call.key(), List)? else {
        return call.finish(Token::Array(0));
    };
    let ranks = ranks(start, stop, list.len());
    call.array(ranks.len());
    list.range(ranks, false).try_for_each(|element| call.bulk(element.name()))
}

pub(super) fn trim(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let (start, stop) = (integer(call.args[1])?, integer(call.args[2])?);
    let Some(list) = store.view(call.key(), List)? else { return call.finish(Token::Ok) };
    let trim = Trim::keeping(ranks(start, stop, list.len()), list.len());
    call.spend_changes(trim.changes())?;
    trim.apply(store, call, List, "ltrim")?;
    call.finish(Token::Ok)
}

/// The ranks of the first `count` elements that equal `wanted`, or of all if `count` is 0. The
/// search begins at one end, and examines at most `among` elements.
fn search(
    call: &mut Call<'_>,
    list: View<'_>,
    wanted: &[u8],
    (count, among): (usize, usize),
    is_back: bool,
) -> Outcome<Vec<usize>> {
    let mut found = Vec::new();
    let elements = list.range(end_ranks(list.len(), among, is_back), is_back);
    for (distance, element) in elements.enumerate() {
        // Only an element of the same length is compared byte by byte.
        call.spend_visit(if element.bytes() == wanted.len() { wanted.len() / 8 } else { 0 })?;
        if element.name() == wanted {
            found.push(if is_back { list.len() - 1 - distance } else { distance });
            if found.len() == count {
                break;
            }
        }
    }
    Ok(found)
}

pub(super) fn insert(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let is_after = choose(call.args[1], ["before", "after"])?;
    let Some(list) = store.view(call.key(), List)? else { return call.count(0) };
    let len = list.len();
    let [pivot] = search(call, list, call.args[2], (1, len), false)?[..] else {
        return call.finish(Token::Int(-1));
    };
    store.edit(call.key(), List, "linsert", call.budget, |list| {
        list.insert_at(pivot + usize::from(is_after), Element::new(0, call.args[3], b""));
        true
    })?;
    call.count(len + 1)
}

pub(super) fn remove(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let count = integer(call.args[1])?;
    let Some(list) = store.view(call.key(), List)? else { return call.count(0) };
    let limits = (count.unsigned_abs() as usize, list.len());
    let mut found = search(call, list, call.args[2], limits, count < 0)?;
    call.spend_changes(found.len())?;

    // Removing from the back keeps the remaining ranks valid.
    found.sort_unstable();
    store.edit(call.key(), List, "lrem", call.budget, |list| {
        found.iter().rev().for_each(|rank| list.remove_at(*rank));
        !found.is_empty()
    })?;
    call.count(found.len())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN len]`.
pub(super) fn position(store: &Database, call: &mut Call<'_>) -> Outcome {
    let mut rank = 1;
    let mut count = None;
    let mut among = 0;
    for option in call.args[2..].chunks(2) {
        match *option {
            [word, value] if is(word, "rank") => rank = integer(value)?,
            [word, value] if is(word, "count") => {
                count = Some(at_least(value, 0, "ERR COUNT can't be negative")?);
            }
            [word, value] if is(word, "maxlen") => {
                among = at_least(value, 0, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(SYNTAX.into()),
        }
        if rank == 0 {
            let text = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the \
                        second ... or use negative to start from the end of the list";
            return Err(text.into());
        }
    }

    let or_all = |limit| if limit == 0 { usize::MAX } else { limit };
    let skipped = rank.unsigned_abs() as usize - 1;
    let limits = (or_all(count.unwrap_or(1)).saturating_add(skipped), or_all(among));
    let found = match store.view(call.key(), List)? {
        Some(list) => search(call, list, call.args[1], limits, rank < 0)?,
        None => Vec::new(),
    };
    let found = found.get(skipped..).unwrap_or_default();
    match count {
        Some(_) => call.array(found.len()),
        None if found.is_empty() => call.put(Token::Nil),
        None => {}
    }
    found.iter().try_for_each(|rank| call.count(*rank))
}
