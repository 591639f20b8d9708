//! Work on segment files that can be done outside the log's threads.

use crate::medium::Area;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

/// A trimmed segment.
#[derive(Clone, Debug)]
pub(crate) struct Retired {
    pub(crate) number: u64,
    pub(crate) area: Arc<dyn Area>,
}

/// The queue of [`crate::Maintenance`].
#[derive(Default)]
pub(crate) struct PendingWork {
    /// Trimmed segments whose files are to be recycled or removed.
    pub(crate) removals: VecDeque<Retired>,
    /// Whether there may be more spares than the log should keep.
    pub(crate) has_surplus_spares: bool,
    /// Whether the next segment is to be prepared.
    pub(crate) prepare_segment: bool,
    /// Whether the log will need that segment so soon that maintenance must not pause.
    pub(crate) is_urgent: bool,
    /// Callback for new work. Without one the log does the work itself.
    pub(crate) notify: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for PendingWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingWork")
            .field("removals", &self.removals)
            .field("prepare_segment", &self.prepare_segment)
            .finish_non_exhaustive()
    }
}
