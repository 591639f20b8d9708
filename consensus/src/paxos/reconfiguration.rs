//! Membership changes: the request and its checks. Rules C4 to C9 and V1 to V3.
//!
//! The leader proposes and finalizes a change in `replication.rs`.

use super::state::State;
use crate::configuration::ConfigurationError;
use crate::role::Leader;
use crate::{Address, Configuration, Incarnation, Member, NodeId, RowFlags, Slot};
use alloc::vec::Vec;
use core::fmt;

/// Maximum lag of a new voter behind the commit slot.
const CAUGHT_UP_SLOTS: u64 = 1024;

/// A requested membership, by node IDs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    /// Members that vote.
    pub voters: Vec<NodeId>,
    /// Members that receive the log without voting.
    pub learners: Vec<NodeId>,
    /// New or changed addresses.
    pub addresses: Vec<Address>,
    /// Voters that lost their disks, and are to vote with their current disks.
    pub readmit: Vec<NodeId>,
}

/// What is to become of one member. It may take several [`Change`]s to get there.
///
/// An empty `peer` or `client` of an address keeps the one that the configuration has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberChange {
    /// The replica receives the log without voting, unless it is a voter already.
    Learner(Address),
    /// The replica votes. A new one first catches up as a learner.
    Voter(Address),
    /// As `Voter`, and `old` leaves in the change in which `new` becomes a voter. With equal IDs, a
    /// voter that has lost its disk votes again with the new one.
    Replace {
        /// The member that leaves.
        old: NodeId,
        /// The new voter.
        new: Address,
    },
    /// The member is reached at other addresses.
    Move(Address),
    /// The member leaves.
    Remove(NodeId),
}

impl MemberChange {
    /// The replica that is a member afterwards.
    #[must_use]
    pub const fn staying(&self) -> Option<&Address> {
        match self {
            Self::Learner(at)
            | Self::Voter(at)
            | Self::Replace { new: at, .. }
            | Self::Move(at) => Some(at),
            Self::Remove(_) => None,
        }
    }

    /// The member that leaves, or whose disk does.
    #[must_use]
    pub const fn leaving(&self) -> Option<NodeId> {
        match self {
            Self::Replace { old, .. } | Self::Remove(old) => Some(*old),
            Self::Learner(_) | Self::Voter(_) | Self::Move(_) => None,
        }
    }
}

/// Why a membership change was not proposed. The membership is unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ReconfigurationError {
    /// This replica does not lead.
    NotLeader,
    /// The leader has not committed its first entry yet. Try again.
    LeaderNotReady,
    /// The previous change is not finalized yet. Try again.
    InProgress {
        /// The ID of its configuration.
        id: u64,
    },
    /// The requested membership is the current one.
    Unchanged,
    /// The requested configuration is invalid.
    Invalid(ConfigurationError),
    /// A new voter is not connected, its disk hangs, or its log or its state machine has failed.
    NotReady {
        /// The new voter.
        node: NodeId,
    },
    /// A new voter has not caught up yet. Try again.
    NotCaughtUp {
        /// The new voter.
        node: NodeId,
        /// The number of missing slots.
        behind: u64,
    },
    /// A new voter does not support the active protocol version (rule V3).
    ProtocolTooOld {
        /// The new voter.
        node: NodeId,
        /// The newest version that it supports.
        supported: u16,
        /// The active version.
        active: u16,
    },
    /// Too few new voters are available. The cluster would lose its quorum.
    QuorumUnavailable {
        /// Available new voters.
        ready: usize,
        /// Required new voters.
        needed: usize,
    },
}

impl ReconfigurationError {
    /// Whether the same change may succeed a little later.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::NotLeader
                | Self::LeaderNotReady
                | Self::InProgress { .. }
                | Self::NotCaughtUp { .. }
        )
    }
}

impl fmt::Display for ReconfigurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader => f.write_str("this replica does not lead: ask the leader"),
            Self::LeaderNotReady => f.write_str("the leader was just elected: try again"),
            Self::InProgress { id } => {
                write!(f, "the change to configuration {id} is in progress: wait until it is done")
            }
            Self::Unchanged => f.write_str("membership unchanged"),
            Self::Invalid(error) => write!(f, "{error}"),
            Self::NotReady { node } => write!(
                f,
                "replica {node} cannot vote: it is not connected, its disk hangs, or its log or its \
                 state machine has failed"
            ),
            Self::NotCaughtUp { node, behind } => {
                write!(f, "replica {node} is {behind} slots behind: wait until it has caught up")
            }
            Self::ProtocolTooOld { node, supported, active } => write!(
                f,
                "replica {node} supports the protocol up to version {supported}, and version \
                 {active} is active: start it with a newer release"
            ),
            Self::QuorumUnavailable { ready, needed } => write!(
                f,
                "only {ready} of the new voters are available and caught up, {needed} are needed"
            ),
        }
    }
}

/// Decides whether a requested membership can take over. It changes nothing.
pub(super) struct Readiness<'a> {
    pub(super) state: &'a State,
}

