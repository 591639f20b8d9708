//! `EXEC`: commands that run as one, if no watched key was modified.
//!
//! # Why limits are checked before the first write
//!
//! A transaction must be atomic and have the same effect on every replica. It is therefore admitted
//! or rejected as a whole. The work of writes to strings is computed in advance. That of a read or
//! of a write to a collection depends on the state. Only a transaction with such a command pays for
//! a savepoint, and is undone if the command meets a limit: `LRANGE` and `DEL` must not delete what
//! was not returned. So does one that takes strings from keys which the computation does not see.
//!
//! An admitted transaction may exceed `memory_max`, as in Redis. The old values that its writes
//! return count as work, by an upper bound, so they always fit the reply: no write is left out
//! because of a read before it.

use crate::budget::{Budget, TOO_MUCH_WORK, exceeded_limit};
use crate::command::Command;
use crate::frame::{take_byte, take_varint};
use crate::items::Items;
use crate::reply::{REPLY_TOO_LONG, Token};
use crate::store::{Store, put_error};
use bytes::BytesMut;
use std::collections::BTreeMap;

/// Upper bound of what a transaction adds to its encoded commands and watched keys.
pub const TRANSACTION_OVERHEAD_BYTES: usize = 40;
/// Upper bound of the length of a number that `INCRBYFLOAT` stores.
pub(crate) const NUMBER_BYTES_MAX: usize = 16 << 10;
/// Begins the error of a transaction that the store rejects as a whole.
pub const TRANSACTION_REJECTED: &str = "EXECABORT Transaction discarded because of: ";

impl Store {
    /// Runs a transaction that may write.
    pub(crate) fn transaction(
        &mut self,
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) {
        if self.reject(watches, commands, budget, reply) {
            return;
        }

        let decoded = || commands.iter().filter_map(Command::decode_inner);
        let is_unpriced = decoded().any(|command| hides_strings(&command));
        let may_fail = is_unpriced || decoded().any(|command| is_open_ended(&command));
        let mut savepoint = may_fail.then(|| self.savepoint());

        let start = reply.len();
        let mut max_bytes = budget.reply_bytes;
        Token::Array(commands.len() as u64).encode(reply);
        for command in commands.iter() {
            let before = reply.len();
            budget.reply_bytes = element_bytes_max(max_bytes, before - start);
            let mut limit = None;
            match Command::decode_inner(command) {
                Some(command) if command.is_write() => {
                    budget.reply_bytes = usize::MAX;
                    self.write(&command, budget, reply);
                    if is_unpriced {
                        budget.spend_bytes(reply.len() - before + self.copied_bytes(&command));
                    }
                    if budget.is_spent() && (is_unpriced || is_open_ended(&command)) {
                        limit = Some(TOO_MUCH_WORK);
                    }
                    if command.returned_key().is_some() {
                        // `admit` has set this aside.
                        max_bytes = max_bytes.saturating_add(reply.len() - before);
                    }
                }
                Some(command) => {
                    self.read_selected(&command, budget, reply);
                    limit = exceeded_limit(&reply[before..]);
                }
                None => put_error(reply, "ERR malformed command"),
            }

            if let Some(limit) = limit
                && let Some(savepoint) = savepoint.take()
            {
                self.roll_back(savepoint);
                reply.truncate(start);
                return put_error(reply, &format!("{TRANSACTION_REJECTED}{limit}"));
            }
            budget.spend_bytes(reply.len() - before);
        }
        if let Some(savepoint) = savepoint {
            self.release(savepoint);
        }
    }

