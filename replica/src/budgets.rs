//! [`Budgets`], the resources that the replicas of a host divide among themselves.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// A host's memory for events, its bandwidth for checkpoints, and its disk space.
#[derive(Debug)]
pub struct Budgets {
    event_bytes: usize,
    replicas: AtomicUsize,
    /// When the checkpoint bytes that have been moved so far are paid for.
    paid_at: Mutex<Instant>,
    /// The disk space that all replicas need for their next checkpoints.
    reserved_bytes: AtomicU64,
}

impl Budgets {
    /// `event_bytes` is the limit for all replicas together.
    #[must_use]
    pub fn new(event_bytes: usize) -> Arc<Self> {
        let (replicas, reserved_bytes) = Default::default();
        let paid_at = Mutex::new(Instant::now());
        Arc::new(Self { event_bytes, replicas, paid_at, reserved_bytes })
    }

    /// One replica's share of the memory for events.
    pub(crate) fn event_bytes_each(&self) -> usize {
        self.event_bytes / self.replicas.load(Relaxed).max(1)
    }

    /// How long to wait after a step that would need `pause` if it had all the bandwidth.
    pub(crate) fn queue_for(&self, pause: Duration) -> Duration {
        let (now, mut paid_at) = (Instant::now(), self.paid_at.lock());
        *paid_at = now.max(*paid_at) + pause;
        *paid_at - now
    }
}

/// A replica's part in the budgets, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    budgets: Arc<Budgets>,
    reserved_bytes: u64,
}

impl Claim {
    pub(crate) fn new(budgets: &Arc<Budgets>) -> Self {
        budgets.replicas.fetch_add(1, Relaxed);
        Self { budgets: Arc::clone(budgets), reserved_bytes: 0 }
    }

    /// Changes this replica's reserve on the disk. Returns that of all the others.
    pub(crate) fn reserve(&mut self, bytes: u64) -> u64 {
        let before = std::mem::replace(&mut self.reserved_bytes, bytes);
        self.budgets.reserved_bytes.fetch_add(bytes.wrapping_sub(before), Relaxed) - before
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.reserve(0);
        self.budgets.replicas.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_ends_with_its_replica() {
        let budgets = Budgets::new(100);
        let [mut one, mut other] = [(); 2].map(|()| Claim::new(&budgets));
        assert_eq!([one.reserve(30), other.reserve(5), one.reserve(10)], [0, 30, 5]);
        assert_eq!((other.reserve(5), budgets.event_bytes_each()), (10, 50));
        drop(one);
        assert_eq!((other.reserve(5), budgets.event_bytes_each()), (0, 100));
    }

    #[test]
    fn pauses_add_up() {
        let (budgets, hour) = (Budgets::new(0), Duration::from_hours(1));
        assert_eq!(budgets.queue_for(hour), hour);
        assert!(budgets.queue_for(hour) > hour * 3 / 2);
    }
}
