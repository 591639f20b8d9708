//! [`Store`] holds the current keys and the history of changes to them.
//!
//! The history has three uses. A watch that is behind reads it forwards, a read at an old revision
//! undoes it backwards, and compaction drops its oldest entries. All the collections are
//! persistent, so cloning the store takes constant time. Reads and checkpoints both work on such a
//! clone.

use crate::Result;
use crate::leases::Leases;
use crate::proto::range_request::{SortOrder, SortTarget};
use crate::proto::*;
use imbl::{OrdMap, Vector};
use quorate::{Bytes, Context};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use tonic::Status;

type Keys = OrdMap<Bytes, Arc<KeyValue>>;
pub(crate) type KeyRange = (Bound<Bytes>, Bound<Bytes>);

/// The replicated state.
#[derive(Clone)]
pub struct Store {
    /// The revision of the last completed command. All changes made by the next command get
    /// `revision + 1`.
    pub(crate) revision: i64,
    /// Revisions older than this can't be read. As in etcd, it is -1 before the first compaction.
    pub(crate) compacted: i64,
    pub(crate) keys: Keys,
    pub(crate) history: Vector<Change>,
    pub(crate) leases: Leases,
    /// The total size of all stored keys and values, including old versions.
    pub(crate) bytes: usize,
}

/// A single change to a single key.
#[derive(Clone)]
pub(crate) struct Change {
    /// The key's new state. For a deletion, only the key and the revision are set.
    pub(crate) new: Arc<KeyValue>,
    pub(crate) old: Option<Arc<KeyValue>>,
}

impl Change {
    pub(crate) fn is_deletion(&self) -> bool {
        self.new.version == 0
    }
}

/// The range of keys that a request refers to. An empty `end` selects a single key, and a zero byte
/// means that there is no upper bound.
pub(crate) fn key_range(key: &Bytes, end: &Bytes) -> KeyRange {
    let end = match end[..] {
        [] => Bound::Included(key.clone()),
        [0] => Bound::Unbounded,
        _ => Bound::Excluded(end.max(key).clone()),
    };
    (Bound::Included(key.clone()), end)
}

pub(crate) fn size(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len()
}

fn compacted() -> Status {
    Status::out_of_range("etcdserver: mvcc: required revision has been compacted")
}

impl Default for Store {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: -1,
            keys: Keys::new(),
            history: Vector::new(),
            leases: Leases::default(),
            bytes: 0,
        }
    }
}

/// Reads.
impl Store {
    /// The revision including the changes of the command that is being applied.
    fn newest_revision(&self) -> i64 {
        self.history.back().map_or(0, |change| change.new.mod_revision).max(self.revision)
    }

    /// The part of a header that is the same on all replicas. The service adds the rest.
    pub(crate) fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.newest_revision(), ..Default::default() })
    }

    /// Returns the changes made at or after `revision`.
    pub(crate) fn changes_from(&self, revision: i64) -> impl DoubleEndedIterator<Item = &Change> {
        // The comparator never returns `Equal`, so the search stops just before the revision's
        // first change.
        let order =
            |it: &Change| it.new.mod_revision.cmp(&revision).then(std::cmp::Ordering::Greater);
        let (Ok(first) | Err(first)) = self.history.binary_search_by(order);
        (first..self.history.len()).map(|index| &self.history[index])
    }

    /// The keys, with those in `range` as they were at `revision`.
    pub(crate) fn keys_at(&self, revision: i64, range: &impl RangeBounds<Bytes>) -> Keys {
        let mut keys = self.keys.clone();
        for change in self.changes_from(revision + 1).rev().filter(|it| range.contains(&it.new.key))
        {
            match &change.old {
                Some(old) => keys.insert(old.key.clone(), Arc::clone(old)),
                None => keys.remove(&change.new.key),
            };
        }
        keys
    }

    /// Checks that a revision can be read. 0 means the latest revision.
    pub(crate) fn check_revision(&self, revision: i64) -> Result<()> {
        if revision > self.revision {
            let text = "etcdserver: mvcc: required revision is a future revision";
            return Err(Status::out_of_range(text));
        }
        if (1..self.compacted).contains(&revision) { Err(compacted()) } else { Ok(()) }
    }

    pub(crate) fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.check_revision(request.revision)?;
        let range = key_range(&request.key, &request.range_end);
        let keys = match request.revision {
            ..=0 => &self.keys,
            revision => &self.keys_at(revision, &range),
        };
        let mut found: Vec<&KeyValue> = keys.range(range).map(|(_, pair)| &**pair).collect();

        // The count covers the whole range, before the filters and the limit are applied.
        let count = found.len() as i64;
        found.retain(|pair| !request.count_only && passes_filters(request, pair));
        sort(request, &mut found);
        let limit = if request.limit > 0 { request.limit as usize } else { usize::MAX };
        let more = found.len() > limit;

        let mut kvs: Vec<KeyValue> = found.into_iter().take(limit).cloned().collect();
        if request.keys_only {
            kvs.iter_mut().for_each(|pair| pair.value = Bytes::new());
        }
        Ok(RangeResponse { header: self.header(), kvs, more, count })
    }
}

