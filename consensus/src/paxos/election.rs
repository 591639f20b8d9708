//! Elections: timers, pre-votes and phase 1.
//!
//! Three mechanisms together ensure that a leader is elected whenever some replica is connected to
//! a quorum. They cover the quorum-loss, constrained and chained cases from Omni-Paxos (EuroSys'23,
//! section 2).
//!
//! * **Check-quorum:** a leader that loses contact with a quorum steps down, and says so in its
//!   rows (the status blocks that it publishes to its peers).
//! * **Pre-vote:** a candidate only requests promises after a quorum has agreed in advance. Voters
//!   refuse while they are in contact with a leader, so a replica that comes back online cannot
//!   depose a working leader.
//! * **Adoption:** a candidate does not need a complete log, because it fetches the values that it
//!   is missing (`adoption.rs`).

use super::adoption::Adopter;
use super::catch_up::CatchUp;
use super::decision::Decision;
use super::outbox::Notice;
use super::read_index::Reads;
use super::state::State;
use super::timers::{RefusedPreVote, Timers};
use super::transitions::Transitions;
use crate::fence::{Fence, HeldEvent};
use crate::role::{Candidate, PreCandidate, ReceivedPromise, Role};
use crate::trace::{Word, trace};
use crate::{Ballot, Member, Message, Nanos, NodeId, Run, Slot, requires};
use alloc::vec::Vec;

/// A replica counts as late if its state machine is more than this many slots behind another's. If
/// it became leader, it would be unavailable for a while. This limit does not affect safety.
pub const LATE_SLOTS: u64 = 4096;

const BOUND_BY_LEASE: &str = "a lease that it granted has not expired";
const CANNOT_SEND_VALUES: &str =
    "its state has diverged or is missing, and the candidate is behind it";
const HIGHER_PROMISE: &str = "it has promised a higher ballot";
const VOTE_IN_DOUBT: &str = "it may have lost votes, or is no longer a voter";

