//! The log's options, record types and results.

use quorate_consensus::{Ballot, Incarnation, NodeId, Slot};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The file whose presence makes a directory a log.
pub(crate) const SUPERBLOCK_NAME: &str = "superblock";

/// The worst failure that an acknowledged write survives. Opening a log fails if its storage
/// backend cannot provide the level that it promises.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Durability {
    /// Nothing survives a restart, because the log is in the process's memory.
    #[cfg_attr(feature = "serde", serde(rename = "none"))]
    Volatile,
    /// Writes survive a process crash, but not a reboot or a machine crash, because the data is
    /// only in the page cache.
    #[cfg_attr(feature = "serde", serde(rename = "process crash"))]
    ProcessCrash,
    /// Writes survive a power failure, because `fdatasync` has returned or the cache lines were
    /// flushed to persistent memory.
    #[cfg_attr(feature = "serde", serde(rename = "power failure"))]
    PowerFailure,
}

/// The storage backend that a log uses.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "lowercase"))]
pub enum StorageBackend {
    /// Ordinary preallocated files, written with aligned, batched `pwrite` calls and
    /// group-committed with `fdatasync`. Provides [`Durability::PowerFailure`].
    File,
    /// Persistent memory on a DAX file system, mapped with `MAP_SYNC`. Provides
    /// [`Durability::PowerFailure`].
    Dax,
    /// The persistent-memory code path, but on ordinary mapped files. Provides
    /// [`Durability::ProcessCrash`].
    Emulated,
    /// The process's memory. Provides [`Durability::Volatile`].
    Memory,
}

impl StorageBackend {
    /// The durability that this backend provides.
    #[must_use]
    pub const fn durability(self) -> Durability {
        match self {
            Self::File | Self::Dax => Durability::PowerFailure,
            Self::Emulated => Durability::ProcessCrash,
            Self::Memory => Durability::Volatile,
        }
    }
}

impl fmt::Display for StorageBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::File => "file",
            Self::Dax => "dax",
            Self::Emulated => "emulated",
            Self::Memory => "memory",
        })
    }
}

/// The error for a name that is not a [`StorageBackend`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown storage backend '{0}': use file, dax, emulated or memory")]
pub struct UnknownStorageBackend(String);

impl FromStr for StorageBackend {
    type Err = UnknownStorageBackend;
    fn from_str(word: &str) -> Result<Self, UnknownStorageBackend> {
        match word {
            "file" => Ok(Self::File),
            "dax" => Ok(Self::Dax),
            "emulated" => Ok(Self::Emulated),
            "memory" => Ok(Self::Memory),
            _ => Err(UnknownStorageBackend(word.into())),
        }
    }
}

impl Durability {
    /// Describes this level in a short sentence, for messages to the user.
    #[must_use]
    pub const fn guarantee(self) -> &'static str {
        match self {
            Self::Volatile => "writes are kept in memory only and do not survive a restart",
            Self::ProcessCrash => "acknowledged writes survive a process crash, but not a reboot",
            Self::PowerFailure => "acknowledged writes survive a power failure",
        }
    }
}

/// A short label: `none`, `process crash` or `power failure`.
impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Volatile => "none",
            Self::ProcessCrash => "process crash",
            Self::PowerFailure => "power failure",
        })
    }
}

/// Identifies a log's owner. It is written when the log is formatted, and checked when the log is
/// opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The replica.
    pub node: NodeId,
    /// The storage incarnation, a random number chosen when the directory is formatted.
    pub incarnation: Incarnation,
    /// The bootstrap record of the cluster, once it is known. Opaque to the log.
    pub bootstrap_record: Option<bytes::Bytes>,
}

/// Options for opening a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The data directory. [`StorageBackend::Memory`] ignores it.
    pub directory: PathBuf,
    /// The storage backend.
    pub medium: StorageBackend,
    /// The replica that is opening the log. Opening another replica's directory fails.
    pub node: NodeId,
    /// The segment size in bytes, used when creating a new log. A record that is larger than this
    /// gets its own, larger file.
    pub segment_bytes: u64,
}

impl LogOptions {
    /// Whether a log has been created in the directory.
    #[must_use]
    pub fn has_log(&self) -> bool {
        self.medium != StorageBackend::Memory && self.directory.join(SUPERBLOCK_NAME).exists()
    }
}

