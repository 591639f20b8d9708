//! Writes small groups from the log's own thread, without the sync worker and without blocking.

use crate::error::{Failure, is_shortage};
use crate::medium::{Area, DirectWriter};
use crate::segments::SegmentAllocator;
use crate::sync::group::{SyncGroup, WriteResult};
use rustix::io::Errno;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

/// After a read, this many groups go through the page cache, where the next read can find them.
const CACHED_GROUPS: u32 = 1024;

/// How a direct write has ended.
pub(crate) enum Ended {
    Finished(WriteResult),
    /// The worker has to write the group instead.
    Declined,
}

#[derive(Debug)]
pub(crate) struct DirectWrites {
    writer: Box<dyn DirectWriter>,
    allocator: Arc<SegmentAllocator>,
    /// The segment that the writer has open, or `None` if it could not write to the newest one.
    segment: Option<u64>,
    is_in_flight: bool,
    /// How many more groups are left to the worker because the log is being read.
    cached_groups: u32,
}

impl DirectWrites {
    pub(crate) fn new(writer: Box<dyn DirectWriter>, allocator: Arc<SegmentAllocator>) -> Self {
        Self { writer, allocator, segment: None, is_in_flight: false, cached_groups: 0 }
    }

    /// Continues in segment `number`.
    pub(crate) fn open(&mut self, number: u64, area: &Arc<dyn Area>) -> io::Result<()> {
        let opened = self.writer.open(area);
        self.segment = opened.is_ok().then_some(number);
        opened
    }

    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.writer.descriptor()
    }

    pub(crate) fn on_read(&mut self) {
        self.cached_groups = CACHED_GROUPS;
    }

    /// Whether one write is all that `group` needs. A new segment or a new promise also takes a
    /// sync of the superblock.
    pub(crate) fn is_possible(&self, group: &SyncGroup) -> bool {
        matches!(&group.pieces[..], [piece] if Some(piece.segment) == self.segment)
            && group.len() <= self.writer.bytes_max()
            && self.allocator.has_promise(group.promised)
    }

    /// Starts to write a group for which that [is possible](Self::is_possible). Returns `false` if
    /// the worker has to.
    pub(crate) fn start(&mut self, group: &SyncGroup) -> bool {
        if self.cached_groups > 0 {
            self.cached_groups -= 1;
            return false;
        }
        let piece = &group.pieces[0];
        match self.writer.start(piece.offset, group.bytes_of(piece)) {
            Ok(()) => self.is_in_flight = true,
            Err(error) => self.give_up_segment(&error),
        }
        self.is_in_flight
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    /// Returns how the write of `group` has ended, once it has.
    pub(crate) fn poll(&mut self, group: &SyncGroup) -> Option<Ended> {
        let written = self.writer.poll()?;
        self.is_in_flight = false;
        let result = match written {
            Ok(bytes) if bytes == group.len() => {
                self.allocator.record_durable(group.end, group.promised)
            }
            // Unlike a repeated `fdatasync`, the worker's attempt cannot succeed by mistake,
            // because it writes all bytes again.
            Ok(_) => return Some(Ended::Declined),
            Err(error) if is_shortage(&error) => return Some(Ended::Declined),
            Err(error) if is_refusal(&error) => {
                self.give_up_segment(&error);
                return Some(Ended::Declined);
            }
            Err(error) => Err(Failure::of_sync(&error)),
        };
        Some(Ended::Finished(WriteResult { made: Vec::new(), syncs: 1, nanos: 0, result }))
    }

    /// Blocks until [`Self::poll`] has a result.
    pub(crate) fn wait(&mut self) {
        // If we cannot block, the caller's loop polls instead.
        if self.writer.wait().is_err() {
            std::thread::yield_now();
        }
    }

    fn give_up_segment(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot write directly to this log segment");
        self.segment = None;
    }
}

/// Whether the kernel has not attempted the write, so that the error says nothing about the disk.
fn is_refusal(error: &io::Error) -> bool {
    const REFUSALS: [Errno; 6] =
        [Errno::INVAL, Errno::OPNOTSUPP, Errno::PERM, Errno::ACCESS, Errno::CANCELED, Errno::INTR];
    Errno::from_io_error(error).is_some_and(|errno| REFUSALS.contains(&errno))
}
