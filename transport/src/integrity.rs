//! Mixing functions and word access shared by rings, rows and frames.

use quorate_consensus::prng;

pub use quorate_consensus::prng::Prng as Randomness;

/// Hashes three words into one, using the `SplitMix64` finalizer (Steele, Lea, Flood, "Fast
/// splittable pseudorandom number generators", 2014) between the words. A change of any word
/// changes about half of the bits.
#[must_use]
pub const fn mix(a: u64, b: u64, c: u64) -> u64 {
    scramble(scramble(scramble(a).wrapping_add(b)).wrapping_add(c))
}

const fn scramble(word: u64) -> u64 {
    prng::mix(word.wrapping_add(prng::INCREMENT))
}

/// Reads a little-endian `u32`, which must be in range.
pub(crate) fn word32(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

/// Reads a little-endian `u64`, which must be in range.
pub(crate) fn word64(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}
