//! Elections: timers, pre-votes and phase 1.
//!
//! Three rules together yield a leader whenever some replica is connected to a quorum (the
//! quorum-loss, constrained and chained cases of Omni-Paxos, EuroSys'23, section 2):
//! * *check-quorum*: a leader that loses contact with a quorum steps down, and its rows show it;
//! * *pre-vote*: a candidate requests promises only after a quorum has agreed in advance. A voter
//!   that is in contact with a leader refuses, so that a returning replica deposes no leader;
//! * *adoption*: a candidate needs no complete log, since it fetches missing values
//!   (`adoption.rs`).

use super::{Notice, Paxos};
use crate::buggify::Point;
use crate::fence::HeldEvent;
use crate::prng::Prng;
use crate::role::{Candidate, PreCandidate, ReceivedPromise, Role};
use crate::trace::{Word, trace};
use crate::{Ballot, Member, Message, Nanos, NodeId, Run, Settings, Slot, requires};
use alloc::vec::Vec;

/// A state machine that has applied more than this many slots less than another is late: as a
/// leader, its replica could not serve for a while. This limit does not affect safety.
pub const LATE_SLOTS: u64 = 4096;

/// The leader that this replica follows, or this replica itself.
#[derive(Clone, Debug)]
pub(super) struct KnownLeader {
    /// None while no leader is known.
    pub(super) ballot: Option<Ballot>,
    /// The time of the last contact. For this replica itself: when it began to lead.
    pub(super) last_contact: Option<Nanos>,
    /// When this replica started.
    started_at: Nanos,
}

impl KnownLeader {
    pub(super) fn none(started_at: Nanos) -> Self {
        Self { ballot: None, last_contact: None, started_at }
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        self.ballot.map(|ballot| ballot.node)
    }

    fn is_silent_for(&self, now: Nanos, timeout: Nanos) -> bool {
        now.since(self.last_contact.unwrap_or(self.started_at)) >= timeout
    }
}

/// Limit for the growth of the election timeouts: eight times the settings.
const DOUBLINGS_MAX: u32 = 3;

/// Determines when the next election starts, and under which ballot.
#[derive(Clone, Debug)]
pub(super) struct ElectionTimer {
    pub(super) deadline: Nanos,
    /// Consecutive ballots under which this replica learned of no chosen slot.
    failed_ballots: u32,
    /// The commit slot when it promised the newest ballot. None before the first promise.
    committed_before: Option<Slot>,
    /// The highest round in any message or row. The next ballot must exceed it.
    pub(super) round_seen: u64,
    random: Prng,
}

impl ElectionTimer {
    pub(super) fn new(seed: u64, round_seen: u64) -> Self {
        Self {
            deadline: Nanos::MAX,
            failed_ballots: 0,
            committed_before: None,
            round_seen,
            random: Prng::new(seed),
        }
    }

    /// This replica promises another ballot.
    fn on_new_ballot(&mut self, commit_slot: Slot) {
        let has_failed = self.committed_before == Some(commit_slot);
        self.failed_ballots = if has_failed { self.failed_ballots + 1 } else { 0 };
        self.committed_before = Some(commit_slot);
    }

    /// `timeout`, doubled for each failed election since the last chosen slot: replicas that are
    /// too slow for the configured timeouts must not replace each other forever.
    fn extended(&self, timeout: Nanos, commit_slot: Slot) -> Nanos {
        let is_settled = self.committed_before != Some(commit_slot);
        let doublings = if is_settled { 0 } else { self.failed_ballots.min(DOUBLINGS_MAX) };
        Nanos(timeout.0 << doublings)
    }

    /// Starts a new wait of random length, so that competing candidates do not collide forever.
    pub(super) fn restart(&mut self, now: Nanos, commit_slot: Slot, settings: &Settings) {
        let (min, max) = (settings.election_timeout_min, settings.election_timeout_max);
        let wait = self.random_between(min, max);
        let wait = self.extended(wait, commit_slot);
        let early = settings.buggify.has(Point::EarlyElection);
        self.deadline = now + if early { Nanos(wait.0 / 8) } else { wait };
    }

