//! Decides whether a key that was missing at `WATCH` has been created and removed again.
//!
//! `WATCH` reads each key's version, and `EXEC` runs only if the versions are still the same. A
//! missing key has no version, so `WATCH` reads a *marker* instead, which holds the store's
//! modification count. If the key was created afterwards, it has or had a higher version than that.
//! [`Removals`] remembers the versions of keys that are gone.
//!
//! That table is not replicated. The leader *settles* a transaction before it is committed, in the
//! step that also runs scripts (rule S13): it replaces the marker of each untouched key with
//! version 0, which matches a missing key. A marker that reaches the log matches no version, so
//! every replica aborts that transaction. A read-only transaction is settled by the replica that
//! answers it.
//!
//! A replicated table would not make the leader wait for the preceding entries. But it would be in
//! every checkpoint, and its size and hashing would become part of the log's meaning.

use crate::data::database::DATABASES;
use crate::formats::command::{Command, code, split_database};
use crate::formats::frame::{take_byte, take_varint};
use crate::formats::items::PackedItems;
use crate::store::{MODIFICATIONS_MAX, Store};
use bytes::BytesMut;
use std::collections::BTreeMap;

/// The marker for a modification count of 0. It is above every version.
const FIRST_MARKER: u64 = MODIFICATIONS_MAX + 1;
/// With 64 bytes each, the buckets take 4 MiB.
const BUCKETS: usize = 1 << 16;
/// A flush of more keys than this counts as removing every possible key, because visiting them
/// would take too long.
const FLUSHED_KEYS_MAX: usize = 4096;

/// The `[version, hash]` of the four removed keys with the highest versions, highest first. The
/// last one also stands for all the keys that it has displaced, so it matches any hash.
type Bucket = [[u64; 2]; 4];

/// For each database, an upper bound on the versions of removed keys that no bucket knows about.
type Floors = [u64; DATABASES as usize];

/// An upper bound on the last version of each removed key.
///
/// A bound that is too high aborts a transaction needlessly. That takes four other keys in the same
/// bucket that were both written and removed since the `WATCH`.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Empty until the first removal.
    buckets: Vec<Bucket>,
    floors: Floors,
    /// For each open savepoint, the floors and the old contents of the buckets that have changed. A
    /// rollback must restore them, or they could exceed the markers of later watches.
    undo: Vec<(Floors, BTreeMap<usize, Bucket>)>,
}

/// Returns a key's bucket, and the hash that identifies it across databases.
fn locate(database: u8, hash: u64) -> (usize, u64) {
    let hash = hash.wrapping_add(database.into());
    (hash as usize % BUCKETS, hash)
}

impl Removals {
    /// Records that the key with this hash was removed while it had this version.
    pub(crate) fn record(&mut self, database: u8, hash: u64, version: u64) {
        if self.buckets.is_empty() {
            self.buckets = vec![Bucket::default(); BUCKETS];
        }
        let (index, hash) = locate(database, hash);
        let bucket = &mut self.buckets[index];
        if let Some((_, old)) = self.undo.last_mut() {
            old.entry(index).or_insert(*bucket);
        }

        let [exact @ .., _] = &*bucket;
        let place = exact.iter().position(|[_, known]| *known == hash).unwrap_or(exact.len());
        if version > bucket[place][0] {
            bucket[place] = [version, hash];
            bucket.sort_unstable_by(|one, other| other.cmp(one));
        }
    }

    /// Assumes that any key may have been removed at any version up to this one.
    pub(crate) fn assume_all(&mut self, version: u64) {
        self.floors.fill(version);
    }

    fn last_version(&self, database: u8, hash: u64) -> u64 {
        let (index, hash) = locate(database, hash);
        let [exact @ .., rest] = self.buckets.get(index).copied().unwrap_or_default();
        let [version, _] = exact.into_iter().find(|[_, known]| *known == hash).unwrap_or(rest);
        version.max(self.floors.get(usize::from(database)).copied().unwrap_or(0))
    }

    pub(crate) fn savepoint(&mut self) {
        self.undo.push((self.floors, BTreeMap::new()));
    }

    pub(crate) fn release(&mut self) {
        if let Some(((_, inner), (_, outer))) = self.undo.pop().zip(self.undo.last_mut()) {
            for (index, old) in inner {
                outer.entry(index).or_insert(old);
            }
        }
    }

    pub(crate) fn roll_back(&mut self) {
        let (floors, buckets) = self.undo.pop().expect("a savepoint is open");
        self.floors = floors;
        buckets.into_iter().for_each(|(index, old)| self.buckets[index] = old);
    }
}

/// Decodes a watch into its version or marker, its database and its key.
pub(crate) fn decode_watch(mut watch: &[u8]) -> Option<(u64, u8, &[u8])> {
    Some((take_varint(&mut watch)?, take_byte(&mut watch)?, watch))
}

/// Whether this is a transaction that watches a missing key.
pub(crate) fn has_marker(command: &Command<'_>) -> bool {
    matches!(command, Command::Transaction { watches, .. }
        if watches.iter().filter_map(decode_watch).any(|(version, ..)| version >= FIRST_MARKER))
}

impl Store {
    /// What `WATCH` reads for a missing key.
    pub(crate) fn marker(&self) -> u64 {
        FIRST_MARKER + self.modifications
    }

    /// Records the keys of the selected database, which is about to be flushed.
    pub(crate) fn record_flushed_keys(&mut self) {
        let table = &self.databases[usize::from(self.selected)].table;
        if table.len() > FLUSHED_KEYS_MAX {
            self.removals.floors[usize::from(self.selected)] = self.modifications;
            return;
        }
        for entry in table.entries() {
            self.removals.record(self.selected, table.hash(entry.key), entry.version);
        }
    }

    /// If `encoded` is a transaction with markers, returns it with version 0 in place of each
    /// marker whose key has not been written since. The result is never longer.
    #[inline]
    pub(crate) fn settle(&self, encoded: &[u8]) -> Option<BytesMut> {
        let (selected, command @ [code::TRANSACTION, ..]) = split_database(encoded) else {
            return None;
        };
        let command = Command::decode(command).ok().filter(has_marker)?;
        let Command::Transaction { writes, watches, commands } = command else { return None };

        let mut settled = PackedItems::default();
        for watch in watches.iter() {
            let (version, database, key) = decode_watch(watch)?;
            let since = version.checked_sub(FIRST_MARKER);
            let is_untouched = since.is_some_and(|it| self.last_version(database, key) <= it);
            settled.push_watch(database, key, if is_untouched { 0 } else { version });
        }
        let mut out = BytesMut::with_capacity(encoded.len());
        Command::Transaction { writes, watches: settled.items(), commands }
            .encode_addressed(selected, &mut out);
        Some(out)
    }

    /// An upper bound on the version of the latest write to a key, even if it has expired or is
    /// gone.
    fn last_version(&self, database: u8, key: &[u8]) -> u64 {
        let entry = self.databases.get(usize::from(database)).and_then(|it| it.table.get(key));
        entry.map_or_else(
            || self.removals.last_version(database, self.table.hash(key)),
            |entry| entry.version,
        )
    }
}