    /// Replies to a transaction that must not run. Returns whether this is one.
    pub(crate) fn reject(
        &self,
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> bool {
        if !self.watches_hold(watches) {
            Token::NilArray.encode(reply);
            return true;
        }

        let Err(obstacle) = self.admit(commands, budget) else { return false };
        put_error(reply, &format!("{TRANSACTION_REJECTED}{obstacle}"));
        true
    }

    /// Checks the limits of work and memory for all writes at once, and spends their work. A limit
    /// that took effect between two writes would break the atomicity.
    fn admit(&self, commands: Items<'_>, budget: &mut Budget) -> Result<(), &'static str> {
        let decoded = || commands.iter().filter_map(Command::decode_inner);
        budget.spend_decoding(commands.len());
        if !budget.affords(decoded()) {
            return Err(TOO_MUCH_WORK);
        }

        let length = |key| self.value(key).map_or(0, <[u8]>::len);
        let mut changed = Vec::new();
        let mut renamed = Vec::new();
        for write in decoded().filter(Command::is_write) {
            if write.adds_data() {
                self.check_room(0)?;
            }
            budget.spend_command(&write);
            match write {
                Command::Append { key, .. } | Command::SetRange { key, .. } => {
                    changed.push(key);
                }
                Command::Rename { from, .. } => renamed.push(from),
                _ => {}
            }
        }

        if decoded().any(|command| command.returned_key().is_some()) {
            let returned = self.returned_bytes_max(decoded());
            budget.spend_bytes(returned);
            budget.reply_bytes = budget.reply_bytes.saturating_sub(returned);
        }

        // The first change in place copies a value that a checkpoint shares, under any name.
        if !changed.is_empty() {
            changed.extend(renamed);
        }
        changed.sort_unstable();
        changed.dedup();
        budget.spend_bytes(self.table.prefetched(changed.iter().copied()).map(length).sum());
        if budget.is_spent() { Err(TOO_MUCH_WORK) } else { Ok(()) }
    }

    /// An upper bound of the old values that these commands return. Earlier ones among them may
    /// create or lengthen such a value.
    fn returned_bytes_max<'a>(&self, commands: impl Iterator<Item = Command<'a>>) -> usize {
        /// A length that no command reaches in effect, and that keeps the sums small.
        const LENGTH_MAX: usize = 1 << 30;
        let mut lengths = BTreeMap::new();
        let mut returned = 0;
        for command in commands {
            let length_of = |lengths: &BTreeMap<&[u8], usize>, key: &[u8]| {
                let stored = || self.value(key).map_or(0, <[u8]>::len);
                lengths.get(key).copied().unwrap_or_else(stored)
            };
            returned += command.returned_key().map_or(0, |key| length_of(&lengths, key));

            let written = match command {
                Command::Set { key, value, .. } => vec![(key, value.len())],
                Command::MSet { pairs, .. } => {
                    pairs.pairs().map(|(key, value)| (key, value.len())).collect()
                }
                Command::Append { key, value } => {
                    vec![(key, length_of(&lengths, key) + value.len())]
                }
                Command::SetRange { key, offset, value } => {
                    vec![(key, offset.min(LENGTH_MAX as u64) as usize + value.len())]
                }
                Command::Rename { from, to, .. } => vec![(to, length_of(&lengths, from))],
                Command::IncrByFloat { key, .. } => vec![(key, NUMBER_BYTES_MAX)],
                _ => Vec::new(),
            };
            // The write may have a condition, and leave the old value.
            for (key, length) in written {
                lengths.insert(key, length.max(length_of(&lengths, key)).min(LENGTH_MAX));
            }
        }
        returned
    }

    /// Runs a transaction of reads.
    pub(crate) fn read_transaction(
        &self,
        (mut database, now_ms): (u8, u64),
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) {
        if self.reject(watches, commands, budget, reply) {
            return;
        }

        let start = reply.len();
        let max_bytes = budget.reply_bytes;
        Token::Array(commands.len() as u64).encode(reply);
        for command in commands.iter() {
            let before = reply.len();
            budget.reply_bytes = element_bytes_max(max_bytes, before - start);
            match Command::decode_inner(command) {
                Some(command) => {
                    if let Command::Select { database: next } = command {
                        database = next;
                    }
                    self.read((database, now_ms), &command, budget, reply);
                }
                None => put_error(reply, "ERR malformed command"),
            }
            budget.spend_bytes(reply.len() - before);
        }
    }

    /// Whether every watched key still has the version that the client saw.
    fn watches_hold(&self, watches: Items<'_>) -> bool {
        watches.iter().all(|mut watch| {
            let version = take_varint(&mut watch);
            let database = take_byte(&mut watch).and_then(|it| self.databases.get(usize::from(it)));
            version == Some(database.map_or(0, |database| database.version(watch)))
        })
    }

    /// The work for a change in place, which copies a value that a savepoint shares.
    pub(crate) fn copied_bytes(&self, write: &Command<'_>) -> usize {
        let key = match *write {
            Command::Append { key, .. } | Command::SetRange { key, .. } => Some(key),
            Command::Collection { operation, args, .. } if operation.changes_string() => {
                args.iter().next()
            }
            _ => None,
        };
        key.and_then(|key| self.value(key)).map_or(0, <[u8]>::len) / 4
    }
}

/// Whether the work of a command depends on the state.
fn is_open_ended(command: &Command<'_>) -> bool {
    !command.is_write() || matches!(command, Command::Collection { .. })
}

/// Whether later commands can find strings that `admit` has not seen.
fn hides_strings(command: &Command<'_>) -> bool {
    match command {
        Command::Collection { operation, .. } => {
            matches!(operation.name, "copy" | "restore") || operation.changes_string()
        }
        command => matches!(command, Command::Select { .. }),
    }
}

/// Maximum size of the next element, after `used` bytes of a reply with the limit `max_bytes`. An
/// element that is no longer than the error always fits.
fn element_bytes_max(max_bytes: usize, used: usize) -> usize {
    max_bytes.saturating_sub(used).max(REPLY_TOO_LONG.len())
}
