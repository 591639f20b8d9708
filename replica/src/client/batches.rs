//! Callers write their commands straight into batches, and the replica takes whole batches.
//!
//! Batches are laid out one after another in a chunk of the transport's buffer pool. The newest one
//! is *open*: a command with the same terms is written directly behind it and joins it. The batch
//! closes when it is full, when a command has other terms, or when the replica takes it. There is
//! no timer, so a lone command never waits, and batches grow as the replica gets busier.
//!
//! # Why a stalled caller cannot block the others
//!
//! Adding a command takes three steps: reserve its space, write it, and commit it. The lock is only
//! held for the first and the last step, which are a few instructions each. A short command is
//! copied without releasing the lock, because that is faster than taking it again.
//!
//! A command gets its place in the order when it is committed, and only joins the open batch if its
//! space is still adjacent to it. A caller that was overtaken starts a batch of its own instead,
//! which the leader may have to copy. So a batch never has a hole, and nobody has to wait for a
//! slow writer. Other threads do wait a few microseconds for it, but only to save that copy.
//!
//! `tests/loom.rs` checks this file under all interleavings.

use super::commands::{Commands, HEADROOM_BYTES, item_bytes};
use super::completion::{Completer, Ticket};
use super::sync::atomic::{AtomicBool, Ordering};
use super::sync::{Mutex, MutexGuard, SPINS_MAX, spin_loop};
use quorate_transport::{Buffer, BufferPool};
use std::collections::VecDeque;
use std::sync::Arc;

/// The size of a chunk, chosen so that a large value never shares one with other data.
const CHUNK_BYTES: usize = Commands::LARGE_BYTES;
/// A longer command gets its own buffer and its own batch.
pub(crate) const JOINING_BYTES_MAX: usize = 32 << 10;
/// A command up to this length is copied under the lock.
const SHORT_BYTES_MAX: usize = 256;
/// The first caller of a batch waits for all the others to be applied, so their number is limited.
const COMMANDS_MAX: u32 = 1024;

/// Commands whose callers, `C`, have all asked for the same terms, `K`.
#[derive(Debug)]
pub(crate) struct CallerBatch<K, C> {
    pub(crate) key: K,
    pub(crate) count: u32,
    pub(crate) commands: Commands,
    pub(crate) callers: C,
}

/// The batches that one thread has built and the replica has not taken yet.
#[derive(Debug)]
pub(crate) struct Batches<K, C> {
    /// Oldest first.
    pub(crate) queue: VecDeque<CallerBatch<K, C>>,
    /// The unused rest of the current chunk.
    space: Buffer,
    pool: Option<Arc<BufferPool>>,
    /// The size at which a batch is full.
    bytes_max: usize,
}

impl<K: PartialEq, C> Batches<K, C> {
    pub(crate) fn new(pool: Option<Arc<BufferPool>>, bytes_max: usize) -> Self {
        Self { queue: VecDeque::new(), space: Buffer::default(), pool, bytes_max }
    }

    /// Whether a command of `length` bytes can be written behind the open batch and join it.
    #[inline(always)]
    fn can_join(&self, key: &K, length: usize) -> bool {
        let bytes = item_bytes(length);
        self.queue.back().is_some_and(|open| {
            open.commands.can_grow_into(&self.space)
                && open.key == *key
                && open.count < COMMANDS_MAX
                && open.commands.len() + bytes <= self.bytes_max
                && bytes <= self.space.len()
                && length <= JOINING_BYTES_MAX
        })
    }

    /// Copies `command` into the open batch if it can join, and returns that batch's callers.
    /// Otherwise returns the copy, with which to start a new batch.
    #[inline(always)]
    pub(crate) fn append(&mut self, key: &K, command: &[u8]) -> Result<&mut C, Commands> {
        if !self.can_join(key, command.len()) {
            let space = self.reserve_first(command.len());
            return Err(Commands::write(space, command.len(), |it| it.copy_from_slice(command)));
        }
        let open = self.queue.back_mut().expect("there is a batch to join");
        open.commands.append(command, &mut self.space);
        open.count += 1;
        Ok(&mut open.callers)
    }

    /// Reserves space for a command of `length` bytes, to be passed to [`Commands::write`].
    fn reserve(&mut self, key: &K, length: usize) -> Buffer {
        if self.can_join(key, length) {
            self.space.split_to(item_bytes(length))
        } else {
            self.reserve_first(length)
        }
    }

