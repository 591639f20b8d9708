//! The timers of a replica. Quiescence stops all of them, and a wake-up restarts them together.

use super::state::State;
use crate::buggify::Point;
use crate::prng::Prng;
use crate::{Nanos, PersistNumber, Settings, Slot};

/// When this replica acts without an event.
#[derive(Clone, Debug)]
pub(super) struct Timers {
    pub(super) election: ElectionTimer,
    pub(super) own_row: OwnRow,
    pub(super) stall_monitor: StallMonitor,
    pub(super) quiescence: Quiescence,
}

impl Timers {
    pub(super) fn restart_election_timer(&mut self, state: &State) {
        self.election.restart(state.now, state.commit_slot, &state.settings);
    }
}

/// Limit for the growth of the election timeouts: eight times the settings.
const DOUBLINGS_MAX: u32 = 3;

/// Determines when the next election starts, and under which ballot.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    pub(super) deadline: Nanos,
    /// Consecutive ballots under which this replica learned of no chosen slot.
    failed_ballots: u32,
    /// The commit slot when it promised the newest ballot. None before the first promise.
    committed_before: Option<Slot>,
    /// The highest round in any message or row. The next ballot must exceed it.
    pub(super) round_seen: u64,
    random: Prng,
}

impl ElectionTimer {
    pub(super) fn new(seed: u64, round_seen: u64) -> Self {
        Self {
            deadline: Nanos::MAX,
            failed_ballots: 0,
            committed_before: None,
            round_seen,
            random: Prng::new(seed),
        }
    }

    /// This replica promises another ballot.
    pub(super) fn on_new_ballot(&mut self, commit_slot: Slot) {
        let has_failed = self.committed_before == Some(commit_slot);
        self.failed_ballots = if has_failed { self.failed_ballots + 1 } else { 0 };
        self.committed_before = Some(commit_slot);
    }

    /// `timeout`, doubled for each failed election since the last chosen slot: replicas that are
    /// too slow for the configured timeouts must not replace each other forever.
    pub(super) fn extended(&self, timeout: Nanos, commit_slot: Slot) -> Nanos {
        let is_settled = self.committed_before != Some(commit_slot);
        let doublings = if is_settled { 0 } else { self.failed_ballots.min(DOUBLINGS_MAX) };
        Nanos(timeout.0 << doublings)
    }

    /// Starts a new wait of random length, so that competing candidates do not collide forever.
    pub(super) fn restart(&mut self, now: Nanos, commit_slot: Slot, settings: &Settings) {
        let min = settings.election_timeout_min;
        let max = settings.election_timeout_max;
        let wait = self.random_between(min, max);
        let wait = self.extended(wait, commit_slot);
        let early = settings.buggify.has(Point::EarlyElection);
        self.deadline = now + if early { Nanos(wait.0 / 8) } else { wait };
    }

    /// Lets the timer expire at a random time within `range` from `now`, unless it does so before.
    pub(super) fn expire_within(&mut self, now: Nanos, range: Nanos) {
        let delay = self.random_between(Nanos(0), range);
        self.deadline = self.deadline.min(now + delay);
    }

    pub(super) fn observe_round(&mut self, round: u64) {
        self.round_seen = self.round_seen.max(round);
    }

    /// A duration from `low` (inclusive) to `high` (exclusive).
    pub(super) fn random_between(&mut self, low: Nanos, high: Nanos) -> Nanos {
        let range = high.0.saturating_sub(low.0).max(1);
        Nanos(low.0 + self.random.below(range))
    }
}

/// A leader's record of its own progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallMonitor {
    pub(super) commit: Watermark<Slot>,
    pub(super) applied: Watermark<Slot>,
    pub(super) durable: Watermark<PersistNumber>,
    /// After a failed transfer: no further attempt before this time.
    pub(super) retry_at: Nanos,
    /// The state machine is executing a value.
    pub(super) executing: bool,
}

impl StallMonitor {
    /// Observations from before a pause do not count.
    pub(super) fn restart(&mut self) {
        let Self { retry_at, executing, .. } = *self;
        *self = Self { retry_at, executing, ..Self::default() };
    }
}

/// A position that should keep up with a target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Watermark<T> {
    position: T,
    moved_at: Nanos,
}

impl<T: Copy + PartialOrd> Watermark<T> {
    /// Records `position`. Returns how long it has been behind `target` without moving.
    pub(super) fn stalled_for(&mut self, position: T, target: T, now: Nanos) -> Nanos {
        if position != self.position || position >= target {
            *self = Self { position, moved_at: now };
        }
        now.since(self.moved_at)
    }
}

/// Whether this replica is quiescent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quiescence {
    pub(super) active: bool,
    /// Whether the next heartbeat is the one that follows a wake-up, which does not count.
    pub(super) skip_heartbeat: bool,
    /// Consecutive heartbeats without any change.
    pub(super) idle_heartbeats: u32,
    /// The newest slot at the last heartbeat.
    pub(super) last_slot: Slot,
}

/// The parts of this replica's rows that no other module owns.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnRow {
    pub(super) heartbeat: u64,
    pub(super) next_heartbeat: Nanos,
    /// When the peers that await a commit notice receive a row.
    pub(super) commit_notice_at: Nanos,
    /// Set by the application.
    pub(super) app_tag: u32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Incarnation, NodeId};

    // Rule E1.
    #[test]
    fn timeouts_double_until_a_slot_is_chosen() {
        let settings = Settings::new(NodeId(1), Incarnation(1));
        let mut timer = ElectionTimer::new(1, 0);
        for (ballot, factor) in [1, 2, 4, 8, 8].into_iter().enumerate() {
            timer.on_new_ballot(Slot(7));
            let unit = Nanos::MILLISECOND;
            assert_eq!(timer.extended(unit, Slot(7)).0, factor * unit.0, "ballot {ballot}");
            assert_eq!(timer.extended(unit, Slot(8)), unit, "a slot was chosen");

            timer.restart(Nanos(0), Slot(7), &settings);
            let min = settings.election_timeout_min.0;
            let max = settings.election_timeout_max.0;
            assert!((factor * min..factor * max).contains(&timer.deadline.0));
        }
        timer.on_new_ballot(Slot(8));
        assert_eq!(timer.extended(Nanos(5), Slot(8)), Nanos(5));
    }
}
