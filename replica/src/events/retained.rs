//! [`Retained`], the newest events, as checkpoints store them (rule F2).

use super::encoding::{last_place, pairs, take_record};
use super::position::{Place, Position};
use crate::client::outcome::Reason;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_consensus::{Slot, checksum};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The default of [`crate::NodeOptions::event_bytes_max`].
pub(crate) const EVENT_BYTES: usize = 64 << 20;
/// The same for a durable state machine, which stores the events with each of its commits.
pub(crate) const DURABLE_EVENT_BYTES: usize = 4 << 20;

/// What a run costs in addition to its bytes: its share of a page, and its entry in the index.
const RUN_OVERHEAD_BYTES: usize = 96;
/// Events are dropped a page at a time, which is at most this share of the limit.
const PAGES_MIN: usize = 16;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The number of topics for which we know exactly what was dropped.
const MARKS_MAX: usize = 32_768;

/// The blocks of consecutive slots. Checkpoints share pages, so that a clone is cheap.
#[derive(Clone, Default, Debug)]
pub(super) struct Page {
    pub(super) blocks: Vec<Bytes>,
    bytes: usize,
}

impl Page {
    pub(super) fn last_slot(&self) -> Slot {
        let last = self.blocks.last().and_then(|block| last_place(pairs(block).last()?.1));
        last.unwrap_or_default().0
    }
}

/// The newest events, and what is needed to tell whether a subscriber has missed older ones.
#[derive(Clone, Default, Debug)]
pub(crate) struct Retained {
    /// The ID of each cluster's part of the history, and the slot up to which positions from the
    /// previous era stay valid. It is empty until the protocol has events.
    eras: Vec<(u64, Slot)>,
    /// The last dropped event of each topic, by the hash of its name. A subscriber of a quiet topic
    /// has missed nothing, however many events of other topics were dropped.
    marks: Arc<BTreeMap<u64, Place>>,
    /// The newest mark that was forgotten. It stands in for the topics that have none.
    floor: Place,
    pub(super) pages: VecDeque<Arc<Page>>,
    bytes: usize,
}

/// How much of the limit `block` uses.
pub(super) fn cost(block: &[u8]) -> usize {
    block.len() + RUN_OVERHEAD_BYTES * pairs(block).count()
}

impl Retained {
    /// The size that counts toward the limit.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The current era, if there is one.
    pub(super) fn era(&self) -> Option<u64> {
        self.eras.last().map(|(era, _)| *era)
    }

    pub(super) fn begin_era(&mut self, id: u64, uncertain_after: Option<Slot>) {
        let newest = self.newest_slot();
        self.eras.push((id.max(1), uncertain_after.map_or(newest, |slot| slot.min(newest))));
    }

    /// The slot of the oldest event, or 0 if there is none.
    pub(super) fn oldest_slot(&self) -> Slot {
        let block = self.pages.front().and_then(|page| page.blocks.first());
        let oldest = block.and_then(|block| take_record(&mut pairs(block).next()?.1));
        oldest.map_or(Slot::ZERO, |record| record.place.0)
    }

    /// The slot of the newest event, which is always retained.
    pub(super) fn newest_slot(&self) -> Slot {
        self.pages.back().map_or(Slot::ZERO, |page| page.last_slot())
    }

    /// Whether there are so many topics that we may soon forget what was dropped of some.
    pub(super) fn is_forgetful(&self) -> bool {
        self.marks.len() >= MARKS_MAX / 4
    }

    /// Whether this replica knows the history that `position` is from.
    pub(super) fn knows(&self, position: Position) -> bool {
        position.era == 0 || self.eras.iter().any(|(era, _)| *era == position.era)
    }

    /// Fails unless we have every event of `topic` that follows `after`.
    pub(super) fn check(&self, topic: &[u8], after: Position) -> Result<(), Reason> {
        let era = self.era().unwrap_or_default();
        let mut successions = self.eras.iter().zip(self.eras.iter().skip(1));
        if let Some((_, &(_, shared))) = successions.find(|((old, _), _)| *old == after.era)
            && after.slot() > shared
        {
            let resume = Position { era, ..Position::after(shared) };
            return Err(Reason::EventsUndone { resume });
        }

        let place = self.marks.get(&checksum::of(topic)).copied().unwrap_or(self.floor);
        if after.place < place {
            return Err(Reason::EventsTrimmed { resume: Position { place, era } });
        }
        Ok(())
    }

    pub(super) fn push(&mut self, block: Bytes, bytes_max: usize) {
        let page_bytes = PAGE_BYTES_MAX.min(bytes_max / PAGES_MIN);
        let page = match self.pages.back_mut().filter(|page| page.bytes < page_bytes) {
            Some(page) => page,
            None => self.pages.push_back_mut(Arc::default()),
        };
        let (page, bytes) = (Arc::make_mut(page), cost(&block));
        page.blocks.push(block);
        page.bytes += bytes;
        self.bytes += bytes;
    }

    /// Drops the oldest page, and returns it.
    pub(super) fn pop(&mut self) -> Option<Arc<Page>> {
        let page = self.pages.pop_front()?;
        self.bytes -= page.bytes;
        Some(page)
    }

    /// Records that the events of `topic` up to `last` were dropped.
    pub(super) fn mark(&mut self, topic: &[u8], last: Place) {
        let marks = Arc::make_mut(&mut self.marks);
        marks.insert(checksum::of(topic), last);
        if marks.len() > MARKS_MAX {
            let mut places: Vec<Place> = marks.values().copied().collect();
            self.floor = self.floor.max(*places.select_nth_unstable(MARKS_MAX / 2).1);
            marks.retain(|_, place| *place > self.floor);
        }
    }

    /// Appends everything but the events. Little endian:
    ///
    /// ```text
    /// count u32, count * (era u64, last valid slot of the previous era u64)
    /// floor: slot u64, index u32
    /// (hash of a topic u64, slot u64, index u32)*
    /// ```
    pub(crate) fn put_head(&self, out: &mut BytesMut) {
        out.put_u32_le(self.eras.len() as u32);
        for (era, slot) in &self.eras {
            out.put_u64_le(*era);
            out.put_u64_le(slot.0);
        }
        self.floor.put(out);
        for (hash, place) in &*self.marks {
            out.put_u64_le(*hash);
            place.put(out);
        }
    }

    /// The inverse of [`Retained::put_head`].
    pub(crate) fn decode_head(mut bytes: Bytes) -> Option<Self> {
        let mut retained = Self::default();
        for _ in 0..bytes.try_get_u32_le().ok()? {
            let (era, slot) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
            retained.eras.push((era, Slot(slot)));
        }
        retained.floor = Place::take(&mut bytes)?;
        let marks = Arc::make_mut(&mut retained.marks);
        while !bytes.is_empty() {
            marks.insert(bytes.try_get_u64_le().ok()?, Place::take(&mut bytes)?);
        }
        Some(retained)
    }

    /// Removes the oldest page, and returns its runs for a checkpoint.
    pub(crate) fn take_runs(&mut self) -> Option<Vec<u8>> {
        Some(self.pop()?.blocks.concat())
    }

    /// Adds what [`Retained::take_runs`] has returned. `None` if the bytes are invalid.
    pub(crate) fn add_runs(&mut self, runs: Bytes) -> Option<()> {
        let mut rest = &runs[..];
        while !rest.is_empty() {
            quorate_consensus::batch::take_item(&mut rest)?;
            last_place(quorate_consensus::batch::take_item(&mut rest)?)?;
        }
        self.push(runs, 0);
        Some(())
    }
}
