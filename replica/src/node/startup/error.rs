//! The errors that prevent a replica from starting.

use crate::identity::ApplicationMismatch;
use crate::options::OptionError;
use crate::state::version::UnsupportedVersion;
use quorate_consensus::Slot;
use quorate_pmem_log::LogError;
use quorate_transport::RegionError;

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The options are invalid or inconsistent.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The state machine panicked at startup, or declares an invalid range of versions.
    #[error("cannot start the state machine: {0}")]
    StateMachine(std::io::Error),
    /// The transport could not allocate memory.
    #[error(
        "cannot set up the buffers that receive log entries from peers \
         (`ring_bytes` sets their size): {0}"
    )]
    Region(RegionError),
    /// The log is unreadable.
    #[error("{0}. Check the disk and the data directory")]
    Log(#[from] LogError),
    /// The checkpoint store is unreadable.
    #[error(
        "cannot read the checkpoints in the data directory: {0}. Check the disk and the file \
         permissions"
    )]
    Checkpoints(#[source] std::io::Error),
    /// The cluster uses a protocol version that this replica does not support.
    #[error(
        "the cluster uses protocol version {active}, but this replica only supports up to \
         {supported}, and a cluster's version cannot be lowered. Upgrade the binary, or remove \
         the limit on its protocol version"
    )]
    Protocol {
        /// The cluster's active protocol version.
        active: u16,
        /// The newest protocol version that this replica supports.
        supported: u16,
    },
    /// The data directory belongs to another application or shard, or to a release with
    /// incompatible types. It was not changed.
    #[error(transparent)]
    Application(#[from] ApplicationMismatch),
    /// A file in the data directory is unreadable.
    #[error("cannot read the data directory: {0}. Check the disk and the file permissions")]
    Directory(#[source] std::io::Error),
    /// The data directory needs an application version that this binary does not support.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// The directory was restored from a backup, but its checkpoint is corrupt or missing.
    #[error(
        "cannot read the backup that was restored into the data directory; move the directory \
         aside and restore the backup again"
    )]
    Backup,
    /// A recovery from quorum loss modified the directory but did not finish.
    #[error(
        "a recovery from quorum loss was interrupted in this data directory; run the recovery \
         again"
    )]
    InterruptedRecovery,
    /// A durable state machine could not read its stored position.
    #[error(
        "the state machine cannot read its position from its storage: {0}. Repair the storage. If \
         a peer has the state, you can also start the replica with empty storage"
    )]
    Storage(#[source] std::io::Error),
    /// A durable state machine's storage does not belong to this data directory.
    #[error(
        "the state machine's storage does not match this data directory: it holds the state of \
         cluster {cluster:016x} at slot {slot}, and this replica's log does not continue from \
         there. Start the replica with the matching data directory, or back up the storage and \
         restore that backup as a new cluster. If this cluster does not need the stored data, \
         move the storage away"
    )]
    ForeignState {
        /// The cluster ID in the stored position.
        cluster: u64,
        /// The slot in the stored position.
        slot: Slot,
    },
    /// The directory was last used with a durable state machine and this one is in memory, or vice
    /// versa.
    #[error(
        "the data directory belongs to a different kind of state machine ({}); start the replica \
         with that state machine. You can use an empty directory instead, but then the replica \
         cannot vote in its existing cluster until it is re-added",
        if *is_durable { "an in-memory one" } else { "one with its own storage" }
    )]
    MachineKind {
        /// Whether the replica was started with a durable state machine this time.
        is_durable: bool,
    },
    /// The bootstrap record, which identifies the cluster, is unreadable.
    #[error(
        "cannot read the cluster's identity (the bootstrap record) in the data directory: it is \
         corrupt, or was written by a newer version. Run that version, or restore the directory"
    )]
    BootstrapRecord,
}

/// The message includes the cause, so `#[from]` would make a report print that twice.
impl From<RegionError> for NodeError {
    fn from(error: RegionError) -> Self {
        Self::Region(error)
    }
}
