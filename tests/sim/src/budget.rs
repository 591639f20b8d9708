//! Quorum arithmetic over the disks that are still intact. It bounds the faults that the safety
//! phase may inject, and selects the replicas that the liveness phase heals.

use crate::coverage::Row;
use crate::medium::{SimMedium, Survival};
use crate::process::Process;
use crate::random::Random;
use crate::world::World;
use quorate_consensus::{Ballot, Configuration, Member, NodeId, Slot};

/// Index of a member in `World::replicas`.
#[must_use]
pub(crate) fn index_of(node: NodeId) -> usize {
    usize::from(node.0).wrapping_sub(1)
}

/// Node ID of the replica at an index.
#[must_use]
pub(crate) fn node_id(replica: usize) -> NodeId {
    NodeId(replica as u16 + 1)
}

impl World {
    /// Configurations that may still decide a slot: the newest finalized one, every later one in
    /// the log of a replica or on a disk, and the one that the operator has requested.
    #[must_use]
    pub(crate) fn deciders(&self) -> Vec<Configuration> {
        let Some((slot, settled)) = self.checks.members.newest_finalized() else {
            return Vec::new();
        };
        let mut all = vec![settled.clone()];
        all.extend(self.checks.members.chosen_behind(slot).cloned());
        for replica in &self.replicas {
            let live = replica.subject().map(|subject| subject.core.configurations());
            let live = live.into_iter().flat_map(|known| known.iter());
            let dead = replica.known.iter().map(|(slot, known)| (*slot, known));
            let behind = live.chain(dead).filter(|(at, _)| at.0 > slot);
            all.extend(behind.map(|(_, known)| known.clone()));
        }
        all.extend(self.operator.requested().cloned());
        all.sort_by_key(|known| (known.id, known.finalized));
        all.dedup();
        all
    }

    /// Whether the disk of `member` is present and has lost no durable data.
    #[must_use]
    pub(crate) fn is_whole(&self, member: Member) -> bool {
        let replica = &self.replicas[index_of(member.node)];
        replica.incarnation == Some(member.incarnation) && !replica.lost_data && !replica.refused
    }

    /// Whether the intact disks, without that of replica `lost`, form a quorum of `configuration`.
    #[must_use]
    pub(crate) fn could_decide(&self, configuration: &Configuration, lost: Option<usize>) -> bool {
        configuration
            .is_quorum(|member| Some(index_of(member.node)) != lost && self.is_whole(member))
    }

    /// Whether the disk of `node` may be lost without losing committed data. Always false before
    /// the cluster is bootstrapped.
    #[must_use]
    pub(crate) fn may_lose(&self, node: usize) -> bool {
        let deciders = self.deciders();
        !deciders.is_empty() && deciders.iter().all(|known| self.could_decide(known, Some(node)))
    }

    /// Crashes `node` and replaces its disk by an empty one. The replica then has the same node ID
    /// and a new storage incarnation.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.crash(node, Survival::Nothing);
        let named = self.replicas[node].member();
        let is_voter = |known: &Configuration| known.votes(named.node, named.incarnation);
        if self.deciders().iter().any(is_voter) {
            self.coverage.inject(Row::F81);
            self.operator.await_replaced_voter(node);
        }
        let fresh = SimMedium::new(self.shape.profile);
        let replica = &mut self.replicas[node];
        replica.crash_rows = vec![Row::F58];
        replica.older = SimMedium::new(self.shape.profile);
        replica.medium = fresh;
        replica.sent = (Ballot::ZERO, (Ballot::ZERO, Slot::ZERO));
        replica.incarnation = None;
        replica.known.clear();
        (replica.lost_data, replica.refused, replica.damaged) = (false, false, None);
    }

    /// Saves the configurations in the log of a process that ended.
    pub(crate) fn save_configurations(&mut self, node: usize, process: &Process) {
        if self.shape.members.is_none() {
            return;
        }
        let Some(core) = process.node.core() else { return };
        let known = core.configurations().iter();
        self.replicas[node].known =
            known.map(|(slot, configuration)| (slot, configuration.clone())).collect();
        self.replicas[node].known_durable = core.durable_slot();
        let open = !core.configurations().latest().finalized
            || core.configurations().latest_slot() > core.commit_slot();
        if core.is_leader() && open {
            let slot = core.configurations().latest_slot();
            self.coverage.inject(Row::F80);
            self.operator.await_decision(slot, Row::F80);
        }
    }

    /// Draws the replicas to heal: a quorum of every configuration that may still decide a slot,
    /// and a random number more. `None` if a pending membership change needs a lost disk.
    #[must_use]
    pub(crate) fn members_core(&self, random: &mut Random) -> Option<Vec<usize>> {
        let deciders = self.deciders();
        let mut members: Vec<Member> =
            deciders.iter().flat_map(|known| known.voters.clone()).collect();
        members.sort_unstable();
        members.dedup();
        members.retain(|member| self.is_whole(*member));
        random.shuffle(&mut members);
        let enough = |members: &[Member]| {
            deciders.iter().all(|known| known.is_quorum(|member| members.contains(&member)))
        };
        let needed = (0..=members.len()).find(|count| enough(&members[..*count]))?;
        let size = random.between(needed as u64, members.len() as u64) as usize;
        let mut core: Vec<usize> =
            members[..size].iter().map(|member| index_of(member.node)).collect();
        for learner in deciders[0].learners.iter().map(|learner| index_of(learner.node)) {
            let takes_part = self.replicas[learner].subject().is_some();
            if takes_part && !self.replicas[learner].lost_data && random.chance(500_000) {
                core.push(learner);
            }
        }
        core.sort_unstable();
        core.dedup();
        Some(core)
    }

    /// Members of `core` whose configurations lack another member of `core`, or may lack it after a
    /// restart. They need new contacts at their next start.
    #[must_use]
    pub(crate) fn lacking_contacts(&self, core: &[usize]) -> Vec<usize> {
        let has_all = |a: &usize| core.iter().all(|b| a == b || self.has_contact(*a, *b));
        core.iter().copied().filter(|node| !has_all(node) || self.has_failed_log(*node)).collect()
    }

    /// Whether replica `a` has the address of replica `b`.
    fn has_contact(&self, a: usize, b: usize) -> bool {
        let replica = &self.replicas[a];
        match replica.subject() {
            // The configurations count, not the peers: a peer may be temporary.
            Some(subject) => {
                let mut known = subject.core.configurations().iter();
                known.any(|(_, known)| known.names(node_id(b)))
            }
            None => {
                let mut durable =
                    replica.known.iter().filter(|(at, _)| *at <= replica.known_durable);
                durable.any(|(_, known)| known.names(node_id(b)))
                    || replica.known.is_empty() && replica.known_peers(&self.shape).contains(&b)
            }
        }
    }
}
