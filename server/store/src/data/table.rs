//! A hash table that is ordered by hash and resizes incrementally.
//!
//! The table consists of [`Page`]s, each holding the entries for one range of hashes. An insert
//! splits at most one page and a removal merges at most two (linear hashing, Litwin, VLDB 1980), so
//! no operation's cost depends on the number of keys. Clones share all pages. The first write to a
//! shared page copies that page, along with the references to its neighbours.
//!
//! A table restored from a checkpoint has different page boundaries than the original. Replies and
//! work counts must therefore never depend on page boundaries.
//!
//! The hash function is keyed, so a client that doesn't know the hash key cannot pick keys that
//! collide.

use crate::data::collection::Collection;
use crate::data::page::{Entry, NewValue, Page, Value};
use siphasher::sip::SipHasher13;
use std::hint::black_box;
use std::sync::{Arc, LazyLock};

/// The base-2 logarithm of a new table's page count.
const DEPTH_MIN: u32 = 6;
/// The number of pages whose references are shared and copied as a unit.
const CHUNK: usize = 64;
/// The table grows above this average number of entries per page, and shrinks below the minimum.
const LOAD_MAX: usize = 16;
const LOAD_MIN: usize = 4;

/// The most pages that we preallocate for an empty table.
const EMPTY_PAGES_MAX: u64 = 1 << 24;
/// The most keys that [`Table::prefetch`] handles at once.
pub(crate) const PREFETCHED_MAX: usize = 64;

/// Stands in for the pages of a released chunk.
static EMPTY: LazyLock<Page> = LazyLock::new(Page::default);

/// The key of the hash function.
pub(crate) type HashKey = [u64; 2];

/// See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct Table {
    hasher: SipHasher13,
    key: HashKey,
    len: usize,
    /// `pages` has 2^`depth` pages, one for each value of that many leading bits of a hash.
    depth: u32,
    pages: Pages,
    /// The first `split` pages have each been replaced by two pages in `halves`.
    split: usize,
    halves: Pages,
}

impl Table {
    pub(crate) fn new(key: HashKey) -> Self {
        Self::with_capacity(key, 0)
    }

    /// Creates an empty table with enough pages for `keys` keys.
    pub(crate) fn with_capacity(key: HashKey, keys: u64) -> Self {
        let pages = (keys / LOAD_MAX as u64).clamp(1 << DEPTH_MIN, EMPTY_PAGES_MAX) as usize;
        let depth = pages.ilog2();
        let split = (pages - (1 << depth)) / CHUNK * CHUNK;
        Self {
            hasher: SipHasher13::new_with_keys(key[0], key[1]),
            key,
            len: 0,
            depth,
            pages: Pages::released(1 << depth),
            split,
            halves: Pages::released(2 * split),
        }
    }

