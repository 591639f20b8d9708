//! An index of key deadlines (expiry times), earliest first.
//!
//! # Why keys expire by replicated time
//!
//! A key must expire at the same slot on every replica, or their states would diverge. Expiry
//! therefore depends only on the log, and reads ignore the local clock. The leader stamps each
//! batch with a time in milliseconds that never decreases (see `docs/internals/design.md`). Before
//! a batch's commands run, every key whose deadline is at or before that timestamp expires. If a
//! deadline passes while there are no commands, the leader proposes an empty batch, called a tick.
//!
//! The downside is that a key stays readable until the next batch or tick is applied, which is
//! about one commit latency after its deadline. Each tick also uses a slot, and nothing expires
//! while there is no leader.
//!
//! Each advance of time removes a limited number of expired keys from memory (see
//! `Store::advance`).

use std::collections::BTreeMap;

/// An index of the keys that have a deadline, by deadline and hash.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// The number of keys with this deadline and this hash. It is 1 unless hashes collide.
    counts: BTreeMap<(u64, u64), u32>,
    len: usize,
    /// The sum of all deadlines.
    total_ms: u128,
}

impl Deadlines {
    /// The number of keys with a deadline.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The average deadline, or 0 if there is none.
    pub(crate) fn mean_ms(&self) -> u64 {
        self.total_ms.checked_div(self.len as u128).unwrap_or(0) as u64
    }

    /// The earliest deadline, in milliseconds since the Unix epoch, and the hash of its key.
    pub(crate) fn first(&self) -> Option<(u64, u64)> {
        self.counts.first_key_value().map(|(first, _)| *first)
    }

    /// Changes the deadline of a key with this hash (0 for none).
    pub(crate) fn change(&mut self, hash: u64, old_ms: u64, new_ms: u64) {
        if old_ms == new_ms {
            return;
        }
        self.total_ms = self.total_ms + u128::from(new_ms) - u128::from(old_ms);
        if old_ms != 0 {
            let count = self.counts.get_mut(&(old_ms, hash));
            let count = count.expect("a key with a deadline is in the index");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&(old_ms, hash));
            }
            self.len -= 1;
        }
        if new_ms != 0 {
            *self.counts.entry((new_ms, hash)).or_default() += 1;
            self.len += 1;
        }
    }
}

impl From<Vec<(u64, u64)>> for Deadlines {
    /// Builds the index from pairs of deadline and key hash.
    fn from(mut deadlines: Vec<(u64, u64)>) -> Self {
        deadlines.sort_unstable();
        let equal = deadlines.chunk_by(|one, next| one == next);
        let counts = equal.map(|equal| (equal[0], equal.len() as u32)).collect();
        let total_ms = deadlines.iter().map(|(ms, _)| u128::from(*ms)).sum();
        Self { counts, len: deadlines.len(), total_ms }
    }
}
