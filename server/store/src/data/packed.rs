//! The compact encoding of small hashes, lists, sets and sorted sets, similar to Redis' listpack.
//!
//! ```text
//! kind (u8) | number of elements (u16) | one header per item (u16) | the items' payloads
//! ```
//!
//! An element of a list or set is one item. An element of a hash or sorted set is two: the name,
//! then the value or score. Sorted sets are ordered by score, and hashes and sets as in Valkey (see
//! `order.rs`), or by the hash of the name in application version 1. All numbers are little endian.
//!
//! | header | item | payload |
//! | --- | --- | --- |
//! | below `0x2000` | a string, or a score that is not an integer | `header` bytes |
//! | below `0x4000` | an integer | `header - 0x2000` bytes, zigzag encoded |
//! | any other | the integer `header - 0x8000` | none |
//!
//! Keeping the headers together makes access by rank cheap: an item's offset is a sum over an
//! array, which the compiler vectorizes. Each item has exactly one encoding, so a search can
//! compare items without decoding them.

use crate::data::collection::{Collection, Kind, decode_score, hash, score_order};
use crate::data::order::Order;
use crate::data::tree::Element;
use crate::data::view::{Member, Text};
use crate::number::parse_integer;
use std::ops::Range;

/// A list, or any other collection with up to `SMALL_LEN` elements, stays packed while its items
/// total at most this size.
const SMALL_BYTES: usize = 8 << 10;
const SMALL_LEN: usize = 128;
/// If no item is longer than `SHORT_ITEM_BYTES`, a hash or set also stays packed with up to this
/// many elements, and a sorted set with up to `SMALL_LEN`.
pub(crate) const SHORT_ITEMS_LEN: usize = 512;
pub(crate) const SHORT_ITEM_BYTES: usize = 64;

/// The most elements that any packed collection can have. The worst case is a list of items without
/// payloads.
pub(crate) const LEN_MAX: usize = SMALL_BYTES / size_of::<Header>();
/// The longest string that a header can describe.
pub(crate) const ITEM_BYTES_MAX: usize = INTEGER as usize - 1;

const PREFIX_BYTES: usize = 3;
const INTEGER: u16 = 0x2000;
const IMMEDIATE: u16 = 0x4000;
const IMMEDIATE_ZERO: i64 = 0x8000;

type Header = [u8; 2];

/// A borrowed packed collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packed<'a> {
    pub(crate) kind: Kind,
    len: usize,
    headers: &'a [Header],
    payloads: &'a [u8],
}

impl<'a> Packed<'a> {
    pub(crate) fn empty(kind: Kind) -> Self {
        Self { kind, len: 0, headers: &[], payloads: &[] }
    }

