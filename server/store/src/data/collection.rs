//! Stores hashes, lists, sets, sorted sets and streams as trees of [`Element`]s. Each type uses an
//! element's three parts as follows:
//!
//! | kind | order | name | value |
//! | --- | --- | --- | --- |
//! | hash | hash of the field | field | value |
//! | set | hash of the member | member | |
//! | sorted set | hash of the member; in a second tree the score | member | score |
//! | list | 0 | element | |
//! | stream | time of the ID | sequence number of the ID | fields and values, as frames |
//!
//! Sorting by hash gives `HSCAN` and similar commands a cursor that is valid on every replica.
//! Unlike the table's hash function, this one needs no secret key. A tree breaks ties between equal
//! hashes by name, so searches stay O(log n) even if a client picks colliding names.
//!
//! Lists and streams pack their elements into blocks (`block.rs`), and decode them when read.
//!
//! Small collections are stored in a compact encoding instead (`packed.rs`). Commands use `View`
//! and `Editor`, which work on both.

use crate::data::block::Block;
use crate::data::order::Order;
use crate::data::tree::{Element, Tree};
use crate::data::view::{Member, View};
use crate::formats::frame::{frames, put_bytes};
use bytes::BytesMut;
use siphasher::sip::SipHasher13;
use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::Range;

/// The per-element overhead that we count on top of its bytes, for its leaf slot and its
/// allocation.
const ELEMENT_OVERHEAD_BYTES: usize = 64;
/// The same for an element in a block. These also cover its framing in a checkpoint, because the
/// disk limits are based on the accounted size.
pub(crate) const LIST_OVERHEAD_BYTES: usize = 8;
const STREAM_OVERHEAD_BYTES: usize = 16;
/// An element also counts an eighth of its length for its share of a block, up to this much.
const BLOCK_SHARE_BYTES_MAX: usize = 256;
/// The per-collection overhead that we count on top of its elements.
const OVERHEAD_BYTES: usize = 256;

/// With this many elements, a collection no longer fits into the cache of one core.
const LARGE_LEN: usize = 10_000;

/// The type of a key. The numeric values are part of the checkpoint and command formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the types of Redis")]
pub enum Kind {
    String = 0,
    Hash = 1,
    List = 2,
    Set = 3,
    SortedSet = 4,
    Stream = 5,
}

impl Kind {
    /// All kinds, indexed by their numbers.
    pub const ALL: [Kind; 6] =
        [Kind::String, Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream];

    /// The reply to `TYPE`.
    pub fn name(self) -> &'static str {
        ["string", "hash", "list", "set", "zset", "stream"][self as usize]
    }
}

/// The name and the value of an element.
pub(crate) type Pair<'a> = [&'a [u8]; 2];

/// The ID of a stream entry: milliseconds, and a sequence number.
pub(crate) type StreamId = (u64, u64);

/// The value of a key that is not a string. Clones share their elements.
#[derive(Clone, Debug)]
pub struct Collection {
    pub(crate) kind: Kind,
    /// The elements of a hash, set or sorted set.
    elements: Tree,
    /// The elements of a list or stream.
    blocks: Tree<Block>,
    /// The members of a sorted set by score.
    ranked: Tree,
    /// The consumer groups of a stream (`groups.rs`).
    groups: Tree,
    /// The accounted size of the elements and the consumer group records.
    element_bytes: usize,
    group_bytes: usize,
    /// The total length of the elements' names and values.
    content_bytes: usize,
    /// The highest ID that a stream has ever had.
    pub(crate) last_id: StreamId,
    /// The highest ID that `XDEL` has removed.
    pub(crate) deleted_id: StreamId,
    /// The number of entries that a stream has ever had.
    pub(crate) added: u64,
    /// The order of a small hash or set that is about to be packed. A stored tree has none.
    pub(crate) order: Option<Box<Order>>,
}

impl PartialEq for Collection {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.counters()) == (other.kind, other.counters())
            && self.groups.iter().eq(other.groups.iter())
            && self.iter().eq(other.iter())
    }
}

impl Eq for Collection {}

