//! The simulator's only source of randomness. It splits a seed into independent random streams.

use quorate_consensus::prng;

/// SplitMix64 with the distributions of the simulator.
#[derive(Clone, Debug)]
pub struct Random(u64);

/// A probability, with a resolution of one in a million.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Probability {
    per_million: u64,
}

pub(crate) const fn percent(parts: u64) -> Probability {
    per_million(parts * 10_000)
}

pub(crate) const fn per_mille(parts: u64) -> Probability {
    per_million(parts * 1_000)
}

pub(crate) const fn per_million(parts: u64) -> Probability {
    Probability { per_million: parts }
}

impl Probability {
    pub(crate) const NEVER: Self = percent(0);

    pub(crate) fn halved(self) -> Self {
        per_million(self.per_million / 2)
    }
}

impl std::fmt::Debug for Probability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}%", self.per_million as f64 / 10_000.0)
    }
}

/// The purpose of a random stream. A new feature should get its own stream, so that it leaves all
/// other draws of a seed unchanged.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stream {
    Shape,
    Faults,
    Network,
    World,
    Clients,
    Leases,
    Buggify,
    Disaster,
    Quiescence,
    Operator,
    MemberFaults,
    RemoteClients,
    Passive,
    Overload,
    StorageFaults,
    Shards,
    StateMachineErrors,
    NicResets,
    InitRequests,
    Rollout,
    ReplyBudget,
    HasUpgrades,
    HasStore,
    Sessions,
    Members,
    SlowTasks,
    IsService,
    IsUnequal,
    CampaignDelay,
    HasMaintenance,
    Named,
    Subscribers,
    Healing,
    ReadFirst,
    ClockJump,
    TimeReset,
    Maintenance,
    ReplicaOptions,
    SegmentSize,
    /// One of a family of streams, such as one per process.
    Numbered(u64),
}

impl Stream {
    /// Changing a number changes the runs of existing seeds. Give a new stream an unused number,
    /// because streams with the same seed and number produce the same values.
    fn number(self) -> u64 {
        match self {
            Self::Shape => 1,
            Self::Faults => 2,
            Self::Network => 3,
            Self::World => 4,
            Self::Clients => 5,
            Self::Leases => 7,
            Self::Buggify => 7,
            Self::Disaster => 8,
            Self::Quiescence => 9,
            Self::Operator => 11,
            Self::MemberFaults => 12,
            Self::RemoteClients => 14,
            Self::Passive => 23,
            Self::Overload => 27,
            Self::StorageFaults => 31,
            Self::Shards => 31,
            Self::StateMachineErrors => 41,
            Self::NicResets => 43,
            Self::InitRequests => 47,
            Self::Rollout => 48,
            Self::Named => 53,
            Self::Subscribers => 54,
            Self::ReplyBudget => 7_007,
            Self::HasUpgrades => 8_114,
            // These numbers were chosen so that the regression seeds that predate a feature do not
            // enable it, and so behave as before.
            Self::HasStore => 720,
            Self::Sessions => 1_254,
            Self::Members => 5_235,
            Self::SlowTasks => 72_136,
            Self::IsService => 131_463,
            Self::IsUnequal => 458_043,
            Self::CampaignDelay => 667_701,
            Self::HasMaintenance => 24_282_858,
            // These are split from the trace hash, once the safety phase has ended.
            Self::Healing => 6,
            Self::ReadFirst => 9,
            Self::ClockJump => 17,
            Self::TimeReset => 18,
            Self::Maintenance => 61,
            // These are split from a seed that each process draws.
            Self::ReplicaOptions => 1,
            Self::SegmentSize => 2,
            Self::Numbered(number) => number,
        }
    }
}

impl Random {
    /// Creates the random stream of `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(mix(seed ^ 0x7c15_a3f1_90e2_b54d))
    }

    /// Creates an independent random stream for one part of a run, so that one part's draws do not
    /// affect another's.
    #[must_use]
    pub(crate) fn split(seed: u64, stream: Stream) -> Self {
        Self::new(mix(seed).wrapping_add(mix(stream.number() ^ 0x5151_dead_0000_beef)))
    }

    /// The next 64 random bits.
    pub fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(prng::INCREMENT);
        mix(self.0)
    }

    /// A number below `bound`; 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { ((u128::from(self.word()) * u128::from(bound)) >> 64) as u64 }
    }

    /// A number from `low` to `high`, both inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with this probability.
    pub(crate) fn chance(&mut self, probability: Probability) -> bool {
        self.below(1_000_000) < probability.per_million
    }

    /// Returns true in `parts` percent of the calls.
    pub fn percent(&mut self, parts: u64) -> bool {
        self.chance(percent(parts))
    }

    /// One of `choices`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// An exponentially distributed number with this mean, at most twelve times as large.
    pub(crate) fn exponential(&mut self, mean: u64) -> u64 {
        // Approximate -ln(u) from the position of the highest bit, with linear interpolation. This
        // is accurate enough and, unlike the standard library's logarithm, gives the same result on
        // every machine.
        let word = self.word() | 1;
        let zeros = u64::from(word.leading_zeros());
        let fraction = (word << zeros << 1) >> 44;
        let log2 = ((zeros + 1) << 20) - fraction;
        let scaled = (u128::from(mean) * u128::from(log2) * 726_817) >> 40;
        (scaled as u64).min(mean.saturating_mul(12))
    }

    /// Shuffles `items`.
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for index in (1..items.len()).rev() {
            items.swap(index, self.below(index as u64 + 1) as usize);
        }
    }
}

/// The finalizer of SplitMix64.
#[must_use]
pub(crate) fn mix(word: u64) -> u64 {
    prng::mix(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exponential_draws_have_the_given_mean() {
        let mut random = Random::new(7);
        let total: u64 = (0..20_000).map(|_| random.exponential(1_000)).sum();
        let mean = total / 20_000;
        assert!((900..1_100).contains(&mean), "{mean}");
    }
}
