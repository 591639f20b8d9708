//! The index, which maps each slot to the position of its newest record.
//!
//! Slots are nearly always appended in order, so one slot's record directly follows the previous
//! one's, with only promises and padding in between. The index therefore needs only one entry, a
//! [`Run`], for up to [`RUN_SLOTS_MAX`] slots. It stores the first record's position, and readers
//! find the others by stepping from header to header.

use quorate_consensus::Slot;
use std::collections::BTreeMap;

/// The longest run, and so the most headers that a reader has to step over.
const RUN_SLOTS_MAX: u64 = 64;

/// A run of consecutive slots. Its first slot is the key in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Run {
    /// The last slot, inclusive.
    pub(crate) last: u64,
    pub(crate) place: Place,
}

/// The location of a run's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// The record of `slot` is at `position`. `slot` is not above the first slot of the run, and
    /// the other records follow in the same segment.
    Written { slot: u64, position: u64 },
    /// The newest records are lost.
    Corrupt,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    runs: BTreeMap<u64, Run>,
    /// The first slot of the run that the next append can extend.
    open: Option<u64>,
}

impl Index {
    /// Starts a new run with the next record, which belongs to another segment or opening.
    pub(crate) fn break_run(&mut self) {
        self.open = None;
    }

    /// Adds `slot`'s newest record, which comes after all other records.
    pub(crate) fn insert(&mut self, slot: Slot, position: u64) {
        let slot = slot.0;
        // The usual case: the slot continues the last run.
        if let Some(mut last) = self.runs.last_entry()
            && self.open == Some(*last.key())
            && last.get().last + 1 == slot
            && slot - *last.key() < RUN_SLOTS_MAX
        {
            last.get_mut().last = slot;
            return;
        }

        let beyond = self.runs.last_key_value().is_none_or(|(_, run)| run.last < slot);
        if !beyond {
            self.carve(slot, slot);
        }

        if let Some((first, run)) =
            self.open.and_then(|first| Some((first, self.runs.get_mut(&first)?)))
            && run.last + 1 == slot
            && slot - first < RUN_SLOTS_MAX
        {
            run.last = slot;
            return;
        }

        self.open = Some(slot);
        let place = Place::Written { slot, position };
        self.runs.insert(slot, Run { last: slot, place });
    }

    /// Marks the newest records of these slots as lost. Both bounds are inclusive.
    pub(crate) fn mark_corrupt(&mut self, first: Slot, last: Slot) {
        if first <= last {
            self.carve(first.0, last.0);
            self.runs.insert(first.0, Run { last: last.0, place: Place::Corrupt });
            self.open = None;
        }
    }

    /// Removes the slots above `last`.
    pub(crate) fn truncate(&mut self, last: Slot) {
        self.carve(last.next().0, u64::MAX);
        self.open = None;
    }

    /// Removes the slots `low..=high` from all runs.
    fn carve(&mut self, low: u64, high: u64) {
        while let Some((&first, &run)) = self.runs.range(..=high).next_back() {
            if run.last < low {
                return;
            }

            self.runs.remove(&first);
            if self.open == Some(first) {
                self.open = None;
            }

            if run.last > high {
                self.runs.insert(high + 1, run);
            }

            if first < low {
                self.runs.insert(first, Run { last: low - 1, ..run });
            }

            if first <= low {
                return;
            }
        }
    }

    /// The run that contains `slot`.
    pub(crate) fn find(&self, slot: Slot) -> Option<Run> {
        let (_, run) = self.runs.range(..=slot.0).next_back()?;
        (run.last >= slot.0).then_some(*run)
    }

    /// The runs that contain slots from `slot` on, each with its first slot.
    pub(crate) fn runs_from(&self, slot: Slot) -> impl Iterator<Item = (Slot, Run)> {
        let start = self.runs.range(..=slot.0).next_back().map_or(slot.0, |(first, _)| *first);
        let runs = self.runs.range(start..).filter(move |(_, run)| run.last >= slot.0);
        runs.map(|(first, run)| (Slot(*first), *run))
    }

    /// Adds a run of another index.
    pub(crate) fn insert_run(&mut self, first: Slot, run: Run) {
        self.runs.insert(first.0, run);
    }

