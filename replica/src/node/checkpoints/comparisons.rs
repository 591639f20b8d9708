//! Limits the time that comparisons of a slow state block the cluster (rule D4).
//!
//! A comparison needs a view of the same slot from every replica, so the replicas cannot take turns
//! as they do for checkpoints. If a view is slow, comparisons get a thousandth of the time.

use crate::node::application::LONG_TASK;
use quorate_consensus::{Nanos, Slot};

/// A comparison is paid for by a pause that is this many times as long.
const PAUSE_FACTOR: u64 = 1_000;
/// How much blocking needs no pause beforehand. It is too short to count as an outage.
const CREDIT: Nanos = Nanos::from_millis(2_000);

/// A token bucket of blocking time.
#[derive(Default)]
pub(crate) struct ComparisonBudget {
    /// How long the last view blocked commands, or zero if it was quick.
    cost: Nanos,
    /// The slot that was committed when that view was returned.
    backlog_end: Slot,
    /// When the earlier comparisons are paid for.
    paid_at: Nanos,
    now: Nanos,
}

impl ComparisonBudget {
    pub(crate) fn advance(&mut self, now: Nanos) {
        // The clock need not start at zero, and time before the start earns no credit.
        if self.now == Nanos(0) {
            self.paid_at = self.paid_at.max(now);
        }
        self.now = now;
    }

    pub(crate) fn on_view_returned(&mut self, duration: Nanos, commit_slot: Slot) {
        self.cost = cost_of(duration);
        self.backlog_end = commit_slot;
    }

    /// Whether a peer's comparison may still have to be charged. It could be in the backlog from
    /// this replica's last view, or be the task that is running.
    pub(crate) fn may_be_outdated(&self, applied: Slot, is_idle: bool) -> bool {
        self.cost > Nanos(0) && (applied < self.backlog_end || !is_idle)
    }

    /// Charges a comparison, whichever replica has started it. This replica may not have taken a
    /// view of its own yet, so we also consider how long the comparison has `blocked` it.
    pub(crate) fn on_compared(&mut self, blocked: Nanos) {
        self.paid_at = (self.paid_at + pause(self.cost.max(cost_of(blocked)))).max(self.now);
    }

    pub(crate) fn allows_comparison(&self) -> bool {
        self.cost == Nanos(0) || self.paid_at + pause(self.cost) <= self.now + pause(CREDIT)
    }
}

fn cost_of(blocked: Nanos) -> Nanos {
    if blocked >= LONG_TASK { blocked } else { Nanos(0) }
}

fn pause(blocked: Nanos) -> Nanos {
    Nanos(blocked.0 * PAUSE_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 50_000_000;

    /// The seconds at which states are compared during a day with a checkpoint every ten seconds.
    fn comparisons(view_ms: u64) -> Vec<u64> {
        let mut budget = ComparisonBudget::default();
        budget.advance(Nanos::from_millis(START_MS));
        let is_compared = |second: &u64| {
            budget.advance(Nanos::from_millis(START_MS + second * 1_000));
            budget.on_view_returned(Nanos::from_millis(view_ms), Slot::ZERO);
            budget.allows_comparison().then(|| budget.on_compared(Nanos(0))).is_some()
        };
        (0..86_400).step_by(10).filter(is_compared).collect()
    }

    // Rule D4.
    #[test]
    fn slow_states_are_compared_rarely() {
        assert_eq!(comparisons(200).len(), 8_640);
        assert_eq!(comparisons(1_000)[..4], [0, 10, 1_000, 2_000]);
        assert_eq!(comparisons(30_000), [28_000, 58_000]);
    }
}
