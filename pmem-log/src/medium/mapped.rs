//! Storage backends that are written with memory stores: persistent memory, mapped files and
//! private memory.

use super::backing::BackingFile;
use super::directory::{Directory, file_system, io_error, reserve};
use super::mapping::Mapping;
use super::payloads::Payloads;
use super::prefill::Prefill;
use super::{Area, Boot, Medium, Profile};
use crate::api::StorageBackend;
use crate::error::{OpenError, is_shortage};
use crate::format::WORD_BYTES;
use crate::shutdowns::UnsafeShutdowns;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::Value;
use quorate_ffi::cache;
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The smallest page size of any supported CPU.
const PAGE_BYTES: usize = 4096;
/// Writes of at least this size bypass the cache even in volatile memory, which avoids reading the
/// old bytes.
const UNCACHED_BYTES_MIN: usize = 32 << 10;

/// A medium that is written by non-temporal stores: persistent memory, mapped files or private
/// memory.
#[derive(Debug)]
pub struct MappedMedium {
    kind: StorageBackend,
    location: Location,
    boot: Boot,
}

#[derive(Debug)]
enum Location {
    Directory(Directory),
    /// Areas by name, so that a log can be closed and reopened within the process.
    Memory(Mutex<BTreeMap<String, Arc<MappedArea>>>),
}

impl MappedMedium {
    /// Opens and locks a directory of files that are mapped through the page cache, and creates it
    /// if it is missing.
    ///
    /// # Errors
    /// If the directory cannot be created or is in use, or if the machine's boot ID, which is
    /// needed to detect a reboot, is not available.
    pub fn open(directory: &Path) -> Result<Self, OpenError> {
        Self::open_in(directory, Boot::current()?)
    }

    /// Like [`MappedMedium::open`], but the caller supplies the boot ID. Meant for tests.
    ///
    /// # Errors
    /// If the directory cannot be created or is in use.
    pub fn open_in(directory: &Path, boot: Boot) -> Result<Self, OpenError> {
        let kind = StorageBackend::Emulated;
        let directory = Directory::open(directory, kind)?;
        Ok(Self { kind, location: Location::Directory(directory), boot })
    }

    /// Opens and locks a directory on persistent memory, and creates it if it is missing.
    ///
    /// # Errors
    /// If the directory cannot be created, is in use, or is not on a DAX file system that supports
    /// `MAP_SYNC`, or if the CPU cannot write cache lines back to persistent memory.
    pub fn dax(directory: &Path) -> Result<Self, OpenError> {
        let kind = StorageBackend::Dax;
        let opened = Directory::open(directory, kind)?;
        check_dax(directory, &opened)?;
        Ok(Self { kind, location: Location::Directory(opened), boot: Boot::default() })
    }

    /// Areas in the process's memory. They are dropped with this value.
    #[must_use]
    pub fn memory() -> Self {
        let location = Location::Memory(Mutex::new(BTreeMap::new()));
        Self { kind: StorageBackend::Memory, location, boot: Boot::default() }
    }

    fn with_memory<T>(
        areas: &Mutex<BTreeMap<String, Arc<MappedArea>>>,
        act: impl FnOnce(&mut BTreeMap<String, Arc<MappedArea>>) -> T,
    ) -> T {
        act(&mut areas.lock())
    }

    fn map(&self, backing: BackingFile, prefill: Option<Prefill>) -> io::Result<Arc<dyn Area>> {
        let map = match self.kind {
            StorageBackend::Dax => Mapping::synchronous(backing.file())?,
            _ => Mapping::cached(backing.file())?,
        };
        Ok(Arc::new(MappedArea { map, backing: Some(backing), payloads: None, prefill }))
    }
}

/// Checks that a store survives a power failure after a write-back and a store fence.
fn check_dax(path: &Path, directory: &Directory) -> Result<(), OpenError> {
    let not_dax = |why: String| {
        let (directory, filesystem) = (path.to_owned(), file_system(directory.handle()));
        Err(OpenError::NotDax { directory, filesystem, why })
    };

    if !cache::instruction().reaches_persistence() {
        return not_dax("this CPU has no instruction that flushes to persistent memory".to_owned());
    }

    // The mount option may have no effect, so the only reliable test is to create a mapping.
    let mapped = directory.nameless_file(PROBE_BYTES).and_then(|file| Mapping::synchronous(&file));
    match mapped {
        Ok(_) => Ok(()),
        // The probe only improves the error message. Every real mapping requires `MAP_SYNC` too.
        Err(error) if is_shortage(&error) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            let why = "the file system does not support MAP_SYNC, which needs ext4 or xfs on \
                       persistent memory, mounted with -o dax";
            not_dax(why.to_owned())
        }
        // Kernels before 4.15.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => not_dax(
            "the kernel does not support MAP_SYNC, which needs Linux 4.15 or later".to_owned(),
        ),
        Err(source) => Err(io_error("test for MAP_SYNC support in", path, source)),
    }
}

