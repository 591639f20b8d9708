//! A locked directory of ordinary files, used by the file medium and the mapped medium.

use crate::api::StorageBackend;
use crate::error::OpenError;
use crate::shutdowns::UnsafeShutdowns;
use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// File modes for everything we create. Only the process's user can read the data.
const PRIVATE_DIRECTORY: u32 = 0o700;
const PRIVATE_FILE: u32 = 0o600;

#[derive(Debug)]
pub(super) struct Directory {
    /// Absolute, because the process may change its working directory.
    path: PathBuf,
    /// Holds the lock, and syncs directory entries. We lock the directory itself, because a lock
    /// file would need disk space, and would modify a directory that we may then refuse.
    handle: File,
    /// Whether files and directory entries are synced on creation. The `emulated` medium does not
    /// need it: its data is lost on a reboot anyway, and a reboot is detected.
    syncs: bool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file is not enough to unlock it. If another thread has just forked, the child
        // has the file open too until it calls `exec` (flock(2)).
        let _ = rustix::fs::flock(&self.handle, FlockOperation::Unlock);
    }
}

fn absolute(path: &Path) -> Result<PathBuf, OpenError> {
    std::path::absolute(path).map_err(|source| io_error("resolve", path, source))
}

impl Directory {
    /// Opens and locks the directory, and creates it if it is missing.
    pub(super) fn open(path: &Path, kind: StorageBackend) -> Result<Self, OpenError> {
        let created = DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path);
        created.map_err(|source| io_error("create the directory", path, source))?;
        let handle = File::open(path).map_err(|source| io_error("open", path, source))?;
        if kind == StorageBackend::File
            && let Some(filesystem) = weak_file_system(&handle)
        {
            let directory = path.to_owned();
            return Err(OpenError::WeakFileSystem { directory, filesystem, asked: kind });
        }
        lock(&handle, FlockOperation::NonBlockingLockExclusive, path)?;
        let syncs = kind != StorageBackend::Emulated;
        Ok(Self { path: absolute(path)?, handle, syncs })
    }

    /// Opens the directory for reading. Fails if a log is open in it.
    pub(super) fn open_read_only(path: &Path) -> Result<Self, OpenError> {
        let directory = Self::open_unlocked(path)?;
        lock(&directory.handle, FlockOperation::NonBlockingLockShared, path)?;
        Ok(directory)
    }

    /// Opens the directory for reading, even if a log is open in it.
    pub(super) fn open_unlocked(path: &Path) -> Result<Self, OpenError> {
        let handle = File::open(path).map_err(|source| io_error("open", path, source))?;
        Ok(Self { path: absolute(path)?, handle, syncs: true })
    }

    pub(super) fn handle(&self) -> &File {
        &self.handle
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        let free = |space: rustix::fs::StatVfs| space.f_bavail.saturating_mul(space.f_frsize);
        // Some file systems report no size at all.
        rustix::fs::fstatvfs(&self.handle).ok().filter(|space| space.f_blocks > 0).map(free)
    }

    /// Only looks up cached names. Listing the directory would need a descriptor, and could wait
    /// for a thread that is changing it.
    pub(super) fn is_in_place(&self, names: &[&str]) -> io::Result<bool> {
        let check = || {
            let (own, found) = (self.handle.metadata()?, fs::metadata(&self.path)?);
            names.iter().try_for_each(|name| fs::metadata(self.path(name)).map(drop))?;
            Ok((own.dev(), own.ino()) == (found.dev(), found.ino()))
        };
        check().or_else(|error: io::Error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(false),
            _ => Err(error),
        })
    }

    pub(super) fn unsafe_shutdowns(&self) -> io::Result<Option<UnsafeShutdowns>> {
        let device = self.handle.metadata()?.dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        UnsafeShutdowns::of_device(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
    }

    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for item in fs::read_dir(&self.path)? {
            names.push(item?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    pub(super) fn open_file(&self, name: &str, write: bool) -> io::Result<File> {
        OpenOptions::new().read(true).write(write).open(self.path(name))
    }

    /// Creates an unnamed file of `bytes` zeros without allocating them. It is deleted on close.
    pub(super) fn nameless_file(&self, bytes: u64) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&self.path, flags, Mode::RUSR | Mode::WUSR)?);
        file.set_len(bytes)?;
        Ok(file)
    }

    /// Creates and allocates a file of `bytes` zeros. If `zeros` is set, the zeros are actually
    /// written. On an error, nothing is left behind.
    pub(super) fn create_file(&self, name: &str, bytes: u64, zeros: bool) -> io::Result<File> {
        self.create_with(name, |file| {
            allocate(file, bytes)?;
            if zeros { write_zeros(file, bytes) } else { Ok(()) }
        })
    }

    /// Like [`Directory::create_file`], but only allocates the first block if the file system can
    /// [`reserve`] the others later.
    pub(super) fn create_sparse_file(&self, name: &str, bytes: u64) -> io::Result<File> {
        self.create_with(name, |file| match reserve(file, 0, 1)? {
            true => file.set_len(bytes),
            false => write_zeros(file, bytes),
        })
    }

    fn create_with(
        &self,
        name: &str,
        fill: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<File> {
        let path = self.path(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(PRIVATE_FILE);
        let file = match options.open(&path) {
            // The file may be mapped, and an access past a truncated end would raise `SIGBUS`.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&path).and_then(|()| options.open(&path))?
            }
            opened => opened?,
        };
        let made = fill(&file)
            .and_then(|()| if self.syncs { file.sync_all() } else { Ok(()) })
            .and_then(|()| self.sync_names());

        match made {
            Ok(()) => Ok(file),
            Err(error) => {
                // Report the first error. Any leftover is removed on the next open.
                let _ = fs::remove_file(&path);
                Err(error)
            }
        }
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))?;
        self.sync_names()
    }

    fn sync_names(&self) -> io::Result<()> {
        if self.syncs { self.handle.sync_all() } else { Ok(()) }
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))?;
        self.sync_names()
    }
}

