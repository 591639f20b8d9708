//! Restores a backup, so that one cluster's state becomes the initial state of a new cluster.
//!
//! A backup consists of the blocks of one checkpoint (see
//! [`crate::PortRequests::checkpoint_blocks`]). The new cluster inherits the state machine, the
//! sessions and replicated time. It gets a new cluster ID, new members and new storage incarnations
//! (disk IDs), so the old and the new cluster cannot talk to each other.
//!
//! A restored directory does not belong to any cluster yet. `Handle::init` creates the cluster, and
//! needs all of its members for that (rule N8). You can therefore restore the backup on one member
//! or on several, and no replica serves clients until all members agree on which backup they start
//! from.
//!
//! Because sessions and replicated time carry over, a retried command still gets its original
//! outcome, and keys whose deadline has passed in the meantime expire with the first batch.
//!
//! # Why a restore does not create the cluster
//!
//! People who are used to etcd restore every member from the same file, while others restore just
//! one. If the restore itself created a cluster, the first habit would produce three independent
//! clusters that all serve clients. With a separate init step, both habits produce one cluster.
//!
//! # Why the superblock is written last
//!
//! The backup becomes the first checkpoint of a new log, and a log with a checkpoint cannot be
//! opened without its superblock. This ensures that a replica never starts from an interrupted
//! restore.

use crate::checkpoint::view::CheckpointView;
use crate::checkpoint::{Head, Preamble, Source, read_head, read_preamble};
use crate::identity::ApplicationIdentity;
use crate::identity::stored::check_image;
use crate::identity::unnamed::read_prefix;
use crate::state::state_machine::AnyStateMachine;
use bytes::{Buf, BytesMut};
use quorate_consensus::{Configuration, Configurations, Incarnation, Member, NodeId, Slot};
use quorate_pmem_log::{
    BLOCK_BYTES, BlockStream, CheckpointError, CheckpointId, CheckpointStore, LogOptions, NewLog,
    OpenError,
};
use std::io::{self, Read};

/// The cluster ID in a restored checkpoint. No real cluster has this ID.
pub(crate) const NO_CLUSTER: u64 = 0;

/// Why a backup could not be restored. The target directories are left empty.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is corrupt, incomplete or unreadable, or is not a backup at all.
    #[error(transparent)]
    Backup(io::Error),
    /// A directory cannot be used for a new log.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The checkpoint store cannot be created.
    #[error(
        "cannot set up checkpoint storage in the data directory: {0}. Check the disk and the file \
         permissions"
    )]
    Store(#[source] io::Error),
    /// The state could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// A restored backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RestoredBackup {
    /// The ID of the cluster that the backup was taken from.
    pub source: u64,
    /// The last slot in the backup. The new cluster continues after it.
    pub slot: Slot,
}

/// Restores a backup into the empty directories in `members`. `random` must return nonzero random
/// numbers.
///
/// Afterwards, call [`crate::Handle::init`] to create a new cluster with the backup's state. Each
/// of the other members may have an empty directory or the same backup.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(
    backup: impl Read,
    members: &[LogOptions],
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    restore_into(backup, members.iter().cloned().map(NewLog::create), random)
}

/// Like [`restore`], for logs on any storage backend. The simulator uses this.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_into(
    backup: impl Read,
    members: impl Iterator<Item = Result<NewLog, OpenError>>,
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    restore_image(BlockStream::new(backup).map_err(RestoreError::Backup)?, members, random)
}

/// Like [`restore`], but for a state that does not come from a Quorate cluster. `digest` identifies
/// the state, so equal digests must mean that `view` writes equal bytes. The new cluster continues
/// after slot 1, with `version` as its application version.
///
/// # Errors
/// See [`RestoreError`].
pub fn import(
    view: CheckpointView,
    version: u32,
    digest: u64,
    members: &[LogOptions],
    random: impl Fn() -> u64,
) -> Result<RestoredBackup, RestoreError> {
    // These members are ignored, as they are in any backup.
    let voter = Member { node: NodeId(1), incarnation: Incarnation(1) };
    let mut configuration = Configuration::of_voters(1, vec![voter]);
    configuration.application_version = version;
    let configurations = Configurations::new(configuration);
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

/// Restores a backup into `machine` without creating a replica. Use this to confirm that the
/// current binary can read the backup, which checksums alone do not show. Returns the backup's ID
/// and its replicated time.
///
/// # Errors
/// Fails with [`RestoreError::Backup`].
pub fn check_backup(
    backup: impl Read,
    machine: &mut dyn AnyStateMachine,
) -> Result<(CheckpointId, u64), RestoreError> {
    let mut image = BlockStream::new(backup).map_err(RestoreError::Backup)?;
    let preamble = read_preamble(&mut image).map_err(RestoreError::Backup)?;
    let prefix = read_prefix(&mut image).map_err(RestoreError::Backup)?;
    check_image(&preamble, &prefix, (&machine.identity(), machine), "the backup")
        .map_err(|mismatch| RestoreError::Backup(mismatch.into()))?;
    let mut image = Read::chain(&prefix[..], image);
    preamble.restore(machine, &mut image).map_err(RestoreError::Backup)?;
    Ok((preamble.head.id, preamble.head.machine_time_ms()))
}

/// Reads the start of a backup. Returns its ID and replicated time, and the application that has
/// written it. See [`ApplicationIdentity::of_log`] for `candidate`.
///
/// # Errors
/// Returns the error from `backup`, or an error that describes the corruption.
pub fn identify_backup(
    backup: impl Read,
    candidate: Option<&dyn AnyStateMachine>,
) -> io::Result<((CheckpointId, u64), ApplicationIdentity)> {
    let mut image = BlockStream::new(backup)?;
    let preamble = read_preamble(&mut image)?;
    let application =
        ApplicationIdentity::of_image(&preamble, &read_prefix(&mut image)?, candidate);
    Ok(((preamble.head.id, preamble.head.machine_time_ms()), application))
}

/// Reads a backup to the end and verifies its checksums. `inspect` receives the state machine's
/// bytes, and may read as much of them as it likes. Returns the backup's ID and its replicated
/// time.
///
/// # Errors
/// Returns the error from `backup` or `inspect`, or an error that describes the corruption.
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
    // This is how the new cluster learns which one it replaces (rule N11).
    copy_state(image, &Head { id, entered: source, ..head }, logs)?;

    for log in logs {
        log.finish(Incarnation(random()), id.slot.next())?;
    }
    Ok(RestoredBackup { source, slot: id.slot })
}

/// Installs the rest of the image, with `head` as its new head, as a checkpoint in each log.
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
