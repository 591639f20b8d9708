//! Detects a data directory that was rolled back (rule A11).

use quorate_consensus::{Ballot, NodeId, Slot};

/// Detects a data directory that is older than the votes that peers have received from it.
#[derive(Default)]
pub(crate) struct Rollback {
    /// The promise and the highest slot in the directory at startup. The slot is the maximum value
    /// if the log reported that its end is lost.
    pub(crate) at_start: (Ballot, Slot),
    /// Peers that may have received votes since this process started.
    checked: Vec<NodeId>,
    /// The peer that revealed a rollback, and the vote that it had received.
    found: Option<(NodeId, Slot)>,
}

impl Rollback {
    /// `peer` has identified itself, and receives rows from now on.
    pub(crate) fn on_identified(&mut self, peer: NodeId) {
        if !self.checked.contains(&peer) {
            self.checked.push(peer);
        }
    }

    /// Called when `peer` reports that it received this durable vote from our directory. Returns
    /// whether that reveals a rollback.
    ///
    /// A log that cast the vote must contain both its ballot (as a promise) and its slot. If ours
    /// does not, it may also have lost promises that no peer can tell us about.
    pub(crate) fn on_vote_seen(&mut self, peer: NodeId, vote: (Ballot, Slot)) -> bool {
        let is_lost = !self.checked.contains(&peer) && vote > self.at_start;
        if is_lost {
            self.found = Some((peer, vote.1));
        }
        is_lost
    }

    /// The peer that revealed a rollback, and the slot of the vote that it had received.
    pub(crate) fn found(&self) -> Option<(NodeId, Slot)> {
        self.found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vote_shows_a_rollback_only_if_it_is_from_before_the_start() {
        let ballot = Ballot { round: 3, node: NodeId(1) };
        let mut rollback = Rollback { at_start: (ballot, Slot(10)), ..Rollback::default() };
        assert!(!rollback.on_vote_seen(NodeId(2), (ballot, Slot(10))));
        rollback.on_identified(NodeId(2));
        assert!(!rollback.on_vote_seen(NodeId(2), (ballot, Slot(11))), "it may be of this run");
        assert!(rollback.on_vote_seen(NodeId(3), (ballot, Slot(11))));
        assert_eq!(rollback.found(), Some((NodeId(3), Slot(11))));
    }
}
