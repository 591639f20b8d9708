//! What a replica does when its state differs from that of its peers, or its directory was rolled
//! back (rules D1 to D3, and A11).

use crate::state::digests::Digests;
use quorate_consensus::{Ballot, NodeId, Slot};

/// Whether the replicated state can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Agreement {
    /// No majority is known to have another state.
    #[default]
    Trusted,
    /// A majority has another digest at this slot. The replica applies and votes, but serves
    /// neither clients nor snapshots, and does not lead.
    Diverged(Slot),
    /// As `Diverged`, and nothing is applied until the checkpoint of a peer is restored.
    Rebuilding,
}

/// Detects a data directory that is older than the votes that peers have received from it.
#[derive(Default)]
pub(super) struct Rollback {
    /// The promise and the highest slot that the directory contained at the start. The slot is the
    /// maximum if the log has reported that its end is lost.
    pub(super) at_start: (Ballot, Slot),
    /// Peers that may have received votes of this run.
    pub(super) checked: Vec<NodeId>,
    /// The peer that has shown a rollback, and the vote that it had received.
    pub(super) found: Option<(NodeId, Slot)>,
}

impl Rollback {
    /// `peer` has identified itself, and receives rows from now on.
    pub(super) fn on_identified(&mut self, peer: NodeId) {
        if !self.checked.contains(&peer) {
            self.checked.push(peer);
        }
    }
}

/// The evidence about the state and the directory of this replica.
#[derive(Default)]
pub(super) struct Divergence {
    pub(super) digests: Digests,
    pub(super) agreement: Agreement,
    /// Whether the checkpoint of a peer has arrived for the rebuild in progress.
    pub(super) has_replacement: bool,
    pub(super) rollback: Rollback,
}

impl Divergence {
    pub(super) fn is_trusted(&self) -> bool {
        self.agreement == Agreement::Trusted
    }

    /// Whether the entry of `slot` may be the cause of a divergence.
    pub(super) fn is_suspect(&self, slot: Slot) -> bool {
        matches!(self.agreement, Agreement::Diverged(diverged_at) if slot <= diverged_at)
    }
}
