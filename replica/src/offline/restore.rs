//! Restore of a backup: the state of one cluster becomes the initial state of another.
//!
//! A backup consists of the blocks of one checkpoint ([`crate::Handle::checkpoint_blocks`]). The
//! new cluster keeps the state machine, the sessions and replicated time. Its ID, its members and
//! their storage incarnations are new, so that nothing passes between the two clusters.
//!
//! A restored directory belongs to no cluster yet. `Handle::init` creates the cluster, and
//! needs all its members (rule N8). The backup may therefore be restored on one of their machines
//! or on several, and no replica serves clients before all members have agreed on the backup.
//!
//! Because sessions and replicated time remain, a retried command keeps its first outcome, and keys
//! whose deadline has passed meanwhile expire with the first batch.
//!
//! # Why a restore does not create the cluster
//!
//! Users of etcd restore each member from the same file, and others restore only one. If the
//! restore itself created a cluster, the first habit would give three clusters that all serve. With
//! a bootstrap, both give one.
//!
//! # Why the superblock is written last
//!
//! The image becomes the first checkpoint of a new log, and a log with a checkpoint does not open
//! without its superblock. A replica therefore never starts from an interrupted restore.

use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{Head, Preamble, Source, read_head, read_preamble};
use crate::state::state_machine::AnyStateMachine;
use bytes::{Buf, BytesMut};
use quorate_consensus::{Configuration, Configurations, Incarnation, Member, NodeId, Slot};
use quorate_pmem_log::{
    BLOCK_BYTES, BlockStream, CheckpointError, CheckpointId, CheckpointStore, LogOptions, NewLog,
    OpenError,
};
use std::io::{self, Read};

/// The cluster ID in a restored checkpoint, which no cluster has.
pub(crate) const NO_CLUSTER: u64 = 0;

/// Why a backup was not restored. Its directories are empty again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is damaged, incomplete, unreadable, or no backup at all.
    #[error("the backup cannot be used: {0}")]
    Backup(#[source] io::Error),
    /// A directory cannot be used for a new log.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The checkpoint store cannot be created.
    #[error("cannot create the checkpoint store: {0}")]
    Store(#[source] io::Error),
    /// The state could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// A restored backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RestoredBackup {
    /// ID of the cluster from which the backup is.
    pub source: u64,
    /// The last slot in the backup. The new cluster continues after it.
    pub slot: Slot,
}

/// Writes a backup into the empty directories `members`. `random` returns random numbers other
/// than 0.
///
/// [`crate::Handle::init`] then creates a new cluster with the state of the backup. Its other
/// members may have an empty directory or the same backup.
///
/// # Errors
/// [`RestoreError`].
pub fn restore(
    backup: impl Read,
    members: &[LogOptions],
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    restore_into(backup, members.iter().cloned().map(NewLog::create), random)
}

/// As [`restore`], into logs on any medium, for the simulator.
///
/// # Errors
/// [`RestoreError`].
#[doc(hidden)]
pub fn restore_into(
    backup: impl Read,
    members: impl Iterator<Item = Result<NewLog, OpenError>>,
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    restore_image(BlockStream::new(backup).map_err(RestoreError::Backup)?, members, random)
}

/// As [`restore`], for a state from another source than a cluster. `digest` identifies the state:
/// equal digests must mean equal bytes of `view`. The new cluster continues after slot 1.
///
/// # Errors
/// [`RestoreError`].
pub fn import(
    view: CheckpointView,
    digest: u64,
    members: &[LogOptions],
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    // As those of any backup, these members are ignored.
    let voter = Member { node: NodeId(1), incarnation: Incarnation(1) };
    let configurations = Configurations::new(Configuration::of_voters(1, vec![voter]));
    let id = CheckpointId { slot: Slot(1), digest, cluster: NO_CLUSTER };
    let source = Source::new(Preamble::empty(id, configurations), view);
    let members = members.iter().cloned().map(NewLog::create);
    restore_image(Pieces { source, piece: BytesMut::new(), has_more: true }, members, random)
}

/// Reads the image of a [`Source`].
struct Pieces {
    source: Source,
    piece: BytesMut,
    has_more: bool,
}

impl Read for Pieces {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && self.has_more {
            self.has_more = self.source.next(&mut self.piece)?;
        }
        (&mut self.piece).reader().read(into)
    }
}

