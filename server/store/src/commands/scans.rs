//! `KEYS`, `SCAN` and `RANDOMKEY`, which read keys without naming them.
//!
//! These commands walk the table in hash order, which is the same on all replicas. Determinism
//! matters even though they are reads, because in a pipeline with a write they go through the log,
//! and every replica must then compute the same reply and count the same amount of work. Expired
//! keys that have not been removed yet are visited but never returned.

use super::call::{Call, Outcome, SYNTAX, integer, is, quote};
use crate::data::collection::Kind;
use crate::data::database::Database;
use crate::data::page::{Entry, Page};
use crate::glob;
use crate::limits::budget::{Budget, SEEK_WORK, TURN_WORK};
use std::cell::Cell;
use std::ops::RangeInclusive;

/// Keys per step of `SCAN` without `COUNT`, as in Redis.
const DEFAULT_COUNT: u64 = 10;
/// A `SCAN` step stops once the visited keys add up to this many bytes, regardless of `COUNT`.
const SCAN_BYTES_MAX: usize = 1 << 20;
/// A `SCAN` step covers at most a hash range that holds this many keys on average.
const SCAN_KEYS_MAX: u64 = 100_000;
/// A `SCAN` cursor holds only the leading bits of a hash, so it stays exact in clients that parse
/// it as a floating-point number.
pub(super) const HASHES_PER_CURSOR: u64 = 1 << 16;
/// The most entries that `RANDOMKEY` visits while looking for one that has not expired.
const RANDOM_KEY_TRIES: usize = 100;

/// The arguments of `SCAN`.
pub(super) struct Options<'a> {
    cursor: u64,
    count: u64,
    pub(super) pattern: &'a [u8],
    /// The name of the type to return.
    kind: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    pub(super) fn parse(args: &[&'a [u8]]) -> Outcome<Self> {
        let cursor = std::str::from_utf8(args[0]).ok().and_then(|text| text.parse().ok());
        let cursor = cursor.ok_or("ERR invalid cursor")?;
        let mut options = Self { cursor, count: DEFAULT_COUNT, pattern: b"*", kind: None };
        for option in args[1..].chunks(2) {
            match *option {
                [word, count] if is(word, "count") => {
                    let count = u64::try_from(integer(count)?).ok();
                    options.count = count.filter(|count| *count > 0).ok_or(SYNTAX)?;
                }
                [word, pattern] if is(word, "match") => options.pattern = pattern,
                [word, kind] if is(word, "type") => options.kind = Some(kind),
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }

    fn wants(&self, kind: Kind) -> bool {
        self.kind.is_none_or(|wanted| is(wanted, kind.name()))
    }
}

/// `RANDOMKEY` returns the first key at or after a position chosen by the seed.
pub(super) fn random_key<'a>(store: &'a Database, call: &mut Call<'_>) -> Outcome {
    call.spend(SEEK_WORK)?;
    let position = call.random.below(u64::MAX);
    // If no key follows the position, the search wraps around to the beginning.
    let key = [position, 0].into_iter().find_map(|first| {
        let mut found = None;
        let mut tries = 0;
        let on_entry = |_, entry: Entry<'a>, _: &mut Budget| {
            found = (!store.is_past(entry.deadline_ms)).then_some(entry.key);
            tries += 1;
            found.is_none() && tries < RANDOM_KEY_TRIES
        };
        visit(store, first..=u64::MAX, call.budget, |_, _| None, on_entry);
        found
    });
    call.bulk_or_nil(key)
}

pub(super) fn keys(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.spend(SEEK_WORK)?;
    let pattern = call.args[0];
    let mut keys = Vec::new();
    let skip = |page: &Page, budget: &Budget| skim(store, page, pattern, budget);
    visit(store, 0..=u64::MAX, call.budget, skip, |_, entry, budget| {
        if matches(store, entry, pattern, budget) {
            keys.push(entry.key);
        }
        !budget.is_spent()
    });
    put_keys(call, &keys)
}