fn passes_filters(request: &RangeRequest, pair: &KeyValue) -> bool {
    let is_within = |value, min, max| value >= min && (max == 0 || value <= max);
    is_within(pair.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && is_within(pair.create_revision, request.min_create_revision, request.max_create_revision)
}

fn sort(request: &RangeRequest, pairs: &mut [&KeyValue]) {
    pairs.sort_by(|one, other| {
        let order = match request.sort_target() {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
}

/// Writes.
impl Store {
    /// Makes `new` the current state of its key. The caller adds the change to the history.
    pub(crate) fn replace(&mut self, new: KeyValue) -> Change {
        let mut change = Change { new: Arc::new(new), old: None };
        let key = &change.new.key;
        change.old = match change.is_deletion() {
            true => self.keys.remove(key),
            false => self.keys.insert(key.clone(), Arc::clone(&change.new)),
        };
        self.bytes += size(&change.new);

        if let Some(old) = change.old.as_ref().filter(|old| old.lease != 0) {
            self.leases.attached.remove(&(old.lease, key.clone()));
        }
        if change.new.lease != 0 {
            self.leases.attached.insert((change.new.lease, key.clone()));
        }
        change
    }

    fn write(&mut self, pair: KeyValue) {
        let change = self.replace(KeyValue { mod_revision: self.revision + 1, ..pair });
        self.history.push_back(change);
    }

    /// Finishes a command. The revision only advances if the command changed a key.
    pub(crate) fn end_revision(&mut self, context: &Context) {
        if self.newest_revision() > self.revision {
            self.revision = self.newest_revision();
            self.emit_revision(context);
        }
    }

    pub(crate) fn check_put(&self, request: &PutRequest) -> Result<()> {
        if (request.ignore_value || request.ignore_lease) && !self.keys.contains_key(&request.key) {
            return Err(Status::invalid_argument("etcdserver: key not found"));
        }
        self.check_lease(request)
    }

    pub(crate) fn check_lease(&self, request: &PutRequest) -> Result<()> {
        if request.lease == 0 { Ok(()) } else { self.leases.get(request.lease).map(drop) }
    }

    /// Stores a key. Call [`Store::check_put`] first.
    pub(crate) fn put(&mut self, request: &PutRequest) -> PutResponse {
        let old = self.keys.get(&request.key).cloned();
        let old = old.as_deref();
        self.write(KeyValue {
            key: request.key.clone(),
            create_revision: old.map_or(self.revision + 1, |old| old.create_revision),
            version: old.map_or(1, |old| old.version + 1),
            value: old
                .filter(|_| request.ignore_value)
                .map_or(&request.value, |it| &it.value)
                .clone(),
            lease: old.filter(|_| request.ignore_lease).map_or(request.lease, |it| it.lease),
            ..Default::default()
        });
        PutResponse { header: self.header(), prev_kv: old.filter(|_| request.prev_kv).cloned() }
    }

    pub(crate) fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut response = DeleteRangeResponse::default();
        for (key, pair) in self.keys.clone().range(key_range(&request.key, &request.range_end)) {
            self.write(KeyValue { key: key.clone(), ..Default::default() });
            response.deleted += 1;
            response.prev_kvs.extend(request.prev_kv.then(|| KeyValue::clone(pair)));
        }
        DeleteRangeResponse { header: self.header(), ..response }
    }

    /// Revokes a lease and deletes its keys, all in one revision.
    pub(crate) fn revoke(&mut self, context: &Context, id: i64) {
        self.leases.remove(context, id);
        for key in self.leases.keys_of(id) {
            self.write(KeyValue { key, ..Default::default() });
        }
        self.end_revision(context);
    }

    /// Makes revisions before `revision` unreadable. [`Store::drop_garbage`] frees their memory
    /// later, a little at a time.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<()> {
        if revision <= self.compacted {
            return Err(compacted());
        }
        self.check_revision(revision)?;
        self.compacted = revision;
        Ok(())
    }

    pub(crate) fn has_garbage(&self) -> bool {
        self.history.front().is_some_and(|change| change.new.mod_revision < self.compacted)
    }

    /// Drops the oldest change, if it is compacted.
    pub(crate) fn drop_garbage(&mut self) -> Option<Change> {
        let change = self.has_garbage().then(|| self.history.pop_front())??;
        self.bytes -= change.old.as_deref().map_or(0, size);
        if change.is_deletion() {
            self.bytes -= size(&change.new);
        }
        Some(change)
    }
}
