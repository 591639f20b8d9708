//! The room for data, in memory and on the disks: a limit, and a ceiling somewhat above it.
//!
//! At the *limit* the store rejects the commands that exist to add data, as Redis does. That is a
//! policy, and no protection. A command is admitted below the limit however much it then adds, and
//! some that add data are always admitted, since consumers must be able to drain a full queue.
//!
//! The *ceiling* is the protection. A write of any kind has no effect if it leaves the state larger
//! than before and above the ceiling. It rests on what the write really adds, in two ways:
//!
//! * Most writes add little more than their own arguments. If even that could pass the ceiling,
//!   the write runs under a savepoint. It does not otherwise, because a savepoint makes a change in
//!   place copy the value.
//! * A write that builds data from other data, or from nothing, takes it from its [`Room`] while it
//!   builds it. So it fails before it has taken the memory.
//!
//! Builds with debug assertions, and so all tests, fuzzers and simulations, check each write for
//! growth that neither way has seen.
//!
//! # Working memory
//!
//! A command also needs memory while it runs: for its reply, for temporary copies, and a script for
//! its interpreter and its effects. That comes out of the room which the data does not use. So a
//! queue may take a million jobs in one reply where there is memory for it, a full store stays
//! within its formula (`docs/memory.md`), and `maxmemory` is the only setting for both.

use super::budget::Budget;
use super::disks::{DISK_LIMIT_MARGIN, DISK_LOW};
use crate::commands::{Failure, Outcome};
use crate::formats::command::Command;
use crate::store::Store;
use bytes::BytesMut;

/// As in Redis.
const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
pub(crate) const NO_MEMORY: Failure = Failure::ceiling(
    "OOM command not allowed: it would take the data too far above 'maxmemory'; nothing was \
     executed",
);
pub(crate) const NO_DISK_SPACE: Failure = Failure::ceiling(
    "OOM command not allowed when disk space is low: it adds more data than the disks have room \
     for; nothing was executed",
);

/// The ceiling of memory is above its limit by this part of it, and by this many bytes. The bytes
/// let any request of the default size complete that was admitted below a small limit.
const MEMORY_MARGIN: u64 = 16;
const MEMORY_MARGIN_BYTES: u64 = 16 << 20;
/// Most bytes that a write adds for each argument besides its length: a key with a collection.
const ARGUMENT_BYTES: u64 = 384;
/// Most bytes that a write adds whatever its arguments: the longest result of `INCRBYFLOAT`, or the
/// trees of collections that were packed.
const WRITE_BYTES: u64 = 16 << 10;

/// The working memory of a command is this much, and this part of the room. A script holds about
/// ten copies of it on the way from the interpreter to its client. The formula reserves three
/// bytes for each one of the room, which covers them.
const WORKING_BYTES_MIN: u64 = 16 << 20;
const WORKING_PART: u64 = 5;

/// By how much the data may grow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub(crate) bytes: u64,
    /// Whether the disks set the bound, and not the memory.
    is_of_disks: bool,
}

impl Room {
    pub(crate) const UNLIMITED: Self = Self { bytes: u64::MAX, is_of_disks: false };

    /// Takes room for data that is about to be built.
    pub(crate) fn take(&mut self, bytes: usize) -> Outcome {
        self.bytes = self.bytes.checked_sub(bytes as u64).ok_or_else(|| self.failure())?;
        Ok(())
    }

    /// The error of a write that needs more.
    pub(crate) fn failure(&self) -> Failure {
        if self.is_of_disks { NO_DISK_SPACE } else { NO_MEMORY }
    }
}

/// The size of a state, as each of the two ceilings counts it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    memory: u64,
    stored: u64,
}

/// The most that a write of `length` bytes adds without taking it from its [`Room`].
fn own_bytes(command: &Command<'_>, length: usize) -> u64 {
    WRITE_BYTES + length as u64 + ARGUMENT_BYTES * command.argument_count() as u64
}

impl Store {
    /// Sets the limit of memory, 0 for none.
    pub(crate) fn set_memory_max(&mut self, bytes: u64) {
        self.settings.memory_max = Some(bytes);
        self.settings.memory_ceiling = u64::MAX;
        self.lower_memory_ceiling();
    }

    /// An operator may set a limit far below the data. Consumers then need room all the same, so
    /// the ceiling begins above the data, and follows it down. Called before each command, also
    /// where the leader runs a script ahead.
    #[inline]
    pub(crate) fn lower_memory_ceiling(&mut self) {
        let above = |bytes: u64| bytes.saturating_add(bytes / MEMORY_MARGIN + MEMORY_MARGIN_BYTES);
        let ceiling = self.settings.memory_ceiling;
        if let Some(limit @ 1..) = self.settings.memory_max
            && ceiling > above(limit)
        {
            self.settings.memory_ceiling =
                ceiling.min(above(limit.max(self.memory_bytes() as u64)));
        }
    }