    /// Adds all runs of an index of later records.
    pub(crate) fn overlay(&mut self, newer: &Self) {
        for (first, run) in &newer.runs {
            self.carve(*first, run.last);
            self.runs.insert(*first, *run);
        }
    }

    /// Whether a slot of the range is lost.
    pub(crate) fn is_corrupt(&self, first: Slot, last: Slot) -> bool {
        let runs = self.runs.range(..=last.0).rev();
        let mut overlapping = runs.take_while(|(_, run)| run.last >= first.0);
        overlapping.any(|(_, run)| run.place == Place::Corrupt)
    }

    /// The lowest lost slot from `from` on.
    pub(crate) fn first_corrupt(&self, from: Slot) -> Option<Slot> {
        let mut runs = self.runs.iter();
        let found = runs.find(|(_, run)| run.place == Place::Corrupt && run.last >= from.0);
        found.map(|(first, _)| Slot(*first).max(from))
    }

    pub(crate) fn first(&self) -> Option<Slot> {
        self.runs.first_key_value().map(|(first, _)| Slot(*first))
    }

    /// The lowest slot such that no slot from there up to `last` is missing or lost.
    pub(crate) fn first_without_a_hole(&self, last: Slot) -> Slot {
        let mut first = last.next().0;
        for (start, run) in self.runs.range(..=last.0).rev() {
            if run.last + 1 < first || run.place == Place::Corrupt {
                break;
            }
            first = *start;
        }
        Slot(first)
    }

    pub(crate) fn last(&self) -> Option<Slot> {
        self.runs.last_key_value().map(|(_, run)| Slot(run.last))
    }

    /// Removes the records below `position`, and the corrupt slots below `below`.
    pub(crate) fn trim(&mut self, position: u64, below: Slot) {
        self.runs.retain(|_, run| match run.place {
            Place::Written { position: at, .. } => at >= position,
            Place::Corrupt => run.last >= below.0,
        });
        self.open = self.open.filter(|open| self.runs.contains_key(open));
    }

    /// The number of runs.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.runs.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_million_consecutive_slots_take_one_run_per_64() {
        let mut index = Index::default();
        for slot in 1..=1_000_000 {
            index.insert(Slot(slot), slot * 100);
        }
        assert_eq!(index.len() as u64, 1_000_000_u64.div_ceil(RUN_SLOTS_MAX));
        assert_eq!((index.first(), index.last()), (Some(Slot(1)), Some(Slot(1_000_000))));
    }

    proptest! {
        /// Compares the index with a map from each slot to its newest record. Stepping from the
        /// start of a run over the records appended after it must reach the newest record.
        #[test]
        fn the_run_of_a_slot_leads_to_its_newest_record(
            steps in proptest::collection::vec((0u8..8, 1u64..150), 1..300),
        ) {
            let mut index = Index::default();
            let mut records: Vec<u64> = Vec::new();
            let mut newest: BTreeMap<u64, Option<usize>> = BTreeMap::new();
            let mut next = 1;
            for (what, slot) in steps {
                match what {
                    0 => next = slot,
                    1 => index.break_run(),
                    2 => {
                        index.mark_corrupt(Slot(slot), Slot(slot + 3));
                        newest.extend((slot..=slot + 3).map(|slot| (slot, None)));
                    }
                    _ => {
                        index.insert(Slot(next), records.len() as u64);
                        newest.insert(next, Some(records.len()));
                        records.push(next);
                        next += 1;
                    }
                }
            }

            for slot in 0..200 {
                let found = index.find(Slot(slot)).map(|run| match run.place {
                    Place::Corrupt => None,
                    Place::Written { slot: anchor, position } => {
                        Some((position + slot - anchor) as usize)
                    }
                });
                prop_assert_eq!(found, newest.get(&slot).copied(), "slot {}", slot);
                if let Some(Some(record)) = found {
                    prop_assert_eq!(records[record], slot);
                }
            }

            prop_assert_eq!(index.first().map(|s| s.0), newest.keys().next().copied());
            prop_assert_eq!(index.last().map(|s| s.0), newest.keys().next_back().copied());
        }
    }
}
