//! [`BufferPool`] hands out buffers from a single mapping that a device can send from without a
//! copy. Its pages are never returned to the kernel, so reusing a buffer causes no page faults.
//!
//! You get ordinary references to these bytes, which [`SharedMemory`] normally doesn't allow. That
//! is sound because nothing else can write to them. The pool lends each range to only one
//! [`Buffer`] at a time, never exposes the underlying memory, and gives devices read-only access.

use crate::memory::SharedMemory;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Buffers start at a multiple of this, and their lengths are rounded up to one.
const GRANULE_BYTES: usize = 4096;

/// A pool of memory from which any thread can allocate [`Buffer`]s.
#[derive(Debug)]
pub struct BufferPool {
    memory: Arc<SharedMemory>,
    /// The length of each free range, keyed by offset. Adjacent ranges are always merged.
    free: Mutex<BTreeMap<usize, usize>>,
}

/// Exclusive access to a range of memory, from a [`BufferPool`] or the heap.
///
/// A buffer can be split into parts, which different threads may then write. The memory is released
/// when the last part is dropped.
#[derive(Debug)]
pub struct Buffer {
    allocation: Arc<Allocation>,
    address: usize,
    length: usize,
}

#[derive(Debug)]
enum Allocation {
    Pool { pool: Arc<BufferPool>, offset: usize, length: usize },
    Heap { _bytes: Vec<u8> },
}

impl BufferPool {
    /// Maps `length` bytes.
    ///
    /// # Errors
    /// Out of memory.
    pub fn new(length: usize) -> io::Result<Arc<Self>> {
        let free = Mutex::new(BTreeMap::from([(0, length)]));
        Ok(Arc::new(Self { memory: SharedMemory::new(length)?, free }))
    }

    /// Allocates a buffer of `length` bytes. It is not zeroed, and may contain data from earlier
    /// buffers. Returns `None` if `length` is 0 or no free range is large enough.
    #[must_use]
    pub fn allocate(self: &Arc<Self>, length: usize) -> Option<Buffer> {
        let needed = length.checked_next_multiple_of(GRANULE_BYTES).filter(|bytes| *bytes > 0)?;
        let mut free = self.free();

        // Use first fit, so that a light load keeps reusing the same few pages.
        let (&offset, &found) = free.iter().find(|(_, found)| **found >= needed)?;
        free.remove(&offset);
        if found > needed {
            free.insert(offset + needed, found - needed);
        }
        drop(free);

        let allocation = Allocation::Pool { pool: Arc::clone(self), offset, length: needed };
        let address = self.memory.address() as usize + offset;
        Some(Buffer { allocation: Arc::new(allocation), address, length })
    }

    /// Use this only to register the pool. Writing through it would change bytes that are behind a
    /// reference.
    #[cfg(feature = "rdma")]
    pub(crate) const fn memory(&self) -> &Arc<SharedMemory> {
        &self.memory
    }

    fn free(&self) -> MutexGuard<'_, BTreeMap<usize, usize>> {
        self.free.lock()
    }
}

impl Buffer {
    /// Allocates `length` bytes from `pool`, or from the heap if there is no pool or it is full.
    /// The buffer may contain data from earlier buffers.
    #[must_use]
    pub fn new(length: usize, pool: Option<&Arc<BufferPool>>) -> Self {
        if let Some(buffer) = pool.and_then(|pool| pool.allocate(length)) {
            return buffer;
        }
        let mut bytes = vec![0; length];
        let address = bytes.as_mut_ptr().expose_provenance();
        Self { allocation: Arc::new(Allocation::Heap { _bytes: bytes }), address, length }
    }

    /// Removes the first `length` bytes, and returns them as a buffer of their own.
    ///
    /// # Panics
    /// If the buffer is shorter than that.
    #[inline]
    #[must_use]
    pub fn split_to(&mut self, length: usize) -> Self {
        assert!(length <= self.length, "cannot split a buffer beyond its end");
        let front = Self { allocation: Arc::clone(&self.allocation), length, ..*self };
        self.address += length;
        self.length -= length;
        front
    }