    /// Lets the timer expire at a random time within `range` from `now`, unless it does so before.
    pub(super) fn expire_within(&mut self, now: Nanos, range: Nanos) {
        let delay = self.random_between(Nanos(0), range);
        self.deadline = self.deadline.min(now + delay);
    }

    pub(super) fn observe_round(&mut self, round: u64) {
        self.round_seen = self.round_seen.max(round);
    }

    /// A duration from `low` (inclusive) to `high` (exclusive).
    fn random_between(&mut self, low: Nanos, high: Nanos) -> Nanos {
        let range = high.0.saturating_sub(low.0).max(1);
        Nanos(low.0 + self.random.below(range))
    }
}

impl Paxos {
    pub(super) fn restart_election_timer(&mut self) {
        self.election.restart(self.now, self.commit_slot, &self.settings);
    }

    pub(super) fn on_election_timer(&mut self) {
        self.restart_election_timer();
        if matches!(self.role, Role::Leader(_)) || self.is_own_promise_pending() {
            return;
        }

        if self.leader.ballot.take().is_some() {
            self.outbox.notify(Notice::Leaderless);
        }
        self.role = Role::Follower;
        if !self.may_campaign() {
            return;
        }

        if self.lease.binds(self.now, self.next_ballot(), Ballot::ZERO) {
            // This replica's own promise has to wait, too.
            let delay = self.election.random_between(Nanos(0), self.settings.heartbeat_interval);
            let end = self.lease.binds_until() + delay;
            if end > self.now {
                self.election.deadline = self.election.deadline.min(end);
            }
            return;
        }
        self.begin_pre_vote();
    }

    /// A ballot above all that this replica has seen.
    pub(super) fn next_ballot(&self) -> Ballot {
        let round = self.election.round_seen.max(self.acceptor.promised().round) + 1;
        Ballot { round, node: self.settings.node }
    }

    /// Whether this candidate's own promise is not durable yet. A new ballot would have to wait for
    /// the same disk.
    fn is_own_promise_pending(&self) -> bool {
        let own = self.settings.node;
        matches!(&self.role, Role::Candidate(candidate)
            if candidate.promises.iter().all(|promise| promise.member.node != own))
    }

    fn begin_pre_vote(&mut self) {
        let ballot = self.next_ballot();
        // Each attempt uses another ballot: a delayed answer to an earlier attempt may predate a
        // leader that works now.
        self.election.round_seen = ballot.round;
        let granted = alloc::vec![(self.me(), self.acceptor.promised())];
        self.role = Role::PreCandidate(PreCandidate { ballot, granted });

        let commit_slot = self.commit_slot;
        for node in self.other_electors() {
            self.outbox.send(node, Message::PreVote { ballot, commit_slot });
        }
        self.count_pre_votes();
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, ballot: Ballot, commit_slot: Slot) {
        let promised = self.acceptor.promised();
        // If this replica could lead itself, its own election follows soon.
        let is_late = self.is_late(from, commit_slot)
            && self.is_leader_eligible()
            && self.is_quorum_connected()
            && !matches!(self.role, Role::Leader(_));
        let counts = self.has_valid_votes() && !self.is_obsolete_for(commit_slot);
        let is_bound = self.lease.binds(self.now, ballot, Ballot::ZERO);

        let granted =
            counts && ballot > promised && !self.is_leader_alive() && !is_late && !is_bound;
        let incarnation = self.me().incarnation;
        self.outbox.send(from, Message::PreVoteReply { ballot, granted, promised, incarnation });
    }

    /// Whether the state machine of a peer with this commit slot is late compared to this one's.
    pub(super) fn is_late(&self, node: NodeId, commit_slot: Slot) -> bool {
        let peer = self.peers.get(node);
        let peer = peer.filter(|peer| peer.is_alive(self.now, self.settings.election_timeout_min));
        let applied_slot = peer.map_or(commit_slot, |peer| peer.row.applied_slot.min(commit_slot));
        applied_slot.0 + LATE_SLOTS < self.applied_slot.0
    }