    /// Opens bytes that this module wrote, or that passed [`is_valid`].
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self::parse(bytes).expect("a valid packed collection")
    }

    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[kind, low, high], rest) = bytes.split_first_chunk()?;
        let kind = *Kind::ALL.get(usize::from(kind))?;
        let len = usize::from(u16::from_le_bytes([low, high]));
        let (headers, payloads) = rest.split_at_checked(header_bytes(kind, len))?;
        Some(Self { kind, len, headers: headers.as_chunks().0, payloads })
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The size of the items.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(self.headers) + self.payloads.len()
    }

    /// Whether the collection is within the thresholds. Removing elements never makes this false,
    /// so a pop cannot cause a conversion to the larger tree.
    pub(crate) fn fits(&self) -> bool {
        let longest = || self.headers.iter().map(payload_len).fold(0, u16::max).into();
        fits(self.kind, self.len, self.bytes(), longest)
    }

    /// The offset of an element's payloads, summed from the nearer end.
    fn offset(&self, rank: usize) -> usize {
        let (before, after) = self.headers.split_at(rank * width(self.kind));
        if before.len() <= after.len() {
            payload_bytes(before)
        } else {
            self.payloads.len() - payload_bytes(after)
        }
    }

    /// The first `rank` elements, and the rest.
    pub(crate) fn split_at(&self, rank: usize) -> (Self, Self) {
        let headers = self.headers.split_at(rank * width(self.kind));
        let payloads = self.payloads.split_at(self.offset(rank));
        (
            Self { len: rank, headers: headers.0, payloads: payloads.0, ..*self },
            Self { len: self.len - rank, headers: headers.1, payloads: payloads.1, ..*self },
        )
    }

    /// Removes the first or last element from this view, and decodes it.
    #[inline]
    pub(crate) fn pop(&mut self, is_back: bool) -> Option<Member<'a>> {
        self.len = self.len.checked_sub(1)?;
        let one = self.pop_item(is_back)?;
        if width(self.kind) == 1 {
            return Some(Member::new(decode_text(one), Text::Borrowed(b"")));
        }
        let other = self.pop_item(is_back)?;
        let (name, value) = if is_back { (other, one) } else { (one, other) };
        let value = match decode_integer(value) {
            None => Text::Borrowed(value.1),
            Some(number) if self.kind == Kind::Hash => Text::decimal(number),
            Some(score) => Text::little_endian(score_order(score as f64), 8),
        };
        Some(Member::new(decode_text(name), value))
    }

    #[inline]
    fn pop_item(&mut self, is_back: bool) -> Option<(Header, &'a [u8])> {
        if is_back {
            let header = self.headers.split_off_last()?;
            let start = self.payloads.len() - usize::from(payload_len(header));
            Some((*header, self.payloads.split_off(start..)?))
        } else {
            let header = self.headers.split_off_first()?;
            Some((*header, self.payloads.split_off(..usize::from(payload_len(header)))?))
        }
    }

    pub(crate) fn get(&self, rank: usize) -> Option<Member<'a>> {
        self.split_at(rank.min(self.len)).1.pop(false)
    }

    /// The rank of a field or member.
    pub(crate) fn position(&self, name: &[u8]) -> Option<usize> {
        if name.len() > ITEM_BYTES_MAX {
            return None;
        }
        let (header, payload) = encode_text(name);
        match width(self.kind) {
            1 => self.scan::<1>(header, &payload),
            _ => self.scan::<2>(header, &payload),
        }
    }

    fn scan<const WIDTH: usize>(&self, header: Header, payload: &[u8]) -> Option<usize> {
        let mut elements = self.headers.as_chunks::<WIDTH>().0.iter();
        let (Some(first), Some(last)) = (payload.first(), payload.last()) else {
            return elements.position(|headers| headers[0] == header);
        };
        let mut offset = 0;
        elements.position(|headers| {
            let (start, end) = (offset, offset + payload.len());
            offset += payload_bytes(headers);
            // Most names differ at one end, which saves the call to `memcmp`.
            headers[0] == header
                && self.payloads[end - 1] == *last
                && self.payloads[start] == *first
                && self.payloads[start..end] == *payload
        })
    }

    /// The rank that Valkey gives to a new field of a hash or member of a set.
    pub(crate) fn next_rank(mut self, name: &[u8]) -> usize {
        let Some(new) = parse_integer(name).filter(|_| self.kind == Kind::Set) else {
            return self.len;
        };
        let (mut rank, mut previous) = (0, None);
        while let Some(item) = self.pop_item(false) {
            let number = decode_integer(item);
            if number <= previous {
                // These are not ascending integers.
                return self.len;
            }
            rank += usize::from(number < Some(new));
            previous = number;
        }
        rank
    }

    /// The number of elements before this name and order (its hash, or its `score_order`).
    pub(crate) fn rank(&self, order: u64, name: &[u8]) -> usize {
        let mut candidates = *self;
        let mut rank = 0;
        loop {
            let (lower, mut upper) = candidates.split_at(candidates.len / 2);
            let Some(middle) = upper.pop(false) else { return rank };
            if (order_of(self.kind, middle.name(), middle.value()), middle.name()) < (order, name) {
                rank += lower.len + 1;
                candidates = upper;
            } else {
                candidates = lower;
            }
        }
    }

    /// A copy without the elements at `ranks`, and with an optional name and value in their place.
    pub(crate) fn splice(&self, ranks: Range<usize>, new: Option<[&[u8]; 2]>) -> Vec<u8> {
        let (before, rest) = self.split_at(ranks.start);
        let (_, after) = rest.split_at(ranks.len());
        let len = before.len + usize::from(new.is_some()) + after.len;
        let items = new.map(|[name, value]| encode_element(self.kind, name, value));
        let items = items.as_ref().map_or(&[][..], |items| &items[..width(self.kind)]);
        let added: usize = items.iter().map(|(header, payload)| header.len() + payload.len()).sum();

        // The table keeps this allocation, so it must have no spare capacity.
        let mut out = Vec::with_capacity(PREFIX_BYTES + before.bytes() + added + after.bytes());
        out.extend_from_slice(&prefix(self.kind, len));
        out.extend_from_slice(before.headers.as_flattened());
        items.iter().for_each(|(header, _)| out.extend_from_slice(header));
        out.extend_from_slice(after.headers.as_flattened());
        out.extend_from_slice(before.payloads);
        items.iter().for_each(|(_, payload)| out.extend_from_slice(payload));
        out.extend_from_slice(after.payloads);
        out
    }

    /// A copy with the elements of `other` appended.
    pub(crate) fn concat(&self, other: Self) -> Vec<u8> {
        let headers = [self.headers.as_flattened(), other.headers.as_flattened()];
        let prefix = prefix(self.kind, self.len + other.len);
        [&prefix, headers[0], headers[1], self.payloads, other.payloads].concat()
    }

    /// Builds the tree, which remembers the order.
    pub(crate) fn unpack(mut self) -> Collection {
        let mut collection = Collection::new(self.kind);
        let mut order = Order::of(self.kind);
        while let Some(member) = self.pop(false) {
            if self.kind == Kind::List {
                collection.insert_at(collection.len(), Element::new(0, member.name(), b""));
            } else if collection.put(member.name(), member.value())
                && let Some(order) = &mut order
            {
                order.push(member.name());
            }
        }
        collection.order = order;
        collection
    }
}

