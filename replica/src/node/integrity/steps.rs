//! The event loop steps that compare this replica's state with its peers' and scrub its disk.

use super::replay_check::replay_problem;
use super::scrub::Position;
use crate::checkpoint::Job;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::node::integrity::divergence::{Agreement, Electorate, Encoding};
use crate::node::parts::{Parts, Running};
use crate::options::nanos;
use crate::state::digests::Sample;
use crate::state::state_digests::UNDECLARED_FORMAT;
use crate::status::Problem;
use quorate_consensus::batch::CompareStates;
use quorate_consensus::{Ballot, Incarnation, Nanos, NodeId, Slot};
use quorate_pmem_log::{Diverged, Durability, REPLACED_BACKUP};

/// How long after a restart `ready` waits for the peers to confirm or replace a doubtful state.
const VERDICT_TIME: Nanos = Nanos::from_millis(10_000);
/// The source of [`Problem::StateReplaced`].
const REPLACEMENTS: &str = "quorate.replacement";

impl Parts {
    /// The digest up to which a restart can replay without a quorum, and the newest one.
    pub(crate) fn replies_to_record(&self) -> [Sample; 2] {
        [self.log.get().commit_slot(), Slot(u64::MAX)]
            .map(|slot| self.divergence.reproducible(slot))
    }
}

