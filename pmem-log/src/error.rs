//! The log's errors, classified by who has to act on them.

use crate::api::StorageBackend;
use quorate_consensus::{NodeId, Slot};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Who or what is at fault for an error.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Fault {
    /// The operator has to act: the directory or an option is wrong, a second process is running,
    /// or the disk is full.
    Operator,
    /// The device or the file system failed.
    Device,
    /// Stored data was corrupted or lost.
    Corruption,
    /// The caller made an invalid request.
    Caller,
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process is using the directory.
    #[error(
        "{} is in use by {}: if this is the right directory, stop that process first",
        directory.display(),
        holder.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked {
        /// The directory.
        directory: PathBuf,
        /// The process that holds the lock, if known.
        holder: Option<u32>,
    },
    /// A system call failed.
    #[error("cannot {action} {}: {source}{}", path.display(), io_hint(.source))]
    Io {
        /// What we were trying to do.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The directory contains files that do not belong to a log.
    #[error(
        "{} {}; check that the path is right",
        directory.display(),
        match found.as_str() {
            "" => "does not contain a log".to_owned(),
            _ => format!("contains '{found}', which is not part of a quorate log"),
        }
    )]
    NotALog {
        /// The directory.
        directory: PathBuf,
        /// The name of the first unexpected file. Empty if a log was expected, but there are no
        /// files at all.
        found: String,
    },
    /// A new log was requested, but the directory already contains one.
    #[error("{} already contains a log; move it aside, or use another path", directory.display())]
    Exists {
        /// The directory.
        directory: PathBuf,
    },
    /// The log belongs to another replica.
    #[error(
        "{} belongs to replica {found}, but this is replica {asked}; check the node ID and the \
         data directory",
        directory.display()
    )]
    OtherNode {
        /// The directory.
        directory: PathBuf,
        /// The replica that owns the log, according to its superblock.
        found: NodeId,
        /// The replica that tried to open the log.
        asked: NodeId,
    },
    /// The log was created with a different storage backend.
    #[error(
        "the log in {} was created with the '{found}' storage backend and cannot be opened with \
         '{asked}'; switch back to '{found}'",
        directory.display()
    )]
    OtherStorageBackend {
        /// The directory.
        directory: PathBuf,
        /// The backend that the log was created with.
        found: StorageBackend,
        /// The requested backend.
        asked: StorageBackend,
    },
    /// The log is older than any readable format. The directory was not changed.
    #[error(
        "{} was written by a pre-release build (log format {found}) and was left unchanged. To \
         keep its data, start the old build, take a backup, and restore that backup into an empty \
         directory with this version",
        directory.display()
    )]
    ObsoleteVersion {
        /// The directory.
        directory: PathBuf,
        /// The version in the superblock.
        found: u32,
    },
    /// A newer release wrote the log.
    #[error(
        "{} has log format {found}, but this release only reads formats up to {readable}; run the \
         newer release that wrote it",
        directory.display()
    )]
    UnknownVersion {
        /// The directory.
        directory: PathBuf,
        /// The version in the superblock.
        found: u32,
        /// The newest format version that this release can read.
        readable: u32,
    },
    /// Both copies of the superblock are corrupt, or the superblock is missing although segments
    /// exist.
    #[error(
        "{}: {what}. Without its superblock the log is unusable. Move the directory aside, but do \
         not delete it, because it may hold the only copy of some writes. If you were restoring a \
         backup, restore it again. Otherwise, wait until the other replicas have a quorum and \
         accept writes, and only then start this replica with an empty directory and the same ID",
        path.display()
    )]
    SuperblockCorrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The file system cannot provide the durability that the storage backend promises.
    #[error(
        "{} is on {filesystem}, where fsync does not guarantee that data survives a power \
         failure, as the '{asked}' storage backend requires; use a directory on a local disk",
        directory.display()
    )]
    WeakFileSystem {
        /// The directory.
        directory: PathBuf,
        /// The file system.
        filesystem: String,
        /// The requested backend.
        asked: StorageBackend,
    },
    /// The directory is not on persistent memory with DAX.
    #[error(
        "cannot use the 'dax' storage backend in {}, which is on {filesystem}: {why}. Use \
         'file' instead",
        directory.display()
    )]
    NotDax {
        /// The directory.
        directory: PathBuf,
        /// The file system.
        filesystem: String,
        /// What is missing.
        why: String,
    },
    /// The machine's boot ID is not available.
    #[error(
        "cannot read the boot ID from {} ({source}), which the 'emulated' storage backend needs \
         to detect reboots; check that /proc is mounted",
        path.display()
    )]
    NoBoot {
        /// The file.
        path: PathBuf,
        /// The underlying OS error.
        source: io::Error,
    },
    /// An option is out of range.
    #[error("{what}")]
    InvalidOption {
        /// The option and its valid values.
        what: String,
    },
}

