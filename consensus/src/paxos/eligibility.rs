//! Which part this replica takes in the protocol: voter, witness, passive follower or learner.

use super::repair::RepairState;
use super::state::State;
use crate::role::{Role, RoleName};
use crate::types::PayloadForm;
use crate::{Configuration, Member, NodeId, Value, ValueKind, ensures};

/// Whether this replica may vote and lead, apart from what the configurations determine.
#[derive(Clone, Debug)]
pub(super) struct Eligibility {
    /// Whether every promise and vote of this storage incarnation is known (rule A8).
    pub(super) state_intact: bool,
    /// How `state_intact` can be regained after damage of the log.
    pub(super) repair: Option<RepairState>,
    /// Whether the log failed. This is permanent.
    pub(super) log_failed: bool,
    /// Whether the application allows this replica to lead.
    pub(super) may_lead: bool,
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
            Role::Follower if self.votes() && self.settings.witness => RoleName::Witness,
            Role::Follower if self.votes() => RoleName::Follower,
            Role::Follower => RoleName::Learner,
        }
    }

    /// Whether this replica votes: its state is intact, and a configuration that decides open slots
    /// lists it.
    #[must_use]
    pub fn votes(&self) -> bool {
        let Member { node, incarnation } = self.me();
        let mut deciding = self.configurations.deciding(self.commit_slot.next());
        self.has_valid_votes()
            && deciding.any(|configuration| configuration.votes(node, incarnation))
    }

    /// Whether the votes of this replica count if a configuration lists it: its state is intact,
    /// and no configuration that decides open slots lists it in the other role. A replica without
    /// payloads is no voter among those that store them, whatever its settings are.
    pub(super) fn has_valid_votes(&self) -> bool {
        let me = self.me();
        let has_other_role = |configuration: &Configuration| {
            let others = match self.settings.witness {
                true => &configuration.voters,
                false => &configuration.witnesses,
            };
            others.contains(&me)
        };
        self.eligibility.state_intact
            && !self.configurations.deciding(self.commit_slot.next()).any(has_other_role)
    }

    /// Whether this replica may lead if it is elected. A witness never leads (rule W2).
    pub(super) fn is_leader_eligible(&self) -> bool {
        self.eligibility.may_lead && !self.settings.witness
    }

    /// Whether this replica may start an election.
    ///
    /// A chosen configuration must name its disk (rule C12). An earlier disk of the same replica
    /// may have led under any ballot that this one has not promised. But that leader's log cannot
    /// contain the entry that names this disk, so the entry is chosen under a higher ballot, which
    /// this replica has promised (rule L7).
    pub(super) fn may_campaign(&self) -> bool {
        let Member { node, incarnation } = self.me();
        self.configurations.at(self.commit_slot.next()).votes(node, incarnation)
            && self.has_valid_votes()
            && self.is_leader_eligible()
            && self.membership.is_history_complete()
    }

    /// Whether this replica stores no payloads.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.settings.witness
    }

    /// Whether `peer` stores no payloads.
    #[must_use]
    pub fn is_witness_peer(&self, peer: NodeId) -> bool {
        self.peers.get(peer).is_some_and(super::peers::Peer::is_witness)
    }

    /// The form in which `peer` receives values.
    pub(super) fn payload_form(&self, peer: NodeId) -> PayloadForm {
        if self.is_witness_peer(peer) { PayloadForm::DigestOnly } else { PayloadForm::Full }
    }

    /// `value` in the form in which this replica stores it (rule W2).
    pub(super) fn stored_form(&self, value: Value) -> Value {
        let stored = if self.settings.witness { value.digest_only() } else { value };
        ensures!(
            checked,
            W2,
            !self.settings.witness || stored.kind != ValueKind::Commands,
            "a witness stores no payload"
        );
        stored
    }

    /// Whether a payload is missing that this replica would have to store.
    pub(super) fn lacks_payloads<'a>(&self, values: impl IntoIterator<Item = &'a Value>) -> bool {
        !self.settings.witness && values.into_iter().any(Value::is_digest_only)
    }
}
