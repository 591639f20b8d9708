//! The one encoding of events, for memory, checkpoints and the client protocol.
//!
//! ```text
//! block  = run*                              (the events of one slot)
//! run    = topic item, records item          (consecutive events of one topic)
//! record = slot u64, index u32, payload item
//! ```
//! Items are length-prefixed, as in [`quorate_consensus::batch`].

use super::position::Place;
use crate::arena;
use bytes::{Bytes, BytesMut};
use quorate_consensus::Slot;
use quorate_consensus::batch::{put_item, put_varint, take_item};
use std::iter::from_fn;

/// A run ends before it exceeds this size, so that a subscriber can take a large slot in pieces.
const RUN_BYTES: usize = 32 << 10;
const PLACE_BYTES: usize = 12;

/// The topic and the payload of each event in `emitted`, which alternates their items.
pub(crate) fn pairs(mut emitted: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    from_fn(move || Some((take_item(&mut emitted)?, take_item(&mut emitted)?)))
}

/// Encodes the events that `slot` has `emitted` as a block in `arena`.
pub(crate) fn encode_block(slot: Slot, emitted: &[u8], arena: &mut BytesMut) -> Bytes {
    let mut events: Vec<_> = pairs(emitted).zip(0..).collect();
    events.sort_by_key(|((topic, _), _)| *topic);
    let record_bytes =
        |payload: &[u8]| PLACE_BYTES + crate::client::commands::item_bytes(payload.len());

    let mut rest = &events[..];
    while let Some(&((topic, _), _)) = rest.first() {
        let (mut count, mut length) = (0, 0);
        while let Some(((next_topic, payload), _)) = rest.get(count)
            && *next_topic == topic
            && (count == 0 || length + record_bytes(payload) <= RUN_BYTES)
        {
            count += 1;
            length += record_bytes(payload);
        }

        arena::reserve(arena, topic.len() + length + 20);
        put_item(arena, topic);
        put_varint(arena, length as u64);
        for &((_, payload), index) in &rest[..count] {
            Place(slot, index).put(arena);
            put_item(arena, payload);
        }
        rest = &rest[count..];
    }
    arena::take(arena)
}

/// Takes the place and the payload of the next event off `records`.
#[inline]
pub(crate) fn take_record<'a>(records: &mut &'a [u8]) -> Option<(Place, &'a [u8])> {
    Some((Place::take(records)?, take_item(records)?))
}

/// The place of the last event. `None` unless `records` consists of one or more whole records.
pub(crate) fn last_place(mut records: &[u8]) -> Option<Place> {
    loop {
        let (place, _) = take_record(&mut records)?;
        if records.is_empty() {
            return Some(place);
        }
    }
}
