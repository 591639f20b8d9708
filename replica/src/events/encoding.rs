//! The one encoding of events, for memory, checkpoints and the client protocol.
//!
//! ```text
//! block  = run*                              (the events of one slot)
//! run    = topic item, records item          (consecutive events of one topic)
//! record = slot u64, index u32, payload item, outline item?
//! ```
//! Items are length-prefixed, as in [`quorate_consensus::batch`]. A typed event has an outline of
//! its type, which the highest bit of the index announces.

use super::position::Place;
use crate::arena;
use crate::client::commands::item_bytes;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Slot;
use quorate_consensus::batch::{put_item, put_varint, take_item};
use std::iter::from_fn;

/// A run ends before it exceeds this size, so that a subscriber can take a large slot in pieces.
const RUN_BYTES: usize = 32 << 10;
const PLACE_BYTES: usize = 12;
const HAS_OUTLINE: u32 = 1 << 31;

/// An event without its topic.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) place: Place,
    pub(crate) payload: &'a [u8],
    /// Empty if it has none.
    pub(crate) outline: &'a [u8],
}

impl Record<'_> {
    fn bytes(&self) -> usize {
        let outline = if self.outline.is_empty() { 0 } else { item_bytes(self.outline.len()) };
        PLACE_BYTES + item_bytes(self.payload.len()) + outline
    }

    fn put(&self, out: &mut BytesMut) {
        let Place(slot, index) = self.place;
        Place(slot, if self.outline.is_empty() { index } else { index | HAS_OUTLINE }).put(out);
        put_item(out, self.payload);
        if !self.outline.is_empty() {
            put_item(out, self.outline);
        }
    }
}

/// The topic and the payload of each event in `emitted`, which alternates their items.
pub(crate) fn pairs(mut emitted: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    from_fn(move || Some((take_item(&mut emitted)?, take_item(&mut emitted)?)))
}

/// Encodes the events that `slot` has `emitted`, with their `outlines`, as a block in `arena`.
pub(crate) fn encode_block(
    slot: Slot,
    emitted: &[u8],
    mut outlines: &[u8],
    arena: &mut BytesMut,
) -> Bytes {
    let with_topic = |((topic, payload), index)| {
        let outline = take_item(&mut outlines).unwrap_or_default();
        (topic, Record { place: Place(slot, index), payload, outline })
    };
    let mut events: Vec<_> = pairs(emitted).zip(0..).map(with_topic).collect();
    events.sort_by_key(|(topic, _)| *topic);

    let mut rest = &events[..];
    while let Some(&(topic, _)) = rest.first() {
        let (mut count, mut length) = (0, 0);
        while let Some((next_topic, record)) = rest.get(count)
            && *next_topic == topic
            && (count == 0 || length + record.bytes() <= RUN_BYTES)
        {
            count += 1;
            length += record.bytes();
        }

        arena::reserve(arena, topic.len() + length + 20);
        put_item(arena, topic);
        put_varint(arena, length as u64);
        rest[..count].iter().for_each(|(_, record)| record.put(arena));
        rest = &rest[count..];
    }
    arena::take(arena)
}

/// Takes the next event off `records`.
#[inline]
pub(crate) fn take_record<'a>(records: &mut &'a [u8]) -> Option<Record<'a>> {
    let (Place(slot, index), payload) = (Place::take(records)?, take_item(records)?);
    let outline = if index & HAS_OUTLINE == 0 { &[] } else { take_item(records)? };
    Some(Record { place: Place(slot, index & !HAS_OUTLINE), payload, outline })
}

/// The place of the last event. `None` unless `records` consists of one or more whole records.
pub(crate) fn last_place(mut records: &[u8]) -> Option<Place> {
    loop {
        let place = take_record(&mut records)?.place;
        if records.is_empty() {
            return Some(place);
        }
    }
}
