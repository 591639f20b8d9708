//! The memory of replies that wait for their clients, limited over all connections.

use crate::statistics::{ReplyMemory, Statistics};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum size of all replies that wait for clients.
const LIMIT_BYTES: usize = 256 << 20;
/// The replies to a batch are not counted up to this size.
const UNCOUNTED_BYTES: usize = 64 << 10;

impl ReplyMemory {
    /// Whether the replies to a batch can be kept. They may take half of what is free, so that a
    /// few slow clients leave room for the others.
    pub(crate) fn fits(&self, bytes: usize) -> bool {
        bytes <= UNCOUNTED_BYTES || fits(self.0.load(Ordering::Relaxed), bytes)
    }
}

fn fits(used: usize, bytes: usize) -> bool {
    bytes <= (LIMIT_BYTES - used) / 2
}

/// A part of [`ReplyMemory`], free again when this is dropped.
#[derive(Debug)]
pub(crate) struct Reserved {
    statistics: Arc<Statistics>,
    bytes: usize,
}

impl Reserved {
    /// Reserves memory for the replies to a batch, if there is enough.
    pub(crate) fn new(statistics: &Arc<Statistics>, bytes: usize) -> Option<Self> {
        let bytes = if bytes <= UNCOUNTED_BYTES { 0 } else { bytes };
        if bytes > 0 {
            let add = |used| fits(used, bytes).then(|| used + bytes);
            let used = &statistics.replies.0;
            used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        }
        Some(Self { statistics: Arc::clone(statistics), bytes })
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.statistics.replies.0.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_clients_leave_room_for_others() {
        let statistics = Arc::<Statistics>::default();
        let reserve = |bytes| Reserved::new(&statistics, bytes);
        let slow: Vec<_> = std::iter::from_fn(|| reserve(64 << 20)).take(10).collect();
        assert!((2..4).contains(&slow.len()), "{} large replies", slow.len());

        assert!(reserve(1 << 20).is_some() && reserve(UNCOUNTED_BYTES).is_some());
        drop(slow);
        assert!(statistics.replies.fits(LIMIT_BYTES / 2), "everything is free again");
    }
}