/// Handles pre-votes and phase 1, on both the candidate's and the acceptor's side.
pub(super) struct Election<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Election<'_> {
    pub(super) fn on_election_timer(&mut self) {
        self.timers.restart_election_timer(self.state);
        if matches!(self.state.role, Role::Leader(_)) || self.is_own_promise_pending() {
            return;
        }

        if self.state.leader.ballot.take().is_some() {
            self.state.outbox.notify(Notice::Leaderless);
        }
        self.state.role = Role::Follower;
        if !self.state.may_campaign() {
            let eligibility = &self.state.eligibility;
            let reason = if eligibility.may_lead && eligibility.knows_first_round {
                "it is not a voter, or it may have lost votes or membership changes"
            } else {
                "it is not eligible, or its log or state machine is not ready"
            };
            return self.state.outbox.explain(Decision::NotCampaigning { reason });
        }
        // A ballot of our own would have to wait for the same disk, and would disrupt the election
        // that we are already taking part in.
        if self.timers.election.is_promising() {
            let reason = "its promise to another candidate has not reached the disk";
            return self.state.outbox.explain(Decision::NotCampaigning { reason });
        }

        if self.reads.lease.binds(self.state.now, self.next_ballot(), Ballot::ZERO) {
            // This replica's own promise has to wait, too.
            let delay = self
                .timers
                .election
                .random_between(Nanos(0), self.state.settings.heartbeat_interval);
            let end = self.reads.lease.binds_until() + delay;
            if end > self.state.now {
                self.timers.election.deadline = self.timers.election.deadline.min(end);
            }
            return self.state.outbox.explain(Decision::NotCampaigning { reason: BOUND_BY_LEASE });
        }
        self.begin_pre_vote();
    }

    /// Brings the next election forward, because the leader is gone. Does nothing if this replica
    /// is already campaigning, for example as the leader's successor (rule E9), because the timer
    /// would abort that campaign.
    pub(super) fn hasten(&mut self, delay_max: Nanos) {
        if !matches!(self.state.role, Role::Candidate(_) | Role::Adopting(_)) {
            self.timers.election.expire_within(self.state.now, delay_max);
        }
    }

    /// Called when both channels to the leader have broken, which suggests that it has failed (rule
    /// E5). If the other replicas are still in contact with it, they protect it by refusing our
    /// pre-vote.
    ///
    /// When a leader crashes, its followers lose their links one after another. The first follower
    /// asks the others too early, and if none of them can lead, it would have to wait for an
    /// election timeout. To avoid that, each follower answers the last pre-vote request again when
    /// it loses its own link.
    pub(super) fn on_leader_disconnected(&mut self) {
        self.state.leader.last_contact = None;
        self.hasten(self.state.settings.campaign_delay_max);

        if let Some(refused) = self.timers.election.refused.take()
            && self.state.now.since(refused.at) < self.state.settings.election_timeout_min
            && self.state.peers.get(refused.from).is_some()
        {
            self.on_pre_vote(refused.from, refused.ballot, refused.commit_slot);
        }
    }

    /// A ballot above all that this replica has seen.
    pub(super) fn next_ballot(&self) -> Ballot {
        let round = self.timers.election.round_seen.max(self.state.acceptor.promised().round) + 1;
        Ballot { round, node: self.state.settings.node }
    }

    /// Whether this candidate's own promise is not durable yet. A new ballot would have to wait for
    /// the same disk.
    fn is_own_promise_pending(&self) -> bool {
        let own = self.state.settings.node;
        matches!(&self.state.role, Role::Candidate(candidate)
            if candidate.promises.iter().all(|promise| promise.member.node != own))
    }

    fn begin_pre_vote(&mut self) {
        let ballot = self.next_ballot();
        // Use a new ballot for each attempt, because a delayed answer to an earlier attempt may
        // predate a leader that is working now.
        self.timers.election.round_seen = ballot.round;
        let granted = alloc::vec![(self.state.me(), self.state.acceptor.promised())];
        self.state.role = Role::PreCandidate(PreCandidate { ballot, granted });

        let commit_slot = self.state.commit_slot;
        let is_quorum_connected = self.state.is_quorum_connected();
        let decision = Decision::PreVoteRequested { ballot, commit_slot, is_quorum_connected };
        self.state.outbox.explain(decision);
        for node in self.other_voters() {
            self.state.outbox.send(node, Message::PreVote { ballot, commit_slot });
        }
        self.count_pre_votes();
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, ballot: Ballot, commit_slot: Slot) {
        let promised = self.state.acceptor.promised();
        // If this replica could lead instead, it will start its own election soon.
        let is_late = self.state.is_late(from, commit_slot)
            && self.state.eligibility.may_lead
            && self.state.is_quorum_connected()
            && !matches!(self.state.role, Role::Leader(_));
        // `None` means that this replica may have lost votes, and must not answer this candidate.
        let counts =
            self.state.doubt_towards(from).is_some() && !self.state.is_obsolete_for(commit_slot);
        let is_bound = self.reads.lease.binds(self.state.now, ballot, Ballot::ZERO);

        let has_leader = self.is_leader_alive();
        if has_leader {
            let at = self.state.now;
            self.timers.election.refused = Some(RefusedPreVote { from, ballot, commit_slot, at });
        }

        let objections = [
            (!counts, VOTE_IN_DOUBT),
            (has_leader, "it is in contact with a leader"),
            (ballot <= promised, HIGHER_PROMISE),
            (self.is_fetching(), "it has won an election and is fetching values"),
            (is_late, "the candidate's state machine is far behind"),
            (is_bound, BOUND_BY_LEASE),
            (self.may_withhold(commit_slot.next()), CANNOT_SEND_VALUES),
        ];
        let objection = objections.into_iter().find(|(applies, _)| *applies);
        if let Some((_, reason)) = objection {
            self.state.outbox.explain(Decision::PreVoteRefused { ballot, promised, reason });
        }

        let granted = objection.is_none();
        let incarnation = self.state.me().incarnation;
        self.state
            .outbox
            .send(from, Message::PreVoteReply { ballot, granted, promised, incarnation });
    }

    /// Whether this replica knows that `slot` is chosen, but can't send its value or a snapshot
    /// that covers it, because its state has diverged or is missing. It then refuses any candidate
    /// whose commit slot is below `slot` (rules P4, D2).
    ///
    /// Its promise would make the candidate wait for the chosen value. If no other replica knows
    /// that the slot is chosen, every election would wait forever. If this replica refuses, the
    /// candidate needs a quorum of the other voters, and adopts the value from them.
    fn may_withhold(&self, slot: Slot) -> bool {
        let is_lost =
            slot < self.catch_up.log_first && self.catch_up.lacks_trimmed_slots(self.state);
        (self.state.eligibility.has_diverged || is_lost) && slot <= self.state.commit_slot
    }

    /// Whether the cluster has a working leader, as far as this replica can see.
    fn is_leader_alive(&self) -> bool {
        if let Role::Leader(_) = self.state.role {
            return self.state.is_quorum_connected();
        }
        let timeout = self.state.settings.election_timeout_min;
        self.state.leader.last_contact.is_some_and(|at| self.state.now.since(at) < timeout)
    }

    /// Whether this replica has a quorum of promises, and is receiving the values to adopt.
    ///
    /// If fetching takes longer than an election timeout, its voters start asking for pre-votes. A
    /// new ballot would discard the values fetched so far, and the next candidate could be
    /// interrupted in the same way, forever. Catch-up needs no such protection, because whatever it
    /// has learned stays in the log.
    fn is_fetching(&self) -> bool {
        let Role::Adopting(adopting) = &self.state.role else { return false };
        let timeout = self.state.settings.election_timeout_min;
        self.state.commit_slot >= adopting.chosen_through
            && adopting.received_at.is_some_and(|at| self.state.now.since(at) < timeout)
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        from: Member,
        ballot: Ballot,
        granted: bool,
        promised: Ballot,
    ) {
        self.timers.election.observe_round(promised.round);
        // A row on the other channel may already have shown a later promise.
        let is_outdated =
            self.state.peers.get(from.node).is_some_and(|peer| peer.row.promised > promised);
        let Role::PreCandidate(candidate) = &mut self.state.role else { return };
        let is_repeated = candidate.granted.iter().any(|(member, _)| *member == from);
        if candidate.ballot != ballot || is_repeated || is_outdated {
            return;
        }
        if !granted {
            let by = from.node;
            return self.state.outbox.explain(Decision::PreVoteLost { by, ballot, promised });
        }
        candidate.granted.push((from, promised));
        self.count_pre_votes();
    }

    /// Drops `from`'s pre-vote because it has made a new promise since. A leader may have been
    /// elected in the meantime, and stale pre-votes must not depose it.
    pub(super) fn revoke_pre_vote(&mut self, from: NodeId, promised: Ballot) {
        if let Role::PreCandidate(candidate) = &mut self.state.role {
            candidate.granted.retain(|(member, then)| member.node != from || promised <= *then);
        }
    }

    fn count_pre_votes(&mut self) {
        let Role::PreCandidate(candidate) = &self.state.role else { return };
        let has_granted =
            |member: Member| candidate.granted.iter().any(|(granter, _)| *granter == member);
        if self.state.configurations.is_quorum_from(self.state.commit_slot.next(), has_granted) {
            self.begin_phase_one(candidate.ballot, Ballot::ZERO);
        }
    }

    /// Phase 1a. No Prepare is sent before this replica's own promise is durable, so that a restart
    /// never reuses a ballot.
    pub(super) fn begin_phase_one(&mut self, ballot: Ballot, released: Ballot) {
        requires!(
            always,
            P1,
            ballot.node == self.state.settings.node && ballot > self.state.acceptor.promised(),
            "a candidate campaigns under its own ballot, above its promise"
        );
        // We may have learned of our removal while waiting for pre-votes or a fence (rule C12).
        if !self.state.may_campaign() {
            if let Role::PreCandidate(_) = self.state.role {
                self.state.role = Role::Follower;
            }
            return;
        }

        self.timers.election.observe_round(ballot.round);
        let held = || HeldEvent::Campaign { ballot, released };
        let Some(cleared) = self.fence.clear(held) else { return };

        self.timers.election.on_new_ballot(self.state.commit_slot, self.state.now);
        self.reads.lease.set_released(ballot, released);
        let from = self.state.commit_slot.next();
        trace!(self.state.settings.trace, "campaign {ballot}");
        let durable = self.state.acceptor.promise(ballot, cleared);
        self.state.eligibility.first_ballot.get_or_insert(ballot);
        self.state.role = Role::Candidate(Candidate { ballot, from, promises: Vec::new() });
        self.state.outbox.notify(Notice::Campaigning(ballot));
        self.state.peers.mark_rows_due();
        for node in self.other_voters() {
            self.state.outbox.send_after(
                durable,
                node,
                Message::Prepare { ballot, from, released },
            );
        }
        self.on_own_promise_durable();
    }

    /// Counts a candidate's own promise, once it is durable.
    pub(super) fn on_own_promise_durable(&mut self) {
        let is_synced = self.state.acceptor.durable_through() >= self.state.acceptor.emitted();
        // Once there is a leader the election is over, and the leader's records may keep the log
        // busy indefinitely.
        if is_synced || self.state.leader.ballot.is_some() {
            let is_candidate = matches!(self.state.role, Role::Candidate(_));
            self.timers.election.on_promise_durable(self.state, is_candidate);
        }
        let Role::Candidate(candidate) = &self.state.role else { return };
        if !self.is_own_promise_pending() || !is_synced {
            return;
        }
        requires!(
            checked,
            P1,
            candidate.ballot == self.state.acceptor.promised(),
            "a candidate's own promise is of its ballot"
        );
        let ballot = candidate.ballot;
        let from = candidate.from;
        let runs = self.state.acceptor.window.runs(self.state.commit_slot.next());
        let member = self.state.me();
        let commit_slot = self.state.commit_slot;
        self.trace_promise(ballot, from, self.reads.lease.released_for(ballot), &runs);
        self.on_promise(ReceivedPromise { member, commit_slot, runs }, ballot, from);
    }

    /// Phase 1b, on the acceptor's side. An acceptor with intact state replies even if its
    /// configuration does not list the candidate, because either of them may know of a later
    /// configuration.
    pub(super) fn on_prepare(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        first: Slot,
        released: Ballot,
    ) {
        self.timers.election.observe_round(ballot.round);
        let promised = self.state.acceptor.promised();
        let refusal = |reason| Decision::PromiseRefused { ballot, promised, reason };
        let Some(doubted) = self.state.doubt_towards(from).filter(|_| ballot.node == from) else {
            return self.state.outbox.explain(refusal(VOTE_IN_DOUBT));
        };
        if ballot < promised {
            self.state.outbox.send(from, Message::Nack { ballot, promised });
            return self.state.outbox.explain(refusal(HIGHER_PROMISE));
        }
        if self.may_withhold(first) {
            return self.state.outbox.explain(refusal(CANNOT_SEND_VALUES));
        }

        // Don't reply while a lease binds us (rule R7), unless the leader of `released` has given
        // it up (R13). This applies even if a snapshot has already implied this promise (rule L7),
        // because it is the reply that would let the candidate lead.
        if self.reads.lease.binds(self.state.now, ballot, released) {
            return self.state.outbox.explain(refusal(BOUND_BY_LEASE));
        }
        if ballot > promised {
            let held = || HeldEvent::Prepare { from, ballot, first, released };
            let Some(cleared) = self.fence.clear(held) else { return };
            self.state.acceptor.promise(ballot, cleared);
            self.timers.election.on_new_ballot(self.state.commit_slot, self.state.now);
            self.transitions().abandon_role("a higher ballot was promised");
            self.transitions().on_leader_lost();
            self.state.peers.mark_rows_due();
            self.timers.restart_election_timer(self.state);
        }
        requires!(
            checked,
            A7,
            self.state.acceptor.promised() == ballot,
            "a Prepare is answered with a promise of its ballot"
        );

        let open = first.max(self.state.commit_slot.next());
        let runs = self.state.acceptor.window.runs(open);
        self.trace_promise(ballot, first, released, &runs);
        let commit_slot = self.state.commit_slot;
        let incarnation = self.state.me().incarnation;
        let promise =
            Message::Promise { ballot, from: first, commit_slot, runs, incarnation, doubted };
        self.state.outbox.drop_held_promises(from);
        self.state.outbox.send_after(self.state.acceptor.emitted(), from, promise);
    }

    fn trace_promise(&self, ballot: Ballot, first: Slot, released: Ballot, runs: &[Run]) {
        trace!(
            self.state.settings.trace,
            "reply {ballot} {} {} {first} {} {} {released} {}",
            self.state.commit_slot,
            Word(runs),
            self.state.acceptor.window.first(),
            self.state.acceptor.window.last(),
            self.state.now.0
        );
    }

    /// Phase 1b, on the candidate's side. Promises can also arrive during adoption, from members
    /// that only a fetched configuration lists (rule C3).
    pub(super) fn on_promise(&mut self, promise: ReceivedPromise, ballot: Ballot, from: Slot) {
        let node = promise.member.node;
        let (own_ballot, own_from, promises) = match &mut self.state.role {
            Role::Candidate(candidate) => {
                (candidate.ballot, candidate.from, &mut candidate.promises)
            }
            Role::Adopting(adopting) => (adopting.ballot, adopting.from, &mut adopting.promises),
            _ => return,
        };
        let is_repeated = promises.iter().any(|promise| promise.member.node == node);
        if own_ballot != ballot || own_from != from || is_repeated {
            return;
        }
        promises.push(promise);

        // The configuration for the first open slot is certain. Any later ones are among the values
        // to adopt.
        let own = self.state.settings.node;
        let has_own = promises.iter().any(|promise| promise.member.node == own);
        let has_promised = |member| self.state.has_promised(member);
        if has_own && self.state.configurations.at(from).is_quorum(has_promised) {
            self.adopter().begin_adoption();
        }
    }

    /// The other members that vote on open slots, in order of their IDs.
    fn other_voters(&self) -> Vec<NodeId> {
        let mut nodes = self.state.configurations.voters_from(self.state.commit_slot.next());
        nodes.retain(|node| *node != self.state.settings.node);
        nodes
    }

    /// Handles a request from the leader of `ballot` to take over. `newest` was its last slot at
    /// the time. If we have a later one, the leader has abandoned the transfer and the request is
    /// stale (rule E9).
    pub(super) fn on_lead(&mut self, from: NodeId, ballot: Ballot, newest: Slot) {
        let is_follower = self.state.leader.ballot == Some(ballot)
            && ballot.node == from
            && ballot == self.state.acceptor.promised()
            && self.state.acceptor.accepted_slot() <= newest
            && matches!(self.state.role, Role::Follower);
        let next = self.next_ballot();
        if is_follower
            && self.state.may_campaign()
            && self.state.is_quorum_connected()
            && !self.reads.lease.binds(self.state.now, next, ballot)
        {
            self.timers.restart_election_timer(self.state);
            self.begin_phase_one(next, ballot);
        }
    }

    pub(super) fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
        }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