    /// Whether the cluster has a working leader, as far as this replica can see.
    fn is_leader_alive(&self) -> bool {
        if let Role::Leader(_) = self.role {
            return self.is_quorum_connected();
        }
        let timeout = self.settings.election_timeout_min;
        self.leader.last_contact.is_some_and(|at| self.now.since(at) < timeout)
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        from: Member,
        ballot: Ballot,
        granted: bool,
        promised: Ballot,
    ) {
        self.election.observe_round(promised.round);
        // A row on the other channel may already have shown a later promise.
        let is_outdated =
            self.peers.get(from.node).is_some_and(|peer| peer.row.promised > promised);
        let Role::PreCandidate(candidate) = &mut self.role else { return };
        let is_repeated = candidate.granted.iter().any(|(member, _)| *member == from);
        if candidate.ballot != ballot || !granted || is_repeated || is_outdated {
            return;
        }
        candidate.granted.push((from, promised));
        self.count_pre_votes();
    }

    /// `from` has made a new promise. Drops the pre-vote that it granted before: a leader may have
    /// been elected since, and old pre-votes must not depose it.
    pub(super) fn revoke_pre_vote(&mut self, from: NodeId, promised: Ballot) {
        if let Role::PreCandidate(candidate) = &mut self.role {
            candidate.granted.retain(|(member, then)| member.node != from || promised <= *then);
        }
    }

    fn count_pre_votes(&mut self) {
        let Role::PreCandidate(candidate) = &self.role else { return };
        let has_granted =
            |member: Member| candidate.granted.iter().any(|(granter, _)| *granter == member);
        if self.configurations.is_quorum_from(self.commit_slot.next(), has_granted) {
            self.begin_phase_one(candidate.ballot, Ballot::ZERO);
        }
    }

    /// Phase 1a. No Prepare is sent before this replica's own promise is durable, so that a restart
    /// never reuses a ballot.
    pub(super) fn begin_phase_one(&mut self, ballot: Ballot, released: Ballot) {
        requires!(
            always,
            P1,
            ballot.node == self.settings.node && ballot > self.acceptor.promised(),
            "a candidate campaigns under its own ballot, above its promise"
        );
        self.election.observe_round(ballot.round);
        let held = || HeldEvent::Campaign { ballot, released };
        let Some(cleared) = self.fence.clear(held) else { return };

        self.election.on_new_ballot(self.commit_slot);
        self.lease.set_released(ballot, released);
        let from = self.commit_slot.next();
        trace!(self.settings.trace, "campaign {ballot}");
        let durable = self.acceptor.promise(ballot, cleared);
        self.role = Role::Candidate(Candidate { ballot, from, promises: Vec::new() });
        self.outbox.notify(Notice::Campaigning(ballot));
        self.peers.mark_rows_due();
        for node in self.other_electors() {
            self.outbox.send_after(durable, node, Message::Prepare { ballot, from, released });
        }
        self.on_own_promise_durable();
    }

    /// Counts a candidate's own promise, once it is durable.
    pub(super) fn on_own_promise_durable(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        if !self.is_own_promise_pending()
            || self.acceptor.durable_through() < self.acceptor.emitted()
        {
            return;
        }
        requires!(
            checked,
            P1,
            candidate.ballot == self.acceptor.promised(),
            "a candidate's own promise is of its ballot"
        );
        let (ballot, from) = (candidate.ballot, candidate.from);
        let runs = self.acceptor.window.runs(self.commit_slot.next());
        let (member, commit_slot) = (self.me(), self.commit_slot);
        self.trace_promise(ballot, from, self.lease.released_for(ballot), &runs);
        self.on_promise(ReceivedPromise { member, commit_slot, runs }, ballot, from);
    }

