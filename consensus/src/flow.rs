//! Flow control, which limits how much work may queue up for a slow component, and decides when to
//! retry.
//!
//! Every queue in front of a disk, a link or a state machine has a [`FlowWindow`], and every
//! request that can be retried has a [`RetryTimeout`]. The "Overload" section of
//! `docs/reference/limits.md` explains why the two together let the cluster recover once the load
//! drops.

use crate::Nanos;
use core::ops::RangeInclusive;

/// Limits the bytes in flight to what the receiver can complete within a target delay.
///
/// Any fixed limit would be too small for a fast receiver, or would queue up seconds of work for a
/// slow one. By Little's law, a queue's delay is its length divided by its rate, so we set the
/// limit to the measured rate times the target delay. Only time with work in flight counts, so that
/// an idle receiver is not mistaken for a slow one. Completed bytes raise the limit immediately,
/// which doubles it on every round trip, as in TCP slow start (RFC 5681, section 3.1).
///
/// If several senders share a receiver, each one waits for the others' work and then sees its own
/// work complete at the receiver's full rate, which overstates its share. To correct for that,
/// completed bytes raise the limit as if they had taken as long as the previous period, which
/// includes such a wait.
#[derive(Clone, Debug)]
pub struct FlowWindow {
    limit: usize,
    range: RangeInclusive<usize>,
    target: Nanos,
    /// Bytes completed in the current period. A period lasts for `target` of busy time.
    completed: usize,
    /// Time with work in flight in this period.
    busy: Nanos,
    /// The length of the previous period. It is at least `target`, and can be longer because a
    /// period only ends on a completion.
    period: Nanos,
    /// The time of the last completion, or the end of the last idle stretch.
    progressed_at: Nanos,
}

impl FlowWindow {
    /// A window of `initial` bytes, whose limit stays within `range`.
    #[must_use]
    pub fn new(initial: usize, range: RangeInclusive<usize>, target: Nanos) -> Self {
        let limit = initial.clamp(*range.start(), *range.end());
        Self {
            limit,
            range,
            target,
            completed: 0,
            busy: Nanos(0),
            period: target,
            progressed_at: Nanos(0),
        }
    }

    /// The current limit. More work is admitted as long as fewer bytes than this are in flight, so
    /// an item of any size can get through.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Call this when work starts while nothing else is in flight.
    pub fn begin(&mut self, now: Nanos) {
        self.progressed_at = now;
    }

    /// Call this when the receiver has completed `bytes`.
    pub fn on_completed(&mut self, bytes: usize, now: Nanos) {
        self.completed = self.completed.saturating_add(bytes);
        self.busy = self.busy + now.since(self.progressed_at);
        self.progressed_at = now;

        if self.busy > self.target {
            self.period = core::mem::take(&mut self.busy);
            self.limit = self.measured_limit();
            self.completed = 0;
        } else if self.completed > self.limit {
            self.limit = self.limit.max(self.measured_limit());
        }
    }

    fn measured_limit(&self) -> usize {
        // In units of about a microsecond, so that the product fits.
        let product = (self.completed as u64).saturating_mul(self.target.0 >> 10);
        let limit = (product / (self.period.0 >> 10).max(1)) as usize;
        limit.clamp(*self.range.start(), *self.range.end())
    }

    /// Call this when the work in flight has timed out. It may have been too much to ever arrive,
    /// so the limit is halved.
    pub fn on_timeout(&mut self) {
        self.limit = (self.limit / 2).max(*self.range.start());
        self.completed = 0;
        self.busy = Nanos(0);
    }

    /// How long the work in flight has made no progress.
    #[must_use]
    pub fn stalled_for(&self, now: Nanos) -> Nanos {
        now.since(self.progressed_at)
    }
}

/// A timeout grows to at most this multiple of its minimum. Without a cap, the first retry after a
/// long outage could be delayed by as long as the outage itself.
const BACK_OFF_MAX: u64 = 32;

