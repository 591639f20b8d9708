//! `EXEC`: commands that run as one, if no watched key was modified.
//!
//! As in Redis, an error of one command does not affect the others. A ceiling does: Redis has none,
//! so no client expects that a transaction stops halfway. `LRANGE` and `DEL` must not delete what
//! was not returned. A transaction that writes therefore runs under a savepoint, and has no effect
//! if any of its commands meets a ceiling. All of them share one budget.

use crate::Resource;
use crate::commands::{Failure, Outcome};
use crate::formats::command::Command;
use crate::formats::frame::{SLACK_BYTES, take_byte, take_varint};
use crate::formats::items::Items;
use crate::formats::reply::Token;
use crate::limits::budget::{Budget, READ_WORK, REPLY_TOO_LONG};
use crate::limits::room::Size;
use crate::store::Store;
use bytes::BytesMut;

/// Upper bound of what a transaction adds to its encoded commands and watched keys.
pub const TRANSACTION_OVERHEAD_BYTES: usize = 48;
/// Begins the error of a transaction that the store rejects as a whole.
pub(crate) const TRANSACTION_REJECTED: &str = "EXECABORT Transaction discarded because of: ";

/// The error of a whole transaction, for this reason.
pub(crate) fn discarded(reason: Failure) -> Failure {
    reason.prefixed(TRANSACTION_REJECTED)
}

impl Store {
    /// Runs a transaction that may write.
    pub(crate) fn transaction(
        &mut self,
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        if !self.begin_transaction(watches, commands, budget, reply)? {
            return Ok(());
        }

        let before = self.size();
        let end = reply.len().saturating_add(budget.reply_bytes);
        self.journal.copied_bytes = 0;
        let run = |store: &mut Self| {
            for command in commands.iter() {
                let start = reply.len();
                budget.reply_bytes = end.checked_sub(start).ok_or(REPLY_TOO_LONG)?;
                match store.run_inner(command, before, budget, reply) {
                    Err(failure) if failure.is_ceiling() => return Err(failure),
                    Err(failure) => failure.replace_reply(start, reply),
                    Ok(()) => {}
                }
            }
            store.check_ceilings(before)
        };
        self.atomically(run).map_err(discarded)
    }

    /// Runs one command of a transaction that began with the size `before`.
    fn run_inner(
        &mut self,
        command: &[u8],
        before: Size,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        let command = Command::decode_inner(command)?;
        if !command.is_write() {
            return self.read_selected(&command, budget, reply);
        }
        budget.room = self.room();
        self.write(&command, budget, reply)?;
        budget.spend(std::mem::take(&mut self.journal.copied_bytes) as u64)?;
        self.check_ceiling(Resource::Memory, before)
    }

    /// Appends the header of the reply, and returns whether the commands are to run. They are not
    /// if a watched key was modified.
    ///
    /// # Errors
    /// If the store is full, and one of them exists to add data. As in Redis that is decided once,
    /// so that the limit does not take effect between two writes.
    pub(crate) fn begin_transaction(
        &self,
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome<bool> {
        budget.spend(watches.len() as u64 * READ_WORK).map_err(discarded)?;
        if !self.watches_hold(watches) {
            Token::NilArray.encode(reply);
            return Ok(false);
        }

        if let Err(full) = self.check_limits(0)
            && commands.iter().flat_map(Command::decode_inner).any(|it| it.adds_data())
        {
            return Err(discarded(full));
        }
        Token::Array(commands.len() as u64).encode(reply);
        Ok(true)
    }

    /// Runs a transaction of reads. It has nothing to undo, so each command that meets a ceiling
    /// fails by itself.
    pub(crate) fn read_transaction(
        &self,
        (mut database, now_ms): (u8, u64),
        watches: Items<'_>,
        commands: Items<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        if !self.begin_transaction(watches, commands, budget, reply)? {
            return Ok(());
        }

        let end = reply.len().saturating_add(budget.reply_bytes);
        for command in commands.iter() {
            let start = reply.len();
            budget.reply_bytes = end.saturating_sub(start);
            let read = Command::decode_inner(command).map_err(Failure::from).and_then(|command| {
                if let Command::Select { database: next } = command {
                    database = next;
                }
                self.read((database, now_ms), &command, budget, reply)
            });
            // The length is checked again, because integers are appended without a check, and
            // `LPOS` returns any number of them. A very short reply stays even beyond the limit:
            // the error in its place would be no shorter.
            let fits = reply.len() <= end.max(start + SLACK_BYTES);
            let read = read.and(if fits { Ok(()) } else { Err(REPLY_TOO_LONG) });
            if let Err(failure) = read {
                failure.replace_reply(start, reply);
            }
        }
        Ok(())
    }

    /// Whether every watched key still has the version that the client saw.
    fn watches_hold(&self, watches: Items<'_>) -> bool {
        watches.iter().all(|mut watch| {
            let version = take_varint(&mut watch);
            let database = take_byte(&mut watch).and_then(|it| self.databases.get(usize::from(it)));
            version == Some(database.map_or(0, |database| database.version(watch)))
        })
    }
}