    /// Checks the limits of memory and disks for a command that exists to add data, as if the store
    /// had `added` more bytes already.
    #[inline]
    pub(crate) fn check_limits(&self, added: usize) -> Outcome {
        let is_full = |max| max > 0 && (self.memory_bytes() + added) as u64 >= max;
        if self.settings.memory_max.is_some_and(is_full) {
            return Err(OUT_OF_MEMORY.into());
        }
        let bytes = || self.stored_bytes() + added as u64;
        self.disks.reached(bytes, self.time_ms).map_or(Ok(()), |_| Err(DISK_LOW.into()))
    }

    #[inline]
    fn disk_ceiling(&self) -> Option<u64> {
        let limit = self.disks.lowest(self.time_ms)?;
        Some(limit.saturating_add(limit / DISK_LIMIT_MARGIN))
    }

    /// The distance to the nearer ceiling.
    #[inline]
    pub(crate) fn room(&self) -> Room {
        let bytes = self.settings.memory_ceiling.saturating_sub(self.memory_bytes() as u64);
        match self.disk_ceiling().map(|ceiling| ceiling.saturating_sub(self.stored_bytes())) {
            Some(on_disk) if on_disk < bytes => Room { bytes: on_disk, is_of_disks: true },
            _ => Room { bytes, is_of_disks: false },
        }
    }

    /// The working memory of the next command, in bytes. The limits of its reply, of its temporary
    /// copies and of a script are derived from it.
    #[inline]
    pub(crate) fn working_bytes(&self) -> usize {
        let bytes = WORKING_BYTES_MIN + self.room().bytes / WORKING_PART;
        bytes.min(self.limits.max_reply_bytes as u64) as usize
    }

    pub(crate) fn size(&self) -> Size {
        Size { memory: self.memory_bytes() as u64, stored: self.stored_bytes() }
    }

    /// Fails if the data has grown since `before` to a size above the ceiling of memory. A
    /// transaction checks this after each write, since it holds the memory by then.
    pub(crate) fn check_memory_ceiling(&self, before: Size) -> Outcome {
        let is_above = self.memory_bytes() as u64 > self.settings.memory_ceiling.max(before.memory);
        if is_above { Err(NO_MEMORY) } else { Ok(()) }
    }

    /// Fails if the state has grown since `before` to a size above either ceiling.
    pub(crate) fn check_ceilings(&self, before: Size) -> Outcome {
        let is_above = |ceiling: u64| self.stored_bytes() > ceiling.max(before.stored);
        if self.disk_ceiling().is_some_and(is_above) {
            return Err(NO_DISK_SPACE);
        }
        self.check_memory_ceiling(before)
    }

    /// Executes a single write of `length` bytes, which has no effect if it passes a ceiling.
    #[inline]
    pub(crate) fn write_below_ceilings(
        &mut self,
        command: &Command<'_>,
        length: usize,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        budget.room = self.room();
        let own_bytes = own_bytes(command, length);
        let Some(room_bytes) = budget.room.bytes.checked_sub(own_bytes) else {
            return self.write_near_ceilings(command, budget, reply);
        };

        budget.room.bytes = room_bytes;
        let start = reply.len();
        let before = cfg!(debug_assertions).then(|| self.stored_bytes());
        let written = self.write(command, budget, reply);
        if let Some(before) = before {
            let grown = self.stored_bytes().saturating_sub(before);
            let seen = own_bytes + (room_bytes - budget.room.bytes);
            assert!(grown <= seen, "{command:?} has added {grown} bytes, and counted {seen}");
        }

        // The first attempt had less than all the room, since its arguments might have needed the
        // rest. That was an upper bound, so the write gets a second attempt with exact accounting.
        if written.as_ref().is_err_and(|failure| *failure == budget.room.failure()) {
            reply.truncate(start);
            budget.room = self.room();
            return self.write_near_ceilings(command, budget, reply);
        }
        written
    }

    /// Executes a write under a savepoint, and undoes it if its real growth passes a ceiling.
    #[cold]
    fn write_near_ceilings(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        let before = self.size();
        self.journal.copied_bytes = 0;
        self.atomically(|store| {
            store.write(command, budget, reply)?;
            budget.spend(std::mem::take(&mut store.journal.copied_bytes) as u64)?;
            store.check_ceilings(before)
        })
    }
}
