//! Measures how long committed slots wait for the state machine.

use quorate_consensus::{Nanos, Slot};

/// A longer time between two samples means that the replica was asleep or paused, which is not the
/// state machine's fault.
const STEP_MAX: Nanos = Nanos::from_millis(200);

/// Follows one committed slot at a time until it is applied.
#[derive(Debug, Default)]
pub(crate) struct ApplyWait {
    slot: Slot,
    /// How long that slot has waited so far.
    current: Nanos,
    /// How long the one before it had to wait.
    previous: Nanos,
}

impl ApplyWait {
    /// `elapsed` is the time since the last sample.
    pub(super) fn sample(&mut self, applied: Slot, committed: Slot, elapsed: Nanos) {
        if applied >= committed {
            *self = Self::default();
        } else if applied >= self.slot {
            *self = Self { slot: committed, current: Nanos(0), previous: self.current };
        } else {
            self.current = self.current + elapsed.min(STEP_MAX);
        }
    }

    pub(super) fn get(&self) -> Nanos {
        self.current.max(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shortest and the longest wait once a state machine has been `lag` samples behind.
    fn waits(lag: u64) -> (Nanos, Nanos) {
        let mut wait = ApplyWait::default();
        let mut sample = |slot| {
            wait.sample(Slot(slot), Slot(slot + lag), Nanos::from_millis(50));
            wait.get()
        };
        let settled: Vec<_> = (1..1_000).map(&mut sample).collect::<Vec<_>>().split_off(500);
        settled
            .into_iter()
            .fold((Nanos::MAX, Nanos(0)), |(min, max), it| (min.min(it), max.max(it)))
    }

    #[test]
    fn steady_lag_is_steady() {
        assert_eq!(waits(1), (Nanos(0), Nanos(0)));
        assert_eq!(waits(61), (Nanos::from_millis(3_000), Nanos::from_millis(3_000)));
    }

    #[test]
    fn pause_is_no_wait() {
        let mut wait = ApplyWait::default();
        wait.sample(Slot(1), Slot(2), Nanos(0));
        wait.sample(Slot(1), Slot(2), Nanos::from_millis(60_000));
        assert_eq!(wait.get(), STEP_MAX);
    }
}
