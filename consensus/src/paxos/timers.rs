//! A replica's timers. Quiescence stops them all, and waking up restarts them together.

use super::state::State;
use crate::buggify::Point;
use crate::prng::Prng;
use crate::{Ballot, Nanos, NodeId, PersistNumber, Settings, Slot};

/// The deadlines at which this replica acts without an event.
#[derive(Clone, Debug)]
pub(super) struct Timers {
    pub(super) election: ElectionTimer,
    pub(super) rounds: RoundLimit,
    pub(super) own_row: OwnRow,
    pub(super) stall_monitor: StallMonitor,
    pub(super) quiescence: Quiescence,
}

impl Timers {
    pub(super) fn restart_election_timer(&mut self, state: &State) {
        self.election.restart(state.now, state.commit_slot, &state.settings);
    }
}

/// Caps election timeout backoff at 32 times the configured values.
const DOUBLINGS_MAX: u32 = 5;

/// How far the highest round may rise per heartbeat. This corresponds to two days of failed
/// elections.
const ROUND_STEP_MAX: u64 = 1 << 20;

/// The highest round that a cluster can begin with (rule N12). As milliseconds since 1970, this is
/// in the year 4199.
pub(super) const FIRST_ROUND_MAX: u64 = 1 << 46;

/// Refuses rounds that are far ahead of ours (rule E13).
///
/// Rounds have 48 bits and never decrease, so a single promise of the last round would make further
/// elections impossible. A fixed distance from our own round would not work either, because it
/// would lock out a replica that was offline while the others moved on. Instead, the limit moves
/// toward a refused round by one step per heartbeat. With the default timers, an attacker would
/// need 58 days without a pause to reach the last round.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundLimit {
    limit: u64,
    /// The highest round since the last heartbeat, refused or not.
    requested: u64,
}

impl RoundLimit {
    pub(super) fn above(round: u64) -> Self {
        Self { limit: round.max(FIRST_ROUND_MAX) + ROUND_STEP_MAX, requested: 0 }
    }

    /// Whether an event with this round may be processed. If not, we treat it as lost.
    pub(super) fn admits(&mut self, round: u64) -> bool {
        self.requested = self.requested.max(round);
        round <= self.limit
    }

    pub(super) fn on_heartbeat(&mut self) {
        let followed = core::mem::take(&mut self.requested).min(self.limit);
        self.limit = self.limit.max(followed + ROUND_STEP_MAX);
    }
}

/// Determines when the next election starts, and under which ballot.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    pub(super) deadline: Nanos,
    /// The number of consecutive ballots during which this replica saw no slot chosen.
    failed_ballots: u32,
    /// The commit slot when it promised the newest ballot. None before the first promise.
    committed_before: Option<Slot>,
    /// When it made that promise, until the promise is durable.
    promised_at: Option<Nanos>,
    /// The highest round in any message or row. The next ballot must exceed it.
    pub(super) round_seen: u64,
    /// The last pre-vote that this replica refused because it was in contact with a leader.
    pub(super) refused: Option<RefusedPreVote>,
    random: Prng,
}

/// A request for a pre-vote, and when it was refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct RefusedPreVote {
    pub(super) from: NodeId,
    pub(super) ballot: Ballot,
    pub(super) commit_slot: Slot,
    pub(super) at: Nanos,
}

impl ElectionTimer {
    pub(super) fn new(seed: u64, round_seen: u64) -> Self {
        Self {
            deadline: Nanos::MAX,
            failed_ballots: 0,
            committed_before: None,
            promised_at: None,
            round_seen,
            refused: None,
            random: Prng::new(seed),
        }
    }

    /// Called when this replica promises a new ballot.
    pub(super) fn on_new_ballot(&mut self, commit_slot: Slot, now: Nanos) {
        self.promised_at.get_or_insert(now);
        let has_failed = self.committed_before == Some(commit_slot);
        self.failed_ballots = if has_failed { self.failed_ballots + 1 } else { 0 };
        self.committed_before = Some(commit_slot);
    }

    /// Whether one of this replica's promises is waiting to become durable.
    pub(super) fn is_promising(&self) -> bool {
        self.promised_at.is_some()
    }

