//! Cluster configurations and their quorums.
//!
//! A [`Configuration`] is a set of members. Membership can change, so [`Configurations`] tracks
//! which configuration decides each slot.

mod codec;

use crate::version::PROTOCOL_FIRST;
use crate::{Incarnation, NodeId, Slot, ensures, invariant};
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Ordering;

/// A member of a configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Member {
    /// The ID of the replica.
    pub node: NodeId,
    /// The replica's storage incarnation. A replica with a new disk has lost its promises, so it
    /// counts as a different member. This is 0 for a learner, which never counts toward a quorum.
    pub incarnation: Incarnation,
}

/// A member's addresses. The core stores them but does not use them.
#[derive(Clone, PartialEq, Eq, Debug, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Address {
    /// The member.
    pub node: NodeId,
    /// The address that its peers connect to: `HOST:PORT`, or whatever form a custom network uses.
    pub peer: String,
    /// Application-defined text, usually the member's address for clients. It can be up to
    /// [`Configuration::ADDRESS_BYTES_MAX`] bytes long, and is empty if there is none.
    pub client: String,
}

/// The cluster's members. A configuration is itself a log entry, and is in force from the next slot
/// on.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Configuration {
    /// 1 for the first configuration. Each change increments it.
    pub id: u64,
    /// Whether the change to this configuration is known to be chosen, so that removed members can
    /// be shut down.
    pub finalized: bool,
    /// The slot of the membership change that this entry proves to be chosen (rule C7), or 0 if
    /// there is none.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub change_slot: Slot,
    /// Members that vote, sorted by node.
    pub voters: Vec<Member>,
    /// Members that receive the log without voting, sorted by node.
    pub learners: Vec<Member>,
    /// The active protocol version (rule V2). All members supported it when it was proposed.
    pub protocol: u16,
    /// The active application version (rule V4). All members supported it when it was proposed.
    #[cfg_attr(feature = "serde", serde(default))]
    pub application_version: u32,
    /// Whether the cluster was created in log format 4, which has no application version, and has
    /// not activated a version that needs a newer format. Its configurations stay in that format.
    #[doc(hidden)]
    #[cfg_attr(feature = "serde", serde(skip))]
    pub is_unversioned: bool,
    /// The members' addresses, sorted by node. Any that are missing here come from each replica's
    /// settings.
    pub addresses: Vec<Address>,
}

/// Why a configuration is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigurationError {
    /// There are no voters.
    NoVoters,
    /// A node is listed twice or is 0, or a list is not sorted.
    Members,
    /// There are more than [`Configuration::MEMBERS_MAX`] members, or an address is too long.
    TooLarge,
}

impl Configuration {
    /// Maximum number of members, in all roles together.
    pub const MEMBERS_MAX: usize = 64;
    /// Maximum length of an address: a DNS name of up to 253 bytes and a port.
    pub const ADDRESS_BYTES_MAX: usize = 320;

    /// A configuration that consists of voters only.
    #[must_use]
    pub fn of_voters(id: u64, mut voters: Vec<Member>) -> Self {
        voters.sort_unstable();
        voters.dedup_by_key(|member| member.node);
        Self {
            id,
            finalized: true,
            change_slot: Slot::ZERO,
            voters,
            learners: Vec::new(),
            protocol: PROTOCOL_FIRST,
            application_version: 1,
            is_unversioned: false,
            addresses: Vec::new(),
        }
    }

    /// The number of voters that form a quorum. This is a majority, so that any two quorums
    /// intersect (rule C9). Elections, commits, reads, leases and recovery all use the same size.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether `node` votes with this storage incarnation.
    #[must_use]
    pub fn votes(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.voters.contains(&Member { node, incarnation })
    }

    /// Voters and learners.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Whether `node` is a member, regardless of its role and storage incarnation.
    #[must_use]
    pub fn names(&self, node: NodeId) -> bool {
        self.members().any(|member| member.node == node)
    }

