//! Commands that several collection types have in common: getting the length, removing by name or
//! range, picking random members, and scanning a single key.
//!
//! Each command's row in `table.rs` passes in the `Kind` that the key must have. In this module,
//! "member" also covers hash fields, and a rank is a position within a collection.

use super::call::{Call, Outcome, SYNTAX, integer, is};
use super::scans::HASHES_PER_CURSOR;
use crate::data::collection::{Kind, hash};
use crate::data::database::Database;
use crate::data::packed::SHORT_ITEM_BYTES;
use crate::data::page::Value;
use crate::data::view::{Member, View};
use crate::formats::reply::Token;
use crate::number::format_double;
use crate::store::Store;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// A scan step stops after this many elements or bytes, regardless of `COUNT`.
const SCAN_ELEMENTS_MAX: usize = 50_000;
const SCAN_BYTES_MAX: usize = 1 << 20;
/// As in Redis, a scan returns a collection of up to this size in one step.
pub(super) const SMALL_LEN: usize = 128;

pub(super) fn len(store: &Database, call: &mut Call<'_>, kind: Kind) -> Outcome {
    call.count(store.view(call.key(), kind)?.map_or(0, |it| it.len()))
}

pub(super) fn contains(store: &Database, call: &mut Call<'_>, kind: Kind) -> Outcome {
    let collection = store.view(call.key(), kind)?;
    call.count(collection.is_some_and(|it| it.find(call.args[1]).is_some()).into())
}

pub(super) fn remove(
    store: &mut Store,
    call: &mut Call<'_>,
    kind: Kind,
    event: &'static str,
) -> Outcome {
    if call.args.len() > 2 {
        call.spend_searches(store.view(call.key(), kind)?, call.args.len() - 1)?;
    }
    let mut count = 0;
    store.edit(call.key(), kind, event, call.budget, |collection| {
        count = call.args[1..].iter().filter(|name| collection.remove(name)).count();
        count > 0
    })?;
    call.count(count)
}

/// Removes ranges of ranks from a list, sorted set or stream.
///
/// When a job queue cleans up after a long pause, it removes nearly all elements, and doing that
/// one at a time would exceed the work limit. So if we keep fewer elements than we remove, we copy
/// the survivors into a new collection and free the old one as `DEL` would.
pub(super) struct Trim {
    /// The ranks to keep or the ranks to remove, whichever are fewer, in ascending order.
    ranges: [Range<usize>; 2],
    /// Whether `ranges` holds the ranks to keep.
    keeps_ranges: bool,
}

impl Trim {
    /// Plans the removal of `ranks` from a collection of `len` elements.
    pub(super) fn removing(ranks: Range<usize>, len: usize) -> Self {
        if ranks.len() <= len / 2 {
            Self { ranges: [ranks, len..len], keeps_ranges: false }
        } else {
            Self { ranges: [0..ranks.start, ranks.end..len], keeps_ranges: true }
        }
    }

    /// Plans the removal of everything except `ranks`.
    pub(super) fn keeping(ranks: Range<usize>, len: usize) -> Self {
        let Self { ranges, keeps_ranges } = Self::removing(ranks, len);
        Self { ranges, keeps_ranges: !keeps_ranges }
    }

    /// The number of elements that are removed or moved one at a time.
    pub(super) fn changes(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// The total size of those elements.
    pub(super) fn bytes(&self, collection: View<'_>) -> usize {
        let members = self.ranges.iter().flat_map(|ranks| collection.range(ranks.clone(), false));
        members.map(|member| member.bytes()).sum()
    }

    /// Applies the trim to the call's key, which must exist. The caller must already have charged
    /// for the work.
    pub(super) fn apply(
        self,
        store: &mut Store,
        call: &mut Call<'_>,
        kind: Kind,
        event: &'static str,
    ) -> Outcome {
        let mut old = None;
        store.edit(call.key(), kind, event, call.budget, |collection| {
            if self.keeps_ranges {
                old = collection.keep_ranges(&self.ranges);
            } else {
                self.ranges.into_iter().rev().for_each(|ranks| collection.remove_range(ranks));
            }
            true
        })?;
        store.discard(old.map(|old| Value::Collection(Arc::new(old))));
        Ok(())
    }
}

/// Appends a member. If `with_value` is set, appends it as a pair with its value or score.
pub(super) fn put(
    call: &mut Call<'_>,
    kind: Kind,
    member: Member<'_>,
    with_value: bool,
) -> Outcome {
    if !with_value {
        return call.bulk(member.name());
    }
    call.put(Token::Pair);
    call.bulk(member.name())?;
    if kind == Kind::SortedSet { call.score(member.score()) } else { call.bulk(member.value()) }
}

/// The header of a list of members that [`put`] appends.
pub(super) fn header(count: usize, with_values: bool) -> Token<'static> {
    if with_values { Token::Pairs(count as u64) } else { Token::Array(count as u64) }
}

