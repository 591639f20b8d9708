//! The consumer group commands `XGROUP`, `XREADGROUP` and `XACK`. See `data/groups.rs` for how
//! groups are stored.
//!
//! `XREADGROUP` updates its group entry by entry while it writes a potentially long reply, and it
//! may exceed a hard limit at any point. It therefore works on a clone of the stream (`open`) and
//! only stores the clone at the end (`save`), so that an error has no effect. Cloning is cheap,
//! because the clone shares all entries.

use super::call::{Call, Outcome, integer, is, quote};
use super::streams::{
    ID_MAX, ReadOptions, find, fitting, parse_id, parse_limit, put_entry, put_id, ranks, step,
};
use crate::data::collection::Kind::Stream;
use crate::data::collection::{Collection, StreamId, id_of};
use crate::data::database::Database;
use crate::data::groups::{Group, Pending};
use crate::formats::reply::Token;
use crate::store::Store;
use std::collections::BTreeMap;

/// The maximum length of a consumer name. It is limited because each pending entry stores a copy.
const NAME_BYTES_MAX: usize = 1_024;
/// The maximum size of a group record, not counting the consumer name.
const RECORD_BYTES: usize = 128;
/// The number of tree changes per pending entry.
pub(super) const PENDING_CHANGES: usize = 4;
/// A blocking read that finds nothing only updates its consumer's idle time if that is at least
/// this long, so that workers with short timeouts don't fill the log.
const IDLE_RESOLUTION_MS: u64 = 1_000;

const SUBCOMMANDS: [(&str, i32); 5] =
    [("create", -5), ("createconsumer", 5), ("delconsumer", 5), ("destroy", 4), ("setid", -5)];

pub(super) fn check_consumer(name: &[u8]) -> Outcome {
    match name.len() <= NAME_BYTES_MAX {
        true => Ok(()),
        false => Err("ERR the consumer name is too long. Use at most 1024 bytes".into()),
    }
}

/// A clone of a stream, and one of its groups.
pub(super) fn open(store: &Database, key: &[u8], name: &[u8]) -> Outcome<(Collection, Group)> {
    let stream = store.collection(key, Stream)?;
    let found = stream.and_then(|stream| Some((stream.group(name)?, stream)));
    let (group, stream) = found.ok_or_else(|| {
        format!("NOGROUP No such key '{}' or consumer group '{}'", quote(key), quote(name))
    })?;
    Ok((stream.into_owned(), group))
}

/// Stores the modified clone of a stream. As in Redis, deliveries don't notify subscribers, and
/// don't abort a transaction that watches the key.
pub(super) fn save(store: &mut Store, key: &[u8], changed: Collection) -> Outcome {
    store.change(key, Stream, "", |stream| {
        *stream = changed;
        false
    })
}

/// The error for when the stream exists but the group doesn't.
pub(super) fn no_group(key: &[u8], name: &[u8]) -> String {
    format!("NOGROUP No such consumer group '{}' for key name '{}'", quote(name), quote(key))
}

/// Parses the options of `XGROUP CREATE` and `XGROUP SETID`. Returns whether to create the stream,
/// and the `ENTRIESREAD` value.
fn parse_options(call: &Call<'_>, is_create: bool) -> Outcome<(bool, Option<u64>)> {
    let mut creates_stream = false;
    let mut read = None;
    let mut options = call.args.get(4..).unwrap_or_default();
    loop {
        options = match options {
            [] => return Ok((creates_stream, read)),
            [word, rest @ ..] if is_create && is(word, "mkstream") => {
                creates_stream = true;
                rest
            }
            [word, count, rest @ ..] if is(word, "entriesread") => {
                if integer(count)? < -1 {
                    return Err("ERR value for ENTRIESREAD must be positive or -1".into());
                }
                read = u64::try_from(integer(count)?).ok();
                rest
            }
            _ => return call.wrong_options(),
        };
    }
}

