//! Flow control: how much work may wait for a slow part, and when to ask for it again.
//!
//! Every queue in front of a disk, a link or a state machine has a [`FlowWindow`], and every
//! request that is repeated has a [`RetryTimeout`]. `docs/overload.md` lists them, and explains why
//! these two keep an overload from outlasting its cause.

use crate::Nanos;
use core::ops::RangeInclusive;

/// Limits the bytes in flight to what their receiver completes within a target delay.
///
/// A fixed limit is too small for a fast receiver, or holds seconds of work for a slow one. By
/// Little's law, the delay of a queue is its length divided by its rate, so the limit is the
/// measured rate times the target. Only time with work in flight counts: an idle receiver is not a
/// slow one. Completed bytes raise the limit at once, which doubles it with each round trip, as in
/// the slow start of TCP (RFC 5681, section 3.1).
///
/// If several senders share a receiver, each waits for the work of the others, and then sees its
/// own completed at the receiver's full rate. That rate is not its share. So bytes raise the limit
/// as if they had taken as long as the previous period, which includes such a wait.
#[derive(Clone, Debug)]
pub struct FlowWindow {
    limit: usize,
    range: RangeInclusive<usize>,
    target: Nanos,
    /// Bytes completed in the current period, which lasts for `target` of work.
    completed: usize,
    /// Time with work in flight in this period.
    busy: Nanos,
    /// The length of the previous period. It is at least `target`: only a completion ends one.
    period: Nanos,
    /// The last completion, or the end of the last idle time.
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

    /// More work is admitted while fewer bytes than this are in flight. An item of any size
    /// therefore passes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Work begins, and none was in flight.
    pub fn begin(&mut self, now: Nanos) {
        self.progressed_at = now;
    }

    /// The receiver completed `bytes`.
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

    /// The work in flight is given up. It may be too much to ever arrive, so the limit is halved.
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

/// A timeout grows to at most this multiple of its minimum. Without a limit, a long outage would
/// delay the first repetition after its end by as long again.
const BACK_OFF_MAX: u64 = 32;

/// The time after which a request is repeated. It follows the measured time of a reply, and doubles
/// whenever it expires, like the retransmission timeout of TCP (RFC 6298, section 5).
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

    /// The timeout expired.
    pub fn back_off(&mut self) {
        self.set(self.current.0.saturating_mul(2));
    }

    /// A reply took this long. The timeout becomes four times that, since the next reply may wait
    /// behind more work, and a repetition that comes too early adds to that work.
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
