//! Hashes, lists, sets, sorted sets and streams, as trees of [`Element`]s.
//!
//! | kind | order | name | value |
//! | --- | --- | --- | --- |
//! | hash | hash of the field | field | value |
//! | set | hash of the member | member | |
//! | sorted set | hash of the member; in a second tree the score | member | score |
//! | list | 0 | element | |
//! | stream | time of the ID | sequence number of the ID | fields and values, as frames |
//!
//! The order of hashes gives `HSCAN` and its relatives a cursor that is valid on every replica.
//! Unlike that of the table, this hash function needs no secret key: a tree orders equal hashes by
//! name, so a client that chooses colliding names still gets searches in O(log n).
//!
//! The store keeps a small collection packed, like a string, and a command unpacks it. Trees would
//! take five times the memory.

use crate::data::tree::{Element, Tree};
use crate::formats::frame::{frames, put_bytes, take_bytes};
use bytes::{BufMut, BytesMut};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::ops::Range;

/// What an element counts for besides its bytes: its place in a leaf, and its allocation.
pub(crate) const ELEMENT_OVERHEAD_BYTES: usize = 64;
/// What a collection counts for besides its elements.
const OVERHEAD_BYTES: usize = 256;
/// Limits of a packed collection: its elements, and their bytes.
const PACKED_LEN_MAX: usize = 16;
const PACKED_BYTES_MAX: usize = 400;

/// The type of a key. The numbers are part of the formats of checkpoints and commands.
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

/// The value of a key that is no string. A clone shares the elements.
#[derive(Clone, Debug)]
pub struct Collection {
    pub(crate) kind: Kind,
    elements: Tree,
    /// The members of a sorted set by score.
    ranked: Tree,
    /// The consumer groups of a stream (`groups.rs`).
    groups: Tree,
    /// What the elements count for, and the records of the groups.
    element_bytes: usize,
    group_bytes: usize,
    /// The highest ID that a stream has ever had.
    pub(crate) last_id: StreamId,
    /// The highest ID that `XDEL` has removed.
    pub(crate) deleted_id: StreamId,
    /// The number of entries that a stream has ever had.
    pub(crate) added: u64,
}

impl PartialEq for Collection {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.counters()) == (other.kind, other.counters())
            && self.groups.iter().eq(other.groups.iter())
            && self.elements.iter().eq(other.elements.iter())
    }
}

impl Eq for Collection {}