/// What to do about an OS error whose own text doesn't make that clear.
fn io_hint(source: &io::Error) -> &'static str {
    match source.kind() {
        // Only starting a thread fails with `EAGAIN`.
        io::ErrorKind::WouldBlock => ". Check the limits on threads and memory for this process",
        _ if is_lost(source) => ". Check the disk",
        _ => "",
    }
}

impl OpenError {
    /// Who or what is at fault.
    #[must_use]
    pub fn fault(&self) -> Fault {
        match self {
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::PermissionDenied
                | io::ErrorKind::NotFound
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::ReadOnlyFilesystem
                | io::ErrorKind::StorageFull
                | io::ErrorKind::QuotaExceeded => Fault::Operator,
                _ => Fault::Device,
            },
            Self::SuperblockCorrupt { .. } => Fault::Corruption,
            _ => Fault::Operator,
        }
    }
}

/// An error from an operation on an open log.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The log cannot grow, usually because the disk is full. The record was not staged. This error
    /// is temporary, so retry later.
    #[error("the log cannot grow: {what}")]
    Full {
        /// The underlying OS error.
        what: Arc<str>,
    },
    /// A write or fsync failed, so the state of the records that were not durable yet is unknown.
    /// The log accepts no more records. Check the device, then reopen the log.
    #[error("writing to the log failed: {reason}")]
    Poisoned {
        /// The first failure.
        reason: Arc<str>,
    },
    /// The slot's newest record is corrupt or lost.
    #[error("the log entry for slot {slot} is corrupt: {what}")]
    Corrupt {
        /// The slot.
        slot: Slot,
        /// What is wrong with the record.
        what: &'static str,
    },
    /// The value is larger than any replica accepts.
    #[error(
        "a value of {bytes} bytes is too large for the log (the limit is {bytes_max} bytes); \
         split it into smaller values"
    )]
    TooLarge {
        /// The size of the value.
        bytes: usize,
        /// The largest size that fits.
        bytes_max: usize,
    },
    /// A different bootstrap record is already stored.
    #[error(
        "this log already belongs to another cluster; check that the data directory is the right \
         one"
    )]
    OtherBootstrapRecord,
    /// The bootstrap record does not fit into the superblock.
    #[error(
        "the list of initial members (the bootstrap record) is too large to store: it has {bytes} \
         bytes, and the limit is {bytes_max}; start with fewer members or shorter addresses"
    )]
    BootstrapRecordTooLarge {
        /// The size of the record.
        bytes: usize,
        /// The largest size that fits.
        bytes_max: usize,
    },
    /// [`crate::Log::try_read`] or [`crate::Log::append`] would have to wait for the disk. Nothing
    /// has failed, so retry later.
    #[error("the log cannot do this without waiting for the disk; retry later")]
    WouldBlock,
    /// A read failed.
    #[error("cannot read the log: {what}")]
    Unreadable {
        /// The underlying OS error.
        what: Arc<str>,
    },
}

impl LogError {
    /// Who or what is at fault.
    #[must_use]
    pub fn fault(&self) -> Fault {
        match self {
            Self::Full { .. } => Fault::Operator,
            Self::Poisoned { .. } | Self::Unreadable { .. } | Self::WouldBlock => Fault::Device,
            Self::Corrupt { .. } => Fault::Corruption,
            Self::TooLarge { .. }
            | Self::OtherBootstrapRecord
            | Self::BootstrapRecordTooLarge { .. } => Fault::Caller,
        }
    }
}

/// Whether the error is a temporary shortage of disk space, file descriptors or memory, so that the
/// same operation can be retried later.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    use rustix::io::Errno;
    const SHORTAGES: [Errno; 7] = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::NOBUFS,
        Errno::AGAIN,
    ];
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || Errno::from_io_error(error).is_some_and(|errno| SHORTAGES.contains(&errno))
}

/// Whether the device failed to read a range (`EIO`). Other ranges may still be readable.
pub(crate) fn is_lost(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

/// Why a write or a sync failed.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// A shortage, usually of space. No data was lost, and the write can be retried.
    Full(Arc<str>),
    /// The device failed.
    Fatal(Arc<str>),
}

impl Failure {
    /// Classifies a failed write. Only a shortage is temporary.
    pub(crate) fn of_write(error: &io::Error) -> Self {
        if is_shortage(error) { Self::Full(error.to_string().into()) } else { Self::of_sync(error) }
    }

    /// Classifies a failed sync. This is always fatal, because the state of the synced range is
    /// unknown.
    pub(crate) fn of_sync(error: &io::Error) -> Self {
        Self::Fatal(error.to_string().into())
    }
}
