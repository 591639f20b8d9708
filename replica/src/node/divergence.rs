//! What a replica does when its state differs from that of its peers, or its directory was rolled
//! back (rules D1 to D3, and A11).

use super::parts::Comparer;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::state::digests::{Digests, Sample};
use quorate_consensus::{Ballot, Incarnation, NodeId, Slot};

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
    checked: Vec<NodeId>,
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

impl Comparer<'_> {
    /// Sends the digests of this replica if they are due, and acts on the comparison.
    pub(super) fn exchange_digests(&mut self) {
        let members = self.core.configurations().latest();
        if let Some(message) =
            self.divergence.digests.poll_message(self.core.node(), members, self.env.now())
        {
            for peer in self.core.peer_nodes().filter(|peer| !self.core.is_witness_peer(*peer)) {
                self.links.post(peer, &message);
            }
        }
        self.stop_if_diverged();
    }

    pub(super) fn on_digests(&mut self, from: NodeId, newest: Sample, confirmed: Sample) {
        if !self.env.role.is_witness() {
            self.divergence.digests.on_samples(from, newest, confirmed, self.env.now());
            self.stop_if_diverged();
        }
    }

    /// A replica that had diverged before its start serves again when a majority has confirmed
    /// everything that it had applied.
    pub(super) fn restore_divergence(&mut self) {
        if self.log.recovered.diverged {
            let slot = self.log.recovered.last_slot.max(self.checkpoints.newest_slot());
            self.divergence.digests.suspect(Some(slot));
            self.stop_if_diverged();
        }
    }

    fn stop_if_diverged(&mut self) {
        match (self.divergence.agreement, self.divergence.digests.diverged_at()) {
            (Agreement::Trusted, Some(slot)) => {
                tracing::error!(%slot, "the state differs from that of a majority; not serving");
                self.set_agreement(Agreement::Diverged(slot));
                self.clients.fail_all(&Reason::Diverged);
            }
            (Agreement::Diverged(_), None) => {
                tracing::info!("a majority has the state of this replica; it serves again");
                self.set_agreement(Agreement::Trusted);
            }
            _ => {}
        }
    }

    fn set_agreement(&mut self, agreement: Agreement) {
        self.divergence.agreement = agreement;
        if let Err(error) = self.log.log.set_diverged(!self.divergence.is_trusted()) {
            self.log.fail(&error, self.clients, self.core);
        }
        // The applied entries may be the cause. Later ones come from the majority, and a candidate
        // may need them.
        self.core.discard_applied_values();
        self.application.report_to(self.core, self.env, self.divergence, self.log);
    }

    /// Begins to replace the state by the checkpoint of a peer.
    pub(super) fn rebuild(&mut self, reply: ReplySender<()>) {
        let outcome = if self.divergence.is_trusted() {
            Err(Failure::Rejected(Reason::NotDiverged))
        } else if !self.checkpoints.supported {
            Err(Failure::Rejected(Reason::NoCheckpoints))
        } else {
            tracing::warn!("rebuilding the state from the checkpoint of a peer");
            self.divergence.agreement = Agreement::Rebuilding;
            Ok(())
        };
        let _ = reply.send(outcome);
    }

    /// The state was restored from a checkpoint with this digest.
    pub(super) fn on_state_replaced(&mut self, sample: Sample) {
        if self.env.role.is_witness() {
            return;
        }
        let diverged_at =
            std::mem::replace(&mut self.divergence.digests, Digests::starting_at(sample))
                .diverged_at();
        if self.divergence.agreement == Agreement::Rebuilding {
            tracing::info!(slot = %sample.slot, "the state is rebuilt; this replica serves again");
            self.set_agreement(Agreement::Trusted);
        } else {
            self.divergence.digests.suspect(diverged_at);
        }
    }

    /// `from` has received this durable vote from the directory of this replica.
    ///
    /// A log that had the vote contains its ballot as a promise, and its slot. If it does not, it
    /// may also lack promises that no peer can show. The replica therefore continues as a new disk,
    /// which votes only after a membership change.
    pub(super) fn on_vote_seen(&mut self, from: NodeId, voter: Incarnation, vote: (Ballot, Slot)) {
        let is_own = voter == self.log.recovered.identity.incarnation;
        if !is_own
            || self.divergence.rollback.checked.contains(&from)
            || vote <= self.divergence.rollback.at_start
        {
            return;
        }
        let (ballot, slot) = vote;
        tracing::error!(
            peer = %from, %ballot, %slot,
            "the data directory was rolled back: it lacks a vote that a peer has received; this \
             replica no longer votes"
        );
        self.divergence.rollback.found = Some((from, slot));
        match self.log.log.renew_incarnation(self.env.options.consensus.seed as u32) {
            Ok(incarnation) => {
                self.log.recovered.identity.incarnation = incarnation;
                self.core.on_incarnation_renewed(incarnation);
            }
            Err(error) => self.log.fail(&error, self.clients, self.core),
        }
    }
}
