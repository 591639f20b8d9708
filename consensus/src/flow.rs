//! Flow control, which limits how much work may queue up for a slow component, and decides when to
//! retry.
//!
//! Every queue in front of a disk, a link or a state machine has a [`FlowWindow`], and every
//! request that can be retried has a [`RetryTimeout`]. The "Overload" section of
//! `docs/reference/limits.md` explains why the two together let the cluster recover once the load
//! drops.

use crate::Nanos;
use core::ops::RangeInclusive;

/// A probe begins after this many periods in which a full window was too long even at its minimum.
const STARVED_PERIODS_MAX: u8 = 3;
/// How often a window that stays full checks whether a long round trip has become shorter.
const PROBE_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// The longest round trip that a window allows for, in multiples of its target.
const ROUND_TRIP_TARGETS_MAX: u64 = 4;

/// Limits the bytes in flight, so that they queue for at most a target delay.
///
/// Any fixed limit would be too small for a fast receiver, or would queue up seconds of work for a
/// slow one. By Little's law, a queue's delay is its length divided by its rate, so we set the
/// limit to the measured rate times the sum of the round trip and the target delay. Only time with
/// work in flight counts, so that an idle receiver is not mistaken for a slow one. Completed bytes
/// raise the limit immediately, as in TCP slow start (RFC 5681, section 3.1).
///
/// If several senders share a receiver, each one waits for the others' work and then sees its own
/// work complete at the receiver's full rate, which overstates its share. To correct for that,
/// completed bytes raise the limit as if they had taken as long as the previous period, which
/// includes such a wait.
///
/// # The round trip
///
/// The round trip is the delay that remains without a queue. If it counted as queueing, a round
/// trip above the target would shrink the window to its minimum, however idle the receiver is.
///
/// Any work that begins with nothing else in flight can lower the estimate. It cannot raise it,
/// because a large batch for a slow receiver takes long too. Only a probe does that: like BBR, the
/// window drains, and then admits a single item.
#[derive(Clone, Debug)]
pub struct FlowWindow {
    limit: usize,
    range: RangeInclusive<usize>,
    target: Nanos,
    round_trip: Nanos,
    /// Bytes completed in the current period, which lasts for `round_trip + target` of busy time.
    completed: usize,
    /// Time with work in flight in this period.
    busy: Nanos,
    /// Whether the limit has held work back in this period.
    was_full: bool,
    /// The length of the previous period. It can be longer than planned, because a period only ends
    /// on a completion.
    period: Nanos,
    /// The time of the last completion, or the end of the last idle stretch.
    progressed_at: Nanos,
    /// Whether nothing has completed since the last idle stretch.
    is_first: bool,
    /// When the round trip was last measured.
    sampled_at: Nanos,
    /// Consecutive periods in which the window was full, and its rate called for less than the
    /// minimum.
    starved_periods: u8,
    is_probing: bool,
}

impl FlowWindow {
    /// A window of `initial` bytes, whose limit stays within `range` except during a probe.
    #[must_use]
    pub fn new(initial: usize, range: RangeInclusive<usize>, target: Nanos) -> Self {
        let limit = initial.clamp(*range.start(), *range.end());
        Self {
            limit,
            range,
            target,
            round_trip: Nanos(0),
            completed: 0,
            busy: Nanos(0),
            was_full: false,
            period: target,
            progressed_at: Nanos(0),
            is_first: false,
            sampled_at: Nanos(0),
            starved_periods: 0,
            is_probing: false,
        }
    }

    /// The current limit. More work is admitted as long as fewer bytes than this are in flight, so
    /// an item of any size can get through.
    #[must_use]
    pub fn limit(&self) -> usize {
        if self.is_probing { 1 } else { self.limit }
    }

    /// Call this when work starts while nothing else is in flight.
    pub fn begin(&mut self, now: Nanos) {
        self.progressed_at = now;
        self.is_first = true;
    }

    /// Call this when work was admitted, with the bytes that are now in flight.
    #[inline]
    pub fn on_admitted(&mut self, in_flight: usize) {
        self.was_full |= in_flight >= self.limit;
    }

    /// Call this with the time that a request took which had next to no work for the receiver.
    pub fn on_round_trip(&mut self, time: Nanos) {
        self.round_trip = time.min(Nanos(self.target.0.saturating_mul(ROUND_TRIP_TARGETS_MAX)));
    }

