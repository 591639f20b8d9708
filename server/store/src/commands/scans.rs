//! `KEYS`, `SCAN` and `RANDOMKEY`, which read keys without naming them.
//!
//! These commands walk the table in hash order, which is the same on all replicas. Determinism
//! matters even though they are reads, because in a pipeline with a write they go through the log,
//! and every replica must then compute the same reply and count the same amount of work. Expired
//! keys that have not been removed yet are visited but never returned.

use super::call::{Call, Outcome, SYNTAX, integer, is, quote};
use crate::data::collection::Kind;
use crate::data::database::Database;
use crate::data::page::Entry;
use crate::glob;
use crate::limits::budget::{Budget, SEEK_WORK, TURN_WORK};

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
pub(super) fn random_key(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.spend(SEEK_WORK)?;
    let position = call.random.below(u64::MAX);
    // If no key follows the position, the search wraps around to the beginning.
    let key = [position, 0].into_iter().find_map(|first| {
        let mut found = None;
        let mut tries = 0;
        visit(store, first, u64::MAX, call.budget, |_, entry, _| {
            found = (!store.is_past(entry.deadline_ms)).then_some(entry.key);
            tries += 1;
            found.is_none() && tries < RANDOM_KEY_TRIES
        });
        found
    });
    call.bulk_or_nil(key)
}

pub(super) fn keys(store: &Database, call: &mut Call<'_>) -> Outcome {
    call.spend(SEEK_WORK)?;
    let pattern = call.args[0];
    let mut keys = Vec::new();
    visit(store, 0, u64::MAX, call.budget, |_, entry, budget| {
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
    let mut visited = 0;
    let mut bytes = 0;
    let mut last_cursor = u64::MAX;
    let stopped_at = visit(store, first, last, call.budget, |hash, entry, budget| {
        if hash / HASHES_PER_CURSOR > last_cursor {
            return false;
        }
        if options.wants(entry.kind()) && matches(store, entry, options.pattern, budget) {
            keys.push(entry.key);
        }

        // A cursor cannot point between keys whose hashes share the same leading bits, so even a
        // full step must take all remaining keys at this cursor.
        visited += 1;
        bytes += entry.key.len();
        if visited >= options.count || bytes >= SCAN_BYTES_MAX || budget.work < work_left {
            last_cursor = hash / HASHES_PER_CURSOR;
        }
        !budget.is_spent()
    });

    let next_cursor = stopped_at.unwrap_or(last.wrapping_add(1)) / HASHES_PER_CURSOR;
    call.array(2);
    call.bulk(next_cursor.to_string().as_bytes())?;
    put_keys(call, &keys)
}

/// Calls `visit` on the entries in a hash range until it returns `false`, and returns that entry's
/// hash. The work depends only on the keys, so it is the same on all replicas.
fn visit<'a>(
    store: &'a Database,
    first: u64,
    last: u64,
    budget: &mut Budget,
    mut visit: impl FnMut(u64, Entry<'a>, &mut Budget) -> bool,
) -> Option<u64> {
    let stopped_at = store.table.range(first, last).find_map(|(hash, entry)| {
        budget.spend_visit(entry.key);
        (!visit(hash, entry, budget)).then_some(hash)
    });
    budget.spend_range(stopped_at.unwrap_or(last) - first, store.table.len());
    stopped_at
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