    /// The address of `node`, if this configuration contains it.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&Address> {
        self.addresses.iter().find(|address| address.node == node)
    }

    /// Whether the members selected by `has` are a quorum.
    pub fn is_quorum(&self, mut has: impl FnMut(Member) -> bool) -> bool {
        self.voters.iter().filter(|voter| has(**voter)).count() >= self.quorum()
    }

    /// The highest slot that a quorum has reached, or `at_least` if that is higher. `reached`
    /// returns the last slot of a member.
    pub fn quorum_slot(&self, at_least: Slot, mut reached: impl FnMut(Member) -> Slot) -> Slot {
        // Fast path: usually the vote that just arrived either completes a quorum, or leaves it one
        // short.
        let mut ahead = 0;
        let mut lowest = Slot(u64::MAX);
        for slot in self.voters.iter().copied().map(&mut reached).filter(|slot| *slot > at_least) {
            ahead += 1;
            lowest = lowest.min(slot);
        }
        match ahead.cmp(&self.quorum()) {
            Ordering::Less => at_least,
            Ordering::Equal => lowest,
            Ordering::Greater => self.search_quorum_slot(at_least, reached),
        }
    }

    #[inline(never)]
    fn search_quorum_slot(&self, at_least: Slot, mut reached: impl FnMut(Member) -> Slot) -> Slot {
        // With at most a dozen voters, counting for each candidate is faster than sorting, and
        // does not allocate.
        let mut best = at_least;
        for &candidate in &self.voters {
            let slot = reached(candidate);
            if slot > best && self.is_quorum(|member| reached(member) >= slot) {
                best = slot;
            }
        }
        best
    }

    /// Checks that there is at least one voter, that every node has exactly one role, and that the
    /// size limits are respected.
    ///
    /// # Errors
    /// [`ConfigurationError`].
    pub fn check(&self) -> Result<(), ConfigurationError> {
        if self.voters.is_empty() {
            return Err(ConfigurationError::NoVoters);
        }
        if self.is_too_large() {
            return Err(ConfigurationError::TooLarge);
        }
        if !self.has_valid_members() {
            return Err(ConfigurationError::Members);
        }
        Ok(())
    }

    fn is_too_large(&self) -> bool {
        let is_too_long = |text: &String| text.len() > Self::ADDRESS_BYTES_MAX;
        self.members().count() > Self::MEMBERS_MAX
            || self.addresses.len() > Self::MEMBERS_MAX
            || self.addresses.iter().any(|at| is_too_long(&at.peer) || is_too_long(&at.client))
    }

    /// Whether all lists are sorted, and no node is 0 or listed twice.
    fn has_valid_members(&self) -> bool {
        let is_sorted =
            |list: &Vec<Member>| list.windows(2).all(|pair| pair[0].node < pair[1].node);
        let mut nodes: Vec<NodeId> = self.members().map(|member| member.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.len() == self.members().count()
            && nodes.first() != Some(&NodeId(0))
            && [&self.voters, &self.learners].into_iter().all(is_sorted)
            && self.addresses.windows(2).all(|pair| pair[0].node < pair[1].node)
    }
}

impl core::fmt::Display for ConfigurationError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::NoVoters => f.write_str("a cluster needs at least one voting member"),
            Self::Members => f.write_str("each member needs a unique ID, and the ID must not be 0"),
            Self::TooLarge => write!(
                f,
                "the membership is too large: a cluster can have at most {} members, and an \
                 address at most {} bytes",
                Configuration::MEMBERS_MAX,
                Configuration::ADDRESS_BYTES_MAX
            ),
        }
    }
}

/// All configurations that are still relevant, keyed by the slot from which each is in force.
///
/// The first one is in force at the commit slot, and is certain. Later ones are only as certain as
/// the log entries that contain them (rule C1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Configurations {
    /// Sorted by slot; never empty.
    in_force_from: Vec<(Slot, Configuration)>,
}

impl Configurations {
    /// Starts with the configuration in force from the first slot.
    #[must_use]
    pub fn new(first: Configuration) -> Self {
        Self { in_force_from: alloc::vec![(Slot(1), first)] }
    }

    /// The index of the configuration that decides `slot`.
    #[inline]
    fn index(&self, slot: Slot) -> usize {
        // There is rarely more than one, and nearly every caller asks for the newest.
        self.in_force_from.iter().rposition(|(from, _)| *from <= slot).unwrap_or(0)
    }

    /// The configuration that decides `slot`.
    #[must_use]
    pub fn at(&self, slot: Slot) -> &Configuration {
        &self.in_force_from[self.index(slot)].1
    }

    /// The newest configuration, even if its first slot has not been reached yet.
    #[must_use]
    pub fn latest(&self) -> &Configuration {
        &self.in_force_from[self.in_force_from.len() - 1].1
    }

    /// The slot that contains the newest configuration, which decides the slots after it.
    #[must_use]
    pub fn latest_slot(&self) -> Slot {
        self.in_force_from[self.in_force_from.len() - 1].0.previous()
    }