impl Collection {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            elements: Tree::default(),
            ranked: Tree::default(),
            groups: Tree::default(),
            element_bytes: 0,
            group_bytes: 0,
            last_id: (0, 0),
            deleted_id: (0, 0),
            added: 0,
        }
    }

    /// The numbers that a stream has besides its elements.
    pub(crate) fn counters(&self) -> [u64; 5] {
        [self.last_id.0, self.last_id.1, self.deleted_id.0, self.deleted_id.1, self.added]
    }

    /// Whether the store keeps it packed. That depends only on the content, so all replicas count
    /// the same memory.
    pub(crate) fn is_small(&self) -> bool {
        self.kind != Kind::Stream
            && self.len() <= PACKED_LEN_MAX
            && self.elements.iter().map(Element::bytes).sum::<usize>() <= PACKED_BYTES_MAX
    }

    /// The kind, followed by the names and values as frames. `None` unless the collection is small.
    pub(crate) fn pack(&self) -> Option<BytesMut> {
        let pairs = self.elements.iter().map(|element| [element.name(), element.value()]);
        self.is_small().then(|| pack(self.kind, pairs))
    }

    /// The reverse of [`Collection::pack`]; `None` for other bytes.
    pub(crate) fn unpack(packed: &[u8]) -> Option<Self> {
        let (kind, mut rest) = packed.split_first()?;
        let mut collection = Self::new(*Kind::ALL.get(usize::from(*kind))?);
        while !rest.is_empty() {
            let name = take_bytes(&mut rest)?;
            let order = if collection.kind == Kind::List { 0 } else { hash(name) };
            collection.push(Element::new(order, name, take_bytes(&mut rest)?)).then_some(())?;
        }
        (collection.len() > 0).then_some(collection)
    }

    /// The type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Each element as a list of texts: field and value; member and score; the ID of a stream entry
    /// with its fields and values; or the element alone.
    pub fn export(&self) -> impl Iterator<Item = Vec<Vec<u8>>> {
        self.elements.iter().map(|element| match self.kind {
            Kind::Hash => vec![element.name().into(), element.value().into()],
            Kind::SortedSet => {
                vec![element.name().into(), crate::format_double(score_of(element), 17).into()]
            }
            Kind::Stream => {
                let (time, sequence) = id_of(element);
                let id = format!("{time}-{sequence}").into();
                std::iter::once(id).chain(fields_of(element).map(Into::into)).collect()
            }
            _ => vec![element.name().into()],
        })
    }

    /// Adds the whole content to a digest.
    pub(crate) fn digest(&self, hasher: &mut SipHasher13) {
        hasher.write(&[self.kind as u8]);
        hasher.write(self.counters().map(u64::to_le_bytes).as_flattened());
        for element in self.elements.iter().chain(self.groups.iter()) {
            let numbers = [element.order, element.name().len() as u64, element.bytes() as u64];
            hasher.write(numbers.map(u64::to_le_bytes).as_flattened());
            hasher.write(element.name());
            hasher.write(element.value());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.elements.len()
    }

    /// What the collection counts for in [`crate::Store::memory_bytes`].
    pub(crate) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.element_bytes + self.group_bytes
    }

    pub(crate) fn elements(&self) -> &Tree {
        &self.elements
    }

    pub(crate) fn ranked(&self) -> &Tree {
        &self.ranked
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
        self.group_bytes += self.bytes_of(&record);
        self.groups.insert(found.unwrap_or_else(|rank| rank), record);
    }

    pub(crate) fn remove_record(&mut self, rank: usize) -> Element {
        let record = self.groups.remove(rank);
        self.group_bytes -= self.bytes_of(&record);
        record
    }

    /// A field of a hash, or a member of a set or sorted set.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&Element> {
        self.elements.get(self.elements.search(hash(name), name).ok()?)
    }

    /// Adds or replaces a field or member. Returns whether it is new.
    pub(crate) fn put(&mut self, name: &[u8], value: &[u8]) -> bool {
        let order = hash(name);
        let found = self.elements.search(order, name);
        if let Ok(rank) = found {
            self.remove_at(rank);
        }
        self.insert_at(found.unwrap_or_else(|rank| rank), Element::new(order, name, value));
        found.is_err()
    }

    /// Adds a member of a sorted set, or changes its score. Returns whether it is new.
    pub(crate) fn put_score(&mut self, member: &[u8], score: f64) -> bool {
        self.put(member, &score_order(score).to_le_bytes())
    }

    /// Removes a field or member. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.elements.search(hash(name), name).map(|rank| self.remove_at(rank)).is_ok()
    }

    pub(crate) fn insert_at(&mut self, rank: usize, element: Element) {
        self.element_bytes += self.bytes_of(&element);
        if self.kind == Kind::SortedSet {
            let order = number(element.value());
            let place = self.ranked.rank(order, element.name());
            self.ranked.insert(place, element.with_order(order));
        }
        self.elements.insert(rank, element);
    }

    pub(crate) fn remove_at(&mut self, rank: usize) -> Element {
        let element = self.elements.remove(rank);
        self.element_bytes -= self.bytes_of(&element);
        if self.kind == Kind::SortedSet {
            let place = self.ranked.search(number(element.value()), element.name());
            self.ranked.remove(place.expect("both trees have each member"));
        }
        element
    }

    /// The elements in these ranges of ranks. Those of a sorted set are ranked by score.
    pub(crate) fn in_ranges(&self, ranges: &[Range<usize>]) -> impl Iterator<Item = &Element> {
        let tree = if self.kind == Kind::SortedSet { &self.ranked } else { &self.elements };
        ranges.iter().flat_map(|ranks| tree.range(ranks.clone(), false))
    }

    /// Removes the elements of [`Collection::in_ranges`], for ascending ranges.
    pub(crate) fn remove_ranges(&mut self, ranges: &[Range<usize>]) {
        for rank in ranges.iter().cloned().flatten().rev() {
            // Only a sorted set has this tree. Its ranks are not those that `remove_at` takes.
            if let Some(member) = self.ranked.get(rank).cloned() {
                self.remove(member.name());
            } else {
                self.remove_at(rank);
            }
        }
    }

    /// This collection with only the elements of [`Collection::in_ranges`], for ascending ranges.
    pub(crate) fn with_ranges(&self, ranges: &[Range<usize>]) -> Self {
        let mut rest = Self {
            elements: Tree::default(),
            ranked: Tree::default(),
            element_bytes: 0,
            ..self.clone()
        };
        for element in self.in_ranges(ranges) {
            if self.kind == Kind::SortedSet {
                let member = element.with_order(hash(element.name()));
                rest.insert_at(rest.elements.rank(member.order, member.name()), member);
            } else {
                rest.insert_at(rest.len(), element.clone());
            }
        }
        rest
    }

    /// Appends an element of a checkpoint. Returns `false` if it cannot belong there.
    pub(crate) fn restore(&mut self, element: Element) -> bool {
        let is_hashed = !matches!(self.kind, Kind::List | Kind::Stream);
        (!is_hashed || element.order == hash(element.name())) && self.push(element)
    }

    /// Appends an element whose order is correct. Returns `false` if it cannot belong there.
    fn push(&mut self, element: Element) -> bool {
        let (name, value) = (element.name(), element.value());
        let last = self.len().checked_sub(1).and_then(|rank| self.elements.get(rank));
        let is_sorted = last.is_none_or(|last| last.is_before(element.order, name));
        let is_valid = match self.kind {
            Kind::String => false,
            Kind::List => true,
            Kind::Stream => is_sorted && name.len() == 8 && id_of(&element) <= self.last_id,
            Kind::SortedSet if value.len() != 8 || score_of(&element).is_nan() => false,
            _ => is_sorted,
        };
        if is_valid {
            self.insert_at(self.len(), element);
        }
        is_valid
    }

    fn bytes_of(&self, element: &Element) -> usize {
        // A member of a sorted set also has a place in `ranked`, which shares its bytes.
        let second_place = if self.kind == Kind::SortedSet { size_of::<[u64; 5]>() } else { 0 };
        ELEMENT_OVERHEAD_BYTES + second_place + element.bytes()
    }
}

