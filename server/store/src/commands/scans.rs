//! `KEYS`, `SCAN` and `RANDOMKEY`: reads that visit keys which they do not name.
//!
//! They walk the table in the order of its hashes, which is the same on all replicas. That matters
//! even for reads: in a pipeline with a write they pass through the log, and every replica must
//! then compute the same reply and the same work. Keys that have expired and are not removed yet
//! are visited, but never returned.

use super::call::{Call, Outcome, SYNTAX, integer, is};
use crate::data::collection::Kind;
use crate::data::database::Database;
use crate::data::page::Entry;
use crate::glob;
use crate::limits::budget::{Budget, SEEK_WORK, TURN_WORK};

/// Keys per step of `SCAN` without `COUNT`, as in Redis.
const DEFAULT_COUNT: u64 = 10;
/// Total length of the visited keys after which a step of `SCAN` ends, whatever its `COUNT`.
const SCAN_BYTES_MAX: usize = 1 << 20;
/// A step of `SCAN` covers at most the range of hashes that has this number of keys on average.
const SCAN_KEYS_MAX: u64 = 100_000;
/// A cursor of `SCAN` has the leading bits of a hash. Clients that read it as a floating-point
/// number keep it exact.
pub(super) const HASHES_PER_CURSOR: u64 = 1 << 16;
/// Most entries that `RANDOMKEY` visits to find one that has not expired.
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

/// `RANDOMKEY`: the first key at or behind a position that the seed chooses.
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

/// One step of `SCAN`. The cursor is a position in the order of the keys; 0 starts a scan and, in
/// the reply, ends it. The order never changes, so a scan returns each lasting key exactly once,
/// also if it continues at another replica.
pub(super) fn scan(store: &Database, call: &mut Call<'_>) -> Outcome {
    let options = Options::parse(call.args)?;
    call.spend(SEEK_WORK)?;

    // A cursor beyond the last hash saturates, and so ends the scan.
    let first = options.cursor.saturating_mul(HASHES_PER_CURSOR);
    let width = (u64::MAX / store.table.len().max(1) as u64).saturating_mul(SCAN_KEYS_MAX);
    let last = first.saturating_add(width) | (HASHES_PER_CURSOR - 1);

    // The client continues wherever a step ends. So the step stops after the work of one turn, or
    // half of its budget, instead of failing at the ceiling.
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

        // A cursor cannot point between keys whose hashes have the same leading bits. So a step
        // that is full still takes the remaining keys with this cursor.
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

/// Passes the entries of a range of hashes to `visit` until it returns `false`, and returns the
/// hash of that entry. The work depends only on the keys, so it is equal on all replicas.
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

/// Appends the keys that a visit has found, unless it was cut off by the ceiling of work.
fn put_keys(call: &mut Call<'_>, keys: &[&[u8]]) -> Outcome {
    // A visit only stops when the budget is spent. This turns that into the error.
    call.spend(0)?;
    call.array(keys.len());
    keys.iter().try_for_each(|key| call.bulk(key))
}
