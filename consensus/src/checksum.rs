//! The checksum used for values, records, rows, messages, checkpoints and states: 64-bit XXH3.
//!
//! Segments and rings are reused without being zeroed, so we rely on the checksum to tell whether
//! all the new bytes have arrived. A CRC cannot do that, because it is linear. If a value consists
//! of blocks that each end in their own CRC, every mix of old and new blocks has the same CRC,
//! whatever the seed.
//!
//! XXH3 is not cryptographic. `docs/internals/log-format.md` states what we assume about it. The
//! algorithm is specified in the xxHash project's `doc/xxhash_spec.md`, and has been frozen since
//! version 0.8.

use core::fmt;
use core::hash::Hasher;
use twox_hash::XxHash3_64;

/// The checksum of no bytes.
pub(crate) const EMPTY: u64 = 0x2d06_8005_38d3_94c2;

/// Returns the checksum of `bytes`.
#[inline(never)]
#[must_use]
pub fn of(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}

/// Returns a checksum of `bytes` that also depends on `seed`. The seed ties the bytes to a place or
/// an epoch. Pass another checksum as the seed to cover several slices.
#[inline(never)]
#[must_use]
pub fn seeded(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, bytes)
}

/// [`seeded`] for an input of constant length, for which the compiler drops most of the code.
#[inline(never)]
#[must_use]
pub fn seeded_array<const BYTES: usize>(seed: u64, bytes: &[u8; BYTES]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, bytes)
}

/// Computes [`seeded`] incrementally. The result does not depend on how the input is split.
pub struct Stream(XxHash3_64);

impl Stream {
    /// Starts a checksum of no bytes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(XxHash3_64::with_seed(seed))
    }

    /// Appends `bytes` to the input.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    /// Returns the checksum of the input so far.
    #[must_use]
    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Stream({:016x})", self.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    /// The expected values come from the C reference implementation.
    #[test]
    fn checksums_match_the_reference_implementation_however_the_input_is_split() {
        let bytes: Vec<u8> = (0..=250).cycle().take(5000).collect();
        assert_eq!(of(&[]), EMPTY);
        assert_eq!(of(&bytes[..64]), 0x6187_eb90_89b0_ed55);
        assert_eq!(of(&bytes), 0xb418_500f_c423_20ee);
        assert_eq!(seeded(7, &bytes), 0x6f33_6db1_7454_6637);

        for length in [1, 63, 256, 1025] {
            let mut stream = Stream::new(7);
            bytes.chunks(length).for_each(|piece| stream.update(piece));
            assert_eq!(stream.finish(), seeded(7, &bytes), "{length}");
        }
    }
}
