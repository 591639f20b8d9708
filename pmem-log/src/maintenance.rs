//! Background maintenance, which prepares the next segment and removes trimmed ones.
//!
//! Both jobs are slow. Creating a segment syncs the file and its directory. Removing a file takes
//! about as long as writing it, because the kernel frees its pages one by one (20 ms for 64 MiB of
//! page cache), and a checkpoint trims many segments at once. If the log's thread did this work, it
//! could not write any records in the meantime. Use [`Maintenance`] to move the work to a
//! background thread.

use crate::segments::SegmentAllocator;
use std::mem;
use std::sync::Arc;

/// Background maintenance of one log. See [`crate::Log::maintenance`].
#[derive(Clone, Debug)]
pub struct Maintenance {
    allocator: Arc<SegmentAllocator>,
}

impl Maintenance {
    pub(crate) fn new(
        allocator: Arc<SegmentAllocator>,
        notify: Arc<dyn Fn() + Send + Sync>,
    ) -> Self {
        allocator.pending().notify = Some(notify);
        Self { allocator }
    }

    /// Whether there is work.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let pending = self.allocator.pending();
        pending.prepare_segment || !pending.removals.is_empty() || pending.has_surplus_spares
    }

    /// Prepares the next segment, if it is missing. Returns whether it was missing.
    ///
    /// Call this promptly, or the log's thread has to create the segment itself once the current
    /// one is full. Errors are only logged, because they recur, and are reported, when the segment
    /// is needed.
    pub fn prepare(&self) -> bool {
        if !mem::take(&mut self.allocator.pending().prepare_segment) {
            return false;
        }

        loop {
            match self.allocator.prepare() {
                Ok(true) => {}
                Ok(false) => return true,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot preallocate the next log segment; will try again when it is \
                         needed. Check the disk and its free space"
                    );
                    return true;
                }
            }
        }
    }

    /// Recycles or removes one trimmed segment. Returns the bytes that this freed, or `None` if
    /// there was nothing to do.
    ///
    /// This is not urgent: the log removes trimmed segments itself when the medium is full, and the
    /// next time it is opened.
    pub fn remove_one(&self) -> Option<u64> {
        self.allocator.remove_pending()
    }
}
