//! [`Alarm`], a timer of the client's thread.

use quorate_consensus::Nanos;
use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::time::{Sleep, sleep};

/// Rings once, at the earliest time that it was given.
pub(super) struct Alarm {
    /// The instant that times are measured from.
    start: Instant,
    sleep: Pin<Box<Sleep>>,
    pub(super) due: Option<Nanos>,
}

impl Alarm {
    pub(super) fn new(start: Instant) -> Self {
        Self { start, sleep: Box::pin(sleep(Duration::ZERO)), due: None }
    }

    /// Keeps an earlier time. That costs at most one needless wake-up, whereas moving the timer
    /// would cost something for every request.
    pub(super) fn ring_by(&mut self, time: Option<Nanos>) {
        if let Some(time) = time
            && self.due.is_none_or(|due| time < due)
        {
            self.due = Some(time);
            self.sleep.as_mut().reset((self.start + Duration::from_nanos(time.0)).into());
        }
    }

    pub(super) fn is_ringing(&mut self, context: &mut Context<'_>) -> bool {
        self.due.is_some() && self.sleep.as_mut().poll(context).is_ready()
    }

    /// Also turns it off.
    pub(super) fn has_rung(&mut self, context: &mut Context<'_>) -> bool {
        self.is_ringing(context) && self.due.take().is_some()
    }
}
