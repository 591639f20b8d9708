//! Background maintenance, which prepares the next segment and removes trimmed ones.
//!
//! Both jobs are slow, because the kernel handles a file's pages one by one. A segment can take
//! hundreds of milliseconds, during which the log's thread could not write any records.
//!
//! Another thread is not enough, though. Without preemption, the kernel runs nothing else on a CPU
//! until such a system call returns. So the work is done in small steps, with pauses in between.

mod thread;

pub(crate) use thread::MaintenanceThread;

use crate::segments::SegmentAllocator;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maintenance pauses once it has worked for this long.
const WORK_TIME: Duration = Duration::from_micros(200);
/// It then pauses for as long as it has worked, up to this limit.
const PAUSE_MAX: Duration = Duration::from_millis(4);
/// With more trimmed segments than this waiting, it does not pause.
const REMOVALS_BEHIND: usize = 4;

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

        let mut pause = self.pauses();
        loop {
            match self.allocator.prepare() {
                Ok(true) => pause(),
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
        self.allocator.remove_pending(&mut self.pauses())
    }

    /// Returns a function to call between two steps, which leaves the CPU to other threads.
    fn pauses(&self) -> impl FnMut() {
        let mut resumed_at = Instant::now();
        move || {
            let worked = resumed_at.elapsed();
            if worked >= WORK_TIME && !self.is_behind() {
                std::thread::sleep(worked.min(PAUSE_MAX));
                resumed_at = Instant::now();
            }
        }
    }

    fn is_behind(&self) -> bool {
        let pending = self.allocator.pending();
        pending.is_urgent || pending.removals.len() > REMOVALS_BEHIND
    }
}
