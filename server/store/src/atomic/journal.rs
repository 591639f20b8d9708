//! Savepoints, which let us undo changes to the store. Transactions, and writes that are close to a
//! hard limit, use a savepoint so that they can fail without any effect. The leader uses one to run
//! scripts before they are committed.
//!
//! Within each savepoint, the first change to a key records the key's old entry, and the first
//! flush of a database records its old keys. Values and collections are shared rather than copied.
//! The journal therefore only holds data that existed at a savepoint or at such a flush, no matter
//! how often it is overwritten afterwards.
//!
//! A string cannot be edited in place while it is shared. An edit, or a new deadline, therefore
//! leaves the value to the table and records only the bytes that it overwrites. The journal takes
//! its reference when the value is about to leave the key.
//!
//! The rest of the state is cheap to clone, so `Savepoint` simply keeps a copy. If you add a
//! replicated field to `Store`, add it to `Savepoint` too. Otherwise, changes that the leader makes
//! while running uncommitted scripts would stay in its state, and it would diverge from the other
//! replicas.

use crate::commands::Outcome;
use crate::data::collection::Collection;
use crate::data::database::Database;
use crate::data::page::{Entry, NewValue, Value};
use crate::data::table::Table;
use crate::dialect::Dialect;
use crate::formats::frame::{put_bytes, put_varint, take_bytes, take_varint};
use crate::limits::disks::Disks;
use crate::store::{Settings, Store, free_database};
use crate::subscriptions::Subscriptions;
use bytes::BytesMut;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::ops::Range;

/// The undo records for all open savepoints.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// One level per savepoint, outermost first. Each holds the records made until the next
    /// savepoint began, by database.
    levels: Vec<BTreeMap<u8, Records>>,
    /// See [`Store::count_legacy_work`]. A transaction resets this counter and charges it.
    pub(crate) legacy_work: u64,
}

/// What a key held at a savepoint.
#[derive(Debug)]
struct OldEntry {
    /// The value after the edits in `overwritten`, or `None` while the key still has that value.
    value: Option<Value>,
    /// What these edits have overwritten in a string, oldest first, each as an offset and a frame.
    overwritten: BytesMut,
    /// The length of a string before the edits.
    length: usize,
    deadline_ms: u64,
    version: u64,
}

impl OldEntry {
    fn of(entry: Entry<'_>) -> Self {
        let Entry { value, deadline_ms, version, .. } = entry;
        Self {
            value: None,
            overwritten: BytesMut::new(),
            length: value.len(),
            deadline_ms,
            version,
        }
    }

    /// Adds the record that a nested savepoint has made for the same key.
    fn merge(&mut self, later: Self) {
        if self.value.is_none() {
            self.overwritten.extend_from_slice(&later.overwritten);
            self.value = later.value;
        }
    }

    /// Reverts the edits that led to `value`.
    fn revert(&self, value: Value) -> Value {
        let string = match value {
            Value::String(string) if !self.overwritten.is_empty() || string.len() > self.length => {
                string
            }
            unedited => return unedited,
        };
        let mut string = BytesMut::from(string);
        let mut rest = &self.overwritten[..];
        let next_part = || Some((take_varint(&mut rest)? as usize, take_bytes(&mut rest)?));
        let parts: Vec<_> = std::iter::from_fn(next_part).collect();
        for (offset, part) in parts.into_iter().rev() {
            string[offset..][..part.len()].copy_from_slice(part);
        }
        string.truncate(self.length);
        Value::String(string.freeze())
    }
}

/// The undo records for one database.
#[derive(Debug, Default)]
struct Records {
    /// The keys that changed before the first flush, each with its old entry if it existed.
    entries: BTreeMap<Box<[u8]>, Option<OldEntry>>,
    /// The database as it was at that flush.
    flushed: Option<Box<Database>>,
}

