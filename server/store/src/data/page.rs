//! A page of the hash table, which holds the entries for a small range of hashes.
//!
//! All small entries share one allocation, so a lookup only touches the start of the page and one
//! entry. Entries with long keys or values get their own allocations, which checkpoints and
//! `RENAME` can share instead of copying.
//!
//! The shared allocation starts with a header that holds the entry count, the data length and the
//! slot capacity. The slots come next, followed by the data. All numbers are little endian. Each
//! slot holds an entry's offset into the data, with eight bits of the key's hash in its lowest
//! byte.

use crate::data::collection::{Collection, Kind};
use crate::data::packed::{Packed, pack};
use crate::data::view::View;
use bytes::Bytes;
use std::borrow::Cow;
use std::sync::Arc;

/// The maximum combined key and value size of a small entry. Larger entries get their own
/// allocations.
const SMALL_MAX: usize = 512;
/// We stop adding small entries once the data reaches this size, because offsets have only 24 bits.
const DATA_MAX: usize = 1 << 23;

/// Pages grow in multiples of this size, so that the allocator can reuse one page's memory for
/// another.
const ALLOCATION_UNIT: usize = 256;
/// The overhead of the reference counts and the allocator.
const ALLOCATION_OVERHEAD: usize = 24;

/// Field offsets in the page header.
const COUNT: usize = 0;
const DATA_BYTES: usize = 4;
const CAPACITY: usize = 8;
const SLOTS: usize = 12;
const SLOT_BYTES: usize = 4;

/// Field offsets in an entry. It starts with the key length, value length, deadline and version,
/// followed by the key and the value.
const VALUE_LENGTH: usize = 2;
const DEADLINE: usize = 4;
const VERSION: usize = 12;
const ENTRY_HEADER_BYTES: usize = 20;
/// The bit of a stored version that marks a packed collection.
const PACKED: u64 = 1 << 63;

/// A key with its value and metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) key: &'a [u8],
    /// A string or a packed collection. Empty for any other collection.
    pub(crate) value: &'a [u8],
    /// Whether `value` is a collection: see [`Packed`].
    pub(crate) is_packed: bool,
    pub(crate) collection: Option<&'a Arc<Collection>>,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub(crate) deadline_ms: u64,
    /// The store's modification count when this key was last modified. Never 0.
    pub(crate) version: u64,
}

/// An entry that has its own allocations.
#[derive(Clone, Debug)]
struct LargeEntry {
    hash: u64,
    key: Arc<[u8]>,
    value: Value,
    deadline_ms: u64,
    version: u64,
}

impl LargeEntry {
    fn entry(&self) -> Entry<'_> {
        let Self { key, value, deadline_ms, version, .. } = self;
        let (value, collection) = value.parts();
        let is_packed = matches!(self.value, Value::Packed(_));
        Entry { key, value, is_packed, collection, deadline_ms: *deadline_ms, version: *version }
    }
}

impl<'a> Entry<'a> {
    /// Builds an entry from the form in which a page or checkpoint stores it.
    pub(crate) fn stored(key: &'a [u8], value: &'a [u8], deadline_ms: u64, version: u64) -> Self {
        let is_packed = version & PACKED != 0;
        Self { key, value, is_packed, collection: None, deadline_ms, version: version & !PACKED }
    }

    /// The version for [`Entry::stored`].
    pub(crate) fn stored_version(&self) -> u64 {
        if self.is_packed { self.version | PACKED } else { self.version }
    }

