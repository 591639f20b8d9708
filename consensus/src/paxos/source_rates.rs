//! Switches a lagging replica to another source if the peer that it is catching up from is too
//! slow.
//!
//! Links between followers normally carry only heartbeats, so a slow link goes unnoticed until a
//! catch-up uses it. We can't rely on a growing lag to reveal the problem, because the leader may
//! throttle its clients to what the slow link can carry (rule K10). Whenever the lag is not
//! shrinking quickly, we therefore measure the other sources and continue with the fastest.
//!
//! This only affects progress, not safety, since chosen values are the same at every source.

use crate::{Nanos, NodeId};
use alloc::collections::BTreeMap;

/// How long we measure a source before judging it. This is about four requests.
const PERIOD: Nanos = Nanos::from_millis(2_000);
/// We keep a source without trying others if it would finish within this many periods.
const PERIODS_MAX: u64 = 8;
/// After this time a rate is measured again, since the link may have recovered.
const RATE_LIFETIME: Nanos = Nanos::from_millis(30_000);

#[derive(Clone, Debug, Default)]
pub(super) struct SourceRates {
    period: Option<Period>,
    /// Bytes per second of each source, and when that figure expires.
    rates: BTreeMap<NodeId, (u64, Nanos)>,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    source: NodeId,
    start: Nanos,
    /// The lag at the start, in slots.
    lag: u64,
    bytes: u64,
}

impl SourceRates {
    /// The replica has caught up.
    pub(super) fn stop(&mut self) {
        self.period = None;
    }

    /// The current source has delivered `bytes` of new values.
    pub(super) fn on_values(&mut self, bytes: usize) {
        if let Some(period) = &mut self.period {
            period.bytes += bytes as u64;
        }
    }

    /// The peer to ask after a reply from `source` has left a lag of `lag` slots.
    pub(super) fn choose(
        &mut self,
        source: NodeId,
        lag: u64,
        now: Nanos,
        candidates: impl Iterator<Item = NodeId>,
    ) -> NodeId {
        let mut next = source;
        if let Some(period) = self.period.filter(|period| period.source == source) {
            let elapsed = now.since(period.start);
            if elapsed < PERIOD {
                return source;
            }
            let rate = period.bytes * 1_000 / (elapsed.0 / Nanos::MILLISECOND.0);
            self.rates.retain(|_, (_, expires)| now < *expires);
            self.rates.insert(source, (rate, now + RATE_LIFETIME));

            if period.lag.saturating_sub(lag) <= lag / PERIODS_MAX {
                let rate = |node: &NodeId| self.rates.get(node).map_or(u64::MAX, |(rate, _)| *rate);
                next = candidates.max_by_key(rate).unwrap_or(source);
            }
        }
        self.period = Some(Period { source: next, start: now, lag, bytes: 0 });
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds spent at each source until a lag of 900 slots is gone. Rates are in slots per
    /// second, and the catch-up starts at the first source.
    fn seconds_per_source(rates: [u64; 3], load: u64) -> [u64; 3] {
        let mut sources = SourceRates::default();
        let (mut source, mut lag, mut seconds) = (NodeId(0), 900, [0; 3]);
        for second in 1..1_000 {
            let index = usize::from(source.0);
            seconds[index] += 1;
            lag = u64::saturating_sub(lag + load, rates[index]);
            if lag == 0 {
                break;
            }
            sources.on_values(rates[index] as usize * 1_000);
            source =
                sources.choose(source, lag, Nanos::from_millis(second * 1_000), (0..3).map(NodeId));
        }
        seconds
    }

    #[test]
    fn a_slow_source_is_abandoned_whether_the_lag_grows_or_the_clients_are_throttled() {
        assert_eq!(seconds_per_source([10, 300, 10], 30), [3, 4, 2]);
        assert_eq!(seconds_per_source([10, 300, 10], 5), [3, 3, 2]);
    }

    #[test]
    fn a_good_source_is_kept_and_a_slow_one_is_not_traded_for_a_slower_one() {
        assert_eq!(seconds_per_source([120, 300, 300], 30), [10, 0, 0]);
        assert_eq!(seconds_per_source([40, 5, 5], 0), [22, 2, 2]);
    }
}
