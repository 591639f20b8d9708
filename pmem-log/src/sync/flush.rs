//! A flush that the caller runs on its own thread.

use crate::medium::Area;
use crate::segments::SegmentAllocator;
use crate::sync::group::{Group, Outcome};
use crate::sync::mailbox::Mailbox;
use std::sync::Arc;
use std::time::Instant;

/// One write and one sync, from [`crate::Log::flush_in_place`]. It does not borrow the log, so that
/// another thread can use the log meanwhile.
///
/// If it is dropped, the sync thread does the work. Until it has run or is dropped, no later record
/// becomes durable, and closing the log blocks.
#[must_use]
pub struct Flush {
    /// Has one piece, in `area`. `None` after the run.
    pub(crate) group: Option<Arc<Group>>,
    pub(crate) area: Arc<dyn Area>,
    pub(crate) allocator: Arc<SegmentAllocator>,
    pub(crate) mailbox: Arc<Mailbox>,
}

impl std::fmt::Debug for Flush {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Flush").finish_non_exhaustive()
    }
}

impl Flush {
    /// Writes and syncs. [`crate::Log::durable`] reports the outcome.
    pub fn run(mut self) {
        let Some(group) = &self.group else { return };
        let begin = Instant::now();
        let result = group.write_piece(&group.pieces[0], self.area.as_ref());
        let result = result.and_then(|()| self.allocator.record_durable(group.end, group.promised));
        let nanos = u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX);

        // The log reuses the buffer once it has the only reference.
        self.group = None;
        let syncs = u64::from(result.is_ok());
        self.mailbox.publish(Outcome { made: Vec::new(), syncs, nanos, result });
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        if let Some(group) = self.group.take() {
            self.mailbox.lock().group = Some(group);
            self.mailbox.changed.notify_all();
        }
    }
}
