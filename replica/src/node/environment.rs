//! The context that every step of a turn may read: the options and the clock.

use crate::client::request::Shared;
use crate::clock::{self, CLOCK_JUMP_NANOS, Clock};
use crate::options::NodeOptions;
use quorate_consensus::Nanos;
use quorate_consensus::buggify::Point;
use std::sync::Arc;

/// The options, the clock of this turn, and what the replica shares with its clients.
pub(crate) struct Environment {
    pub(crate) options: NodeOptions,
    pub(crate) shared: Arc<Shared>,
    pub(crate) clock: Clock,
    /// [`Clock::offset`] of `clock`; `None` before the first turn.
    pub(crate) clock_offset: Option<i128>,
}

impl Environment {
    /// The time at which this turn began.
    pub(crate) fn now(&self) -> Nanos {
        self.clock.now
    }

    /// The time within a turn. A replica without a thread of its own has only that of the turn.
    pub(crate) fn precise_now(&self) -> Nanos {
        self.shared.clock_start.get().map_or(self.now(), |start| clock::elapsed(*start))
    }

    /// A turn begins. Returns whether a clock was set or stopped since the last one, for example
    /// because the machine was suspended.
    pub(crate) fn set_clock(&mut self, clock: Clock) -> bool {
        self.clock = clock;
        let previous = self.clock_offset.replace(clock.offset());
        previous.is_some_and(|previous| (clock.offset() - previous).abs() > CLOCK_JUMP_NANOS)
    }

    /// Whether the simulator injects a fault here.
    pub(crate) fn buggify(&self, point: Point) -> bool {
        self.options.internal.buggify.has(point)
    }
}