    /// Phase 1b at the acceptor. An acceptor with intact state replies even if its configuration
    /// does not list the candidate: one of the two may know a later configuration.
    pub(super) fn on_prepare(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        first: Slot,
        released: Ballot,
    ) {
        self.election.observe_round(ballot.round);
        if ballot.node != from || !self.has_valid_votes() {
            return;
        }
        let promised = self.acceptor.promised();
        if ballot < promised {
            self.outbox.send(from, Message::Nack { ballot, promised });
            return;
        }

        // Also if the ballot is promised already: a snapshot may have implied that promise (rule
        // L7), and only the reply helps a candidate.
        if self.lease.binds(self.now, ballot, released) {
            return;
        }
        if ballot > promised {
            let held = || HeldEvent::Prepare { from, ballot, first, released };
            let Some(cleared) = self.fence.clear(held) else { return };
            self.acceptor.promise(ballot, cleared);
            self.election.on_new_ballot(self.commit_slot);
            self.abandon_role("a higher ballot was promised");
            self.on_leader_lost();
            self.peers.mark_rows_due();
            self.restart_election_timer();
        }
        requires!(
            checked,
            A7,
            self.acceptor.promised() == ballot,
            "a Prepare is answered with a promise of its ballot"
        );

        // A witness also reports the ballots of chosen slots, since the candidate may hold their
        // values without knowing that they are chosen (rule W3).
        let open = if self.settings.witness { first } else { first.max(self.commit_slot.next()) };
        let runs = self.acceptor.window.runs(open);
        self.trace_promise(ballot, first, released, &runs);
        let (commit_slot, incarnation) = (self.commit_slot, self.me().incarnation);
        let promise = Message::Promise { ballot, from: first, commit_slot, runs, incarnation };
        self.outbox.drop_held_promises(from);
        self.outbox.send_after(self.acceptor.emitted(), from, promise);
    }

    fn trace_promise(&self, ballot: Ballot, first: Slot, released: Ballot, runs: &[Run]) {
        trace!(
            self.settings.trace,
            "reply {ballot} {} {} {first} {} {} {released} {}",
            self.commit_slot,
            Word(runs),
            self.acceptor.window.first(),
            self.acceptor.window.last(),
            self.now.0
        );
    }

