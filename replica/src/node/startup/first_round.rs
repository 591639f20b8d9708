//! Makes a restored or recovered cluster's ballots higher than its predecessors' (rule N12).
//!
//! Applications use ballots as fencing tokens. The old cluster may have held elections that no
//! backup and no survivor knows of, and one backup can be restored many times, so no stored number
//! would do. Instead, the new cluster's first round is the replicated time in milliseconds. Rounds
//! then rise by one per election, which is slower than time.
//!
//! Replicated time follows a majority of the clocks, and is never below the state's last timestamp.
//! One wrong clock therefore has no effect, and even if all are behind, the first round is above
//! the rounds that the old cluster had reached at that timestamp.

use crate::node::parts::Running;
use quorate_consensus::{FirstRound, Slot};

impl Running<'_> {
    /// The last slot that the cluster has inherited, if it was recovered or restored.
    pub(crate) fn inherited_slot(&self) -> Option<Slot> {
        // A recovery commits one more slot than it keeps.
        let recovered = self.record.recovered_from.map(|lost| lost.last.next());
        recovered.max(self.record.origin.map(|origin| origin.slot))
    }

    /// Whether this replica has promised a ballot of a recovered or restored cluster's own.
    pub(crate) fn has_had_leader(&self) -> bool {
        self.inherited_slot().is_some_and(|inherited| self.core.commit_slot() > inherited)
    }

    /// Tells the core where its rounds begin.
    pub(crate) fn report_first_round(&mut self) {
        let Some(inherited) = self.inherited_slot() else { return };
        let round = if self.core.commit_slot() > inherited {
            // A quorum has promised the ballot of this cluster's first leader.
            FirstRound::Any
        } else if self.is_looking_for_sibling() {
            FirstRound::Unknown
        } else if self.core.applied_slot() >= inherited && self.parts.time.has_majority() {
            let stamp_ms = self.parts.application.summary().time_ms;
            FirstRound::Above(self.parts.time.at(self.parts.env.now()).max(stamp_ms))
        } else {
            FirstRound::Unknown
        };
        self.core.set_first_round(round);
    }
}
