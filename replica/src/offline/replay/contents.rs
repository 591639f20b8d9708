//! Which states a replay can reach with the checkpoints and the log of a directory.

use crate::checkpoint::{Head, read_head};
use crate::offline::replay_error::ReplayError;
use quorate_consensus::Slot;
use quorate_pmem_log::{Checkpoint, CheckpointStore, LogReader};
use std::ops::Bound;

/// The earliest state that a replay of a directory can reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistoryStart {
    /// Its slot; 0 for the empty state.
    pub slot: Slot,
    /// Its replicated time, in milliseconds since 1970.
    pub time_ms: u64,
    /// How far replicated time is behind the log's timestamps at that slot (rule T6).
    pub set_back_ms: u64,
}

impl HistoryStart {
    /// Finds the oldest state from which the log continues without a gap, or `None` if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the checkpoints cannot be listed.
    pub fn of(log: &LogReader) -> Result<Option<Self>, ReplayError> {
        let store = log.checkpoints().map_err(ReplayError::Checkpoints)?;
        Ok(Contents::of(&store, log).history_start())
    }
}

/// What a directory contains.
pub(super) struct Contents<'a> {
    /// Valid checkpoints, the oldest first.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// Their heads.
    pub(super) heads: Vec<Head>,
    /// First slot of the log that may be used.
    pub(super) first: Slot,
    /// Newest slot that is known to be chosen, whether or not a replay can reach it.
    pub(super) chosen: Slot,
    /// The last slot of the log that a replay may use.
    usable: Slot,
    log: &'a LogReader,
}

impl<'a> Contents<'a> {
    pub(super) fn of(store: &CheckpointStore, log: &'a LogReader) -> Self {
        let is_valid = |found: &&Checkpoint| store.verify(found).is_ok();
        let with_head =
            |found: &Checkpoint| Some((*found, read_head(&mut store.reader(found).ok()?).ok()?));
        let (checkpoints, heads) =
            store.installed().iter().filter(is_valid).filter_map(with_head).unzip();
        let recovered = log.recovered();
        let first = store.log_from().max(recovered.valid_from).max(recovered.first_slot);

        // A checkpoint only covers chosen slots, and only a checkpoint removes slots from the log.
        // That evidence holds even if the checkpoint is now corrupt or gone.
        let covered = store.installed().last().map_or(Slot::ZERO, |newest| newest.id.slot);
        let chosen =
            recovered.commit_slot.min(recovered.last_slot).max(covered).max(first.previous());
        let usable = recovered.commit_slot.min(recovered.last_slot);
        Self { checkpoints, heads, first, chosen, usable, log }
    }

    /// See [`HistoryStart::of`].
    fn history_start(&self) -> Option<HistoryStart> {
        let newest = self.heads.last().map_or(Slot::ZERO, |head| head.id.slot);
        let checkpoints = self.heads.iter().map(|head| HistoryStart {
            slot: head.id.slot,
            time_ms: head.machine_time_ms(),
            set_back_ms: head.set_back_ms,
        });
        // The end of a running replica's log can look corrupt.
        let is_intact = |from| {
            self.log.is_live()
                || self.log.first_corrupt_above(from).is_none_or(|corrupted| corrupted > newest)
        };
        let is_continued =
            |start: &HistoryStart| start.slot.next() >= self.first && is_intact(start.slot);
        std::iter::once(HistoryStart::default()).chain(checkpoints).find(is_continued)
    }

    /// Returns the first slot of a range that begins at `start` and ends with `to`, after checking
    /// that the directory has that slot's commands and a state from before them.
    pub(super) fn first_step(&self, start: Bound<Slot>, to: Slot) -> Result<Slot, ReplayError> {
        let oldest = self.history_start().map_or(self.chosen, |start| start.slot).next();
        let asked = match start {
            Bound::Included(slot) => slot.max(Slot(1)),
            Bound::Excluded(slot) => Slot(slot.0.saturating_add(1)),
            Bound::Unbounded => oldest.min(to).max(Slot(1)),
        };
        // Corruption is reported later, and only if it is in the way.
        let mut states = self.heads.iter().map(|head| head.id.slot).chain([Slot::ZERO]);
        let has_state = states.any(|slot| slot < asked && slot.next() >= self.first);
        let last = self.log.recovered().last_slot.max(self.chosen);
        if has_state && asked <= last {
            return Ok(asked);
        }
        Err(ReplayError::NotRetained { asked, retained: oldest..=last })
    }

    /// Makes the slots usable that are accepted but not known to be chosen, and returns the last.
    pub(super) fn include_accepted(&mut self) -> Slot {
        self.usable = self.log.recovered().last_slot;
        // The end of a running replica's log can look corrupt.
        if self.log.is_live()
            && let Some(corrupted) = self.log.first_corrupt_above(self.chosen)
        {
            self.usable = self.usable.min(corrupted.previous());
        }
        self.usable.max(self.chosen)
    }

    /// The last slot that a replay can reach from the checkpoint at `from`. As in a restart,
    /// corruption in slots that the checkpoint covers does not matter.
    pub(super) fn last_reachable(&self, from: Slot) -> Slot {
        if from.next() < self.first {
            return from;
        }
        let last = self.usable.max(from);
        self.log.first_corrupt_above(from).map_or(last, |corrupted| last.min(corrupted.previous()))
    }

    /// Checks that the log reaches from the checkpoint at `from` to `to`.
    pub(super) fn check_reachable(&self, from: Slot, to: Slot) -> Result<(), ReplayError> {
        if to > self.chosen.max(self.usable) {
            let accepted = self.log.recovered().last_slot.max(self.chosen);
            return Err(ReplayError::NotChosen { asked: to, chosen: self.chosen, accepted });
        }
        let missing = self.last_reachable(from).next();
        if to < missing {
            return Ok(());
        }

        let reachable = self.reachable();
        Err(match missing < self.first {
            true => ReplayError::Trimmed { asked: to, reachable },
            false => ReplayError::Missing { asked: to, missing, reachable },
        })
    }

    /// Describes the slots that a replay reaches from the empty state or from any checkpoint.
    pub(super) fn reachable(&self) -> String {
        let checkpoints = self.checkpoints.iter().map(|found| found.id.slot);
        let mut ranges = Vec::new();
        let mut listed = Slot::ZERO;
        for from in [Slot::ZERO].into_iter().chain(checkpoints) {
            let last = self.last_reachable(from);
            if last > listed {
                listed = last;
                ranges.push(match last > from {
                    true => format!("any slot from {from} to {last}"),
                    false => from.to_string(),
                });
            }
        }
        if ranges.is_empty() { "none".to_owned() } else { ranges.join(", ") }
    }
}
