//! Distributions of latencies and sizes.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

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
    /// The same values for monitoring.
    pub buckets: Buckets,
}

/// A histogram with fixed buckets. Unlike quantiles, the difference of two is that of the time
/// between them, and those of several replicas can be added.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Buckets {
    /// Sum of all values.
    pub sum: u64,
    /// Number of values in each bucket of [`BUCKET_BOUNDS`], without those in the buckets before.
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

    /// Estimates a quantile by interpolation within a bucket, as Prometheus does. `None` without
    /// values.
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

/// A distribution to which values are added.
#[derive(Clone, Debug)]
pub(crate) struct Distribution {
    histogram: Histogram<u64>,
    buckets: Buckets,
    /// Counts of the smallest values that are not in the two above yet. Only where a commit takes
    /// microseconds does the cost of recording it matter.
    small: [u64; 16],
}

impl Distribution {
    pub(crate) fn new() -> Self {
        // One microsecond to one hour at two digits: 20 KiB, never growing.
        let histogram =
            Histogram::new_with_max(3_600_000_000, 2).expect("the bounds are legal constants");
        Self { histogram, buckets: Buckets::default(), small: [0; _] }
    }

    /// Adds a value. 0 counts as 1.
    #[inline]
    pub(crate) fn record(&mut self, value: u64) {
        match usize::try_from(value).ok().and_then(|value| self.small.get_mut(value)) {
            Some(count) => *count += 1,
            None => self.record_many(value, 1),
        }
    }

    #[inline(never)]
    fn record_many(&mut self, value: u64, times: u64) {
        self.histogram.saturating_record_n(value, times);
        self.buckets.record_many(value, times);
    }

    /// Saves [`Distribution::quantiles`] a copy.
    pub(crate) fn merge_small_values(&mut self) {
        let counts = (0u64..).zip(std::mem::take(&mut self.small));
        for (value, times) in counts.filter(|(_, times)| *times > 0) {
            self.record_many(value.max(1), times);
        }
    }

    pub(crate) fn quantiles(&self) -> Quantiles {
        if self.small.iter().any(|count| *count > 0) {
            let mut merged = self.clone();
            merged.merge_small_values();
            return merged.quantiles();
        }

        let histogram = &self.histogram;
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
            buckets: self.buckets,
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
        let Quantiles { count, buckets, .. } = distribution.quantiles();
        assert_eq!((count, buckets.sum), (5, 20_000_013));
        assert_eq!(buckets.counts[..3], [2, 1, 0]);
        // The largest value is in no bucket.
        assert_eq!((buckets.counts[19], buckets.counts.iter().sum::<u64>()), (1, 4));
    }

    #[test]
    fn quantiles_of_an_interval_ignore_earlier_values() {
        let mut distribution = Distribution::new();
        distribution.record(1_000_000);
        let earlier = distribution.quantiles().buckets;
        assert_eq!(earlier.since(&earlier).quantile(0.5), None);

        for _ in 0..100 {
            distribution.record(60);
        }
        let interval = distribution.quantiles().buckets.since(&earlier);
        assert_eq!(interval.sum, 6_000);
        // In the middle, and near the end, of the bucket from 50 to 100.
        assert_eq!((interval.quantile(0.5), interval.quantile(0.99)), (Some(75), Some(99)));
    }
}