/// How long to wait before retrying a request. Like TCP's retransmission timeout (RFC 6298, section
/// 5), it tracks the measured reply time and doubles whenever it expires.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryTimeout {
    min: Nanos,
    current: Nanos,
}

impl RetryTimeout {
    /// A timeout that starts at `min`, and is never shorter.
    #[must_use]
    pub fn new(min: Nanos) -> Self {
        Self { min, current: min }
    }

    /// The time to wait for the next reply.
    #[must_use]
    pub fn get(&self) -> Nanos {
        self.current
    }

    /// Call this when the timeout has expired.
    pub fn back_off(&mut self) {
        self.set(self.current.0.saturating_mul(2));
    }

    /// Records how long a reply took. The timeout becomes four times that, because the next reply
    /// may be queued behind more work, and a premature retry would only add to that work.
    pub fn on_reply(&mut self, delay: Nanos) {
        self.set(delay.0.saturating_mul(4));
    }

    fn set(&mut self, nanos: u64) {
        self.current = Nanos(nanos.clamp(self.min.0, self.min.0.saturating_mul(BACK_OFF_MAX)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Nanos = Nanos::from_millis;

    /// Keeps the window full for `rounds` round trips. Returns the delay of the last one.
    fn saturate(window: &mut FlowWindow, now: &mut Nanos, bytes_per_ms: usize, rounds: u32) -> u64 {
        let mut delay_ms = 0;
        for _ in 0..rounds {
            let bytes = window.limit();
            delay_ms = 1 + (bytes / bytes_per_ms) as u64;
            window.begin(*now);
            *now = *now + MS(delay_ms);
            window.on_completed(bytes, *now);
        }
        delay_ms
    }

    #[test]
    fn the_delay_follows_the_target_at_any_rate() {
        let mut window = FlowWindow::new(1_000, 1_000..=1 << 30, MS(100));
        let mut now = Nanos(0);
        for bytes_per_ms in [1_000_000, 100, 20_000] {
            let delay_ms = saturate(&mut window, &mut now, bytes_per_ms, 20);
            assert!((90..=110).contains(&delay_ms), "{delay_ms} ms at {bytes_per_ms} bytes per ms");
        }
    }

    #[test]
    fn senders_that_share_a_receiver_share_the_target() {
        // The receiver completes a byte per millisecond. Each sender begins with nearly all of it.
        let mut windows = [(); 5].map(|()| FlowWindow::new(90, 1..=1 << 30, MS(100)));
        let mut queue = alloc::collections::VecDeque::new();
        for ms in 1..5_000 {
            for (sender, window) in windows.iter().enumerate() {
                let in_flight = queue.iter().filter(|it| **it == sender).count();
                queue.extend((in_flight..window.limit()).map(|_| sender));
            }
            assert!(ms < 1_500 || queue.len() <= 150, "a delay of {} ms at {ms} ms", queue.len());
            windows[queue.pop_front().expect("all send")].on_completed(1, MS(ms));
        }
    }

    #[test]
    fn idle_time_does_not_shrink_a_window() {
        let mut window = FlowWindow::new(50_000, 1_000..=1 << 30, MS(100));
        window.begin(MS(60_000));
        window.on_completed(10, MS(60_001));
        assert_eq!(window.limit(), 50_000);
    }

    #[test]
    fn a_timeout_doubles_up_to_a_limit_and_follows_replies() {
        let mut timeout = RetryTimeout::new(MS(100));
        timeout.back_off();
        assert_eq!(timeout.get(), MS(200));
        (0..100).for_each(|_| timeout.back_off());
        assert_eq!(timeout.get(), MS(3_200));
        timeout.on_reply(MS(300));
        assert_eq!(timeout.get(), MS(1_200));
        timeout.on_reply(MS(1));
        assert_eq!(timeout.get(), MS(100));
    }
}
