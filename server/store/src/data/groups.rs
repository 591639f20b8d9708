//! Stores a stream's consumer groups as records in a single sorted tree.
//!
//! Groups are numbered starting at 1. A record's `order` is four times its group's number `n`, plus
//! the record type. This makes every list a contiguous range in the tree, so its length is just the
//! difference between two ranks.
//!
//! | order | name | value |
//! | --- | --- | --- |
//! | 0 | group | its number |
//! | 4n | | last delivered ID; entries read |
//! | 4n + 1 | consumer | when it was last seen |
//! | 4n + 2 | ID of a pending entry | delivery time; delivery count; consumer |
//! | 4n + 3 | length of the consumer's name; consumer; ID of a pending entry | |
//!
//! Each pending entry has two records, one in its group's list and one in its consumer's list. They
//! are always added and removed together.
//!
//! Numbers are stored as eight big-endian bytes, so that sorting by bytes also sorts by ID. Records
//! are not validated on restore. Missing bytes read as 0, so that a corrupt record cannot cause a
//! panic.

use crate::data::collection::{Collection, StreamId, id_of};
use crate::data::tree::Element;
use std::ops::Range;

const STATE: u64 = 0;
const CONSUMER: u64 = 1;
const PENDING: u64 = 2;
const OWNED: u64 = 3;
const ID_BYTES: usize = 16;

/// A consumer group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    /// The order of its first record.
    base: u64,
    /// The newest ID that it has delivered.
    pub(crate) last_id: StreamId,
    /// How many entries were ever added to the stream up to `last_id`, if known.
    pub(crate) read: Option<u64>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pending<'a> {
    pub(crate) id: StreamId,
    pub(crate) consumer: &'a [u8],
    /// The last delivery, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    pub(crate) deliveries: u64,
}

fn encode<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.map(u64::to_be_bytes).concat()
}

fn decode<const N: usize>(bytes: &[u8]) -> [u64; N] {
    let (words, _) = bytes.as_chunks();
    std::array::from_fn(|index| words.get(index).map_or(0, |word| u64::from_be_bytes(*word)))
}

/// Builds the record name for a pending entry in a consumer's list, or in the group's list if
/// `consumer` is `None`. The length prefix keeps two consumers' lists apart when one name is a
/// prefix of the other.
fn pending_name(consumer: Option<&[u8]>, id: StreamId) -> Vec<u8> {
    let id = encode(id.into());
    let Some(consumer) = consumer else { return id };
    [&encode([consumer.len() as u64]), consumer, &id].concat()
}

fn pending_of(record: &Element) -> Pending<'_> {
    let [time_ms, deliveries] = decode(record.value());
    let consumer = record.value().get(2 * size_of::<u64>()..).unwrap_or_default();
    Pending { id: decode(record.name()).into(), consumer, time_ms, deliveries }
}

impl Collection {
    fn record(&self, order: u64, name: &[u8]) -> Option<&Element> {
        self.groups().get(self.groups().search(order, name).ok()?)
    }

    fn take_record(&mut self, order: u64, name: &[u8]) -> Option<Element> {
        let rank = self.groups().search(order, name).ok()?;
        Some(self.remove_record(rank))
    }

    /// The ranks of the records from one order to another.
    fn record_ranks(&self, first: u64, last: u64) -> Range<usize> {
        let groups = self.groups();
        groups.rank(first, b"")
            ..last.checked_add(1).map_or(groups.len(), |end| groups.rank(end, b""))
    }

    pub(crate) fn group(&self, name: &[u8]) -> Option<Group> {
        self.record(0, name).map(|record| self.group_of(record))
    }

    fn group_of(&self, record: &Element) -> Group {
        let [number] = decode(record.value());
        let base = number.max(1) << 2;
        let state = self.record(base + STATE, b"").map(Element::value).unwrap_or_default();
        let [time, sequence, read] = decode(state);
        Group { base, last_id: (time, sequence), read: Some(read).filter(|it| *it != u64::MAX) }
    }

    /// Returns the number of groups, and an iterator over their names and states, sorted by name.
    pub(crate) fn all_groups(&self) -> (usize, impl Iterator<Item = (&[u8], Group)>) {
        let ranks = self.record_ranks(0, 0);
        let records = self.groups().range(ranks.clone(), false);
        (ranks.len(), records.map(|record| (record.name(), self.group_of(record))))
    }

    /// Adds a group with a new name.
    pub(crate) fn add_group(&mut self, name: &[u8], last_id: StreamId, read: Option<u64>) -> Group {
        let last = self.groups().range(0..usize::MAX, true).next();
        let number = last.map_or(0, |record| record.order >> 2) + 1;
        self.put_record(Element::new(0, name, &encode([number])));
        let group = Group { base: number << 2, last_id, read };
        self.update_group(group);
        group
    }

    pub(crate) fn update_group(&mut self, Group { base, last_id, read }: Group) {
        let state = encode([last_id.0, last_id.1, read.unwrap_or(u64::MAX)]);
        self.put_record(Element::new(base + STATE, b"", &state));
    }

    /// The number of records that [`Collection::remove_group`] removes.
    pub(crate) fn record_count(&self, group: Group) -> usize {
        self.record_ranks(group.base, group.base + OWNED).len()
    }

    pub(crate) fn remove_group(&mut self, name: &[u8], group: Group) {
        for rank in self.record_ranks(group.base, group.base + OWNED).rev() {
            self.remove_record(rank);
        }
        self.take_record(0, name);
    }

    pub(crate) fn has_consumer(&self, group: Group, name: &[u8]) -> bool {
        self.record(group.base + CONSUMER, name).is_some()
    }