    /// Whether the newest configuration is finalized at `commit_slot`, so that no change is in
    /// progress.
    #[must_use]
    pub fn is_final(&self, commit_slot: Slot) -> bool {
        self.latest().finalized && self.latest_slot() <= commit_slot
    }

    /// The configurations in order, each with the slot that contains it.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Slot, &Configuration)> + '_ {
        self.in_force_from.iter().map(|(from, configuration)| (from.previous(), configuration))
    }

    /// The configurations that decide slots at or above `from`.
    pub fn deciding(&self, from: Slot) -> impl Iterator<Item = &Configuration> + '_ {
        self.in_force_from[self.index(from)..].iter().map(|(_, configuration)| configuration)
    }

    /// The nodes that vote on slots at or above `from`, sorted.
    #[must_use]
    pub fn voters_from(&self, from: Slot) -> Vec<NodeId> {
        let voters = self.deciding(from).flat_map(|configuration| &configuration.voters);
        let mut nodes: Vec<NodeId> = voters.map(|member| member.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Records that `slot` now contains `configuration`, or some other kind of value if that is
    /// `None` (rule C1). Returns whether anything changed.
    pub fn note(&mut self, slot: Slot, configuration: Option<Configuration>) -> bool {
        invariant!(
            checked,
            C1,
            self.in_force_from.is_sorted_by(|(one, _), (other, _)| one < other),
            "each slot is decided by one configuration"
        );

        let from = slot.next();
        let index = self.in_force_from.partition_point(|(start, _)| *start < from);
        let is_known = self.in_force_from.get(index).is_some_and(|(start, _)| *start == from);
        match configuration {
            Some(configuration) if is_known => {
                let known = &mut self.in_force_from[index].1;
                let changed = *known != configuration;
                *known = configuration;
                changed
            }
            Some(configuration) => {
                self.in_force_from.insert(index, (from, configuration));
                true
            }
            // Never remove the last one, because every slot needs a configuration.
            None if is_known && self.in_force_from.len() > 1 => {
                self.in_force_from.remove(index);
                true
            }
            None => false,
        }
    }

    /// Forgets the configurations in `slot` and above, because those slots are empty again. Returns
    /// whether anything changed.
    pub fn truncate(&mut self, slot: Slot) -> bool {
        let count = self.in_force_from.partition_point(|(from, _)| *from <= slot).max(1);
        let before = self.in_force_from.len();
        self.in_force_from.truncate(count);
        count < before
    }

    /// Drops the configurations that decide no slot above `slot`.
    pub fn forget_below(&mut self, slot: Slot) {
        let first = self.index(slot.next());
        if first > 0 {
            self.in_force_from.drain(..first);
        }
    }

    /// The configurations in slots up to `slot` that a checkpoint or a restart at `slot` needs.
    #[must_use]
    pub fn as_of(&self, slot: Slot) -> Self {
        let mut known = self.clone();
        known.truncate(slot.next());
        known.forget_below(slot);
        known
    }

    /// Whether the members selected by `has` are a quorum in every configuration that decides
    /// slots at or above `from`.
    pub fn is_quorum_from(&self, from: Slot, mut has: impl FnMut(Member) -> bool) -> bool {
        self.deciding(from).all(|configuration| configuration.is_quorum(&mut has))
    }

    /// Returns the highest slot above `commit` up to which every slot has been accepted by a quorum
    /// of the configuration that decides it (rule C2), or `commit` if there is no such slot.
    pub fn chosen_through(&self, commit: Slot, mut reached: impl FnMut(Member) -> Slot) -> Slot {
        let mut chosen = commit;
        let first = self.index(commit.next());
        for index in first..self.in_force_from.len() {
            let end = self
                .in_force_from
                .get(index + 1)
                .map_or(Slot(u64::MAX), |(next, _)| next.previous());
            let slot = self.in_force_from[index].1.quorum_slot(chosen, &mut reached).min(end);
            if slot <= chosen {
                break;
            }
            chosen = slot;
            if chosen < end {
                break;
            }
        }
        ensures!(checked, C2, chosen >= commit, "the commit slot never decreases");
        chosen
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use alloc::vec;

    pub(crate) fn of(count: u16) -> Configuration {
        let member =
            |node| Member { node: NodeId(node), incarnation: Incarnation(u64::from(node)) };
        Configuration::of_voters(1, (1..=count).map(member).collect())
    }

    fn slot_of(reached: &[u64; 5]) -> impl Fn(Member) -> Slot + '_ {
        |member| Slot(reached[usize::from(member.node.0) - 1])
    }

    // Rule C9.
    #[test]
    fn majorities_intersect() {
        for count in 1..=9u16 {
            let configuration = of(count);
            assert!(2 * configuration.quorum() > usize::from(count));
            assert_eq!(configuration.quorum(), usize::from(count) / 2 + 1);
        }
    }

    #[test]
    fn quorum_slot_is_the_median() {
        let reached = [7u64, 3, 9, 1, 5];
        let slot = of(5).quorum_slot(Slot::ZERO, slot_of(&reached));
        assert_eq!(slot, Slot(5));
        assert_eq!(of(3).quorum_slot(Slot::ZERO, slot_of(&reached)), Slot(7));
        assert_eq!(of(2).quorum_slot(Slot::ZERO, slot_of(&reached)), Slot(3));
        assert_eq!(of(1).quorum_slot(Slot::ZERO, |_| Slot(4)), Slot(4));
    }

    #[test]
    fn counting_voters_ahead_agrees_with_the_search() {
        for known in (1..=5).map(of) {
            // Each number holds five slots and the lower bound, as digits in base 4.
            for number in 0..4u64.pow(6) {
                let reached = core::array::from_fn(|digit| number >> (2 * digit) & 3);
                let at_least = Slot(number >> 10);
                let searched = known.search_quorum_slot(at_least, slot_of(&reached));
                assert_eq!(known.quorum_slot(at_least, slot_of(&reached)), searched);
            }
        }
    }

    #[test]
    fn each_configuration_decides_its_own_slots() {
        let configurations =
            Configurations { in_force_from: vec![(Slot(1), of(3)), (Slot(11), of(5))] };
        assert_eq!(configurations.at(Slot(10)).voters.len(), 3);
        assert_eq!(configurations.at(Slot(11)).voters.len(), 5);
        // Nodes 1 and 2 are a quorum of three members, but not of five.
        let two = |member: Member| if member.node.0 <= 2 { Slot(20) } else { Slot(4) };
        assert_eq!(configurations.chosen_through(Slot(3), two), Slot(10));
        let three = |member: Member| if member.node.0 <= 3 { Slot(20) } else { Slot(4) };
        assert_eq!(configurations.chosen_through(Slot(3), three), Slot(20));
        assert!(!configurations.is_quorum_from(Slot(5), |member| member.node.0 <= 2));
        assert!(configurations.is_quorum_from(Slot(5), |member| member.node.0 <= 3));
    }

    #[test]
    fn votes_of_another_disk_do_not_count() {
        let mut configuration = of(3);
        let reached = |member: Member| member.incarnation.0 < 10 && member.node.0 <= 2;
        assert!(configuration.is_quorum(reached));
        configuration.voters[1].incarnation = Incarnation(12);
        assert!(!configuration.is_quorum(reached));
    }

    #[test]
    fn configurations_are_added_replaced_and_dropped() {
        let mut known = Configurations::new(of(3));
        assert!(known.note(Slot(5), Some(of(5))));
        assert!(!known.note(Slot(5), Some(of(5))));
        assert_eq!((known.at(Slot(5)).voters.len(), known.at(Slot(6)).voters.len()), (3, 5));
        assert!(known.note(Slot(7), Some(of(1))));
        assert_eq!(known.as_of(Slot(6)).latest().voters.len(), 5);
        assert_eq!(known.as_of(Slot(4)).latest().voters.len(), 3);
        assert!(known.note(Slot(5), None) && !known.note(Slot(6), None));
        assert_eq!(known.at(Slot(7)).voters.len(), 3);
        assert!(!known.truncate(Slot(8)) && known.truncate(Slot(7)));
        assert_eq!(known, Configurations::new(of(3)));
        known.note(Slot(9), Some(of(2)));
        known.forget_below(Slot(9));
        assert_eq!((known.iter().count(), known.latest_slot()), (1, Slot(9)));
        // The last known configuration remains.
        assert!(!known.note(Slot(9), None) && !known.truncate(Slot(1)));
    }

    #[test]
    fn a_configuration_needs_a_voter_and_one_role_per_node() {
        let mut configuration = of(5);
        configuration.learners = vec![configuration.voters[2]];
        assert_eq!(configuration.check(), Err(ConfigurationError::Members));
        configuration.learners.clear();
        configuration.voters.clear();
        assert_eq!(configuration.check(), Err(ConfigurationError::NoVoters));
    }
}
