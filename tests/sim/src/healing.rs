//! Heals the cluster at the end of a run. First only a majority is healed, and it must accept
//! writes without the other replicas. Then the operator repairs the others as
//! `docs/operating/recovery.md` describes, and each of them must work again.

use crate::budget::{index_of, is_majority, node_id};
use crate::medium::Survival;
use crate::process::Replica;
use crate::random::Random;
use crate::run::{Remedy, await_condition, converge_once, leader};
use crate::world::World;
use quorate_consensus::{Change, Member, NodeId};
use quorate_pmem_log::StorageBackend;

impl World {
    /// Draws the replicas to heal: a majority of every configuration that may still decide a slot,
    /// plus a random number of others. Returns `None` if there is no such majority, or if it could
    /// not recover without the other replicas.
    pub(crate) fn draw_core(&self, random: &mut Random) -> Option<Vec<usize>> {
        if self.shape.focus.partitions {
            return Some((0..self.shape.initial_members).collect());
        }
        let deciders = self.budget().deciders();
        let mut voters: Vec<Member> = deciders.iter().flat_map(|it| it.voters.clone()).collect();
        voters.sort_unstable();
        voters.dedup();
        voters.retain(|voter| self.budget().is_intact(*voter));
        random.shuffle(&mut voters);
        let is_enough = |some: &[Member]| {
            deciders.iter().all(|known| is_majority(known, |member| some.contains(&member)))
        };
        let needed = (0..=voters.len()).find(|count| is_enough(&voters[..*count]))?;
        voters.truncate(random.between(needed as u64, voters.len() as u64) as usize);

        let mut core: Vec<usize> = voters.iter().map(|voter| index_of(voter.node)).collect();
        for learner in deciders.first()?.learners.iter().map(|learner| index_of(learner.node)) {
            if self.replicas[learner].subject().is_some() && random.percent(50) {
                core.push(learner);
            }
        }
        core.sort_unstable();
        core.dedup();

        let is_bootstrapped = core.iter().any(|node| self.replicas[*node].medium.has_cluster());
        (is_bootstrapped && self.can_exchange_contacts(&core)).then_some(core)
    }

    /// Whether `nodes` can be given each other's addresses. That takes a restart, which loses a log
    /// in memory.
    pub(crate) fn can_exchange_contacts(&self, nodes: &[usize]) -> bool {
        self.shape.profile.kind != StorageBackend::Memory || self.lacking_contacts(nodes).is_empty()
    }

    /// Ends the faults of `core`, and between its replicas.
    pub(crate) fn heal(&mut self, core: Vec<usize>) {
        let names: Vec<usize> = core.iter().map(|node| node + 1).collect();
        self.log(|| format!("the faults of replicas {names:?} are healed"));
        self.core.clone_from(&core);
        self.clients.is_stopped = true;
        self.with_net(|net| net.calm());
        self.buggify.stop();
        for &a in &core {
            for &b in core.iter().filter(|b| **b > a) {
                self.with_net(|net| net.heal(a, b));
            }
        }

        for node in core {
            let replica = &mut self.replicas[node];
            replica.slow = 1;
            replica.stall = 0;
            replica.idle = false;
            replica.planned_crash = None;
            replica.recovery_crashes = None;
            replica.medium.control().calm();
            self.resume(node);
            self.replace_failed_log(node);
            self.repair_storage(node);
            self.restart(node);
            self.wake(node);
        }
    }

    /// The replicas that have run, or that appear in a configuration.
    pub(crate) fn replicas_in_use(&self) -> Vec<usize> {
        let deciders = self.budget().deciders();
        let is_used = |node: &usize| {
            self.replicas[*node].incarnation.is_some()
                || deciders.iter().any(|known| known.names(node_id(*node)))
                || deciders.is_empty() && *node < self.shape.initial_members
        };
        (0..self.shape.nodes).filter(is_used).collect()
    }

    /// Brings every member back into a working cluster, and adds the voters in `added`. Lost disks
    /// are replaced, and a replica with a corrupt log must regain its vote automatically.
    pub(crate) fn heal_all_members(&mut self, added: &[usize]) {
        let mut all = [&self.replicas_in_use()[..], added].concat();
        all.sort_unstable();
        all.dedup();
        let leader = leader(self).map(|(_, leader)| leader);
        for &node in &all {
            if self.replicas[node].is_gone {
                self.wipe(node);
            }
            // A member with an empty disk needs no new addresses, because the cluster finds it
            // (rule N10).
            let newest = self.checks.members.newest();
            let is_member = newest.is_some_and(|(_, current)| current.names(node_id(node)));
            if is_member && !self.replicas[node].medium.has_cluster() && !added.contains(&node) {
                if self.random.percent(50) {
                    // Its configuration file is from when it was the first replica, before the
                    // cluster grew.
                    self.crash(node, Survival::Everything);
                    self.replicas[node].contacts = Some(Vec::new());
                }
                continue;
            }
            // The operator has to help if every member that a replica knew was replaced while it
            // was offline.
            if leader.is_some_and(|leader| {
                leader != node && !self.replicas[node].has_contact(leader, &self.shape)
            }) {
                match self.shape.profile.kind {
                    StorageBackend::Memory if !self.budget().may_lose(node) => continue,
                    StorageBackend::Memory => self.wipe(node),
                    _ => self.crash(node, Survival::Everything),
                }
            }
            if self.replicas[node].process.is_none() && self.shape.members.is_some()
                || added.contains(&node)
            {
                self.replicas[node].contacts = Some(all.clone());
            }
        }
        self.heal(all);

        await_condition(self, |world| {
            let lacking = world.voter_without_vote(added)?;
            world.request_votes(added);
            Some(format!("replica {lacking} does not regain its vote"))
        });
        converge_once(self);
    }