    /// Reserves space for the first command of a batch, including the batch's headroom.
    #[inline]
    fn reserve_first(&mut self, length: usize) -> Buffer {
        let bytes = HEADROOM_BYTES + item_bytes(length);
        if length > JOINING_BYTES_MAX {
            return Buffer::new(bytes, self.pool.as_ref());
        }
        if self.space.len() < bytes {
            self.space = Buffer::new(CHUNK_BYTES, self.pool.as_ref());
        }
        self.space.split_to(bytes)
    }

    /// Adds `command` to the open batch if it was written directly behind it, and returns that
    /// batch's callers. Otherwise the command needs a batch of its own.
    fn join(&mut self, command: &mut Commands) -> Option<&mut C> {
        let open = self.queue.back_mut()?;
        if !open.commands.absorb(command) {
            return None;
        }
        open.count += 1;
        Some(&mut open.callers)
    }
}

/// [`Batches`] that any thread may add to. The callers of each batch share one completion.
#[derive(Debug)]
pub(crate) struct SharedBatches<K> {
    batches: Mutex<Batches<K, Completer>>,
    pool: Option<Arc<BufferPool>>,
    /// Whether the queue has any batches, so that the replica can poll without the lock.
    has_batches: AtomicBool,
    /// Whether a caller is writing behind the open batch. This is only a hint.
    has_writer: AtomicBool,
}

type Guard<'a, K> = MutexGuard<'a, Batches<K, Completer>>;

impl<K: PartialEq> SharedBatches<K> {
    pub(crate) fn new(pool: Option<Arc<BufferPool>>, bytes_max: usize) -> Self {
        Self {
            batches: Mutex::new(Batches::new(pool.clone(), bytes_max)),
            pool,
            has_batches: AtomicBool::new(false),
            has_writer: AtomicBool::new(false),
        }
    }

    /// Adds a copy of `command`.
    #[inline]
    pub(crate) fn append(&self, key: K, command: &[u8]) -> Ticket {
        if command.len() > SHORT_BYTES_MAX {
            return self.append_with(key, command.len(), |place| place.copy_from_slice(command));
        }
        let mut batches = self.lock_after_writer();
        match batches.append(&key, command) {
            Ok(completer) => completer.add_caller(),
            Err(first) => self.start_batch(batches, key, 1, first),
        }
    }

    /// Adds a command of `length` bytes, which `write` fills in. No lock is held during that call.
    pub(crate) fn append_with(
        &self,
        key: K,
        length: usize,
        write: impl FnOnce(&mut [u8]),
    ) -> Ticket {
        if length > JOINING_BYTES_MAX {
            let space = Buffer::new(HEADROOM_BYTES + item_bytes(length), self.pool.as_ref());
            return self.push(key, 1, Commands::write(space, length, write));
        }

        let mut batches = self.lock_after_writer();
        let space = batches.reserve(&key, length);
        self.has_writer.store(true, Ordering::Relaxed);
        drop(batches);

        let mut command = Commands::write(space, length, write);

        let mut batches = self.batches.lock();
        self.has_writer.store(false, Ordering::Relaxed);
        match batches.join(&mut command) {
            Some(completer) => completer.add_caller(),
            None => self.start_batch(batches, key, 1, command),
        }
    }

    /// Adds `count` commands from one caller, as a batch of their own.
    pub(crate) fn push(&self, key: K, count: u32, commands: Commands) -> Ticket {
        self.start_batch(self.lock_after_writer(), key, count, commands)
    }

    fn start_batch(
        &self,
        mut batches: Guard<'_, K>,
        key: K,
        count: u32,
        commands: Commands,
    ) -> Ticket {
        let mut callers = Completer::default();
        let ticket = callers.add_caller();
        batches.queue.push_back(CallerBatch { key, count, commands, callers });
        self.has_batches.store(true, Ordering::Relaxed);
        ticket
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_batches.load(Ordering::Relaxed)
    }

    /// Takes all batches, including the open one, by swapping them with `empty`.
    pub(crate) fn take(&self, empty: &mut VecDeque<CallerBatch<K, Completer>>) {
        let mut batches = self.lock_after_writer();
        std::mem::swap(&mut batches.queue, empty);
        self.has_batches.store(false, Ordering::Relaxed);
    }

    /// Takes the lock once the current writer has committed. After a few microseconds we assume
    /// that the writer has stalled or panicked, and overtake it.
    #[inline]
    fn lock_after_writer(&self) -> Guard<'_, K> {
        for _ in 0..SPINS_MAX {
            if !self.has_writer.load(Ordering::Relaxed) {
                let batches = self.batches.lock();
                if !self.has_writer.load(Ordering::Relaxed) {
                    return batches;
                }
            }
            spin_loop();
        }
        let batches = self.batches.lock();
        self.has_writer.store(false, Ordering::Relaxed);
        batches
    }
}