impl Records {
    /// Returns the record of a key. A new one describes the key's current entry in `table`.
    fn entry(&mut self, key: &[u8], table: &Table) -> &mut Option<OldEntry> {
        if !self.entries.contains_key(key) {
            self.entries.insert(key.into(), table.get(key).map(OldEntry::of));
        }
        self.entries.get_mut(key).expect("inserted above")
    }
}

/// A state that we can roll back to. Savepoints must be ended in LIFO order.
#[derive(Debug)]
#[must_use]
pub(crate) struct Savepoint {
    modifications: u64,
    sequence: u64,
    time_ms: u64,
    settings: Settings,
    scripts: Collection,
    subscriptions: Subscriptions,
    disks: Disks,
    selected: u8,
    expired: u64,
    databases: usize,
    events: (usize, usize),
}

impl Journal {
    pub(crate) fn is_active(&self) -> bool {
        !self.levels.is_empty()
    }

    /// Returns where to record changes to a database. Returns `None` if no savepoint is open, or if
    /// this database has been flushed. After a flush, a rollback replaces the whole database, which
    /// also undoes all later changes.
    #[inline]
    fn records(&mut self, database: u8) -> Option<&mut Records> {
        let records = self.levels.last_mut()?.entry(database).or_default();
        records.flushed.is_none().then_some(records)
    }

    fn pop(&mut self) -> BTreeMap<u8, Records> {
        self.levels.pop().expect("each savepoint has its records")
    }
}

impl Store {
    pub(crate) fn savepoint(&mut self) -> Savepoint {
        self.journal.levels.push(BTreeMap::new());
        self.removals.savepoint();
        Savepoint {
            modifications: self.modifications,
            sequence: self.sequence,
            time_ms: self.time_ms,
            settings: self.settings,
            scripts: self.scripts.clone(),
            subscriptions: self.subscriptions.clone(),
            disks: self.disks.clone(),
            selected: self.selected,
            expired: self.expired,
            databases: self.databases.len(),
            events: self.events.position(),
        }
    }

    /// Runs `change`, and undoes it if it fails.
    pub(crate) fn atomically(&mut self, change: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let savepoint = self.savepoint();
        let changed = change(self);
        match changed {
            Ok(()) => self.release(savepoint),
            Err(_) => self.roll_back(savepoint),
        }
        changed
    }

    /// Keeps the changes made since a savepoint. Its records move to the enclosing savepoint, which
    /// may still be rolled back. If both have a record for the same key, the outer one is older and
    /// takes precedence.
    pub(crate) fn release(&mut self, _: Savepoint) {
        self.removals.release();
        for (database, Records { entries, flushed }) in self.journal.pop() {
            for (key, old) in entries {
                match self.journal.records(database).map(|outer| outer.entries.entry(key)) {
                    Some(Vacant(outer)) => drop(outer.insert(old)),
                    Some(Occupied(mut outer)) => {
                        if let (Some(outer), Some(old)) = (outer.get_mut(), old) {
                            outer.merge(old);
                        }
                    }
                    None => self.discard(old.and_then(|old| old.value)),
                }
            }
            flushed.into_iter().for_each(|old| self.record_flush(database, *old));
        }
        self.free_discarded();
    }

    /// Undoes the changes since a savepoint, and drops their events.
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        self.free_discarded();
        // Take the journal out of the store, so that the writes that restore the old entries are
        // not recorded themselves.
        let mut outer = std::mem::take(&mut self.journal);
        for (database, Records { entries, flushed }) in outer.pop() {
            self.selected = database;
            // Undo the flush first, because the recorded entries changed before it.
            if let Some(old) = flushed {
                *self.selected_mut() = *old;
            }
            for (key, old) in entries {
                let Some(mut old) = old else {
                    self.remove_entry(&key, false);
                    continue;
                };
                let value = old.value.take().or_else(|| self.remove_entry(&key, true)?.value);
                let value = old.revert(value.expect("the key has kept its value"));
                self.insert(&key, NewValue::Moved(value), old.deadline_ms, old.version);
            }
        }
        // Resetting the count makes us free the values on this thread. However large the
        // collections are, we only free what was built since the savepoint, which is cheaper than
        // starting a thread for every batch of scripts.
        self.discarded_bytes = 0;
        self.free_discarded();