    pub(crate) fn hash_key(&self) -> HashKey {
        self.key
    }

    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash(key)
    }

    /// Whether two hashes belong to the same page.
    pub(crate) fn share_page(&self, one: u64, two: u64) -> bool {
        let index = leading(one, self.depth);
        let bits = self.depth + u32::from(index < self.split);
        leading(one, bits) == leading(two, bits)
    }

    /// Adds the pages that a restore has decoded. Each comes with one of its hashes and its entry
    /// count, and must fall within a single page of this table. If a page arrives in several
    /// pieces, they are merged. Returns `false` if a key occurs twice.
    pub(crate) fn adopt(&mut self, pages: Vec<(u64, Page, usize)>) -> bool {
        let hasher = self.hasher;
        for (hash, page, len) in pages {
            self.len += len;
            let own = self.page_mut(hash);
            if own.is_empty() {
                *own = page;
                continue;
            }
            let mut entries = page.hashed_entries(|key| hasher.hash(key));
            if entries.any(|(hash, entry)| own.get(hash, entry.key).is_some()) {
                return false;
            }
            page.move_into(std::slice::from_mut(own), |key| hasher.hash(key), |_| 0);
        }
        true
    }

    /// Splits pages until they have their usual size.
    pub(crate) fn spread(&mut self) {
        while self.len > self.page_count() * LOAD_MAX {
            self.grow();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Entry<'_>> {
        let hash = self.hasher.hash(key);
        self.page(hash).get(hash, key)
    }

    /// Returns a key's value. Short values are copied and long ones are shared.
    pub(crate) fn value(&self, key: &[u8]) -> Option<Value> {
        let hash = self.hasher.hash(key);
        self.page(hash).value(hash, key)
    }

    /// See [`Page::collection_mut`].
    pub(crate) fn collection_mut(
        &mut self,
        key: &[u8],
    ) -> Option<(&mut Arc<Collection>, &mut u64)> {
        let hash = self.hasher.hash(key);
        self.page_mut(hash).collection_mut(hash, key)
    }

    /// Touches the entries for these keys to load them into the CPU cache. We do each step for all
    /// keys before moving on to the next step, because the CPU can overlap independent reads.
    pub(crate) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut hashes = [0; PREFETCHED_MAX];
        let mut count = 0;
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.hasher.hash(key);
            count += 1;
        }

        // In each step, do all searches before any of the reads, because a mispredicted branch
        // would cancel reads in flight.
        let parts = &mut [&[][..]; PREFETCHED_MAX][..count];
        for (part, hash) in parts.iter_mut().zip(hashes) {
            *part = self.page(hash).front();
        }
        touch(parts);
        for (part, hash) in parts.iter_mut().zip(hashes) {
            *part = self.page(hash).first_candidate(hash);
        }
        touch(parts);
    }

    /// Yields `keys`, and prefetches them in groups.
    pub(crate) fn prefetched<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> impl Iterator<Item = &'a [u8]> {
        let has_several = keys.clone().nth(1).is_some();
        let mut ahead = keys.clone();
        keys.enumerate().map(move |(index, key)| {
            if has_several && index.is_multiple_of(PREFETCHED_MAX) {
                self.prefetch(ahead.by_ref());
            }
            key
        })
    }

    /// Inserts a key, or replaces its value and metadata. `replaced` is called with the old entry.
    /// Returns the old value if it had its own allocation.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: NewValue<'_>,
        deadline_ms: u64,
        version: u64,
        replaced: impl FnOnce(u64, Option<Entry<'_>>),
    ) -> Option<Value> {
        let hash = self.hasher.hash(key);
        let page = self.page_mut(hash);
        let old = page.get(hash, key);
        let is_new = old.is_none();
        replaced(hash, old);
        let value = page.put(hash, key, value, deadline_ms, version);

        if is_new {
            self.len += 1;
            self.spread();
        }
        value
    }

    /// Removes a key. `removed` is called with its entry. Returns the value if `keep` is set or if
    /// the value has its own allocation.
    pub(crate) fn remove(
        &mut self,
        key: &[u8],
        keep: bool,
        removed: impl FnOnce(u64, Entry<'_>),
    ) -> Option<Value> {
        let hash = self.hasher.hash(key);
        removed(hash, self.page(hash).get(hash, key)?);
        let value = self.page_mut(hash).remove(hash, key, keep);

        self.len -= 1;
        if self.len < self.page_count() * LOAD_MIN {
            self.shrink();
        }
        value
    }

    /// A key with this hash and deadline.
    pub(crate) fn key_with_deadline(&self, hash: u64, deadline_ms: u64) -> Option<&[u8]> {
        self.page(hash).key_with_deadline(hash, deadline_ms, |key| self.hasher.hash(key))
    }

    /// All entries, unordered.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let chunks = self.halves.chunks.iter().chain(&self.pages.chunks);
        chunks.flat_map(|chunk| chunk.iter()).flat_map(Page::entries)
    }

    /// Iterates over the entries in a hash range, sorted by hash and then by key.
    pub(crate) fn range(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, Entry<'_>)> {
        let entries = self.pages(first, last).flat_map(|(page, _)| self.sorted(page));
        entries.filter(move |(hash, _)| (first..=last).contains(hash))
    }

    /// The pages that hold a hash range, in order. The flag is only set for a page that lies within
    /// the range.
    pub(crate) fn pages(&self, first: u64, last: u64) -> impl Iterator<Item = (&Page, bool)> {
        let starts = std::iter::successors(Some(first), |hash| self.end_of_page(*hash));
        starts.take_while(move |hash| *hash <= last).map(move |hash| {
            let end = self.end_of_page(hash).map_or(u64::MAX, |next| next - 1);
            (self.page(hash), hash > first && end <= last)
        })
    }

    /// Takes a chunk of pages out of this table, or returns `None` past the last chunk. Chunks are
    /// in hash order. A checkpoint consumes its clone of the table this way, because once it has
    /// dropped a page, the store can write to that page without copying it.
    pub(crate) fn take_chunk(&mut self, index: usize) -> Option<Arc<Vec<Page>>> {
        // The halves hold the lowest hashes. The pages that they replaced are empty, so no entry is
        // returned twice.
        let mut chunks = self.halves.chunks.iter_mut().chain(&mut self.pages.chunks);
        chunks.nth(index).map(std::mem::take)
    }

    /// The entries of a page with their hashes, in their order.
    pub(crate) fn sorted<'a>(
        &self,
        page: &'a Page,
    ) -> impl Iterator<Item = (u64, Entry<'a>)> + use<'a> {
        // Entries are large, so we sort their indexes instead.
        let hashes = page.hashed_entries(|key| self.hasher.hash(key)).map(|(hash, _)| hash);
        let mut order: Vec<(u64, usize)> = hashes.zip(0..).collect();
        order.sort_unstable_by_key(|(hash, _)| *hash);
        for collisions in order.chunk_by_mut(|one, next| one.0 == next.0) {
            collisions.sort_unstable_by_key(|(_, index)| page.entry_at(*index).key);
        }
        order.into_iter().map(|(hash, index)| (hash, page.entry_at(index)))
    }

    fn page_count(&self) -> usize {
        (1 << self.depth) + self.split
    }

    fn page(&self, hash: u64) -> &Page {
        let index = leading(hash, self.depth);
        match index < self.split {
            true => self.halves.get(leading(hash, self.depth + 1)),
            false => self.pages.get(index),
        }
    }

    fn page_mut(&mut self, hash: u64) -> &mut Page {
        let index = leading(hash, self.depth);
        match index < self.split {
            true => self.halves.get_mut(leading(hash, self.depth + 1)),
            false => self.pages.get_mut(index),
        }
    }

    /// The first hash after the page that contains `hash`, or `None` if that is the last page.
    fn end_of_page(&self, hash: u64) -> Option<u64> {
        let is_half = leading(hash, self.depth) < self.split;
        let bits = self.depth + u32::from(is_half);
        let next = leading(hash, bits) + 1;
        (next < 1 << bits).then(|| (next as u64) << (u64::BITS - bits))
    }

    /// Splits the next page.
    fn grow(&mut self) {
        let page = std::mem::take(self.pages.get_mut(self.split));
        let (entries, bytes) = page.small_size();
        let half = || Page::with_capacity(entries / 2 + 2, bytes / 2 + bytes / 8);
        let mut halves = [half(), half()];
        let bits = self.depth + 1;
        page.move_into(&mut halves, |key| self.hasher.hash(key), |hash| leading(hash, bits) & 1);
        halves.into_iter().for_each(|half| self.halves.push(half));

        self.split += 1;
        if self.split == 1 << self.depth {
            self.pages = std::mem::take(&mut self.halves);
            self.split = 0;
            self.depth += 1;
        } else if self.split.is_multiple_of(CHUNK) {
            self.pages.release(self.split - 1);
        }
    }

    /// Merges the two pages that were split last.
    fn shrink(&mut self) {
        if self.split == 0 {
            if self.depth == DEPTH_MIN {
                return;
            }
            self.depth -= 1;
            self.split = 1 << self.depth;
            let pages = Pages::released(self.split);
            self.halves = std::mem::replace(&mut self.pages, pages);
        }

        self.split -= 1;
        let second = self.halves.pop();
        let first = self.halves.pop();
        let mut merged = [first];
        second.move_into(&mut merged, |key| self.hasher.hash(key), |_| 0);
        let [merged] = merged;
        *self.pages.get_mut(self.split) = merged;
    }
}

