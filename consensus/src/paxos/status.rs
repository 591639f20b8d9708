//! Read-only queries of the protocol state.

use super::state::State;
use crate::role::{Role, RoleName};
use crate::{
    Ballot, Configurations, Member, Message, Nanos, NodeId, PersistNumber, Row, RowFlags, Slot,
    Value,
};

impl State {
    /// This replica's ID.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.settings.node
    }

    /// Whether this replica is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role.leader().is_some()
    }

    /// Whether this replica is the leader and its barrier has been chosen (rule P6).
    #[must_use]
    pub fn has_committed_barrier(&self) -> bool {
        self.role.leader().is_some_and(|leader| leader.barrier <= self.commit_slot)
    }

    /// The known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader.node()
    }

    /// The known leader, unless it is this replica.
    #[must_use]
    pub fn other_leader(&self) -> Option<NodeId> {
        self.leader().filter(|leader| *leader != self.settings.node)
    }

    /// Where this replica should send its requests. That is the leader or, if the leader is
    /// unreachable, a peer that forwards them (rule R14).
    #[must_use]
    pub fn request_target(&self) -> Option<NodeId> {
        let timeout = self.settings.election_timeout_min;
        let relays = self.peers.iter().filter(|peer| {
            peer.linked
                && peer.is_alive(self.now, timeout)
                && peer.row.flags.has(RowFlags::FOLLOWING)
        });
        self.leader().or_else(|| relays.max_by_key(|peer| peer.row.promised).map(|peer| peer.node))
    }

    /// The ballot under which this replica leads.
    #[inline]
    #[must_use]
    pub fn own_ballot(&self) -> Option<Ballot> {
        self.leader.ballot.filter(|_| self.is_leader())
    }

    /// Whether every slot with an accepted value is applied.
    #[inline]
    #[must_use]
    pub fn has_applied_all(&self) -> bool {
        self.applied_slot() >= self.last_slot()
    }

    /// The ballot of the known leader. It changes with every election.
    #[must_use]
    pub fn leader_ballot(&self) -> Option<Ballot> {
        self.leader.ballot
    }

    /// The ballot of the known leader, or else the highest promise.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.leader.ballot.unwrap_or(self.acceptor.promised())
    }

    /// The highest promised ballot.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.acceptor.promised()
    }

    /// Whether [`State::promised`] is durable.
    #[must_use]
    pub fn is_promise_durable(&self) -> bool {
        self.acceptor.is_promise_durable()
    }

    /// Builds the message that tells `peer` the highest vote that we have received from it (rule
    /// A11). Returns `None` if it has not voted.
    #[must_use]
    pub fn vote_seen(&self, peer: NodeId) -> Option<Message> {
        let (incarnation, ballot, slot) = self.peers.get(peer)?.highest_vote;
        (ballot > Ballot::ZERO).then_some(Message::VoteSeen { incarnation, ballot, slot })
    }

    /// The durable vote: a ballot and the last slot accepted under it.
    #[must_use]
    pub fn vote(&self) -> (Ballot, Slot) {
        self.acceptor.vote()
    }

    /// The number of the newest durable persist.
    #[must_use]
    pub fn durable_through(&self) -> PersistNumber {
        self.acceptor.durable_through()
    }

    /// The highest slot up to which every slot is known to be chosen.
    #[must_use]
    pub fn commit_slot(&self) -> Slot {
        self.commit_slot
    }

    /// The last slot that the state machine has applied.
    #[must_use]
    pub fn applied_slot(&self) -> Slot {
        self.applied_slot
    }

    /// The highest accepted slot.
    #[must_use]
    pub fn last_slot(&self) -> Slot {
        self.acceptor.window.last()
    }

    /// `peer`'s newest row and its age, or `None` if no row has arrived yet.
    #[must_use]
    pub fn peer_row(&self, peer: NodeId) -> Option<(Row, Nanos)> {
        let peer = self.peers.get(peer)?;
        peer.last_contact.map(|at| (peer.row, self.now.since(at)))
    }

    /// Whether the row in [`State::peer_row`] belongs to the current epoch of the data channel. If
    /// not, the peer may have been restarted since, and may have lost state.
    #[must_use]
    pub fn row_is_current(&self, peer: NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.linked && peer.row_is_current)
    }

    /// The slot up to which the log of `node`, which may be this replica, durably holds the chosen
    /// values. `None` if it is not connected, or if its log has failed.
    #[must_use]
    pub fn stored_through(&self, node: NodeId) -> Option<Slot> {
        let ((ballot, voted), commit) = if node == self.node() {
            (!self.eligibility.log_failed).then_some((self.vote(), self.commit_slot))?
        } else {
            let row = &self.peers.get(node).filter(|_| self.row_is_current(node))?.row;
            let vote = (row.accepted_ballot, row.accepted_slot);
            (!row.flags.has(RowFlags::LOG_FAILED)).then_some((vote, row.commit_slot))?
        };
        // A vote shows the chosen values as far as its ballot's leader has committed (rule L1).
        let is_our_ballot = self.leader_ballot() == Some(ballot) && self.vote().0 == ballot;
        Some(voted.min(if is_our_ballot { commit.max(self.commit_slot) } else { commit }))
    }

    /// The configurations in force, by slot.
    #[must_use]
    pub fn configurations(&self) -> &Configurations {
        &self.configurations
    }

    /// Payload bytes of log entries in memory.
    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.acceptor.window.bytes()
    }

    /// The commit slot to store in the log record that is being appended. Every slot up to it is in
    /// an earlier record.
    ///
    /// Don't use [`State::commit_slot`] for this, because it may cover records that are still
    /// queued. After a crash, the log would then report older values in those slots as chosen.
    #[must_use]
    pub fn log_commit_slot(&self) -> Slot {
        self.acceptor.log_commit_slot()
    }

    /// The newest persist. Once it is durable, the log has every value that is chosen now.
    #[must_use]
    pub fn last_persist(&self) -> PersistNumber {
        self.acceptor.emitted()
    }

    /// The next chosen value to apply, if it is in memory. After a restart the first values are
    /// not, and the caller has to read them from its log.
    #[must_use]
    pub fn next_to_apply(&self) -> Option<(Slot, &Value)> {
        if self.applied_slot >= self.commit_slot {
            return None;
        }
        let slot = self.applied_slot.next();
        self.acceptor.window.get(slot).map(|(_, value)| (slot, value))
    }
}