/// Runs one `SCAN` step. The cursor is a position in key order. Cursor 0 starts a scan, and a 0 in
/// the reply ends it. The order never changes, so a key that exists throughout the scan is returned
/// exactly once, even if the scan continues on another replica.
pub(super) fn scan(store: &Database, call: &mut Call<'_>) -> Outcome {
    let options = Options::parse(call.args)?;
    if let Some(name) = options.kind
        && call.dialect.is_valkey()
        && !Kind::ALL.into_iter().any(|kind| options.wants(kind))
    {
        return Err(format!("ERR unknown type name '{}'", quote(name)).into());
    }
    call.spend(SEEK_WORK)?;

    // A cursor beyond the last hash saturates, and so ends the scan.
    let first = options.cursor.saturating_mul(HASHES_PER_CURSOR);
    let width = (u64::MAX / store.table.len().max(1) as u64).saturating_mul(SCAN_KEYS_MAX);
    let last = first.saturating_add(width) | (HASHES_PER_CURSOR - 1);

    // The client continues from wherever a step stops. Rather than fail at the hard limit, we
    // therefore stop after `TURN_WORK` or half of the budget.
    let work_left = call.budget.work.saturating_sub(TURN_WORK).max(call.budget.work / 2);
    let mut keys = Vec::new();
    let visited = Cell::new(Visited::default());
    let is_full = |visited: Visited, budget: &Budget| {
        visited.keys >= options.count || visited.bytes >= SCAN_BYTES_MAX || budget.work < work_left
    };
    let skip = |page: &Page, budget: &Budget| {
        let budget =
            options.kind.is_none().then(|| skim(store, page, options.pattern, budget))??;
        let with_page = page.entries().fold(visited.get(), Visited::with);
        (!is_full(with_page, &budget)).then(|| {
            visited.set(with_page);
            budget
        })
    };
    let mut last_cursor = u64::MAX;
    let stopped_at = visit(store, first..=last, call.budget, skip, |hash, entry, budget| {
        if hash / HASHES_PER_CURSOR > last_cursor {
            return false;
        }
        if options.wants(entry.kind()) && matches(store, entry, options.pattern, budget) {
            keys.push(entry.key);
        }

        // A cursor cannot point between keys whose hashes share the same leading bits, so even a
        // full step must take all remaining keys at this cursor.
        visited.update(|visited| visited.with(entry));
        if is_full(visited.get(), budget) {
            last_cursor = hash / HASHES_PER_CURSOR;
        }
        !budget.is_spent()
    });

    let next_cursor = stopped_at.unwrap_or(last.wrapping_add(1)) / HASHES_PER_CURSOR;
    call.array(2);
    call.bulk(next_cursor.to_string().as_bytes())?;
    put_keys(call, &keys)
}

/// The keys that a `SCAN` step has visited.
#[derive(Clone, Copy, Default)]
struct Visited {
    keys: u64,
    bytes: usize,
}

impl Visited {
    fn with(self, entry: Entry<'_>) -> Self {
        Self { keys: self.keys + 1, bytes: self.bytes + entry.key.len() }
    }
}

/// Calls `visit` on the entries in a hash range until it returns `false`, and returns that entry's
/// hash. The work depends only on the keys, so it is the same on all replicas.
///
/// `skip` may pass over a whole page, by returning the budget that visiting it would have left.
fn visit<'a>(
    store: &'a Database,
    hashes: RangeInclusive<u64>,
    budget: &mut Budget,
    mut skip: impl FnMut(&Page, &Budget) -> Option<Budget>,
    mut visit: impl FnMut(u64, Entry<'a>, &mut Budget) -> bool,
) -> Option<u64> {
    let (first, last) = (*hashes.start(), *hashes.end());
    let stopped_at = store.table.pages(first, last).find_map(|(page, is_inside)| {
        if is_inside && let Some(left) = skip(page, budget) {
            *budget = left;
            return None;
        }
        let mut entries = store.table.sorted(page).filter(|(hash, _)| hashes.contains(hash));
        entries.find_map(|(hash, entry)| {
            budget.spend_visit(entry.key);
            (!visit(hash, entry, budget)).then_some(hash)
        })
    });
    budget.spend_range(stopped_at.unwrap_or(last) - first, store.table.len());
    stopped_at
}

/// Returns the budget that is left after a page in which no key matches. Such a page needs no
/// hashing or sorting, which take most of a visit's time.
///
/// Pages differ between replicas, so the work must be exactly that of a visit in hash order.
/// Matching rounds the budget down to whole steps. The order therefore makes no difference if the
/// budget starts out that way, if every key is matched, and if the budget doesn't run out.
fn skim(store: &Database, page: &Page, pattern: &[u8], budget: &Budget) -> Option<Budget> {
    let mut budget = budget.has_whole_steps().then(|| budget.clone())?;
    let has_no_match = page.entries().all(|entry| {
        budget.spend_visit(entry.key);
        !store.is_past(entry.deadline_ms) && !matches(store, entry, pattern, &mut budget)
    });
    (has_no_match && !budget.is_spent()).then_some(budget)
}

/// Whether a key exists and matches a glob pattern.
fn matches(store: &Database, entry: Entry<'_>, pattern: &[u8], budget: &mut Budget) -> bool {
    let glob = |steps: &mut u64| glob::matches_within(pattern, entry.key, false, steps);
    !store.is_past(entry.deadline_ms) && (pattern == b"*" || budget.spend_steps(glob))
}

/// Appends the keys that a visit found, or fails if the visit ran into the hard limit on work.
fn put_keys(call: &mut Call<'_>, keys: &[&[u8]]) -> Outcome {
    // When the budget runs out, a visit just stops. This turns that into an error.
    call.spend(0)?;
    call.array(keys.len());
    keys.iter().try_for_each(|key| call.bulk(key))
}