/// Reserves a file's blocks, so that a full disk fails here. Otherwise it would fail a later write,
/// or raise a signal if the file is mapped.
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if reserve(file, 0, bytes)? { Ok(()) } else { write_zeros(file, bytes) }
}

/// Reserves the blocks of a range. Returns `false` if the file system does not support that.
pub(super) fn reserve(file: &File, offset: u64, bytes: u64) -> io::Result<bool> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), offset, bytes) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// For file systems that cannot reserve blocks, and where blocks must be written, not only
/// reserved.
fn write_zeros(mut file: &File, bytes: u64) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
    file.rewind()
}

fn lock(directory: &File, operation: FlockOperation, path: &Path) -> Result<(), OpenError> {
    rustix::fs::flock(directory, operation).map_err(|error| match error {
        rustix::io::Errno::WOULDBLOCK => {
            OpenError::Locked { directory: path.to_owned(), holder: lock_holder(directory) }
        }
        error => io_error("lock", path, error.into()),
    })
}

/// The process that has locked `directory`, if proc_locks(5) shows it.
fn lock_holder(directory: &File) -> Option<u32> {
    let metadata = directory.metadata().ok()?;
    let (major, minor) = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
    let file = format!(" {major:02x}:{minor:02x}:{} ", metadata.ino());
    // The kernel may skip an entry if another lock is released between two reads, so we try again.
    (0..10).find_map(|_| {
        let locks = fs::read_to_string("/proc/locks").ok()?;
        let (before, _) = locks.split_once(&file)?;
        before.rsplit(' ').next()?.parse().ok().filter(|process| *process > 0)
    })
}

pub(super) fn io_error(action: &'static str, path: &Path, source: io::Error) -> OpenError {
    OpenError::Io { action, path: path.to_owned(), source }
}

/// File systems by their statfs(2) magic number, and whether data on them survives a power failure
/// once `fdatasync` has returned. It does not on in-memory file systems, and there is no guarantee
/// if another machine or process handles the sync.
const FILE_SYSTEMS: [(u32, &str, bool); 22] = [
    (0x0000_ef53, "ext2, ext3 or ext4", true),
    (0x5846_5342, "xfs", true),
    (0x9123_683e, "btrfs", true),
    (0xf2f5_2010, "f2fs", true),
    (0x2fc1_2fc1, "zfs", true),
    (0xca45_1a4e, "bcachefs", true),
    (OVERLAY, "overlayfs", true),
    (0x0102_1994, "tmpfs (memory)", false),
    (0x8584_58f6, "ramfs (memory)", false),
    (0x9584_58f6, "hugetlbfs (memory)", false),
    (0x0000_6969, "NFS (network)", false),
    (0xff53_4d42, "SMB (network)", false),
    (0xfe53_4d42, "SMB (network)", false),
    (0x0000_517b, "SMB (network)", false),
    (0x00c3_6400, "Ceph (network)", false),
    (0x0bd0_0bd0, "Lustre (network)", false),
    (0x5346_414f, "AFS (network)", false),
    (0x6b41_4653, "AFS (network)", false),
    (0x0116_1970, "GFS2 (network)", false),
    (0x0102_1997, "9p (network or host share)", false),
    (0x786f_4256, "a VirtualBox shared folder", false),
    (0x6573_5546, "FUSE (a user-space file system)", false),
];

