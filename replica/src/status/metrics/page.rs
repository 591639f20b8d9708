//! Writes metrics in the Prometheus text format.

use crate::status::distribution::{BUCKET_BOUNDS, Buckets, Quantiles};
use crate::text::is_unprintable;
use std::collections::HashMap;
use std::fmt::Write;

/// Microseconds per second.
const MICROS: f64 = 1e6;

/// Type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// A value that can decrease.
    Gauge,
    /// A value that only increases.
    Counter,
    /// A distribution: see [`Page::latency`].
    Histogram,
}

/// A page of metrics in the Prometheus text format.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The format requires the samples of a metric to be together.
    families: Vec<Family>,
    /// The index of the metric that is being written.
    current: usize,
    /// The shard that all samples describe.
    pub(crate) shard: Option<u16>,
}

#[derive(Clone, Debug, Default)]
struct Family {
    name: String,
    head: String,
    /// The place and the value of each sample, by its name and labels.
    samples: HashMap<String, (usize, f64)>,
}

impl Page {
    /// Returns the text. Serve it with the content type `text/plain; version=0.0.4`.
    #[must_use]
    pub fn into_text(self) -> String {
        let mut text = String::new();
        for Family { head, samples, .. } in self.families {
            text += &head;
            let mut samples = Vec::from_iter(samples);
            samples.sort_unstable_by_key(|(_, (place, _))| *place);
            for (series, (_, value)) in samples {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "{series} {value}");
            }
        }
        text
    }

    /// Removes the metrics whose names end in one of `suffixes`.
    pub(super) fn remove(&mut self, suffixes: &[&str]) {
        self.families.retain(|family| !suffixes.iter().any(|it| family.name.ends_with(it)));
    }

    /// Writes samples of one metric, each with its labels, for example `peer="2"`. If the page
    /// already has the metric, they are added to it. Samples with equal labels are summed.
    pub fn family(
        &mut self,
        kind: Kind,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (String, f64)>,
    ) {
        self.head(kind, name, help);
        for (labels, value) in samples {
            self.sample(name, &labels, value);
        }
    }

    /// Writes unlabelled gauges, each given as `(name, help, value)`.
    pub fn gauges(&mut self, gauges: impl IntoIterator<Item = (&'static str, &'static str, f64)>) {
        for (name, help, value) in gauges {
            self.family(Kind::Gauge, name, help, [(String::new(), value)]);
        }
    }

    /// Writes unlabelled counters, each given as `(name, help, value)`.
    pub fn counters(
        &mut self,
        counters: impl IntoIterator<Item = (&'static str, &'static str, u64)>,
    ) {
        for (name, help, value) in counters {
            self.family(Kind::Counter, name, help, [(String::new(), value as f64)]);
        }
    }

    /// Writes a histogram of latencies, which are recorded in microseconds.
    pub fn latency(&mut self, name: &str, help: &str, latency: &Quantiles) {
        self.head(Kind::Histogram, name, help);
        self.histogram(name, "", &latency.buckets, latency.count);
    }

    /// Writes the samples of a histogram of `total` values in microseconds.
    pub(super) fn histogram(&mut self, name: &str, labels: &str, buckets: &Buckets, total: u64) {
        let bucket = format!("{name}_bucket");
        let comma = if labels.is_empty() { "" } else { "," };
        let mut count = 0;
        for (bound, in_bucket) in BUCKET_BOUNDS.iter().zip(buckets.counts) {
            count += in_bucket;
            let labels = format!("{labels}{comma}le=\"{}\"", *bound as f64 / MICROS);
            self.sample(&bucket, &labels, count as f64);
        }

        self.sample(&bucket, &format!("{labels}{comma}le=\"+Inf\""), total as f64);
        self.sample(&format!("{name}_sum"), labels, buckets.sum as f64 / MICROS);
        self.sample(&format!("{name}_count"), labels, total as f64);
    }

    pub(super) fn head(&mut self, kind: Kind, name: &str, help: &str) {
        let kind = match kind {
            Kind::Gauge => "gauge",
            Kind::Counter => "counter",
            Kind::Histogram => "histogram",
        };
        let known = self.families.iter().position(|known| known.name == name);
        self.current = known.unwrap_or(self.families.len());
        if known.is_none() {
            let help = printable(help);
            let head = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            self.families.push(Family { name: name.into(), head, ..Family::default() });
        }
    }

    fn sample(&mut self, name: &str, labels: &str, value: f64) {
        let series = match (self.shard, printable(labels).as_str()) {
            (None, "") => name.to_owned(),
            (None, labels) => format!("{name}{{{labels}}}"),
            (Some(id), "") => format!("{name}{{shard=\"{id}\"}}"),
            (Some(id), labels) => format!("{name}{{shard=\"{id}\",{labels}}}"),
        };
        let samples = &mut self.families[self.current].samples;
        let place = samples.len();
        samples.entry(series).or_insert((place, 0.0)).1 += value;
    }
}

/// A line break would forge a sample, and the format has no escapes for other control characters.
pub(super) fn printable(text: &str) -> String {
    text.replace(is_unprintable, " ")
}
