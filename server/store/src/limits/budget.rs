//! The work of a command: how it is counted, and its ceiling.
//!
//! Every replica executes each write, on the thread that applies commands. A large command makes
//! the others wait once, as in Redis. It is not refused, since a library that sends it cannot split
//! it, and would only repeat it. Instead its work is counted while it runs. The count ends the log
//! entry (rule S7). Only a runaway command meets the ceiling, which an operator can raise in a
//! running cluster.
//!
//! **The constants in this file are part of the meaning of the log.** After the first release, a
//! change to them needs a new protocol version. Work is a count and no measurement, because all
//! replicas must end an entry at the same command. It depends on keys and their hashes, never on
//! the pages of the table: a replica that was restored from a checkpoint has other pages.
//!
//! Two costs are not covered exactly. `SCAN` reveals the order of hashes, so a client that may
//! write can collect keys for one page; a scan sorts that page at a fixed price. The copies of
//! watched values have a limit of their own (`events.rs`), because watches are not replicated
//! state.

use super::room::Room;
use crate::commands::{Failure, Outcome};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The ceiling for the work of one command or transaction, and for the processor time of one
/// script, until `CONFIG SET command-time-limit` changes it. A script that removes data gets more
/// (`atomic/scripts.rs`).
pub(crate) const TIME_LIMIT_DEFAULT_MS: u64 = 3_000;
/// The values that the time limit accepts, in milliseconds: up to an hour.
pub const TIME_LIMIT_RANGE_MS: RangeInclusive<u64> = 10..=3_600_000;

/// Work is counted in units of about a nanosecond.
pub(crate) const WORK_PER_MS: u64 = 1_000_000;
/// Work after which other commands get their turn.
pub(crate) const TURN_WORK: u64 = 40 * WORK_PER_MS;
/// Work for finding a key, and for changing it. Most of it is waiting for memory.
pub(crate) const READ_WORK: u64 = 400;
pub(crate) const WRITE_WORK: u64 = 800;
/// Work for searching, adding or removing an element of a collection.
pub(crate) const CHANGE_WORK: u64 = 350;
/// Work for packing an element of a tree, and freeing it.
pub(crate) const PACK_WORK: u64 = 60;
/// Bytes of a packed collection that a change searches and copies for one unit of work.
pub(crate) const PACKED_BYTES_PER_WORK: u64 = 8;
/// Work for a key that `KEYS`, `SCAN` or `RANDOMKEY` visits.
const VISIT_WORK: u64 = 160;
/// Work for sorting the first page of a range of hashes. With the help of `SCAN`, a client can
/// collect many keys for one page.
pub(crate) const SEEK_WORK: u64 = 390_000;
/// Work for `INCRBYFLOAT` with the longest numbers.
pub(crate) const FLOAT_WORK: u64 = 39_000;
/// Work for the pages of a range, for each key that an even distribution would put there. A client
/// can delete all of these keys, but the pages remain.
const RANGE_WORK: u64 = 8;
/// Work for one step of matching a pattern.
const STEP_WORK: u64 = 4;

/// The part of a command's work that does not count towards its log entry. The length of an entry
/// bounds the number of its commands, and a pipeline of short ones should not be cut.
const SHORT_WORK: u64 = 10_000;
/// From this much work on, a script's count includes the time that it kept the leader waiting.
pub(crate) const LARGE_WORK: u64 = 500_000;

/// What a command may build besides its reply, in multiples of its working memory (`room.rs`).
const SCRATCH_MULTIPLE: usize = 4;
/// A reply may be this long however full the store is: the longest value must be readable.
const REPLY_BYTES_MIN: usize = 32 << 20;

pub(crate) const TOO_MUCH_WORK: Failure = Failure::ceiling(
    "ERR the command takes longer than command-time-limit, and nothing was executed: split it, or \
     raise the limit with CONFIG SET",
);
pub(crate) const REPLY_TOO_LONG: Failure =
    Failure::ceiling("ERR the reply exceeds the limit of the server: split it, or raise maxmemory");
pub(crate) const TOO_MUCH_SCRATCH: Failure = Failure::ceiling(
    "ERR the command needs too much temporary memory, and nothing was executed: split it, or \
     raise maxmemory",
);

/// Limits of values and replies. They must be **equal on all replicas**, or the replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest value that `APPEND`, `SETRANGE` and the writes of bits may build, in bytes.
    pub max_value_bytes: usize,
    /// Longest reply of one command, in bytes, if there is room for it. `KEYS`, `MGET` and
    /// transactions beyond it return an error.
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

/// What a command may still cost. The commands of a transaction share one.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Longest reply of the next command, in bytes.
    pub(crate) reply_bytes: usize,
    /// The work that is left until the ceiling, and the ceiling.
    pub(crate) work: u64,
    ceiling: u64,
    /// By how much the data may grow beyond what the request itself contains.
    pub(crate) room: Room,
    /// Bytes that may still be built besides the reply.
    scratch_bytes: usize,
}

impl Budget {
    #[inline]
    pub(crate) fn new(working_bytes: usize, limits: Limits, time_limit_ms: u64) -> Self {
        let ceiling = time_limit_ms * WORK_PER_MS;
        let reply_bytes = working_bytes.max(REPLY_BYTES_MIN).min(limits.max_reply_bytes);
        let scratch_bytes = working_bytes.saturating_mul(SCRATCH_MULTIPLE);
        Self { reply_bytes, work: ceiling, ceiling, room: Room::UNLIMITED, scratch_bytes }
    }

    /// The work so far.
    pub(crate) fn spent(&self) -> u64 {
        self.ceiling - self.work
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.work == 0
    }

    /// Counts work that is about to be done.
    ///
    /// # Errors
    /// If that reaches the ceiling.
    #[inline]
    pub(crate) fn spend(&mut self, work: u64) -> Outcome {
        self.work = self.work.saturating_sub(work);
        if self.is_spent() { Err(TOO_MUCH_WORK) } else { Ok(()) }
    }

    /// Counts temporary copies. They count until the command ends.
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

    /// Runs `match_pattern` with as many steps as the budget has left, and counts those that it
    /// takes. If they run out, the result is `false`, and the next `spend` fails.
    pub(crate) fn spend_steps(&mut self, match_pattern: impl FnOnce(&mut u64) -> bool) -> bool {
        let mut steps = self.work / STEP_WORK;
        let matches = match_pattern(&mut steps);
        self.work = steps * STEP_WORK;
        matches
    }
}
