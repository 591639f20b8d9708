//! Read access to a collection in either encoding, without converting it.

use crate::data::collection::{Collection, Kind, decode_score};
use crate::data::packed::Packed;
use crate::data::tree::Element;
use std::borrow::Cow;
use std::ops::{Deref, Range};

/// The length of `i64::MIN` in decimal.
const INLINE_BYTES: usize = 20;

/// Stored bytes, or a number that was decoded on the stack.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Text<'a> {
    Borrowed(&'a [u8]),
    Inline { buffer: [u8; INLINE_BYTES], start: u8, end: u8 },
}

impl Text<'_> {
    pub(crate) fn decimal(number: i64) -> Self {
        let mut buffer = [b'-'; INLINE_BYTES];
        let mut start = INLINE_BYTES;
        let mut rest = number.unsigned_abs();
        while rest > 0 || start == INLINE_BYTES {
            start -= 1;
            buffer[start] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        Self::Inline { buffer, start: start as u8 - u8::from(number < 0), end: INLINE_BYTES as u8 }
    }

    /// The lowest `len` bytes of a number.
    pub(crate) fn little_endian(number: u64, len: usize) -> Self {
        let mut buffer = [0; INLINE_BYTES];
        buffer[..8].copy_from_slice(&number.to_le_bytes());
        Self::Inline { buffer, start: 0, end: len as u8 }
    }
}

impl Deref for Text<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Inline { buffer, start, end } => &buffer[usize::from(*start)..usize::from(*end)],
        }
    }
}

/// A borrowed element, with the same name and value as its [`Element`] in a tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member<'a> {
    name: Text<'a>,
    value: Text<'a>,
}

impl<'a> Member<'a> {
    pub(crate) fn new(name: Text<'a>, value: Text<'a>) -> Self {
        Self { name, value }
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.value
    }

    pub(crate) fn into_name(self) -> Text<'a> {
        self.name
    }

    pub(crate) fn into_value(self) -> Text<'a> {
        self.value
    }

    /// The score of a member of a sorted set.
    pub(crate) fn score(self) -> f64 {
        decode_score(&self.value)
    }

    /// The length of name and value.
    pub(crate) fn bytes(&self) -> usize {
        self.name.len() + self.value.len()
    }
}

impl<'a> From<&'a Element> for Member<'a> {
    fn from(element: &'a Element) -> Self {
        Self::new(Text::Borrowed(element.name()), Text::Borrowed(element.value()))
    }
}

/// A borrowed collection. A sorted set is ranked by score. The ranks in a hash or set depend on
/// its encoding.
#[derive(Clone, Copy, Debug)]
pub(crate) enum View<'a> {
    Packed(Packed<'a>),
    Tree(&'a Collection),
}

impl<'a> View<'a> {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Packed(packed) => packed.kind,
            Self::Tree(tree) => tree.kind,
        }
    }

    pub(crate) fn len(self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Tree(tree) => tree.len(),
        }
    }

    pub(crate) fn get(self, rank: usize) -> Option<Member<'a>> {
        match self {
            Self::Packed(packed) => packed.get(rank),
            Self::Tree(list) if list.kind == Kind::List => {
                list.blocks().members(rank..rank + 1, false).next()
            }
            Self::Tree(tree) => tree.by_rank().get(rank).map(Member::from),
        }
    }

    /// An owned element of a list. A tree's element can be large, so it is shared, not copied.
    pub(crate) fn list_element(self, rank: usize) -> Option<Element> {
        match self {
            Self::Packed(packed) => packed.get(rank).map(|it| Element::new(0, it.name(), b"")),
            Self::Tree(tree) => tree.get(rank).map(Cow::into_owned),
        }
    }

    /// A field of a hash, or a member of a set or sorted set.
    pub(crate) fn find(self, name: &[u8]) -> Option<Member<'a>> {
        match self {
            Self::Packed(packed) => packed.get(packed.position(name)?),
            Self::Tree(tree) => tree.find(name).map(Member::from),
        }
    }

    /// The number of members of a sorted set before this `score_order` and name.
    pub(crate) fn rank(self, order: u64, name: &[u8]) -> usize {
        match self {
            Self::Packed(packed) => packed.rank(order, name),
            Self::Tree(tree) => tree.by_rank().rank(order, name),
        }
    }

    /// The elements at these ranks, which must exist, from the front or from the back.
    pub(crate) fn range(
        self,
        ranks: Range<usize>,
        is_reversed: bool,
    ) -> impl Iterator<Item = Member<'a>> {
        let (mut packed, mut list, mut tree) = (None, None, None);
        match self {
            Self::Packed(all) => packed = Some(all.split_at(ranks.end).0.split_at(ranks.start).1),
            Self::Tree(all) if all.kind == Kind::List => {
                list = Some(all.blocks().members(ranks, is_reversed));
            }
            Self::Tree(all) => tree = Some(all.by_rank().range(ranks, is_reversed)),
        }
        std::iter::from_fn(move || match (&mut packed, &mut list) {
            (Some(packed), _) => packed.pop(is_reversed),
            (_, Some(list)) => list.next(),
            _ => tree.as_mut()?.next().map(Member::from),
        })
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Member<'a>> {
        self.range(0..self.len(), false)
    }
}