    /// The value, unless it is a collection.
    pub(crate) fn string(&self) -> Option<&'a [u8]> {
        (self.collection.is_none() && !self.is_packed).then_some(self.value)
    }

    pub(crate) fn kind(&self) -> Kind {
        match self.collection {
            Some(collection) => collection.kind,
            None if self.is_packed => Kind::ALL[usize::from(self.value[0])],
            None => Kind::String,
        }
    }

    /// The value, if it is a collection.
    pub(crate) fn view(&self) -> Option<View<'a>> {
        match self.collection {
            Some(collection) => Some(View::Tree(collection)),
            None => self.is_packed.then(|| View::Packed(Packed::new(self.value))),
        }
    }

    /// The collection as a tree. For a packed one, this allocates every element, so commands must
    /// use `Call::unpack` instead.
    pub(crate) fn unpacked(&self) -> Option<Cow<'a, Collection>> {
        Some(match self.view()? {
            View::Tree(collection) => Cow::Borrowed(collection),
            View::Packed(packed) => Cow::Owned(packed.unpack()),
        })
    }

    /// The value of an entry without a shared collection.
    fn copied(&self) -> NewValue<'a> {
        if self.is_packed { NewValue::Packed(self.value) } else { NewValue::Copied(self.value) }
    }
}

/// A value in its own allocation, which is shared between clones.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    String(Bytes),
    Packed(Bytes),
    Collection(Arc<Collection>),
}

/// Packs the collection if it is small enough.
impl From<Collection> for Value {
    fn from(mut collection: Collection) -> Self {
        match pack(&collection) {
            Some(bytes) => Value::Packed(bytes.into()),
            None => {
                collection.order = None;
                Value::Collection(Arc::new(collection))
            }
        }
    }
}

impl Value {
    fn parts(&self) -> (&[u8], Option<&Arc<Collection>>) {
        match self {
            Value::String(bytes) | Value::Packed(bytes) => (bytes, None),
            Value::Collection(collection) => (&[], Some(collection)),
        }
    }
}

/// A value to store.
#[derive(Debug)]
pub(crate) enum NewValue<'a> {
    /// Bytes to copy.
    Copied(&'a [u8]),
    /// A packed collection to copy.
    Packed(&'a [u8]),
    /// An existing allocation: another key's value, a value that was modified in place, or a slice
    /// of a shared command.
    Moved(Value),
}

impl NewValue<'_> {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            NewValue::Copied(bytes) | NewValue::Packed(bytes) => bytes,
            NewValue::Moved(value) => value.parts().0,
        }
    }

    pub(crate) fn collection(&self) -> Option<&Arc<Collection>> {
        if let NewValue::Moved(value) = self { value.parts().1 } else { None }
    }

    /// The version as [`Entry::stored`] expects it.
    fn stored_version(&self, version: u64) -> u64 {
        let is_packed = matches!(self, NewValue::Packed(_) | NewValue::Moved(Value::Packed(_)));
        if is_packed { version | PACKED } else { version }
    }

    fn into_shared(self) -> Value {
        match self {
            NewValue::Copied(bytes) => Value::String(Bytes::copy_from_slice(bytes)),
            NewValue::Packed(bytes) => Value::Packed(Bytes::copy_from_slice(bytes)),
            NewValue::Moved(value) => value,
        }
    }
}

/// Where in a page a key is stored.
enum Place {
    /// Index of the slot.
    Small(usize),
    /// Index among the large entries.
    Large(usize),
}

/// The entries for a range of hashes. Clones are copy-on-write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Page {
    small: Arc<[u8]>,
    large: Option<Arc<Vec<LargeEntry>>>,
}

impl Page {
    /// Creates an empty page with capacity for `entries` small entries totalling `bytes`.
    pub(crate) fn with_capacity(entries: usize, bytes: usize) -> Self {
        let length = SLOTS + entries * SLOT_BYTES + bytes + ALLOCATION_OVERHEAD;
        let length = length.next_multiple_of(ALLOCATION_UNIT) - ALLOCATION_OVERHEAD;
        let mut small: Arc<[u8]> = std::iter::repeat_n(0, length).collect();
        put_number(Arc::make_mut(&mut small), CAPACITY, entries);
        Self { small, large: None }
    }

