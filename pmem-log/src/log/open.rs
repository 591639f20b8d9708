//! Opens a log, and chooses the threads that do its work.

use super::{Grouped, Log, Writer};
use crate::api::{LogOptions, LogStatistics, Lsn, Needed, Recovered};
use crate::error::OpenError;
use crate::maintenance::{Maintenance, MaintenanceThread};
use crate::medium::{Medium, open_medium};
use crate::recovery::{self, Segment};
use crate::segments::{SegmentAllocator, segment_name};
use crate::sync::staging::Staging;
use crate::sync::sync_thread::{SyncDriver, SyncSteps, SyncThread};
use crate::sync::worker::Wake;
use quorate_consensus::{Incarnation, Nanos};
use std::collections::VecDeque;
use std::sync::Arc;

impl Log {
    /// Opens the log in `options.directory`, formatting the directory if it is empty.
    ///
    /// If a new log is formatted, it gets the incarnation `fresh`. An existing log keeps its
    /// segment size. `wake` is called on the sync thread whenever a sync finishes; backends without
    /// a sync thread never call it.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Result<(Self, Recovered), OpenError> {
        let medium = open_medium(options.medium, &options.directory)?;
        Self::open_on(medium, options, fresh, wake)
    }

    /// Opens the log on `medium`. `options.directory` and `options.medium` are ignored.
    ///
    /// # Errors
    /// Same as [`Log::open`].
    pub fn open_on(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> Result<(Self, Recovered), OpenError> {
        Self::open_with(medium, options, fresh, wake, SyncDriver::Thread, Needed::ALL)
    }

    /// Opens the log on `medium` without a sync thread, for simulators.
    ///
    /// The caller runs the sync thread's tasks one by one with [`SyncSteps::step`]. If the disk is
    /// full, each call to [`Log::durable`] retries the write.
    ///
    /// # Errors
    /// Same as [`Log::open`].
    pub fn open_stepped(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        steps: &SyncSteps,
    ) -> Result<(Self, Recovered), OpenError> {
        let driver = SyncDriver::Steps(steps);
        Self::open_with(medium, options, fresh, Arc::new(|| {}), driver, Needed::ALL)
    }

    /// Like [`Log::open_on`], but `driver` runs the syncs, and recovery only reads the part of the
    /// log that is `needed`.
    ///
    /// # Errors
    /// Same as [`Log::open`].
    pub fn open_with(
        medium: Arc<dyn Medium>,
        options: &LogOptions,
        fresh: Incarnation,
        wake: Arc<dyn Fn() + Send + Sync>,
        driver: SyncDriver<'_>,
        needed: Needed,
    ) -> Result<(Self, Recovered), OpenError> {
        let steps = match driver {
            SyncDriver::Steps(steps) => Some(steps),
            SyncDriver::Thread | SyncDriver::Executor(_) => None,
        };

        let opened = recovery::open(&medium, options, fresh, needed)?;
        let allocator = Arc::new(opened.allocator);
        let writer = Writer::new(&medium, &allocator, &opened.segments, wake, driver)?;
        let mut log = Self {
            medium,
            geometry: opened.geometry,
            allocator,
            segments: opened.segments,
            index: opened.index,
            skipped: opened.skipped,
            writer,
            maintenance: None,
            milestone: 0,
            epoch: opened.epoch,
            end: opened.end,
            offset: opened.offset,
            batch: None,
            durable_end: opened.end,
            promised: opened.recovered.promised,
            commit_slot: opened.recovered.commit_slot,
            last_slot: opened.recovered.last_slot,
            appended: Lsn(0),
            durable: Lsn(0),
            statistics: LogStatistics::default(),
            poisoned: None,
            full: None,
            ends_in_gap: opened.recovered.end_lost,
            buggify: steps.map(|steps| steps.buggify.clone()).unwrap_or_default(),
        };

        // The first header after a gap bounds what the gap may have contained, and so determines
        // which slots count as corrupt. A gap at the end of the log has no such header yet, so
        // recovery used the current promise as the bound. We write that promise down now. If the
        // next record were a higher promise instead, the next recovery would distrust entries that
        // this one trusted, and that repair therefore never replaced.
        if log.ends_in_gap {
            // If the disk is full, the next append tries again. Any other error poisons the log,
            // and the next call reports it.
            let _ = log.repeat_promise();
        }
        Ok((log, opened.recovered))
    }

    /// Hands segment creation and removal over to a thread of the caller's choice.
    ///
    /// `notify` is called whenever [`Maintenance`] has work, from either the log's thread or its
    /// sync thread. If the caller does not get to the work in time, the log does it itself.
    pub fn maintenance(&self, notify: Arc<dyn Fn() + Send + Sync>) -> Maintenance {
        Maintenance::new(Arc::clone(&self.allocator), notify)
    }

    /// Like [`Log::maintenance`], but starts a thread whenever there is work.
    pub fn maintain_in_background(&mut self) {
        let allocator = Arc::clone(&self.allocator);
        self.maintenance.get_or_insert_with(|| MaintenanceThread::new(allocator));
    }

    /// Lets the sync thread poll for up to `limit` before it blocks, as long as that pays off.
    pub fn set_spin(&self, limit: Nanos) {
        if let Writer::Grouped(grouped) = &self.writer {
            grouped.thread.set_spin(limit);
        }
    }
}

impl Writer {
    fn new(
        medium: &Arc<dyn Medium>,
        allocator: &Arc<SegmentAllocator>,
        segments: &VecDeque<Segment>,
        wake: Wake,
        driver: SyncDriver<'_>,
    ) -> Result<Self, OpenError> {
        let current = segments.back().and_then(|last| Some((last.number, last.area.clone()?)));
        let current = match current {
            Some(current) if medium.profile().sync_thread => current,
            _ => return Ok(Self::Direct(Staging::default())),
        };
        let path = medium.path(&segment_name(current.0));
        let thread = SyncThread::start(Arc::clone(allocator), current, wake, driver)
            .map_err(|source| OpenError::Io { action: "start a thread for", path, source })?;
        let staged = Arc::default();
        Ok(Self::Grouped(Grouped { thread, staged, spare: None, flush_wanted: false }))
    }
}
