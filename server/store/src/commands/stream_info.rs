//! `XPENDING` and `XINFO`, which report on a stream and its consumer groups (see `data/groups.rs`).
//!
//! Both are read-only. Their field names and order match Redis 7.0. A map reply starts with its
//! field count, so each count in this file has to include the fields that helper functions append.

use super::call::{Call, Outcome, SYNTAX, integer, is};
use super::consumers::{no_group, open};
use super::streams::{parse_limit, put_entries, put_entry, put_id};
use crate::data::collection::Kind::Stream;
use crate::data::collection::{Collection, StreamId};
use crate::data::database::Database;
use crate::data::groups::Group;
use crate::formats::reply::Token;

/// `XPENDING key group [[IDLE milliseconds] start end count [consumer]]`.
pub(super) fn pending(store: &Database, call: &mut Call<'_>) -> Outcome {
    let (idle_min_ms, range) = match &call.args[2..] {
        [] => {
            let (stream, group) = open(store, call.key(), call.args[1])?;
            return summarize(call, &stream, group);
        }
        [word, idle, range @ ..] if is(word, "idle") => (integer(idle)?.max(0) as u64, range),
        range => (0, range),
    };
    let ([first, last, count] | [first, last, count, _]) = range else { return Err(SYNTAX.into()) };
    let count = integer(count)?.max(0) as usize;
    let first = parse_limit(first, false)?;
    let last = parse_limit(last, true)?;
    let (stream, group) = open(store, call.key(), call.args[1])?;

    let mut found = Vec::new();
    for pending in stream.pending_from(group, range.get(3).copied(), first) {
        if pending.id > last || found.len() == count {
            break;
        }
        call.spend_changes(1)?;
        let idle_ms = call.now_ms.saturating_sub(pending.time_ms);
        found.extend((idle_ms >= idle_min_ms).then_some((pending, idle_ms)));
    }
    call.array(found.len());
    for (pending, idle_ms) in found {
        call.array(4);
        put_id(call, pending.id)?;
        call.bulk(pending.consumer)?;
        call.put(Token::Int(idle_ms as i64));
        call.put(Token::Int(pending.deliveries as i64));
    }
    Ok(())
}

/// `XPENDING` without a range: the number of pending entries, their lowest and highest ID, and the
/// consumers that have any.
fn summarize(call: &mut Call<'_>, stream: &Collection, group: Group) -> Outcome {
    call.array(4);
    call.count(stream.pending_count(group, None))?;
    let first = stream.pending_from(group, None, (0, 0)).next();
    let Some((first, last)) = first.zip(stream.last_pending(group)) else {
        call.put(Token::Nil);
        call.put(Token::Nil);
        return call.finish(Token::NilArray);
    };
    put_id(call, first.id)?;
    put_id(call, last)?;

    let (count, consumers) = stream.consumers(group);
    call.spend_changes(3 * count)?;
    let counts = consumers.map(|(name, _)| (name, stream.pending_count(group, Some(name))));
    let counts: Vec<_> = counts.filter(|(_, count)| *count > 0).collect();
    call.array(counts.len());
    counts.into_iter().try_for_each(|(name, count)| {
        call.array(2);
        call.bulk(name)?;
        // Redis sends this number as a string.
        call.bulk(count.to_string().as_bytes())
    })
}

/// `XINFO`.
pub(super) fn describe(store: &Database, call: &mut Call<'_>) -> Outcome {
    let known = [("consumers", 4), ("groups", 3), ("stream", -3)];
    let Some(subcommand) = call.subcommand(&known)? else { return Ok(()) };
    let stream = store.collection(call.args[1], Stream)?.ok_or("ERR no such key")?;
    match (subcommand, &call.args[2..]) {
        ("consumers", [name]) => {
            let group = stream.group(name).ok_or_else(|| no_group(call.args[1], name))?;
            put_consumers(call, &stream, group)
        }
        ("groups", _) => put_groups(call, &stream),
        (_, []) => put_stream(call, &stream),
        (_, [full]) if is(full, "full") => put_full(call, &stream, 10),
        (_, [full, word, count]) if is(full, "full") && is(word, "count") => {
            let count = usize::try_from(integer(count)?).unwrap_or(10);
            put_full(call, &stream, if count == 0 { usize::MAX } else { count })
        }
        _ => call.wrong_options(),
    }
}

fn put_id_field(call: &mut Call<'_>, name: &str, id: StreamId) -> Outcome {
    call.bulk(name.as_bytes())?;
    put_id(call, id)
}

