//! Notices that the whole process has stood still: suspended, swapped out, or in a frozen machine.
//!
//! The deadline of a command counts from its arrival at the replica. After a pause the sockets hold
//! commands that only seem to arrive, and whose clients have long written newer values elsewhere.
//! So writes are held back briefly, and those whose connections turn out to be closed are dropped.

use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// A longer time between two ticks is a pause. They are a second apart.
const PAUSE_MS: u64 = 5_000;
/// The time after a pause in which the connections find what has waited for them.
const AFTERMATH_MS: u64 = 1_000;

/// The times are milliseconds since `start`.
#[derive(Debug)]
pub(super) struct Pauses {
    start: Instant,
    /// Without a further tick, a pause begins then.
    tick_due: AtomicU64,
    aftermath_until: AtomicU64,
}

impl Pauses {
    pub(super) fn new() -> Self {
        Self { start: Instant::now(), tick_due: u64::MAX.into(), aftermath_until: 0.into() }
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// The process runs.
    pub(super) fn tick(&self) {
        let now = self.now();
        if now > self.tick_due.load(Ordering::Relaxed) {
            tracing::warn!(
                "this process was paused; dropping the writes of clients that have left"
            );
            self.aftermath_until.store(now + AFTERMATH_MS, Ordering::Relaxed);
        }
        self.tick_due.store(now + PAUSE_MS, Ordering::Release);
    }

    /// Whether a pause has just ended. The caller may run before the tick that notices it.
    pub(super) fn is_aftermath(&self) -> bool {
        let now = self.now();
        now > self.tick_due.load(Ordering::Acquire)
            || now < self.aftermath_until.load(Ordering::Relaxed)
    }
}
