//! Seeds and identifiers for the callers of this crate. A replica itself takes a seed.

use std::hash::{BuildHasher, Hasher, RandomState};

/// A random odd number from the system's entropy, through the standard library's hash seeds.
#[must_use]
pub fn random() -> u64 {
    RandomState::new().build_hasher().finish() | 1
}
