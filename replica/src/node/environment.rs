//! The context that every event loop step may read: the options and the clock.

use crate::client::shared::Shared;
use crate::clock::{self, CLOCK_JUMP_NANOS, Clock};
use crate::options::NodeOptions;
use quorate_consensus::Nanos;
use quorate_consensus::buggify::Point;
use std::sync::Arc;

/// The options, this iteration's clock, and the state that the replica shares with its clients.
pub(crate) struct Environment {
    pub(crate) options: NodeOptions,
    pub(crate) shared: Arc<Shared>,
    pub(crate) clock: Clock,
    /// The [`Clock::offset`] of `clock`, or `None` before the first iteration.
    clock_offset: Option<i128>,
    /// Whether a command may have arrived after this iteration read the clock.
    has_late_arrivals: bool,
}

impl Environment {
    pub(crate) fn new(options: NodeOptions, shared: Arc<Shared>) -> Self {
        let clock = Clock::default();
        Self { options, shared, clock, clock_offset: None, has_late_arrivals: false }
    }

    /// The time at which this iteration began.
    pub(crate) fn now(&self) -> Nanos {
        self.clock.now
    }

    /// The current time, read from the clock. A replica without its own thread only has the time at
    /// which the iteration began.
    pub(crate) fn precise_now(&self) -> Nanos {
        self.shared.clock_start.get().map_or(self.now(), |start| clock::elapsed(*start))
    }

    /// Called when a command arrives from another thread or replica during an iteration.
    pub(crate) fn on_arrival(&mut self) {
        self.has_late_arrivals = true;
    }

    /// A time that is not before the arrival of any waiting command, for a batch's timestamp. This
    /// avoids reading the clock if all of them were already there when the iteration began.
    pub(crate) fn after_arrivals(&self) -> Nanos {
        if self.has_late_arrivals { self.precise_now() } else { self.now() }
    }

    /// Sets the clock at the start of an iteration. Returns whether a clock was set or stopped
    /// since the last iteration, for example because the host was suspended.
    pub(crate) fn set_clock(&mut self, clock: Clock) -> bool {
        self.clock = clock;
        self.has_late_arrivals = false;
        let previous = self.clock_offset.replace(clock.offset());
        previous.is_some_and(|previous| (clock.offset() - previous).abs() > CLOCK_JUMP_NANOS)
    }

    /// Whether the simulator injects a fault here.
    pub(crate) fn buggify(&self, point: Point) -> bool {
        self.options.internal.buggify.has(point)
    }
}