        self.journal = outer;
        self.removals.roll_back();
        self.modifications = savepoint.modifications;
        self.sequence = savepoint.sequence;
        self.set_time(savepoint.time_ms);
        // Drop newly created databases, because they may use the hash function from an `Initialize`
        // that we are undoing.
        self.databases.truncate(savepoint.databases);
        self.selected = savepoint.selected;
        self.expired = savepoint.expired;
        self.subscriptions = savepoint.subscriptions;
        self.disks = savepoint.disks;
        self.settings = savepoint.settings;
        self.scripts = savepoint.scripts;
        self.events.truncate(savepoint.events);
    }

    /// Records the entry of a key that is about to change.
    #[inline]
    pub(crate) fn record_entry(&mut self, key: &[u8]) {
        let Some(records) = self.journal.records(self.selected) else { return };
        let table = &self.databases[usize::from(self.selected)].table;
        if let Some(old) = records.entry(key, table)
            && old.value.is_none()
        {
            old.value = table.value(key);
        }
    }

    /// Runs a change that gives a key a new deadline, or lengthens its string and overwrites these
    /// ranges of it, without making the journal share the value.
    pub(crate) fn keeping_value(
        &mut self,
        key: &[u8],
        ranges: impl IntoIterator<Item = Range<usize>>,
        change: impl FnOnce(&mut Self),
    ) {
        let database = &self.databases[usize::from(self.selected)];
        let Some(records) = self.journal.records(self.selected) else { return change(self) };
        let Some(Entry { value, .. }) = database.entry(key) else { return change(self) };
        // Once the records are as long as the string, a single copy is cheaper than more of them.
        let old = records.entry(key, &database.table).as_mut();
        let Some(old) =
            old.filter(|old| old.value.is_none() && old.overwritten.len() <= value.len())
        else {
            return change(self);
        };
        for range in ranges.into_iter().filter(|range| range.start < value.len()) {
            put_varint(&mut old.overwritten, range.start as u64);
            put_bytes(&mut old.overwritten, &value[range.start..range.end.min(value.len())]);
        }

        // Take the journal out of the store, so that the change doesn't call `record_entry`.
        let journal = std::mem::take(&mut self.journal);
        change(self);
        self.journal = journal;
    }

    /// Before application version 3, editing a string costs one unit of work per byte if it is the
    /// key's first change in a savepoint. No such work is done, but the count decides where their
    /// log entries end.
    pub(crate) fn count_legacy_work(&mut self, key: &[u8]) {
        let records = self.journal.records(self.selected);
        if self.dialect < Dialect::InPlaceEdits
            && records.is_some_and(|records| !records.entries.contains_key(key))
        {
            self.journal.legacy_work += self.value(key).map_or(0, |value| value.len() as u64);
        }
    }

    /// Replaces all keys by an empty table.
    pub(crate) fn replace_table(&mut self, empty: Table) {
        let empty = Database::new(empty, self.time_ms);
        let old = std::mem::replace(self.selected_mut(), empty);
        self.record_flush(self.selected, old);
    }

    fn record_flush(&mut self, database: u8, old: Database) {
        match self.journal.records(database) {
            Some(records) => records.flushed = Some(Box::new(old)),
            None => free_database(old),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::collection::Kind;
    use quorate_consensus::prng::Prng;
    use std::sync::Arc;

    #[test]
    fn edited_strings_return_to_their_states() {
        let mut random = Prng::new(1);
        let mut store = Store::default();
        let mut open = Vec::new();
        for step in 0..20_000u64 {
            let [key, other] = [0; 2].map(|_| [random.below(2) as u8]);
            let state = |store: &Store| {
                let entry = |key| store.table.get(&[key]).map(|it| (it.deadline_ms, it.version));
                let value = |key| store.value(&[key]).map(<[u8]>::to_vec);
                ([0, 1].map(|key| (entry(key), value(key))), store.memory_bytes())
            };
            match random.below(40) {
                0..5 if open.len() < 3 => open.push((store.savepoint(), state(&store))),
                5..7 if let Some((savepoint, _)) = open.pop() => store.release(savepoint),
                7..10 if let Some((savepoint, before)) = open.pop() => {
                    store.roll_back(savepoint);
                    assert_eq!(state(&store), before);
                }
                10 => store.clear(),
                11 => drop(store.remove(&key)),
                12 => store.advance(step),
                13 if let Some((value, deadline_ms)) = store.take(&key) => {
                    store.put_until(&other, NewValue::Moved(value), deadline_ms);
                }
                14..18 => store.set_deadline(&key, step.saturating_sub(40) + random.below(200)),
                _ => {
                    let part = vec![step as u8; random.below(400) as usize];
                    let offset = random.below(700) as usize;
                    store.overwrite(&key, offset + part.len(), [(offset, &part[..])]);
                }
            }
        }
    }

    #[test]
    fn edits_and_their_rollback_leave_a_string_in_place() {
        let mut store = Store::default();
        store.put(b"key", &[0; 10_000]);
        let address = |store: &Store| store.value(b"key").unwrap().as_ptr();
        let before = address(&store);

        let outer = store.savepoint();
        for offset in 0..3 {
            let inner = store.savepoint();
            store.set_deadline(b"key", 100);
            store.overwrite(b"key", 0, [(offset, &b"new"[..])]);
            store.release(inner);
            assert_eq!(address(&store), before);
        }
        store.roll_back(outer);
        assert_eq!((address(&store), store.value(b"key")), (before, Some(&[0; 10_000][..])));
    }

    #[test]
    #[ignore = "slow"]
    fn nested_savepoints_return_to_their_states() {
        let mut random = Prng::new(1);
        let mut store = Store::default();
        let mut open = Vec::new();
        for _ in 0..20_000 {
            store.select(random.below(2) as u8);
            let key = [random.below(4) as u8];
            let state = (store.digest(), store.memory_bytes());
            match random.below(12) {
                0 | 1 if open.len() < 3 => open.push((store.savepoint(), state)),
                2 if let Some((savepoint, _)) = open.pop() => store.release(savepoint),
                3 if let Some((savepoint, before)) = open.pop() => {
                    store.roll_back(savepoint);
                    assert_eq!((store.digest(), store.memory_bytes()), before);
                }
                4 => store.clear(),
                5 => drop(store.remove(&key)),
                // Two of these members are too long to be packed.
                _ => {
                    let member = [random.below(256) as u8; 5_000];
                    store.change(&key, Kind::Set, "sadd", |set| set.put(&member, b"")).unwrap();
                }
            }
        }
    }

    #[test]
    fn journal_keeps_no_value_that_came_and_went_since_the_savepoint() {
        let mut store = Store::default();
        let add = |store: &mut Store, has_version| {
            let member = [store.modifications as u8; 9_000];
            let put = |set: &mut Collection| set.put(&member, b"") && has_version;
            store.change(b"key", Kind::Set, "sadd", put).unwrap();
            Arc::downgrade(store.entry(b"key").unwrap().collection.unwrap())
        };
        add(&mut store, true);
        let savepoint = store.savepoint();

        // The changes of consumer groups leave the version as it is.
        let first = add(&mut store, false);
        add(&mut store, false);
        assert_eq!(first.strong_count(), 0);

        store.clear();
        let second = add(&mut store, true);
        store.clear();
        assert_eq!(second.strong_count(), 0);
        store.roll_back(savepoint);
    }
}
