//! What one request may cost. Every replica executes each write, on the thread that applies
//! commands: none may occupy it for long, whatever a client sends.
//!
//! **The constants in this file are part of the meaning of the log.** After the first release, a
//! change to them needs a new protocol version. Replies and work depend on keys and their hashes,
//! never on the pages of the table, because a replica that was restored from a checkpoint has other
//! pages. The front end cuts a pipeline into batches by estimated work, so that other clients run
//! in between.
//!
//! Two costs are not covered exactly. `SCAN` reveals the order of hashes, so a client that may
//! write can collect keys for one page; a scan sorts that page at a fixed price. The copies of
//! watched values have a limit of their own (`events.rs`), because watches are not replicated
//! state.

use crate::command::Command;
use crate::operations::Keys;
use crate::reply::{REPLY_TOO_LONG, Token};

/// Work of one request, in units of about a nanosecond. The same on all replicas.
pub const WORK_MAX: u64 = 40_000_000;
/// Work for each key of a command. Most of it is waiting for memory.
const READ_WORK: u64 = 400;
const WRITE_WORK: u64 = 1_600;
/// Work for searching, adding or removing an element of a collection.
pub(crate) const CHANGE_WORK: u64 = 350;
/// Work for decoding and checking a command of a transaction.
const DECODE_WORK: u64 = 400;
/// Work for a key that `KEYS`, `SCAN` or `RANDOMKEY` visits.
const VISIT_WORK: u64 = 160;
/// Work for sorting the first page of a range of hashes. With the help of `SCAN`, a client can
/// collect many keys for one page.
const SEEK_WORK: u64 = 390_000;
/// Work for `INCRBYFLOAT` with the longest numbers.
pub(crate) const FLOAT_WORK: u64 = 39_000;
/// Work for the pages of a range, for each key that an even distribution would put there. A client
/// can delete all of these keys, but the pages remain.
const RANGE_WORK: u64 = 8;
/// Work for one step of matching a pattern.
const STEP_WORK: u64 = 4;
/// Work for copying or clearing one byte.
const BYTE_WORK: u64 = 1;

/// How many commands whose work is unknown fill a batch. Most calls of them are short, and one in
/// each batch would slow down pipelines.
const COSTLY_PER_BATCH: u64 = 8;

/// The reply to a request that would cost too much.
pub(crate) const TOO_MUCH_WORK: &str =
    "ERR the command takes too long for one step: split it into smaller ones, or use SCAN";

/// The text of a reply that reports the limit of work or that of replies.
pub(crate) fn exceeded_limit(mut reply: &[u8]) -> Option<&'static str> {
    let Token::Error(text) = Token::take(&mut reply)? else { return None };
    [TOO_MUCH_WORK, REPLY_TOO_LONG].into_iter().find(|limit| limit.as_bytes() == text)
}

/// Limits of values and replies. They must be **equal on all replicas**, or the replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest value that `APPEND`, `SETRANGE` and the writes of bits may build, in bytes.
    pub max_value_bytes: usize,
    /// Longest reply of one command, in bytes. `KEYS`, `MGET` and transactions beyond it return an
    /// error.
    pub max_reply_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { max_value_bytes: 8 << 20, max_reply_bytes: 64 << 20 }
    }
}

/// What a request may still cost.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Longest reply of the next command, in bytes.
    pub(crate) reply_bytes: usize,
    pub(crate) work: u64,
}

impl Budget {
    pub(crate) fn new(reply_bytes: usize) -> Self {
        Self { reply_bytes, work: WORK_MAX }
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.work == 0
    }

    /// Spends the work of a command that does not depend on the state.
    pub(crate) fn spend_command(&mut self, command: &Command<'_>) {
        self.work = self.work.saturating_sub(fixed_work(command));
    }

    /// Spends the work for decoding this number of commands.
    pub(crate) fn spend_decoding(&mut self, count: usize) {
        self.work = self.work.saturating_sub(count as u64 * DECODE_WORK);
    }

    /// Whether the work of these commands that does not depend on the state is affordable.
    pub(crate) fn affords<'a>(&self, mut commands: impl Iterator<Item = Command<'a>>) -> bool {
        let left = commands.try_fold(self.work, |left, next| left.checked_sub(fixed_work(&next)));
        left.is_some_and(|left| left > 0)
    }

    /// Spends the work for hashing and sorting a key.
    pub(crate) fn spend_visit(&mut self, key: &[u8]) {
        self.work = self.work.saturating_sub(VISIT_WORK + key.len() as u64 * BYTE_WORK);
    }

    /// Spends the work for traversing a range of `width` hashes in a table of `len` keys.
    pub(crate) fn spend_range(&mut self, width: u64, len: usize) {
        let expected_keys = ((u128::from(width) * len as u128) >> u64::BITS) as u64;
        self.work = self.work.saturating_sub(expected_keys * RANGE_WORK);
    }

    /// Lets `match_pattern` spend steps of pattern matching.
    pub(crate) fn spend_steps(&mut self, match_pattern: impl FnOnce(&mut u64) -> bool) -> bool {
        let mut steps = self.work / STEP_WORK;
        let matches = match_pattern(&mut steps);
        self.work = steps * STEP_WORK;
        matches
    }

    /// Spends the work for copying or clearing bytes that were not in the request.
    pub(crate) fn spend_bytes(&mut self, count: usize) {
        self.work = self.work.saturating_sub(count as u64 * BYTE_WORK);
    }
}

fn fixed_work(command: &Command<'_>) -> u64 {
    match *command {
        Command::Keys { .. } | Command::Scan { .. } | Command::RandomKey { .. } => SEEK_WORK,
        Command::IncrByFloat { .. } => FLOAT_WORK,
        Command::SetRange { offset, .. } => {
            WRITE_WORK + offset.min(Limits::default().max_value_bytes as u64) * BYTE_WORK
        }
        Command::Collection { operation, args, .. } => {
            let work = if operation.is_write() { WRITE_WORK } else { READ_WORK };
            // Each key of a list of keys may have to be unpacked.
            let has_few_keys = matches!(operation.keys, Keys::First(_) | Keys::Second);
            work + args.len() as u64 * if has_few_keys { CHANGE_WORK } else { WRITE_WORK }
        }
        // Its writes have their own work.
        Command::Effects { .. } => 0,
        _ if command.is_write() => command.item_count() as u64 * WRITE_WORK,
        _ => command.item_count() as u64 * READ_WORK,
    }
}

/// The work to expect of a command without access to the state.
pub fn estimated_work(command: &Command<'_>) -> u64 {
    match command {
        Command::Keys { .. } | Command::Scan { .. } => WORK_MAX,
        Command::Collection { operation, .. } if operation.is_costly => {
            fixed_work(command).max(WORK_MAX / COSTLY_PER_BATCH)
        }
        Command::Transaction { commands, .. } => {
            let inner = commands.iter().filter_map(Command::decode_inner);
            fixed_work(command) + inner.map(|inner| estimated_work(&inner)).sum::<u64>()
        }
        _ => fixed_work(command),
    }
}
