//! Estimates how long a restart would spend replaying the log after the newest checkpoint.
//!
//! The size of that log does not tell us, because a hundred-byte command can take a second. The
//! replica therefore times the slots that it applies. Reading the clock twice per slot would delay
//! every commit, and an estimate is good enough, so we time only a sample of the fast slots. Slow
//! slots are measured for free, because the standby thread takes over the event loop while they run
//! and keeps the loop's clock up to date.

use quorate_consensus::{Nanos, Slot};

/// One in this many slots is sampled.
const SLOTS_PER_SAMPLE: u64 = 16;
/// 2^64 divided by the golden ratio. Its multiples are evenly spread, even over every n-th slot
/// (Knuth, TAOCP 6.4), so a periodic load cannot evade the samples.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// An estimate of the time spent on the slots that no checkpoint covers.
#[derive(Default)]
pub(crate) struct ReplayTime {
    total: Nanos,
    /// The part of `total` that the checkpoint in progress will cover.
    covered: Nanos,
    /// When the current slot began, if it is sampled.
    sample_began: Option<Nanos>,
}

impl ReplayTime {
    pub(crate) fn get(&self) -> Nanos {
        self.total
    }

    #[inline]
    pub(crate) fn begin_slot(&mut self, slot: Slot, clock: impl FnOnce() -> Nanos) {
        let is_sampled = slot.0.wrapping_mul(GOLDEN_RATIO) < u64::MAX / SLOTS_PER_SAMPLE;
        self.sample_began = is_sampled.then(clock);
    }

    /// `by_turns` is how far the event loop's clock has advanced since [`Self::begin_slot`].
    #[inline]
    pub(crate) fn end_slot(&mut self, by_turns: Nanos, clock: impl FnOnce() -> Nanos) {
        let spent = match self.sample_began {
            Some(began) if by_turns.0 == 0 => Nanos(clock().since(began).0 * SLOTS_PER_SAMPLE),
            _ => by_turns,
        };
        self.total = self.total + spent;
    }

    pub(crate) fn on_checkpoint_begun(&mut self) {
        self.covered = self.total;
    }

    /// Not called for a checkpoint that fails, so the next one stays due.
    pub(crate) fn on_checkpoint_taken(&mut self) {
        self.total = self.total.since(std::mem::take(&mut self.covered));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_short_slots_are_estimated_within_a_quarter() {
        for period in 1..=64 {
            let mut time = ReplayTime::default();
            for number in 0..1_000 {
                time.begin_slot(Slot(7 + number * period), || Nanos(50));
                time.end_slot(Nanos(0), || Nanos(51));
            }
            assert!((750..=1_250).contains(&time.get().0), "{period}: {:?}", time.get());
        }
    }

    #[test]
    fn long_slots_count_once_and_until_a_checkpoint_covers_them() {
        let mut time = ReplayTime::default();
        for slot in 0..100 {
            // The first checkpoint fails.
            if slot == 30 || slot == 60 {
                time.on_checkpoint_begun();
            }
            time.begin_slot(Slot(slot), || Nanos(0));
            time.end_slot(Nanos(10), || Nanos(10));
        }
        assert_eq!(time.get(), Nanos(1_000));

        time.on_checkpoint_taken();
        assert_eq!(time.get(), Nanos(400));
    }
}
