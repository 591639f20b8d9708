//! Measures a script's CPU time.
//!
//! We limit CPU time rather than wall-clock time, so that a script's outcome doesn't depend on what
//! else is running on the leader's host. A script alternates between two places: the worker, and
//! the replica's thread, which executes the commands that it calls. Its CPU time is the sum of
//! both. Each side also spins while waiting for the other, so the sum can exceed the elapsed time.
//! In that case we use the elapsed time instead.

use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// A script is also stopped once its elapsed time reaches this multiple of the limit. Otherwise a
/// worker that was suspended by a signal would stall the cluster forever.
const ELAPSED_FACTOR: u32 = 10;
/// If a script finishes within this time, we use its elapsed time, which saves a system call. Such
/// a script is too short to be charged for anyway.
const SHORT: Duration = Duration::from_micros(250);

/// How long a CPU time reading is reused.
const READING_AGE_MAX: Duration = Duration::from_micros(100);

thread_local! {
    /// The last result of [`recent_thread_time`], and when it was read.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// This thread's CPU time so far.
fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Like `thread_time`, but the reading may be up to [`READING_AGE_MAX`] older than `now`. Reading
/// this clock takes a system call that delays both sides, so short scripts share one reading. Any
/// time that this misses for one script is charged to a later one.
pub(crate) fn recent_thread_time(now: Instant) -> Duration {
    let recent = READING.get().filter(|(at, _)| now - *at < READING_AGE_MAX);
    let (at, time) = recent.unwrap_or_else(|| (now, thread_time()));
    READING.set(Some((at, time)));
    time
}

/// Measures one script, including its compilation. A meter must stay on the thread that started it.
#[derive(Debug)]
pub struct Meter {
    pub(crate) limit: Duration,
    started: Instant,
    /// This thread's CPU time when the meter started.
    thread_before: Duration,
    /// The CPU time that the worker is known to have used for this script.
    pub(crate) worker: Duration,
}

impl Meter {
    /// Starts measuring a script that may use up to `limit` of CPU time.
    pub fn start(limit: Duration) -> Self {
        let started = Instant::now();
        let thread_before = recent_thread_time(started);
        Self { limit, started, thread_before, worker: Duration::ZERO }
    }

    /// The CPU time used so far.
    pub fn spent(&self) -> Duration {
        let elapsed = self.started.elapsed();
        let own = || thread_time().saturating_sub(self.thread_before);
        let spent = if elapsed < SHORT { elapsed } else { elapsed.min(own() + self.worker) };
        // The worker may have run the script before this meter started.
        spent.max(self.worker)
    }

    /// The elapsed time so far.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether the limit could have been reached by `now`. This makes no system call.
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
