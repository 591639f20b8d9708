//! [`LogReader`], which reads a log's contents as recovery would find them, without modifying it.

use crate::api::{Recovered, StorageBackend};
use crate::boot::Boot;
use crate::checkpoint::CheckpointStore;
use crate::error::{LogError, OpenError};
use crate::inspect::{RecordSummary, Report, inspect_on};
use crate::medium::{FileMedium, Medium, open_read_only};
use crate::reader::EntrySource;
use crate::recovery::{self, Contents};
use quorate_consensus::{Entry, Slot};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A log that is open read-only. Unless it [is live](LogReader::is_live), it holds the directory's
/// lock, so no replica can use the directory in the meantime.
pub struct LogReader {
    medium: Arc<dyn Medium>,
    contents: Contents,
    is_live: bool,
}

impl std::fmt::Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogReader")
            .field("recovered", &self.contents.recovered)
            .finish_non_exhaustive()
    }
}

impl LogReader {
    /// Opens the log in `directory` and verifies every checksum.
    ///
    /// # Errors
    /// If the directory is not a log, cannot be read, or is in use by a replica.
    pub fn open(directory: &Path) -> Result<Self, OpenError> {
        let medium = open_read_only(directory)?;
        let contents = recovery::read_contents(&medium, Boot::current)?;
        Ok(Self { medium, contents, is_live: false })
    }

    /// Like [`LogReader::open`], but can also read a running replica's log, without disturbing it.
    ///
    /// Such a read can fail, but cannot return a wrong entry. The replica only appends records,
    /// trims whole segments and removes whole checkpoints, and a record's checksum covers its
    /// position, so a reused segment cannot be mistaken for the old one. The reader therefore sees
    /// what a crash would have left, except that both ends of the log may look corrupt.
    ///
    /// # Errors
    /// If the directory is not a log or cannot be read, or if a file is removed while we are
    /// opening the log.
    pub fn open_live(directory: &Path) -> Result<Self, OpenError> {
        let medium: Arc<dyn Medium> = match Self::open(directory) {
            Err(OpenError::Locked { .. }) => Arc::new(FileMedium::open_unlocked(directory)?),
            opened => return opened,
        };
        let contents = recovery::read_contents(&medium, Boot::current)?;
        Ok(Self { medium, contents, is_live: true })
    }

    /// Whether a replica was running in the directory when it was opened.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Like [`crate::export`]. This reads the log again.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn export(&self, each: &mut dyn FnMut(&RecordSummary, &[u8])) -> Result<Report, OpenError> {
        inspect_on(&self.medium, each)
    }

    /// Opens the log on `medium`, for simulators.
    ///
    /// # Errors
    /// If the medium has no log, or cannot be read.
    pub fn open_on(medium: Arc<dyn Medium>) -> Result<Self, OpenError> {
        let contents = recovery::read_contents(&medium, || Ok(medium.boot()))?;
        Ok(Self { medium, contents, is_live: false })
    }

    /// See [`crate::Log::first_corrupt_above`].
    #[must_use]
    pub fn first_corrupt_above(&self, slot: Slot) -> Option<Slot> {
        self.contents.index.first_corrupt(slot.next())
    }

    /// The state that a replica would recover.
    #[must_use]
    pub fn recovered(&self) -> &Recovered {
        &self.contents.recovered
    }

    /// The storage backend, according to the superblock.
    #[must_use]
    pub fn kind(&self) -> StorageBackend {
        self.contents.kind
    }

    /// The medium that holds the log.
    #[must_use]
    pub fn medium(&self) -> &Arc<dyn Medium> {
        &self.medium
    }

    /// The log's directory, as an absolute path.
    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.medium.path("").components().collect()
    }

    /// Reads entries, like [`crate::Log::read`].
    ///
    /// # Errors
    /// Same as [`crate::Log::read`].
    pub fn read(
        &self,
        first: Slot,
        bytes_max: usize,
        out: &mut Vec<Entry>,
    ) -> Result<(), LogError> {
        let Contents { geometry, segments, index, .. } = &self.contents;
        let source =
            EntrySource { geometry: *geometry, segments, index, log: None, blocking: true };
        source.read(first, bytes_max, out)
    }

    /// Opens the checkpoints that are stored with the log, read-only.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn checkpoints(&self) -> std::io::Result<CheckpointStore> {
        CheckpointStore::open_read_only(Arc::clone(&self.medium))
    }
}
