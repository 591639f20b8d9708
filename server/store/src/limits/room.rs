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
use super::disks::DISK_LOW;
use crate::commands::category::{HASH, LIST, SET, SORTEDSET};
use crate::commands::{Failure, Outcome};
use crate::data::collection::ELEMENT_OVERHEAD_BYTES;
use crate::data::packed;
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

/// Most bytes that a write adds for each argument besides its length: a key with a collection.
const ARGUMENT_BYTES: u64 = 384;
/// Most bytes that a write adds whatever its arguments: the longest result of `INCRBYFLOAT`.
const WRITE_BYTES: u64 = 16 << 10;
/// Most bytes added by converting a packed collection to a tree, which a write does at most once.
/// The worst case is a full list of integers such as -10000, which become six bytes of text.
const UNPACK_BYTES: u64 = (packed::LEN_MAX * (ELEMENT_OVERHEAD_BYTES + 6)) as u64;

/// The working memory of a command is this much, and this part of the room. A script holds about
/// ten copies of it on the way from the interpreter to its client. The formula reserves three
/// bytes for each one of the room, which covers them.
const WORKING_BYTES_MIN: u64 = 16 << 20;
const WORKING_PART: u64 = 5;

/// What the data can run out of. Both follow the same rules. They differ in what counts towards
/// them, and in where the limit comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Limited by `maxmemory`.
    Memory,
    /// Limited by what the replicas report about their disks.
    Disk,
}

impl Resource {
    const ALL: [Self; 2] = [Self::Memory, Self::Disk];

    /// The ceiling for a limit, or for data above the limit, of `bytes`.
    #[inline]
    pub fn ceiling_above(self, bytes: u64) -> u64 {
        bytes.saturating_add(match self {
            // Any request of the default size that was admitted below a small limit completes.
            Self::Memory => bytes / 16 + (16 << 20),
            // The consumers of a nearly empty queue still need room for their pending entries.
            Self::Disk => (bytes / 16).max(128 << 10),
        })
    }

    fn limit_error(self) -> Failure {
        match self {
            Self::Memory => OUT_OF_MEMORY.into(),
            Self::Disk => DISK_LOW.into(),
        }
    }

    fn ceiling_error(self) -> Failure {
        match self {
            Self::Memory => NO_MEMORY,
            Self::Disk => NO_DISK_SPACE,
        }
    }
}

/// By how much the data may grow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub(crate) bytes: u64,
    /// The resource that sets the bound.
    resource: Resource,
}

impl Room {
    pub(crate) const UNLIMITED: Self = Self { bytes: u64::MAX, resource: Resource::Memory };

    /// Takes room for data that is about to be built.
    pub(crate) fn take(&mut self, bytes: usize) -> Outcome {
        self.bytes = self.bytes.checked_sub(bytes as u64).ok_or_else(|| self.failure())?;
        Ok(())
    }

    /// The error of a write that needs more.
    pub(crate) fn failure(&self) -> Failure {
        self.resource.ceiling_error()
    }
}

/// The size of a state, as each of the two ceilings counts it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size([u64; 2]);

/// The most that a write of `length` bytes adds without taking it from its [`Room`].
fn own_bytes(command: &Command<'_>, length: usize) -> u64 {
    let unpack_bytes = match command {
        Command::Call { operation, .. } if operation.has(HASH | LIST | SET | SORTEDSET) => {
            UNPACK_BYTES
        }
        _ => 0,
    };
    WRITE_BYTES + unpack_bytes + length as u64 + ARGUMENT_BYTES * command.argument_count() as u64
}

impl Store {
    /// Sets the limit of memory, 0 for none.
    pub(crate) fn set_memory_max(&mut self, bytes: u64) {
        self.settings.memory_max = Some(bytes);
        self.settings.ceilings[Resource::Memory as usize] = u64::MAX;
        self.update_ceilings();
    }

    #[inline]
    fn limit(&self, resource: Resource) -> Option<u64> {
        match resource {
            Resource::Memory => self.settings.memory_max.filter(|max| *max > 0),
            Resource::Disk => self.disks.lowest(self.time_ms),
        }
    }

    #[inline]
    fn used(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Memory => self.memory_bytes() as u64,
            Resource::Disk => self.stored_bytes(),
        }
    }

    /// A limit can fall far below the data: an operator lowers `maxmemory`, or other files fill a
    /// disk. Consumers need room all the same, so the ceiling stays above the data, and follows it
    /// down. Called before each command, also where the leader runs a script ahead.
    #[inline]
    pub(crate) fn update_ceilings(&mut self) {
        for resource in Resource::ALL {
            let lowest = self.limit(resource).map_or(u64::MAX, |it| resource.ceiling_above(it));
            let ceiling = self.settings.ceilings[resource as usize];
            if ceiling != lowest {
                let above_data = resource.ceiling_above(self.used(resource));
                self.settings.ceilings[resource as usize] = ceiling.min(above_data).max(lowest);
            }
        }
    }

    /// Checks the limits for a command that exists to add data, as if the store had `added` more
    /// bytes already.
    #[inline]
    pub(crate) fn check_limits(&self, added: usize) -> Outcome {
        for resource in Resource::ALL {
            if self.limit(resource).is_some_and(|it| self.used(resource) + added as u64 >= it) {
                return Err(resource.limit_error());
            }
        }
        Ok(())
    }

    /// The distance to the nearer ceiling.
    #[inline]
    pub(crate) fn room(&self) -> Room {
        let room = |resource| match self.settings.ceilings[resource as usize] {
            u64::MAX => Room::UNLIMITED,
            ceiling => Room { bytes: ceiling.saturating_sub(self.used(resource)), resource },
        };
        std::cmp::min_by_key(room(Resource::Memory), room(Resource::Disk), |room| room.bytes)
    }

    /// The working memory of the next command, in bytes. The limits of its reply, of its temporary
    /// copies and of a script are derived from it.
    #[inline]
    pub(crate) fn working_bytes(&self) -> usize {
        let bytes = WORKING_BYTES_MIN + self.room().bytes / WORKING_PART;
        bytes.min(self.limits.max_reply_bytes as u64) as usize
    }

    pub(crate) fn size(&self) -> Size {
        Size(Resource::ALL.map(|resource| self.used(resource)))
    }

    /// Fails if the state has grown since `before` to a size above the resource's ceiling. A
    /// transaction checks memory after each write, since it holds that memory by then.
    pub(crate) fn check_ceiling(&self, resource: Resource, before: Size) -> Outcome {
        let allowed = self.settings.ceilings[resource as usize].max(before.0[resource as usize]);
        if self.used(resource) > allowed { Err(resource.ceiling_error()) } else { Ok(()) }
    }

    /// The same for both resources.
    pub(crate) fn check_ceilings(&self, before: Size) -> Outcome {
        Resource::ALL.into_iter().try_for_each(|resource| self.check_ceiling(resource, before))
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