/// Packs a collection, or returns `None` if it exceeds the thresholds.
pub(crate) fn pack(collection: &Collection) -> Option<Vec<u8>> {
    let (kind, len) = (collection.kind, collection.len());
    if !fits(kind, len, header_bytes(kind, len), || 0) {
        return None;
    }
    let mut headers = Vec::with_capacity(len * width(kind));
    let mut payloads = Vec::new();
    let mut longest = 0;
    for element in collection.members() {
        if element.bytes() > ITEM_BYTES_MAX {
            return None;
        }
        let items = encode_element(kind, element.name(), element.value());
        for (header, payload) in &items[..width(kind)] {
            headers.push(*header);
            payloads.extend_from_slice(payload);
            longest = longest.max(payload.len());
        }
        if !fits(kind, len, header_bytes(kind, len) + payloads.len(), || longest) {
            return None;
        }
    }
    Some([&prefix(kind, len), headers.as_flattened(), &payloads].concat())
}

/// Whether a tree would certainly fit even if it were a third larger. Takes constant time.
pub(crate) fn fits_with_margin(collection: &Collection) -> bool {
    let (kind, len) = (collection.kind, collection.len());
    let bytes = header_bytes(kind, len) + collection.content_bytes();
    fits(kind, len + len / 3, bytes + bytes / 3, || usize::MAX)
}

fn fits(kind: Kind, len: usize, bytes: usize, longest_item: impl FnOnce() -> usize) -> bool {
    let len_max = match kind {
        Kind::String | Kind::Stream => return false,
        Kind::List => return bytes <= SMALL_BYTES,
        Kind::SortedSet => SMALL_LEN,
        Kind::Hash | Kind::Set => SHORT_ITEMS_LEN,
    };
    (len <= SMALL_LEN && bytes <= SMALL_BYTES)
        || (len <= len_max && longest_item() <= SHORT_ITEM_BYTES)
}

