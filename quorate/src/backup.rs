//! Verifying, loading and restoring backups.
//!
//! A running replica writes a backup with [`crate::Handle::backup`]. The functions in this module
//! work on the resulting file and don't need a running replica.

use crate::{Builder, StartError, random};
use quorate_pmem_log::{CheckpointId, LogOptions};
use quorate_replica::{AnyStateMachine, CheckpointView};
pub use quorate_replica::{BackupError, CheckpointTaken, RestoreError, RestoredBackup};
use std::io::{self, Read};

/// Reads a whole backup and checks that it is complete and not corrupt. Returns the cluster and the
/// point in time that it was taken from.
///
/// # Errors
/// Fails if reading from `backup` fails, or if the backup is truncated or corrupt.
pub fn verify(backup: impl Read) -> io::Result<Source> {
    verify_with(backup, |_| Ok(()))
}

/// Like [`verify`], but also passes the serialized state to `inspect`, so that you can examine it
/// without restoring it.
///
/// # Errors
/// Fails for the same reasons as [`verify`], or if `inspect` returns an error.
#[doc(hidden)]
pub fn verify_with(
    backup: impl Read,
    inspect: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<Source> {
    quorate_replica::verify_backup(backup, inspect).map(Source::of)
}

/// Loads a backup into `machine` without creating a replica.
///
/// This is a stronger check than [`verify`], because it also shows that the current version of your
/// application can decode the state.
///
/// # Errors
/// Returns [`RestoreError::Backup`] if the backup cannot be read or `machine` cannot restore it.
pub fn load(backup: impl Read, machine: &mut impl AnyStateMachine) -> Result<Source, RestoreError> {
    quorate_replica::check_backup(backup, machine).map(Source::of)
}

/// Like [`Builder::restore`], but restores several replicas on the same host while reading the
/// backup only once.
///
/// # Errors
/// Fails if the backup is corrupt or one of the directories cannot be used. In that case, all the
/// directories are left empty.
pub fn restore(backup: impl Read, replicas: &[Builder]) -> Result<RestoredBackup, StartError> {
    Ok(quorate_replica::restore(backup, &directories(replicas)?, random)?)
}

/// Like [`restore`], but for state that comes from somewhere other than a Quorate backup.
///
/// `view` must be in the format of application version `version`, which the new cluster starts
/// with. `digest` identifies the state. If two replicas import the same digest, their `view`s must
/// produce the same bytes.
///
/// # Errors
/// Fails if one of the directories cannot be used. In that case, all the directories are left
/// empty.
pub fn import(
    view: CheckpointView,
    version: u32,
    digest: u64,
    replicas: &[Builder],
) -> Result<RestoredBackup, StartError> {
    Ok(quorate_replica::import(view, version, digest, &directories(replicas)?, random)?)
}

fn directories(replicas: &[Builder]) -> Result<Vec<LogOptions>, StartError> {
    if replicas.iter().any(|replica| replica.directory.is_none()) {
        return Err(StartError::option(
            "directory",
            "cannot restore the backup because the replica has no data directory: set `directory`",
        ));
    }
    let logs = replicas.iter().map(Builder::log_options).collect::<Result<Vec<_>, _>>()?;
    if logs.iter().any(|log| log.medium == crate::options::StorageBackend::Memory) {
        let why = "cannot restore a backup to the `memory` storage backend, which always starts empty: \
             use `file` instead";
        return Err(StartError::option("storage_backend", why));
    }
    Ok(logs)
}

/// The cluster and the point in time that a backup was taken from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Source {
    /// The ID of the cluster.
    pub cluster: u64,
    /// The last slot that the backup contains.
    pub slot: crate::Slot,
    /// The replicated time at that slot, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Source {
    fn of((id, time_ms): (CheckpointId, u64)) -> Self {
        Self { cluster: id.cluster, slot: id.slot, time_ms }
    }
}