/// The part of a log that must be readable once it is open. Recovery skips the segments that
/// [`crate::Log::trim_keeping`] would remove with these arguments, but keeps their files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Needed {
    /// The lowest slot that is needed.
    pub first: Slot,
    /// The least number of bytes at the end of the log that are needed.
    pub tail_bytes: u64,
}

impl Needed {
    /// The whole log.
    pub const ALL: Self = Self { first: Slot::ZERO, tail_bytes: 0 };
}

/// A record of acceptor state. Promises and entries share one log, so that their order is durable
/// too.
pub type Record = quorate_consensus::Persist;

/// A log sequence number. It counts the records appended since the log was opened, starting at 1. A
/// record is durable once [`crate::Log::durable`] returns its number or a higher one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Lsn(pub u64);

/// What recovery found at the end of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// The log ended with a complete record.
    Clean,
    /// The log ended with records that were never acknowledged. They were truncated.
    TornTail {
        /// Truncated bytes.
        bytes: u64,
    },
}

/// The state that was recovered when the log was opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The owner of the log.
    pub identity: Identity,
    /// The highest ballot promised or accepted, or [`Ballot::ZERO`] if there is none. Corruption
    /// cannot lose the promise, because every record and the superblock repeat it.
    pub promised: Ballot,
    /// Whether records were lost and we don't know their slots, which usually happens at the end of
    /// the log. Entries above `last_slot` may then be missing. This is reported on every open until
    /// you call [`crate::Log::mark_repaired`].
    pub end_lost: bool,
    /// The value last passed to [`crate::Log::set_diverged`].
    pub diverged: Option<Diverged>,
    /// Whether the machine has rebooted since the log was formatted, and the storage backend does
    /// not survive reboots. Records and promises may then be missing, with nothing to show it. Once
    /// set, this stays set for the life of the log.
    pub lost_by_reboot: bool,
    /// The highest slot passed to [`crate::Log::supersede_below`], or [`Slot::ZERO`] if it was
    /// never called.
    pub valid_from: Slot,
    /// The highest slot known to be chosen.
    pub commit_slot: Slot,
    /// Up to this slot, every entry in the log is the newest one that was written.
    pub intact_through: Slot,
    /// The lowest slot that recovery has read, or the one after `last_slot` if there is none.
    pub first_slot: Slot,
    /// The highest slot that the log has ever contained, even if its record was lost or trimmed, or
    /// [`Slot::ZERO`] if there was none. Only [`crate::Log::mark_repaired`] lowers it.
    pub last_slot: Slot,
    /// How the log ended.
    pub end: End,
    /// Acknowledged data that cannot be read. The acceptor must not treat these slots as empty.
    pub corrupted: Vec<Corruption>,
}

/// A corrupt range in a log file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corruption {
    /// The file.
    pub file: PathBuf,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// The first and last slot (inclusive) whose newest entries may be lost. `None` if the records
    /// around the corruption do not narrow it down.
    pub slots: Option<(Slot, Slot)>,
    /// No lost entry had a higher ballot.
    pub ballot: Ballot,
    /// Whether we know that exactly `slots` were lost, because their headers are intact. Writing
    /// those slots again then repairs the corruption. Otherwise `slots` and `ballot` are only
    /// bounds, derived from the surrounding records.
    pub exact: bool,
    /// Whether any entries are missing. This is `false` if the range contained no entries, if they
    /// were written again, or if a checkpoint has replaced them.
    pub missing: bool,
    /// A description of the corruption.
    pub what: String,
}

/// Counters since the log was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogStatistics {
    /// Records appended.
    pub records: u64,
    /// Bytes written to the medium, including padding.
    pub bytes_written: u64,
    /// Payload bytes of the appended entries.
    pub payload_bytes: u64,
    /// Flushes of the medium: `fdatasync`, or write-back and store fence.
    #[cfg_attr(feature = "serde", serde(rename = "fsyncs"))]
    pub flushes: u64,
    /// How long the last timed flush took, in nanoseconds. With a sync thread every flush is timed;
    /// without one, only one in 16 is.
    #[cfg_attr(feature = "serde", serde(rename = "last_fsync_nanos"))]
    pub last_flush_nanos: u64,
}

/// Whose state a replica's own state differs from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Diverged {
    /// A majority of the voters agree on another state.
    FromMajority,
    /// No majority agrees on any state, and the leader has another one.
    FromLeader,
}
