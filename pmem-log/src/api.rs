//! Options, records and results of the log.

use quorate_consensus::{Ballot, Incarnation, NodeId, Slot};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The file whose presence makes a directory a log.
pub(crate) const SUPERBLOCK_NAME: &str = "superblock";

/// The failure that an acknowledged write survives. Opening a log fails if the medium does not
/// provide it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Durability {
    /// None: the log is in the process's memory.
    #[cfg_attr(feature = "serde", serde(rename = "no crash (lost with the process)"))]
    Volatile,
    /// A crash of the process, but not of the machine: the data is in the page cache.
    #[cfg_attr(feature = "serde", serde(rename = "process crash (lost with the machine)"))]
    ProcessCrash,
    /// A power failure: `fdatasync` returned, or cache lines were flushed to persistent memory.
    #[cfg_attr(feature = "serde", serde(rename = "power failure"))]
    PowerFailure,
}

/// The medium of a log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "lowercase"))]
pub enum MediumKind {
    /// Preallocated segment files, aligned batched `pwrite`, `fdatasync` with group commit:
    /// [`Durability::PowerFailure`].
    File,
    /// Persistent memory on a DAX file system, mapped with `MAP_SYNC`:
    /// [`Durability::PowerFailure`].
    Dax,
    /// The persistent-memory code path on ordinary mapped files:
    /// [`Durability::ProcessCrash`].
    Emulated,
    /// The process's memory: [`Durability::Volatile`].
    Memory,
}

impl MediumKind {
    /// The durability that this medium provides.
    #[must_use]
    pub const fn durability(self) -> Durability {
        match self {
            Self::File | Self::Dax => Durability::PowerFailure,
            Self::Emulated => Durability::ProcessCrash,
            Self::Memory => Durability::Volatile,
        }
    }
}

impl fmt::Display for MediumKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::File => "file",
            Self::Dax => "dax",
            Self::Emulated => "emulated",
            Self::Memory => "memory",
        })
    }
}

/// A name that is not a [`MediumKind`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown durability '{0}': use file, dax, emulated or memory")]
pub struct UnknownMedium(String);

impl FromStr for MediumKind {
    type Err = UnknownMedium;
    fn from_str(word: &str) -> Result<Self, UnknownMedium> {
        match word {
            "file" => Ok(Self::File),
            "dax" => Ok(Self::Dax),
            "emulated" => Ok(Self::Emulated),
            "memory" => Ok(Self::Memory),
            _ => Err(UnknownMedium(word.into())),
        }
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Volatile => "no crash (lost with the process)",
            Self::ProcessCrash => "process crash (lost with the machine)",
            Self::PowerFailure => "power failure",
        })
    }
}

/// The owner of a log. Written when the log is formatted, checked when it is opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The replica.
    pub node: NodeId,
    /// The storage incarnation: random, chosen when the directory is formatted.
    pub incarnation: Incarnation,
    /// The bootstrap record of the cluster, once it is known. Opaque to the log.
    pub bootstrap_record: Option<bytes::Bytes>,
}

/// Options for opening a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The data directory. [`MediumKind::Memory`] ignores it.
    pub directory: PathBuf,
    /// The medium.
    pub medium: MediumKind,
    /// The replica that opens the log. The directory of another replica is rejected.
    pub node: NodeId,
    /// Segment size in bytes, for a new log. A larger record gets a larger file of its own.
    pub segment_bytes: u64,
}

impl LogOptions {
    /// Whether a log has been created in the directory.
    #[must_use]
    pub fn has_log(&self) -> bool {
        self.medium != MediumKind::Memory && self.directory.join(SUPERBLOCK_NAME).exists()
    }
}

/// A record of acceptor state. Promises and entries share one log, so that their order is durable
/// too.
pub type Record = quorate_consensus::Persist;

/// Log sequence number: counts the records appended since the log was opened, from 1. A record is
/// durable once [`crate::Log::durable`] returns its number or a higher one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Lsn(pub u64);

/// The state of the log's end when it was opened.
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
    /// The highest ballot promised or accepted; [`Ballot::ZERO`] if there is none. Damage loses no
    /// promise: every record and the superblock repeat it.
    pub promised: Ballot,
    /// Whether records were lost whose slots are unknown, usually at the end of the log. Entries
    /// above `last_slot` may then be missing. Every opening reports it until
    /// [`crate::Log::mark_repaired`].
    pub end_lost: bool,
    /// The last argument of [`crate::Log::set_diverged`].
    pub diverged: bool,
    /// Whether the machine was restarted since the log was formatted, on a medium that does not
    /// survive that. Records and promises may be missing, without a trace. Permanent for this log.
    pub lost_by_reboot: bool,
    /// The highest argument of [`crate::Log::supersede_below`]; [`Slot::ZERO`] if there was none.
    pub valid_from: Slot,
    /// The highest slot known to be chosen.
    pub commit_slot: Slot,
    /// Up to this slot, every entry in the log is the newest one that was written.
    pub intact_through: Slot,
    /// The lowest slot in the log, or the one after `last_slot` if the log is empty.
    pub first_slot: Slot,
    /// The highest slot that the log has contained, also if its record is lost or trimmed;
    /// [`Slot::ZERO`] if there was none. Only [`crate::Log::mark_repaired`] lowers it.
    pub last_slot: Slot,
    /// The state of the log's end.
    pub end: End,
    /// Acknowledged data that cannot be read. The acceptor must not treat these slots as empty.
    pub damaged: Vec<Damage>,
}

/// A damaged range of a log file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// The file.
    pub file: PathBuf,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// The slots whose newest entries may be lost, first and last inclusive. `None` if the records
    /// around the damage do not narrow it down.
    pub slots: Option<(Slot, Slot)>,
    /// No lost entry had a higher ballot.
    pub ballot: Ballot,
    /// Whether exactly `slots` were lost: their headers are intact. Writing them again repairs the
    /// damage. Otherwise `slots` and `ballot` are bounds that follow from the records around it.
    pub exact: bool,
    /// Whether entries are missing. They are not if the damage contained none, if they were written
    /// again, or if a checkpoint has replaced them.
    pub missing: bool,
    /// A description of the damage.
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
    /// Duration of the last timed flush, in nanoseconds. With a sync thread every flush is timed,
    /// otherwise one in 16.
    #[cfg_attr(feature = "serde", serde(rename = "last_fsync_nanos"))]
    pub last_flush_nanos: u64,
}
