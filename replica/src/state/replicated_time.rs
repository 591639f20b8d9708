//! Keeps replicated time, the clock that the state machine sees, advancing between one timestamp in
//! the log and the next (rules T1, T4 and T6).
//!
//! We represent every clock as an offset in nanoseconds: its time minus this replica's monotonic
//! clock. A clock's offset stays constant as long as it runs at the right rate.
//!
//! When an operator sets the time back, we don't lower the timestamps, because batches in flight, a
//! replayed log or a lagging leader would just raise them again. Instead, the reset increases a
//! correction that is subtracted from each timestamp before the state machine sees it. This module
//! works with the uncorrected timestamps, so it adds the same amount to the wall clocks.

use crate::clock::Clock;
use quorate_consensus::batch::ResetTime;
use quorate_consensus::{Nanos, Stamp};

/// When replicated time is ahead of the majority's clocks, it runs slower by one part in this many.
const SLOWDOWN: i128 = 10;
/// We don't correct a lead this small, because our readings of the other clocks are late by the
/// time that a row takes to arrive.
const TOLERANCE_NANOS: i128 = 100_000_000;
const NANOS_PER_MS: i128 = 1_000_000;

/// The range of time that a majority of the voters' wall clocks agree on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct MajorityClock {
    /// The latest time that a majority's clocks have reached.
    reached: i128,
    /// The earliest time that a majority's clocks have not passed. This equals `reached` if we know
    /// an odd number of voters' clocks, and is later otherwise.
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

/// Replicated time, as this replica extrapolates it from the newest timestamp.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedTime {
    offset: i128,
    /// How far the timestamps should be ahead of the wall clocks.
    set_back: i128,
    adjusted_at: Nanos,
    majority: Option<MajorityClock>,
    /// Buffer for the clocks of the voters.
    clocks: Vec<Option<i128>>,
}

impl ReplicatedTime {
    /// Whether it is time for an adjustment. Once per millisecond is enough, since that is the
    /// resolution at which we read the wall clocks.
    pub(crate) fn is_due(&self, now: Nanos) -> bool {
        self.majority.is_none() || now.since(self.adjusted_at) >= Nanos::MILLISECOND
    }

    /// Whether the time is based on a majority of the voters' clocks.
    pub(crate) fn has_majority(&self) -> bool {
        self.majority.is_some()
    }

    /// Adopts the total amount by which the applied resets have set time back. After a new reset,
    /// the next adjustment starts from the newest timestamp, because this replica may have followed
    /// wrong clocks further than the leader did.
    pub(crate) fn follow_reset(&mut self, set_back_ms: u64) {
        let set_back = i128::from(set_back_ms) * NANOS_PER_MS;
        if std::mem::replace(&mut self.set_back, set_back) != set_back {
            self.offset = 0;
        }
    }

    /// Returns the reset that brings time back to the majority's wall clocks, if we know them. It
    /// moves time by at least a millisecond, so that every replica notices it.
    pub(crate) fn reset(&self) -> Option<ResetTime> {
        let lead_ms = self.majority?.lead_ms(self.offset - self.set_back).max(1);
        Some(ResetTime { set_back_ms: (self.set_back / NANOS_PER_MS) as u64 + lead_ms as u64 })
    }

    /// Adjusts the time based on the newest applied timestamp and the voters' wall clocks (`None`
    /// for an unknown clock). If a majority is ahead, time jumps forward. If a majority is behind,
    /// time slows down.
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

    /// The timestamp for `now`, in milliseconds since 1970.
    pub(crate) fn at(&self, now: Nanos) -> u64 {
        let nanos = i128::from(now.0) + self.offset;
        // A 128-bit division compiles to a function call, so avoid it if possible.
        match u64::try_from(nanos) {
            Ok(nanos) => nanos / NANOS_PER_MS as u64,
            Err(_) => u64::try_from(nanos / NANOS_PER_MS).unwrap_or_default(),
        }
    }

    /// Like [`ReplicatedTime::at`], with a fraction.
    #[inline]
    pub(crate) fn precise_at(&self, now: Nanos) -> Stamp {
        match u64::try_from(i128::from(now.0) + self.offset) {
            Ok(nanos) => Stamp::from_nanos(nanos),
            Err(_) => Stamp { ms: self.at(now), fraction_ns: Some(0) },
        }
    }

    /// How far replicated time is ahead of the majority's wall clocks, in milliseconds.
    pub(crate) fn skew_ms(&self) -> i64 {
        self.majority.map_or(0, |majority| majority.lead_ms(self.offset - self.set_back))
    }

    /// How far this host's wall clock is ahead of the majority's, in milliseconds. Negative if it
    /// is behind.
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
        assert_eq!(time.offset, HOUR, "from a timestamp");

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
