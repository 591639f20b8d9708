//! Replicated time between two time stamps (rules T1, T4 and T6).
//!
//! All clocks are written as offsets: their time minus the monotonic clock of this replica, in
//! nanoseconds. The offset of a clock is constant as long as it runs at the right rate.
//!
//! A reset does not lower the time stamps: batches in flight, a replayed log or a lagging leader
//! would raise them again. It widens their distance from the time of the state machine instead. So
//! this module counts in time stamps, and adds that distance to the wall clocks.

use crate::clock::Clock;
use quorate_consensus::Nanos;
use quorate_consensus::batch::ResetTime;

/// Time that is ahead of a majority runs slower by one part in this many.
const SLOWDOWN: i128 = 10;
/// Lead over a majority that is not corrected: readings of other clocks are late by the delay of a
/// row.
const TOLERANCE_NANOS: i128 = 100_000_000;
const NANOS_PER_MS: i128 = 1_000_000;

/// What the wall clocks of a majority of the voters agree on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct MajorityClock {
    /// The latest time that the clocks of a majority have reached.
    reached: i128,
    /// The earliest time that the clocks of a majority have not passed. Equal to `reached` if the
    /// clocks of an odd number of voters are known, otherwise later.
    not_passed: i128,
}

impl MajorityClock {
    /// `clocks` contains one value per voter, `None` for an unknown clock. Sorts them.
    fn of(clocks: &mut [Option<i128>]) -> Option<Self> {
        clocks.sort_unstable();
        let majority = clocks.len() / 2 + 1;
        let unknown = clocks.partition_point(Option::is_none);
        Some(Self {
            reached: (*clocks.get(clocks.len().checked_sub(majority)?)?)?,
            not_passed: (*clocks.get(unknown + majority - 1)?)?,
        })
    }

    /// How far `clock` is ahead of the majority, in milliseconds; negative if it is behind.
    fn lead_ms(&self, clock: i128) -> i64 {
        let lead = clock - clock.clamp(self.reached, self.not_passed);
        (lead / NANOS_PER_MS).clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }
}

/// Replicated time, as this replica continues it from the newest time stamp.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedTime {
    offset: i128,
    /// How far the time stamps should be ahead of the wall clocks.
    set_back: i128,
    adjusted_at: Nanos,
    majority: Option<MajorityClock>,
    /// Buffer for the clocks of the voters.
    clocks: Vec<Option<i128>>,
}

impl ReplicatedTime {
    /// Whether to adjust the time. Once per millisecond, the unit of time stamps, is enough.
    pub(crate) fn is_due(&self, now: Nanos) -> bool {
        self.majority.is_none() || now.since(self.adjusted_at) >= Nanos::MILLISECOND
    }

    /// Takes over how far the applied resets have set time back. After a new one, the next
    /// adjustment starts from the newest time stamp: this replica may have followed wrong clocks
    /// further than the leader has.
    pub(crate) fn follow_reset(&mut self, set_back_ms: u64) {
        let set_back = i128::from(set_back_ms) * NANOS_PER_MS;
        if std::mem::replace(&mut self.set_back, set_back) != set_back {
            self.offset = 0;
        }
    }

    /// The reset that returns time to the wall clocks of a majority, if they are known. It moves
    /// time by at least a millisecond, so that every replica notices it.
    pub(crate) fn reset(&self) -> Option<ResetTime> {
        let lead_ms = self.majority?.lead_ms(self.offset - self.set_back).max(1);
        Some(ResetTime { set_back_ms: (self.set_back / NANOS_PER_MS) as u64 + lead_ms as u64 })
    }

    /// Adjusts the time by the newest applied time stamp and by the wall clocks of the voters
    /// (`None` for an unknown clock). If a majority is later, time steps forward. If a majority is
    /// earlier, time runs slower.
    pub(crate) fn adjust(
        &mut self,
        now: Nanos,
        stamp_ms: u64,
        clocks: impl Iterator<Item = Option<i128>>,
    ) {
        let elapsed = i128::from(now.since(self.adjusted_at).0);
        self.adjusted_at = now;
        self.offset = self.offset.max(Clock { now, wall_ms: stamp_ms }.offset());

        self.clocks.clear();
        self.clocks.extend(clocks);
        self.majority = MajorityClock::of(&mut self.clocks);
        let Some(MajorityClock { reached, not_passed }) = self.majority else { return };
        let [reached, not_passed] = [reached, not_passed].map(|clock| clock + self.set_back);
        if self.offset > not_passed + TOLERANCE_NANOS {
            self.offset = not_passed.max(self.offset - elapsed / SLOWDOWN);
        }
        self.offset = self.offset.max(reached);
    }

