//! Limits how large the data set may grow in memory and on disk. Each resource has a soft limit,
//! and a hard limit somewhat above it. The distance to the nearest hard limit is the headroom.
//!
//! At the soft limit, the store rejects commands whose purpose is to add data, as Redis does. That
//! alone does not bound the size of the data, for two reasons. A command that starts below the soft
//! limit is admitted no matter how much it then adds. And some commands that add data, such as
//! `XREADGROUP`, are admitted even above it, because consumers must be able to drain a full queue.
//!
//! The hard limit is the safeguard. Any write that would grow the state and leave it above the hard
//! limit fails and has no effect. We check what a write actually adds in one of two ways:
//!
//! * Most writes add little more than their own arguments. If even that much could exceed the hard
//!   limit, the write runs under a savepoint so that it can be undone. We avoid the savepoint
//!   otherwise, because it forces a change to copy part of a collection's tree.
//! * A write that can produce more data than its arguments contain deducts that data from its
//!   [`Headroom`] as it goes. It therefore fails before it has allocated the memory.
//!
//! In builds with debug assertions, which includes all tests, fuzzers and simulations, every write
//! is checked for growth that neither mechanism accounted for.
//!
//! # Working memory
//!
//! A command also needs memory while it runs, for its reply and for temporary copies. A script
//! additionally needs memory for the interpreter and its effects. We call this working memory, and
//! a command borrows it from the space that the data is not using yet:
//!
//! ```text
//! working memory = min(16 MiB + headroom / 5, max_reply_bytes)
//! ```
//!
//! A store with plenty of headroom can therefore return a million jobs in one reply. A full store
//! gives each command much less, which keeps the process within the total that
//! `docs/reference/limits.md` tells operators to provide. Operators don't need a separate setting
//! for working memory, because it follows from `maxmemory` and the disk space.

use super::budget::Budget;
use super::disks::DISK_LOW;
use crate::commands::category::{HASH, LIST, SET, SORTEDSET};
use crate::commands::{Failure, Outcome};
use crate::data::collection::LIST_OVERHEAD_BYTES;
use crate::data::packed;
use crate::formats::command::Command;
use crate::store::Store;
use bytes::BytesMut;

/// As in Redis.
const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
pub(crate) const NO_MEMORY: Failure = Failure::hard_limit(
    "OOM command not allowed: it would grow the data set too far beyond 'maxmemory', so nothing \
     was executed. Delete data, or raise maxmemory",
);
pub(crate) const NO_DISK_SPACE: Failure = Failure::hard_limit(
    "OOM command not allowed when disk space is low: it would add more data than the disks can \
     hold, so nothing was executed. Delete data, or free disk space",
);

/// The most that a write adds per argument on top of the argument's length. The worst case is a new
/// key that holds a collection.
const ARGUMENT_BYTES: u64 = 384;
/// The most that a write adds regardless of its arguments. The worst case is the longest
/// `INCRBYFLOAT` result.
const WRITE_BYTES: u64 = 16 << 10;
/// Most bytes added by converting a packed collection to a tree, which a write does at most once.
/// The worst case is a full list of integers such as -10000, which become six bytes of text.
const UNPACK_BYTES: u64 = (packed::LEN_MAX * (LIST_OVERHEAD_BYTES + 6)) as u64;

/// The working memory that a command gets when there is no headroom left.
const WORKING_BYTES_MIN: u64 = 16 << 20;
/// On top of the minimum, a command gets the headroom divided by this number.
///
/// A script's data is copied about ten times on its way from the interpreter to the client, so a
/// fifth of the headroom can grow to about twice the headroom. That fits, because
/// `docs/reference/limits.md` sets aside three bytes of RAM for each byte that the data may use.
const WORKING_PART: u64 = 5;

/// A resource that the data set can run out of. The same rules apply to both. They only differ in
/// what counts towards them and where the limit comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Limited by `maxmemory`.
    Memory,
    /// Limited by what the replicas report about their disks.
    Disk,
}

impl Resource {
    const ALL: [Self; 2] = [Self::Memory, Self::Disk];

    /// Returns the hard limit for a soft limit of `bytes`. If the data is already above the soft
    /// limit, pass its size instead.
    #[inline]
    pub fn hard_limit_above(self, bytes: u64) -> u64 {
        bytes.saturating_add(match self {
            // Even with a small soft limit, any admitted request of the default maximum size can
            // complete.
            Self::Memory => bytes / 16 + (16 << 20),
            // Even when a queue is nearly empty, its consumers need headroom for their pending
            // entries.
            Self::Disk => (bytes / 16).max(128 << 10),
        })
    }

    fn limit_error(self) -> Failure {
        match self {
            Self::Memory => OUT_OF_MEMORY.into(),
            Self::Disk => DISK_LOW.into(),
        }
    }

    fn hard_limit_error(self) -> Failure {
        match self {
            Self::Memory => NO_MEMORY,
            Self::Disk => NO_DISK_SPACE,
        }
    }
}

/// How much the data may still grow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Headroom {
    pub(crate) bytes: u64,
    /// The resource that sets the bound.
    resource: Resource,
}

impl Headroom {
    pub(crate) const UNLIMITED: Self = Self { bytes: u64::MAX, resource: Resource::Memory };

    /// Reserves headroom for data that is about to be built.
    pub(crate) fn take(&mut self, bytes: usize) -> Outcome {
        self.bytes = self.bytes.checked_sub(bytes as u64).ok_or_else(|| self.failure())?;
        Ok(())
    }