    /// Call this when the receiver has completed `bytes`.
    pub fn on_completed(&mut self, bytes: usize, now: Nanos) {
        let elapsed = now.since(core::mem::replace(&mut self.progressed_at, now));
        if core::mem::take(&mut self.is_first) {
            self.sampled_at = now;
            self.round_trip = self.round_trip.min(elapsed);
            if self.is_probing {
                return self.end_probe(elapsed);
            }
        } else if self.is_probing {
            // The rate of a draining window says nothing about the receiver.
            return;
        }

        self.completed = self.completed.saturating_add(bytes);
        self.busy = self.busy + elapsed;
        if self.busy > self.round_trip + self.target {
            self.end_period(now);
        } else if self.completed > self.limit {
            self.limit = self.limit.max(self.measured_limit().min(*self.range.end()));
        }
    }

    fn end_period(&mut self, now: Nanos) {
        self.period = core::mem::take(&mut self.busy);
        let measured = self.measured_limit();
        self.limit = measured.clamp(*self.range.start(), *self.range.end());
        self.completed = 0;

        let was_full = core::mem::take(&mut self.was_full);
        let is_starved = was_full && measured < *self.range.start();
        self.starved_periods = if is_starved { self.starved_periods + 1 } else { 0 };
        // If the round trip has shrunk, the window now keeps a queue in its place.
        let may_hide_queue = was_full
            && self.round_trip.0 > self.target.0 / 4
            && now.since(self.sampled_at) >= PROBE_INTERVAL;
        self.is_probing = self.starved_periods == STARVED_PERIODS_MAX || may_hide_queue;
    }

    #[cold]
    fn end_probe(&mut self, elapsed: Nanos) {
        if self.starved_periods == STARVED_PERIODS_MAX {
            self.on_round_trip(elapsed);
        }
        self.starved_periods = 0;
        self.is_probing = false;
    }

    fn measured_limit(&self) -> usize {
        // In units of about a microsecond, so that the product fits.
        let delay = (self.round_trip + self.target).0 >> 10;
        // The round trip may have been raised since the previous period.
        let period = (self.period.0 >> 10).max(delay).max(1);
        ((self.completed as u64).saturating_mul(delay) / period) as usize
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

    /// A receiver that works on one item at a time, behind a link with a fixed delay.
    #[derive(Default)]
    struct Path {
        now_us: u64,
        idle_at_us: u64,
        /// When each item in flight was sent, and when it completes.
        in_flight: alloc::collections::VecDeque<(u64, u64)>,
    }

    impl Path {
        /// Keeps the window full of one-byte items for 30 s. Returns the items completed in
        /// the second half, per second, and their mean delay in milliseconds.
        fn run(&mut self, window: &mut FlowWindow, link_us: u64, item_us: u64) -> (u64, u64) {
            const HALF_US: u64 = 15_000_000;
            let half_us = self.now_us + HALF_US;
            let (mut count, mut total_us) = (0, 0);
            while self.now_us < half_us + HALF_US {
                while self.in_flight.len() < window.limit() {
                    if self.in_flight.is_empty() {
                        window.begin(Nanos(self.now_us * 1_000));
                    }
                    self.idle_at_us = self.idle_at_us.max(self.now_us) + item_us;
                    self.in_flight.push_back((self.now_us, self.idle_at_us + link_us));
                    window.on_admitted(self.in_flight.len());
                }
                let (sent_us, done_us) = self.in_flight.pop_front().expect("the window is full");
                self.now_us = self.now_us.max(done_us);
                window.on_completed(1, Nanos(self.now_us * 1_000));
                if self.now_us > half_us {
                    count += 1;
                    total_us += self.now_us - sent_us;
                }
            }
            (count * 1_000_000 / HALF_US, total_us / count / 1_000)
        }
    }

    #[test]
    fn long_round_trip_is_no_queue() {
        for link_ms in [50, 110, 200, 350] {
            let mut window = FlowWindow::new(64, 16..=1 << 30, MS(100));
            let (rate, delay_ms) = Path::default().run(&mut window, link_ms * 1_000, 500);
            assert!(rate > 1_700, "{rate} of 2,000 items per second over {link_ms} ms");
            assert!(delay_ms < link_ms + 120, "{delay_ms} ms over {link_ms} ms");
        }
    }

    #[test]
    fn slow_receiver_is_no_round_trip() {
        let mut window = FlowWindow::new(64, 16..=1 << 30, MS(100));
        let (rate, delay_ms) = Path::default().run(&mut window, 100, 20_000);
        assert!(rate >= 49 && delay_ms <= 16 * 20, "{rate} per second, {delay_ms} ms");
    }

    #[test]
    fn full_window_follows_the_round_trip() {
        let mut window = FlowWindow::new(64, 16..=1 << 30, MS(100));
        let mut path = Path::default();
        for link_ms in [1, 300, 1] {
            let (rate, delay_ms) = path.run(&mut window, link_ms * 1_000, 500);
            assert!(rate > 1_700 && delay_ms < link_ms + 120, "{rate}/s, {delay_ms} ms");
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
