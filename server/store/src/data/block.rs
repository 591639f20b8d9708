//! The leaves of the trees that hold lists and streams, similar to the nodes of Redis' quicklist.
//!
//! An allocation per element would take many times the size of a typical job ID, so a block stores
//! its elements as the items of a packed list (`packed.rs`). An element of a list is its own item.
//! An entry of a stream is encoded as:
//!
//! ```text
//! time (varint) | sequence number (varint) | SHARED_FIELDS | values (frames)
//! time (varint) | sequence number (varint) | OWN_FIELDS    | fields and values (frames)
//! ```
//!
//! Most entries of a stream have the same fields, so a block stores one set of field names for all
//! entries that use it.
//!
//! Block boundaries depend on a key's edit history, so they can differ between replicas. They must
//! not affect replies, checkpoints, work accounting or memory accounting.

use crate::data::collection::{Kind, StreamId, id_of};
use crate::data::packed::Packed;
use crate::data::tree::{Element, Leaf, Tree};
use crate::data::view::Member;
use crate::formats::frame::{put_varint, take_bytes, take_varint};
use bytes::{BufMut, BytesMut};
use std::borrow::Cow;
use std::ops::Range;

/// A block accepts more items up to this total size. Every change copies the items, so this trades
/// speed against the overhead per block.
const BLOCK_BYTES: usize = 2 << 10;
/// Longer elements are not packed, so that they are shared instead of copied.
const ELEMENT_BYTES_MAX: usize = 4 << 10;

const OWN_FIELDS: u8 = 0;
const SHARED_FIELDS: u8 = 1;

/// Consecutive elements of a list or stream.
#[derive(Clone, Debug)]
pub(crate) enum Block {
    List {
        items: Box<[u8]>,
    },
    Stream {
        items: Box<[u8]>,
        /// The shared field names, as frames.
        fields: Box<[u8]>,
    },
    /// A single element that is too long to pack.
    Large(Element),
}

impl Block {
    fn items(&self) -> Packed<'_> {
        match self {
            Self::List { items } | Self::Stream { items, .. } => Packed::new(items),
            Self::Large(_) => Packed::empty(Kind::List),
        }
    }

    /// The items at these indexes. A large element is not an item.
    fn slice(&self, indexes: Range<usize>) -> Packed<'_> {
        let items = self.items();
        items.split_at(indexes.end.min(items.len())).0.split_at(indexes.start).1
    }

    fn large(&self) -> Option<&Element> {
        if let Self::Large(element) = self { Some(element) } else { None }
    }

    fn set_items(&mut self, new: Vec<u8>) {
        match self {
            Self::List { items } | Self::Stream { items, .. } => *items = new.into(),
            Self::Large(_) => unreachable!("a large element has no items"),
        }
    }

    /// Inserts an element if there is room for it. Returns whether there was.
    fn try_insert(&mut self, index: usize, element: &Element) -> bool {
        let entry;
        let item = match self {
            _ if element.bytes() > ELEMENT_BYTES_MAX => return false,
            Self::Large(_) => return false,
            Self::List { .. } => element.name(),
            Self::Stream { fields, .. } => {
                entry = encode_entry(element, fields);
                &entry
            }
        };
        let items = self.items();
        let has_room = items.bytes() + item.len() <= BLOCK_BYTES;
        if has_room {
            self.set_items(items.splice(index..index, Some([item, b""])));
        }
        has_room
    }

    /// Decodes one of this block's items.
    fn decode(&self, item: &[u8]) -> Element {
        match self {
            Self::Stream { fields, .. } => decode_entry(item, fields),
            _ => Element::new(0, item, b""),
        }
    }

    fn item(&self, index: usize) -> Member<'_> {
        self.items().get(index).expect("the index is below the length")
    }

    /// The ID of a stream entry, or 0-0 for an element of a list.
    fn id(&self, index: usize) -> StreamId {
        match self {
            Self::List { .. } => (0, 0),
            Self::Stream { .. } => parse_entry(self.item(index).name()).0,
            Self::Large(element) => id_of(element),
        }
    }
}

impl Leaf for Block {
    /// The length of the element's name and value.
    type Removed = usize;

    fn of(element: Element) -> Self {
        if element.bytes() > ELEMENT_BYTES_MAX {
            return Self::Large(element);
        }
        let pack = |item: &[u8]| Packed::empty(Kind::List).splice(0..0, Some([item, b""])).into();
        // A stream entry always has fields, and an element of a list never has a value.
        if element.value().is_empty() {
            return Self::List { items: pack(element.name()) };
        }
        let fields = raw_frames(element.value()).step_by(2).collect::<Vec<_>>().concat();
        Self::Stream { items: pack(&encode_entry(&element, &fields)), fields: fields.into() }
    }

    fn len(&self) -> usize {
        if matches!(self, Self::Large(_)) { 1 } else { self.items().len() }
    }

    fn first_order(&self) -> u64 {
        self.id(0).0
    }

    fn starts_before(&self, name: &[u8]) -> bool {
        self.id(0).1.to_be_bytes()[..] < *name
    }