/// `XGROUP`.
pub(super) fn administer(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let Some(subcommand) = call.subcommand(&SUBCOMMANDS)? else { return Ok(()) };
    // All subcommands share one table row, which is allowed even when the store is full. As in
    // Redis, `CREATE` and `CREATECONSUMER` must still be rejected then.
    if subcommand.starts_with("create") {
        store.check_soft_limits(0)?;
    }
    let (creates_stream, read) = parse_options(call, subcommand == "create")?;
    let key = call.args[1];
    let name = call.args[2];
    let mut stream = match store.collection(key, Stream)? {
        Some(stream) => stream.into_owned(),
        None if creates_stream => Collection::new(Stream),
        None => {
            let text = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE \
                        you may want to use the MKSTREAM option to create an empty stream \
                        automatically.";
            return Err(text.into());
        }
    };

    // This argument is only an ID for `CREATE` and `SETID`, so only they report it as invalid. As
    // in Redis, `CREATE` does so before checking for `BUSYGROUP`.
    let argument = call.args.get(3).copied().unwrap_or_default();
    let id = match argument {
        b"$" => Ok(stream.last_id),
        b"-" | b"+" if subcommand == "setid" => parse_limit(argument, false),
        _ => parse_id(argument, 0),
    };
    let (event, reply) = match (subcommand, stream.group(name)) {
        ("create", None) => {
            stream.add_group(name, id?, read);
            ("xgroup-create", Token::Ok)
        }
        ("create", _) => return id.and(Err("BUSYGROUP Consumer Group name already exists".into())),
        ("destroy", None) => return call.count(0),
        (_, None) => return Err(no_group(key, name).into()),
        ("setid", Some(mut group)) => {
            group.last_id = id?;
            group.read = read;
            stream.update_group(group);
            ("xgroup-setid", Token::Ok)
        }
        ("destroy", Some(group)) => {
            call.spend_changes(stream.record_count(group) / 2)?;
            stream.remove_group(name, group);
            ("xgroup-destroy", Token::Int(1))
        }
        ("createconsumer", Some(group)) if !stream.has_consumer(group, argument) => {
            check_consumer(argument)?;
            stream.put_consumer(group, argument, call.now_ms);
            ("xgroup-createconsumer", Token::Int(1))
        }
        ("delconsumer", Some(group)) if stream.has_consumer(group, argument) => {
            let count = stream.pending_count(group, Some(argument));
            call.spend_changes(PENDING_CHANGES * count)?;
            stream.remove_consumer(group, argument);
            ("xgroup-delconsumer", Token::Int(count as i64))
        }
        _ => return call.count(0),
    };

    if call.dialect.is_valkey() && store.contains(key) {
        save(store, key, stream)?;
        store.notify(event, key);
    } else {
        store.change(key, Stream, event, |old| {
            *old = stream;
            true
        })?;
    }
    // Wake blocked readers, which may now find new entries or find that their group is gone.
    store.notify_ready(key, usize::MAX);
    call.finish(reply)
}

/// `XACK`.
pub(super) fn acknowledge(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let stream = store.collection(call.key(), Stream)?;
    let Some(group) = stream.and_then(|it| it.group(call.args[1])) else { return call.count(0) };
    let ids = call.args[2..].iter().map(|id| parse_id(id, 0)).collect::<Outcome<Vec<_>>>()?;
    call.spend_changes(ids.len())?;

    let mut count = 0;
    store.change(call.key(), Stream, "", |stream| {
        count = ids.into_iter().filter(|id| stream.remove_pending(group, *id)).count();
        // As in `save`, the change is kept but doesn't count as modifying the key.
        false
    })?;
    call.count(count)
}

/// `XREADGROUP`.
pub(super) fn read(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let options = ReadOptions::parse(call.name, call.args)?;
    let (name, consumer) = options.reader.ok_or("ERR Missing GROUP option for XREADGROUP")?;
    check_consumer(consumer)?;

    // The reply starts with the number of streams in it, so we select them in a first pass. A key
    // that is listed twice gets only one clone, because a second clone would overwrite the first
    // one's deliveries.
    let mut streams = BTreeMap::new();
    let mut requests = Vec::new();
    let mut drained = Vec::new();
    for (key, id) in options.keys.iter().zip(options.ids) {
        // `open` would find a wrong type too, but that error must not get the suffix below.
        store.entry_of(key, Stream)?;
        call.spend_visit(name.len())?;
        let (stream, group) = open(store, key, name)
            .map_err(|error| format!("{error} in XREADGROUP with GROUP option"))?;
        let after = match *id {
            b">" => None,
            b"$" => {
                let text = "ERR The $ ID is meaningless in the context of XREADGROUP: you want to \
                            read the history of this consumer by specifying a proper ID, or use \
                            the > ID to get new messages. The $ ID would just return an empty \
                            result set.";
                return Err(text.into());
            }
            _ => Some(parse_id(id, 0)?),
        };
        if after.is_some() || !undelivered(&stream, group).is_empty() {
            requests.push((*key, after));
        } else if call.dialect.is_valkey() {
            drained.push(*key);
        } else {
            continue;
        }
        streams.insert(*key, (stream, group));
    }

    let shares = requests.len();
    call.put(if shares == 0 { Token::NilArray } else { Token::Groups(shares as u64) });
    let mut joined = Vec::new();
    for key in drained {
        let (stream, group) = streams.get_mut(key).expect("inserted with its key");
        joined.extend(visit(call, stream, *group, consumer)?.then_some(key));
    }
    for (key, after) in requests {
        let (stream, group) = streams.get_mut(key).expect("inserted with its request");
        call.put(Token::Group);
        call.bulk(key)?;
        joined.extend(visit(call, stream, *group, consumer)?.then_some(key));
        match after {
            None => deliver_new(call, stream, group, (consumer, &options), shares)?,
            Some(after) => deliver_again(call, stream, *group, (consumer, &options), after)?,
        }
    }
    streams.into_iter().try_for_each(|(key, (stream, _))| save(store, key, stream))?;
    joined.into_iter().for_each(|key| store.notify("xgroup-createconsumer", key));
    Ok(())
}

