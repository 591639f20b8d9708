//! [`BufferPool`] hands out buffers from a single mapping that a device can send from without a
//! copy.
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

/// A buffer from a [`BufferPool`]. Its memory returns to the pool when it is dropped.
#[derive(Debug)]
pub struct Buffer {
    pool: Arc<BufferPool>,
    offset: usize,
    length: usize,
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
        Some(Buffer { pool: Arc::clone(self), offset, length })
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
    fn start(&self) -> *mut u8 {
        core::ptr::with_exposed_provenance_mut(self.pool.memory.address() as usize + self.offset)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `from_raw_parts` requires initialized memory that is valid and unchanged as long
        // as the slice. The range is part of a zeroed mapping, which `self` keeps. The pool has
        // lent it to this buffer alone, which changes it only through an exclusive reference.
        unsafe { core::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl DerefMut for Buffer {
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

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut free = self.pool.free();
        let mut end = self.offset + self.length.next_multiple_of(GRANULE_BYTES);
        end += free.remove(&end).unwrap_or(0);

        let before = free.range(..self.offset).next_back();
        let adjacent = before.filter(|(offset, length)| **offset + **length == self.offset);
        let start = adjacent.map_or(self.offset, |(offset, _)| *offset);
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
}
