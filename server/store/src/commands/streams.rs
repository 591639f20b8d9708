//! Commands on stream entries, such as `XADD`, `XRANGE`, `XTRIM` and `XREAD`. The consumer group
//! commands (`consumers.rs`, `claims.rs`) reuse this file's ID parsing and reply helpers.
//!
//! A new entry always has a higher ID than the stream's `last_id`, so appending keeps the tree
//! sorted. Automatic IDs are derived from replicated time, so they are the same on all replicas.
//! Unlike other collections, a stream is not deleted when it becomes empty, and keeps its last ID
//! and its groups.

use super::call::{Call, Outcome, SYNTAX, integer, is};
use super::members::Trim;
use crate::data::collection::Kind::Stream;
use crate::data::collection::{Collection, StreamId, fields_of, id_of, stream_entry};
use crate::data::database::Database;
use crate::data::tree::Element;
use crate::formats::reply::Token;
use crate::number::parse_integer;
use crate::store::Store;
use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::ops::Range;

const INVALID_ID: &str = "ERR Invalid stream ID specified as stream command argument";
const TOO_SMALL: &str =
    "ERR The ID specified in XADD is equal or smaller than the target stream top item";
pub(super) const ID_MAX: StreamId = (u64::MAX, u64::MAX);
/// The reply overhead per entry on top of its fields and values, for the ID and headers.
const ENTRY_REPLY_BYTES: usize = 48;
/// The most entries that a `~` trim removes if no `LIMIT` is given, as in Redis.
const APPROXIMATE_LIMIT: usize = 10_000;

fn number(text: &[u8]) -> Outcome<u64> {
    Ok(std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(INVALID_ID)?)
}

/// Parses `time-sequence`. If only the time is given, `sequence` is used as the sequence number.
pub(super) fn parse_id(text: &[u8], sequence: u64) -> Outcome<StreamId> {
    match text.iter().position(|byte| *byte == b'-') {
        Some(at) => Ok((number(&text[..at])?, number(&text[at + 1..])?)),
        None => Ok((number(text)?, sequence)),
    }
}

/// Adds `by` to an ID. Returns `None` if the result is out of range.
pub(super) fn step((time, sequence): StreamId, by: i128) -> Option<StreamId> {
    let id = (u128::from(time) << 64 | u128::from(sequence)).checked_add_signed(by)?;
    Some(((id >> 64) as u64, id as u64))
}

/// Parses an `XRANGE` bound and converts it into an inclusive one.
pub(super) fn parse_limit(text: &[u8], is_upper: bool) -> Outcome<StreamId> {
    let sequence = if is_upper { u64::MAX } else { 0 };
    match text {
        b"-" => Ok((0, 0)),
        b"+" => Ok(ID_MAX),
        [b'(', id @ ..] if is_upper => {
            Ok(step(parse_id(id, sequence)?, -1).ok_or("ERR invalid end ID for the interval")?)
        }
        [b'(', id @ ..] => {
            Ok(step(parse_id(id, sequence)?, 1).ok_or("ERR invalid start ID for the interval")?)
        }
        _ => parse_id(text, sequence),
    }
}

/// The ranks of the entries from `first` to `last`.
pub(super) fn ranks(stream: &Collection, first: StreamId, last: StreamId) -> Range<usize> {
    let start = rank(stream, first);
    start..step(last, 1).map_or(stream.len(), |next| rank(stream, next)).max(start)
}

/// The number of entries before this ID.
fn rank(stream: &Collection, (time, sequence): StreamId) -> usize {
    stream.blocks().rank(time, &sequence.to_be_bytes())
}

pub(super) fn put_id(call: &mut Call<'_>, (time, sequence): StreamId) -> Outcome {
    let (mut first, mut second) = (NumBuffer::new(), NumBuffer::new());
    let id = [time.format_into(&mut first), "-", sequence.format_into(&mut second)].concat();
    call.bulk(id.as_bytes())
}

/// Appends up to `count` of these entries.
pub(super) fn put_entries(
    call: &mut Call<'_>,
    stream: &Collection,
    ranks: Range<usize>,
    (count, is_reversed): (usize, bool),
) -> Outcome {
    call.array(ranks.len().min(count));
    let mut entries = stream.blocks().elements(ranks, is_reversed).take(count);
    entries.try_for_each(|entry| put_entry(call, &entry))
}