    /// Builds a page from entries and their hashes. Returns `None` if a key occurs twice.
    ///
    /// This is only meant for restoring a checkpoint, because each entry must hold its whole value
    /// as bytes.
    pub(crate) fn of(entries: &[(u64, Entry<'_>)]) -> Option<Self> {
        let lengths = entries.iter().map(|(_, entry)| entry.key.len() + entry.value.len());
        let small = lengths.filter(|length| *length <= SMALL_MAX);
        let (count, bytes) = small
            .fold((0, 0), |(count, sum), length| (count + 1, sum + ENTRY_HEADER_BYTES + length));
        let mut page = Self::with_capacity(count, bytes);

        // In a valid checkpoint, entries are sorted by hash. Strictly increasing hashes prove that
        // the keys are distinct, which saves a lookup per key.
        let are_distinct = entries.is_sorted_by(|(one, _), (two, _)| one < two);
        for (hash, entry) in entries {
            if !are_distinct && page.find(*hash, entry.key).is_some() {
                return None;
            }
            page.insert(*hash, entry.key, entry.copied(), entry.deadline_ms, entry.version);
        }
        Some(page)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.number(COUNT) == 0 && self.large_entries().is_empty()
    }

    /// The bytes that every lookup reads first.
    pub(crate) fn front(&self) -> &[u8] {
        &self.small
    }

    /// Returns the bytes starting at the first small entry that may have this hash, without
    /// touching them.
    pub(crate) fn first_candidate(&self, hash: u64) -> &[u8] {
        let slot = self.slots().iter().find(|slot| slot[0] == hash as u8);
        slot.map_or(&[], |slot| &self.small[self.data_start() + offset(*slot)..])
    }

    /// The number of small entries and the length of their data.
    pub(crate) fn small_size(&self) -> (usize, usize) {
        (self.number(COUNT), self.number(DATA_BYTES))
    }

    pub(crate) fn get(&self, hash: u64, key: &[u8]) -> Option<Entry<'_>> {
        Some(match self.find(hash, key)? {
            Place::Small(index) => self.small_entry(self.slots()[index]),
            Place::Large(index) => self.large_entries()[index].entry(),
        })
    }

    /// Returns a key's value. Short values are copied and long ones are shared.
    pub(crate) fn value(&self, hash: u64, key: &[u8]) -> Option<Value> {
        Some(match self.find(hash, key)? {
            Place::Small(index) => self.small_entry(self.slots()[index]).copied().into_shared(),
            Place::Large(index) => self.large_entries()[index].value.clone(),
        })
    }

    /// The collection of a key, unless it is packed, and the version of the key.
    pub(crate) fn collection_mut(
        &mut self,
        hash: u64,
        key: &[u8],
    ) -> Option<(&mut Arc<Collection>, &mut u64)> {
        let Place::Large(index) = self.find(hash, key)? else { return None };
        match &mut self.large_entries_mut()[index] {
            LargeEntry { value: Value::Collection(it), version, .. } => Some((it, version)),
            _ => None,
        }
    }

    /// All entries with their hashes, unordered. `hash` is the hash function.
    pub(crate) fn hashed_entries(
        &self,
        hash: impl Fn(&[u8]) -> u64,
    ) -> impl Iterator<Item = (u64, Entry<'_>)> {
        let small = self.slots().iter().map(|slot| self.small_entry(*slot));
        let small = small.map(move |entry| (hash(entry.key), entry));
        // A large entry stores its hash, because a long key takes long to hash.
        small.chain(self.large_entries().iter().map(|large| (large.hash, large.entry())))
    }

    /// The entry at this index of [`Page::hashed_entries`].
    #[inline]
    pub(crate) fn entry_at(&self, index: usize) -> Entry<'_> {
        let slots = self.slots();
        match slots.get(index) {
            Some(slot) => self.small_entry(*slot),
            None => self.large_entries()[index - slots.len()].entry(),
        }
    }

