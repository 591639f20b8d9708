//! [`Orders`] finds the sessions that a limit or a timeout applies to, without a scan.

use super::{Session, SessionTable};
use alloc::collections::{BTreeMap, BTreeSet};

/// Sessions by a key that only grows. A command must not pay for moving its session, so the stored
/// keys may be outdated, and are corrected when they reach the front.
#[derive(Clone, Debug, Default)]
pub(super) struct LazyOrder {
    sorted: BTreeSet<(u64, u64)>,
    keys: BTreeMap<u64, u64>,
}

impl LazyOrder {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn insert(&mut self, number: u64, key: u64) {
        self.remove(number);
        self.keys.insert(number, key);
        self.sorted.insert((key, number));
    }

    pub(super) fn remove(&mut self, number: u64) {
        if let Some(key) = self.keys.remove(&number) {
            self.sorted.remove(&(key, number));
        }
    }

    /// The lowest key and its session. Of equal keys, the lowest number comes first.
    pub(super) fn first(&mut self, key_of: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        loop {
            let &(stored, number) = self.sorted.first()?;
            let key = key_of(number);
            if key == stored {
                return Some((key, number));
            }
            self.insert(number, key);
        }
    }
}

/// Indexes of the open sessions. They follow from the rows, so checkpoints leave them out.
#[derive(Clone, Debug, Default)]
pub(super) struct Orders {
    /// Those of replicas and their leaderships.
    pub(super) replicas: BTreeSet<u64>,
    /// Those of clients without a name, by the slot of their last use.
    pub(super) evictable: LazyOrder,
    /// Those with an idle limit, by [`Session::expires_ms`].
    pub(super) expiring: LazyOrder,
    /// Those that are not in `silent`, by the time of their last use.
    pub(super) active: LazyOrder,
    /// Those that may lose their replies, by the size of those. See [`Session::is_silent`].
    pub(super) silent: BTreeSet<(usize, u64)>,
}

impl Orders {
    /// Removes a session that is being closed.
    pub(super) fn remove(&mut self, number: u64, session: &Session) {
        self.replicas.remove(&number);
        self.evictable.remove(number);
        self.expiring.remove(number);
        self.active.remove(number);
        self.silent.remove(&(session.bytes, number));
    }

    /// Call this before the size of a silent session's replies changes.
    #[cold]
    pub(super) fn reactivate(&mut self, number: u64, session: &mut Session) {
        session.is_silent = false;
        self.silent.remove(&(session.bytes, number));
        self.active.insert(number, session.last_used_ms);
    }
}

impl SessionTable {
    /// Adds a row.
    pub(super) fn insert(&mut self, number: u64, mut session: Session) {
        if session.is_open() {
            let orders = &mut self.orders;
            if session.is_of_replica() {
                orders.replicas.insert(number);
            } else if session.named.is_none() {
                orders.evictable.insert(number, session.last_used.0);
            }
            if let Some(at) = session.expires_ms() {
                orders.expiring.insert(number, at);
            }
            orders.reactivate(number, &mut session);
        }
        self.sessions.insert(number, session);
    }
}
