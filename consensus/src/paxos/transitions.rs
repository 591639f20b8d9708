//! The ways in which a replica becomes a follower: by stepping down, losing its leader, or finding
//! one.

use super::outbox::Notice;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use crate::Ballot;
use crate::role::Role;
use crate::trace::trace;

/// The role changes that end with this replica as a follower.
pub(super) struct Transitions<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl Transitions<'_> {
    pub(super) fn on_nack(&mut self, ballot: Ballot, promised: Ballot) {
        self.timers.election.observe_round(promised.round);
        let own_ballot = match &self.state.role {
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
        self.state.peers.mark_rows_due();
        self.timers.restart_election_timer(self.state);
    }

    pub(super) fn abandon_role(&mut self, reason: &'static str) {
        if let Role::Leader(leader) = &self.state.role {
            trace!(self.state.settings.trace, "step_down");
            self.state.outbox.notify(Notice::SteppedDown(leader.ballot, reason));
        }
        if matches!(self.state.role, Role::Candidate(_)) {
            self.state.outbox.drop_held_prepares();
        }
        self.state.role = Role::Follower;
        self.reads.drop_leader_reads(self.state);
    }

    pub(super) fn on_leader_lost(&mut self) {
        // A quiescent replica has no election timer.
        self.timers.leave_quiescence(self.state);
        if self.state.leader.ballot.take().is_some() {
            self.state.outbox.notify(Notice::Leaderless);
        }
        self.state.leader.last_contact = None;
    }

    /// Follows the leader of `ballot`, which we have just heard from.
    pub(super) fn follow(&mut self, ballot: Ballot) {
        self.timers.election.observe_round(ballot.round);
        if !matches!(self.state.role, Role::Follower) {
            self.abandon_role("another replica leads");
        }
        if self.state.leader.ballot != Some(ballot) {
            self.state.leader.ballot = Some(ballot);
            self.state.outbox.notify(Notice::Following(ballot));
            self.reads.retry_forwarded_reads(self.state);
        }
        self.state.leader.last_contact = Some(self.state.now);
        self.timers.restart_election_timer(self.state);
        self.state.on_leader_known(ballot.node);
    }

    /// Steps down if this leader has been out of contact with a quorum for an election timeout.
    pub(super) fn check_quorum(&mut self) {
        let timeout = self.state.settings.election_timeout_min;
        let timeout = self.timers.election.extended(timeout, self.state.commit_slot);
        if matches!(self.state.role, Role::Leader(_))
            && self.state.leader.is_silent_for(self.state.now, timeout)
            && !self.state.is_quorum_alive(timeout)
        {
            self.step_down("no contact to a quorum for an election timeout");
        }
    }
}
