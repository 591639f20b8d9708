//! The pseudorandom number generator used throughout the workspace, SplitMix64 (Steele, Lea, Flood,
//! "Fast splittable pseudorandom number generators", 2014). Its output is reproducible from the
//! seed. Don't use it for secrets.

/// Added to the state before each number.
pub const INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// SplitMix64's finalizer. Flipping any input bit flips about half of the output bits.
#[must_use]
pub const fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// A generator with 64 bits of state.
#[derive(Clone, Debug)]
pub struct Prng(u64);

impl Prng {
    /// A generator that starts at `seed`.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next 64 bits.
    pub const fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(INCREMENT);
        mix(self.0)
    }

    /// A number in `0..bound`; 0 if `bound` is 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        let word = self.word();
        if bound == 0 { 0 } else { word % bound }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_match_the_reference_implementation() {
        let mut prng = Prng::new(1_234_567);
        let numbers = [prng.word(), prng.word(), prng.word()];
        assert_eq!(
            numbers,
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]
        );
        assert_eq!(prng.below(0), 0);
        assert!((0..100).all(|_| prng.below(7) < 7));
    }
}
