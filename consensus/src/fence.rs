//! Tracks which peers can write to this replica's ring buffers, and fences them (revokes their
//! write access) before the replica promises a higher ballot.
//!
//! A passive follower lets its leader count each completed write as a vote, without waiting for a
//! reply (rule B1). When a candidate asks the follower to promise a higher ballot, such a write may
//! still be sitting unread in the ring. The promise would then leave out a vote that the leader has
//! already counted. To prevent this, the promise waits until the caller has revoked the leader's
//! write access and read the ring to its end (rule B2).

use crate::{Accept, Ballot, NodeId, Row, Slot, requires};
use alloc::vec::Vec;

/// Proof that no unread write counts as a vote under the current promise. Only a [`Fence`] creates
/// it, and [`Acceptor::promise`](crate::acceptor::Acceptor::promise) requires it.
#[derive(Debug)]
pub(crate) struct Cleared(());

#[cfg(test)]
impl Cleared {
    pub(crate) const FOR_TESTS: Self = Self(());
}

/// An event that would raise the promise, and is held back until the ring is fenced.
#[derive(Clone, Debug)]
pub(crate) enum HeldEvent {
    /// A record from a new leader.
    Accept { from: NodeId, accept: Accept },
    /// A row from a new leader.
    LeaderRow { from: NodeId, row: Row },
    /// Another candidate's phase 1.
    Prepare { from: NodeId, ballot: Ballot, first: Slot, released: Ballot },
    /// Chosen values, or a snapshot, that imply a promise of this ballot.
    Learned { ballot: Ballot },
    /// This replica's own phase 1.
    Campaign { ballot: Ballot, released: Ballot },
}

/// The peers that can write to this replica's rings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fence {
    /// Peers whose write access ends with the current epoch of their channel.
    granted: Vec<NodeId>,
    /// The peer that counts completed writes as votes. It owns the current promise.
    counting: Option<NodeId>,
    /// The event that is waiting until the counting peer's ring has been fenced and read.
    held: Option<HeldEvent>,
}

impl Fence {
    /// Records that `peer` can write to its ring until its channel closes.
    pub(crate) fn grant(&mut self, peer: NodeId) {
        requires!(checked, B3, !self.granted.contains(&peer), "a ring is granted once per epoch");
        self.granted.push(peer);
    }

    /// Records that `peer` can no longer write, and that its ring has been read to the end.
    pub(crate) fn close(&mut self, peer: NodeId) {
        self.granted.retain(|granted| *granted != peer);
        if self.counting == Some(peer) {
            self.counting = None;
        }
    }

    /// Whether `peer` counts completed writes as votes.
    pub(crate) fn is_counting(&self, peer: NodeId) -> bool {
        self.counting == Some(peer)
    }

    /// Whether a row may allow `peer` to count completed writes.
    pub(crate) fn allows_counting(&self, peer: NodeId) -> bool {
        self.granted.contains(&peer) && self.held.is_none()
    }

    /// Records that one of our rows allowed `peer` to count completed writes.
    pub(crate) fn start_counting(&mut self, peer: NodeId) {
        requires!(
            checked,
            B2,
            self.counting.is_none_or(|counting| counting == peer),
            "at most one peer counts completed writes"
        );
        self.counting = Some(peer);
    }

    /// The peer whose ring must be fenced now.
    pub(crate) fn due(&self) -> Option<NodeId> {
        if self.is_waiting() { self.counting } else { None }
    }

    /// Whether an event waits for the fence.
    pub(crate) fn is_waiting(&self) -> bool {
        self.held.is_some()
    }

    /// The event that waited for the fence.
    pub(crate) fn take_held(&mut self) -> Option<HeldEvent> {
        self.held.take()
    }

    /// Allows the promise to rise, or holds `event` until the ring is fenced (rule B2).
    pub(crate) fn clear(&mut self, event: impl FnOnce() -> HeldEvent) -> Option<Cleared> {
        if self.counting.is_none() {
            return Some(Cleared(()));
        }
        requires!(checked, B2, self.held.is_none(), "the fence precedes the next event");
        self.held.get_or_insert_with(event);
        None
    }

    /// Like [`Fence::clear`], but for a record from `from`'s ring. All of that peer's earlier
    /// writes come before the record in the ring, so they have already been read.
    pub(crate) fn clear_for_record(
        &mut self,
        from: NodeId,
        event: impl FnOnce() -> HeldEvent,
    ) -> Option<Cleared> {
        if self.counting == Some(from) {
            return Some(Cleared(()));
        }
        self.clear(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);
    const CANDIDATE: NodeId = NodeId(2);

    fn campaign() -> HeldEvent {
        HeldEvent::Campaign { ballot: Ballot::ZERO, released: Ballot::ZERO }
    }

    // Rule B2.
    #[test]
    fn promise_waits_while_a_leader_counts_its_writes() {
        let mut fence = Fence::default();
        assert!(fence.clear(campaign).is_some() && !fence.is_waiting());

        fence.grant(LEADER);
        assert!(fence.allows_counting(LEADER) && !fence.allows_counting(CANDIDATE));
        fence.start_counting(LEADER);
        assert!(fence.clear_for_record(LEADER, campaign).is_some());
        assert_eq!(fence.due(), None);

        assert!(fence.clear_for_record(CANDIDATE, campaign).is_none());
        assert_eq!(fence.due(), Some(LEADER));
        assert!(!fence.allows_counting(LEADER));

        fence.close(LEADER);
        assert!(fence.take_held().is_some());
        assert!(fence.clear(campaign).is_some());
    }
}
