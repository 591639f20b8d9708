//! Counts the work that a command does, and enforces a hard limit on it.
//!
//! Every replica executes every write on the thread that applies commands, so a large command makes
//! the others wait, just as in Redis. We don't reject large commands, because a client library
//! usually cannot split them and would just retry. Instead, we count a command's work while it
//! runs, and once a log entry has used up its budget, we skip or defer its remaining commands (rule
//! S7). Only a runaway command reaches the hard limit, and an operator can raise that limit in a
//! running cluster.
//!
//! **The constants in this file affect how the log is interpreted.** After the first release,
//! changing them requires a new protocol version. We count work instead of measuring time because
//! all replicas must stop at the same command. For the same reason, the count may depend on keys
//! and their hashes but never on the table's pages, which are different on a replica that was
//! restored from a checkpoint.
//!
//! Two costs are not counted exactly. First, `SCAN` reveals the hash order, so a client with write
//! access can pile up keys in one page, and a scan is charged a fixed price for sorting that page.
//! Second, copies of watched values have their own limit (see `events.rs`), because watches are not
//! replicated state.

use super::headroom::Headroom;
use crate::commands::{Failure, Outcome};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The default for `command-time-limit`, which is the hard limit on a command's or transaction's
/// work and on a script's CPU time. A script that removes data gets extra time (see
/// `atomic/scripts.rs`).
pub(crate) const TIME_LIMIT_DEFAULT_MS: u64 = 3_000;
/// The valid range for the time limit in milliseconds, from 10 ms to one hour.
pub const TIME_LIMIT_RANGE_MS: RangeInclusive<u64> = 10..=3_600_000;

/// Work is counted in units of about a nanosecond.
pub(crate) const WORK_PER_MS: u64 = 1_000_000;
/// After this much work, other commands should get a chance to run.
pub(crate) const TURN_WORK: u64 = 40 * WORK_PER_MS;
/// Work for finding a key, and for changing it. Most of it is waiting for memory.
pub(crate) const READ_WORK: u64 = 400;
pub(crate) const WRITE_WORK: u64 = 800;
/// Work for searching, adding or removing an element of a collection.
pub(crate) const CHANGE_WORK: u64 = 350;
/// Work for packing an element of a tree, and freeing it.
pub(crate) const PACK_WORK: u64 = 60;
/// How many bytes of a packed collection a change can search and copy per unit of work.
pub(crate) const PACKED_BYTES_PER_WORK: u64 = 8;
/// Work for searching a packed collection, per element that it has.
pub(crate) const PACKED_SEARCH_WORK: u64 = 2;
/// Work for a key that `KEYS`, `SCAN` or `RANDOMKEY` visits.
const VISIT_WORK: u64 = 160;
/// Work for sorting the first page in a hash range. It is high because a client can use `SCAN` to
/// pile up many keys in one page.
pub(crate) const SEEK_WORK: u64 = 390_000;
/// Work for `INCRBYFLOAT` with the longest numbers.
pub(crate) const FLOAT_WORK: u64 = 39_000;
/// Work for traversing the pages in a hash range, per key that the range would hold if keys were
/// evenly distributed. We charge this even if a client has deleted all those keys, because the
/// pages remain.
const RANGE_WORK: u64 = 8;
/// Work for one step of matching a pattern.
const STEP_WORK: u64 = 4;

/// This much of each command's work doesn't count towards its log entry. An entry's size already
/// bounds the number of commands in it, and we don't want to cut a pipeline of cheap commands
/// short.
const SHORT_WORK: u64 = 10_000;
/// Once a script's work reaches this amount, it is also charged for the time that it kept the
/// leader waiting.
pub(crate) const LARGE_WORK: u64 = 500_000;

/// How much temporary data a command may build in addition to its reply, as a multiple of its
/// working memory (see `headroom.rs`).
const SCRATCH_MULTIPLE: usize = 4;
/// Replies up to this size are allowed no matter how full the store is, so that the largest value
/// can always be read.
const REPLY_BYTES_MIN: usize = 32 << 20;

