//! The steps of a turn that compare this replica with its peers, and that scrub its disk.

use super::scrub::Position;
use crate::checkpoint::Job;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::node::integrity::divergence::Agreement;
use crate::node::parts::{Parts, Running};
use crate::options::nanos;
use crate::state::digests::Sample;
use quorate_consensus::{Ballot, Incarnation, Nanos, NodeId, Slot};
use quorate_pmem_log::Durability;

impl Running<'_> {
    /// Sends the digests of this replica if they are due, and acts on the comparison.
    pub(crate) fn exchange_digests(&mut self) {
        let members = self.core.configurations().latest();
        if let Some(message) = self.parts.divergence.digests.poll_message(
            self.core.node(),
            members,
            self.parts.env.now(),
        ) {
            for peer in self.core.peer_nodes() {
                self.parts.links.post(peer, &message);
            }
        }
        self.stop_if_diverged();
    }

    pub(crate) fn on_digests(&mut self, from: NodeId, newest: Sample, confirmed: Sample) {
        self.parts.divergence.digests.on_samples(from, newest, confirmed, self.parts.env.now());
        self.stop_if_diverged();
    }

    /// A replica that had diverged before its start serves again when a majority has confirmed
    /// everything that it had applied, and its state.
    pub(crate) fn restore_divergence(&mut self) {
        if self.parts.log.recovered().diverged {
            let slot =
                self.parts.log.recovered().last_slot.max(self.parts.checkpoints.newest_slot());
            self.parts.divergence.digests.suspect(slot);
            if self.parts.application.checkpoint_format().is_some() {
                self.parts.divergence.digests.states.suspect(slot);
            }
            self.stop_if_diverged();
        }
    }

    fn stop_if_diverged(&mut self) {
        let members = self.core.configurations().latest();
        self.parts.divergence.digests.states.compare(self.core.node(), members);
        match self.parts.divergence.follow_digests() {
            Some(Agreement::Diverged(slot)) => {
                tracing::error!(%slot, "the state differs from that of a majority; not serving");
                self.record_agreement();
                self.parts.clients.fail_all(&Reason::Diverged);
            }
            Some(_) => {
                tracing::info!("a majority has the state of this replica; it serves again");
                self.record_agreement();
            }
            None => {}
        }
    }

    /// Tells the log and the core that the agreement has changed.
    fn record_agreement(&mut self) {
        if let Err(error) = self.parts.log.set_diverged(!self.parts.divergence.is_trusted()) {
            self.fail_log(&error);
        }
        // The applied entries may be the cause. Later ones come from the majority, and a candidate
        // may need them.
        self.core.discard_applied_values();
        self.report_application();
    }

    /// Begins to replace the state by the checkpoint of a peer.
    pub(crate) fn rebuild(&mut self, reply: ReplySender<()>) {
        let outcome = self.parts.divergence.begin_rebuild(self.parts.checkpoints.are_supported());
        if outcome.is_ok() {
            tracing::warn!("rebuilding the state from the checkpoint of a peer");
        }
        let _ = reply.send(outcome.map_err(Failure::Rejected));
    }

    /// The state was restored from a checkpoint with this digest.
    pub(crate) fn on_state_replaced(&mut self, sample: Sample) {
        if self.parts.divergence.on_state_replaced(sample) {
            tracing::info!(slot = %sample.slot, "the state is rebuilt; this replica serves again");
            self.record_agreement();
        }
    }

    /// `from` has received this durable vote from the directory of this replica.
    ///
    /// If the directory lacks it, the replica continues as a new disk, which votes only after a
    /// membership change.
    pub(crate) fn on_vote_seen(&mut self, from: NodeId, voter: Incarnation, vote: (Ballot, Slot)) {
        let is_own = voter == self.parts.log.recovered().identity.incarnation;
        if !is_own || !self.parts.divergence.rollback.on_vote_seen(from, vote) {
            return;
        }
        let (ballot, slot) = vote;
        tracing::error!(
            peer = %from, %ballot, %slot,
            "the data directory was rolled back: it lacks a vote that a peer has received; this \
             replica no longer votes"
        );
        match self.parts.log.renew_incarnation(self.parts.env.options.internal.seed as u32) {
            Ok(incarnation) => self.core.on_incarnation_renewed(incarnation),
            Err(error) => self.fail_log(&error),
        }
    }
}

impl Running<'_> {
    /// Gives the worker the next piece, if it is due.
    pub(crate) fn continue_scrub(&mut self) {
        let Parts { env, log, scrub, checkpoints, .. } = self.parts;
        let interval = nanos(env.options.scrub_interval);
        if interval == Nanos(0)
            || log.get().durability() <= Durability::Volatile
            || log.has_failed()
        {
            return;
        }

        let last = self.core.durable_slot().min(self.core.commit_slot());
        let job = match scrub.next_piece(env.now(), interval, (self.core.log_first(), last)) {
            Some(Position::Log { next, last }) => match log.get().scrub_piece(next, last) {
                Some(piece) => Job::ScrubLog(piece),
                None => Job::ScrubCheckpoint { slot: Slot::ZERO, first: 0 },
            },
            Some(Position::Checkpoint { slot, block }) => {
                Job::ScrubCheckpoint { slot, first: block }
            }
            None => return,
        };
        if checkpoints.worker().submit(job) {
            scrub.on_submitted();
        }
    }

    /// The worker verified entries up to a slot, or suspects one.
    pub(crate) fn on_log_scrubbed(&mut self, result: Result<Slot, Slot>) {
        let Parts { env, log, scrub, metrics, .. } = self.parts;
        scrub.on_log_read(result.unwrap_or_else(Slot::next), env.now());

        // The segment may have been trimmed and reused while the worker read it.
        let Err(slot) = result else { return };
        let Err(error) = log.get().read(slot, 0, &mut Vec::new()) else { return };
        tracing::error!(%slot, %error, "the scrub found damage in the log; check the disk");
        metrics.counters.scrub_damage += 1;
        // The entries behind it may be reachable through its header only. The checkpoint that
        // replaces it covers all applied ones.
        let applied = self.core.applied_slot().max(slot);
        scrub.on_log_damaged(applied);
        self.core.on_log_trimmed(applied.next());
    }

    /// The worker verified blocks of a checkpoint.
    pub(crate) fn on_checkpoint_scrubbed(&mut self, next: Option<(Slot, u64)>, is_damaged: bool) {
        let Parts { env, scrub, metrics, checkpoints, .. } = self.parts;
        scrub.on_checkpoint_read(next, env.now());
        metrics.counters.scrub_passes += u64::from(next.is_none());
        if is_damaged {
            metrics.counters.scrub_damage += 1;
            checkpoints.on_corruption_found();
        }
    }
}
