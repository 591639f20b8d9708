//! The most recent part of the log, kept in memory.

use crate::{Ballot, Entry, Run, Slot, Value, requires};
use alloc::collections::{VecDeque, vec_deque};
use alloc::vec::Vec;

/// A run of consecutive entries. It holds everything above the commit slot, plus as many earlier
/// entries as the cache limit allows, for followers that are slightly behind.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    first: Slot,
    entries: VecDeque<(Ballot, Value)>,
    bytes: usize,
}

impl Window {
    /// An empty window that starts at `first`.
    pub(crate) fn starting_at(first: Slot) -> Self {
        Self { first, entries: VecDeque::new(), bytes: 0 }
    }

    /// The first slot. If the window is empty, the slot of the next entry.
    pub(crate) fn first(&self) -> Slot {
        self.first
    }

    /// The last slot. If the window is empty, the slot before `first`.
    pub(crate) fn last(&self) -> Slot {
        Slot(self.first.0 + self.entries.len() as u64 - 1)
    }

    /// Total payload bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The ballot and value in `slot`.
    pub(crate) fn get(&self, slot: Slot) -> Option<&(Ballot, Value)> {
        let index = slot.0.checked_sub(self.first.0)?;
        self.entries.get(usize::try_from(index).ok()?)
    }

    /// Replaces the entry of `slot`, or appends one.
    ///
    /// # Panics
    /// If this would leave a gap.
    #[inline(always)]
    pub(crate) fn put(&mut self, slot: Slot, ballot: Ballot, value: Value) {
        requires!(
            always,
            A3,
            slot >= self.first && slot <= self.last().next(),
            "the log window has no gaps"
        );
        self.bytes += value.bytes.len();
        let index = (slot.0 - self.first.0) as usize;
        match self.entries.get_mut(index) {
            Some(held) => {
                self.bytes -= held.1.bytes.len();
                *held = (ballot, value);
            }
            None => self.entries.push_back((ballot, value)),
        }
    }

    /// Drops entries up to `keep_above` from the front, until at most `bytes_max` payload bytes and
    /// `slots_max` slots remain.
    pub(crate) fn shrink(&mut self, keep_above: Slot, bytes_max: usize, slots_max: usize) {
        while self.first <= keep_above && (self.bytes > bytes_max || self.entries.len() > slots_max)
        {
            let Some((_, value)) = self.entries.pop_front() else { break };
            self.bytes -= value.bytes.len();
            self.first = self.first.next();
        }
    }

    /// Drops everything below `first`, which becomes the first slot.
    pub(crate) fn begin_at(&mut self, first: Slot) {
        while self.first < first {
            let Some((_, value)) = self.entries.pop_front() else {
                self.first = first;
                return;
            };
            self.bytes -= value.bytes.len();
            self.first = self.first.next();
        }
    }

    /// Drops the entries from `slot` on.
    pub(crate) fn truncate(&mut self, slot: Slot) {
        while self.last() >= slot {
            let Some((_, value)) = self.entries.pop_back() else { break };
            self.bytes -= value.bytes.len();
        }
    }

    /// The ballots of the slots from `from` on.
    pub(crate) fn runs(&self, from: Slot) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        let from = from.max(self.first);
        let skip = (from.0 - self.first.0) as usize;
        for (index, (ballot, _)) in self.entries.iter().enumerate().skip(skip) {
            let slot = Slot(self.first.0 + index as u64);
            match runs.last_mut() {
                Some(run) if run.ballot == *ballot => run.last = slot,
                _ => runs.push(Run { first: slot, last: slot, ballot: *ballot }),
            }
        }
        runs
    }

    /// The values of `first..=last`, which the window must contain.
    #[inline(always)]
    pub(crate) fn values(&self, first: Slot, last: Slot) -> impl Iterator<Item = &Value> + Clone {
        self.range(first, last).map(|(_, value)| value)
    }

    /// The ballots and values of `first..=last`, which the window must contain.
    #[inline(always)]
    pub(crate) fn range(&self, first: Slot, last: Slot) -> vec_deque::Iter<'_, (Ballot, Value)> {
        let start = (first.0 - self.first.0) as usize;
        let end = (last.0 + 1 - self.first.0) as usize;
        self.entries.range(start..end)
    }

    /// Returns consecutive entries from `first` up to at most `last`. They total at most
    /// `bytes_max` bytes, except that the first entry is always included if the window has it.
    pub(crate) fn entries(&self, first: Slot, last: Slot, bytes_max: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut slot = first;
        while slot <= last {
            let Some((ballot, value)) = self.get(slot) else { break };
            bytes += value.bytes.len() + Self::ENTRY_OVERHEAD_BYTES;
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(Entry { slot, ballot: *ballot, value: value.clone() });
            slot = slot.next();
        }
        entries
    }

    /// Upper bound for the header of an entry in a message.
    pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 32;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, ValueKind};
    use bytes::Bytes;

    fn value(length: usize) -> Value {
        let bytes = Bytes::from(alloc::vec![7u8; length]);
        Value { kind: ValueKind::Commands, checksum: 0, bytes: bytes.into() }
    }

    fn ballot(round: u64) -> Ballot {
        Ballot { round, node: NodeId(1) }
    }

    #[test]
    fn bytes_are_counted_after_every_change() {
        let mut window = Window::starting_at(Slot(5));
        assert_eq!(window.last(), Slot(4));
        for slot in 5..=8 {
            window.put(Slot(slot), ballot(1), value(10));
        }
        window.put(Slot(7), ballot(2), value(3));
        assert_eq!((window.bytes(), window.last()), (33, Slot(8)));
        window.shrink(Slot(6), 0, 0);
        assert_eq!((window.first(), window.bytes()), (Slot(7), 13));
        window.truncate(Slot(8));
        assert_eq!((window.last(), window.bytes()), (Slot(7), 3));
        window.truncate(Slot(1));
        assert_eq!((window.first(), window.last(), window.bytes()), (Slot(7), Slot(6), 0));
    }

    #[test]
    fn runs_group_slots_by_ballot() {
        let mut window = Window::starting_at(Slot(1));
        for (slot, round) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 1)] {
            window.put(Slot(slot), ballot(round), value(1));
        }
        let runs = window.runs(Slot(2));
        let spans: Vec<_> = runs.iter().map(|r| (r.first.0, r.last.0, r.ballot.round)).collect();
        assert_eq!(spans, [(2, 2, 1), (3, 4, 2), (5, 5, 1)]);
        assert!(window.runs(Slot(6)).is_empty());
    }

    #[test]
    fn entries_include_at_least_one() {
        let mut window = Window::starting_at(Slot(1));
        window.put(Slot(1), ballot(1), value(1000));
        window.put(Slot(2), ballot(1), value(1000));
        assert_eq!(window.entries(Slot(1), Slot(2), 1).len(), 1);
        assert_eq!(window.entries(Slot(1), Slot(2), 5000).len(), 2);
        assert_eq!(window.entries(Slot(3), Slot(9), 5000).len(), 0);
    }
}