/// How many of these entries to return from one of `shares` streams. The result is at least one and
/// at most `count`. All streams together use about a quarter of the maximum reply size, so that the
/// reply also fits into a script's effects.
pub(super) fn fitting(
    call: &Call<'_>,
    stream: &Collection,
    ranks: Range<usize>,
    (count, shares): (usize, usize),
) -> usize {
    let mut bytes_left = call.budget.reply_bytes / 4 / shares;
    let entries = stream.blocks().elements(ranks, false).take(count);
    let fits = |entry: &Cow<'_, Element>| {
        bytes_left = bytes_left.saturating_sub(ENTRY_REPLY_BYTES + entry.bytes());
        bytes_left > 0
    };
    entries.take_while(fits).count().max(1)
}

pub(super) fn put_entry(call: &mut Call<'_>, entry: &Element) -> Outcome {
    call.spend_visit(100)?;
    call.array(2);
    put_id(call, id_of(entry))?;
    call.array(fields_of(entry).count());
    fields_of(entry).try_for_each(|text| call.bulk(text))
}

/// The entry with this ID.
pub(super) fn find(stream: &Collection, id: StreamId) -> Option<Cow<'_, Element>> {
    stream.get(rank(stream, id)).filter(|entry| id_of(entry) == id)
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct TrimOptions {
    len_max: Option<usize>,
    id_min: Option<StreamId>,
    /// Most entries to remove; 0 for no limit.
    limit: usize,
    /// `NOMKSTREAM`: an absent key is not created.
    needs_stream: bool,
}

impl TrimOptions {
    /// Takes the options off the front of `args`.
    fn take(args: &mut &[&[u8]], is_add: bool) -> Outcome<Self> {
        let mut options = Self::default();
        let mut limit = None;
        let mut is_approximate = false;
        loop {
            *args = match *args {
                [word, rest @ ..] if is_add && is(word, "nomkstream") => {
                    options.needs_stream = true;
                    rest
                }
                [word, value, rest @ ..] if is(word, "limit") => {
                    let value = usize::try_from(integer(value)?);
                    limit = Some(value.map_err(|_| "ERR The LIMIT argument must be >= 0.")?);
                    rest
                }
                [word, rest @ ..]
                    if !rest.is_empty() && (is(word, "maxlen") || is(word, "minid")) =>
                {
                    let has_sign = rest.len() > 1 && matches!(rest[0], b"~" | b"=");
                    is_approximate = has_sign && rest[0] == b"~";
                    options.set_threshold(word, rest[usize::from(has_sign)])?;
                    &rest[1 + usize::from(has_sign)..]
                }
                _ => break,
            };
        }

        if limit.is_some() && !is_approximate {
            let text = match options.has_threshold() {
                true => "ERR syntax error, LIMIT cannot be used without the special ~ option",
                false => {
                    "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
                }
            };
            return Err(text.into());
        }
        options.limit = limit.unwrap_or(if is_approximate { APPROXIMATE_LIMIT } else { 0 });
        Ok(options)
    }

    fn has_threshold(&self) -> bool {
        self.len_max.is_some() || self.id_min.is_some()
    }

    fn set_threshold(&mut self, word: &[u8], value: &[u8]) -> Outcome {
        if self.has_threshold() {
            let text =
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible";
            return Err(text.into());
        }
        if is(word, "minid") {
            self.id_min = Some(parse_id(value, 0)?);
        } else {
            let len_max = usize::try_from(integer(value)?);
            self.len_max = Some(len_max.map_err(|_| "ERR The MAXLEN argument must be >= 0.")?);
        }
        Ok(())
    }

    /// How many entries to remove once an entry with the ID `added` has been appended.
    fn excess(&self, stream: Option<&Collection>, added: Option<StreamId>) -> usize {
        let len = stream.map_or(0, Collection::len) + usize::from(added.is_some());
        let excess = match self.id_min {
            Some(id_min) if added.is_some_and(|added| added < id_min) => len,
            Some(id_min) => stream.map_or(0, |stream| ranks(stream, id_min, ID_MAX).start),
            None => len.saturating_sub(self.len_max.unwrap_or(len)),
        };
        if self.limit == 0 { excess } else { excess.min(self.limit) }
    }
}