impl Collection {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            elements: Tree::default(),
            blocks: Tree::default(),
            ranked: Tree::default(),
            groups: Tree::default(),
            element_bytes: 0,
            content_bytes: 0,
            group_bytes: 0,
            last_id: (0, 0),
            deleted_id: (0, 0),
            added: 0,
            order: None,
        }
    }

    /// Like [`Collection::new`], but remembers Valkey's order while the collection is small.
    pub(crate) fn ordered(kind: Kind) -> Self {
        Self { order: Order::of(kind), ..Self::new(kind) }
    }

    /// The elements of anything but a stream, in the order in which clients see them.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member<'_>> {
        let names = self.order.iter().flat_map(|order| order.names());
        let unordered = self.order.is_none().then(|| View::Tree(self).iter());
        // The order still lists the elements that were removed.
        names
            .filter_map(|name| self.find(name).map(Member::from))
            .chain(unordered.into_iter().flatten())
    }

    /// A stream's metadata counters.
    pub(crate) fn counters(&self) -> [u64; 5] {
        [self.last_id.0, self.last_id.1, self.deleted_id.0, self.deleted_id.1, self.added]
    }

    /// The type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Exports each element as a list of byte strings. That is a field and value for a hash, a
    /// member and score for a sorted set, the ID followed by fields and values for a stream, and
    /// just the element otherwise.
    pub fn export(&self) -> impl Iterator<Item = Vec<Vec<u8>>> {
        self.iter().map(|element| match self.kind {
            Kind::Hash => vec![element.name().into(), element.value().into()],
            Kind::SortedSet => {
                let score = crate::format_double(score_of(&element), 17);
                vec![element.name().into(), score.as_bytes().into()]
            }
            Kind::Stream => {
                let (time, sequence) = id_of(&element);
                let id = format!("{time}-{sequence}").into();
                std::iter::once(id).chain(fields_of(&element).map(Into::into)).collect()
            }
            _ => vec![element.name().into()],
        })
    }

    /// Adds the whole content to a digest.
    pub(crate) fn digest(&self, hasher: &mut SipHasher13) {
        hasher.write(&[self.kind as u8]);
        hasher.write(self.counters().map(u64::to_le_bytes).as_flattened());
        for element in self.iter().chain(self.groups.iter().map(Cow::Borrowed)) {
            let numbers = [element.order, element.name().len() as u64, element.bytes() as u64];
            hasher.write(numbers.map(u64::to_le_bytes).as_flattened());
            hasher.write(element.name());
            hasher.write(element.value());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.elements.len() + self.blocks.len()
    }

    /// The collection's contribution to [`crate::Store::memory_bytes`].
    pub(crate) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.element_bytes + self.group_bytes
    }

    fn has_blocks(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::Stream)
    }

    /// The elements of a hash, set or sorted set, by hash.
    pub(crate) fn elements(&self) -> &Tree {
        debug_assert!(!self.has_blocks());
        &self.elements
    }

    /// The elements of a hash, set or sorted set in rank order, which for a sorted set means by
    /// score.
    pub(crate) fn by_rank(&self) -> &Tree {
        if self.kind == Kind::SortedSet { &self.ranked } else { self.elements() }
    }

    /// The elements of a list or stream.
    pub(crate) fn blocks(&self) -> &Tree<Block> {
        debug_assert!(self.has_blocks());
        &self.blocks
    }

    /// The elements of any kind of collection at these positions, in the order of a checkpoint.
    pub(crate) fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = Cow<'_, Element>> {
        let elements = self.elements.range(ranks.clone(), false).map(Cow::Borrowed);
        elements.chain(self.blocks.elements(ranks, false))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Cow<'_, Element>> {
        self.range(0..self.len())
    }

    /// The element at this position of [`Collection::range`].
    pub(crate) fn get(&self, rank: usize) -> Option<Cow<'_, Element>> {
        self.range(rank..rank + 1).next()
    }

    pub(crate) fn last(&self) -> Option<Cow<'_, Element>> {
        self.get(self.len().checked_sub(1)?)
    }

    /// The total length of the names and values.
    pub(crate) fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    pub(crate) fn groups(&self) -> &Tree {
        &self.groups
    }

    /// Adds or replaces a record of the consumer groups.
    pub(crate) fn put_record(&mut self, record: Element) {
        let found = self.groups.search(record.order, record.name());
        if let Ok(rank) = found {
            self.remove_record(rank);
        }
        self.group_bytes += ELEMENT_OVERHEAD_BYTES + record.bytes();
        self.groups.insert(found.unwrap_or_else(|rank| rank), record);
    }

    pub(crate) fn remove_record(&mut self, rank: usize) -> Element {
        let record = self.groups.remove(rank);
        self.group_bytes -= ELEMENT_OVERHEAD_BYTES + record.bytes();
        record
    }

    /// A field of a hash, or a member of a set or sorted set.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&Element> {
        self.elements.locate(hash(name), name).ok().map(|(_, element)| element)
    }

    /// Adds or replaces a field or member. Returns whether it is new.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        let element = Element::new(hash(name), name, value);
        let found = self.elements.search(element.order, name);
        match found {
            Ok(rank) => {
                let old = self.elements.replace(rank, element.clone());
                self.on_removed(&old);
                self.on_added(&element);
            }
            Err(rank) => {
                self.order.take_if(|order| !order.insert(name));
                self.insert_at(rank, element);
            }
        }
        found.is_err()
    }

    /// Adds a member of a sorted set, or changes its score. Returns whether it is new.
    pub(crate) fn put_score(&mut self, member: &[u8], score: f64) -> bool {
        self.put(member, &encode_score(score))
    }

    /// Turns each score of -0 into 0, if Valkey would for a sorted set like this one.
    pub(crate) fn drop_zero_signs(&mut self) {
        let is_signed = |member: &&Element| score_of(member).to_bits() == (-0f64).to_bits();
        if self.kind == Kind::SortedSet
            && drops_zero_sign(self.len(), self.ranked.iter().map(|it| it.name().len()))
        {
            let signed: Vec<Element> = self.ranked.iter().filter(is_signed).cloned().collect();
            for member in signed {
                self.put_score(member.name(), 0.0);
            }
        }
    }

    /// Removes a field or member. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.elements.search(hash(name), name).map(|rank| self.remove_at(rank)).is_ok()
    }

    pub(crate) fn insert_at(&mut self, rank: usize, element: Element) {
        self.on_added(&element);
        if self.has_blocks() {
            self.blocks.insert(rank, element);
        } else {
            self.elements.insert(rank, element);
        }
    }

    pub(crate) fn remove_at(&mut self, rank: usize) {
        if self.has_blocks() {
            let bytes = self.blocks.remove(rank);
            self.deduct(bytes);
        } else {
            let element = self.elements.remove(rank);
            self.on_removed(&element);
        }
    }

    /// Adds an element to the sizes, and to the second tree of a sorted set.
    fn on_added(&mut self, element: &Element) {
        self.element_bytes += self.accounted(element.bytes());
        self.content_bytes += element.bytes();
        if self.kind == Kind::SortedSet {
            let order = score_order(score_of(element));
            let place = self.ranked.rank(order, element.name());
            self.ranked.insert(place, element.with_order(order));
        }
    }

    fn on_removed(&mut self, element: &Element) {
        self.deduct(element.bytes());
        if self.kind == Kind::SortedSet {
            let place = self.ranked.search(score_order(score_of(element)), element.name());
            self.ranked.remove(place.expect("both trees have each member"));
        }
    }

    fn deduct(&mut self, bytes: usize) {
        self.element_bytes -= self.accounted(bytes);
        self.content_bytes -= bytes;
    }

    /// Whether searches are likely to miss the CPU cache.
    pub(crate) fn is_large(&self) -> bool {
        self.elements.len() >= LARGE_LEN
    }

    /// The searches for finding this name and giving it this score. See [`Tree::prefetch`].
    pub(crate) fn searches(
        &self,
        name: &[u8],
        score: Option<f64>,
    ) -> impl Iterator<Item = (&Tree, u64)> + use<'_> {
        let by_score = score.map(|score| (&self.ranked, score_order(score)));
        by_score.into_iter().chain([(&self.elements, hash(name))])
    }

    /// Removes these ranks of [`Collection::by_rank`].
    pub(crate) fn remove_range(&mut self, ranks: Range<usize>) {
        for rank in ranks.rev() {
            // Only sorted sets have this tree. Its ranks differ from the ones that `remove_at`
            // expects.
            if let Some(member) = self.ranked.get(rank).cloned() {
                self.remove(member.name());
            } else {
                self.remove_at(rank);
            }
        }
    }

    /// Returns a copy that keeps only these ranges of [`Collection::by_rank`]. The ranges must be
    /// ascending.
    pub(crate) fn with_ranges(&self, ranges: &[Range<usize>]) -> Self {
        let mut rest = Self {
            elements: Tree::default(),
            blocks: Tree::default(),
            ranked: Tree::default(),
            element_bytes: 0,
            content_bytes: 0,
            ..self.clone()
        };
        for ranks in ranges.iter().cloned() {
            if self.kind == Kind::SortedSet {
                for element in self.ranked.range(ranks, false) {
                    let member = element.with_order(hash(element.name()));
                    rest.insert_at(rest.elements.rank(member.order, member.name()), member);
                }
            } else {
                self.range(ranks).for_each(|it| rest.insert_at(rest.len(), it.into_owned()));
            }
        }
        rest
    }

    /// Appends an element read from a checkpoint. Returns `false` if it is not valid at that
    /// position.
    pub(crate) fn restore(&mut self, element: Element) -> bool {
        (self.has_blocks() || element.order == hash(element.name())) && self.push(element)
    }

    /// Appends an element whose `order` is already correct. Returns `false` if it is not valid at
    /// that position.
    fn push(&mut self, element: Element) -> bool {
        let (name, value) = (element.name(), element.value());
        let is_sorted = || self.last().is_none_or(|last| last.is_before(element.order, name));
        let is_valid = match self.kind {
            Kind::String => false,
            Kind::List => element.order == 0 && value.is_empty(),
            Kind::Stream if value.is_empty() => false,
            Kind::Stream => is_sorted() && name.len() == 8 && id_of(&element) <= self.last_id,
            Kind::SortedSet if value.len() != 8 || score_of(&element).is_nan() => false,
            _ => is_sorted(),
        };
        if is_valid {
            self.insert_at(self.len(), element);
        }
        is_valid
    }

    /// The accounted size of an element whose name and value have this length. It ignores how well
    /// the element packs, which depends on its neighbours and on the key's history.
    fn accounted(&self, bytes: usize) -> usize {
        let block_share = (bytes / 8).min(BLOCK_SHARE_BYTES_MAX);
        let overhead = match self.kind {
            Kind::List => LIST_OVERHEAD_BYTES + block_share,
            Kind::Stream => STREAM_OVERHEAD_BYTES + block_share,
            // A member also has a place in `ranked`, which shares its bytes.
            Kind::SortedSet => ELEMENT_OVERHEAD_BYTES + size_of::<[u64; 5]>(),
            Kind::String | Kind::Hash | Kind::Set => ELEMENT_OVERHEAD_BYTES,
        };
        bytes + overhead
    }
}