/// Whether untrusted bytes are exactly what [`pack`] returns for some non-empty collection.
pub(crate) fn is_valid(bytes: &[u8]) -> bool {
    let Some(packed) = Packed::parse(bytes) else { return false };
    let mut rest = packed;
    let has_score = |member: Member<'_>| member.value().len() == 8 && !member.score().is_nan();
    packed.len > 0
        && packed.fits()
        && payload_bytes(packed.headers) == packed.payloads.len()
        && (packed.kind != Kind::SortedSet || std::iter::from_fn(|| rest.pop(false)).all(has_score))
        && pack(&packed.unpack()).is_some_and(|repacked| repacked == bytes)
}

/// The number by which an element of a hash, set or sorted set is ordered.
pub(crate) fn order_of(kind: Kind, name: &[u8], value: &[u8]) -> u64 {
    if kind == Kind::SortedSet { score_order(decode_score(value)) } else { hash(name) }
}

/// The number of items per element.
fn width(kind: Kind) -> usize {
    if matches!(kind, Kind::Hash | Kind::SortedSet) { 2 } else { 1 }
}

fn prefix(kind: Kind, len: usize) -> [u8; PREFIX_BYTES] {
    let [low, high] = (len as u16).to_le_bytes();
    [kind as u8, low, high]
}

fn header_bytes(kind: Kind, len: usize) -> usize {
    len * width(kind) * size_of::<Header>()
}

#[inline]
fn payload_len(header: &Header) -> u16 {
    let header = u16::from_le_bytes(*header);
    if header < IMMEDIATE { header % INTEGER } else { 0 }
}

#[inline]
fn payload_bytes(headers: &[Header]) -> usize {
    headers.iter().map(|header| u32::from(payload_len(header))).sum::<u32>() as usize
}

fn encode_element<'a>(kind: Kind, name: &'a [u8], value: &'a [u8]) -> [(Header, Text<'a>); 2] {
    let value = match (kind == Kind::SortedSet).then(|| decode_score(value)) {
        Some(score) if (score as i64 as f64).to_bits() == score.to_bits() => {
            encode_integer(score as i64)
        }
        Some(_) => encode_bytes(value),
        None => encode_text(value),
    };
    [encode_text(name), value]
}

fn encode_text(text: &[u8]) -> (Header, Text<'_>) {
    // `parse_integer` accepts only the canonical spelling, so "007" remains a string.
    parse_integer(text).map_or_else(|| encode_bytes(text), encode_integer)
}

fn encode_bytes(bytes: &[u8]) -> (Header, Text<'_>) {
    debug_assert!(bytes.len() <= ITEM_BYTES_MAX);
    ((bytes.len() as u16).to_le_bytes(), Text::Borrowed(bytes))
}

fn encode_integer<'a>(number: i64) -> (Header, Text<'a>) {
    if let Ok(header @ IMMEDIATE..) = u16::try_from(number.saturating_add(IMMEDIATE_ZERO)) {
        return (header.to_le_bytes(), Text::Borrowed(b""));
    }
    let zigzag = ((number << 1) ^ (number >> 63)) as u64;
    let len = 8 - (zigzag.leading_zeros() / 8) as u16;
    ((INTEGER + len).to_le_bytes(), Text::little_endian(zigzag, len.into()))
}

#[inline]
fn decode_integer((header, payload): (Header, &[u8])) -> Option<i64> {
    match u16::from_le_bytes(header) {
        ..INTEGER => None,
        INTEGER..IMMEDIATE => {
            let zigzag = payload.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
            Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
        }
        header => Some(i64::from(header) - IMMEDIATE_ZERO),
    }
}

#[inline]
fn decode_text(item: (Header, &[u8])) -> Text<'_> {
    decode_integer(item).map_or(Text::Borrowed(item.1), Text::decimal)
}
