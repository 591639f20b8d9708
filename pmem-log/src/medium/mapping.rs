//! Memory mappings. This is the crate's only unsafe code.
//!
//! Mapped memory can only be accessed as atomic words. Concurrent access by other threads and
//! processes therefore yields old or new values, and is never undefined behavior.

use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};
use std::fs::File;
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

/// Mapped, readable and writable memory; unmapped when dropped.
#[derive(Debug)]
pub(super) struct Mapping {
    /// The first byte, at a page boundary. Dangling, but aligned, if the length is 0.
    start: NonNull<AtomicU64>,
    /// In bytes.
    length: usize,
}

// SAFETY: the mapping is owned by this value and not bound to a thread: any thread may unmap it.
#[allow(unsafe_code)]
unsafe impl Send for Mapping {}
// SAFETY: a shared reference only gives access to a slice of atomics, which threads may share.
#[allow(unsafe_code)]
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a whole file through the page cache. Stores survive the process.
    pub(super) fn cached(file: &File) -> io::Result<Self> {
        Self::of_file(file, MapFlags::SHARED)
    }

    /// Maps a whole file on persistent memory with `MAP_SYNC` (mmap(2)): before a store to a page
    /// succeeds, the file system's metadata of that page is durable. Fails with `EOPNOTSUPP` where
    /// this is not supported.
    #[cfg(target_os = "linux")]
    pub(super) fn synchronous(file: &File) -> io::Result<Self> {
        // With `SHARED_VALIDATE` old kernels reject unknown flags instead of ignoring them.
        Self::of_file(file, MapFlags::SHARED_VALIDATE | MapFlags::SYNC)
    }

    /// Not supported on this system.
    #[cfg(not(target_os = "linux"))]
    pub(super) fn synchronous(_: &File) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Maps private memory of zeros.
    #[allow(unsafe_code)]
    pub(super) fn anonymous(length: usize) -> io::Result<Self> {
        let null = std::ptr::null_mut();
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: without `MAP_FIXED` the kernel chooses an unused address range, so no existing
        // memory is affected.
        let start = unsafe { mmap_anonymous(null, length, protection, MapFlags::PRIVATE) }?;
        Self::at(start.cast(), length)
    }

    #[allow(unsafe_code)]
    fn of_file(file: &File, flags: MapFlags) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let length = usize::try_from(length).map_err(|_| io::ErrorKind::FileTooLarge)?;
        if length == 0 {
            // The kernel cannot map an empty file.
            return Ok(Self { start: NonNull::dangling(), length });
        }
        let null = std::ptr::null_mut();
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: as in `anonymous`: without `MAP_FIXED` no existing memory is affected.
        let start = unsafe { mmap(null, length, protection, flags, file, 0) }?;
        Self::at(start.cast(), length)
    }

    fn at(start: *mut AtomicU64, length: usize) -> io::Result<Self> {
        let start = NonNull::new(start).ok_or(io::ErrorKind::OutOfMemory)?;
        let mapping = Self { start, length };
        // A 32-bit system can map more than fits into a slice.
        isize::try_from(length).map_err(|_| io::ErrorKind::OutOfMemory)?;
        Ok(mapping)
    }

    /// The mapping as words, without a last partial word.
    #[allow(unsafe_code)]
    pub(super) fn words(&self) -> &[AtomicU64] {
        let words = self.length / size_of::<AtomicU64>();
        // SAFETY: `from_raw_parts` requires aligned, initialized memory that is valid for reads
        // during the slice's lifetime, and mutated only through the slice. The mapping begins at a
        // page, so it is aligned, as is the dangling pointer of an empty slice. Every bit pattern
        // is a valid u64. The memory stays mapped until `self`, which the slice borrows, is
        // dropped. Atomics may be changed concurrently, also by other processes. The directory's
        // lock keeps other processes from truncating the file, which would kill this process with a
        // signal.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), words) }
    }
}

impl Drop for Mapping {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        if self.length == 0 {
            return;
        }
        // SAFETY: this is the complete range that `mmap` returned. No reference to it exists, since
        // every slice borrowed `self`.
        let unmapped = unsafe { munmap(self.start.as_ptr().cast(), self.length) };
        debug_assert!(unmapped.is_ok(), "what was mapped can be unmapped: {unmapped:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::Ordering;

    #[test]
    fn an_empty_file_maps_to_no_words() {
        let file = tempfile::tempfile().expect("a temporary file");
        assert!(Mapping::cached(&file).expect("nothing to map").words().is_empty());
    }

    #[test]
    fn mappings_share_stores_and_omit_a_partial_word() {
        let file = tempfile::tempfile().expect("a temporary file");
        file.set_len(8 * 1000 + 5).expect("sets");
        let [one, two] = [(); 2].map(|()| Mapping::cached(&file).expect("maps"));
        assert_eq!(one.words().len(), 1000);
        one.words()[999].store(7, Ordering::Relaxed);
        assert_eq!(two.words()[999].load(Ordering::Relaxed), 7);
    }
}