pub(crate) fn hash(name: &[u8]) -> u64 {
    SipHasher13::new().hash(name)
}

fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Whether Valkey has a small form for a sorted set with these lengths of its names. That form
/// turns a score of -0 into 0.
pub(crate) fn drops_zero_sign(len: usize, mut name_lengths: impl Iterator<Item = usize>) -> bool {
    len <= 128 && name_lengths.all(|length| length <= 64)
}

/// Maps a score to an integer that sorts in the same order. Adding 0.0 turns -0 into 0.
pub(crate) fn score_order(score: f64) -> u64 {
    u64::from_le_bytes(encode_score(score + 0.0))
}

/// The value of a member with this score. `decode_score` is the inverse.
///
/// A float's bits sort by magnitude, so we invert all bits of a negative score and set the top bit
/// of a positive one.
pub(crate) fn encode_score(score: f64) -> [u8; 8] {
    let bits = score.to_bits();
    (if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }).to_le_bytes()
}

/// The score of a member of a sorted set.
pub(crate) fn score_of(member: &Element) -> f64 {
    decode_score(member.value())
}

/// The score in the value of a member of a sorted set.
pub(crate) fn decode_score(value: &[u8]) -> f64 {
    let order = number(value);
    f64::from_bits(if order >> 63 == 1 { order & !(1 << 63) } else { !order })
}

/// The ID of a stream entry.
pub(crate) fn id_of(entry: &Element) -> StreamId {
    // The name is big endian, so that sorting by bytes also sorts by sequence number.
    (entry.order, number(entry.name()).swap_bytes())
}

/// The fields and values of a stream entry, alternating.
pub(crate) fn fields_of(entry: &Element) -> impl Iterator<Item = &[u8]> {
    frames(entry.value())
}

/// A stream entry with these fields and values.
pub(crate) fn stream_entry<'a>(id: StreamId, texts: impl Iterator<Item = &'a [u8]>) -> Element {
    // Large enough for most entries, which avoids reallocating.
    let mut packed = BytesMut::with_capacity(256);
    texts.for_each(|text| put_bytes(&mut packed, text));
    Element::new(id.0, &id.1.to_be_bytes(), &packed)
}