    fn rank(&self, order: u64, name: &[u8]) -> usize {
        let mut candidates = 0..self.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let (time, sequence) = self.id(middle);
            if (time, &sequence.to_be_bytes()[..]) < (order, name) {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        candidates.start
    }

    fn insert(&mut self, index: usize, element: Element) -> Vec<Self> {
        if self.try_insert(index, &element) {
            return Vec::new();
        }
        let new = Self::of(element);
        if index == 0 {
            return vec![std::mem::replace(self, new)];
        }
        if index == self.len() {
            return vec![new];
        }
        let mut rest = self.clone();
        rest.set_items(self.items().splice(0..index, None));
        self.set_items(self.items().splice(index..self.len(), None));
        vec![new, rest]
    }

    fn remove(&mut self, index: usize) -> usize {
        let bytes = match &*self {
            Self::List { .. } => self.item(index).bytes(),
            Self::Stream { fields, .. } => {
                let item = self.item(index);
                let (_, flag, frames) = parse_entry(item.name());
                let field_bytes = if flag == SHARED_FIELDS { fields.len() } else { 0 };
                size_of::<u64>() + field_bytes + frames.len()
            }
            Self::Large(element) => element.bytes(),
        };
        // The tree drops a leaf along with its last element.
        if self.len() == 1 {
            return bytes;
        }
        self.set_items(self.items().splice(index..index + 1, None));

        // Field names that no entry uses are not accounted for, so we must not keep them.
        if let Self::Stream { items, fields } = self {
            let mut items = Packed::new(items);
            let is_shared = |item: Member<'_>| parse_entry(item.name()).1 == SHARED_FIELDS;
            if !fields.is_empty() && !std::iter::from_fn(|| items.pop(false)).any(is_shared) {
                *fields = Box::default();
            }
        }
        bytes
    }

    fn can_append(&self, other: &Self) -> bool {
        let unshared_bytes =
            match (self, other) {
                (Self::List { .. }, Self::List { .. }) => 0,
                (Self::Stream { fields: own, .. }, Self::Stream { fields, .. }) => {
                    if own == fields { 0 } else { other.len() * fields.len() }
                }
                _ => return false,
            };
        self.items().bytes() + other.items().bytes() + unshared_bytes <= BLOCK_BYTES * 3 / 4
    }

    fn append(&mut self, other: Self) {
        if let Self::List { .. } = self {
            return self.set_items(self.items().concat(other.items()));
        }
        // The two blocks can share different fields, so we encode each entry again.
        for index in 0..other.len() {
            let is_inserted = self.try_insert(self.len(), &other.decode(other.item(index).name()));
            assert!(is_inserted, "`can_append` checked the size");
        }
    }
}

impl Tree<Block> {
    /// The elements with these ranks, from the front or from the back.
    pub(crate) fn elements(
        &self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = Cow<'_, Element>> {
        self.leaves(ranks, is_reversed).flat_map(move |(block, indexes)| {
            let mut large = block.large().map(Cow::Borrowed);
            let mut items = block.slice(indexes);
            std::iter::from_fn(move || match items.pop(is_reversed) {
                Some(item) => Some(Cow::Owned(block.decode(item.name()))),
                None => large.take(),
            })
        })
    }

    /// Like [`Tree::elements`] for a list, but without an allocation per element.
    pub(crate) fn members(
        &self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = Member<'_>> {
        let mut blocks = self.leaves(ranks, is_reversed);
        let mut items = Packed::empty(Kind::List);
        std::iter::from_fn(move || {
            if items.len() == 0 {
                let (block, indexes) = blocks.next()?;
                if let Some(element) = block.large() {
                    return Some(element.into());
                }
                items = block.slice(indexes);
            }
            items.pop(is_reversed)
        })
    }
}

/// Splits bytes into frames, each with its length prefix. Bytes that are not a frame, which only a
/// corrupt checkpoint can contain, are returned as the last one.
fn raw_frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let mut rest = bytes;
        let end = bytes.len() - take_bytes(&mut rest).map_or(0, |_| rest.len());
        bytes.split_off(..end).filter(|frame| !frame.is_empty())
    })
}

fn encode_entry(entry: &Element, shared_fields: &[u8]) -> BytesMut {
    let (time, sequence) = id_of(entry);
    // The ID and the flag take at most 21 bytes.
    let mut item = BytesMut::with_capacity(21 + entry.value().len());
    put_varint(&mut item, time);
    put_varint(&mut item, sequence);
    let id_bytes = item.len();

    item.extend_from_slice(&[SHARED_FIELDS]);
    let mut texts = raw_frames(entry.value());
    let has_shared_fields = raw_frames(shared_fields).all(|field| {
        let is_same = texts.next() == Some(field);
        item.extend_from_slice(texts.next().unwrap_or_default());
        is_same
    });
    if !has_shared_fields || texts.next().is_some() {
        item.truncate(id_bytes);
        item.extend_from_slice(&[OWN_FIELDS]);
        item.extend_from_slice(entry.value());
    }
    item
}

