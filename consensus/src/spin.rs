//! Adaptive polling, which decides whether an idle thread keeps polling or blocks.

use crate::Nanos;

/// The credit is capped at this many spin times, both above and below zero.
const CREDIT_MAX: i64 = 32;
/// A thread without credit earns one spin time after this many waits, and then tries polling again.
const WAITS_PER_TRIAL: i64 = 64;

/// Polls only while polling pays off.
///
/// Work that arrives within the spin time saves a wake-up, and earns credit. A longer wait costs as
/// much credit as it took. As a result, a thread blocks immediately if its work is rare, or if it
/// shares its core with a thread that does not yield.
#[derive(Debug, Default)]
pub struct Spin {
    /// Maximum time to poll after the last work, in nanoseconds.
    limit: i64,
    /// In nanoseconds. The thread polls while it is positive.
    credit: i64,
    /// Start of the current wait, while the thread polls.
    since: Option<Nanos>,
}

impl Spin {
    /// `limit` is the spin time; zero disables polling.
    #[must_use]
    pub fn new(limit: Nanos) -> Self {
        let limit = limit.0.min((i64::MAX / (4 * CREDIT_MAX)) as u64) as i64;
        Self { limit, credit: limit, since: None }
    }

    /// Whether polling has paid off recently.
    #[must_use]
    pub fn has_credit(&self) -> bool {
        self.credit > 0
    }

    /// Records that the iteration at `now` had work.
    pub fn on_work(&mut self, now: Nanos) {
        if let Some(since) = self.since.take() {
            let waited = now.since(since).0 as i64;
            self.earn(if waited <= self.limit { self.limit } else { -waited });
        }
    }

    /// Records that the iteration at `now` had no work. Returns whether to poll again instead of
    /// blocking.
    pub fn continues(&mut self, now: Nanos) -> bool {
        if self.credit <= 0 {
            self.earn((self.limit + WAITS_PER_TRIAL - 1) / WAITS_PER_TRIAL);
            return false;
        }

        let waited = now.since(*self.since.get_or_insert(now)).0 as i64;
        if waited > self.limit {
            self.since = None;
            self.earn(-waited);
        }
        self.since.is_some()
    }

    fn earn(&mut self, nanos: i64) {
        let most = CREDIT_MAX * self.limit;
        self.credit = (self.credit + nanos).clamp(-most, most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 100;

    /// Waits `count` times for work that takes `wait` to arrive, with an iteration every `step`.
    /// Returns the time spent polling, and the number of times that the thread blocked.
    fn wait(spin: &mut Spin, count: u64, wait: u64, step: u64) -> (u64, u64) {
        let mut polled = 0;
        let mut blocked = 0;
        for _ in 0..count {
            let mut now = 0;
            while now < wait && spin.continues(Nanos(now)) {
                now += step;
            }
            polled += now;
            blocked += u64::from(now < wait);
            spin.on_work(Nanos(now.max(wait)));
        }
        (polled, blocked)
    }

    #[test]
    fn thread_polls_for_frequent_work_and_blocks_for_rare_work() {
        let mut spin = Spin::new(Nanos(LIMIT));
        assert_eq!(wait(&mut spin, 1_000, LIMIT / 2, 10).1, 0);

        let (polled, blocked) = wait(&mut spin, 10_000, 100 * LIMIT, 10);
        assert_eq!(blocked, 10_000);
        assert!(polled < 10_000 * LIMIT / 32, "{polled}");

        let (_, blocked) = wait(&mut spin, 1_000, LIMIT / 2, 10);
        assert!(blocked <= 100, "polling resumes: {blocked}");
    }

    #[test]
    fn thread_blocks_if_a_yield_takes_a_time_slice() {
        let mut spin = Spin::new(Nanos(LIMIT));
        let (_, blocked) = wait(&mut spin, 10_000, LIMIT / 2, 30 * LIMIT);
        assert!(blocked >= 9_990, "{blocked}");
    }

    #[test]
    fn spin_time_of_zero_never_polls() {
        assert_eq!(wait(&mut Spin::new(Nanos(0)), 1_000, 1, 1), (0, 1_000));
    }
}