    /// Called when the promise is durable. If that took a whole timeout, the election gets another
    /// timeout. A candidate waits twice as long as its own promise took, because the others are
    /// only now starting to write theirs.
    pub(super) fn on_promise_durable(&mut self, state: &State, is_candidate: bool) {
        let Some(promised_at) = self.promised_at.take() else { return };
        let Settings { election_timeout_min, election_timeout_max, .. } = state.settings;
        let took = state.now.since(promised_at);
        if took >= election_timeout_min {
            let limit = Nanos(election_timeout_max.0 << DOUBLINGS_MAX);
            let wait = if is_candidate { (took + took).min(limit) } else { election_timeout_max };
            self.deadline = self.deadline.max(state.now + wait);
        }
    }

    /// Returns `timeout`, doubled for each failed election since the last chosen slot. Without this
    /// backoff, replicas that are too slow for the configured timeouts would depose each other
    /// forever.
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

    /// Makes the timer expire at a random time within `range` of `now`, unless it would expire
    /// earlier anyway.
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

/// Lets a leader track its own progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallMonitor {
    pub(super) commit: Watermark<Slot>,
    pub(super) applied: Watermark<Slot>,
    /// The same, but excluding time that the state machine spent executing something.
    pub(super) unattended: Watermark<Slot>,
    pub(super) durable: Watermark<PersistNumber>,
    pub(super) commit_pace: Pace<Slot>,
    pub(super) durable_pace: Pace<PersistNumber>,
    /// After a failed transfer: no further attempt before this time.
    pub(super) retry_at: Nanos,
    /// The state machine is executing something, and may keep committed values waiting this long.
    pub(super) executing: Option<Nanos>,
}

impl StallMonitor {
    /// Forgets what was observed before a pause.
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

/// The most extra time that recent slow steps can earn a position before it counts as stalled.
const ALLOWANCE_MAX: Nanos = Nanos::from_millis(3_000);

/// Tracks how long a position's recent steps took, so that something that has been slow is given
/// more time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace<T> {
    position: T,
    /// The beginning of the current step.
    since: Option<Nanos>,
    /// The longest recent step. It decays by a quarter with each new step.
    longest: Nanos,
}

impl<T: Copy + PartialOrd> Pace<T> {
    /// Records `position`. Returns how much longer than usual it may stay behind `target`.
    pub(super) fn allowance(&mut self, position: T, target: T, now: Nanos) -> Nanos {
        if core::mem::replace(&mut self.position, position) != position {
            let step = self.since.take().map_or(Nanos(0), |since| now.since(since));
            self.longest = step.max(Nanos(self.longest.0 / 4 * 3));
        }
        self.since = (position < target).then(|| self.since.unwrap_or(now));
        Nanos(self.longest.0.saturating_mul(4)).min(ALLOWANCE_MAX)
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
    /// When to send a row to the peers that are waiting for a commit notice.
    pub(super) commit_notice_at: Nanos,
    /// Set by the application.
    pub(super) app_tag: u32,
    pub(super) is_checkpointing: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    // Rule E13.
    #[test]
    fn a_round_far_ahead_is_refused_until_the_limit_catches_up() {
        let mut rounds = RoundLimit::above(7);
        let is_followed = |round| {
            let is_admitted = rounds.admits(round);
            rounds.on_heartbeat();
            is_admitted
        };
        let far = FIRST_ROUND_MAX + 3 * ROUND_STEP_MAX;
        let admitted = [8, far, far, far, Ballot::ROUND_MAX, 9].map(is_followed);
        assert_eq!(admitted, [true, false, false, true, false, true]);
    }
    use crate::Incarnation;

    // Rule E1.
    #[test]
    fn timeouts_double_until_a_slot_is_chosen() {
        let settings = Settings::new(NodeId(1), Incarnation(1));
        let mut timer = ElectionTimer::new(1, 0);
        for (ballot, factor) in [1, 2, 4, 8, 16, 32, 32].into_iter().enumerate() {
            timer.on_new_ballot(Slot(7), Nanos(0));
            let unit = Nanos::MILLISECOND;
            assert_eq!(timer.extended(unit, Slot(7)).0, factor * unit.0, "ballot {ballot}");
            assert_eq!(timer.extended(unit, Slot(8)), unit, "a slot was chosen");

            timer.restart(Nanos(0), Slot(7), &settings);
            let min = settings.election_timeout_min.0;
            let max = settings.election_timeout_max.0;
            assert!((factor * min..factor * max).contains(&timer.deadline.0));
        }
        timer.on_new_ballot(Slot(8), Nanos(0));
        assert_eq!(timer.extended(Nanos(5), Slot(8)), Nanos(5));
    }
}
