//! The store's state (keys, values, deadlines and versions), and the primitives that keep it
//! consistent.
//!
//! See `execution.rs` for how a command is executed, and `commands` for what each command does.
//!
//! Commands only change keys through the methods in this file, all of which end up in `insert`,
//! `remove_entry` or `edit_entry`. Those three record the old entry if a savepoint is open, and
//! keep the deadline index and the memory accounting in sync with the table. A flush is the
//! exception, and replaces a whole database at once (see `atomic/journal.rs`).

use crate::atomic::journal::Journal;
use crate::atomic::watches::Removals;
use crate::commands::Outcome;
use crate::data::collection::{Collection, Kind};
use crate::data::database::Database;
use crate::data::editor::{Edit, Editor};
use crate::data::packed::Packed;
use crate::data::page::{Entry, NewValue, Value};
use crate::data::table::{HashKey, Table};
use crate::dialect::Dialect;
use crate::events::Events;
use crate::limits::budget::{Budget, Limits, TIME_LIMIT_DEFAULT_MS};
use crate::limits::disks::Disks;
use crate::subscriptions::Subscriptions;
use bytes::{Bytes, BytesMut};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

/// Each advance of time removes at most this many expired keys, or this many bytes of them. The
/// rest are removed by later advances, but commands already treat them as expired.
const EXPIRED_PER_STEP: usize = 1_000;
const EXPIRED_BYTES_PER_STEP: usize = 1 << 20;
/// Values of at least this length are freed after the command that removed them.
const LARGE_VALUE_BYTES: usize = 64 << 10;
/// At or above these sizes, a flushed table or removed values are freed on another thread. For
/// anything smaller, starting a thread costs more than it saves. The threshold for values is higher
/// because they consist of few allocations.
const FREED_TABLE_BYTES: usize = 1 << 20;
const FREED_VALUE_BYTES: usize = 16 << 20;
/// A store with at least this many keys no longer changes its hash function.
const LARGE_TABLE: usize = 10_000;

/// Upper bound of the modification count. Versions, and the markers of missing keys above them, are
/// sent to the front end as `i64`.
pub(crate) const MODIFICATIONS_MAX: u64 = 1 << 61;

/// What is left of a key that was taken out of its table.
pub(crate) struct Removed {
    /// Only present if the caller asked for it, or if it is large.
    pub(crate) value: Option<Value>,
    deadline_ms: u64,
    hash: u64,
    version: u64,
}

/// The replicated settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// The soft limit on [`Store::memory_bytes`], where 0 means no limit. `None` until it is first
    /// set.
    pub(crate) memory_max: Option<u64>,
    /// The hard limit for each [`crate::Resource`], or `u64::MAX` if there is none.
    pub(crate) hard_limits: [u64; 2],
    /// See [`Store::time_limit`].
    pub(crate) time_limit_ms: u64,
}

/// The key-value state machine. The same sequence of [`Store::apply`] and [`Store::advance`] calls
/// produces the same state on every host.
///
/// The store uses replicated time, which only advances through the leader's timestamps. A key
/// exists until that time reaches its deadline.
#[derive(Debug)]
pub struct Store {
    pub(crate) limits: Limits,
    /// All databases up to the highest one ever selected. Checkpoints omit empty databases, so the
    /// length may differ between replicas and no reply may depend on it.
    pub(crate) databases: Vec<Database>,
    /// The database of the current write; 0 between commands.
    pub(crate) selected: u8,
    pub(crate) settings: Settings,
    /// Number of key modifications and removals so far. Key versions are taken from it.
    pub(crate) modifications: u64,
    /// Number of applied commands.
    pub(crate) sequence: u64,
    /// The script cache, a hash from SHA-1 to source code.
    pub(crate) scripts: Collection,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) disks: Disks,
    /// The number of expired keys that this process has removed. This is not replicated state.
    pub(crate) expired: u64,
    /// The keys that are gone, for `WATCH`. This is not replicated state either.
    pub(crate) removals: Removals,
    /// Follows the active application version, which the replica keeps track of.
    pub(crate) dialect: Dialect,
    /// Whether the current command comes from a script.
    pub(crate) is_in_script: bool,
    pub(crate) events: Events,
    pub(crate) journal: Journal,
    /// The command that [`Store::apply_shared`] is currently running.
    pub(crate) shared_command: Option<Bytes>,
    /// Removed values and their total length.
    discarded: Vec<Value>,
    pub(crate) discarded_bytes: usize,
}

