//! Backs registered memory with a file that peers can map, and fences a peer (cuts off its writes)
//! by switching to a new file.
//!
//! A peer first checks its access rights and then stores its data. It can be paused between those
//! two steps for any length of time, and we cannot take its mapping away. If a fence finds a peer
//! in that state, it moves the memory to new pages, so that the late store only hits the old ones.
//!
//! 1. A writer publishes its request, looks up which file backs the pages, checks its rights, and
//!    then stores.
//! 2. A fence withdraws the region or the queue pair, and then reads every writer's published
//!    request. Both sides use sequentially consistent accesses, so either the writer's check fails
//!    or the fence sees the request.
//! 3. The fence waits 2 ms for such a request to finish. If it doesn't, the fence withdraws the
//!    file, copies the memory into a new file, and maps that at the same address.
//! 4. After its stores, a writer checks the file again and reports an error if it has changed. The
//!    copy from step 3 therefore contains every write that was reported as complete, which matters
//!    because a leader may count such a write as a passive follower's vote.
//!
//! The whole memory is copied in step 3, and also when it is first registered. Step 3 also fails
//! any requests that other peers are making to the same memory at that moment, which makes their
//! channels reconnect.

use super::table::Table;
use core::ffi::c_void;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::fs::{
    MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate, memfd_create,
};
use rustix::mm::{MapFlags, MremapFlags, ProtFlags, mmap, mremap_fixed};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::null_mut;
use std::sync::atomic::Ordering::SeqCst;

/// All of this process's memory that peers may access. Several devices can register the same
/// memory.
static SHARED: Mutex<Vec<Pages>> = Mutex::new(Vec::new());

/// Held in shared mode by this process's RDMA reads and receives, since they write to its memory.
pub(super) static READS: RwLock<()> = RwLock::new(());

/// A range of memory that is backed by a file.
#[derive(Debug)]
struct Pages {
    address: usize,
    /// The length in bytes, rounded up to whole pages.
    length: usize,
    /// `None` until the first move.
    file: Option<OwnedFd>,
    /// Distinguishes different files that had the same descriptor number.
    inode: u32,
    /// Keys of the regions that cover this memory.
    keys: Vec<u32>,
}

fn shared() -> MutexGuard<'static, Vec<Pages>> {
    SHARED.lock()
}

/// Lets peers map the `length` bytes at `address` for the region `key`.
///
/// # Errors
/// `EINVAL` unless `address` is the start of a page; out of memory or descriptors.
///
/// # Safety
/// The pages are mapped and belong to the caller as a whole, until [`release`].
pub(super) unsafe fn share(
    table: &Table,
    key: u32,
    address: *mut c_void,
    length: usize,
) -> io::Result<()> {
    let page = rustix::param::page_size();
    let address = address.expose_provenance();
    let length = length.next_multiple_of(page);
    let mut shared = shared();
    let known = shared.iter_mut().find(|pages| pages.address == address);
    let has_other_length = known.as_ref().is_some_and(|pages| pages.length != length);
    if !address.is_multiple_of(page) || length == 0 || has_other_length {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }

    if let Some(pages) = known {
        pages.keys.push(key);
        pages.publish(table, pages.name());
    } else {
        let mut pages = Pages { address, length, file: None, inode: 0, keys: vec![key] };
        pages.move_to_new_file(table)?;
        shared.push(pages);
    }
    Ok(())
}

/// Cuts off all accesses in progress to region `key`'s memory, if that memory is shared.
///
/// # Errors
/// Fails if the system is out of memory or file descriptors. The accesses may still take effect in
/// that case.
pub(super) fn abandon(table: &Table, key: u32) -> io::Result<()> {
    let mut shared = shared();
    let pages = shared.iter_mut().find(|pages| pages.keys.contains(&key));
    pages.map_or(Ok(()), |pages| pages.move_to_new_file(table))
}

/// Records that the region `key` no longer exists.
pub(super) fn release(key: u32) {
    shared().retain_mut(|pages| {
        pages.keys.retain(|other| *other != key);
        !pages.keys.is_empty()
    });
}

/// Whether `file` is the file that a peer published under `name`. We have to check because after an
/// `exec`, or if the process ID was reused, the descriptor could refer to any file.
pub(super) fn has_name(file: &OwnedFd, name: u64) -> bool {
    fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
        && fstat(file).is_ok_and(|found| found.st_ino as u32 == (name >> 32) as u32)
}

impl Pages {
    /// The value of [`super::table::Region::file`].
    fn name(&self) -> u64 {
        let name = |file: &OwnedFd| u64::from(self.inode) << 32 | file.as_raw_fd() as u64;
        self.file.as_ref().map_or(0, name)
    }

    fn publish(&self, table: &Table, name: u64) {
        for region in self.keys.iter().filter_map(|key| table.region(*key)) {
            region.file.store(name, SeqCst);
        }
    }

    /// Moves the memory to a new file with the same content. Writers in this process are blocked in
    /// the meantime, since their stores would otherwise be lost.
    fn move_to_new_file(&mut self, table: &Table) -> io::Result<()> {
        let old = core::ptr::with_exposed_provenance_mut(self.address);
        let length = self.length;
        let file = memfd_create("quorate-region", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, length as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let inode = fstat(&file)?.st_ino as u32;
        let rights = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let new = unsafe { mmap(null_mut(), length, rights, flags, &file, 0) }?;

        let _no_reads = READS.write();
        let _no_writers = crate::memory::writers(self.address as u64).write();
        // A peer checks the name after its stores, so either its request fails or the copy includes
        // them.
        self.publish(table, 0);
        // SAFETY: both ranges are mapped and have this length, the old one by the promise of the
        // caller of `share`. It is shared memory, which expects concurrent access.
        unsafe { crate::memory::copy_racing(old, new.cast(), length) };
        // SAFETY: the old range belongs to the caller of `share`. The new mapping takes its place
        // in one step, so that other threads always find the same content there.
        unsafe { mremap_fixed(new, length, length, MremapFlags::MAYMOVE, old.cast()) }?;

        self.file = Some(file);
        self.inode = inode;
        self.publish(table, self.name());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sealed_file_with_the_published_inode_is_mapped() {
        let file = memfd_create("test", MemfdFlags::ALLOW_SEALING).unwrap();
        let name = u64::from(fstat(&file).unwrap().st_ino as u32) << 32;
        assert!(!has_name(&file, name));
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        assert!(has_name(&file, name) && !has_name(&file, name ^ 1 << 32));
    }
}