const OVERLAY: u32 = 0x794c_7630;

#[cfg(target_os = "linux")]
fn magic(directory: &File) -> Option<u32> {
    Some(rustix::fs::fstatfs(directory).ok()?.f_type as u32)
}

#[cfg(not(target_os = "linux"))]
fn magic(_: &File) -> Option<u32> {
    None
}

/// The name of the directory's file system, for messages.
pub(super) fn file_system(directory: &File) -> String {
    let Some(magic) = magic(directory) else { return "an unknown file system".to_owned() };
    let known = FILE_SYSTEMS.iter().find(|(number, ..)| *number == magic);
    known.map_or_else(|| format!("file system {magic:#x}"), |(_, name, _)| (*name).to_owned())
}

/// The name of the file system, if `fdatasync` on it does not protect against a power failure.
fn weak_file_system(directory: &File) -> Option<String> {
    let magic = magic(directory)?;
    if magic == OVERLAY {
        return weak_overlay(directory);
    }
    let known = FILE_SYSTEMS.iter().find(|(number, ..)| *number == magic);
    known.filter(|(.., keeps)| !keeps).map(|(_, name, _)| (*name).to_owned())
}

/// An overlay forwards a sync to the file system of its upper directory, unless it is mounted
/// `volatile`. If the upper directory is not visible, as is common in containers, we assume that it
/// is on a disk.
fn weak_overlay(directory: &File) -> Option<String> {
    let device = directory.metadata().ok()?.dev();
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    let options = mount_options(&mounts, &format!("{major}:{minor}"))?;
    if ignores_fsync(options) {
        return Some("overlayfs mounted `volatile` (which ignores fsync)".to_owned());
    }
    let upper = options.split(',').find_map(|option| option.strip_prefix("upperdir="))?;
    let below = weak_file_system(&File::open(upper).ok()?)?;
    Some(format!("overlayfs on top of {below}"))
}

/// Whether an overlay with these mount options is `volatile`. Linux prints that option as
/// `fsync=volatile` since 6.12.80.
fn ignores_fsync(options: &str) -> bool {
    options.split(',').any(|option| matches!(option, "volatile" | "fsync=volatile"))
}

/// The mount options of the file system with this device number: the last field of its line in
/// `/proc/self/mountinfo` (proc(5)).
fn mount_options<'a>(mounts: &'a str, device: &str) -> Option<&'a str> {
    let mut lines = mounts.lines();
    let line = lines.find(|line| line.split(' ').nth(2) == Some(device))?;
    line.rsplit(' ').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_and_never_truncated() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let directory = Directory::open(root.path(), StorageBackend::Emulated).expect("opens");
        let files =
            [8192, 8].map(|bytes| directory.create_file("a", bytes, false).expect("a file"));
        assert_eq!(files.map(|file| file.metadata().expect("exists").len()), [8192, 8]);
    }

    #[test]
    fn created_files_are_private() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let path = root.path().join("data");
        let directory = Directory::open(&path, StorageBackend::Emulated).expect("opens");
        directory.create_file("segment", 4096, false).expect("a file");
        let mode = |path: &Path| fs::metadata(path).expect("exists").mode() & 0o777;
        assert_eq!(mode(&path), 0o700);
        assert_eq!(mode(&path.join("segment")), 0o600);
    }

    #[test]
    fn a_copy_of_the_descriptor_does_not_keep_the_lock() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let held = Directory::open(root.path(), StorageBackend::Emulated).expect("locks");
        // This is what a concurrently forked process would hold.
        let _copy = held.handle.try_clone().expect("a copy");

        let second = Directory::open(root.path(), StorageBackend::Emulated);
        assert!(matches!(second, Err(OpenError::Locked { .. })), "{second:?}");
        drop(held);
        Directory::open(root.path(), StorageBackend::Emulated).expect("locks again");
    }

    #[test]
    fn mount_options_are_found_by_device_number() {
        let mounts = "\
            22 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
            40 22 0:45 / /o rw - overlay none rw,lowerdir=/a,upperdir=/b/c,workdir=/w,volatile\n";
        let options = mount_options(mounts, "0:45").expect("it is mounted");
        assert!(options.starts_with("rw,lowerdir=/a") && options.ends_with(",volatile"));
        assert_eq!(mount_options(mounts, "0:4"), None);
    }

    #[test]
    fn volatile_has_two_spellings() {
        assert!(ignores_fsync("rw,upperdir=/b,volatile"));
        assert!(ignores_fsync("rw,upperdir=/b,fsync=volatile,uuid=on"));
        assert!(!ignores_fsync("rw,upperdir=/volatile,fsync=strict"));
    }
}