/// A store dereferences to the selected database, which is where writes look up their keys.
impl std::ops::Deref for Store {
    type Target = Database;

    #[inline]
    fn deref(&self) -> &Database {
        &self.databases[usize::from(self.selected)]
    }
}

impl Default for Store {
    fn default() -> Self {
        Store::new(Limits::default())
    }
}

impl Store {
    /// An empty store at time 0.
    pub fn new(limits: Limits) -> Store {
        Store::with_hash_key(limits, HashKey::default())
    }

    /// An empty store with this hash function.
    pub(crate) fn with_hash_key(limits: Limits, hash_key: HashKey) -> Store {
        Store {
            limits,
            databases: vec![Database::new(Table::new(hash_key), 0)],
            selected: 0,
            settings: Settings {
                memory_max: None,
                hard_limits: [u64::MAX; 2],
                time_limit_ms: TIME_LIMIT_DEFAULT_MS,
            },
            modifications: 0,
            sequence: 0,
            scripts: Collection::new(Kind::Hash),
            subscriptions: Subscriptions::default(),
            disks: Disks::default(),
            expired: 0,
            removals: Removals::default(),
            dialect: Dialect::of(crate::VERSION),
            is_in_script: false,
            events: Events::default(),
            journal: Journal::default(),
            shared_command: None,
            discarded: Vec::new(),
            discarded_bytes: 0,
        }
    }