    /// The error for a write that needs more headroom than is left.
    pub(crate) fn failure(&self) -> Failure {
        self.resource.hard_limit_error()
    }
}

/// The size of a state, as counted towards each of the two hard limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size([u64; 2]);

/// The most that a write of `length` bytes can add without deducting it from its [`Headroom`].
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
    /// Sets the soft limit on memory, where 0 means no limit.
    pub(crate) fn set_memory_max(&mut self, bytes: u64) {
        self.settings.memory_max = Some(bytes);
        self.settings.hard_limits[Resource::Memory as usize] = u64::MAX;
        self.update_hard_limits();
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

    /// Recomputes the hard limits. Called before each command, including when the leader runs a
    /// script ahead of the commit.
    ///
    /// A soft limit can drop far below the size of the data, for example when an operator lowers
    /// `maxmemory` or other files fill a disk. Consumers still need headroom to drain their queues,
    /// so we only lower the hard limit to the usual margin above the current data. As the data
    /// shrinks, we keep lowering it until it is the usual margin above the soft limit.
    #[inline]
    pub(crate) fn update_hard_limits(&mut self) {
        for resource in Resource::ALL {
            let lowest = self.limit(resource).map_or(u64::MAX, |it| resource.hard_limit_above(it));
            let hard_limit = self.settings.hard_limits[resource as usize];
            if hard_limit != lowest {
                let above_data = resource.hard_limit_above(self.used(resource));
                self.settings.hard_limits[resource as usize] =
                    hard_limit.min(above_data).max(lowest);
            }
        }
    }

    /// Checks the soft limits for a command that adds data, as if the store already held `added`
    /// more bytes.
    #[inline]
    pub(crate) fn check_soft_limits(&self, added: usize) -> Outcome {
        for resource in Resource::ALL {
            if self.limit(resource).is_some_and(|it| self.used(resource) + added as u64 >= it) {
                return Err(resource.limit_error());
            }
        }
        Ok(())
    }

    /// Returns the distance to the nearest hard limit.
    #[inline]
    pub(crate) fn headroom(&self) -> Headroom {
        let headroom = |resource| match self.settings.hard_limits[resource as usize] {
            u64::MAX => Headroom::UNLIMITED,
            hard_limit => {
                Headroom { bytes: hard_limit.saturating_sub(self.used(resource)), resource }
            }
        };
        std::cmp::min_by_key(headroom(Resource::Memory), headroom(Resource::Disk), |headroom| {
            headroom.bytes
        })
    }

    /// Returns the next command's working memory in bytes. The limits on its reply, its temporary
    /// copies and any script are derived from this.
    #[inline]
    pub(crate) fn working_bytes(&self) -> usize {
        let bytes = WORKING_BYTES_MIN + self.headroom().bytes / WORKING_PART;
        bytes.min(self.limits.max_reply_bytes as u64) as usize
    }

    pub(crate) fn size(&self) -> Size {
        Size(Resource::ALL.map(|resource| self.used(resource)))
    }

    /// Fails if the state has grown since `before` and is now above this resource's hard limit. A
    /// transaction checks memory after every write, because the memory is already in use by then.
    pub(crate) fn check_hard_limit(&self, resource: Resource, before: Size) -> Outcome {
        let allowed = self.settings.hard_limits[resource as usize].max(before.0[resource as usize]);
        if self.used(resource) > allowed { Err(resource.hard_limit_error()) } else { Ok(()) }
    }

    /// Like [`Store::check_hard_limit`], for both resources.
    pub(crate) fn check_hard_limits(&self, before: Size) -> Outcome {
        Resource::ALL.into_iter().try_for_each(|resource| self.check_hard_limit(resource, before))
    }

    /// Executes a single write of `length` bytes. The write has no effect if it would exceed a hard
    /// limit.
    #[inline]
    pub(crate) fn write_within_hard_limits(
        &mut self,
        command: &Command<'_>,
        length: usize,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        budget.headroom = self.headroom();
        let own_bytes = own_bytes(command, length);
        let Some(headroom_bytes) = budget.headroom.bytes.checked_sub(own_bytes) else {
            return self.write_near_hard_limits(command, budget, reply);
        };

        budget.headroom.bytes = headroom_bytes;
        let start = reply.len();
        let before = cfg!(debug_assertions).then(|| self.stored_bytes());
        let written = self.write(command, budget, reply);
        if let Some(before) = before {
            let grown = self.stored_bytes().saturating_sub(before);
            let seen = own_bytes + (headroom_bytes - budget.headroom.bytes);
            assert!(grown <= seen, "{command:?} has added {grown} bytes, and counted {seen}");
        }

        // The first attempt didn't get all of the headroom, because we set some aside for the
        // arguments. That was only an upper bound, so retry the write with exact accounting.
        if written.as_ref().is_err_and(|failure| *failure == budget.headroom.failure()) {
            reply.truncate(start);
            budget.headroom = self.headroom();
            return self.write_near_hard_limits(command, budget, reply);
        }
        written
    }

    /// Executes a write under a savepoint, and undoes it if its actual growth exceeds a hard limit.
    #[cold]
    fn write_near_hard_limits(
        &mut self,
        command: &Command<'_>,
        budget: &mut Budget,
        reply: &mut BytesMut,
    ) -> Outcome {
        let before = self.size();
        self.journal.legacy_work = 0;
        self.atomically(|store| {
            store.write(command, budget, reply)?;
            budget.spend(std::mem::take(&mut store.journal.legacy_work))?;
            store.check_hard_limits(before)
        })
    }
}
