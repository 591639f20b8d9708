//! The clocks of a replica.

use quorate_consensus::Nanos;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The time of one turn. Below [`crate::Node::step`] only time stamps read a clock again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Clock {
    /// Monotonic time since the start of the replica's thread.
    pub now: Nanos,
    /// Wall clock, in milliseconds since 1970. A majority of them corrects replicated time.
    pub wall_ms: u64,
}

/// Largest change of [`Clock::offset`] between two turns, in nanoseconds. A larger one means that a
/// clock was set or stopped; slewing changes the offset by far less.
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

    /// The next reading after this one. The wall clock has a resolution of a millisecond, so it is
    /// read again only when the monotonic clock has reached another one. That can hide a suspension
    /// of the machine for as long, so a replica with leases must use [`Clock::read`] (rule R11).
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
