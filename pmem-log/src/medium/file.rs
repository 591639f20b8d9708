//! The `file` storage backend, which uses `pwrite` and `fdatasync` on ordinary files.

use super::directory::{Directory, io_error};
use super::{Area, Medium, Profile};
use crate::api::StorageBackend;
use crate::error::{OpenError, is_lost};
use crate::shutdowns::UnsafeShutdowns;
use rustix::fs::Advice;
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The page size of the page cache. Each batch begins on a new page, so that no write-back touches
/// acknowledged bytes.
const PAGE_BYTES: u64 = 4096;
/// How much to read ahead after a page cache miss.
const READ_AHEAD_BYTES: u64 = 2 << 20;

/// A locked directory of preallocated files. It survives power failures.
#[derive(Debug)]
pub struct FileMedium {
    directory: Directory,
    writable: bool,
}

impl FileMedium {
    /// Opens and locks the directory, and creates it if it is missing.
    ///
    /// # Errors
    /// If the directory cannot be created, is in use, or is on an unsuitable file system.
    pub fn open(directory: &Path) -> Result<Self, OpenError> {
        Ok(Self { directory: Directory::open(directory, StorageBackend::File)?, writable: true })
    }

    /// Opens the directory read-only, so that any attempt to change it fails.
    ///
    /// # Errors
    /// If the directory cannot be read or is in use.
    pub fn open_read_only(directory: &Path) -> Result<Self, OpenError> {
        let metadata =
            std::fs::metadata(directory).map_err(|source| io_error("open", directory, source))?;
        if !metadata.is_dir() {
            return Err(io_error("open", directory, io::ErrorKind::NotADirectory.into()));
        }
        Ok(Self { directory: Directory::open_read_only(directory)?, writable: false })
    }

    /// Like [`FileMedium::open_read_only`], but does not take the lock, so a replica may be
    /// changing the files.
    pub(crate) fn open_unlocked(directory: &Path) -> Result<Self, OpenError> {
        Ok(Self { directory: Directory::open_unlocked(directory)?, writable: false })
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(io::ErrorKind::ReadOnlyFilesystem.into()) }
    }
}

impl Medium for FileMedium {
    fn profile(&self) -> Profile {
        // A sync is faster on blocks that were written with zeros ahead of time. On blocks that
        // were only allocated, it has to update the file's extents too.
        Profile {
            kind: StorageBackend::File,
            alignment: PAGE_BYTES,
            sync_thread: true,
            zero_fill: true,
        }
    }

    fn unsafe_shutdowns(&self) -> io::Result<Option<UnsafeShutdowns>> {
        self.directory.unsafe_shutdowns()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.directory.names()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.directory.free_bytes()
    }

    fn is_in_place(&self, names: &[&str]) -> io::Result<bool> {
        self.directory.is_in_place(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        let file = self.directory.open_file(name, self.writable)?;
        if self.writable {
            // An earlier process may have written bytes that are not on disk yet, so sync them
            // before recovery relies on them. After a failed sync, the page cache may also hold
            // bytes that the disk does not have. Drop the cache, so that recovery reads from the
            // disk.
            rustix::fs::fdatasync(&file)?;
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        let bytes = file.metadata()?.len();
        Ok(Arc::new(FileArea { file, bytes }))
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        self.check_writable()?;
        Ok(Arc::new(FileArea { file: self.directory.create_file(name, bytes, false)?, bytes }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        self.directory.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        self.directory.remove(name)
    }
}

#[derive(Debug)]
struct FileArea {
    file: File,
    bytes: u64,
}

impl Area for FileArea {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    /// Batches overwrite whole pages, which makes a disk remap a bad sector. Only the header is a
    /// partial page, which the kernel has to read first.
    fn has_bad_block(&self) -> bool {
        self.read(0, &mut [0]).is_err_and(|error| is_lost(&error))
    }

    /// See `RWF_NOWAIT` in preadv2(2).
    fn try_read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let length = into.len();
        match preadv2(&self.file, &mut [IoSliceMut::new(into)], offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == length => Ok(()),
            cached @ (Ok(_) | Err(Errno::AGAIN)) => {
                let missing = offset + cached.unwrap_or(0) as u64;
                let ahead = NonZeroU64::new(READ_AHEAD_BYTES.max(length as u64));
                rustix::fs::fadvise(&self.file, missing, ahead, Advice::WillNeed)?;
                Err(io::ErrorKind::WouldBlock.into())
            }
            // Some file systems do not support the flag.
            Err(_) => self.read(offset, into),
        }
    }

    fn evict(&self, offset: u64, bytes: u64) {
        // Only a hint: if it fails, the next read verifies the cached copy.
        let _ = rustix::fs::fadvise(&self.file, offset, NonZeroU64::new(bytes), Advice::DontNeed);
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn persist(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Ok(rustix::fs::fdatasync(&self.file)?)
    }
}
