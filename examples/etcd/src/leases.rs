//! [`Leases`] tracks the leases, and the keys to delete when one expires.
//!
//! Each lease is a session that the store keeps, so the library decides when it expires.

use crate::Result;
use crate::deadlines::Deadlines;
use crate::proto::{StoredLease, StoredLeases};
use imbl::{OrdMap, OrdSet};
use quorate::session::SessionInfo;
use quorate::{Bytes, Context};
use std::time::Duration;
use tonic::Status;

/// The TTL limits that etcd has with its default timers.
const SECONDS_MIN: i64 = 2;
const SECONDS_MAX: i64 = 9_000_000_000;
const SESSION_PREFIX: &str = "lease/";

#[derive(Clone, Default)]
pub(crate) struct Leases {
    by_id: OrdMap<i64, StoredLease>,
    pub(crate) deadlines: Deadlines,
    /// A (lease ID, key) pair for every key that is attached to a lease.
    pub(crate) attached: OrdSet<(i64, Bytes)>,
    last_id: i64,
}

fn session_name(id: i64) -> String {
    format!("{SESSION_PREFIX}{id}")
}

/// The ID of the lease that `session` stands for.
pub(crate) fn id_of(session: &SessionInfo) -> Option<i64> {
    session.name().strip_prefix(SESSION_PREFIX)?.parse().ok()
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
    pub(crate) fn grant(
        &mut self,
        context: &Context,
        mut id: i64,
        seconds: i64,
    ) -> Result<StoredLease> {
        if seconds > SECONDS_MAX {
            return Err(Status::out_of_range("etcdserver: too large lease TTL"));
        }
        if self.by_id.contains_key(&id) {
            return Err(Status::failed_precondition("etcdserver: lease already exists"));
        }
        // IDs are derived from the time, with 65,536 per millisecond. That way a cluster restored
        // from a backup never reuses an ID, unless its time was set back.
        while id == 0 || self.by_id.contains_key(&id) {
            self.last_id = (self.last_id + 1).max((context.time_ms as i64) << 16);
            id = self.last_id;
        }
        self.insert(StoredLease { id, seconds: seconds.max(SECONDS_MIN), ..Default::default() });
        self.renew(context, id)
    }

    pub(crate) fn renew(&mut self, context: &Context, id: i64) -> Result<StoredLease> {
        let lease = self.get(id)?;
        context.keep_session(&session_name(id), Duration::from_secs(lease.seconds as u64));
        let deadline_ms = context.time_ms + 1_000 * lease.seconds as u64;
        self.insert(StoredLease { deadline_ms, ..lease });
        Ok(lease)
    }

    /// Removes a lease. Its keys stay attached until the caller deletes them.
    pub(crate) fn remove(&mut self, context: &Context, id: i64) {
        context.end_session(&session_name(id));
        if let Some(lease) = self.by_id.remove(&id) {
            self.deadlines.remove(&lease);
        }
    }

    /// Hands a lease's expiry over to its session, or takes it back.
    pub(crate) fn set_has_session(&mut self, session: &SessionInfo, has_session: bool) {
        if let Some(lease) = id_of(session).and_then(|id| self.by_id.get(&id)) {
            self.insert(StoredLease { has_session, ..*lease });
        }
    }

    fn insert(&mut self, lease: StoredLease) {
        if let Some(old) = self.by_id.insert(lease.id, lease) {
            self.deadlines.remove(&old);
        }
        self.deadlines.insert(&lease);
    }

    /// Checks up to `count_max` deadlines that have passed, and returns the leases that have
    /// expired without a session.
    pub(crate) fn advance(&mut self, time_ms: u64, count_max: usize) -> Vec<i64> {
        self.deadlines.advance(time_ms, !self.by_id.is_empty());
        let mut ended = Vec::new();
        for id in self.deadlines.passed(count_max) {
            let lease = self.by_id[&id];
            match self.deadlines.end_ms(&lease) {
                end_ms if end_ms <= time_ms => ended.push(id),
                deadline_ms => self.insert(StoredLease { deadline_ms, ..lease }),
            }
        }
        ended
    }

    pub(crate) fn set_time_back(&mut self, by_ms: u64) {
        self.deadlines.set_time_back(by_ms);
        for lease in self.by_id.clone().values() {
            let deadline_ms = lease.deadline_ms.saturating_sub(by_ms);
            self.insert(StoredLease { deadline_ms, ..*lease });
        }
    }

    /// Returns what a checkpoint needs to store. `attached` is left out because it can be rebuilt
    /// from the keys.
    pub(crate) fn stored(&self) -> StoredLeases {
        let leases = self.by_id.values().copied().collect();
        let Deadlines { time_ms, resumed_ms, .. } = self.deadlines;
        StoredLeases { leases, last_id: self.last_id, time_ms, resumed_ms }
    }

    pub(crate) fn restored(
        StoredLeases { leases, last_id, time_ms, resumed_ms }: StoredLeases,
    ) -> Self {
        let mut restored = Self { last_id, ..Self::default() };
        (restored.deadlines.time_ms, restored.deadlines.resumed_ms) = (time_ms, resumed_ms);
        leases.into_iter().for_each(|lease| restored.insert(lease));
        restored
    }
}