pub(super) fn add(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut rest = &call.args[1..];
    let options = TrimOptions::take(&mut rest, true)?;
    let [id, fields @ ..] = rest else { return call.wrong_arity() };
    // The time and the sequence number, if the client specified them.
    let wanted = match (*id, id.strip_suffix(b"-*")) {
        (b"*", _) => (None, None),
        (_, Some(time)) => (Some(number(time)?), None),
        _ => Some(parse_id(id, 0)?).unzip(),
    };
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return call.wrong_arity();
    }
    if wanted == (Some(0), Some(0)) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let stream = store.collection(call.key(), Stream)?;
    let stream = stream.as_deref();
    if stream.is_none() && options.needs_stream {
        return call.finish(Token::Nil);
    }

    let next = step(stream.map_or((0, 0), |stream| stream.last_id), 1)
        .ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
    let id = match wanted {
        (None, _) => next.max((store.time_ms(), 0)),
        (Some(time), None) if time == next.0 => next,
        (Some(time), sequence) => (time, sequence.unwrap_or(0)),
    };
    if id < next {
        return Err(TOO_SMALL.into());
    }

    // Plan the trim and charge for it before adding the entry, because nothing may fail after the
    // first change.
    let excess = options.excess(stream, Some(id));
    let trim = Trim::removing(0..excess, stream.map_or(0, Collection::len) + 1);
    call.spend_changes(trim.changes())?;
    put_id(call, id)?;

    store.change(call.key(), Stream, "xadd", |stream| {
        stream.insert_at(stream.len(), stream_entry(id, fields.iter().copied()));
        stream.last_id = id;
        stream.added = stream.added.saturating_add(1);
        true
    })?;
    if excess > 0 {
        trim.apply(store, call, Stream, "xtrim")?;
    }
    Ok(())
}

pub(super) fn trim(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let mut rest = &call.args[1..];
    let options = TrimOptions::take(&mut rest, false)?;
    if !rest.is_empty() {
        return Err(SYNTAX.into());
    }
    let Some(stream) = store.collection(call.key(), Stream)? else { return call.count(0) };
    let excess = options.excess(Some(&stream), None);
    if excess > 0 {
        let trim = Trim::removing(0..excess, stream.len());
        call.spend_changes(trim.changes())?;
        trim.apply(store, call, Stream, "xtrim")?;
    }
    call.count(excess)
}

pub(super) fn remove(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    // As in Redis, an absent key gives 0 even if an ID is invalid.
    if store.collection(call.key(), Stream)?.is_none() {
        return call.count(0);
    }
    let ids = call.args[1..].iter().map(|id| parse_id(id, 0)).collect::<Outcome<Vec<_>>>()?;
    let mut count = 0;
    store.change(call.key(), Stream, "xdel", |stream| {
        for id in ids {
            for rank in ranks(stream, id, id) {
                stream.remove_at(rank);
                stream.deleted_id = stream.deleted_id.max(id);
                count += 1;
            }
        }
        count > 0
    })?;
    call.count(count)
}