pub(crate) const TOO_MUCH_WORK: Failure = Failure::hard_limit(
    "ERR the command would take longer than command-time-limit, so nothing was executed. Split it \
     up, or raise the limit with CONFIG SET",
);
pub(crate) const REPLY_TOO_LONG: Failure = Failure::hard_limit(
    "ERR the reply would exceed the server's size limit. Request less data at a time, or \
         raise maxmemory",
);
pub(crate) const TOO_MUCH_SCRATCH: Failure = Failure::hard_limit(
    "ERR the command needs too much temporary memory, so nothing was executed. Split it up, or \
     raise maxmemory",
);

/// Size limits for values and replies. They must be **the same on all replicas**, or the replicas
/// will diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest value that `APPEND`, `SETRANGE` and bitmap writes may create, in bytes.
    pub max_value_bytes: usize,
    /// The largest reply to one command in bytes, provided that there is enough headroom. `KEYS`,
    /// `MGET` and transactions return an error if they exceed it.
    pub max_reply_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { max_value_bytes: 8 << 20, max_reply_bytes: 1 << 30 }
    }
}

/// How much of `work` counts towards the budget of a log entry or a batch of reads (rule S7).
#[inline]
pub(crate) fn counted(work: u64) -> Duration {
    Duration::from_nanos(work.saturating_sub(SHORT_WORK))
}

/// A command's remaining allowance of work and memory. All commands in a transaction share one
/// budget.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// The maximum reply size for the next command, in bytes.
    pub(crate) reply_bytes: usize,
    /// The work that is left before the hard limit is reached, and the hard limit itself.
    pub(crate) work: u64,
    hard_limit: u64,
    /// How much the data may grow on top of what the request itself contains.
    pub(crate) headroom: Headroom,
    /// How many more bytes of temporary data may be built, not counting the reply.
    scratch_bytes: usize,
}

impl Budget {
    #[inline]
    pub(crate) fn new(working_bytes: usize, limits: Limits, time_limit_ms: u64) -> Self {
        let hard_limit = time_limit_ms * WORK_PER_MS;
        let reply_bytes = working_bytes.max(REPLY_BYTES_MIN).min(limits.max_reply_bytes);
        let scratch_bytes = working_bytes.saturating_mul(SCRATCH_MULTIPLE);
        Self {
            reply_bytes,
            work: hard_limit,
            hard_limit,
            headroom: Headroom::UNLIMITED,
            scratch_bytes,
        }
    }

    /// The work so far.
    pub(crate) fn spent(&self) -> u64 {
        self.hard_limit - self.work
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.work == 0
    }

    /// Charges for work that is about to be done.
    ///
    /// # Errors
    /// Fails if that reaches the hard limit.
    #[inline]
    pub(crate) fn spend(&mut self, work: u64) -> Outcome {
        self.work = self.work.saturating_sub(work);
        if self.is_spent() { Err(TOO_MUCH_WORK) } else { Ok(()) }
    }

    /// Charges for temporary copies. They stay charged until the command finishes.
    pub(crate) fn hold(&mut self, bytes: usize) -> Outcome {
        self.scratch_bytes = self.scratch_bytes.checked_sub(bytes).ok_or(TOO_MUCH_SCRATCH)?;
        Ok(())
    }

    /// Counts the work for hashing and sorting a key.
    pub(crate) fn spend_visit(&mut self, key: &[u8]) {
        self.work = self.work.saturating_sub(VISIT_WORK + key.len() as u64);
    }

    /// Counts the work for traversing a range of `width` hashes in a table of `len` keys.
    pub(crate) fn spend_range(&mut self, width: u64, len: usize) {
        let expected_keys = ((u128::from(width) * len as u128) >> u64::BITS) as u64;
        self.work = self.work.saturating_sub(expected_keys * RANGE_WORK);
    }

    /// Whether the remaining work is a whole number of steps, as it is after `spend_steps`.
    pub(crate) fn has_whole_steps(&self) -> bool {
        self.work.is_multiple_of(STEP_WORK)
    }

    /// Runs `match_pattern` with as many steps as the remaining budget allows, and charges for the
    /// steps that it used. If they run out, this returns `false` and the next `spend` fails.
    pub(crate) fn spend_steps(&mut self, match_pattern: impl FnOnce(&mut u64) -> bool) -> bool {
        let mut steps = self.work / STEP_WORK;
        let matches = match_pattern(&mut steps);
        self.work = steps * STEP_WORK;
        matches
    }
}
