//! The simulator's only source of randomness. It splits a seed into independent random streams.

use quorate_consensus::prng;

/// SplitMix64 with the distributions of the simulator.
#[derive(Clone, Debug)]
pub struct Random(u64);

/// Denominator of the probabilities of [`Random::chance`].
pub(crate) const CERTAIN: u64 = 1_000_000;

impl Random {
    /// Creates the random stream of `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(mix(seed ^ 0x7c15_a3f1_90e2_b54d))
    }

    /// Creates an independent random stream for one part of a run, so that one part's draws do not
    /// affect another's.
    #[must_use]
    pub(crate) fn split(seed: u64, purpose: u64) -> Self {
        Self::new(mix(seed).wrapping_add(mix(purpose ^ 0x5151_dead_0000_beef)))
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

    /// Returns true with a probability of `parts` per million.
    pub fn chance(&mut self, parts: u64) -> bool {
        self.below(CERTAIN) < parts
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