pub(super) fn range(store: &Database, call: &mut Call<'_>, is_reversed: bool) -> Outcome {
    let (lower, upper) = if is_reversed { (2, 1) } else { (1, 2) };
    let first = parse_limit(call.args[lower], false)?;
    let last = parse_limit(call.args[upper], true)?;
    let count = call.args[3..].chunks(2).try_fold(usize::MAX, |_, option| match option {
        [word, count] if is(word, "count") => integer(count).map(|count| count.max(0) as usize),
        _ => Err(SYNTAX.into()),
    })?;
    match store.collection(call.key(), Stream)? {
        None => call.finish(Token::Array(0)),
        // Redis answers `COUNT 0` with nil, but only if the key exists.
        Some(_) if count == 0 => call.finish(Token::NilArray),
        Some(stream) => {
            put_entries(call, &stream, ranks(&stream, first, last), (count, is_reversed))
        }
    }
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`.
pub(super) fn set_id(store: &mut Store, call: &mut Call<'_>) -> Outcome {
    let too_small = |what: &str| Err(format!("ERR The ID specified in XSETID is {what}").into());
    let id = parse_id(call.args[1], 0)?;
    let mut added = None;
    let mut deleted_id = (0, 0);
    for option in call.args[2..].chunks(2) {
        match *option {
            [word, count] if is(word, "entriesadded") => {
                let count = u64::try_from(integer(count)?);
                added = Some(count.map_err(|_| "ERR entries_added must be positive")?);
            }
            [word, text] if is(word, "maxdeletedid") => deleted_id = parse_id(text, 0)?,
            _ => return Err(SYNTAX.into()),
        }
        if id < deleted_id {
            return too_small("smaller than the provided max_deleted_entry_id");
        }
    }

    let stream = store.collection(call.key(), Stream)?.ok_or("ERR no such key")?;
    if id < stream.deleted_id && call.dialect.is_valkey() {
        return too_small("smaller than current max_deleted_entry_id");
    }
    if ranks(&stream, (0, 0), id).len() < stream.len() {
        return too_small("smaller than the target stream top item");
    }
    if added.is_some_and(|added| added < stream.len() as u64) {
        let text = "ERR The entries_added specified in XSETID is smaller than the target stream \
                    length";
        return Err(text.into());
    }
    store.change(call.key(), Stream, "xsetid", |stream| {
        stream.last_id = id;
        stream.added = added.unwrap_or(stream.added);
        if deleted_id != (0, 0) {
            stream.deleted_id = deleted_id;
        }
        true
    })?;
    call.finish(Token::Ok)
}

/// The arguments of `XREAD` and `XREADGROUP`.
#[derive(Default)]
pub(super) struct ReadOptions<'a, 'b> {
    pub(super) count: usize,
    pub(super) block_ms: Option<u64>,
    /// The names of the group and of the consumer.
    pub(super) reader: Option<(&'b [u8], &'b [u8])>,
    pub(super) skips_pending: bool,
    pub(super) keys: &'a [&'b [u8]],
    pub(super) ids: &'a [&'b [u8]],
}

impl<'a, 'b> ReadOptions<'a, 'b> {
    pub(super) fn parse(name: &str, mut args: &'a [&'b [u8]]) -> Outcome<Self> {
        let needs_group = |option: &str| match name {
            "xreadgroup" => Ok(()),
            _ => Err(format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            )),
        };
        let mut options = Self { count: usize::MAX, ..Self::default() };
        loop {
            args = match args {
                [word, count, rest @ ..] if is(word, "count") => {
                    let count = integer(count)?;
                    options.count = if count > 0 { count as usize } else { usize::MAX };
                    rest
                }
                [word, timeout, rest @ ..] if is(word, "block") => {
                    let timeout = parse_integer(timeout);
                    let timeout = timeout.ok_or("ERR timeout is not an integer or out of range")?;
                    options.block_ms =
                        Some(u64::try_from(timeout).map_err(|_| "ERR timeout is negative")?);
                    rest
                }
                [word, group, consumer, rest @ ..] if is(word, "group") => {
                    needs_group("GROUP")?;
                    options.reader = Some((group, consumer));
                    rest
                }
                [word, rest @ ..] if is(word, "noack") => {
                    needs_group("NOACK")?;
                    options.skips_pending = true;
                    rest
                }
                [word, rest @ ..] if is(word, "streams") && rest.len() % 2 == 1 => {
                    let text = "ERR Unbalanced XREAD list of streams: for each stream key an ID \
                                or '$' must be specified.";
                    return Err(text.into());
                }
                [word, rest @ ..] if is(word, "streams") && !rest.is_empty() => {
                    (options.keys, options.ids) = rest.split_at(rest.len() / 2);
                    return Ok(options);
                }
                _ => return Err(SYNTAX.into()),
            };
        }
    }
}

/// One attempt of `XREAD`. The front end does the waiting for `BLOCK`.
pub(super) fn read(store: &Database, call: &mut Call<'_>) -> Outcome {
    let options = ReadOptions::parse(call.name, call.args)?;
    let mut found = Vec::new();
    for (key, id) in options.keys.iter().zip(options.ids) {
        let stream = store.collection(key, Stream)?;
        let after = match *id {
            // `$` never matches an existing entry. For a blocking read, the front end has already
            // replaced `$` with the last ID at the time the command started (see
            // `Command::LastIds`).
            b"$" => ID_MAX,
            b">" => {
                let text = "ERR The > ID can be specified only when calling XREADGROUP using the \
                            GROUP <group> <consumer> option.";
                return Err(text.into());
            }
            _ => parse_id(id, 0)?,
        };
        if let Some((stream, first)) = stream.zip(step(after, 1)) {
            found.push((key, ranks(&stream, first, ID_MAX), stream));
        }
    }
    found.retain(|(_, ranks, _)| !ranks.is_empty());
    if found.is_empty() {
        return call.finish(Token::NilArray);
    }

    call.put(Token::Groups(found.len() as u64));
    let shares = found.len();
    for (key, ranks, stream) in found {
        call.put(Token::Group);
        call.bulk(key)?;
        let count = fitting(call, &stream, ranks.clone(), (options.count, shares));
        put_entries(call, &stream, ranks, (count, false))?;
    }
    Ok(())
}