    /// A current or `added` voter whose disk does not count in the newest configuration.
    fn voter_without_vote(&self, added: &[usize]) -> Option<NodeId> {
        let (_, current) = self.checks.members.newest()?;
        let failed = current.voters.iter().find(|voter| !self.budget().is_intact(**voter));
        let is_voter = |node: &NodeId| current.voters.iter().any(|voter| voter.node == *node);
        let absent = added.iter().map(|node| node_id(*node)).find(|node| !is_voter(node));
        failed.map(|voter| voter.node).or(absent)
    }

    /// Asks the leader for the next step of `quorate member ensure`. A rejection is not final.
    fn request_votes(&mut self, added: &[usize]) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let nodes = |members: &[Member]| members.iter().map(|member| member.node).collect();
        let is_replaced = |voter: &&Member| self.replicas[index_of(voter.node)].member() != **voter;
        let mut change = Change {
            voters: nodes(&current.voters),
            learners: nodes(&current.learners),
            readmit: current.voters.iter().filter(is_replaced).map(|voter| voter.node).collect(),
            ..Change::default()
        };
        let new: Vec<NodeId> = added.iter().map(|node| node_id(*node)).collect();
        if new.iter().all(|node| current.names(*node)) {
            change.voters.extend(change.learners.extract_if(.., |node| new.contains(node)));
        } else {
            change.learners.extend(new.iter().filter(|node| !current.names(**node)));
        }
        if added.is_empty() && change.readmit.is_empty() {
            return;
        }

        let Some((_, leader)) = leader(self) else { return };
        let Some(process) = &self.replicas[leader].process else { return };
        let is_replacement = !change.readmit.is_empty();
        drop(process.handle.change_members(change));
        self.wake(leader);
        if is_replacement {
            self.tally.remedies.insert(Remedy::Replace);
        }
    }

    /// Corrupts one member's state. The member must detect this, and a rebuild must fix it (rules
    /// D1 to D3). The other voters must form a majority, or the digests cannot show who is right.
    pub(crate) fn corrupt_and_rebuild(&mut self, random: &mut Random) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let members: Vec<usize> = current.members().map(|it| index_of(it.node)).collect();
        let node = random.pick(&members);
        if !is_majority(current, |voter| index_of(voter.node) != node) {
            return;
        }
        // `docs/reference/guarantees.md` notes that a checkpoint can spread a divergence that has
        // not been detected yet. The members are up to date, but a former member may still need a
        // checkpoint.
        let is_up_to_date = |replica: &Replica| {
            let applied = replica.subject().map(|it| it.core.applied_slot().0);
            replica.process.is_none() || applied >= Some(self.checks.committed)
        };
        if !self.replicas.iter().filter(|it| !members.contains(&it.index)).all(is_up_to_date) {
            return;
        }
        let Some(process) = &self.replicas[node].process else { return };
        self.ledger.lock().corrupts = Some(process.epoch);
        self.checks.corrupted = Some(node);
        self.log(|| format!("the state of replica {} is corrupted", node + 1));

        let writer = self.clients.add(random.pick(&members));
        await_condition(self, |world| {
            world.keep_writing(writer);
            let is_quiet = !world.replicas[node].has_diverged() || leader(world)?.1 == node;
            is_quiet.then(|| format!("D2: the corrupted replica {} serves or leads", node + 1))
        });
        if let Some(other) =
            members.iter().find(|it| **it != node && self.replicas[**it].has_diverged())
        {
            return self.fail(format!(
                "D2: replica {} diverged although its state was not corrupted",
                other + 1
            ));
        }
        let client = self.clients.add(node);
        self.keep_writing(client);

        // A restart before or during the rebuild must neither clear the suspicion too early nor
        // prevent the repair.
        let is_durable = self.shape.profile.kind != StorageBackend::Memory;
        let mut restart_in = (is_durable && random.percent(50)).then(|| random.below(4));
        let mut asked = None;
        await_condition(self, |world| {
            if restart_in == Some(0) {
                world.crash(node, Survival::Subset);
                world.restart(node);
            }
            restart_in = restart_in.and_then(|steps| steps.checked_sub(1));
            let process = world.replicas[node].process.as_ref()?;
            if asked.replace(process.epoch) != Some(process.epoch) {
                drop(process.handle.rebuild());
                world.wake(node);
            }
            (restart_in.is_some() || world.replicas[node].has_diverged())
                .then(|| format!("D3: the rebuild of replica {} does not finish", node + 1))
        });
        self.tally.remedies.insert(Remedy::Rebuild);
        // This compares the digests of all replicas, after a write at each.
        converge_once(self);
    }

    /// Lets `client` write, unless it waits for an answer. Returns the number of the command.
    pub(crate) fn keep_writing(&mut self, client: usize) -> Option<u32> {
        let node = self.clients.all[client].node;
        let replica = &self.replicas[node];
        let process = replica.process.as_ref().filter(|_| !replica.is_former)?;
        if self.clients.is_busy(client) {
            return None;
        }
        let number = self.clients.write_fresh(client, &process.handle.clone());
        self.wake(node);
        self.after_clients(Vec::new());
        Some(number)
    }

    /// Members of `core` whose configurations lack another member of `core`, or may lack it after a
    /// restart. They need new contacts at their next start.
    #[must_use]
    pub(crate) fn lacking_contacts(&self, core: &[usize]) -> Vec<usize> {
        let has_all = |a: &usize| {
            core.iter().all(|b| a == b || self.replicas[*a].has_contact(*b, &self.shape))
        };
        let may_forget =
            |node: usize| self.shape.members.is_some() && self.replicas[node].has_failed_log();
        core.iter().copied().filter(|node| !has_all(node) || may_forget(*node)).collect()
    }
}
