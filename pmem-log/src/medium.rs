//! The interface between the log and its storage backends.
//!
//! A [`Medium`] is a flat directory of fixed-size [`Area`]s, which you can think of as files. The
//! log relies on these properties:
//!
//! 1. When [`Area::persist`] succeeds, its range survives the failures that [`Medium::durability`]
//!    covers. Bytes that were written but not persisted may survive completely, partly or not at
//!    all. Each aligned unit survives independently of the others. A unit is an 8-byte word in a
//!    mapping, or a 512-byte sector on a disk.
//! 2. A persisted unit does not change until it is written again. If it does, it is corrupt, which
//!    the log detects with its own checksums.
//! 3. After [`Area::write`] or [`Area::persist`] has failed, the state of everything written since
//!    the last successful persist is unknown. Only [`Area::write`] may fail for lack of space
//!    (`StorageFull`, `QuotaExceeded`), and it may then be retried.
//! 4. [`Medium::create`], [`Medium::rename`] and [`Medium::remove`] are durable when they return. A
//!    rename is atomic and replaces its target. A newly created area reads as zeros.
//! 5. Reads see the same process's earlier writes. Two threads may access disjoint ranges at the
//!    same time. The log never reads a range that another thread is writing.
//! 6. The process that opened the medium is the only writer.

mod backing;
mod directory;
mod file;
mod mapped;
mod mapping;
mod payloads;
mod prefill;
mod reading;

use crate::api::{Durability, StorageBackend};
use crate::boot::Boot;
use crate::error::OpenError;
use crate::shutdowns::UnsafeShutdowns;
use bytes::Bytes;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use file::FileMedium;
pub use mapped::MappedMedium;
pub(crate) use reading::{pad, read_around_errors, read_or_zero, read_padded};

/// How the log must use a medium.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Profile {
    /// The kind of medium, recorded in the superblock.
    pub kind: StorageBackend,
    /// The alignment of batches in bytes: a power of two, at least 8.
    pub alignment: u64,
    /// Whether persisting is slow enough to need its own thread.
    pub sync_thread: bool,
    /// Whether new segments are filled with zeros before use. On some media the sync after the
    /// first write to an allocated block is slower.
    pub zero_fill: bool,
}

/// A directory of areas. See the module documentation for the required properties.
pub trait Medium: Send + Sync + Debug {
    /// The properties of the medium.
    fn profile(&self) -> Profile;

    /// The failures that its areas survive.
    fn durability(&self) -> Durability {
        self.profile().kind.durability()
    }

    /// The boot ID at the time the medium was opened, or zero unless a reboot would lose the
    /// medium's data.
    fn boot(&self) -> Boot {
        Boot::default()
    }

    /// The unsafe shutdown count of the underlying persistent memory, if it has one.
    ///
    /// # Errors
    /// If the counter exists but cannot be read.
    fn unsafe_shutdowns(&self) -> io::Result<Option<UnsafeShutdowns>> {
        Ok(None)
    }

    /// The path of `name`, for messages.
    fn path(&self, name: &str) -> PathBuf;

    /// The names of all areas and other files, sorted.
    ///
    /// # Errors
    /// If a system call fails.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Free space in bytes; `None` if it is unknown, or if the medium is process memory.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether the next process would find this directory at its path, and these areas in it.
    /// Writes to a deleted file still succeed, so nothing else reveals that they would be lost.
    ///
    /// # Errors
    /// If a system call fails for another reason than a missing file.
    fn is_in_place(&self, _names: &[&str]) -> io::Result<bool> {
        Ok(true)
    }

    /// Opens an existing area.
    ///
    /// # Errors
    /// If a system call fails.
    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>>;

    /// Creates an area of `bytes` zeros and allocates all of its blocks. On an error, nothing is
    /// left behind.
    ///
    /// # Errors
    /// If a system call fails. `StorageFull` and `QuotaExceeded` (no space) and `EMFILE` and
    /// `ENFILE` (no file descriptor) are temporary.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>>;

    /// Like [`Medium::create`], but may leave the allocation to [`Area::reserve`], which must cover
    /// the whole area before it is written to.
    ///
    /// # Errors
    /// Same as [`Medium::create`].
    fn create_unreserved(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        self.create(name, bytes)
    }

    /// Renames an area.
    ///
    /// # Errors
    /// If a system call fails.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes an area. Open handles stay valid.
    ///
    /// # Errors
    /// If a system call fails.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// A fixed range of bytes. See the module documentation for the required properties.
pub trait Area: Send + Sync + Debug {
    /// The size in bytes.
    fn bytes(&self) -> u64;

    /// Allocates the blocks of a range. Its contents do not change.
    ///
    /// # Errors
    /// Same as [`Medium::create`].
    fn reserve(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Prepares a range for fast writes, for example by taking its page faults. Its contents do not
    /// change.
    fn touch(&self, _offset: u64, _bytes: u64) {}

    /// Frees a range of a removed area, which then reads as zeros. Returns `false` if the area is
    /// only freed as a whole, when it is dropped.
    fn release(&self, _offset: u64, _bytes: u64) -> bool {
        false
    }

    /// Whether the area has a bad block that would fail a write, so that it must not be reused.
    /// The first call may read the whole area.
    fn has_bad_block(&self) -> bool {
        false
    }

    /// Reads from `offset` until `into` is full.
    ///
    /// # Errors
    /// If a system call fails; `UnexpectedEof` beyond the end.
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Like [`Area::read`], but never waits for a disk.
    ///
    /// # Errors
    /// Can also fail with `WouldBlock`, in which case the OS loads the bytes in the background.
    fn try_read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.read(offset, into)
    }

    /// Drops a durable range from the system's cache, so that the next read reaches the device.
    fn evict(&self, _offset: u64, _bytes: u64) {}

    /// Writes `bytes` at `offset`, which must be a multiple of 8. If the write does not end at a
    /// multiple of 8, the bytes up to the next multiple may be zeroed.
    ///
    /// # Errors
    /// If a system call fails.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Like [`Area::write`], but an in-memory area may keep a reference to `bytes` instead of
    /// copying them.
    ///
    /// # Errors
    /// If a system call fails.
    fn write_shared(&self, offset: u64, bytes: &Bytes) -> io::Result<()> {
        self.write(offset, bytes)
    }

    /// Makes earlier writes to this range durable.
    ///
    /// # Errors
    /// If a system call fails. The state of the range is then unknown.
    fn persist(&self, offset: u64, bytes: u64) -> io::Result<()>;

    /// Makes an earlier process's writes to this range durable.
    ///
    /// # Errors
    /// Same as [`Area::persist`].
    fn adopt(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.persist(offset, bytes)
    }
}

/// Opens a directory as a medium of this kind, and creates it if it is missing.
///
/// # Errors
/// If the directory cannot be created, is in use, or is on an unsuitable file system.
pub fn open_medium(kind: StorageBackend, directory: &Path) -> Result<Arc<dyn Medium>, OpenError> {
    Ok(match kind {
        StorageBackend::File => Arc::new(FileMedium::open(directory)?),
        StorageBackend::Dax => Arc::new(MappedMedium::dax(directory)?),
        StorageBackend::Emulated => Arc::new(MappedMedium::open(directory)?),
        StorageBackend::Memory => Arc::new(MappedMedium::memory()),
    })
}

/// Opens a directory read-only. Fails if a replica is using it.
///
/// # Errors
/// If it cannot be read or is in use.
pub(crate) fn open_read_only(directory: &Path) -> Result<Arc<dyn Medium>, OpenError> {
    Ok(Arc::new(FileMedium::open_read_only(directory)?))
}
