//! Detects when the whole process has been paused, for example because it was suspended or swapped
//! out, or its VM was frozen.
//!
//! A command's deadline counts from when the replica reads it. After a pause, the sockets contain
//! old commands that look as if they had just arrived, although their clients may have given up
//! long ago and written newer values through another replica. We therefore hold back writes briefly
//! after a pause, and drop those whose connections turn out to be closed.

use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// Ticks are normally a second apart. A gap longer than this counts as a pause.
const PAUSE_MS: u64 = 5_000;
/// How long to hold back writes after a pause, so that each connection can find out whether it was
/// closed.
const AFTERMATH_MS: u64 = 1_000;

/// The times are milliseconds since `start`.
#[derive(Debug)]
pub(super) struct Pauses {
    start: Instant,
    /// If no tick happens before this time, the process has been paused.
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

    /// Records that the process is running.
    pub(super) fn tick(&self) {
        let now = self.now();
        if now > self.tick_due.load(Ordering::Relaxed) {
            tracing::warn!(
                "this process was paused for several seconds; dropping buffered writes from \
                 clients that have disconnected in the meantime. If this recurs, check the host \
                 for swapping, CPU starvation or VM pauses"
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
