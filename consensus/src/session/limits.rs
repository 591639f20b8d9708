//! Bounds the number of sessions and the size of their replies (rule S7).
//!
//! A client that dies leaves its session and its last replies behind, and the table cannot tell it
//! from one that is failing over. The limits therefore only take from sessions that have been
//! silent the longest, and never from a replica or a named session to make room for another.
//!
//! Entries from before [`PROTOCOL_SESSIONS`](crate::PROTOCOL_SESSIONS) were applied with lower
//! limits that protected nobody. A replay has to reproduce their results, so both sets are here.

use super::order::Orders;
use super::{EPOCH_IDLE_MS, Ended, Session, SessionTable};
use alloc::collections::BTreeSet;

/// The maximum number of open sessions of clients without a name. Opening another one closes the
/// least recently used of them.
pub const CLIENT_SESSIONS_MAX: usize = 65_536;
/// The same limit for all sessions of a table that is not [extended](SessionTable::extend).
pub const SESSIONS_MAX: usize = 4096;
/// The maximum number of closed sessions that the table remembers, so that a delayed copy of the
/// opening command cannot reopen them. The least recently used are dropped first.
pub const CLOSED_MAX: usize = 16_384;
/// While the replies in the table are larger than this, silent sessions lose theirs, the largest
/// first. A retry then learns that the commands were applied, but not what they returned.
pub const TABLE_BYTES_MAX: usize = 64 << 20;
/// A session is silent once it has not been used for this long: a client's default timeout.
const SILENT_MS: u64 = 10_000;
/// While the replies are still larger than this, remote clients' commands wait.
const FULL_BYTES: usize = 4 * TABLE_BYTES_MAX;

impl Session {
    pub(super) fn is_of_replica(&self) -> bool {
        self.owner != 0 || self.idle_ms == EPOCH_IDLE_MS
    }
}

impl SessionTable {
    /// Whether the groups of `session` have to wait for a later slot, because the table is full or
    /// the session has `budget` bytes of unacknowledged replies.
    ///
    /// Replies from the slot being applied do not count, so that a leader can tell which sessions
    /// will be deferred before it executes a batch (rule S13).
    #[inline]
    #[must_use]
    pub fn is_deferred(&self, session: u64, budget: usize) -> bool {
        self.get(session)
            .is_some_and(|it| it.backlog.1 >= budget || self.is_full && !it.is_of_replica())
    }

    /// Drops replies to get within [`TABLE_BYTES_MAX`]. This is called before each slot, so that a
    /// batch's replies are kept until they are delivered.
    #[inline]
    pub fn shrink(&mut self) {
        while self.bytes > TABLE_BYTES_MAX && self.drop_largest() {}
        self.is_full = self.bytes > FULL_BYTES;
    }

    /// Returns false if no session may lose its replies.
    #[cold]
    fn drop_largest(&mut self) -> bool {
        let silent_ms = if self.is_extended { SILENT_MS } else { 0 };
        let Some(used_by_ms) = self.now_ms.checked_sub(silent_ms) else { return false };
        let Self { sessions, orders, .. } = self;
        while let Some((used_ms, number)) = orders.active.first(|it| sessions[&it].last_used_ms)
            && used_ms <= used_by_ms
            && let Some(session) = sessions.get_mut(&number)
        {
            session.is_silent = true;
            orders.active.remove(number);
            orders.silent.insert((session.bytes, number));
        }

        let Some(&(1.., number)) = orders.silent.last() else { return false };
        let Some(session) = sessions.get_mut(&number) else { return false };
        orders.reactivate(number, session);
        // It may have been opened again, or have been silent by the rules of an older protocol.
        if session.last_used_ms <= used_by_ms {
            self.bytes -= session.drop_below(u64::MAX);
        }
        true
    }

    /// Closes a session if the table has no room for another.
    pub(super) fn make_room(&mut self) {
        let Self { sessions, orders: Orders { evictable, replicas, .. }, .. } = self;
        let (limit, replicas) = match self.is_extended {
            true => (CLIENT_SESSIONS_MAX, &BTreeSet::new()),
            false => (SESSIONS_MAX, &*replicas),
        };
        if evictable.len() + replicas.len() < limit {
            return;
        }
        let used = |number| sessions[&number].last_used.0;
        let others = replicas.iter().map(|number| (used(*number), *number));
        if let Some((_, oldest)) = others.chain(evictable.first(used)).min() {
            self.close(oldest, Ended::TooMany);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Slot;
    use crate::batch::{GroupHeader, SessionCommand};
    use bytes::Bytes;

    /// Session 1 is a replica's, and sessions 2 to `last` are clients'.
    fn table(last: u64) -> SessionTable {
        let mut table = SessionTable::new();
        table.extend();
        for session in 1..=last {
            let owner = u16::from(session == 1);
            table.control(Slot(session), SessionCommand::Open { session, owner, idle_ms: 0 });
        }
        table
    }

    // Rule S7.
    #[test]
    fn clients_never_evict_a_replica() {
        let table = table(CLIENT_SESSIONS_MAX as u64 + 2);
        assert_eq!([1, 2, 3].map(|it| table.next_sequence(it)), [Some(1), None, Some(1)]);
    }

    // Rule S7.
    #[test]
    fn full_table_defers_instead_of_dropping() {
        let mut table = table(7);
        let replies = Bytes::from(alloc::vec![0; TABLE_BYTES_MAX]);
        for session in 2..=6 {
            table.admit(Slot(9), &GroupHeader::new(session, 1, 1, 0));
            table.record(session, 1, 1, replies.clone().into());
        }
        table.shrink();
        assert!((2..=6).all(|session| table.outcomes(session, 1, 1).is_some()));
        assert!(table.is_deferred(7, usize::MAX) && !table.is_deferred(1, usize::MAX));

        table.advance(SILENT_MS);
        table.control(Slot(10), SessionCommand::Renew { session: 2, acknowledged_below: 1 });
        table.shrink();
        assert!(table.outcomes(2, 1, 1).is_some() && table.outcomes(3, 1, 1).is_none());
        assert!(!table.is_deferred(7, usize::MAX));
    }
}