/// Begins a map with this number of fields, of which the first is a name.
fn put_named(call: &mut Call<'_>, fields: u64, name: &[u8]) -> Outcome {
    call.spend_changes(6)?;
    call.put(Token::Map(fields));
    call.bulk(b"name")?;
    call.bulk(name)
}

fn put_consumers(call: &mut Call<'_>, stream: &Collection, group: Group) -> Outcome {
    let (count, mut consumers) = stream.consumers(group);
    call.array(count);
    consumers.try_for_each(|(name, seen_ms)| {
        put_named(call, 3, name)?;
        call.field("pending", Some(stream.pending_count(group, Some(name)) as u64))?;
        call.field("idle", Some(call.now_ms.saturating_sub(seen_ms)))
    })
}

fn put_position(call: &mut Call<'_>, stream: &Collection, group: Group) -> Outcome {
    put_id_field(call, "last-delivered-id", group.last_id)?;
    call.field("entries-read", group.read)?;
    call.field("lag", stream.lag(group))
}

fn put_groups(call: &mut Call<'_>, stream: &Collection) -> Outcome {
    let (count, mut groups) = stream.all_groups();
    call.array(count);
    groups.try_for_each(|(name, group)| {
        put_named(call, 6, name)?;
        call.field("consumers", Some(stream.consumers(group).0 as u64))?;
        call.field("pending", Some(stream.pending_count(group, None) as u64))?;
        put_position(call, stream, group)
    })
}

/// The first seven fields of `XINFO STREAM`.
fn put_counters(call: &mut Call<'_>, stream: &Collection) -> Outcome {
    call.field("length", Some(stream.len() as u64))?;
    // Clients expect these two fields, although we have no radix tree.
    call.field("radix-tree-keys", Some(0))?;
    call.field("radix-tree-nodes", Some(0))?;
    put_id_field(call, "last-generated-id", stream.last_id)?;
    put_id_field(call, "max-deleted-entry-id", stream.deleted_id)?;
    call.field("entries-added", Some(stream.added))?;
    put_id_field(call, "recorded-first-entry-id", stream.first_id())
}

fn put_stream(call: &mut Call<'_>, stream: &Collection) -> Outcome {
    call.put(Token::Map(10));
    put_counters(call, stream)?;
    call.field("groups", Some(stream.all_groups().0 as u64))?;
    for (name, is_last) in [("first-entry", false), ("last-entry", true)] {
        call.bulk(name.as_bytes())?;
        match stream.blocks().elements(0..stream.len(), is_last).next() {
            Some(entry) => put_entry(call, &entry)?,
            None => call.put(Token::Nil),
        }
    }
    Ok(())
}

/// `XINFO STREAM key FULL`, with at most `limit` elements in each list of entries.
fn put_full(call: &mut Call<'_>, stream: &Collection, limit: usize) -> Outcome {
    call.put(Token::Map(9));
    put_counters(call, stream)?;
    call.bulk(b"entries")?;
    put_entries(call, stream, 0..stream.len(), (limit, false))?;

    let (count, groups) = stream.all_groups();
    call.bulk(b"groups")?;
    call.array(count);
    for (name, group) in groups {
        put_named(call, 7, name)?;
        put_position(call, stream, group)?;
        put_pending(call, stream, (group, None), limit)?;

        let (count, consumers) = stream.consumers(group);
        call.bulk(b"consumers")?;
        call.array(count);
        for (name, seen_ms) in consumers {
            put_named(call, 4, name)?;
            call.field("seen-time", Some(seen_ms))?;
            put_pending(call, stream, (group, Some(name)), limit)?;
        }
    }
    Ok(())
}

/// The fields `pel-count` and `pending` of a group or consumer.
fn put_pending(
    call: &mut Call<'_>,
    stream: &Collection,
    (group, consumer): (Group, Option<&[u8]>),
    limit: usize,
) -> Outcome {
    let count = stream.pending_count(group, consumer);
    call.field("pel-count", Some(count as u64))?;
    call.spend_changes(count.min(limit))?;
    let listed: Vec<_> = stream.pending_from(group, consumer, (0, 0)).take(limit).collect();
    call.bulk(b"pending")?;
    call.array(listed.len());
    for pending in listed {
        call.array(if consumer.is_some() { 3 } else { 4 });
        put_id(call, pending.id)?;
        if consumer.is_none() {
            call.bulk(pending.consumer)?;
        }
        call.put(Token::Int(pending.time_ms as i64));
        call.put(Token::Int(pending.deliveries as i64));
    }
    Ok(())
}
