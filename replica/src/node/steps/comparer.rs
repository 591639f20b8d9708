//! [`Comparer`] compares the state and the votes of this replica with what its peers have seen.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::links::Links;
use crate::node::application::Application;
use crate::node::checkpoints::Checkpoints;
use crate::node::clients::Clients;
use crate::node::divergence::{Agreement, Divergence};
use crate::node::environment::Environment;
use crate::node::log::ReplicaLog;
use crate::state::digests::Sample;
use quorate_consensus::{Ballot, Incarnation, NodeId, Paxos, Slot};

/// Compares the state and the votes of this replica with what its peers have seen.
pub(crate) struct Comparer<'a> {
    pub(crate) env: &'a Environment,
    pub(crate) core: &'a mut Paxos,
    pub(crate) links: &'a mut Links,
    pub(crate) log: &'a mut ReplicaLog,
    pub(crate) application: &'a mut Application,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) divergence: &'a mut Divergence,
    pub(crate) clients: &'a mut Clients,
}

impl Comparer<'_> {
    /// Sends the digests of this replica if they are due, and acts on the comparison.
    pub(crate) fn exchange_digests(&mut self) {
        let members = self.core.configurations().latest();
        if let Some(message) =
            self.divergence.digests.poll_message(self.core.node(), members, self.env.now())
        {
            for peer in self.core.peer_nodes() {
                self.links.post(peer, &message);
            }
        }
        self.stop_if_diverged();
    }

    pub(crate) fn on_digests(&mut self, from: NodeId, newest: Sample, confirmed: Sample) {
        self.divergence.digests.on_samples(from, newest, confirmed, self.env.now());
        self.stop_if_diverged();
    }

    /// A replica that had diverged before its start serves again when a majority has confirmed
    /// everything that it had applied, and its state.
    pub(crate) fn restore_divergence(&mut self) {
        if self.log.recovered.diverged {
            let slot = self.log.recovered.last_slot.max(self.checkpoints.newest_slot());
            self.divergence.digests.suspect(slot);
            if self.application.checkpoint_format.is_some() {
                self.divergence.digests.states.suspect(slot);
            }
            self.stop_if_diverged();
        }
    }

    fn stop_if_diverged(&mut self) {
        let members = self.core.configurations().latest();
        self.divergence.digests.states.compare(self.core.node(), members);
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
    pub(crate) fn rebuild(&mut self, reply: ReplySender<()>) {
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
    pub(crate) fn on_state_replaced(&mut self, sample: Sample) {
        // A rebuild may be requested while a start still restores the own, wrong checkpoint.
        let is_rebuilt = std::mem::take(&mut self.divergence.has_replacement);
        self.divergence.digests.on_state_replaced(sample, is_rebuilt);
        if is_rebuilt {
            tracing::info!(slot = %sample.slot, "the state is rebuilt; this replica serves again");
            self.set_agreement(Agreement::Trusted);
        }
    }

    /// `from` has received this durable vote from the directory of this replica.
    ///
    /// A log that had the vote contains its ballot as a promise, and its slot. If it does not, it
    /// may also lack promises that no peer can show. The replica therefore continues as a new disk,
    /// which votes only after a membership change.
    pub(crate) fn on_vote_seen(&mut self, from: NodeId, voter: Incarnation, vote: (Ballot, Slot)) {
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