    /// Phase 1b at the candidate. Promises of members that only a fetched configuration lists
    /// arrive during the adoption (rule C3).
    pub(super) fn on_promise(&mut self, promise: ReceivedPromise, ballot: Ballot, from: Slot) {
        let node = promise.member.node;
        let (own_ballot, own_from, promises) = match &mut self.role {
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

        // The configuration of the first open slot is certain. Later ones are among the values.
        let own = self.settings.node;
        let has_own = promises.iter().any(|promise| promise.member.node == own);
        let has_promised = |member| self.has_promised(member);
        if has_own && self.configurations.at(from).is_election_quorum(has_promised) {
            self.begin_adoption();
        }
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

    pub(super) fn on_nack(&mut self, ballot: Ballot, promised: Ballot) {
        self.election.observe_round(promised.round);
        let own_ballot = match &self.role {
            Role::Candidate(candidate) => candidate.ballot,
            Role::Adopting(adopting) => adopting.ballot,
            Role::Leader(leader) => leader.ballot,
            _ => return,
        };
        if own_ballot == ballot && promised > ballot {
            self.step_down("a voter promised a higher ballot");
        }
    }

    /// Becomes a follower without a leader.
    pub(super) fn step_down(&mut self, reason: &'static str) {
        self.abandon_role(reason);
        self.on_leader_lost();
        self.peers.mark_rows_due();
        self.restart_election_timer();
    }

    fn abandon_role(&mut self, reason: &'static str) {
        if let Role::Leader(leader) = &self.role {
            trace!(self.settings.trace, "step_down");
            self.outbox.notify(Notice::SteppedDown(leader.ballot, reason));
        }
        if matches!(self.role, Role::Candidate(_)) {
            self.outbox.drop_held_prepares();
        }
        self.role = Role::Follower;
        self.drop_leader_reads();
    }

    pub(super) fn on_leader_lost(&mut self) {
        // A quiescent replica has no election timer.
        self.leave_quiescence();
        if self.leader.ballot.take().is_some() {
            self.outbox.notify(Notice::Leaderless);
        }
        self.leader.last_contact = None;
    }

    /// The owner of `ballot` leads, and has just sent something.
    pub(super) fn follow(&mut self, ballot: Ballot) {
        self.election.observe_round(ballot.round);
        if !matches!(self.role, Role::Follower) {
            self.abandon_role("another replica leads");
        }
        if self.leader.ballot != Some(ballot) {
            self.leader.ballot = Some(ballot);
            self.outbox.notify(Notice::Following(ballot));
            self.retry_forwarded_reads();
        }
        self.leader.last_contact = Some(self.now);
        self.restart_election_timer();
        self.on_leader_known(ballot.node);
    }

    /// Whether this replica is in contact with a quorum, itself included: for a leader one that
    /// every later leader's quorum intersects, for others one that elects a leader.
    pub(super) fn is_quorum_connected(&self) -> bool {
        self.is_quorum_alive(self.settings.election_timeout_min)
    }

    /// As [`Paxos::is_quorum_connected`], with rows that are less than `within` old.
    pub(super) fn is_quorum_alive(&self, within: Nanos) -> bool {
        let open = self.commit_slot.next();
        let is_alive = |member| self.is_voter_alive(member, within);
        match &self.role {
            Role::Leader(_) => self.configurations.is_commit_quorum_from(open, is_alive),
            _ => self.configurations.is_quorum_from(open, is_alive),
        }
    }

    /// Whether `member` is this replica or a peer in contact, and its votes count.
    pub(super) fn is_voter_alive(&self, member: Member, within: Nanos) -> bool {
        self.is_me(member)
            || self.peers.voter(member).is_some_and(|peer| peer.is_alive(self.now, within))
    }

    /// A leader without contact to a quorum for an election timeout steps down.
    pub(super) fn check_quorum(&mut self) {
        let timeout = self.settings.election_timeout_min;
        let timeout = self.election.extended(timeout, self.commit_slot);
        if matches!(self.role, Role::Leader(_))
            && self.leader.is_silent_for(self.now, timeout)
            && !self.is_quorum_alive(timeout)
        {
            self.step_down("no contact to a quorum for an election timeout");
        }
    }

    /// The other members that vote on open slots, in order of their IDs.
    fn other_electors(&self) -> Vec<NodeId> {
        let mut nodes = self.configurations.electors_from(self.commit_slot.next());
        nodes.retain(|node| *node != self.settings.node);
        nodes
    }

    /// The longest election timeout.
    #[must_use]
    pub fn election_timeout_max(&self) -> Nanos {
        self.settings.election_timeout_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Incarnation;

    // Rule E1.
    #[test]
    fn timeouts_double_until_a_slot_is_chosen() {
        let settings = Settings::new(NodeId(1), Incarnation(1));
        let mut timer = ElectionTimer::new(1, 0);
        for (ballot, factor) in [1, 2, 4, 8, 8].into_iter().enumerate() {
            timer.on_new_ballot(Slot(7));
            let unit = Nanos::MILLISECOND;
            assert_eq!(timer.extended(unit, Slot(7)).0, factor * unit.0, "ballot {ballot}");
            assert_eq!(timer.extended(unit, Slot(8)), unit, "a slot was chosen");

            timer.restart(Nanos(0), Slot(7), &settings);
            let (min, max) = (settings.election_timeout_min.0, settings.election_timeout_max.0);
            assert!((factor * min..factor * max).contains(&timer.deadline.0));
        }
        timer.on_new_ballot(Slot(8));
        assert_eq!(timer.extended(Nanos(5), Slot(8)), Nanos(5));
    }
}
