//! Implements `EXEC`, which runs commands atomically unless a watched key was modified.
//!
//! As in Redis, an error in one command doesn't affect the others. Exceeding a hard limit is
//! different. Redis has no hard limits, so no client expects a transaction to stop halfway. For
//! example, `LRANGE` followed by `DEL` must not delete elements that were never returned. A
//! transaction that writes therefore runs under a savepoint, and is rolled back if any of its
//! commands exceeds a hard limit. All of its commands share one budget.

use super::watches::decode_watch;
use crate::Resource;
use crate::commands::{Circumstances, Failure, Outcome};
use crate::formats::command::Command;
use crate::formats::frame::SLACK_BYTES;
use crate::formats::items::Items;
use crate::formats::reply::Token;
use crate::limits::budget::{Budget, READ_WORK, REPLY_TOO_LONG, TOO_MUCH_WORK};
use crate::limits::headroom::Size;
use crate::store::Store;
use bytes::BytesMut;

/// An upper bound on a transaction's encoding overhead, on top of its commands and watched keys.
pub const TRANSACTION_OVERHEAD_BYTES: usize = 48;
/// The prefix of the error for a transaction that the store rejects as a whole.
pub(crate) const TRANSACTION_REJECTED: &str = "EXECABORT Transaction discarded because of: ";

/// Builds the error that rejects a whole transaction for this reason.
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
        self.journal.legacy_work = 0;
        let run = |store: &mut Self| {
            for command in commands.iter() {
                let start = reply.len();
                budget.reply_bytes = end.checked_sub(start).ok_or(REPLY_TOO_LONG)?;
                match store.run_inner(command, before, budget, reply) {
                    Err(failure) if failure.is_hard_limit() => return Err(failure),
                    Err(failure) => failure.replace_reply(start, reply),
                    Ok(()) => {}
                }
            }
            store.check_hard_limits(before)
        };
        self.atomically(run).map_err(discarded)
    }

    /// Runs one command in a transaction. `before` is the store's size when the transaction began.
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
        budget.headroom = self.headroom();
        self.write(&command, budget, reply)?;
        budget.spend(std::mem::take(&mut self.journal.legacy_work))?;
        self.check_hard_limit(Resource::Memory, before)
    }

    /// Appends the reply header and returns whether the commands should run, which is false if a
    /// watched key was modified.
    ///
    /// # Errors
    /// Fails if the store is full and one of the commands adds data. As in Redis, we check this
    /// only once, so that the soft limit cannot kick in between two writes.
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

        if let Err(full) = self.check_soft_limits(0)
            && commands.iter().flat_map(Command::decode_inner).any(|it| it.adds_data())
        {
            return Err(discarded(full));
        }
        Token::Array(commands.len() as u64).encode(reply);
        Ok(true)
    }

    /// Runs a read-only transaction. There is nothing to undo, so a command that exceeds a hard
    /// limit fails without affecting the earlier ones. Once the work is spent, the remaining
    /// commands fail without being run.
    pub(crate) fn read_transaction(
        &self,
        (mut database, circumstances): (u8, Circumstances),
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
            if budget.is_spent() {
                TOO_MUCH_WORK.replace_reply(start, reply);
                continue;
            }
            budget.reply_bytes = end.saturating_sub(start);
            let read = Command::decode_inner(command).map_err(Failure::from).and_then(|command| {
                if let Command::Select { database: next } = command {
                    database = next;
                }
                self.read((database, circumstances), &command, budget, reply)
            });
            // Check the length again, because integers are appended unchecked and `LPOS` can return
            // any number of them. We keep a very short reply even if it is over the limit, because
            // the error would be no shorter.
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
        watches.iter().map(decode_watch).all(|watch| {
            watch.is_some_and(|(version, database, key)| {
                let database = self.databases.get(usize::from(database));
                version == database.and_then(|it| it.version(key)).unwrap_or(0)
            })
        })
    }
}
