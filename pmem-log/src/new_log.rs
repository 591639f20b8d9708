//! [`NewLog`], which creates a log that starts from a checkpoint.

use crate::api::LogOptions;
use crate::checkpoint::CheckpointStore;
use crate::error::OpenError;
use crate::medium::{Medium, open_medium};
use crate::recovery::{check_unused, create_superblock};
use quorate_consensus::{Incarnation, Slot};
use std::sync::Arc;

/// A log that is being created from a backup.
///
/// The superblock is written last. Until then [`crate::Log::open`] rejects the directory, because
/// it contains a checkpoint.
#[derive(Debug)]
pub struct NewLog {
    medium: Arc<dyn Medium>,
    options: LogOptions,
}

impl NewLog {
    /// Creates and locks the directory.
    ///
    /// # Errors
    /// If the directory is in use or not empty, or for any of the reasons that [`crate::Log::open`]
    /// fails.
    pub fn create(options: LogOptions) -> Result<Self, OpenError> {
        Self::create_on(open_medium(options.medium, &options.directory)?, options)
    }

    /// Creates the log on `medium`, for simulators.
    ///
    /// # Errors
    /// If the medium is not empty.
    pub fn create_on(medium: Arc<dyn Medium>, options: LogOptions) -> Result<Self, OpenError> {
        let names = medium.names().map_err(|source| OpenError::Io {
            action: "list",
            path: options.directory.clone(),
            source,
        })?;
        if names.iter().any(|name| name == crate::superblock::NAME) {
            return Err(OpenError::Exists { directory: options.directory });
        }
        check_unused(&medium, &names)?;
        Ok(Self { medium, options })
    }

    /// The log's checkpoint store. You must install a checkpoint before calling [`NewLog::finish`].
    ///
    /// # Errors
    /// If a system call fails.
    pub fn checkpoints(&self) -> std::io::Result<CheckpointStore> {
        CheckpointStore::open(Arc::clone(&self.medium), 1)
    }

    /// Completes the log. It is durable when this returns, but does not belong to a cluster yet.
    ///
    /// `first` is the slot after the checkpoint. The superblock records it, so that a directory
    /// that loses the checkpoint is not mistaken for an empty one.
    ///
    /// # Errors
    /// Same as [`crate::Log::open`].
    pub fn finish(&self, incarnation: Incarnation, first: Slot) -> Result<(), OpenError> {
        create_superblock(&self.medium, &self.options, incarnation, first).map(drop)
    }

    /// Removes everything from the directory, complete or not.
    pub fn remove(&self) {
        // Once the superblock is gone, the directory is rejected no matter what else is left in it.
        let names = self.medium.names().unwrap_or_default();
        for name in names.iter().rev() {
            let _ = self.medium.remove(name);
        }
    }
}
