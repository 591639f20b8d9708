//! The state that a replica stores in its log's superblock.

use super::Log;
use crate::api::Diverged;
use crate::error::Failure;
use crate::error::{LogError, is_shortage};
use crate::format::{FORMAT_NEWEST, FORMAT_OLDEST};
use crate::superblock::BOOTSTRAP_RECORD_BYTES_MAX;
use bytes::Bytes;
use quorate_consensus::{Incarnation, Slot};

impl Log {
    /// The format that the log is stored in. This may wait for a write of the superblock.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.allocator.superblock().current.format
    }

    /// Switches the log to `format`, after which releases that don't read that format refuse it.
    /// The change is atomic, and durable when this returns. Existing segments keep their format.
    ///
    /// A log without a bootstrap record can also switch to an older format, to match the cluster
    /// that it joins. Any other log ignores that.
    ///
    /// # Errors
    /// [`LogError::Full`]: retry later; appends are not affected. [`LogError::Poisoned`].
    ///
    /// # Panics
    /// If this release cannot write `format`.
    pub fn migrate(&mut self, format: u32) -> Result<(), LogError> {
        assert!((FORMAT_OLDEST..=FORMAT_NEWEST).contains(&format), "log format {format}");
        self.check()?;
        let written = {
            let mut store = self.allocator.superblock();
            let before = store.current.format;
            if format == before || format < before && store.current.bootstrap_record.is_some() {
                return Ok(());
            }
            store.current.format = format;
            store.write().inspect_err(|_| store.current.format = before)
        };
        written.map_err(|error| self.fail_unless_full(&error))
    }

    /// Stores the bootstrap record of the cluster. It is durable when this returns. Storing the
    /// same record again has no effect.
    ///
    /// # Errors
    /// [`LogError::OtherBootstrapRecord`] if a different record is stored,
    /// [`LogError::BootstrapRecordTooLarge`], or any error of [`Log::append`].
    pub fn set_bootstrap_record(&mut self, record: Bytes) -> Result<(), LogError> {
        self.check()?;
        let bytes = record.len();
        let bytes_max = BOOTSTRAP_RECORD_BYTES_MAX;
        if bytes > bytes_max {
            return Err(LogError::BootstrapRecordTooLarge { bytes, bytes_max });
        }

        let written = {
            let mut store = self.allocator.superblock();
            match &store.current.bootstrap_record {
                Some(stored) if *stored == record => return Ok(()),
                Some(_) => return Err(LogError::OtherBootstrapRecord),
                None => store.current.bootstrap_record = Some(record),
            }
            store.write()
        };

        written.map_err(|error| self.fail(&Failure::of_sync(&error)))
    }

    /// Replaces the bootstrap record, so that the directory belongs to another cluster. Use this
    /// only to recover from a permanent loss of quorum.
    ///
    /// # Errors
    /// Same as [`Log::set_bootstrap_record`].
    pub fn replace_bootstrap_record(&mut self, record: Bytes) -> Result<(), LogError> {
        self.check()?;
        let former = self.allocator.superblock().current.bootstrap_record.take();
        // If this fails, the next write of the superblock must still contain the old record.
        self.set_bootstrap_record(record)
            .inspect_err(|_| self.allocator.superblock().current.bootstrap_record = former)
    }

    /// Records that a checkpoint replaced the entries below `first`, so that this is known even if
    /// the checkpoint is lost ([`Recovered::valid_from`](crate::Recovered::valid_from)). Durable
    /// when this returns.
    ///
    /// # Errors
    /// [`LogError::Full`]: retry later; appends are not affected. [`LogError::Poisoned`].
    pub fn supersede_below(&mut self, first: Slot) -> Result<(), LogError> {
        self.check()?;
        let written = {
            let mut store = self.allocator.superblock();
            let before = store.current.valid_from;
            if first <= before {
                return Ok(());
            }
            store.current.valid_from = first;
            store.write().inspect_err(|_| store.current.valid_from = before)
        };
        written.map_err(|error| self.fail_unless_full(&error))
    }

    fn fail_unless_full(&mut self, error: &std::io::Error) -> LogError {
        match Failure::of_write(error) {
            Failure::Full(what) => LogError::Full { what },
            failure => self.fail(&failure),
        }
    }

    /// Gives the log a new storage incarnation and returns it. The records are kept, and the change
    /// is durable when this returns. The incarnation is derived from `random`, because a counter
    /// would be rolled back along with the directory.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn renew_incarnation(&mut self, random: u32) -> Result<Incarnation, LogError> {
        self.check()?;
        let written = {
            let mut store = self.allocator.superblock();
            store.current.renewals = store.current.renewals.wrapping_add(random.max(1));
            store.write().map(|()| store.current.identity().incarnation)
        };
        written.map_err(|error| self.fail(&Failure::of_sync(&error)))
    }

    /// Records whether the state built from this log has diverged. That is durable when this
    /// returns.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn set_diverged(&mut self, diverged: Option<Diverged>) -> Result<(), LogError> {
        self.check()?;
        let written = {
            let mut store = self.allocator.superblock();
            store.current.diverged = diverged;
            store.write()
        };
        written.map_err(|error| self.fail(&Failure::of_sync(&error)))
    }

    /// Records that everything lost to corruption has been restored, so that the next open does not
    /// report it again. All replacement entries must already be durable. If the disk is full, the
    /// next write of the superblock records it instead.
    ///
    /// From now on the log ends at `last_slot`. The repair has found all entries above it, lost or
    /// intact, to be obsolete. They are gone for good once the next flush is durable.
    ///
    /// # Errors
    /// [`LogError::Poisoned`].
    pub fn mark_repaired(&mut self, last_slot: Slot) -> Result<(), LogError> {
        self.check()?;
        if last_slot < self.last_slot {
            self.truncate(last_slot)?;
        }
        let written = {
            let mut store = self.allocator.superblock();
            store.current.repaired = self.durable_end;
            store.current.end_lost = false;
            store.write()
        };
        match written {
            Err(error) if is_shortage(&error) => {
                tracing::warn!(
                    %error,
                    "the log is repaired, but that could not be recorded on disk yet; if the \
                     replica restarts first, it will repeat the repair"
                );
                Ok(())
            }
            written => written.map_err(|error| self.fail(&Failure::of_sync(&error))),
        }
    }
}
