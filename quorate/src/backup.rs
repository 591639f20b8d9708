//! Verifying, loading and restoring backups.
//!
//! A running replica writes a backup with [`crate::Handle::backup`]. The functions in this module
//! work on the resulting file and don't need a running replica.

use crate::builder::SHARD_SEGMENT_BYTES;
use crate::{ApplicationIdentity, Builder, StartError, random};
pub use quorate_pmem_log::CheckpointId;
use quorate_pmem_log::{BlockStream, LogOptions};
use quorate_replica::{AnyStateMachine, CheckpointView};
pub use quorate_replica::{BackupError, CheckpointTaken, RestoreError, RestoredBackup};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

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
pub fn verify_with(
    backup: impl Read,
    inspect: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<Source> {
    quorate_replica::verify_backup(backup, inspect).map(Source::of)
}

/// Reads only the start of a backup, and returns its source and the application that wrote it.
///
/// # Errors
/// Fails if reading from `backup` fails, or if its start is truncated or corrupt.
#[doc(hidden)]
pub fn identify(
    backup: impl Read,
    candidate: Option<&dyn AnyStateMachine>,
) -> io::Result<(Source, ApplicationIdentity)> {
    let (source, application) = quorate_replica::identify_backup(backup, candidate)?;
    Ok((Source::of(source), application))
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

/// Creates or replaces `path`, atomically and durably, with a private file that `write` fills with
/// a backup: `write_file(path, |file| handle.backup(file))`.
///
/// # Errors
/// Fails if `write` or [`check_replacement`] does, or if the file cannot be written. An existing
/// file is then unchanged.
pub fn write_file<T, E: From<io::Error>>(
    path: impl AsRef<Path>,
    write: impl FnOnce(&File) -> Result<T, E>,
) -> Result<T, E> {
    let path = path.as_ref();
    // The rename would replace a device or a pipe instead of writing to it.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        let why = "it exists, but is not a regular file; choose another path";
        return Err(io::Error::other(why).into());
    }
    let partial = path.with_added_extension(format!("{:x}.partial", random()));
    // An unnamed file disappears in a crash, but not every file system supports O_TMPFILE, and
    // naming it later needs /proc (open(2)).
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let unnamed = rustix::fs::open(path.with_file_name("."), flags, Mode::from(0o600)).ok();
    let link = unnamed.as_ref().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
    let (file, link) = match unnamed.zip(link).filter(|(_, link)| Path::new(link).exists()) {
        Some((file, link)) => (File::from(file), Some(link)),
        None => (
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&partial)?,
            None,
        ),
    };
    let outcome = write(&file).and_then(|written| {
        file.sync_all()?;
        (&file).rewind()?;
        check_replacement(path, &file)?;
        if let Some(link) = link {
            rustix::fs::linkat(CWD, link, CWD, &partial, AtFlags::SYMLINK_FOLLOW)
                .map_err(io::Error::from)?;
        }
        fs::rename(&partial, path)?;
        File::open(path.with_file_name("."))?.sync_all()?;
        Ok(written)
    });
    outcome.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Checks that nothing is lost if the backup `new` replaces the file at `path`. Write a backup to a
/// temporary file, and call this before you rename it.
///
/// # Errors
/// Fails with [`io::ErrorKind::AlreadyExists`] unless the file is absent, is empty, or is an older
/// backup of the same cluster. In particular, a new, empty cluster's backup never replaces that of
/// a cluster that was lost. Also fails if either file cannot be read.
pub fn check_replacement(path: &Path, new: impl Read) -> io::Result<()> {
    check_replacement_with(path, new, |backup| Ok(BlockStream::new(backup)?.id()))
}

/// Like [`check_replacement`], for backups in another format, which `identify` reads.
///
/// # Errors
/// See [`check_replacement`].
pub fn check_replacement_with(
    path: &Path,
    mut new: impl Read,
    identify: fn(&mut dyn Read) -> io::Result<CheckpointId>,
) -> io::Result<()> {
    let old = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        // Opening a pipe would block.
        Ok(found) if !found.is_file() => None,
        Ok(found) if found.len() == 0 => return Ok(()),
        Ok(_) => identify(&mut File::open(path)?).ok(),
    };
    let what = match old {
        None => "is not a backup in this format, or is corrupt".to_owned(),
        Some(old) => match identify(&mut new)? {
            new if new.cluster != old.cluster => format!(
                "is a backup of cluster {:016x}, whereas this is cluster {:016x}",
                old.cluster, new.cluster
            ),
            // A replay can stop within a slot, so an equal slot is not enough.
            new if new.slot > old.slot || new == old => return Ok(()),
            new => format!(
                "may have writes that this backup lacks (it ends at slot {}, and this one at {})",
                old.slot, new.slot
            ),
        },
    };
    Err(io::Error::new(
        io::ErrorKind::AlreadyExists,
        format!("the existing file {what}, so it was kept. Move it away, or choose another path"),
    ))
}

/// Like [`Builder::restore`], but restores several replicas on the same host while reading the
/// backup only once.
///
/// # Errors
/// Fails if the backup is corrupt or one of the directories cannot be used. In that case, all the
/// directories are left empty.
pub fn restore(mut backup: impl Read, replicas: &[Builder]) -> Result<RestoredBackup, StartError> {
    let mut logs = directories(replicas)?;
    let mut start = Recorded { input: &mut backup, bytes: Vec::new() };
    // A log keeps its segment size, so a shard's backup in a shard's directory needs a shard's.
    let is_for_shard = |log: &LogOptions| {
        log.directory.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"shard-"))
    };
    if logs.iter().any(is_for_shard)
        && identify(&mut start, None).map_err(RestoreError::Backup)?.1.shard.is_some()
    {
        for (log, replica) in logs.iter_mut().zip(replicas) {
            log.segment_bytes = replica.segment_bytes.unwrap_or(SHARD_SEGMENT_BYTES);
        }
    }
    let start = start.bytes;
    Ok(quorate_replica::restore(start.chain(backup), &logs, random)?)
}

/// A reader that keeps what it has read.
struct Recorded<R> {
    input: R,
    bytes: Vec<u8>,
}

impl<R: Read> Read for Recorded<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.input.read(into).inspect(|count| self.bytes.extend_from_slice(&into[..*count]))
    }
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
