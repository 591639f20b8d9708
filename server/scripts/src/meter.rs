//! The processor time of a script.
//!
//! A limit in elapsed time would make the outcome of a script depend on the neighbours of the
//! leader. A script runs in two places, in turns: the worker, and the replica's thread, which
//! executes its commands. Its time is the sum of both. Each side also polls while it waits for the
//! other, so the sum can exceed the elapsed time; then that counts instead.

use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// A script also ends after this multiple of its limit in elapsed time. Otherwise a worker that was
/// stopped by a signal would hold the cluster for ever.
const ELAPSED_FACTOR: u32 = 10;
/// For a script that ends within this time the elapsed time counts, which saves a system call. It
/// is too short to be charged in any case.
const SHORT: Duration = Duration::from_micros(250);

/// A reading of the processor time is used again for this long.
const READING_AGE_MAX: Duration = Duration::from_micros(100);

thread_local! {
    /// The last result of [`recent_thread_time`], and when it was read.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// The processor time of this thread so far.
fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// As `thread_time`, but read up to [`READING_AGE_MAX`] before `now`. That clock needs a system
/// call, for which both sides wait, so short scripts share one reading. The time that one script
/// misses in this way counts for a later one.
pub(crate) fn recent_thread_time(now: Instant) -> Duration {
    let recent = READING.get().filter(|(at, _)| now - *at < READING_AGE_MAX);
    let (at, time) = recent.unwrap_or_else(|| (now, thread_time()));
    READING.set(Some((at, time)));
    time
}

/// Measures one script, with its compilation. It must stay on the thread that has started it.
#[derive(Debug)]
pub struct Meter {
    pub(crate) limit: Duration,
    started: Instant,
    /// The processor time of this thread at the start.
    thread_before: Duration,
    /// What the worker has taken since the start, as far as is known.
    pub(crate) worker: Duration,
}

impl Meter {
    /// Starts to measure a script that may take `limit`.
    pub fn start(limit: Duration) -> Self {
        let started = Instant::now();
        let thread_before = recent_thread_time(started);
        Self { limit, started, thread_before, worker: Duration::ZERO }
    }

    /// The processor time so far.
    pub fn spent(&self) -> Duration {
        let elapsed = self.started.elapsed();
        if elapsed < SHORT {
            return elapsed;
        }
        let thread = thread_time().saturating_sub(self.thread_before);
        elapsed.min(thread + self.worker)
    }

    /// The elapsed time so far.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether the limit may be reached at `now`. This needs no system call.
    pub(crate) fn may_be_over(&self, now: Instant) -> bool {
        now - self.started >= self.limit
    }

    /// Whether the script must be stopped.
    pub(crate) fn is_over(&self) -> bool {
        self.spent() >= self.limit || self.started.elapsed() >= ELAPSED_FACTOR * self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_in_which_neither_side_runs_does_not_count() {
        let limit = Duration::from_secs(100);
        let mut meter = Meter::start(limit);
        meter.started = meter.started.checked_sub(2 * limit).unwrap_or(meter.started);
        assert!(!meter.is_over());
        meter.worker = meter.started.elapsed();
        assert!(meter.spent() >= meter.worker);
    }
}
