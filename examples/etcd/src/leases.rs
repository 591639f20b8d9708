//! [`Leases`] tracks each lease's deadline in replicated time, and the keys to delete when it
//! expires.

use crate::Result;
use crate::proto::{StoredLease, StoredLeases};
use imbl::{OrdMap, OrdSet};
use quorate::Bytes;
use tonic::Status;

/// The TTL limits that etcd has with its default timers.
const SECONDS_MIN: i64 = 2;
const SECONDS_MAX: i64 = 9_000_000_000;
/// While any lease exists, the leader commits a timestamp at least this often. A much longer gap
/// between two timestamps therefore means that there was an outage.
const TICK_MS: u64 = 250;
const OUTAGE_MS: u64 = 1_000;
/// Extra time for clients to reconnect after an outage. etcd allows one election timeout for this.
const RECONNECT_MS: u64 = 1_000;

#[derive(Clone, Default)]
pub(crate) struct Leases {
    by_id: OrdMap<i64, StoredLease>,
    /// Deadline and ID of each lease.
    deadlines: OrdSet<(u64, i64)>,
    /// A (lease ID, key) pair for every key that is attached to a lease.
    pub(crate) attached: OrdSet<(i64, Bytes)>,
    last_id: i64,
    /// The latest timestamp. The next field is the time at which clients were able to renew again
    /// after the last outage.
    time_ms: u64,
    resumed_ms: u64,
}

impl Leases {
    pub(crate) fn get(&self, id: i64) -> Result<StoredLease> {
        let missing = || Status::not_found("etcdserver: requested lease not found");
        self.by_id.get(&id).copied().ok_or_else(missing)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = i64> {
        self.by_id.keys().copied()
    }

    pub(crate) fn keys_of(&self, id: i64) -> Vec<Bytes> {
        let from = self.attached.range((id, Bytes::new())..);
        from.take_while(|(lease, _)| *lease == id).map(|(_, key)| key.clone()).collect()
    }

    /// Creates a lease. If `id` is 0, an unused ID is chosen.
    pub(crate) fn grant(&mut self, mut id: i64, seconds: i64, now_ms: u64) -> Result<StoredLease> {
        if seconds > SECONDS_MAX {
            return Err(Status::out_of_range("etcdserver: too large lease TTL"));
        }
        if self.by_id.contains_key(&id) {
            return Err(Status::failed_precondition("etcdserver: lease already exists"));
        }
        // IDs are derived from the time, with 65,536 per millisecond. That way a cluster restored
        // from a backup never reuses an ID, unless its time was set back.
        while id == 0 || self.by_id.contains_key(&id) {
            self.last_id = (self.last_id + 1).max((now_ms as i64) << 16);
            id = self.last_id;
        }
        self.insert(StoredLease { id, seconds: seconds.max(SECONDS_MIN), deadline_ms: 0 });
        self.renew(id, now_ms)
    }

    pub(crate) fn renew(&mut self, id: i64, now_ms: u64) -> Result<StoredLease> {
        let mut lease = self.get(id)?;
        lease.deadline_ms = now_ms + 1_000 * lease.seconds as u64;
        self.insert(lease);
        Ok(lease)
    }

    fn insert(&mut self, lease: StoredLease) {
        self.remove(lease.id);
        self.by_id.insert(lease.id, lease);
        self.deadlines.insert((lease.deadline_ms, lease.id));
    }

    /// Removes a lease. Its keys stay attached until the caller deletes them.
    pub(crate) fn remove(&mut self, id: i64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.deadlines.remove(&(lease.deadline_ms, id));
        }
    }

    pub(crate) fn next_deadline_ms(&self) -> Option<u64> {
        let (deadline_ms, _) = *self.deadlines.get_min()?;
        Some(deadline_ms.min(self.time_ms + TICK_MS))
    }

    pub(crate) fn advance(&mut self, time_ms: u64) {
        if !self.by_id.is_empty() && time_ms > self.time_ms + OUTAGE_MS {
            self.resumed_ms = time_ms + RECONNECT_MS;
        }
        self.time_ms = time_ms;
    }

    /// Clients can't renew during an outage, so every lease gets its full TTL again afterwards.
    pub(crate) fn end_ms(&self, lease: &StoredLease) -> u64 {
        lease.deadline_ms.max(self.resumed_ms + 1_000 * lease.seconds as u64)
    }

    /// Checks up to `count_max` deadlines that have passed, and returns the leases that have
    /// expired.
    pub(crate) fn expired(&mut self, count_max: usize) -> Vec<i64> {
        let mut ended = Vec::new();
        for (_, id) in self.deadlines.clone().range(..=(self.time_ms, i64::MAX)).take(count_max) {
            let lease = self.by_id[id];
            match self.end_ms(&lease) {
                end_ms if end_ms <= self.time_ms => ended.push(*id),
                deadline_ms => self.insert(StoredLease { deadline_ms, ..lease }),
            }
        }
        ended
    }

    pub(crate) fn set_time_back(&mut self, by_ms: u64) {
        self.time_ms = self.time_ms.saturating_sub(by_ms);
        self.resumed_ms = self.resumed_ms.saturating_sub(by_ms);
        for lease in self.by_id.clone().values() {
            let deadline_ms = lease.deadline_ms.saturating_sub(by_ms);
            self.insert(StoredLease { deadline_ms, ..*lease });
        }
    }

    /// Returns what a checkpoint needs to store. `attached` is left out because it can be rebuilt
    /// from the keys.
    pub(crate) fn stored(&self) -> StoredLeases {
        let leases = self.by_id.values().copied().collect();
        StoredLeases {
            leases,
            last_id: self.last_id,
            time_ms: self.time_ms,
            resumed_ms: self.resumed_ms,
        }
    }

    pub(crate) fn restored(
        StoredLeases { leases, last_id, time_ms, resumed_ms }: StoredLeases,
    ) -> Self {
        let mut restored = Self { last_id, time_ms, resumed_ms, ..Self::default() };
        leases.into_iter().for_each(|lease| restored.insert(lease));
        restored
    }
}
