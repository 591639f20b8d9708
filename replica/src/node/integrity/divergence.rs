//! Decides what a replica does when its state has diverged from its peers', or its data directory
//! was rolled back (rules D1 to D6, and A11).

use crate::client::outcome::Reason;
use crate::state::digests::{Digests, Sample};
use quorate_consensus::{Ballot, Nanos, NodeId, Slot};
use std::mem::discriminant;

/// Whether the replicated state can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Agreement {
    /// Neither a majority nor the leader is known to have a different state.
    #[default]
    Trusted,
    /// A majority has a different digest at this slot. The replica still applies and votes, but
    /// does not serve clients or snapshots, and does not lead.
    Diverged(Slot),
    /// The leader has a different digest at this slot, and no majority has settled that. This is
    /// like `Diverged`, but the replica still sends its log to its peers. There may be no majority
    /// without it, so the leader could not otherwise be elected again after a restart.
    Yielded(Slot),
    /// Like `Diverged`, but nothing is applied until a peer's checkpoint has been restored.
    Rebuilding,
}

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

/// What we know about the integrity of this replica's state and directory.
#[derive(Default)]
pub(crate) struct Divergence {
    pub(crate) digests: Digests,
    pub(crate) agreement: Agreement,
    /// Whether a peer's checkpoint has arrived for the rebuild in progress.
    has_replacement: bool,
    /// Until when a divergence from before the restart may well be over, for example because the
    /// operator has gone back to the previous release.
    pub(crate) verdict_due: Nanos,
    pub(crate) rollback: Rollback,
}

impl Divergence {
    pub(crate) fn is_trusted(&self) -> bool {
        self.agreement == Agreement::Trusted
    }

    /// Whether the entry of `slot` may be the cause of a divergence.
    pub(crate) fn is_suspect(&self, slot: Slot) -> bool {
        matches!(self.agreement, Agreement::Diverged(diverged_at) if slot <= diverged_at)
    }

    /// Updates the agreement from the digest comparison, and returns it if it has changed. A
    /// rebuild only ends when its checkpoint is restored, whatever the digests show in the
    /// meantime.
    pub(crate) fn follow_digests(&mut self) -> Option<Agreement> {
        let shown = match (self.digests.diverged_at(), self.digests.yielded_at()) {
            (Some(slot), _) => Agreement::Diverged(slot),
            (None, Some(slot)) => Agreement::Yielded(slot),
            (None, None) => Agreement::Trusted,
        };
        if self.agreement == Agreement::Rebuilding
            || discriminant(&shown) == discriminant(&self.agreement)
        {
            return None;
        }
        self.agreement = shown;
        Some(shown)
    }

    /// Starts replacing the state with a peer's checkpoint, at an operator's request.
    pub(crate) fn begin_rebuild(&mut self, has_checkpoints: bool) -> Result<(), Reason> {
        if self.is_trusted() {
            return Err(Reason::NotDiverged);
        }
        if !has_checkpoints {
            return Err(Reason::NoCheckpoints);
        }
        self.agreement = Agreement::Rebuilding;
        Ok(())
    }

    /// Called when a peer's checkpoint has arrived. Returns whether it should replace the state.
    pub(crate) fn on_checkpoint_received(&mut self) -> bool {
        self.has_replacement = self.agreement == Agreement::Rebuilding;
        self.has_replacement
    }

    /// Called when the state was restored from a checkpoint with this digest. Returns whether that
    /// completes a rebuild. It may not, because a rebuild can be requested while startup is still
    /// restoring this replica's own, diverged checkpoint.
    pub(crate) fn on_state_replaced(&mut self, sample: Sample) -> bool {
        let is_rebuilt = std::mem::take(&mut self.has_replacement);
        self.digests.on_state_replaced(sample, is_rebuilt);
        if is_rebuilt {
            self.agreement = Agreement::Trusted;
        }
        is_rebuilt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_checkpoint_of_a_peer_completes_a_rebuild() {
        let sample = Sample { slot: Slot(9), digest: 1 };
        let mut divergence = Divergence::default();
        assert_eq!(divergence.begin_rebuild(true), Err(Reason::NotDiverged));
        assert!(!divergence.on_checkpoint_received(), "it only catches up");

        divergence.digests.suspect(Slot(9));
        assert!(matches!(divergence.follow_digests(), Some(Agreement::Diverged(_))));
        assert_eq!(divergence.begin_rebuild(false), Err(Reason::NoCheckpoints));
        assert_eq!(divergence.begin_rebuild(true), Ok(()));
        assert!(!divergence.on_state_replaced(sample), "that was its own checkpoint");
        assert_eq!(divergence.follow_digests(), None);

        assert!(divergence.on_checkpoint_received());
        assert!(divergence.on_state_replaced(sample));
        assert!(divergence.is_trusted());
    }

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
