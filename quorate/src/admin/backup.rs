//! Streams a backup.
//!
//! # Why a backup consists of checkpoint blocks
//!
//! A backup must contain every acknowledged write, and must not pause the cluster. Exporting a
//! stopped replica is not good enough, because the others may have acknowledged writes without it.
//!
//! Each block already has a checksum, an index and a running checksum of the whole image, and the
//! last block is marked. We can therefore detect corruption, truncation and unrelated files without
//! a separate backup format. We read the blocks from a checkpoint on disk instead of streaming a
//! view of the state, because a view would stay in memory for as long as the slowest client takes.

use super::Error;
use crate::{Bytes, Handle};
use std::io::{self, Write};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// How often to report the checkpoint's size.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type PartSender = mpsc::Sender<Result<BackupPart, Error>>;

/// A backup that is being taken. Dropping it cancels the backup.
#[derive(Debug)]
pub struct Backup(mpsc::Receiver<Result<BackupPart, Error>>);

/// The next part of a [`Backup`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupPart {
    /// The size of the backup, which grows while the replica is writing it. This arrives every
    /// second, so it also shows that the replica is alive.
    Size(u64),
    /// The next bytes. Together they are what [`Handle::backup`] writes.
    Bytes(Bytes),
}

impl Backup {
    /// Returns the next part, or `None` after the last one. Check the result with
    /// [`verify`](crate::backup::verify) before you rely on it.
    ///
    /// # Errors
    /// If the backup has failed. The parts so far cannot be restored.
    pub async fn next(&mut self) -> Result<Option<BackupPart>, Error> {
        self.0.recv().await.transpose()
    }

    /// One part is sent while the next one is read.
    pub(super) fn channel() -> (PartSender, Self) {
        let (parts, receiver) = mpsc::channel(1);
        (parts, Self(receiver))
    }

    pub(super) fn start(replica: &Handle) -> Self {
        let (parts, backup) = Self::channel();
        let replica = replica.clone();
        tokio::spawn(async move {
            if let Err(reason) = send(replica, &parts).await {
                let _ = parts.send(Err(Error::Rejected(reason))).await;
            }
        });
        backup
    }
}

async fn send(replica: Handle, parts: &PartSender) -> Result<(), String> {
    // A backup's date comes from its last slot, which may be days old in an idle cluster. This
    // check commits an empty write. We ignore its verdict, because backups must also work on a full
    // disk.
    let _ = replica.readiness().await;

    let (done, mut outcome) = oneshot::channel();
    let (source, out) = (replica.clone(), Parts(parts.clone()));
    // A runtime would wait for a blocking task, so a long checkpoint would delay a shutdown.
    quorate_ffi::thread::spawn("quorate-backup", move || drop(done.send(source.backup(out))))
        .map_err(|error| format!("cannot start a thread: {error}"))?;
    loop {
        match timeout(REPORT_INTERVAL, &mut outcome).await {
            Ok(Ok(Ok(_))) => return Ok(()),
            // Send only the cause, because the receiver already says that the backup failed.
            Ok(Ok(Err(error))) => {
                return Err(std::error::Error::source(&error).unwrap_or(&error).to_string());
            }
            Ok(Err(_)) => return Err("the backup's thread panicked".into()),
            Err(_) => {
                let checkpoints = replica.status().checkpoints;
                let size = checkpoints.taking_bytes.unwrap_or(checkpoints.newest_bytes);
                // If the receiver is gone, the backup's next write fails too.
                let _ = parts.send(Ok(BackupPart::Size(size))).await;
            }
        }
    }
}

/// Turns each write into a part.
struct Parts(PartSender);

impl Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = BackupPart::Bytes(Bytes::copy_from_slice(bytes));
        self.0.blocking_send(Ok(part)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
