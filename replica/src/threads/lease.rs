//! The lease of a leader, as threads of clients see it (rule R14).

use super::atomic::{AtomicU64, Ordering, fence};
use quorate_consensus::{Nanos, Slot};

/// The end of the lease, the commit slot and the applied slot. The thread that runs the turns
/// writes them, and any thread reads them.
#[derive(Debug, Default)]
pub(crate) struct PublishedLease {
    /// In nanoseconds of the replica's clock; 0 without a lease.
    until: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
}

impl PublishedLease {
    /// Must precede everything that shows `committed` to another process. The lease is stored last:
    /// a reader that sees it also sees the commit slot.
    pub(crate) fn publish(&self, until: Option<Nanos>, committed: Slot) {
        let until = until.map_or(0, |until| until.0);
        let is_changed = self.committed.load(Ordering::Relaxed) != committed.0
            || self.until.load(Ordering::Relaxed) != until;

        self.committed.store(committed.0, Ordering::Release);
        self.until.store(until, Ordering::Release);
        if is_changed {
            // Orders the stores before writes to a device, too.
            fence(Ordering::SeqCst);
        }
    }

    /// The state machine includes all slots up to `slot`.
    pub(crate) fn on_applied(&self, slot: Slot) {
        self.applied.store(slot.0, Ordering::Release);
    }

    /// Returns the applied slot if the state may be read now. `is_before` reads the clock, and
    /// compares it with the end of the lease.
    ///
    /// The order of the steps makes the read linearizable: first the end of the lease, then the
    /// clock, last the commit slot. The clock shows that the lease was valid at the first step, so
    /// no other replica had chosen a value by then, and everything acknowledged by then is at or
    /// below the published commit slot. The state includes that slot.
    pub(crate) fn readable_slot(&self, is_before: impl FnOnce(Nanos) -> bool) -> Option<Slot> {
        let until = self.until.load(Ordering::Acquire);
        if until == 0 || !is_before(Nanos(until)) {
            return None;
        }
        let committed = self.committed.load(Ordering::Acquire);
        let applied = self.applied.load(Ordering::Acquire);
        if applied < committed {
            return None;
        }
        Some(Slot(applied))
    }
}
