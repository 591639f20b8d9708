//! A replica's monotonic and wall clocks.

use quorate_consensus::Nanos;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The time of one event loop iteration. Inside [`crate::Node::step`], the clock is only read again
/// for timestamps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Clock {
    /// Monotonic time since the start of the replica's thread.
    pub now: Nanos,
    /// The wall clock, in milliseconds since 1970. Replicated time follows the wall clocks of a
    /// majority.
    pub wall_ms: u64,
}

/// The largest normal change in [`Clock::offset`] between two iterations, in nanoseconds. A larger
/// change means that a clock was set or stopped, since slewing changes the offset by far less.
pub(crate) const CLOCK_JUMP_NANOS: i128 = 100_000_000;

/// The monotonic time of a replica whose clock started at `start`.
#[inline]
pub(crate) fn elapsed(start: Instant) -> Nanos {
    let elapsed = start.elapsed();
    Nanos(elapsed.as_secs() * 1_000_000_000 + u64::from(elapsed.subsec_nanos()))
}

impl Clock {
    /// Reads the clocks of the system. Monotonic time counts from `start`.
    pub(crate) fn read(start: Instant) -> Self {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = elapsed(start);
        let wall_ms = wall.as_secs().wrapping_mul(1_000).wrapping_add(wall.subsec_millis().into());
        Self { now, wall_ms }
    }

    /// Takes the next reading. The wall clock has millisecond resolution, so we only read it again
    /// once the monotonic clock has reached the next millisecond. That can hide a suspension of the
    /// host for up to a millisecond, so a replica with leases must use [`Clock::read`] instead
    /// (rule R11).
    #[inline]
    pub(crate) fn advance(self, start: Instant) -> Self {
        let now = elapsed(start);
        let is_same_millisecond = now.0 / 1_000_000 == self.now.0 / 1_000_000;
        if is_same_millisecond { Self { now, ..self } } else { Self::read(start) }
    }

    /// Wall clock minus monotonic clock, in nanoseconds. Constant while both run correctly.
    pub(crate) fn offset(&self) -> i128 {
        i128::from(self.wall_ms) * 1_000_000 - i128::from(self.now.0)
    }
}