/// The ID, the flag and the frames of an encoded entry.
fn parse_entry(mut item: &[u8]) -> (StreamId, u8, &[u8]) {
    let mut number = || take_varint(&mut item).expect("written by `encode_entry`");
    let id = (number(), number());
    (id, item[0], &item[1..])
}

fn decode_entry(item: &[u8], shared_fields: &[u8]) -> Element {
    let ((time, sequence), flag, frames) = parse_entry(item);
    if flag == OWN_FIELDS {
        return Element::new(time, &sequence.to_be_bytes(), frames);
    }
    let value_bytes = shared_fields.len() + frames.len();
    Element::build(time, &sequence.to_be_bytes(), value_bytes, |mut out| {
        let mut values = raw_frames(frames);
        for field in raw_frames(shared_fields) {
            out.put_slice(field);
            out.put_slice(values.next().unwrap_or_default());
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::collection::stream_entry;
    use quorate_consensus::prng::Prng;

    fn text(random: &mut Prng) -> Vec<u8> {
        match random.below(40) {
            0 => vec![b'x'; random.below(6_000) as usize],
            1..20 => random.below(100_000).to_string().into(),
            _ => vec![b'y'; random.below(60) as usize],
        }
    }

    /// The size of the tree's blocks, with a generous overhead for each.
    fn allocated_bytes(tree: &Tree<Block>) -> usize {
        let content_bytes = |block: &Block| match block {
            Block::List { items } => items.len(),
            Block::Stream { items, fields } => items.len() + fields.len(),
            Block::Large(element) => element.bytes(),
        };
        tree.leaves(0..tree.len(), false).map(|(block, _)| 128 + content_bytes(block)).sum()
    }

    #[test]
    fn blocks_behave_as_vector() {
        for kind in [Kind::List, Kind::Stream] {
            let mut random = Prng::new(1);
            let mut tree = Tree::<Block>::default();
            let mut model = Vec::new();
            let mut clones = Vec::new();
            for step in 0..20_000 {
                let len = model.len();
                let rank =
                    [0, len, random.below(len as u64 + 1) as usize][random.below(3) as usize];
                if random.below(10) < if step < 8_000 { 8 } else { 2 } {
                    let text = text(&mut random);
                    let field = [&b"a"[..], b"a", b"other", &text][random.below(4) as usize];
                    let texts = [field, &text, b"extra", b""].into_iter();
                    let texts = texts.take(if random.below(4) == 0 { 4 } else { 2 });
                    let entry = stream_entry((step / 500, step), texts);
                    let (rank, element) = match kind {
                        Kind::List => (rank, Element::new(0, &text, b"")),
                        _ => (len, entry),
                    };
                    tree.insert(rank, element.clone());
                    model.insert(rank, element);
                } else if len > 0 {
                    let rank = rank.min(len - 1);
                    let element = model.remove(rank);
                    if kind == Kind::Stream {
                        assert_eq!(tree.rank(element.order, element.name()), rank);
                    }
                    assert_eq!(tree.remove(rank), element.bytes());
                }
                if step % 1_000 == 0 {
                    clones.push((tree.clone(), model.clone()));
                }
            }

            for (tree, model) in clones {
                let read =
                    |ranks, is_reversed| tree.elements(ranks, is_reversed).map(Cow::into_owned);
                assert!(read(0..usize::MAX, false).eq(model.iter().cloned()));
                let ranks = model.len() / 3..model.len() / 2;
                assert!(read(ranks.clone(), true).eq(model[ranks].iter().rev().cloned()));
            }
        }
    }

    #[test]
    fn queues_stay_compact() {
        // Pushes to either end, and inserts before a pivot whose block has no room.
        for rank_of in [|_| 0, |len| len, |len: usize| len - 1] {
            let mut list = Tree::<Block>::default();
            list.insert(0, Element::new(0, &[0; ELEMENT_BYTES_MAX + 1], b""));
            for number in 0..10_000 {
                let element = Element::new(0, number.to_string().as_bytes(), b"");
                list.insert(rank_of(list.len()), element);
            }
            assert!(allocated_bytes(&list) < 3 * list.len());
        }

        let mut stream = Tree::<Block>::default();
        for sequence in 0..10_000 {
            let texts = [&b"temperature"[..], b"21", b"humidity", b"60"];
            stream.insert(stream.len(), stream_entry((1 << 41, sequence), texts.into_iter()));
        }
        assert!(allocated_bytes(&stream) < 20 * stream.len());
    }

    #[test]
    fn removals_release_memory() {
        let mut stream = Tree::<Block>::default();
        for sequence in 0..1_000 {
            // Each block starts with long field names, which no other block has.
            let field = format!("{sequence:1000}");
            for (time, texts) in [(0, [field.as_bytes(), &[0; 1_500]]), (1, [b"a", b"b"])] {
                let entry = stream_entry((2 * sequence + time, 0), texts.into_iter());
                stream.insert(stream.len(), entry);
            }
        }
        for rank in 0..1_000 {
            stream.remove(rank);
        }
        assert!(allocated_bytes(&stream) < 20 * stream.len());
    }
}