impl State {
    /// Whether the state machine of a peer with this commit slot is late compared to this one's.
    pub(super) fn is_late(&self, node: NodeId, commit_slot: Slot) -> bool {
        let peer = self.peers.get(node);
        let peer = peer.filter(|peer| peer.is_alive(self.now, self.settings.election_timeout_min));
        let applied_slot = peer.map_or(commit_slot, |peer| peer.row.applied_slot.min(commit_slot));
        applied_slot.0 + LATE_SLOTS < self.applied_slot.0
    }

    /// Whether `member` promised the ballot of this candidate.
    pub(super) fn has_promised(&self, member: Member) -> bool {
        let promises = match &self.role {
            Role::Candidate(candidate) => &candidate.promises,
            Role::Adopting(adopting) => &adopting.promises,
            _ => return false,
        };
        promises.iter().any(|promise| promise.member == member)
    }

    /// Whether this replica is in contact with a quorum, itself included.
    pub(super) fn is_quorum_connected(&self) -> bool {
        self.is_quorum_alive(self.settings.election_timeout_min)
    }

    /// Like [`Paxos::is_quorum_connected`], but only counts rows that are less than `within` old.
    pub(super) fn is_quorum_alive(&self, within: Nanos) -> bool {
        let open = self.commit_slot.next();
        let is_alive = |member| self.is_voter_alive(member, within);
        self.configurations.is_quorum_from(open, is_alive)
    }

    /// Whether `member` is this replica or a peer in contact, and its votes count.
    pub(super) fn is_voter_alive(&self, member: Member, within: Nanos) -> bool {
        self.is_me(member)
            || self.peers.voter(member).is_some_and(|peer| peer.is_alive(self.now, within))
    }

    /// The longest election timeout.
    #[must_use]
    pub fn election_timeout_max(&self) -> Nanos {
        self.settings.election_timeout_max
    }
}
