//! What can be done with the file of [`crate::Handle::backup`] while no replica runs.

use crate::builder::{Builder, StartError};
use crate::random;
use quorate_pmem_log::{CheckpointId, LogOptions};
use quorate_replica::{AnyStateMachine, CheckpointView};
pub use quorate_replica::{BackupError, CheckpointTaken, RestoreError, RestoredBackup};
use std::io::{self, Read};

/// Reads a backup to its end, and checks that it is complete and undamaged. Returns where it is
/// from.
///
/// # Errors
/// The error of `backup`, or one that describes the damage.
pub fn verify(backup: impl Read) -> io::Result<Source> {
    verify_with(backup, |_| Ok(()))
}

/// As [`verify`], and lets `inspect` read the state machine's bytes without restoring them.
///
/// # Errors
/// As [`verify`], and those of `inspect`.
#[doc(hidden)]
pub fn verify_with(
    backup: impl Read,
    inspect: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<Source> {
    quorate_replica::verify_backup(backup, inspect).map(Source::of)
}

/// Restores `machine` from a backup, and creates no replica. Unlike [`verify`], this shows that
/// this version of a program can read the state.
///
/// # Errors
/// [`RestoreError::Backup`].
pub fn load(backup: impl Read, machine: &mut impl AnyStateMachine) -> Result<Source, RestoreError> {
    quorate_replica::check_backup(backup, machine).map(Source::of)
}

/// As [`Builder::restore`], for several replicas of one machine. It reads the backup only once.
///
/// # Errors
/// If the backup is damaged, or a directory cannot be used. All are empty again then.
pub fn restore(backup: impl Read, replicas: &[Builder]) -> Result<RestoredBackup, StartError> {
    Ok(quorate_replica::restore(backup, &directories(replicas)?, random)?)
}

/// As [`restore`], for a state from another source than a cluster. `digest` identifies the state:
/// replicas that import equal digests must have equal bytes in `view`.
///
/// # Errors
/// If a directory cannot be used. All are empty again then.
pub fn import(
    view: CheckpointView,
    digest: u64,
    replicas: &[Builder],
) -> Result<RestoredBackup, StartError> {
    Ok(quorate_replica::import(view, digest, &directories(replicas)?, random)?)
}

fn directories(replicas: &[Builder]) -> Result<Vec<LogOptions>, StartError> {
    if replicas.iter().any(|replica| replica.directory.is_none()) {
        return Err(StartError::option("directory", "a backup is restored into a `directory`"));
    }
    let logs = replicas.iter().map(Builder::log_options).collect::<Result<Vec<_>, _>>()?;
    if logs.iter().any(|log| log.medium == crate::options::MediumKind::Memory) {
        let why =
            "a replica with the medium `memory` always starts empty: restore to `file` instead";
        return Err(StartError::option("medium", why));
    }
    Ok(logs)
}

/// Where a backup is from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Source {
    /// The ID of the cluster.
    pub cluster: u64,
    /// The last slot that the backup contains.
    pub slot: crate::Slot,
    /// Replicated time at that slot, in milliseconds since 1970.
    pub time_ms: u64,
}

impl Source {
    fn of((id, time_ms): (CheckpointId, u64)) -> Self {
        Self { cluster: id.cluster, slot: id.slot, time_ms }
    }
}