/// Resets a consumer's idle time in the cloned stream. Returns whether that created the consumer.
pub(super) fn visit(
    call: &mut Call<'_>,
    stream: &mut Collection,
    group: Group,
    consumer: &[u8],
) -> Outcome<bool> {
    call.spend_changes(PENDING_CHANGES)?;
    let is_new = !stream.has_consumer(group, consumer);
    if is_new {
        call.reserve(RECORD_BYTES + consumer.len())?;
    }
    stream.put_consumer(group, consumer, call.now_ms);
    Ok(is_new)
}

/// The ranks of the entries that a group has not delivered.
fn undelivered(stream: &Collection, group: Group) -> std::ops::Range<usize> {
    step(group.last_id, 1).map_or(0..0, |first| ranks(stream, first, ID_MAX))
}

/// Appends the entries that the group has not delivered yet, for one of `shares` streams. Without
/// `COUNT`, the backlog may exceed the maximum reply size or the headroom for pending entries. In
/// that case we return fewer entries and let the consumer ask again, because an error would just
/// recur on every retry.
fn deliver_new(
    call: &mut Call<'_>,
    stream: &mut Collection,
    group: &mut Group,
    (consumer, options): (&[u8], &ReadOptions<'_, '_>),
    shares: usize,
) -> Outcome {
    let mut count = options.count;
    if !options.skips_pending {
        let pending_bytes = 2 * (RECORD_BYTES + consumer.len()) * shares;
        count = count.min((call.budget.headroom.bytes / pending_bytes as u64).max(1) as usize);
    }
    let ranks = undelivered(stream, *group);
    let ranks = ranks.clone().take(fitting(call, stream, ranks, (count, shares)));
    call.array(ranks.len());
    for rank in ranks {
        let entry = stream.get(rank).expect("a rank of the stream");
        let id = id_of(&entry);
        put_entry(call, &entry)?;
        *group = stream.advanced(*group, id);
        if !options.skips_pending {
            put_pending(call, stream, *group, (id, consumer), (call.now_ms, 1))?;
        }
    }
    stream.update_group(*group);
    Ok(())
}

/// Appends a consumer's pending entries. For an entry that was deleted from the stream, only the ID
/// is returned.
fn deliver_again(
    call: &mut Call<'_>,
    stream: &mut Collection,
    group: Group,
    (consumer, options): (&[u8], &ReadOptions<'_, '_>),
    after: StreamId,
) -> Outcome {
    let mut found = Vec::new();
    let all = step(after, 1).map(|first| stream.pending_from(group, Some(consumer), first));
    for pending in all.into_iter().flatten().take(options.count) {
        call.spend_changes(2)?;
        found.push((pending.id, pending.deliveries.saturating_add(1)));
    }

    call.array(found.len());
    for (id, deliveries) in found {
        if let Some(entry) = find(stream, id) {
            put_entry(call, &entry)?;
            put_pending(call, stream, group, (id, consumer), (call.now_ms, deliveries))?;
        } else {
            call.array(2);
            put_id(call, id)?;
            call.put(Token::NilArray);
        }
    }
    Ok(())
}

/// Assigns an entry in the cloned stream to a consumer, and charges for the work and the headroom.
pub(super) fn put_pending(
    call: &mut Call<'_>,
    stream: &mut Collection,
    group: Group,
    (id, consumer): (StreamId, &[u8]),
    (time_ms, deliveries): (u64, u64),
) -> Outcome {
    call.spend_changes(PENDING_CHANGES)?;
    call.spend_visit(4 * consumer.len())?;
    let before = stream.bytes();
    stream.put_pending(group, Pending { id, consumer, time_ms, deliveries });
    call.reserve(stream.bytes().saturating_sub(before))
}

/// Whether `XREADGROUP` would reply with nil, and need not update its consumer.
pub(super) fn has_nothing_new(database: &Database, call: &Call<'_>) -> bool {
    let Ok(options) = ReadOptions::parse("xreadgroup", call.args) else { return false };
    let Some((name, consumer)) = options.reader else { return false };
    let is_drained = |(key, id): (&&[u8], &&[u8])| {
        let Ok(Some(stream)) = database.collection(key, Stream) else { return false };
        let Some(group) = stream.group(name) else { return false };
        let is_recent = |seen_ms| call.now_ms.saturating_sub(seen_ms) < IDLE_RESOLUTION_MS;
        *id == b">"
            && undelivered(&stream, group).is_empty()
            && (!call.dialect.is_valkey() || stream.seen_ms(group, consumer).is_some_and(is_recent))
    };
    check_consumer(consumer).is_ok() && options.keys.iter().zip(options.ids).all(is_drained)
}
