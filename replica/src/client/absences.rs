//! [`Absences`]: what a relay must know to keep its clients' abandoned requests from taking effect.

use crate::client::handle::Handle;
use std::sync::atomic::{AtomicU32, Ordering};

/// Counts the times when this replica was paused, cut off from the leader, or deposed.
///
/// During an absence, a client may give up on a request, close its connection, and write newer
/// values through another replica. Its first request can still be waiting in a socket, or be
/// retransmitted much later, and looks new when you read it. If you [relay](Handle::for_relay)
/// requests that have no deadline of their own, do this for each connection:
///
/// * Remember [`settled`](Self::settled) when you accept it. Whenever [`count`](Self::count)
///   differs from what you remember, check that the client is still there before you propose for
///   it, and then remember `count`.
/// * Close it if a request is waiting that you read before `settled` reached
///   [`missed`](Self::missed), unless you accepted it after `count` did. The news that its client
///   has left may still be on the way.
///
/// After an absence, the replica sends no relayed command for 300 ms. If you check at least every
/// 100 ms, you can therefore still withdraw a waiting command by dropping its [`crate::Pending`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Absences {
    /// The number of absences that have ended.
    pub count: u32,
    /// Catches up with `count` a second after the last absence. Until then, a connection that you
    /// accept may have been waiting in the listener's backlog.
    pub settled: u32,
    /// The `count` after the last absence during which other replicas committed writes, or 0.
    pub missed: u32,
}

impl Absences {
    /// Whether an absence has ended within the last second.
    #[must_use]
    pub fn is_recent(self) -> bool {
        self.count != self.settled
    }
}

/// The [`Absences`] that the replica's thread has published.
#[derive(Default)]
pub(crate) struct SharedAbsences {
    count: AtomicU32,
    settled: AtomicU32,
    missed: AtomicU32,
}

impl SharedAbsences {
    /// Readers load the fields in the opposite order, so they never see one that exceeds `count`.
    pub(crate) fn publish(&self, absences: Absences) {
        self.count.store(absences.count, Ordering::Release);
        self.settled.store(absences.settled, Ordering::Release);
        self.missed.store(absences.missed, Ordering::Release);
    }
}

impl Handle {
    /// How often this replica has been out of touch with its cluster. This is cheap enough to call
    /// for every request.
    #[inline]
    #[must_use]
    pub fn absences(&self) -> Absences {
        let shared = &self.shared.absences;
        let missed = shared.missed.load(Ordering::Acquire);
        let settled = shared.settled.load(Ordering::Acquire);
        Absences { count: shared.count.load(Ordering::Acquire), settled, missed }
    }
}