/// Reads the cache lines with the first 100 bytes of each part.
fn touch(parts: &[&[u8]]) {
    let mut sum = 0;
    for part in parts {
        for offset in [0, 50, 99] {
            sum ^= part.get(offset).copied().unwrap_or(0);
        }
    }
    black_box(sum);
}

/// A list of pages. Clones share it in chunks.
#[derive(Clone, Debug, Default)]
struct Pages {
    /// Chunks of [`CHUNK`] pages; the last one may have fewer. A released chunk has none.
    chunks: Vec<Arc<Vec<Page>>>,
}

impl Pages {
    /// Creates `count` pages, which must be a multiple of [`CHUNK`]. They are allocated lazily on
    /// the first write.
    fn released(count: usize) -> Self {
        Self { chunks: vec![Arc::default(); count / CHUNK] }
    }

    fn get(&self, index: usize) -> &Page {
        self.chunks[index / CHUNK].get(index % CHUNK).unwrap_or_else(|| &EMPTY)
    }

    fn get_mut(&mut self, index: usize) -> &mut Page {
        &mut self.chunk_mut(index / CHUNK)[index % CHUNK]
    }

    /// Returns a chunk for writing, and allocates its pages if it was released.
    fn chunk_mut(&mut self, index: usize) -> &mut Vec<Page> {
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        if chunk.is_empty() {
            chunk.resize_with(CHUNK, Page::default);
        }
        chunk
    }

