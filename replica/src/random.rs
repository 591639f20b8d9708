//! Random seeds and identifiers for this crate's callers. A replica itself only takes a seed, so
//! that it stays deterministic.

use std::hash::{BuildHasher, Hasher, RandomState};

/// A random odd number from the system's entropy, through the standard library's hash seeds.
#[must_use]
pub fn random() -> u64 {
    RandomState::new().build_hasher().finish() | 1
}