impl Running<'_> {
    /// Sends the command that makes all replicas compare their states, if it is due (rule D4).
    pub(crate) fn request_comparison(&mut self) {
        let now = self.parts.env.now();
        let Parts { application, checkpoints, divergence, .. } = self.parts;
        if !divergence.is_comparison_due(now) {
            return;
        }

        // Rule D4. All replicas take their views at once, so our own view must first show what that
        // costs. Only a replica that is out of service needs the comparison at any price.
        if !divergence.doubts_state() {
            let budget = &checkpoints.comparisons;
            if checkpoints.awaits_view()
                || budget.may_be_outdated(self.core.applied_slot(), application.is_idle())
            {
                return;
            }
            if !budget.allows_comparison() {
                tracing::info!(
                    "leaving the comparison of the replicas' entire states to a later checkpoint, \
                     because it blocks commands on all of them at once. To compare more often, \
                     make the state machine's `checkpoint` return in less than 250 ms"
                );
                return divergence.states.on_requested(now);
            }
        }
        if self.send_control(CompareStates.to_group()) {
            self.parts.divergence.states.on_requested(now);
        }
    }

    /// Sends this replica's digests if they are due, and acts on the result of the comparison.
    pub(crate) fn exchange_digests(&mut self) {
        // Replicas that replay wrongly in the same way must not outvote one that is right.
        if !self.parts.replay_check.is_done() {
            return;
        }
        let members = self.core.configurations().latest();
        let (own, now) = (self.core.node(), self.parts.env.now());
        if let Some(message) = self.parts.divergence.poll_message(own, members, now) {
            for peer in self.core.peer_nodes() {
                self.parts.links.post(peer, &message);
            }
        }
        self.judge_state();
    }

    pub(crate) fn on_digests(&mut self, from: NodeId, newest: Sample, confirmed: Sample) {
        self.parts.divergence.digests.on_samples(from, newest, confirmed, self.parts.env.now());
        if self.parts.replay_check.is_done() {
            self.judge_state();
        }
    }

    /// Restores a divergence that was recorded before the restart. The replica only serves again
    /// once everything that it had applied has been confirmed, as well as its state.
    pub(crate) fn restore_divergence(&mut self) {
        let Parts { application, checkpoints, divergence, env, log, .. } = self.parts;
        let Some(diverged) = log.recovered().diverged else { return };
        divergence.verdict_due = env.now() + VERDICT_TIME;
        let slot = log.recovered().last_slot.max(checkpoints.newest_slot());
        let agreement = match diverged {
            Diverged::FromMajority => Agreement::Diverged(slot),
            Diverged::FromLeader => Agreement::Yielded(slot),
        };
        let format = application.checkpoint_format();
        divergence.resume(agreement, format.is_some_and(|format| format != UNDECLARED_FORMAT));
        self.follow_verdict(Agreement::Trusted);
        self.judge_state();
    }

    /// The replay has not reproduced the replies up to `slot`, so the state must come from a peer
    /// (rule D5).
    #[cold]
    pub(crate) fn on_replay_differs(&mut self, slot: Slot) {
        let Parts { divergence, env, log, .. } = self.parts;
        divergence.verdict_due = env.now() + VERDICT_TIME;
        let problem = replay_problem(slot, log.get());
        self.parts.fail_application(problem);
        self.report_application();
    }

    /// Stores the digests that the next start must reproduce (rule D5).
    pub(crate) fn record_replies(&mut self) {
        let samples = self.parts.replies_to_record();
        self.parts.replay_check.record(self.parts.log.get(), self.record.cluster, samples);
    }

    fn judge_state(&mut self) {
        let Parts { application, divergence, env, .. } = self.parts;
        let (agreement, encoding) = (divergence.agreement(), divergence.encoding());
        let within = nanos(env.options.election_timeout_max());
        let seen = Electorate {
            own: self.core.node(),
            members: self.core.configurations().latest(),
            leader: self.core.leader(),
            is_reachable: &|peer| self.core.is_peer_reachable(peer, within),
        };
        divergence.judge(seen, env.now());

        if divergence.encoding() == Encoding::Unstable && encoding != Encoding::Unstable {
            tracing::info!(
                "no longer comparing entire states with the peers, because the state machine \
                 seems to encode equal states differently. Replies are still compared"
            );
            application.stop_comparing();
            if encoding == Encoding::InDoubt {
                env.shared.report_problems(REPLACEMENTS, Vec::new());
            }
        }
        if divergence.agreement() != agreement {
            self.follow_verdict(agreement);
        }
    }

    /// Acts on an agreement that is no longer what it was `before`.
    fn follow_verdict(&mut self, before: Agreement) {
        let was_outvoted = matches!(before, Agreement::Diverged(_));
        let diverged = match self.parts.divergence.agreement() {
            Agreement::Replacing if before == Agreement::Trusted => {
                tracing::warn!("this replica's state differs from the majority's; fetching theirs");
                return self.report_application();
            }
            Agreement::Diverged(slot) => {
                tracing::error!(
                    %slot,
                    "this replica's state has diverged from the majority's; it has stopped serving \
                     clients. See its status for what to do"
                );
                Some(Diverged::FromMajority)
            }
            Agreement::Yielded(slot) => {
                tracing::error!(
                    %slot,
                    "this replica's state differs from the leader's, and no majority has confirmed \
                     it; it has stopped serving clients. See its status for what to do"
                );
                Some(Diverged::FromLeader)
            }
            Agreement::Trusted | Agreement::Rebuilding | Agreement::Replacing => {
                tracing::info!("this replica's state has been confirmed; serving clients again");
                None
            }
        };
        let is_outvoted = diverged == Some(Diverged::FromMajority);
        if is_outvoted != was_outvoted {
            self.core.set_diverged(is_outvoted);
        }
        self.record_divergence(diverged);
        if diverged.is_some() {
            self.parts.clients.fail_all(&Reason::Diverged);
        }
    }

    /// Makes a change of the agreement durable, and tells the core whether this replica may lead.
    fn record_divergence(&mut self, diverged: Option<Diverged>) {
        if diverged.is_some() {
            // Rule D5. The file may have digests from before the divergence was noticed.
            let samples = self.parts.replies_to_record();
            let Parts { replay_check, log, .. } = self.parts;
            replay_check.record_durably(log.get(), self.record.cluster, samples);
        }
        if let Err(error) = self.parts.log.set_diverged(diverged) {
            self.fail_log(&error);
        }
        self.report_application();
    }

    /// Starts replacing the state with a peer's checkpoint.
    pub(crate) fn rebuild(&mut self, reply: ReplySender<()>) {
        let outcome = self.parts.divergence.begin_rebuild(self.parts.checkpoints.are_supported());
        if outcome.is_ok() {
            tracing::warn!("rebuilding the state from a peer's checkpoint");
        }
        let _ = reply.send(outcome.map_err(Failure::Rejected));
    }

    /// The state was restored from a checkpoint with this digest.
    pub(crate) fn on_state_replaced(&mut self, sample: Sample) {
        self.parts.replay_check.on_state_replaced(sample.slot);
        let before = self.parts.divergence.agreement();
        self.parts.divergence.on_state_replaced(sample);
        if self.parts.divergence.agreement() == before {
            return;
        }
        tracing::info!(slot = %sample.slot, "the state has been rebuilt; serving clients again");
        if before == Agreement::Replacing {
            self.report_replacement(sample.slot);
            return self.report_application();
        }
        self.core.set_diverged(false);
        self.record_divergence(None);
    }

    /// Tells the operator that this replica has taken a peer's state without being asked to.
    pub(crate) fn report_replacement(&mut self, slot: Slot) {
        let medium = self.parts.log.get().shared_medium();
        let is_kept =
            medium.names().is_ok_and(|names| names.iter().any(|it| it == REPLACED_BACKUP));
        let backup = is_kept.then(|| medium.path(REPLACED_BACKUP).display().to_string());
        let problem = Problem::StateReplaced { slot, backup };
        self.parts.env.shared.report_problems(REPLACEMENTS, vec![problem]);
    }

    /// Called when `from` reports that it received this durable vote from our directory.
    ///
    /// If the directory no longer has that vote, the replica continues as if it had a new disk, and
    /// cannot vote until a membership change re-adds it.
    pub(crate) fn on_vote_seen(&mut self, from: NodeId, voter: Incarnation, vote: (Ballot, Slot)) {
        let is_own = voter == self.parts.log.recovered().identity.incarnation;
        if !is_own || !self.parts.divergence.rollback.on_vote_seen(from, vote) {
            return;
        }
        let (ballot, slot) = vote;
        tracing::error!(
            peer = %from, %ballot, %slot,
            "the data directory was rolled back (it is missing a vote that a peer received); this \
             replica cannot vote until it is re-added under the same ID"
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
        let interval = nanos(env.options.unstable.scrub_interval);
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

    /// Called when the worker has verified entries up to a slot, or suspects that a slot is
    /// corrupt.
    pub(crate) fn on_log_scrubbed(&mut self, result: Result<Slot, Slot>) {
        let Parts { env, log, scrub, metrics, .. } = self.parts;
        scrub.on_log_read(result.unwrap_or_else(Slot::next), env.now());

        // The segment may have been trimmed and reused while the worker read it.
        let Err(slot) = result else { return };
        let Err(error) = log.get().read(slot, 0, &mut Vec::new()) else { return };
        tracing::error!(%slot, %error, "the background integrity check (scrub) found corruption in the log; check the disk");
        metrics.counters.scrub_corruptions += 1;
        // Later entries may only be reachable through the corrupt entry's header. The checkpoint
        // that replaces it covers all applied entries.
        let applied = self.core.applied_slot().max(slot);
        scrub.on_log_corrupt(applied);
        self.core.on_log_trimmed(applied.next());
    }

    /// The worker verified blocks of a checkpoint.
    pub(crate) fn on_checkpoint_scrubbed(&mut self, next: Option<(Slot, u64)>, is_corrupt: bool) {
        let Parts { env, scrub, metrics, checkpoints, .. } = self.parts;
        scrub.on_checkpoint_read(next, env.now());
        metrics.counters.scrub_passes += u64::from(next.is_none());
        if is_corrupt {
            metrics.counters.scrub_corruptions += 1;
            checkpoints.on_corruption_found();
        }
    }
}