    /// The earliest key deadline, in milliseconds since the Unix epoch. It is in the past if there
    /// are expired keys left to remove. The leader commits a timestamp when it is reached, so that
    /// keys expire even without any traffic.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.databases.iter().filter_map(|it| it.deadlines.first()).min().map(|(ms, _)| ms)
    }

    /// Advances the replicated time and removes a limited number of expired keys. Does nothing
    /// unless `now_ms` is later than the store's time. All commands in a log entry share one
    /// timestamp, and they should not each pay for another round of removals.
    pub fn advance(&mut self, now_ms: u64) {
        if now_ms <= self.time_ms {
            return;
        }
        self.set_time(now_ms);

        let mut count = 0;
        let mut bytes = 0;
        for database in 0..self.databases.len() as u8 {
            self.selected = database;
            while count < EXPIRED_PER_STEP
                && bytes < EXPIRED_BYTES_PER_STEP
                && let Some((deadline, hash)) = self.deadlines.first()
                && deadline <= now_ms
            {
                let key = self.table.key_with_deadline(hash, deadline);
                let key = key.expect("a deadline in the index belongs to a key").to_vec();
                self.remove(&key);
                count += 1;
                bytes += key.len();
            }
        }
        self.selected = 0;
        self.free_discarded();
    }

    /// Moves the time and all key deadlines back by the same amount, so that each key keeps its
    /// TTL. This doesn't count as modifying the keys. Times stored inside values, such as in
    /// streams, are left unchanged.
    pub fn set_time_back(&mut self, by_ms: u64) {
        self.in_each_database(|store| {
            let expiring = store.table.entries().filter(|entry| entry.deadline_ms != 0);
            let keys: Vec<(Box<[u8]>, u64)> =
                expiring.map(|entry| (entry.key.into(), entry.version)).collect();
            for (key, version) in keys {
                if let Some(Removed { value: Some(value), deadline_ms, .. }) =
                    store.remove_entry(&key, true)
                {
                    // A deadline of 0 would mean that the key never expires.
                    let deadline_ms = deadline_ms.saturating_sub(by_ms).max(1);
                    store.insert(&key, NewValue::Moved(value), deadline_ms, version);
                }
            }
        });
        let time_ms = self.time_ms;
        self.disks.set_time_back(time_ms, by_ms);
        self.set_time(time_ms.saturating_sub(by_ms));
    }

    pub(crate) fn set_time(&mut self, time_ms: u64) {
        self.databases.iter_mut().for_each(|database| database.time_ms = time_ms);
    }

    /// Selects the database of the following writes.
    #[inline]
    pub(crate) fn select(&mut self, database: u8) {
        while self.databases.len() <= usize::from(database) {
            self.databases.push(self.emptied());
        }
        self.selected = database;
    }

    #[inline]
    pub(crate) fn selected_mut(&mut self) -> &mut Database {
        &mut self.databases[usize::from(self.selected)]
    }

    /// The databases, indexed by number. Any databases past the end of the slice are empty.
    pub fn databases(&self) -> &[Database] {
        &self.databases
    }

    /// The subscriptions that the replicas have reported.
    pub fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// The number of keys that have expired since this store was created or restored.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// The configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// The replicated time: the latest timestamp so far, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// The number of keys, including expired keys that have not been removed yet.
    pub fn len(&self) -> usize {
        self.databases.iter().map(|database| database.table.len()).sum()
    }

    /// Whether the store has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The size of all keys and values in bytes, plus a fixed overhead per key. It is the same on
    /// all replicas.
    pub fn memory_bytes(&self) -> usize {
        self.databases.iter().map(|database| database.memory_bytes).sum()
    }

    /// The soft limit on [`Store::memory_bytes`], above which commands that add data fail. 0 means
    /// no limit. Returns `None` until [`Command::Initialize`](crate::Command::Initialize) has been
    /// applied.
    pub fn memory_max(&self) -> Option<u64> {
        self.settings.memory_max
    }

    /// The `command-time-limit` setting, which is the hard limit on a command's or transaction's
    /// work and on a script's CPU time.
    pub fn time_limit(&self) -> Duration {
        Duration::from_millis(self.settings.time_limit_ms)
    }

    /// Sets the parameters of a new store. Has no effect if they are set already.
    pub(crate) fn initialize(&mut self, hash_key: HashKey, memory_max: u64) {
        if self.settings.memory_max.is_some() {
            return;
        }
        self.set_memory_max(memory_max);

        // Keys may have been written before this command, and they all have to be rehashed. That
        // would stall a large store, so a large store keeps its current hash function instead. That
        // is either the one chosen during import, or the default one, for which a client could
        // compute collisions. To get ahead of its clients, each server proposes this command as
        // soon as it starts.
        if self.len() >= LARGE_TABLE {
            return;
        }
        self.removals.assume_all(self.modifications);
        self.in_each_database(|store| {
            let old = store.table.clone();
            store.replace_table(Table::new(hash_key));
            for entry in old.entries() {
                let value = NewValue::Moved(old.value(entry.key).expect("a key of the table"));
                store.insert(entry.key, value, entry.deadline_ms, entry.version);
            }
        });
    }

    pub(crate) fn in_each_database(&mut self, mut change: impl FnMut(&mut Self)) {
        let selected = self.selected;
        for database in 0..self.databases.len() as u8 {
            self.selected = database;
            change(self);
        }
        self.selected = selected;
    }

    /// The number of keys that have a deadline.
    pub fn expiring_len(&self) -> usize {
        self.databases.iter().map(|database| database.deadlines.len()).sum()
    }

    /// The number of keys whose deadline is at or before `time_ms`. Reads all keys.
    pub fn expired_by(&self, time_ms: u64) -> usize {
        let entries = self.databases.iter().flat_map(|database| database.table.entries());
        entries.filter(|entry| (1..=time_ms).contains(&entry.deadline_ms)).count()
    }

    /// The number of modifications and removals of keys so far.
    pub fn modifications(&self) -> u64 {
        self.modifications
    }

    /// A digest of all keys, values and deadlines. It does not depend on the order of writes. Reads
    /// the whole state.
    pub fn digest(&self) -> u64 {
        let databases = (0..).zip(&self.databases);
        let entries =
            databases.flat_map(|(number, it)| it.table.entries().map(move |e| (number, e)));
        entries.fold(0u64, |sum, (database, entry)| {
            // The encoding of a collection depends on its history, so the digest uses the tree.
            let Entry { key, deadline_ms, .. } = entry;
            let (value, collection) = (entry.string().unwrap_or_default(), entry.unpacked());
            let mut hasher = SipHasher13::new_with_keys(database, 0);
            for part in [&(key.len() as u64).to_le_bytes(), key, value, &deadline_ms.to_le_bytes()]
            {
                hasher.write(part);
            }
            if let Some(collection) = collection {
                collection.digest(&mut hasher);
            }
            sum.wrapping_add(hasher.finish())
        })
    }

    /// Makes commands behave as in this application version. A store starts with the newest one.
    pub fn set_version(&mut self, version: u32) {
        self.dialect = Dialect::of(version);
    }

    /// Removes every key of the selected database.
    pub(crate) fn clear(&mut self) {
        if self.table.len() > 0 {
            self.record_flushed_keys();
            if self.events.recorded.ready {
                self.events.push(crate::Event::Flushed);
            }
            self.replace_table(Table::new(self.table.hash_key()));
        }
    }

    /// Modifies a collection in place and notifies subscribers of `event`. A missing key starts out
    /// as an empty collection. A collection that ends up empty is deleted, unless it is a stream.
    /// Fails if the key has a different type.
    ///
    /// `change` returns whether the key counts as modified. If it returns `false`, the key keeps
    /// its version and no event is sent. Any change to a packed or missing collection is then
    /// discarded, but a change to a tree is kept. Consumer groups rely on this, since streams are
    /// never packed.
    ///
    /// Copies and conversions are charged to `budget` afterwards. This work is bounded and never
    /// fails the command, because the command may already have changed another key.
    pub(crate) fn edit(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        budget: &mut Budget,
        change: impl FnOnce(&mut Editor<'_>) -> bool,
    ) -> Outcome {
        let work = self.edit_entry(key, kind, event, change)?;
        budget.work = budget.work.saturating_sub(work);
        Ok(())
    }

    /// Like [`Store::edit`], but with direct access to the tree. Meant for streams.
    pub(crate) fn change(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        change: impl FnOnce(&mut Collection) -> bool,
    ) -> Outcome {
        self.edit_entry(key, kind, event, |editor| change(editor.tree())).map(drop)
    }

    /// Returns the work spent on copies and conversions.
    fn edit_entry(
        &mut self,
        key: &[u8],
        kind: Kind,
        event: &'static str,
        change: impl FnOnce(&mut Editor<'_>) -> bool,
    ) -> Outcome<u64> {
        let entry = self.entry_of(key, kind)?;
        let deadline_ms = entry.map_or(0, |entry| entry.deadline_ms);
        let next_version = self.modifications + 1;
        let edit = if entry.is_none_or(|entry| entry.is_packed) {
            let packed = entry.map_or(Packed::empty(kind), |entry| Packed::new(entry.value));
            Editor::of_packed(packed, self.dialect).run(change)
        } else {
            self.record_entry(key);
            let Database { table, memory_bytes, .. } = self.selected_mut();
            let (tree, version) = table.collection_mut(key).expect("found above");
            *memory_bytes -= tree.bytes();
            let edit = Editor::of_tree(Arc::make_mut(tree)).run(change);
            *memory_bytes += tree.bytes();
            if edit.is_changed {
                *version = next_version;
            }
            edit
        };
        let Edit { is_changed, old_len, len, value, work } = edit;
        if !is_changed {
            return Ok(work);
        }

        self.modifications = next_version;
        if len == 0 && kind != Kind::Stream {
            self.take(key);
            self.notify(event, key);
            self.notify("del", key);
            return Ok(work);
        }
        if let Some(value) = value {
            self.insert(key, NewValue::Moved(value), deadline_ms, next_version);
        }
        self.notify(event, key);
        // No command blocks on a hash or a set.
        if len > old_len && !matches!(kind, Kind::Hash | Kind::Set) {
            self.notify_ready(key, len - old_len);
        }
        Ok(work)
    }

    /// Replaces a key's value, whatever its type, with a collection. Deletes the key if the
    /// collection is empty.
    pub(crate) fn replace(&mut self, key: &[u8], event: &'static str, mut collection: Collection) {
        collection.drop_zero_signs();
        let len = collection.len();
        if len == 0 {
            self.delete(key);
            return;
        }
        self.put_until(key, NewValue::Moved(collection.into()), 0);
        self.notify(event, key);
        self.notify_ready(key, len);
    }

    /// Sets a value and keeps the deadline.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        let deadline_ms = self.entry(key).map_or(0, |entry| entry.deadline_ms);
        self.put_until(key, NewValue::Copied(value), deadline_ms);
    }

    /// Sets a value and a deadline (0 for none). A deadline in the past removes the key.
    pub(crate) fn put_until(&mut self, key: &[u8], value: NewValue<'_>, deadline_ms: u64) {
        if self.is_past(deadline_ms) {
            // The caller may already have taken the key out. We can't distinguish that from a key
            // that never existed, so both cases count as one modification.
            let modifications = self.modifications + 1;
            self.remove(key);
            self.modifications = modifications;
            if let NewValue::Moved(value) = value {
                self.discard(Some(value));
            }
            return;
        }
        self.modifications += 1;
        self.insert(key, value, deadline_ms, self.modifications);
    }

    /// Sets the deadline of an existing key (0 for none). A deadline in the past removes the key.
    pub(crate) fn set_deadline(&mut self, key: &[u8], deadline_ms: u64) {
        let is_final = self.is_past(deadline_ms);
        let change = |store: &mut Self| {
            if let Some((value, _)) = store.take_entry(key, is_final) {
                store.put_until(key, NewValue::Moved(value), deadline_ms);
            }
        };
        if is_final { change(self) } else { self.keeping_value(key, [], change) }
    }

    /// Removes a key at the request of a client. Returns whether it existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> bool {
        let existed = self.remove(key);
        if existed {
            self.notify("del", key);
        }
        existed
    }

    /// Pads a string with zeros to at least `length`, and writes each part at its offset, in place.
    /// A missing key starts out with an empty value. The caller must already have rejected keys of
    /// other types, because this would overwrite them.
    pub(crate) fn overwrite<'a>(
        &mut self,
        key: &[u8],
        length: usize,
        parts: impl IntoIterator<Item = (usize, &'a [u8])> + Clone,
    ) {
        self.count_legacy_work(key);
        let ranges = parts.clone().into_iter().map(|(offset, part)| offset..offset + part.len());
        self.keeping_value(key, ranges, |store| {
            let (value, deadline_ms) = match store.take_entry(key, false) {
                Some((Value::String(value), deadline_ms)) => (value, deadline_ms),
                _ => Default::default(),
            };
            // This only copies the value if something else still references it.
            let mut value = BytesMut::from(value);
            value.resize(length.max(value.len()), 0);
            for (offset, part) in parts {
                value[offset..][..part.len()].copy_from_slice(part);
            }
            store.put_until(key, NewValue::Moved(Value::String(value.freeze())), deadline_ms);
        });
    }

    /// Removes a key. Returns whether it existed.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let Some(Removed { value, deadline_ms, hash, version }) = self.remove_entry(key, false)
        else {
            return false;
        };
        self.discard(value);
        self.removals.record(self.selected, hash, version);

        self.modifications += 1;
        let has_expired = self.is_past(deadline_ms);
        if has_expired {
            self.expired += 1;
            self.notify("expired", key);
        }
        !has_expired
    }

    /// Removes a key, and returns its value and deadline; `None` if it is absent or has expired.
    /// Unlike `remove`, this counts no modification: that is left to the caller.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<(Value, u64)> {
        self.take_entry(key, true)
    }

    /// Like `take`. Unless `is_final` is set, the caller must put a returned value back.
    fn take_entry(&mut self, key: &[u8], is_final: bool) -> Option<(Value, u64)> {
        let Removed { value, deadline_ms, hash, version } = self.remove_entry(key, true)?;
        if is_final || self.is_past(deadline_ms) {
            self.removals.record(self.selected, hash, version);
        }
        // If the key had expired but was still in the table, send its expiry event now, because the
        // background removal will no longer find it.
        self.notify_replaced(key, deadline_ms);
        if self.is_past(deadline_ms) {
            self.discard(value);
            return None;
        }
        Some((value?, deadline_ms))
    }

    /// Removes a key, even if it has expired. `keep` asks for its value.
    pub(crate) fn remove_entry(&mut self, key: &[u8], keep: bool) -> Option<Removed> {
        self.record_entry(key);
        let Database { table, deadlines, memory_bytes, .. } = self.selected_mut();
        let mut found = None;
        let mut had_groups = false;
        let value = table.remove(key, keep, |hash, entry| {
            found = Some((entry.deadline_ms, hash, entry.version));
            had_groups = has_groups(entry.collection);
            deadlines.change(hash, entry.deadline_ms, 0);
            *memory_bytes -= entry_bytes(key, entry.value, entry.collection);
        });
        if had_groups {
            self.notify_ready(key, usize::MAX);
        }
        found.map(|(deadline_ms, hash, version)| Removed { value, deadline_ms, hash, version })
    }

    #[inline]
    pub(crate) fn insert(
        &mut self,
        key: &[u8],
        value: NewValue<'_>,
        deadline_ms: u64,
        version: u64,
    ) {
        self.record_entry(key);
        let value = self.share(value.bytes()).map(Value::String).map_or(value, NewValue::Moved);
        let Database { table, deadlines, memory_bytes, .. } = self.selected_mut();
        *memory_bytes += entry_bytes(key, value.bytes(), value.collection());
        let mut old_ms = 0;
        let mut had_groups = false;
        let old = table.put(key, value, deadline_ms, version, |hash, old| {
            old_ms = old.map_or(0, |old| old.deadline_ms);
            had_groups = old.is_some_and(|old| has_groups(old.collection));
            deadlines.change(hash, old_ms, deadline_ms);
            *memory_bytes -= old.map_or(0, |old| entry_bytes(key, old.value, old.collection));
        });
        if had_groups {
            self.notify_ready(key, usize::MAX);
        }
        self.notify_replaced(key, old_ms);
        self.discard(old);
    }

    /// Returns a reference to `value` if it makes up most of the shared command. A reference keeps
    /// the whole command in memory, so smaller values are copied instead.
    fn share(&self, value: &[u8]) -> Option<Bytes> {
        let command = self.shared_command.as_ref()?;
        let is_most = value.len() >= command.len() - command.len() / 8;
        let is_part = command.as_ptr_range().contains(&value.as_ptr());
        (is_most && is_part).then(|| command.slice_ref(value))
    }

    /// Frees a small value at once, and keeps a large one for `free_discarded`, which may pass it
    /// to another thread.
    #[inline]
    pub(crate) fn discard(&mut self, value: Option<Value>) {
        // The journal still references everything that is older than its savepoint, so little is
        // actually freed here.
        if self.journal.is_active() {
            return;
        }
        let Some(value) = value else { return };
        let bytes = match &value {
            Value::String(bytes) | Value::Packed(bytes) => bytes.len(),
            // Freeing an element takes as long as freeing a few kilobytes of one value.
            Value::Collection(it) => it.bytes() + (it.len() + it.groups().len()) * (4 << 10),
        };
        if bytes >= LARGE_VALUE_BYTES {
            self.discarded_bytes += bytes;
            self.discarded.push(value);
        }
    }

    /// Frees the values that the last command removed.
    pub(crate) fn free_discarded(&mut self) {
        if std::mem::take(&mut self.discarded_bytes) >= FREED_VALUE_BYTES {
            free_in_background(std::mem::take(&mut self.discarded));
        }
        self.discarded.clear();
    }
}

/// Whether this is a stream with consumer groups. If it goes away, their blocked readers must wake
/// up and fail.
#[inline]
fn has_groups(collection: Option<&Arc<Collection>>) -> bool {
    collection.is_some_and(|it| it.groups().len() > 0)
}

/// Frees the keys that a flush has removed.
pub(crate) fn free_database(database: Database) {
    if database.memory_bytes >= FREED_TABLE_BYTES {
        free_in_background(database);
    }
}

fn free_in_background(data: impl Send + 'static) {
    // If the thread cannot be started, the data is freed right here.
    let _ = quorate_ffi::thread::spawn_background("free", move || drop(data));
}

/// A key's contribution to [`Store::memory_bytes`].
pub(crate) fn entry_bytes(key: &[u8], value: &[u8], collection: Option<&Arc<Collection>>) -> usize {
    // Covers the metadata, the pages' spare capacity and a deadline.
    const OVERHEAD: usize = 64;
    OVERHEAD + key.len() + value.len() + collection.map_or(0, |collection| collection.bytes())
}
