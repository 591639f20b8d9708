//! A Quorate replica's write-ahead log, which stores its Paxos promises and accepted entries.
//!
//! [`Log::append`] stages a [`Record`], [`Log::flush`] starts persisting all staged records, and
//! [`Log::durable`] returns the last durable one. Only then does a replica acknowledge the record.
//! The log can live in ordinary files, in persistent memory or in RAM; see [`StorageBackend`].
//!
//! ```
//! use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value};
//! use quorate_pmem_log::{Log, LogOptions, StorageBackend, Record};
//! use std::sync::Arc;
//!
//! let options = LogOptions {
//!     directory: "/var/lib/quorate/log".into(), // Ignored by this backend.
//!     medium: StorageBackend::Memory,
//!     node: NodeId(1),
//!     segment_bytes: 1 << 20,
//! };
//! let (mut log, recovered) = Log::open(&options, Incarnation(42), Arc::new(|| {}))?;
//! assert_eq!(recovered.last_slot, Slot::ZERO);
//!
//! let ballot = Ballot { round: 1, node: NodeId(1) };
//! log.append(&Record::Promise(ballot), Slot::ZERO)?;
//! let entry = Entry { slot: Slot(1), ballot, value: Value::noop() };
//! let lsn = log.append(&Record::Entry(entry.clone()), Slot::ZERO)?;
//! log.flush()?;
//! log.wait_durable(lsn)?; // A replica polls `durable` instead.
//!
//! let mut entries = Vec::new();
//! log.read(Slot(1), 1 << 20, &mut entries)?;
//! assert_eq!(entries, [entry]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Guarantees
//! - A durable record survives the failures that [`Log::durability`] covers. Each flush needs one
//!   sync, regardless of the number of records.
//! - Checksums cover every byte, so a read returns either exactly what was appended or an error.
//! - Recovery tells an interrupted write (a torn tail) from corruption. A torn tail was never
//!   acknowledged, and is truncated. Corruption is reported slot by slot. `scan.rs` explains how,
//!   and `docs/internals/log-format.md` describes the format.
//! - After a failed sync the log accepts no more records ([`LogError::Poisoned`]). A full disk is
//!   temporary ([`LogError::Full`]), and the caller can retry.
//!
//! A [`CheckpointStore`] on the same storage backend holds images of the state machine, so that the
//! log can be trimmed.
//!
//! # Limits
//! The log does not decide which entries are chosen, and does not replicate. Corruption in the last
//! batch before a crash can look like a torn tail, because no later write proves that the batch was
//! durable.
//!
//! # Features
//! - `serde` implements `Serialize` and `Deserialize` for the types in a replica's status.
#![deny(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod api;
mod boot;
mod checkpoint;
mod error;
mod format;
mod history;
mod index;
mod inspect;
mod log;
mod log_reader;
mod maintenance;
mod medium;
mod new_log;
mod reader;
mod recovery;
mod scan;
mod scrub;
mod segments;
mod shutdowns;
mod side_file;
mod superblock;
mod sync;
mod watermark;

pub use api::{
    Corruption, Diverged, Durability, End, Identity, LogOptions, LogStatistics, Lsn, Needed,
    Record, Recovered, StorageBackend, UnknownStorageBackend,
};
pub use boot::Boot;
pub use checkpoint::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, BlockEncoder, BlockSink, BlockStream, Checkpoint,
    CheckpointError, CheckpointId, CheckpointReader, CheckpointReceiver, CheckpointStore,
    CheckpointWriter, Finished, REPLACED_BACKUP, checkpoint_disk_bytes_max,
};
pub use error::{Fault, LogError, OpenError};
pub use format::{FORMAT_NEWEST, FORMAT_OLDEST};
pub use inspect::{
    Cut, RecordSummary, Report, Truncation, export, inspect, inspect_on, truncation, verify,
};
pub use log::Log;
pub use log_reader::LogReader;
pub use maintenance::Maintenance;
pub use medium::{Area, FileMedium, MappedMedium, Medium, Profile, open_medium};
pub use new_log::NewLog;
pub use scrub::ScrubPiece;
pub use shutdowns::UnsafeShutdowns;
pub use side_file::SideFile;
pub use sync::executor::{SyncExecutor, SyncWorker};
pub use sync::sync_thread::{SyncDriver, SyncSteps};