    /// All entries, unordered.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let small = self.slots().iter().map(|slot| self.small_entry(*slot));
        small.chain(self.large_entries().iter().map(LargeEntry::entry))
    }

    /// Moves all entries into other pages. `hash` is the hash function, and `target` maps a hash to
    /// a page index. Large values are not copied.
    pub(crate) fn move_into(
        &self,
        pages: &mut [Page],
        hash: impl Fn(&[u8]) -> u64,
        target: impl Fn(u64) -> usize,
    ) {
        for slot in self.slots() {
            let entry = self.small_entry(*slot);
            let hash = hash(entry.key);
            let page = &mut pages[target(hash)];
            page.insert(hash, entry.key, entry.copied(), entry.deadline_ms, entry.version);
        }
        for entry in self.large_entries() {
            pages[target(entry.hash)].large_entries_mut().push(entry.clone());
        }
    }

    /// The entries whose hash may be `hash`.
    fn candidates(&self, hash: u64) -> impl Iterator<Item = Entry<'_>> {
        let small = self.slots().iter().filter(move |slot| slot[0] == hash as u8);
        let large = self.large_entries().iter().filter(move |entry| entry.hash == hash);
        small.map(|slot| self.small_entry(*slot)).chain(large.map(LargeEntry::entry))
    }

    /// A key with this hash and deadline. `hash_of` is the hash function.
    pub(crate) fn key_with_deadline(
        &self,
        hash: u64,
        deadline_ms: u64,
        hash_of: impl Fn(&[u8]) -> u64,
    ) -> Option<&[u8]> {
        // For a small entry, only eight bits of the hash have matched so far, so we hash its key
        // again. A large entry stores its full hash, which has already matched.
        let is_long = |entry: &Entry<'_>| entry.key.len() + entry.value.len() > SMALL_MAX;
        let mut candidates = self.candidates(hash).filter(|entry| entry.deadline_ms == deadline_ms);
        candidates.find(|entry| is_long(entry) || hash_of(entry.key) == hash).map(|entry| entry.key)
    }

    /// Inserts a key, or replaces its value and metadata. Returns the old value if it had its own
    /// allocation.
    pub(crate) fn put(
        &mut self,
        hash: u64,
        key: &[u8],
        value: NewValue<'_>,
        deadline_ms: u64,
        version: u64,
    ) -> Option<Value> {
        let is_small = self.has_small(key, &value);
        let mut replaced = None;
        match self.find(hash, key) {
            Some(Place::Small(index)) => {
                let old = self.small_entry(self.slots()[index]).value.len();
                if is_small && old == value.bytes().len() {
                    self.overwrite(
                        index,
                        value.bytes(),
                        deadline_ms,
                        value.stored_version(version),
                    );
                    return None;
                }
                self.remove_small(index);
            }
            Some(Place::Large(index)) if !is_small => {
                let entry = &mut self.large_entries_mut()[index];
                (entry.deadline_ms, entry.version) = (deadline_ms, version);
                return Some(std::mem::replace(&mut entry.value, value.into_shared()));
            }
            Some(Place::Large(index)) => replaced = Some(self.remove_large(index)),
            None => {}
        }
        self.insert(hash, key, value, deadline_ms, version);
        replaced
    }

    /// Whether this key and value would be stored as a small entry.
    fn has_small(&self, key: &[u8], value: &NewValue<'_>) -> bool {
        value.collection().is_none()
            && key.len() + value.bytes().len() <= SMALL_MAX
            && self.number(DATA_BYTES) < DATA_MAX
    }

    /// Inserts a key that the page does not have.
    fn insert(
        &mut self,
        hash: u64,
        key: &[u8],
        value: NewValue<'_>,
        deadline_ms: u64,
        version: u64,
    ) {
        if self.has_small(key, &value) {
            let version = value.stored_version(version);
            self.append(hash, Entry::stored(key, value.bytes(), deadline_ms, version));
        } else {
            let key = Arc::from(key);
            let value = value.into_shared();
            let entry = LargeEntry { hash, key, value, deadline_ms, version };
            self.large_entries_mut().push(entry);
        }
    }

    /// Removes a key. Returns its value if `keep` is set or if the value has its own allocation.
    pub(crate) fn remove(&mut self, hash: u64, key: &[u8], keep: bool) -> Option<Value> {
        match self.find(hash, key)? {
            Place::Small(index) => {
                let entry = self.small_entry(self.slots()[index]);
                let value = keep.then(|| entry.copied().into_shared());
                self.remove_small(index);
                value
            }
            Place::Large(index) => Some(self.remove_large(index)),
        }
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<Place> {
        let tag = hash as u8;
        let is_key = |slot: &[u8; SLOT_BYTES]| slot[0] == tag && self.small_entry(*slot).key == key;
        if let Some(index) = self.slots().iter().position(is_key) {
            return Some(Place::Small(index));
        }
        let is_key = |entry: &LargeEntry| entry.hash == hash && *entry.key == *key;
        self.large_entries().iter().position(is_key).map(Place::Large)
    }

    fn number(&self, at: usize) -> usize {
        self.small.get(at..).and_then(|bytes| bytes.first_chunk()).map_or(0, to_usize)
    }

    fn slots(&self) -> &[[u8; SLOT_BYTES]] {
        let end = SLOTS + self.number(COUNT) * SLOT_BYTES;
        self.small.get(SLOTS..end).map_or(&[], |slots| slots.as_chunks().0)
    }

    fn data_start(&self) -> usize {
        SLOTS + self.number(CAPACITY) * SLOT_BYTES
    }

    #[inline]
    fn small_entry(&self, slot: [u8; SLOT_BYTES]) -> Entry<'_> {
        let entry = &self.small[self.data_start() + offset(slot)..];
        let (header, rest) = entry.split_at(ENTRY_HEADER_BYTES);
        let length = |at| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
        let number = |at| header[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let (key, rest) = rest.split_at(length(0));
        Entry::stored(key, &rest[..length(VALUE_LENGTH)], number(DEADLINE), number(VERSION))
    }

    /// Replaces a value by one of the same length.
    fn overwrite(&mut self, index: usize, value: &[u8], deadline_ms: u64, version: u64) {
        let slot = self.slots()[index];
        let start = self.data_start() + offset(slot);
        let key_length = self.small_entry(slot).key.len();

        let entry = &mut Arc::make_mut(&mut self.small)[start..];
        entry[DEADLINE..VERSION].copy_from_slice(&deadline_ms.to_le_bytes());
        entry[VERSION..ENTRY_HEADER_BYTES].copy_from_slice(&version.to_le_bytes());
        let value_start = ENTRY_HEADER_BYTES + key_length;
        entry[value_start..value_start + value.len()].copy_from_slice(value);
    }

    /// Appends a small entry whose key the page does not have.
    fn append(&mut self, hash: u64, entry: Entry<'_>) {
        let Entry { key, value, deadline_ms, .. } = entry;
        let version = entry.stored_version();
        let (count, used) = self.small_size();
        let length = ENTRY_HEADER_BYTES + key.len() + value.len();
        let has_space = self.data_start() + used + length <= self.small.len();
        if count == self.number(CAPACITY) || !has_space {
            self.enlarge(length);
        }

        let start = self.data_start() + used;
        let small = Arc::make_mut(&mut self.small);
        put_number(small, COUNT, count + 1);
        put_number(small, DATA_BYTES, used + length);
        put_number(small, SLOTS + count * SLOT_BYTES, used << 8 | usize::from(hash as u8));

        let (header, rest) = small[start..].split_at_mut(ENTRY_HEADER_BYTES);
        header[..VALUE_LENGTH].copy_from_slice(&(key.len() as u16).to_le_bytes());
        header[VALUE_LENGTH..DEADLINE].copy_from_slice(&(value.len() as u16).to_le_bytes());
        header[DEADLINE..VERSION].copy_from_slice(&deadline_ms.to_le_bytes());
        header[VERSION..].copy_from_slice(&version.to_le_bytes());
        rest[..key.len()].copy_from_slice(key);
        rest[key.len()..key.len() + value.len()].copy_from_slice(value);
    }

    /// Grows the page to fit one more entry of `length` bytes, plus an eighth of its current size.
    fn enlarge(&mut self, length: usize) {
        let (count, used) = self.small_size();
        let mut larger = Self::with_capacity(count + count / 8 + 1, used + used / 8 + length);
        let start = larger.data_start();
        // The new page is not shared.
        if let Some(small) = Arc::get_mut(&mut larger.small) {
            put_number(small, COUNT, count);
            put_number(small, DATA_BYTES, used);
            small[SLOTS..SLOTS + count * SLOT_BYTES].copy_from_slice(self.slots().as_flattened());
            let data = self.small.get(self.data_start()..).unwrap_or_default();
            small[start..start + used].copy_from_slice(&data[..used]);
        }
        self.small = larger.small;
    }

    /// Removes a small entry, and closes the gap in the data.
    fn remove_small(&mut self, index: usize) {
        let (count, used) = self.small_size();
        let slot = self.slots()[index];
        let Entry { key, value, .. } = self.small_entry(slot);
        let start = offset(slot);
        let gap = ENTRY_HEADER_BYTES + key.len() + value.len();
        let data = self.data_start();

        let small = Arc::make_mut(&mut self.small);
        small.copy_within(data + start + gap..data + used, data + start);
        put_number(small, DATA_BYTES, used - gap);
        put_number(small, COUNT, count - 1);
        let (slots, _) = small[SLOTS..SLOTS + count * SLOT_BYTES].as_chunks_mut();
        slots[index] = slots[count - 1];
        for slot in &mut slots[..count - 1] {
            if offset(*slot) > start {
                let moved = u32::from_le_bytes(*slot) - ((gap as u32) << 8);
                *slot = moved.to_le_bytes();
            }
        }
    }

    fn large_entries(&self) -> &[LargeEntry] {
        self.large.as_ref().map_or(&[], |entries| entries)
    }

    fn large_entries_mut(&mut self) -> &mut Vec<LargeEntry> {
        Arc::make_mut(self.large.get_or_insert_default())
    }

    fn remove_large(&mut self, index: usize) -> Value {
        let entry = self.large_entries_mut().swap_remove(index);
        if self.large_entries().is_empty() {
            self.large = None;
        }
        entry.value
    }
}

