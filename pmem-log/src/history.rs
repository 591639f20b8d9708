//! The oldest segments of a log, which recovery skips if the caller needs none of their entries.
//!
//! Recovery treats them as if they were trimmed, which is safe for the same reasons. They stay part
//! of the log, for offline tools and until they are really trimmed, but are not in its index.

use crate::api::Needed;
use crate::format::{Geometry, HEADER_BYTES, Header};
use crate::medium::{Area, read_padded};
use crate::recovery::Segment;
use crate::scan::Present;
use crate::superblock::Superblock;
use quorate_consensus::Slot;

/// The skipped segments, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Skipped {
    pub(crate) segments: Vec<Segment>,
    /// The first slot of each.
    pub(crate) first_slots: Vec<Slot>,
}

/// Removes the segments that recovery can skip from the front of `present`.
///
/// This reads one header per segment, which bounds the slots of all earlier records. If a header or
/// a file is missing, nothing is skipped, so that the scan reports the corruption.
pub(crate) fn skip(superblock: &Superblock, present: &mut Vec<Present>, needed: Needed) -> Skipped {
    let geometry = superblock.geometry();
    let tail = needed.tail_bytes.div_ceil(geometry.segment_bytes);
    // Without a watermark, we cannot tell which records are durable.
    if needed.first == Slot::ZERO || superblock.watermark_lost {
        return Skipped::default();
    }

    let mut first_slots = Vec::new();
    let mut expected = superblock.first_segment;
    for Present { number, area } in present.iter() {
        let position = geometry.position(*number, geometry.first_offset());
        let is_in_tail = (superblock.last_segment + 1).saturating_sub(*number) < tail;
        if is_in_tail || position >= superblock.durable {
            break;
        }
        let header = first_header(geometry, *number, area.as_ref()).filter(|_| *number == expected);
        let Some(highest) = header.and_then(|header| header.highest_before()) else {
            return Skipped::default();
        };
        if highest >= needed.first {
            break;
        }
        // A repair can lower the highest slot.
        first_slots.iter_mut().for_each(|first: &mut Slot| *first = highest.next().min(*first));
        first_slots.push(highest.next());
        expected += geometry.extent(area.bytes()) / geometry.segment_bytes;
    }

    // The scan begins with the last of these segments.
    let ends = first_slots.iter().skip(1);
    let segment = |(Present { number, area }, end): (Present, &Slot)| Segment {
        number,
        area: Some(area),
        last_slot: end.previous(),
    };
    let segments = present.drain(..ends.len()).zip(ends).map(segment).collect();
    first_slots.pop();
    Skipped { segments, first_slots }
}

/// The header of a segment's first record, if it is readable and valid.
pub(crate) fn first_header(geometry: Geometry, number: u64, area: &dyn Area) -> Option<Header> {
    let mut bytes = [0; HEADER_BYTES];
    read_padded(area, geometry.first_offset(), &mut bytes).ok()?;
    Header::decode(&bytes, &geometry, geometry.position(number, geometry.first_offset()))
}