    /// Whether `next` is the part of the same allocation that starts where this one ends.
    #[inline]
    #[must_use]
    pub fn precedes(&self, next: &Self) -> bool {
        self.address + self.length == next.address
            && Arc::ptr_eq(&self.allocation, &next.allocation)
    }

    /// If this buffer [precedes](Buffer::precedes) `next`, takes over its first `length` bytes
    /// without copying them. Returns whether it did, which also requires that `next` is that long.
    #[inline]
    pub fn absorb(&mut self, next: &mut Self, length: usize) -> bool {
        let is_possible = self.precedes(next) && length <= next.length;
        if is_possible {
            self.length += length;
            next.address += length;
            next.length -= length;
        }
        is_possible
    }

    #[inline]
    fn start(&self) -> *mut u8 {
        core::ptr::with_exposed_provenance_mut(self.address)
    }
}

impl Default for Buffer {
    fn default() -> Self {
        Self::new(0, None)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: `from_raw_parts` requires initialized memory that is valid and unchanged as long
        // as the slice. The range is part of a zeroed allocation, which `self` keeps. It belongs
        // to this buffer alone, which changes it only through an exclusive reference.
        unsafe { core::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl DerefMut for Buffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; `self` is borrowed exclusively, so no other slice of it exists.
        unsafe { core::slice::from_raw_parts_mut(self.start(), self.length) }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        let Self::Pool { ref pool, offset, length } = *self else { return };
        let mut free = pool.free();
        let mut end = offset + length;
        end += free.remove(&end).unwrap_or(0);

        let before = free.range(..offset).next_back();
        let adjacent = before.filter(|(start, length)| **start + **length == offset);
        let start = adjacent.map_or(offset, |(start, _)| *start);
        free.insert(start, end - start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_never_overlap_and_all_memory_returns() {
        const BYTES: usize = 40 * GRANULE_BYTES;
        let pool = BufferPool::new(BYTES + 100).unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        let mut lent: Vec<(Buffer, u8)> = Vec::new();
        for _ in 0..2_000 {
            if let Some(mut buffer) = pool.allocate(random.usize(..5 * GRANULE_BYTES)) {
                let mark = random.u8(..);
                buffer.fill(mark);
                lent.push((buffer, mark));
            } else if !lent.is_empty() {
                let (buffer, mark) = lent.swap_remove(random.usize(..lent.len()));
                assert!(buffer.iter().all(|byte| *byte == mark));
            }
        }

        lent.clear();
        assert!([0, BYTES + 1, usize::MAX].iter().all(|length| pool.allocate(*length).is_none()));
        assert_eq!(pool.allocate(BYTES).unwrap().len(), BYTES);
    }

    #[test]
    fn only_adjacent_parts_join() {
        let pool = BufferPool::new(2 * GRANULE_BYTES).unwrap();
        let [mut first, mut other] = [(); 2].map(|()| pool.allocate(GRANULE_BYTES).unwrap());
        assert!(!first.absorb(&mut other, 1), "they are adjacent, but are freed separately");

        let [mut a, mut b, mut c] = [1, 2, 3].map(|length| first.split_to(length));
        a.fill(b'a');
        b.fill(b'b');
        assert!(!a.absorb(&mut c, 1) && !b.absorb(&mut a, 1) && !a.absorb(&mut b, 3));
        assert!(a.absorb(&mut b, 2));
        assert_eq!((&a[..], b.len()), (&b"abb"[..], 0));
    }

    #[test]
    fn last_part_frees_the_memory() {
        let pool = BufferPool::new(GRANULE_BYTES).unwrap();
        let part = pool.allocate(GRANULE_BYTES).unwrap().split_to(1);
        assert!(pool.allocate(1).is_none());
        assert_eq!(Buffer::new(3, Some(&pool))[..], [0; 3], "the heap takes over");
        drop(part);
        assert!(pool.allocate(1).is_some());
    }
}
