//! Why a replica did not start.

use crate::options::OptionError;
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
    /// The state machine panicked at startup, or is an incomplete wrapper.
    #[error("the state machine cannot be used: {0}")]
    StateMachine(std::io::Error),
    /// The transport could not allocate memory.
    #[error("the transport could not allocate memory for its channels")]
    Region(#[from] RegionError),
    /// The log is unreadable.
    #[error("the log cannot be read")]
    Log(#[from] LogError),
    /// The checkpoint store is unreadable.
    #[error("the checkpoints beside the log cannot be read")]
    Checkpoints(#[source] std::io::Error),
    /// The cluster uses a protocol version that this replica does not support.
    #[error(
        "the cluster uses protocol version {active}, and this replica supports only {supported}: \
         start a newer version, or remove the limit on its protocol version. The version of a \
         cluster never decreases"
    )]
    Protocol {
        /// Active protocol version of the cluster.
        active: u16,
        /// Newest protocol version that this replica supports.
        supported: u16,
    },
    /// The directory was restored from a backup, and its checkpoint is damaged or missing.
    #[error(
        "the backup that was restored into the data directory cannot be read: empty the directory, \
         and restore it again"
    )]
    Backup,
    /// A recovery from quorum loss has changed the directory, and was not completed.
    #[error("the recovery of this data directory from a quorum loss was interrupted: repeat it")]
    InterruptedRecovery,
    /// The position of a durable state machine is unreadable.
    #[error(
        "the state machine cannot read its position: {0}. Repair its storage. If a peer has the \
         state, the replica may also start with empty storage"
    )]
    Storage(#[source] std::io::Error),
    /// The storage of a durable state machine does not belong to the data directory.
    #[error(
        "the storage of the state machine has the state of cluster {cluster:016x} at slot {slot}, \
         which the log of this replica does not continue: start it with the data directory of that \
         state, or restore a backup of the storage as a new cluster. Or move the storage away, if \
         this cluster does not need what it contains"
    )]
    ForeignState {
        /// The cluster that the position names.
        cluster: u64,
        /// The slot of the position.
        slot: Slot,
    },
    /// The checkpoints are of a durable state machine and this one is not, or vice versa.
    #[error(
        "the data directory was used with a state machine {}: start that one, or use an empty \
         directory",
        if *is_durable { "in memory" } else { "that has its own storage" }
    )]
    MachineKind {
        /// Whether the replica was started with a durable one.
        is_durable: bool,
    },
    /// The bootstrap record is unreadable.
    #[error(
        "the bootstrap record in the data directory cannot be read: it is damaged, or a newer \
         version wrote it. Start that version, or restore the directory"
    )]
    BootstrapRecord,
}