fn pack<'a>(kind: Kind, pairs: impl Iterator<Item = Pair<'a>>) -> BytesMut {
    let mut packed = BytesMut::with_capacity(1 + PACKED_BYTES_MAX + 4 * PACKED_LEN_MAX);
    packed.put_u8(kind as u8);
    pairs.flatten().for_each(|text| put_bytes(&mut packed, text));
    packed
}

/// The elements of a packed collection. It allocates nothing, unlike unpacking.
pub(crate) fn packed_pairs(packed: &[u8]) -> impl Iterator<Item = Pair<'_>> {
    let mut rest = packed.get(1..).unwrap_or_default();
    std::iter::from_fn(move || Some([take_bytes(&mut rest)?, take_bytes(&mut rest)?]))
}

/// Sets fields of a packed hash, or of a new one if `packed` is empty. Returns the packed result
/// and the number of new fields, or `None` if the result may not be small.
///
/// A queue changes the hash of each job several times, and unpacking allocates for every field.
pub(crate) fn put_packed(packed: &[u8], pairs: &[Pair<'_>]) -> Option<(BytesMut, usize)> {
    let is_small = |pairs: &[Pair<'_>]| {
        pairs.len() <= PACKED_LEN_MAX
            && pairs.iter().flatten().map(|text| text.len()).sum::<usize>() <= PACKED_BYTES_MAX
    };
    if !is_small(pairs) {
        return None;
    }

    let mut fields = Vec::with_capacity(PACKED_LEN_MAX);
    fields.extend(packed_pairs(packed));
    let old_len = fields.len();
    for &[name, value] in pairs {
        match fields.binary_search_by_key(&(hash(name), name), |[name, _]| (hash(name), name)) {
            Ok(rank) => fields[rank] = [name, value],
            Err(rank) => fields.insert(rank, [name, value]),
        }
    }
    let added = fields.len() - old_len;
    is_small(&fields).then(|| (pack(Kind::Hash, fields.into_iter()), added))
}

fn hash(name: &[u8]) -> u64 {
    SipHasher13::new().hash(name)
}

fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Maps a score to an integer that sorts as the scores do. `score_of` is the reverse.
///
/// The bits of a float sort by its magnitude. So those of a negative score are inverted, and a
/// positive one gets the highest bit. Adding 0.0 first turns -0 into 0.
pub(crate) fn score_order(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The score of a member of a sorted set.
pub(crate) fn score_of(member: &Element) -> f64 {
    let order = number(member.value());
    f64::from_bits(if order >> 63 == 1 { order & !(1 << 63) } else { !order })
}

/// The ID of a stream entry.
pub(crate) fn id_of(entry: &Element) -> StreamId {
    // The name is big endian, so that the order of its bytes is that of the sequence numbers.
    (entry.order, number(entry.name()).swap_bytes())
}

/// The fields and values of a stream entry, alternating.
pub(crate) fn fields_of(entry: &Element) -> impl Iterator<Item = &[u8]> {
    frames(entry.value())
}

/// A stream entry with these fields and values.
pub(crate) fn stream_entry<'a>(id: StreamId, texts: impl Iterator<Item = &'a [u8]>) -> Element {
    // Most entries fit, and each growth would copy them.
    let mut packed = BytesMut::with_capacity(256);
    texts.for_each(|text| put_bytes(&mut packed, text));
    Element::new(id.0, &id.1.to_be_bytes(), &packed)
}