fn restore_image(
    image: impl Read,
    members: impl Iterator<Item = Result<NewLog, OpenError>>,
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    let mut logs = Vec::new();
    let restored = create(image, members, random, &mut logs);
    if restored.is_err() {
        logs.iter().for_each(NewLog::remove);
    }
    restored
}

/// Restores `machine` from a backup, and creates no replica. Checksums alone do not show that this
/// version of a program can read it. Returns the ID of the backup, and its replicated time.
///
/// # Errors
/// [`RestoreError::Backup`].
pub fn check_backup(
    backup: impl Read,
    machine: &mut dyn AnyStateMachine,
) -> Result<(CheckpointId, u64), RestoreError> {
    let mut image = BlockStream::new(backup).map_err(RestoreError::Backup)?;
    let preamble = read_preamble(&mut image).map_err(RestoreError::Backup)?;
    preamble.restore(machine, &mut image).map_err(RestoreError::Backup)?;
    Ok((preamble.head.id, preamble.head.machine_time_ms()))
}

/// Reads a backup to its end and verifies its checksums. `inspect` gets the state machine's bytes,
/// and may read any number of them. Returns the ID of the backup, and its replicated time.
///
/// # Errors
/// The error of `backup` or `inspect`, or one that describes the corruption.
pub fn verify_backup(
    backup: impl Read,
    inspect: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<(CheckpointId, u64)> {
    let mut image = BlockStream::new(backup)?;
    let head = read_preamble(&mut image)?.head;
    inspect(&mut image)?;
    io::copy(&mut image, &mut io::sink())?;
    Ok((head.id, head.machine_time_ms()))
}

fn create(
    mut image: impl Read,
    members: impl Iterator<Item = Result<NewLog, OpenError>>,
    random: impl Fn() -> u64,
    logs: &mut Vec<NewLog>,
) -> Result<RestoredBackup, RestoreError> {
    for log in members {
        logs.push(log?);
    }

    let head = read_head(&mut image).map_err(RestoreError::Backup)?;
    let source = head.id.cluster;
    let id = CheckpointId { cluster: NO_CLUSTER, ..head.id };
    copy_state(image, &Head { id, ..head }, logs)?;

    for log in logs {
        log.finish(Incarnation(random()), id.slot.next())?;
    }
    Ok(RestoredBackup { source, slot: id.slot })
}

/// Installs the rest of the image, with another head, as a checkpoint of each log.
fn copy_state(mut image: impl Read, head: &Head, logs: &[NewLog]) -> Result<(), RestoreError> {
    let stores = logs.iter().map(|log| log.checkpoints().map_err(RestoreError::Store));
    let mut stores = stores.collect::<Result<Vec<CheckpointStore>, _>>()?;
    let writers = stores.iter_mut().map(|store| store.create(head.id));
    let mut writers = writers.collect::<Result<Vec<_>, _>>()?;

    let mut begin = BytesMut::new();
    head.put(&mut begin);
    for writer in &mut writers {
        writer.write(&begin)?;
    }

    let mut buffer = vec![0; BLOCK_BYTES];
    loop {
        let count = image.read(&mut buffer).map_err(RestoreError::Backup)?;
        if count == 0 {
            break;
        }
        for writer in &mut writers {
            writer.write(&buffer[..count])?;
        }
    }

    for (store, writer) in stores.iter_mut().zip(writers) {
        // The log is empty: it begins after the checkpoint.
        store.install(writer.finish()?, head.id.slot.next())?;
    }
    Ok(())
}
