//! [`Deadlines`] expires the leases that have no session.
//!
//! A lease gets none before protocol version 4, or while the cluster has its limit of sessions.
//! These rules must not change, because logs of earlier versions have to give the same replies. A
//! new application needs none of this.

use crate::proto::StoredLease;
use imbl::OrdSet;

/// While any lease exists, the leader commits a timestamp at least this often. A much longer gap
/// between two timestamps therefore means that there was an outage.
const TICK_MS: u64 = 250;
const OUTAGE_MS: u64 = 1_000;
/// Extra time for clients to reconnect after an outage. etcd allows one election timeout for this.
const RECONNECT_MS: u64 = 1_000;

#[derive(Clone, Default)]
pub(crate) struct Deadlines {
    /// Deadline and ID of each lease without a session.
    queue: OrdSet<(u64, i64)>,
    /// The latest timestamp.
    pub(crate) time_ms: u64,
    /// When clients were able to renew again after the last outage.
    pub(crate) resumed_ms: u64,
}

impl Deadlines {
    pub(crate) fn insert(&mut self, lease: &StoredLease) {
        if !lease.has_session {
            self.queue.insert((lease.deadline_ms, lease.id));
        }
    }

    pub(crate) fn remove(&mut self, lease: &StoredLease) {
        self.queue.remove(&(lease.deadline_ms, lease.id));
    }

    pub(crate) fn next_ms(&self) -> Option<u64> {
        let (deadline_ms, _) = *self.queue.get_min()?;
        Some(deadline_ms.min(self.time_ms + TICK_MS))
    }

    pub(crate) fn advance(&mut self, time_ms: u64, has_leases: bool) {
        if has_leases && time_ms > self.time_ms + OUTAGE_MS {
            self.resumed_ms = time_ms + RECONNECT_MS;
        }
        self.time_ms = time_ms;
    }

    /// The first `count_max` leases whose deadline has passed.
    pub(crate) fn passed(&self, count_max: usize) -> Vec<i64> {
        self.queue.range(..=(self.time_ms, i64::MAX)).take(count_max).map(|(_, id)| *id).collect()
    }

    /// Clients can't renew during an outage, so every lease gets its full TTL again afterwards. A
    /// lease with a session may last longer than this.
    pub(crate) fn end_ms(&self, lease: &StoredLease) -> u64 {
        lease.deadline_ms.max(self.resumed_ms + 1_000 * lease.seconds as u64)
    }

    pub(crate) fn set_time_back(&mut self, by_ms: u64) {
        self.time_ms = self.time_ms.saturating_sub(by_ms);
        self.resumed_ms = self.resumed_ms.saturating_sub(by_ms);
    }
}
