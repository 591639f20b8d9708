//! Requests for membership changes, and the checks that they must pass (rules C4 to C9, V3 and
//! V5).
//!
//! The leader's code to propose and finalize a change is in `replication.rs`.

use super::state::State;
use crate::configuration::ConfigurationError;
use crate::{Address, Configuration, Incarnation, Member, NodeId, RowFlags, Slot, Versions};
use alloc::vec::Vec;
use core::fmt;

/// How far a new voter may lag behind the commit slot.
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
    /// Voters that have lost their disks, and should vote again with their new ones.
    pub readmit: Vec<NodeId>,
}

/// The desired outcome for one member. It may take several [`Change`]s to get there.
///
/// If an address has an empty `peer` or `client`, the value from the current configuration is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum MemberChange {
    /// Adds the replica as a learner, which receives the log without voting. A replica that is
    /// already a voter stays one.
    Learner(Address),
    /// Makes the replica a voter. A new replica first catches up as a learner.
    Voter(Address),
    /// Like `Voter`, but also removes `old` in the same change that makes `new` a voter. If both
    /// have the same ID, this lets a voter that has lost its disk vote again with its new disk.
    Replace {
        /// The member that leaves.
        old: NodeId,
        /// The new voter.
        new: Address,
    },
    /// Changes the member's addresses.
    Move(Address),
    /// Removes the member.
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

    /// The member that is removed, or whose old disk is.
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
    /// This replica is not the leader.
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
    /// A new voter is not connected, or its disk or state machine is stalled or has failed.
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
    /// A new voter does not support the active application version (rule V5).
    UnsupportedVersion {
        /// The new voter.
        node: NodeId,
        /// The versions that it supports.
        supported: Versions,
        /// The active version.
        active: u32,
    },
    /// Too few of the new voters are available, so the cluster would lose its quorum.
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
            Self::NotLeader => {
                f.write_str("this replica is not the leader; send the request to the leader")
            }
            Self::LeaderNotReady => f.write_str(
                "the leader was just elected and is not ready yet; try again in a moment",
            ),
            Self::InProgress { id } => {
                write!(
                    f,
                    "another membership change (to configuration {id}) is in progress; try again \
                     when it has finished"
                )
            }
            Self::Unchanged => {
                f.write_str("membership unchanged: the cluster already has the requested members")
            }
            Self::Invalid(error) => write!(f, "{error}"),
            Self::NotReady { node } => write!(
                f,
                "replica {node} cannot vote yet: it is not connected, or its disk or its state \
                 machine is stalled or has failed. Check that replica, then try again"
            ),
            Self::NotCaughtUp { node, behind } => {
                write!(
                    f,
                    "replica {node} is {behind} slots behind the leader; try again when it has \
                     caught up"
                )
            }
            Self::ProtocolTooOld { node, supported, active } => write!(
                f,
                "replica {node} only supports protocol versions up to {supported}, but the \
                 cluster uses version {active}; upgrade that replica to a newer release first"
            ),
            Self::UnsupportedVersion { node, supported, active } => write!(
                f,
                "replica {node} only supports application {supported}, but the cluster uses \
                 version {active}; restart that replica with a release that supports it"
            ),
            Self::QuorumUnavailable { ready, needed } => write!(
                f,
                "this change would leave the cluster without a quorum: only {ready} of the new \
                 voters are available and caught up, but a quorum is {needed}. Start or reconnect \
                 the missing replicas, or let them catch up, then try again"
            ),
        }
    }
}

/// Checks whether a requested membership is ready to take over, without changing anything.
pub(super) struct Readiness<'a> {
    pub(super) state: &'a State,
}

impl Readiness<'_> {
    /// The configuration that results from applying `change` to `latest`.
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
            application_version: latest.application_version,
            is_unversioned: latest.is_unversioned,
            addresses: change.addresses.clone(),
            learners: members(&change.learners),
            ..Configuration::of_voters(0, Vec::new())
        };
        next.voters = members(&change.voters);

        // Learners do not count toward quorums, so it makes no difference if a learner gets a new
        // disk.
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

    /// The storage incarnation that `node` will have as a member. A current voter keeps the one in
    /// `latest`, unless it is being readmitted. Otherwise we use the incarnation of its current
    /// disk.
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
        latest: &Configuration,
        next: &Configuration,
    ) -> Result<(), ReconfigurationError> {
        for &member in &next.voters {
            if !latest.voters.contains(&member) {
                self.check_new_voter(next, member)?;
            }
        }

        let ready = next.voters.iter().filter(|voter| self.is_ready(**voter)).count();
        let needed = next.quorum();
        if ready < needed {
            return Err(ReconfigurationError::QuorumUnavailable { ready, needed });
        }
        Ok(())
    }

    fn check_new_voter(
        &self,
        next: &Configuration,
        member: Member,
    ) -> Result<(), ReconfigurationError> {
        let node = member.node;
        self.check_versions(next, node)?;
        let within = self.state.settings.election_timeout_min;
        let row = self.state.peers.get(node).map(|peer| peer.row);
        let has_failed = row.is_some_and(|row| row.flags.has(RowFlags::STATE_MACHINE_FAILED));
        if member.incarnation == Incarnation(0)
            || !self.state.is_voter_alive(member, within)
            || has_failed
        {
            return Err(ReconfigurationError::NotReady { node });
        }
        // If the log is short, even a replica without a working state machine is only a few slots
        // behind.
        let needed = self.state.configurations.latest_slot().max(Slot(1));
        let has_state =
            self.state.is_me(member) || row.is_some_and(|row| row.applied_slot >= needed);
        if !has_state || !self.is_ready(member) {
            let behind = self.slots_behind(node);
            return Err(ReconfigurationError::NotCaughtUp { node, behind });
        }
        Ok(())
    }

    /// Whether `member` is in contact and has caught up.
    fn is_ready(&self, member: Member) -> bool {
        let within = self.state.settings.election_timeout_min;
        self.state.is_me(member)
            || self.state.is_voter_alive(member, within)
                && self.slots_behind(member.node) <= CAUGHT_UP_SLOTS
    }

    fn slots_behind(&self, node: NodeId) -> u64 {
        self.state.commit_slot.0.saturating_sub(self.state.replicated_slot(node).0)
    }

    /// Checks that `node` can run the versions of `next`. A replica that has never been in contact
    /// passes, because [`ReconfigurationError::NotReady`] describes its problem better.
    fn check_versions(
        &self,
        next: &Configuration,
        node: NodeId,
    ) -> Result<(), ReconfigurationError> {
        let peer = self.state.peers.get(node).filter(|peer| peer.last_contact.is_some());
        let Some(row) = peer.map(|peer| peer.row) else { return Ok(()) };

        let (supported, active) = (row.flags.protocol(), next.protocol);
        if supported < active {
            return Err(ReconfigurationError::ProtocolTooOld { node, supported, active });
        }
        let (supported, active) = (row.versions, next.application_version);
        if !supported.contains(active) {
            return Err(ReconfigurationError::UnsupportedVersion { node, supported, active });
        }
        Ok(())
    }
}