impl State {
    /// This replica as a member: its node ID and its storage incarnation (rule C6).
    pub(super) fn me(&self) -> Member {
        let node = self.settings.node;
        Member { node, incarnation: self.settings.incarnation }
    }

    /// Whether `member` is this replica, and its state is intact.
    pub(super) fn is_me(&self, member: Member) -> bool {
        self.eligibility.state_intact && member == self.me()
    }

    /// The current role of this replica.
    #[must_use]
    pub fn role(&self) -> RoleName {
        match &self.role {
            Role::Leader(_) => RoleName::Leader,
            Role::Candidate(_) | Role::Adopting(_) | Role::PreCandidate(_) => RoleName::Candidate,
            Role::Follower if self.votes() => RoleName::Follower,
            Role::Follower => RoleName::Learner,
        }
    }

    /// Whether this replica is a voter, meaning that its state is intact and a configuration that
    /// decides open slots lists it.
    #[must_use]
    pub fn votes(&self) -> bool {
        let Member { node, incarnation } = self.me();
        let mut deciding = self.configurations.deciding(self.commit_slot.next());
        self.has_valid_votes()
            && deciding.any(|configuration| configuration.votes(node, incarnation))
    }

    /// Whether this replica has lost no state, so that its votes count if a configuration lists it.
    pub(super) fn has_valid_votes(&self) -> bool {
        self.eligibility.state_intact
    }

    /// Whether this replica may start an election.
    ///
    /// A chosen configuration must list its current disk (rule C12). With an earlier disk, the same
    /// replica may have led under any ballot that it has not promised with this disk. But that
    /// leader's log cannot contain the entry that lists the current disk, so the entry was chosen
    /// under a higher ballot, which this replica has promised (rule L7).
    pub(super) fn may_campaign(&self) -> bool {
        let Member { node, incarnation } = self.me();
        self.configurations.at(self.commit_slot.next()).votes(node, incarnation)
            && self.knows_all_votes()
            && self.eligibility.may_lead
            && self.eligibility.knows_first_round
            && self.is_membership_history_complete()
    }
}
