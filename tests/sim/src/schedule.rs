//! Tracks a run's planned faults from their start to their end.

use crate::plan::PlannedFault;
use std::ops::{Index, IndexMut};

/// The faults of a run. Events and trace lines refer to a fault by its index.
#[derive(Default)]
pub(crate) struct FaultSchedule {
    faults: Vec<FaultState>,
    /// The `Fault::FailOnCommit` that is waiting for a leader to commit.
    pub(crate) fail_on_commit: Option<usize>,
    /// The `Fault::ResetNic` that is waiting for a leader to commit.
    pub(crate) reset_on_commit: Option<usize>,
    /// The `Fault::FailOnChange` that is waiting for a membership change.
    pub(crate) fail_on_change: Option<usize>,
}

/// A fault, and what we need to remember in order to end it.
pub(crate) struct FaultState {
    pub(crate) planned: PlannedFault,
    /// The replica that it hit, if that is decided at run time.
    pub(crate) hit: Option<usize>,
    /// The highest committed slot when it began.
    pub(crate) committed_before: u64,
    /// For a partition: the leader when it began, unless the partition isolates that leader.
    pub(crate) leader_before: Option<usize>,
    has_ended: bool,
}

impl FaultSchedule {
    /// Adds a fault that has not begun yet, and returns its index.
    pub(crate) fn add(&mut self, planned: PlannedFault) -> usize {
        self.faults.push(FaultState {
            planned,
            hit: None,
            committed_before: 0,
            leader_before: None,
            has_ended: false,
        });
        self.faults.len() - 1
    }

    pub(crate) fn len(&self) -> usize {
        self.faults.len()
    }

    /// The index of the first fault that `matches`.
    pub(crate) fn find(&self, matches: impl Fn(&PlannedFault) -> bool) -> Option<usize> {
        self.faults.iter().position(|fault| matches(&fault.planned))
    }

    /// Marks a fault as ended, and cancels it if it is still waiting for its trigger. Returns false
    /// if it had already ended.
    pub(crate) fn end(&mut self, index: usize) -> bool {
        if std::mem::replace(&mut self.faults[index].has_ended, true) {
            return false;
        }
        for waiting in
            [&mut self.fail_on_commit, &mut self.reset_on_commit, &mut self.fail_on_change]
        {
            waiting.take_if(|waiting| *waiting == index);
        }
        true
    }

    /// Marks all faults as ended, because the replicas that they hit have been replaced.
    pub(crate) fn abandon_all(&mut self) {
        self.faults.iter_mut().for_each(|fault| fault.has_ended = true);
    }
}

impl Index<usize> for FaultSchedule {
    type Output = FaultState;

    fn index(&self, index: usize) -> &FaultState {
        &self.faults[index]
    }
}

impl IndexMut<usize> for FaultSchedule {
    fn index_mut(&mut self, index: usize) -> &mut FaultState {
        &mut self.faults[index]
    }
}
