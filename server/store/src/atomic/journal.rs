//! Savepoints, which let us undo changes to the store. Transactions, and writes that are close to a
//! hard limit, use a savepoint so that they can fail without any effect. The leader uses one to run
//! scripts before they are committed.
//!
//! Within each savepoint, the first change to a key records the key's old entry, and the first
//! flush of a database records its old keys. Values and collections are shared rather than copied.
//! The journal therefore only holds data that existed at a savepoint or at such a flush, no matter
//! how often it is overwritten afterwards.
//!
//! The rest of the state is cheap to clone, so `Savepoint` simply keeps a copy. If you add a
//! replicated field to `Store`, add it to `Savepoint` too. Otherwise, changes that the leader makes
//! while running uncommitted scripts would stay in its state, and it would diverge from the other
//! replicas.

use crate::commands::Outcome;
use crate::data::collection::Collection;
use crate::data::database::Database;
use crate::data::page::{NewValue, Value};
use crate::data::table::Table;
use crate::limits::disks::Disks;
use crate::store::{Settings, Store, free_database};
use crate::subscriptions::Subscriptions;
use std::collections::BTreeMap;

/// The undo records for all open savepoints.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// One level per savepoint, outermost first. Each holds the records made until the next
    /// savepoint began, by database.
    levels: Vec<BTreeMap<u8, Records>>,
    /// The bytes of strings that had to be copied because the innermost savepoint still holds their
    /// old values. A transaction resets this counter and charges it as work.
    pub(crate) copied_bytes: usize,
}

/// A value with its deadline and version.
type OldEntry = (Value, u64, u64);

/// The undo records for one database.
#[derive(Debug, Default)]
struct Records {
    /// The keys that changed before the first flush, each with its old entry if it existed.
    entries: BTreeMap<Box<[u8]>, Option<OldEntry>>,
    /// The database as it was at that flush.
    flushed: Option<Box<Database>>,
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
    /// may still be rolled back. If both have a record for the same key, we keep the outer one
    /// because it is older.
    pub(crate) fn release(&mut self, _: Savepoint) {
        self.removals.release();
        for (database, Records { entries, flushed }) in self.journal.pop() {
            for (key, old) in entries {
                match self.journal.records(database) {
                    Some(outer) => drop(outer.entries.entry(key).or_insert(old)),
                    None => self.discard(old.map(|(value, ..)| value)),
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
                match old {
                    Some((value, deadline_ms, version)) => {
                        self.insert(&key, NewValue::Moved(value), deadline_ms, version);
                    }
                    None => drop(self.remove_entry(&key, false)),
                }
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
        if !records.entries.contains_key(key) {
            let table = &self.databases[usize::from(self.selected)].table;
            let old = table
                .get(key)
                .and_then(|entry| Some((table.value(key)?, entry.deadline_ms, entry.version)));
            records.entries.insert(key.into(), old);
        }
    }

    /// Accounts for the copy that modifying this string in place is about to cause.
    pub(crate) fn count_copy(&mut self, key: &[u8]) {
        let records = self.journal.records(self.selected);
        if records.is_some_and(|records| !records.entries.contains_key(key)) {
            self.journal.copied_bytes += self.value(key).map_or(0, <[u8]>::len);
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