    /// The time stamp for `now`, in milliseconds since 1970.
    pub(crate) fn at(&self, now: Nanos) -> u64 {
        let nanos = i128::from(now.0) + self.offset;
        // A division with 128 bits is a call.
        match u64::try_from(nanos) {
            Ok(nanos) => nanos / NANOS_PER_MS as u64,
            Err(_) => u64::try_from(nanos / NANOS_PER_MS).unwrap_or_default(),
        }
    }

    /// How far replicated time is ahead of the wall clocks of a majority, in milliseconds.
    pub(crate) fn skew_ms(&self) -> i64 {
        self.majority.map_or(0, |majority| majority.lead_ms(self.offset - self.set_back))
    }

    /// How far the wall clock of this machine is ahead of those of a majority, in milliseconds;
    /// negative if it is behind.
    pub(crate) fn clock_skew_ms(&self, clock: Clock) -> i64 {
        self.majority.map_or(0, |majority| majority.lead_ms(clock.offset()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i128 = 3_600_000_000_000;
    const SECOND: i128 = 1_000_000_000;

    fn majority(clocks: &[Option<i128>]) -> Option<(i128, i128)> {
        let majority = MajorityClock::of(&mut clocks.to_vec())?;
        Some((majority.reached, majority.not_passed))
    }

    #[test]
    fn a_minority_of_the_clocks_decides_nothing() {
        assert_eq!(majority(&[Some(5), Some(900), Some(7)]), Some((7, 7)));
        assert_eq!(majority(&[Some(-900), Some(5), Some(7)]), Some((5, 5)));
        assert_eq!(majority(&[Some(900), Some(5), None]), Some((5, 900)), "either may be wrong");
        assert_eq!(majority(&[Some(900), Some(5), Some(6), Some(7)]), Some((6, 7)));
        assert_eq!(majority(&[Some(5)]), Some((5, 5)));
        assert_eq!(majority(&[Some(900), None, None]), None);
        assert_eq!(majority(&[]), None);
    }

    /// Replicated time after `seconds` with these clocks, as an offset.
    fn after(time: &mut ReplicatedTime, seconds: u64, clocks: [Option<i128>; 3]) -> i128 {
        for _ in 0..10 * seconds {
            let now = time.adjusted_at + Nanos::from_millis(100);
            time.adjust(now, 0, clocks.into_iter());
        }
        time.offset
    }

    // Rule T4.
    #[test]
    fn one_wrong_clock_changes_nothing() {
        let mut time = ReplicatedTime::default();
        assert_eq!(after(&mut time, 1, [Some(HOUR), Some(HOUR), Some(HOUR)]), HOUR);
        for wrong in [0, 2 * HOUR, -HOUR] {
            assert_eq!(after(&mut time, 20, [Some(wrong), Some(HOUR), Some(HOUR)]), HOUR);
            assert_eq!(after(&mut time, 20, [Some(wrong), Some(HOUR), None]), HOUR);
        }
        assert_eq!(after(&mut time, 20, [Some(0), None, None]), HOUR, "no majority: it continues");
    }

    // Rule T4.
    #[test]
    fn time_that_is_ahead_runs_slower_and_time_that_is_behind_steps() {
        let mut time = ReplicatedTime::default();
        let now = time.adjusted_at;
        time.adjust(now, 3_600_000, [None].into_iter());
        assert_eq!(time.offset, HOUR, "from a time stamp");

        let right = [Some(0), Some(0), Some(0)];
        assert_eq!(after(&mut time, 10, right), HOUR - SECOND);
        assert_eq!(time.skew_ms(), 3_599_000);
        let end = after(&mut time, 36_000, right);
        assert!((0..=TOLERANCE_NANOS).contains(&end), "{end}");
        assert_eq!(after(&mut time, 1, [Some(0), Some(HOUR), Some(HOUR)]), HOUR);
    }

    // Rule T6.
    #[test]
    fn a_reset_also_ends_a_lead_that_no_time_stamp_has() {
        let mut time = ReplicatedTime::default();
        after(&mut time, 1, [Some(HOUR); 3]);
        after(&mut time, 10, [Some(0); 3]);
        assert_eq!(time.reset(), Some(ResetTime { set_back_ms: 3_599_000 }));

        // The leader has never seen the wrong clocks.
        time.follow_reset(1);
        after(&mut time, 1, [Some(0); 3]);
        assert_eq!(time.skew_ms(), 0);
    }
}
