//! A single numbered database, and the key lookups that commands use.
//!
//! An expired key can stay in the table for a while, because each advance of time only removes a
//! limited number of keys. The lookups in this module treat such keys as missing, so commands
//! should use them instead of reading the table directly. All changes go through `Store`, which
//! keeps the deadline index and the size in sync with the table.

use crate::commands::{Outcome, WRONG_TYPE};
use crate::data::collection::{Collection, Kind};
use crate::data::deadlines::Deadlines;
use crate::data::page::Entry;
use crate::data::table::Table;
use crate::data::view::View;
use std::borrow::Cow;

/// The number of databases, which matches Redis' default.
pub const DATABASES: u8 = 16;

/// The keys of one database.
#[derive(Debug)]
pub struct Database {
    pub(crate) table: Table,
    pub(crate) deadlines: Deadlines,
    pub(crate) memory_bytes: usize,
    /// The replicated time. Equal in all databases of a store.
    pub(crate) time_ms: u64,
}

/// A key as [`Database::items`] exports it.
#[derive(Debug)]
pub struct Item<'a> {
    /// The key's name.
    pub key: &'a [u8],
    /// The value of a string. Empty for a collection.
    pub string: &'a [u8],
    /// The value, unless it is a string.
    pub collection: Option<Cow<'a, Collection>>,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub deadline_ms: u64,
}

impl Database {
    pub(crate) fn new(table: Table, time_ms: u64) -> Self {
        Self { table, deadlines: Deadlines::default(), memory_bytes: 0, time_ms }
    }

    /// Returns an empty database with the same hash function and time as this one.
    pub(crate) fn emptied(&self) -> Self {
        Self::new(Table::new(self.table.hash_key()), self.time_ms)
    }

    /// Returns the number of keys and how many of them have a deadline. This includes expired keys
    /// that have not been removed yet.
    pub fn counts(&self) -> (usize, usize) {
        (self.table.len(), self.deadlines.len())
    }

    /// The average deadline of the keys that have one, or 0 if none does.
    pub fn mean_deadline_ms(&self) -> u64 {
        self.deadlines.mean_ms()
    }

    /// Iterates over all unexpired keys in hash order.
    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let entries = self.table.range(0, u64::MAX).map(|(_, entry)| entry);
        entries.filter(|entry| !self.is_past(entry.deadline_ms)).map(|entry| Item {
            key: entry.key,
            string: entry.string().unwrap_or_default(),
            collection: entry.unpacked(),
            deadline_ms: entry.deadline_ms,
        })
    }

    /// The entry of a key.
    pub(crate) fn entry(&self, key: &[u8]) -> Option<Entry<'_>> {
        self.table.get(key).filter(|entry| !self.is_past(entry.deadline_ms))
    }

    /// The value of a key, if that is a string.
    pub(crate) fn value(&self, key: &[u8]) -> Option<&[u8]> {
        self.entry(key)?.string()
    }

    /// Returns a key's value, or `None` if the key is missing. Fails if it is not a string.
    #[inline]
    pub(crate) fn string(&self, key: &[u8]) -> Outcome<Option<&[u8]>> {
        self.entry(key).map(|entry| entry.string().ok_or(WRONG_TYPE.into())).transpose()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.entry(key).is_some()
    }

    /// The version of a key, which is never 0.
    pub(crate) fn version(&self, key: &[u8]) -> Option<u64> {
        self.entry(key).map(|entry| entry.version)
    }

    /// The entry of a key; `None` if the key is absent. Fails if it has another kind.
    pub(crate) fn entry_of(&self, key: &[u8], kind: Kind) -> Outcome<Option<Entry<'_>>> {
        match self.entry(key) {
            Some(entry) if entry.kind() != kind => Err(WRONG_TYPE.into()),
            entry => Ok(entry),
        }
    }

    /// The collection of a key; `None` if the key is absent. Fails if it has another kind.
    pub(crate) fn view(&self, key: &[u8], kind: Kind) -> Outcome<Option<View<'_>>> {
        Ok(self.entry_of(key, kind)?.and_then(|entry| entry.view()))
    }

    /// Like [`Database::view`], but returns a tree. Meant for streams, which are never packed.
    pub(crate) fn collection(
        &self,
        key: &[u8],
        kind: Kind,
    ) -> Outcome<Option<Cow<'_, Collection>>> {
        Ok(self.entry_of(key, kind)?.and_then(|entry| entry.unpacked()))
    }

    /// The first of the keys that exists. Fails if it has another kind.
    pub(crate) fn first_present<'a>(
        &self,
        keys: &[&'a [u8]],
        kind: Kind,
    ) -> Outcome<Option<&'a [u8]>> {
        let key = keys.iter().copied().find(|key| self.contains(key));
        key.map(|key| self.entry_of(key, kind).map(|_| key)).transpose()
    }

    /// Whether a deadline (0 for none) has passed.
    pub(crate) fn is_past(&self, deadline_ms: u64) -> bool {
        deadline_ms != 0 && deadline_ms <= self.time_ms
    }
}
