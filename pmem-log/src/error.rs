//! Errors of the log, and who must act on them.

use crate::api::MediumKind;
use quorate_consensus::{NodeId, Slot};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The party that must act on an error.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Fault {
    /// The operator: a wrong directory or option, a second process, or a full disk.
    Operator,
    /// The device or the file system failed.
    Device,
    /// Stored data was changed or lost.
    Damage,
    /// The caller of the log made an invalid request.
    Caller,
}

/// An error of opening a log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process uses the directory.
    #[error(
        "{} is in use by {}: stop that replica, or use another data directory",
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
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The attempted action.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The directory contains other files.
    #[error(
        "{} contains '{found}', which is not part of a quorate log: use an empty directory",
        directory.display()
    )]
    NotALog {
        /// The directory.
        directory: PathBuf,
        /// The first unknown name.
        found: String,
    },
    /// The directory contains a log, and a new one was to be created.
    #[error("{} contains a log already: use an empty directory", directory.display())]
    Exists {
        /// The directory.
        directory: PathBuf,
    },
    /// The log belongs to another replica.
    #[error(
        "{} belongs to replica {found}, not to {asked}: check the node number and the data \
         directory",
        directory.display()
    )]
    OtherNode {
        /// The directory.
        directory: PathBuf,
        /// The replica in the superblock.
        found: NodeId,
        /// The replica that opened the log.
        asked: NodeId,
    },
    /// The log was formatted for another medium.
    #[error(
        "{} was formatted for '{found}', not for '{asked}': open it as '{found}', or use an empty \
         directory",
        directory.display()
    )]
    OtherMedium {
        /// The directory.
        directory: PathBuf,
        /// The medium in the superblock.
        found: MediumKind,
        /// The requested medium.
        asked: MediumKind,
    },
    /// A pre-release build wrote the log. The directory was not changed.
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
    /// A newer program wrote the log.
    #[error(
        "{} has log format {found}; this program reads formats up to {readable}: use the version \
         that wrote it",
        directory.display()
    )]
    UnknownVersion {
        /// The directory.
        directory: PathBuf,
        /// The version in the superblock.
        found: u32,
        /// The newest version that this program supports.
        readable: u32,
    },
    /// Both copies of the superblock are damaged, or it is missing although segments exist.
    #[error(
        "{}: {what}. The identity of the log is lost: empty the directory, then restore the backup \
         again, or let the replica rejoin as a new member",
        path.display()
    )]
    SuperblockDamaged {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        what: &'static str,
    },
    /// The file system does not provide the durability of the medium.
    #[error(
        "{} is on {filesystem}, which does not provide the durability of '{asked}': use a local \
         disk, or choose the medium 'emulated'",
        directory.display()
    )]
    WeakFileSystem {
        /// The directory.
        directory: PathBuf,
        /// The file system.
        filesystem: String,
        /// The requested medium.
        asked: MediumKind,
    },
    /// The directory is not on persistent memory with DAX.
    #[error(
        "{} is on {filesystem}, where flushed cache lines are not durable ({why}): 'dax' requires \
         ext4 or xfs on persistent memory, mounted with -o dax; use such a directory, or choose \
         the medium 'file'",
        directory.display()
    )]
    NotDax {
        /// The directory.
        directory: PathBuf,
        /// The file system.
        filesystem: String,
        /// The missing feature.
        why: String,
    },
    /// The boot ID of the machine is not available.
    #[error(
        "cannot read {}, the boot ID, which 'emulated' requires to detect a reboot ({source}): \
         mount /proc, or choose the medium 'file'",
        path.display()
    )]
    NoBoot {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// An option is out of range.
    #[error("{what}")]
    InvalidOption {
        /// The option and its valid values.
        what: String,
    },
}

impl OpenError {
    /// The party that must act.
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
            Self::SuperblockDamaged { .. } => Fault::Damage,
            _ => Fault::Operator,
        }
    }
}

/// An error of an open log.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The log cannot grow, usually for lack of disk space: the record was not staged. Retry
    /// later; the error is temporary.
    #[error("the log cannot grow: {what}")]
    Full {
        /// The system's error.
        what: Arc<str>,
    },
    /// A write or a sync failed, so the state of records that are not durable is unknown. The log
    /// accepts no more records. Check the device, then reopen the log.
    #[error("the log failed: {reason}")]
    Poisoned {
        /// The first failure.
        reason: Arc<str>,
    },
    /// The newest record of a slot cannot be read.
    #[error("slot {slot} is damaged: {what}")]
    Damaged {
        /// The slot.
        slot: Slot,
        /// A description of the damage.
        what: &'static str,
    },
    /// The value is larger than any replica admits.
    #[error("a value of {bytes} bytes is too large: at most {bytes_max}")]
    TooLarge {
        /// The size of the value.
        bytes: usize,
        /// The largest size that fits.
        bytes_max: usize,
    },
    /// A different bootstrap record is already stored.
    #[error("this log has another bootstrap record: it belongs to another cluster")]
    OtherBootstrapRecord,
    /// The bootstrap record does not fit the superblock.
    #[error("a bootstrap record of {bytes} bytes is too large: at most {bytes_max}")]
    BootstrapRecordTooLarge {
        /// The size of the record.
        bytes: usize,
        /// The largest size that fits.
        bytes_max: usize,
    },
    /// [`crate::Log::try_read`] or [`crate::Log::append`] would have to wait for the disk, which is
    /// working. Retry later.
    #[error("the entry is not in the page cache yet")]
    WouldBlock,
    /// A read failed.
    #[error("cannot read the log: {what}")]
    Unreadable {
        /// The system's error.
        what: Arc<str>,
    },
}

impl LogError {
    /// The party that must act.
    #[must_use]
    pub fn fault(&self) -> Fault {
        match self {
            Self::Full { .. } => Fault::Operator,
            Self::Poisoned { .. } | Self::Unreadable { .. } | Self::WouldBlock => Fault::Device,
            Self::Damaged { .. } => Fault::Damage,
            Self::TooLarge { .. }
            | Self::OtherBootstrapRecord
            | Self::BootstrapRecordTooLarge { .. } => Fault::Caller,
        }
    }
}

/// Whether a temporary shortage caused the error: of disk space, file descriptors or memory. The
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

/// Whether the device could not read a part (`EIO`). Other parts may still be readable.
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
    /// A failed write. Only a shortage is temporary.
    pub(crate) fn of_write(error: &io::Error) -> Self {
        if is_shortage(error) { Self::Full(error.to_string().into()) } else { Self::of_sync(error) }
    }

    /// A failed sync. It is always fatal: the state of the synced range is unknown.
    pub(crate) fn of_sync(error: &io::Error) -> Self {
        Self::Fatal(error.to_string().into())
    }
}