impl Readiness<'_> {
    /// The configuration that `change` makes of `latest`.
    pub(super) fn configuration_after(
        &self,
        latest: &Configuration,
        change: &Change,
    ) -> Configuration {
        let members = |nodes: &[NodeId]| {
            let member = |node: &NodeId| {
                let incarnation = self.incarnation_after(latest, change, *node);
                Member { node: *node, incarnation }
            };
            let mut members: Vec<Member> = nodes.iter().map(member).collect();
            members.sort_unstable();
            members
        };
        let mut next = Configuration {
            id: latest.id + 1,
            protocol: latest.protocol,
            addresses: change.addresses.clone(),
            learners: members(&change.learners),
            ..Configuration::of_voters(0, Vec::new())
        };
        next.voters = members(&change.voters);

        // Learners do not count in quorums, so a new disk of a learner is no change.
        for learner in &mut next.learners {
            learner.incarnation = Incarnation(0);
        }

        for address in &latest.addresses {
            if next.address(address.node).is_none() {
                next.addresses.push(address.clone());
            }
        }
        let nodes: Vec<NodeId> = next.members().map(|member| member.node).collect();
        next.addresses.retain(|address| nodes.contains(&address.node));
        next.addresses.sort_unstable();
        next.finalized = next.voters == latest.voters;
        next
    }

    /// The storage incarnation with which `node` becomes a member: for a current voter that of
    /// `latest`, unless it is readmitted, otherwise that of its current disk.
    fn incarnation_after(
        &self,
        latest: &Configuration,
        change: &Change,
        node: NodeId,
    ) -> Incarnation {
        if !change.readmit.contains(&node)
            && let Some(member) = latest.voters.iter().find(|member| member.node == node)
        {
            return member.incarnation;
        }
        if node == self.state.settings.node {
            return self.state.settings.incarnation;
        }
        self.state.peers.get(node).map_or(Incarnation(0), |peer| peer.row.incarnation)
    }

    /// Checks that the new voters can take over (rule C5).
    pub(super) fn check_ready(
        &self,
        leader: &Leader,
        latest: &Configuration,
        next: &Configuration,
    ) -> Result<(), ReconfigurationError> {
        for &member in &next.voters {
            if !latest.voters.contains(&member) {
                self.check_new_voter(leader, next, member)?;
            }
        }

        let ready = next.voters.iter().filter(|voter| self.is_ready(leader, **voter)).count();
        let needed = next.quorum();
        if ready < needed {
            return Err(ReconfigurationError::QuorumUnavailable { ready, needed });
        }
        Ok(())
    }

    fn check_new_voter(
        &self,
        leader: &Leader,
        next: &Configuration,
        member: Member,
    ) -> Result<(), ReconfigurationError> {
        let node = member.node;
        let supported = self.protocol_supported_by(node);
        let active = next.protocol;
        let had_contact =
            self.state.peers.get(node).is_some_and(|peer| peer.last_contact.is_some());
        if had_contact && supported < active {
            return Err(ReconfigurationError::ProtocolTooOld { node, supported, active });
        }
        let within = self.state.settings.election_timeout_min;
        let row = self.state.peers.get(node).map(|peer| peer.row);
        let has_failed = row.is_some_and(|row| row.flags.has(RowFlags::STATE_MACHINE_FAILED));
        if member.incarnation == Incarnation(0)
            || !self.state.is_voter_alive(member, within)
            || has_failed
        {
            return Err(ReconfigurationError::NotReady { node });
        }
        // In a short log, a replica is few slots behind even without a working state machine.
        let needed = self.state.configurations.latest_slot().max(Slot(1));
        let has_state =
            self.state.is_me(member) || row.is_some_and(|row| row.applied_slot >= needed);
        if !has_state || !self.is_ready(leader, member) {
            let behind = self.slots_behind(leader, node);
            return Err(ReconfigurationError::NotCaughtUp { node, behind });
        }
        Ok(())
    }

    /// Whether `member` is in contact and has caught up.
    fn is_ready(&self, leader: &Leader, member: Member) -> bool {
        let within = self.state.settings.election_timeout_min;
        self.state.is_me(member)
            || self.state.is_voter_alive(member, within)
                && self.slots_behind(leader, member.node) <= CAUGHT_UP_SLOTS
    }

    fn slots_behind(&self, leader: &Leader, node: NodeId) -> u64 {
        // Slots that were learned by catch-up are no votes, and an idle cluster asks for none.
        let learned = self.state.peers.get(node).map_or(Slot::ZERO, |peer| peer.row.commit_slot);
        self.state.commit_slot.0.saturating_sub(leader.matched(node).max(learned).0)
    }

    /// The newest protocol version that `node` supports, as of its last row (rule V1).
    pub(super) fn protocol_supported_by(&self, node: NodeId) -> u16 {
        if node == self.state.settings.node {
            return self.state.settings.protocol;
        }
        self.state.peers.get(node).map_or(crate::PROTOCOL_FIRST, |peer| peer.row.flags.protocol())
    }
}

impl State {
    /// The active protocol version at the commit slot of this replica.
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.configurations.at(self.commit_slot.next()).protocol
    }
}