    fn push(&mut self, page: Page) {
        match self.chunks.last_mut().filter(|chunk| (1..CHUNK).contains(&chunk.len())) {
            Some(chunk) => Arc::make_mut(chunk).push(page),
            None => {
                let mut chunk = Vec::with_capacity(CHUNK);
                chunk.push(page);
                self.chunks.push(Arc::new(chunk));
            }
        }
    }

    /// Removes the last page.
    fn pop(&mut self) -> Page {
        let Some(last) = self.chunks.len().checked_sub(1) else { return Page::default() };
        let chunk = self.chunk_mut(last);
        let page = chunk.pop().unwrap_or_default();
        if chunk.is_empty() {
            self.chunks.pop();
        }
        page
    }

    /// Frees the chunk of the page at `index`.
    fn release(&mut self, index: usize) {
        self.chunks[index / CHUNK] = Arc::default();
    }
}

/// The `bits` highest bits of a hash.
fn leading(hash: u64, bits: u32) -> usize {
    (hash >> (u64::BITS - bits)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Vec<u8> {
        format!("key:{number}").into_bytes()
    }

    /// The keys of a table in its order.
    fn keys(table: &Table) -> Vec<Vec<u8>> {
        let pages = table.range(0, u64::MAX);
        pages.map(|(_, entry)| entry.key.to_vec()).collect()
    }

    #[test]
    fn table_grows_and_shrinks_without_a_loss() {
        const KEYS: usize = 20_000;
        let mut table = Table::new([1, 2]);
        let value = |number: usize| vec![number as u8; number % 700];
        for number in 0..KEYS {
            table.put(&key(number), NewValue::Copied(&value(number)), 0, 1, |_, old| {
                assert_eq!(old, None);
            });
        }
        assert_eq!(table.len(), KEYS);
        assert!(table.page_count() >= KEYS / LOAD_MAX);

        let frozen = table.clone();
        for number in (0..KEYS).filter(|number| number % 100 != 0) {
            let removed = table.remove(&key(number), true, |_, _| {});
            assert!(matches!(removed, Some(Value::String(it)) if it == value(number)), "{number}");
        }
        assert_eq!((table.len(), table.page_count()), (KEYS / 100, 1 << DEPTH_MIN));

        for (table, step) in [(&table, 100), (&frozen, 1)] {
            for number in (0..KEYS).step_by(step) {
                let entry = table.get(&key(number)).expect("not removed");
                assert_eq!(entry.value, value(number));
            }
            assert_eq!(keys(table).len(), table.len());
        }
    }

    #[test]
    fn order_depends_on_the_keys_and_not_on_the_history() {
        let mut one = Table::new([3, 4]);
        let mut two = Table::new([3, 4]);
        let put = |table: &mut Table, number| {
            table.put(&key(number), NewValue::Copied(b"v"), 0, 1, |_, _| {});
        };
        (0..5_000).for_each(|number| put(&mut one, number));
        (0..40_000).rev().for_each(|number| put(&mut two, number));
        for number in 5_000..40_000 {
            two.remove(&key(number), false, |_, _| {});
        }
        assert_ne!(one.page_count(), two.page_count());
        assert_eq!(keys(&one), keys(&two));
    }
}