fn to_usize(bytes: &[u8; 4]) -> usize {
    u32::from_le_bytes(*bytes) as usize
}

/// The offset of an entry in the data of its page.
fn offset(slot: [u8; SLOT_BYTES]) -> usize {
    to_usize(&slot) >> 8
}

fn put_number(small: &mut [u8], at: usize, number: usize) {
    small[at..at + 4].copy_from_slice(&(number as u32).to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        /// A page has the same entries as a map, and so does a clone from before later changes.
        #[test]
        fn page_behaves_as_a_map(
            steps in proptest::collection::vec((0u8..12, 0usize..700, any::<bool>()), 1..200),
        ) {
            let mut page = Page::default();
            let mut expected = BTreeMap::new();
            let mut frozen = (page.clone(), expected.clone());
            for (version, (name, length, keeps)) in (1u64..).zip(steps) {
                // Use only a few distinct tags, to check that keys with equal tags are told apart.
                let (key, hash) = (vec![name; usize::from(name)], u64::from(name / 3));
                if length % 5 == 0 {
                    let removed = page.remove(hash, &key, keeps);
                    let old: Option<(Vec<u8>, u64)> = expected.remove(&key);
                    if keeps {
                        let old = old.as_ref().map(|(value, _)| &value[..]);
                        prop_assert_eq!(removed.as_ref().map(|it| it.parts().0), old);
                    }
                } else {
                    let value = vec![name ^ 0xff; length];
                    page.put(hash, &key, NewValue::Copied(&value), 7, version);
                    expected.insert(key, (value, version));
                }
                if version == 50 {
                    frozen = (page.clone(), expected.clone());
                }
            }

            for (page, expected) in [(page, expected), frozen] {
                let entries = page.entries();
                let found: BTreeMap<_, _> = entries
                    .map(|entry| (entry.key.to_vec(), (entry.value.to_vec(), entry.version)))
                    .collect();
                prop_assert_eq!(&found, &expected);
                for (key, (value, version)) in &expected {
                    let hash = u64::from(key.first().copied().unwrap_or(0) / 3);
                    let entry = page.get(hash, key).expect("a key of the map");
                    prop_assert_eq!((entry.value, entry.version), (&value[..], *version));
                    prop_assert_eq!(page.candidates(hash).filter(|e| e.key == key).count(), 1);
                }
            }
        }
    }
}
