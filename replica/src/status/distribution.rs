//! Distributions of latencies and sizes.

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Upper bounds of the buckets in [`Buckets`].
pub const BUCKET_BOUNDS: [u64; 20] = [
    5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000,
    500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// Summary of a distribution.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Quantiles {
    /// Number of values.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p999: u64,
    /// Maximum.
    pub max: u64,
    /// The same values as a histogram, for monitoring.
    pub buckets: Buckets,
}

/// A histogram with fixed buckets. Unlike quantiles, histograms can be subtracted to get the values
/// for a time interval, and added up across replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Buckets {
    /// Sum of all values.
    pub sum: u64,
    /// The number of values in each bucket of [`BUCKET_BOUNDS`]. The counts are not cumulative.
    pub counts: [u64; BUCKET_BOUNDS.len()],
}

impl Buckets {
    pub(crate) fn record(&mut self, value: u64) {
        self.record_many(value, 1);
    }

    fn record_many(&mut self, value: u64, times: u64) {
        self.sum = self.sum.saturating_add(value.saturating_mul(times));
        let bucket = BUCKET_BOUNDS.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get_mut(bucket) {
            *count += times;
        }
    }

    /// The values that were added since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut difference = *self;
        difference.sum = self.sum.saturating_sub(earlier.sum);
        for (count, before) in difference.counts.iter_mut().zip(earlier.counts) {
            *count = count.saturating_sub(before);
        }
        difference
    }

    /// Estimates a quantile by interpolating within a bucket, as Prometheus does. Returns `None` if
    /// there are no values.
    #[must_use]
    pub fn quantile(&self, quantile: f64) -> Option<u64> {
        let total: u64 = self.counts.iter().sum();
        let mut rank = quantile * total as f64;
        let mut lower = 0;
        for (upper, count) in BUCKET_BOUNDS.into_iter().zip(self.counts) {
            if count > 0 && rank <= count as f64 {
                return Some(lower + ((upper - lower) as f64 * rank / count as f64) as u64);
            }
            rank -= count as f64;
            lower = upper;
        }
        None
    }
}

/// The replica's thread waits for a reader only after buffering this many different values.
const RUNS_MAX: usize = 4096;

/// The recording side of a distribution, for the replica's thread.
#[derive(Debug)]
pub(crate) struct Distribution {
    totals: Totals,
    /// Counts of the smallest values that are not in `totals` yet. The cost of recording a value
    /// only matters when commits take microseconds.
    small: [u64; 16],
    /// Larger values that are not in `totals` yet, each with its count. Requests in the same batch
    /// mostly have the same latency.
    runs: Vec<(u64, u64)>,
}

/// The values of a [`Distribution`]. Computing their quantiles takes tens of microseconds, so the
/// thread that reads the status does that.
#[derive(Clone, Debug)]
pub(crate) struct Totals(Arc<Mutex<(Histogram<u64>, Buckets)>>);

impl Distribution {
    pub(crate) fn new() -> Self {
        // One microsecond to one hour with two significant digits uses a fixed 20 KiB.
        let histogram =
            Histogram::new_with_max(3_600_000_000, 2).expect("the bounds are legal constants");
        let totals = Totals(Arc::new(Mutex::new((histogram, Buckets::default()))));
        Self { totals, small: [0; _], runs: Vec::new() }
    }

    /// Adds a value. 0 counts as 1.
    #[inline]
    pub(crate) fn record(&mut self, value: u64) {
        self.record_many(value, 1);
    }

    /// Adds a value `times` times.
    #[inline]
    pub(crate) fn record_many(&mut self, value: u64, times: u64) {
        match usize::try_from(value).ok().and_then(|value| self.small.get_mut(value)) {
            Some(count) => *count += times,
            None => self.record_large(value, times),
        }
    }

    #[inline(never)]
    fn record_large(&mut self, value: u64, times: u64) {
        match self.runs.last_mut() {
            Some((last, count)) if *last == value => *count += times,
            _ => {
                self.merge_runs();
                self.runs.push((value, times));
            }
        }
    }

    /// Moves the runs to the totals, unless a reader is using those.
    fn merge_runs(&mut self) {
        let must_wait = self.runs.len() >= RUNS_MAX;
        let totals = if must_wait { Some(self.totals.0.lock()) } else { self.totals.0.try_lock() };
        let Some(mut totals) = totals else { return };
        for (value, times) in self.runs.drain(..) {
            totals.0.saturating_record_n(value, times);
            totals.1.record_many(value, times);
        }
    }

    /// Brings the totals up to date, and returns them.
    pub(crate) fn publish(&mut self) -> Totals {
        let counts = (0u64..).zip(std::mem::take(&mut self.small));
        self.runs
            .extend(counts.filter(|run| run.1 > 0).map(|(value, times)| (value.max(1), times)));
        self.merge_runs();
        self.totals.clone()
    }
}

impl Totals {
    pub(crate) fn quantiles(&self) -> Quantiles {
        let (histogram, buckets) = &*self.0.lock();
        if histogram.is_empty() {
            return Quantiles::default();
        }
        Quantiles {
            count: histogram.len(),
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p99: histogram.value_at_quantile(0.99),
            p999: histogram.value_at_quantile(0.999),
            max: histogram.max(),
            buckets: *buckets,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_counts_in_the_first_bucket_that_includes_it() {
        let mut distribution = Distribution::new();
        for value in [0, 5, 6, 10_000_000, 10_000_001] {
            distribution.record(value);
        }
        let Quantiles { count, buckets, .. } = distribution.publish().quantiles();
        assert_eq!((count, buckets.sum), (5, 20_000_013));
        assert_eq!(buckets.counts[..3], [2, 1, 0]);
        // The largest value is in no bucket.
        assert_eq!((buckets.counts[19], buckets.counts.iter().sum::<u64>()), (1, 4));
    }

    #[test]
    fn a_reader_neither_blocks_recording_nor_loses_values() {
        let mut distribution = Distribution::new();
        let totals = distribution.publish();
        let reading = totals.0.lock();
        (100..200).for_each(|value| distribution.record(value));
        distribution.publish();
        drop(reading);
        assert_eq!(distribution.publish().quantiles().count, 100);
    }

    #[test]
    fn quantiles_of_an_interval_ignore_earlier_values() {
        let mut distribution = Distribution::new();
        distribution.record(1_000_000);
        let earlier = distribution.publish().quantiles().buckets;
        assert_eq!(earlier.since(&earlier).quantile(0.5), None);

        for _ in 0..100 {
            distribution.record(60);
        }
        let interval = distribution.publish().quantiles().buckets.since(&earlier);
        assert_eq!(interval.sum, 6_000);
        // In the middle, and near the end, of the bucket from 50 to 100.
        assert_eq!((interval.quantile(0.5), interval.quantile(0.99)), (Some(75), Some(99)));
    }
}