    /// When a consumer last read or claimed.
    pub(crate) fn seen_ms(&self, group: Group, name: &[u8]) -> Option<u64> {
        self.record(group.base + CONSUMER, name).map(|record| decode::<1>(record.value())[0])
    }

    /// Returns the number of consumers, and an iterator over their names and the time each last
    /// read or claimed, sorted by name.
    pub(crate) fn consumers(&self, group: Group) -> (usize, impl Iterator<Item = (&[u8], u64)>) {
        let ranks = self.record_ranks(group.base + CONSUMER, group.base + CONSUMER);
        let records = self.groups().range(ranks.clone(), false);
        (ranks.len(), records.map(|record| (record.name(), decode::<1>(record.value())[0])))
    }

    /// Adds a consumer, or updates its time.
    pub(crate) fn put_consumer(&mut self, group: Group, name: &[u8], seen_ms: u64) {
        self.put_record(Element::new(group.base + CONSUMER, name, &encode([seen_ms])));
    }

    /// Removes a consumer with its pending entries.
    pub(crate) fn remove_consumer(&mut self, group: Group, name: &[u8]) {
        let ids: Vec<_> = self.pending_from(group, Some(name), (0, 0)).map(|it| it.id).collect();
        for id in ids {
            self.remove_pending(group, id);
        }
        self.take_record(group.base + CONSUMER, name);
    }

    pub(crate) fn pending(&self, group: Group, id: StreamId) -> Option<Pending<'_>> {
        self.record(group.base + PENDING, &pending_name(None, id)).map(pending_of)
    }

    fn pending_ranks(
        &self,
        group: Group,
        consumer: Option<&[u8]>,
        first: StreamId,
    ) -> Range<usize> {
        let order = group.base + if consumer.is_some() { OWNED } else { PENDING };
        let start = self.groups().search(order, &pending_name(consumer, first));
        let end = self.groups().search(order, &pending_name(consumer, (u64::MAX, u64::MAX)));
        start.unwrap_or_else(|rank| rank)..end.map_or_else(|rank| rank, |rank| rank + 1)
    }

    /// The number of pending entries of a group, or of one of its consumers.
    pub(crate) fn pending_count(&self, group: Group, consumer: Option<&[u8]>) -> usize {
        self.pending_ranks(group, consumer, (0, 0)).len()
    }

    /// Iterates over the pending entries of a group or of one of its consumers, starting at the
    /// given ID.
    pub(crate) fn pending_from<'a>(
        &'a self,
        group: Group,
        consumer: Option<&[u8]>,
        first: StreamId,
    ) -> impl Iterator<Item = Pending<'a>> + use<'a> {
        let records = self.groups().range(self.pending_ranks(group, consumer, first), false);
        records.filter_map(move |record| match record.order - group.base {
            PENDING => Some(pending_of(record)),
            _ => self.pending(group, decode(record.name().last_chunk::<ID_BYTES>()?).into()),
        })
    }

    /// The ID of the newest pending entry.
    pub(crate) fn last_pending(&self, group: Group) -> Option<StreamId> {
        let mut records = self.groups().range(self.pending_ranks(group, None, (0, 0)), true);
        records.next().map(|record| pending_of(record).id)
    }

    /// Adds a pending entry, or replaces the one with its ID.
    pub(crate) fn put_pending(&mut self, group: Group, pending: Pending<'_>) {
        let Pending { id, consumer, time_ms, deliveries } = pending;
        self.remove_pending(group, id);
        let value = [&encode([time_ms, deliveries]), consumer].concat();
        self.put_record(Element::new(group.base + PENDING, &pending_name(None, id), &value));
        self.put_record(Element::new(group.base + OWNED, &pending_name(Some(consumer), id), b""));
    }

    /// Removes a pending entry, and returns whether it existed.
    pub(crate) fn remove_pending(&mut self, group: Group, id: StreamId) -> bool {
        let Some(record) = self.take_record(group.base + PENDING, &pending_name(None, id)) else {
            return false;
        };
        let name = pending_name(Some(pending_of(&record).consumer), id);
        self.take_record(group.base + OWNED, &name);
        true
    }

    /// The ID of the oldest entry; 0-0 without entries.
    pub(crate) fn first_id(&self) -> StreamId {
        self.get(0).as_deref().map_or((0, 0), id_of)
    }

    /// Whether `XDEL` may have removed an entry that is at or after `id`, and after the oldest
    /// entry.
    fn has_gap_from(&self, id: StreamId) -> bool {
        self.len() > 0 && self.deleted_id >= self.first_id().max(id)
    }

    /// How many entries were ever added to the stream up to `id`, if that can be derived from the
    /// stream's first and last entries. We return a value in the same cases as Redis 7.0.
    pub(crate) fn position_of(&self, id: StreamId) -> Option<u64> {
        if self.added == 0 || id == self.last_id || (self.len() == 0 && id < self.last_id) {
            return Some(self.added);
        }
        let trimmed = self.added.saturating_sub(self.len() as u64);
        let is_known = id <= self.first_id() && !self.has_gap_from((0, 0));
        is_known.then(|| trimmed + u64::from(id == self.first_id()))
    }

    /// Returns the group's state after it has delivered the entry `id`.
    pub(crate) fn advanced(&self, group: Group, id: StreamId) -> Group {
        let counted = if self.has_gap_from(id) { None } else { group.read.map(|read| read + 1) };
        Group { last_id: id, read: counted.or_else(|| self.position_of(id)), ..group }
    }

    /// The number of entries that a group has not delivered, if that is known.
    pub(crate) fn lag(&self, group: Group) -> Option<u64> {
        let is_count_valid = self.added > 0 && !self.has_gap_from(group.last_id);
        let read = if is_count_valid { group.read } else { None };
        Some(self.added.wrapping_sub(read.or_else(|| self.position_of(group.last_id))?))
    }
}