/// Large enough not to be stored inline in the inode, where it could not be mapped.
const PROBE_BYTES: u64 = 4096;

impl Medium for MappedMedium {
    fn profile(&self) -> Profile {
        Profile { kind: self.kind, alignment: WORD_BYTES, sync_thread: false, zero_fill: false }
    }

    fn boot(&self) -> Boot {
        self.boot
    }

    fn unsafe_shutdowns(&self) -> io::Result<Option<UnsafeShutdowns>> {
        match &self.location {
            Location::Directory(directory) => directory.unsafe_shutdowns(),
            Location::Memory(_) => Ok(None),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        match &self.location {
            Location::Directory(directory) => directory.path(name),
            Location::Memory(_) => Path::new("memory:").join(name),
        }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        match &self.location {
            Location::Directory(directory) => directory.names(),
            Location::Memory(areas) => {
                Ok(Self::with_memory(areas, |areas| areas.keys().cloned().collect()))
            }
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        match &self.location {
            Location::Directory(directory) => directory.free_bytes(),
            Location::Memory(_) => None,
        }
    }

    fn is_in_place(&self, names: &[&str]) -> io::Result<bool> {
        match &self.location {
            Location::Directory(directory) => directory.is_in_place(names),
            Location::Memory(_) => Ok(true),
        }
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        match &self.location {
            Location::Directory(directory) => {
                self.map(BackingFile::existing(directory.open_file(name, true)?)?, None)
            }
            Location::Memory(areas) => {
                let area = Self::with_memory(areas, |areas| areas.get(name).cloned());
                Ok(area.ok_or(io::ErrorKind::NotFound)?)
            }
        }
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        match &self.location {
            Location::Directory(directory) => {
                // On DAX, the first store to each page of an allocated but unwritten block would
                // wait for the file system to sync its metadata.
                let zeros = self.kind == StorageBackend::Dax;
                let file = directory.create_file(name, bytes, zeros)?;
                self.map(BackingFile::created(file, bytes), (!zeros).then(|| Prefill::new(bytes)))
            }
            Location::Memory(areas) => {
                let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::StorageFull)?;
                let map = Mapping::anonymous(length)?;
                let payloads = Some(Payloads::default());
                let area = Arc::new(MappedArea { map, backing: None, payloads, prefill: None });
                Self::with_memory(areas, |areas| areas.insert(name.to_owned(), Arc::clone(&area)));
                Ok(area)
            }
        }
    }

    fn create_unreserved(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        match &self.location {
            Location::Directory(directory) if self.kind == StorageBackend::Emulated => {
                let file = directory.create_sparse_file(name, bytes)?;
                self.map(BackingFile::created(file, bytes), Some(Prefill::new(bytes)))
            }
            _ => self.create(name, bytes),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        match &self.location {
            Location::Directory(directory) => directory.rename(from, to),
            Location::Memory(areas) => Self::with_memory(areas, |areas| {
                let area = areas.remove(from).ok_or(io::ErrorKind::NotFound)?;
                areas.insert(to.to_owned(), area);
                Ok(())
            }),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match &self.location {
            Location::Directory(directory) => directory.remove(name),
            Location::Memory(areas) => {
                let removed = Self::with_memory(areas, |areas| areas.remove(name));
                removed.map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
            }
        }
    }
}

#[derive(Debug)]
struct MappedArea {
    map: Mapping,
    /// For a file.
    backing: Option<BackingFile>,
    /// For private memory.
    payloads: Option<Payloads>,
    /// For a new file in the page cache.
    prefill: Option<Prefill>,
}

impl MappedArea {
    /// Whether the contents survive the process.
    fn is_persistent(&self) -> bool {
        self.payloads.is_none()
    }

    /// The file, if it has a bad block and must therefore be written through system calls.
    #[inline]
    fn unmappable(&self) -> Option<&File> {
        self.backing.as_ref().filter(|backing| backing.has_bad_block()).map(BackingFile::file)
    }

    fn prefill_to(&self, end: u64) -> io::Result<()> {
        match (&self.prefill, &self.backing) {
            (Some(prefill), Some(backing)) => prefill.fill_to(backing.file(), end),
            _ => Ok(()),
        }
    }

    fn range(&self, offset: u64, bytes: usize) -> io::Result<&[AtomicU64]> {
        debug_assert!(offset.is_multiple_of(WORD_BYTES), "unaligned access at {offset}");
        let first = usize::try_from(offset / WORD_BYTES).unwrap_or(usize::MAX);
        let count = bytes.div_ceil(size_of::<AtomicU64>());
        let end = first.checked_add(count);
        let words = end.and_then(|end| self.map.words().get(first..end));
        words.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

impl Area for MappedArea {
    fn bytes(&self) -> u64 {
        size_of_val(self.map.words()) as u64
    }

    fn has_bad_block(&self) -> bool {
        self.unmappable().is_some()
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let words = self.range(offset, into.len())?;
        if let Some(backing) = &self.backing {
            return backing.read(offset, into);
        }
        let read_mapped = |into: &mut [u8]| {
            for (chunk, word) in into.chunks_mut(size_of::<AtomicU64>()).zip(words) {
                let bytes = word.load(Ordering::Relaxed).to_ne_bytes();
                chunk.copy_from_slice(&bytes[..chunk.len()]);
            }
        };
        match &self.payloads {
            Some(payloads) => payloads.read(offset, into, read_mapped),
            None => read_mapped(into),
        }
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let words = self.range(offset, bytes.len())?;
        self.prefill_to(offset + bytes.len() as u64)?;
        if let Some(file) = self.unmappable() {
            return file.write_all_at(bytes, offset);
        }
        if let Some(payloads) = &self.payloads {
            payloads.remove(offset, bytes.len());
        }
        match self.is_persistent() {
            true => cache::store_through(words, bytes),
            false if bytes.len() >= UNCACHED_BYTES_MIN => {
                cache::store_through(words, bytes);
                cache::fence();
            }
            false => cache::store(words, bytes),
        }
        Ok(())
    }

    fn write_shared(&self, offset: u64, bytes: &Bytes) -> io::Result<()> {
        let payloads = match &self.payloads {
            Some(payloads) if bytes.len() >= Value::LARGE_BYTES => payloads,
            _ => return self.write(offset, bytes),
        };
        self.range(offset, bytes.len())?;
        payloads.insert(offset, bytes.clone());
        Ok(())
    }

    /// Issues a store fence. All writes used non-temporal stores.
    fn persist(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        self.range(offset, length)?;
        if self.is_persistent() {
            cache::fence();
        }
        self.unmappable().map_or(Ok(()), File::sync_data)
    }

    fn reserve(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let Some(backing) = &self.backing else { return Ok(()) };
        reserve(backing.file(), offset, bytes).map(drop)
    }

    fn release(&self, offset: u64, bytes: u64) -> bool {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // Another name, such as a hard link that serves as a backup, must keep the contents.
        let is_removed = |file: &&File| file.metadata().is_ok_and(|file| file.nlink() == 0);
        let file = self.backing.as_ref().map(BackingFile::file).filter(is_removed);
        file.is_some_and(|file| fallocate(file, flags, offset, bytes).is_ok())
    }

    fn touch(&self, offset: u64, bytes: u64) {
        // Ignore errors: they recur, and are reported, in `write`.
        let end = (offset + bytes).min(self.bytes());
        if self.has_bad_block() || self.prefill_to(end).is_err() {
            return;
        }
        let first = offset.next_multiple_of(PAGE_BYTES as u64) / WORD_BYTES;
        let words = self.map.words().iter().take((end / WORD_BYTES) as usize).skip(first as usize);
        for word in words.step_by(PAGE_BYTES / size_of::<AtomicU64>()) {
            // Unlike a store, this preserves the contents. It causes a single page fault, for
            // writing.
            let _ = word.compare_exchange(0, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    fn adopt(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let words = self.range(offset, length)?;
        if let Some(file) = self.unmappable() {
            return file.sync_data();
        }
        if self.is_persistent() {
            cache::write_back(words);
            cache::fence();
        }
        Ok(())
    }
}