/// Picks `count` distinct ranks below `len`, or all of them if there are fewer, using Floyd's
/// algorithm. They are returned in order.
pub(super) fn sample(call: &mut Call<'_>, count: usize, len: usize) -> Outcome<BTreeSet<usize>> {
    let count = count.min(len);
    call.spend_changes(count)?;
    let mut ranks = BTreeSet::new();
    for highest in len - count..len {
        if !ranks.insert(call.random.below(highest as u64 + 1) as usize) {
            ranks.insert(highest);
        }
    }
    Ok(ranks)
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`. A negative count permits repetitions.
pub(super) fn random(store: &Database, call: &mut Call<'_>, kind: Kind) -> Outcome {
    let option = if kind == Kind::Hash { "withvalues" } else { "withscores" };
    let (count, with_values) = match call.args[1..] {
        [] => (None, false),
        [count] => (Some(integer(count)?), false),
        [_, ..] if kind == Kind::Set => return Err(SYNTAX.into()),
        [count, word] if is(word, option) => (Some(integer(count)?), true),
        [count, ..] => return integer(count).and(Err(SYNTAX.into())),
    };
    let Some(collection) = store.view(call.key(), kind)? else {
        return call.finish(count.map_or(Token::Nil, |_| Token::Array(0)));
    };

    let len = collection.len();
    let ranks: Vec<usize> = match count.unwrap_or(1) {
        count @ 0.. => sample(call, count as usize, len)?.into_iter().collect(),
        count => {
            let repetitions = count.unsigned_abs() as usize;
            call.budget.hold(repetitions.saturating_mul(size_of::<usize>()))?;
            call.spend_changes(repetitions)?;
            (count..0).map(|_| call.random.below(len as u64) as usize).collect()
        }
    };
    if count.is_some() {
        call.put(header(ranks.len(), with_values));
    }
    let mut members = ranks.into_iter().filter_map(|rank| collection.get(rank));
    members.try_for_each(|member| put(call, kind, member, with_values))
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. As for `SCAN`, the cursor is a position in hash order.
pub(super) fn scan(store: &Database, call: &mut Call<'_>, kind: Kind) -> Outcome {
    let cursor = std::str::from_utf8(call.args[1]).ok().and_then(|text| text.parse::<u64>().ok());
    let first = cursor.ok_or("ERR invalid cursor")?.saturating_mul(HASHES_PER_CURSOR);
    // As in Redis, an absent key ends the scan even if the options are invalid.
    let Some(collection) = store.view(call.key(), kind)? else {
        return put_step(call, 0, kind, &[], true);
    };
    let mut count = 10;
    let mut pattern = &b"*"[..];
    for option in call.args[2..].chunks(2) {
        match *option {
            [word, value] if is(word, "match") => pattern = value,
            [word, value] if is(word, "count") && integer(value)? > 0 => count = integer(value)?,
            _ => return Err(SYNTAX.into()),
        }
    }

    let View::Tree(tree) = collection else {
        // As in Redis, a packed collection is returned in one step. If the scan started while it
        // was still a tree, the elements before the cursor have already been returned.
        let mut found = Vec::new();
        for member in collection.iter() {
            call.spend_visit(member.name().len())?;
            if hash(member.name()) >= first && matches(call, pattern, member.name())? {
                found.push(member);
            }
        }
        let is_compact = kind == Kind::SortedSet
            && collection.iter().all(|it| it.name().len() <= SHORT_ITEM_BYTES);
        return put_step(call, 0, kind, &found, is_compact);
    };

    let elements = tree.elements();
    let count = if elements.len() <= SMALL_LEN { SMALL_LEN } else { count as usize };
    let start = elements.rank(first, b"");
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut last_cursor = u64::MAX;
    for (visited, element) in elements.range(start..elements.len(), false).enumerate() {
        let cursor = element.order / HASHES_PER_CURSOR;
        if cursor > last_cursor {
            return put_step(call, cursor, kind, &found, false);
        }
        if matches(call, pattern, element.name())? {
            found.push(element.into());
        }

        // A cursor cannot point between elements whose hashes share the same leading bits, so even
        // a full step must take all remaining elements at this cursor.
        bytes += element.bytes();
        if visited + 1 >= count.min(SCAN_ELEMENTS_MAX) || bytes >= SCAN_BYTES_MAX {
            last_cursor = cursor;
        }
    }
    put_step(call, 0, kind, &found, false)
}

fn matches(call: &mut Call<'_>, pattern: &[u8], name: &[u8]) -> Outcome<bool> {
    let glob = |steps: &mut u64| crate::glob::matches_within(pattern, name, false, steps);
    let is_match = call.budget.spend_steps(glob);
    call.spend_visit(0).map(|()| is_match)
}

/// `is_compact` says whether Valkey would keep the collection in a listpack. If not, it prints
/// scores with 17 digits.
fn put_step(
    call: &mut Call<'_>,
    cursor: u64,
    kind: Kind,
    found: &[Member<'_>],
    is_compact: bool,
) -> Outcome {
    call.array(2);
    call.bulk(cursor.to_string().as_bytes())?;
    call.array(if kind == Kind::Set { found.len() } else { 2 * found.len() });
    for element in found {
        call.bulk(element.name())?;
        match kind {
            Kind::Hash => call.bulk(element.value())?,
            Kind::SortedSet if is_compact => {
                call.bulk(call.format_score(element.score()).as_bytes())?
            }
            Kind::SortedSet => call.bulk(format_double(element.score(), 17).as_bytes())?,
            _ => {}
        }
    }
    Ok(())
}
