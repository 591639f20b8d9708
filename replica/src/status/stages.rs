//! Breaks down write latency. The leader samples one batch at a time, and records when it reaches
//! each stage.

use crate::status::distribution::Buckets;
use quorate_consensus::{Nanos, Slot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Minimum time between two samples.
const SAMPLE_INTERVAL: Nanos = Nanos::from_millis(10);
/// The number of recent samples that the percentiles are computed from.
const RECENT_SAMPLES: usize = 100;

/// A milestone that a write passes on the leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Stage {
    /// The write's batch has been assigned a slot.
    Proposed,
    /// The transport has sent the batch to a follower.
    Shipped,
    /// The batch is durable in the leader's own log. The followers can be faster and commit it
    /// before then.
    Persisted,
    /// The first follower's vote has arrived.
    Voted,
    /// A quorum has voted.
    Committed,
    /// The state machine has applied the batch.
    Applied,
    /// The replica's thread has handed over the replies, either to a [`crate::FrontEnd`]'s sockets
    /// or to the threads that are waiting for them.
    Replied,
}

impl Stage {
    const ALL: [Self; 7] = [
        Self::Proposed,
        Self::Shipped,
        Self::Persisted,
        Self::Voted,
        Self::Committed,
        Self::Applied,
        Self::Replied,
    ];
}

impl std::fmt::Display for Stage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// The time in microseconds from a write's arrival on the leader's thread until it reaches one
/// [`Stage`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StageLatency {
    /// Median of the last 100 samples. The leader takes at most 100 per second.
    pub p50: u64,
    /// 99th percentile of the last 100 samples.
    pub p99: u64,
    /// Number of samples since the start.
    pub count: u64,
    /// A histogram of all samples.
    pub buckets: Buckets,
}

/// The batch that is being followed.
struct Sample {
    slot: Slot,
    received_at: Nanos,
    /// In the order of [`Stage::ALL`].
    reached_at: [Option<Nanos>; Stage::ALL.len()],
}

/// Samples of the stages.
#[derive(Default)]
pub(crate) struct Stages {
    sample: Option<Sample>,
    next_at: Nanos,
    pub(crate) completed: CompletedSamples,
}

/// The samples that have passed all stages.
#[derive(Clone, Default)]
pub(crate) struct CompletedSamples {
    /// Microseconds, in the order of [`Stage::ALL`].
    recent: [VecDeque<u64>; Stage::ALL.len()],
    /// Without the percentiles.
    totals: BTreeMap<Stage, StageLatency>,
}

impl Stages {
    /// A batch was proposed. It becomes the sample if one is due.
    pub(crate) fn on_proposed(&mut self, slot: Slot, received_at: Nanos, now: Nanos) {
        if self.sample.is_none() && now >= self.next_at {
            self.next_at = now + SAMPLE_INTERVAL;
            self.sample = Some(Sample { slot, received_at, reached_at: Default::default() });
            self.reach(Stage::Proposed, now);
        }
    }

    /// The slot of the sample, if there is one.
    pub(crate) fn slot(&self) -> Option<Slot> {
        self.sample.as_ref().map(|sample| sample.slot)
    }

    /// Records that the sample has reached or passed `stage`. Only the first report counts.
    pub(crate) fn reach(&mut self, stage: Stage, now: Nanos) {
        let Some(sample) = &mut self.sample else { return };
        sample.reached_at[stage as usize].get_or_insert(now);

        let has_reached = |stage: Stage| sample.reached_at[stage as usize].is_some();
        if has_reached(Stage::Persisted) && has_reached(Stage::Replied) {
            self.record();
        }
    }

    /// Drops the sample, because another leader may put a different value in its slot.
    pub(crate) fn abandon(&mut self) {
        self.sample = None;
    }

    fn record(&mut self) {
        let Some(sample) = self.sample.take() else { return };
        for (stage, reached_at) in Stage::ALL.into_iter().zip(sample.reached_at) {
            // A cluster of one has no followers.
            let Some(reached_at) = reached_at else { continue };
            let micros = reached_at.since(sample.received_at).0 / 1_000;
            let recent = &mut self.completed.recent[stage as usize];
            recent.truncate(RECENT_SAMPLES - 1);
            recent.push_front(micros);

            let latency = self.completed.totals.entry(stage).or_default();
            latency.count += 1;
            latency.buckets.record(micros);
        }
    }
}

impl CompletedSamples {
    /// The latencies of the stages that a sample has reached.
    pub(crate) fn latencies(&self) -> BTreeMap<Stage, StageLatency> {
        let mut latencies = self.totals.clone();
        for (stage, latency) in &mut latencies {
            let mut recent = Vec::from(self.recent[*stage as usize].clone());
            let count = recent.len();
            let rank = |percent: usize| (count * percent).div_ceil(100) - 1;
            latency.p50 = *recent.select_nth_unstable(rank(50)).1;
            latency.p99 = *recent.select_nth_unstable(rank(99)).1;
        }
        latencies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One write that arrives at `millis`. Its reply takes 20 µs, the leader's fsync longer.
    fn write(stages: &mut Stages, millis: u64, fsync_micros: u64) {
        let after = |micros: u64| Nanos::from_millis(millis) + Nanos(micros * 1_000);
        stages.on_proposed(Slot(millis), after(0), after(2));
        stages.reach(Stage::Replied, after(20));
        stages.reach(Stage::Replied, after(30));
        stages.reach(Stage::Persisted, after(fsync_micros));
    }

    #[test]
    fn percentiles_are_those_of_recent_samples() {
        let mut stages = Stages::default();
        (0..2_000).for_each(|millis| write(&mut stages, millis, 900));
        (2_000..3_000).for_each(|millis| write(&mut stages, millis, millis / 10));

        let persisted = stages.completed.latencies()[&Stage::Persisted];
        assert_eq!((persisted.count, persisted.p50, persisted.p99), (300, 249, 298));
        assert_eq!(stages.completed.latencies()[&Stage::Replied].p99, 20);
        assert!(!stages.completed.latencies().contains_key(&Stage::Voted));
    }
}
