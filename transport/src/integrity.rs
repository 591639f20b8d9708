//! Checksums and mixing functions shared by rings, rows and frames.

use quorate_consensus::{Incarnation, prng};

pub use quorate_consensus::prng::Prng as Randomness;
pub use quorate_ffi::crc::{crc32c, crc32c_append};

/// CRC-32C (RFC 3720, appendix B.4) of `incarnation` followed by `parts`. Bytes of another epoch of
/// the channel do not match: this implements contract TC5.
#[inline(always)]
#[must_use]
pub fn seeded_crc<const PARTS: usize>(incarnation: Incarnation, parts: &[&[u8]; PARTS]) -> u32 {
    let mut crc = crc32c_append(0, &incarnation.0.to_le_bytes());
    for part in parts {
        crc = crc32c_append(crc, part);
    }
    crc
}

/// Hashes three words into one: the finalizer of `SplitMix64` (Steele, Lea, Flood, "Fast splittable
/// pseudorandom number generators", 2014), applied between the words. A change of any word changes
/// about half of the bits.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_checksum_is_that_of_all_bytes_wherever_they_are_split() {
        let bytes: Vec<u8> = (0..=255).collect();
        let incarnation = Incarnation(word64(&bytes, 0));
        for split in 8..bytes.len() {
            let parts = [&bytes[8..split], &bytes[split..255], &bytes[255..]];
            assert_eq!(seeded_crc(incarnation, &parts), crc32c(&bytes), "{split}");
        }
    }
}
