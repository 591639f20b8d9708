//! 128-bit fingerprints. They use a fixed seed, so searches are reproducible.

use std::hash::{BuildHasher, Hash, Hasher};

/// Two independent 64-bit channels, each a multiply-and-fold over 8-byte words.
#[derive(Clone, Debug)]
struct Channels {
    a: u64,
    b: u64,
}

// Odd constants with about as many ones as zeros: digits of pi and e.
const SEED_A: u64 = 0x243F_6A88_85A3_08D3;
const SEED_B: u64 = 0xB7E1_5162_8AED_2A6B;
const MULTIPLY_A: u64 = 0x9E37_79B9_7F4A_7C15;
const MULTIPLY_B: u64 = 0xC2B2_AE3D_27D4_EB4F;

impl Channels {
    fn word(&mut self, word: u64) {
        self.a = fold(self.a ^ word, MULTIPLY_A);
        self.b = fold(self.b.rotate_left(29) ^ word, MULTIPLY_B) ^ word;
    }
}

impl Hasher for Channels {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }

        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        // The length distinguishes "a" from "a\0".
        self.word(u64::from_le_bytes(word) ^ (bytes.len() as u64) << 56);
    }

    fn write_u64(&mut self, word: u64) {
        self.word(word);
    }

    fn write_usize(&mut self, word: usize) {
        self.word(word as u64);
    }

    fn finish(&self) -> u64 {
        self.a
    }
}

/// Fingerprint of a state.
pub(crate) fn of<T: Hash>(value: &T) -> u128 {
    let mut channels = Channels { a: SEED_A, b: SEED_B };
    value.hash(&mut channels);
    u128::from(scramble(channels.a)) << 64 | u128::from(scramble(channels.b))
}

/// Fingerprint of one operation as a member of a set.
///
/// The fingerprint of a set is the exclusive or of its members (Zobrist hashing), so adding and
/// removing a member are the same operation.
pub(crate) fn member(index: u32) -> u128 {
    let high = scramble(SEED_A ^ u64::from(index).wrapping_mul(MULTIPLY_A));
    let low = scramble(SEED_B ^ u64::from(index).wrapping_mul(MULTIPLY_B));
    u128::from(high) << 64 | u128::from(low)
}

/// Advances a SplitMix64 generator (Steele, Lea, Flood, 2014) and returns its next number.
pub(crate) fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(MULTIPLY_A);
    scramble(*state)
}

fn scramble(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}

fn fold(a: u64, b: u64) -> u64 {
    let wide = u128::from(a) * u128::from(b);
    (wide as u64) ^ ((wide >> 64) as u64)
}

/// Hasher for tables whose keys are fingerprints: the key is its own hash.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(byte);
        }
    }

    fn write_u128(&mut self, fingerprint: u128) {
        self.0 = fingerprint as u64 ^ (fingerprint >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

impl BuildHasher for IdentityHasher {
    type Hasher = IdentityHasher;

    fn build_hasher(&self) -> IdentityHasher {
        IdentityHasher(0)
    }
}
