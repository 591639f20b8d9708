//! The simulated operator. It changes the membership, transfers leadership, replaces lost disks,
//! and restarts removed replicas with their old state, even while faults are active.
//!
//! It knows only what a real operator would: the chosen configurations, which disks are lost, and
//! which replica claims to be the leader. It may send a request to the wrong replica, too early or
//! twice. It may even ask for voters whose disks are lost, since it is the leader's job to refuse
//! that.

use crate::budget::{index_of, node_id};
use crate::checks::Checks;
use crate::coverage::{Coverage, Scenario};
use crate::medium::Survival;
use crate::members::Members;
use crate::process::{Process, Replica};
use crate::random::Random;
use crate::shape::{MS, MembersShape};
use crate::world::{World, WorldEvent};
use quorate_consensus::{
    Ballot, Change, Configuration, Member, NodeId, ReconfigurationError, RoleName, Slot,
};
use quorate_pmem_log::StorageBackend;
use quorate_replica::{Failure, Pending, Reason};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// The pending request.
#[derive(Debug)]
struct InFlight {
    node: usize,
    request: Request,
}

#[derive(Debug)]
enum Request {
    Transfer(Pending<NodeId>),
    Change(Pending<Slot>, Target),
}

/// A requested configuration, and the circumstances of the request.
#[derive(Debug)]
struct Target {
    configuration: Configuration,
    early: bool,
    /// Whether a dead voter is replaced while another one is slow.
    with_slow_member: bool,
}

/// An injected scenario that is observed when its slot is decided.
#[derive(Debug)]
struct Open {
    slot: Slot,
    scenario: Scenario,
    /// The leader that removed itself.
    removed: Option<usize>,
}

#[derive(Debug)]
pub(crate) struct Operator {
    random: Random,
    in_flight: Option<InFlight>,
    open: Vec<Open>,
    /// Replicas with an empty disk and the node ID of a voter.
    replaced_voters: Vec<usize>,
    /// Number of completed leadership transfers.
    pub(crate) transfers: u64,
    /// Number of rejected changes.
    pub(crate) refused: u64,
}

impl Operator {
    #[must_use]
    pub(crate) fn new(random: Random) -> Self {
        Self {
            random,
            in_flight: None,
            open: Vec::new(),
            replaced_voters: Vec::new(),
            transfers: 0,
            refused: 0,
        }
    }

    /// The requested configuration, while the request is pending.
    #[must_use]
    pub(crate) fn requested(&self) -> Option<&Configuration> {
        match &self.in_flight.as_ref()?.request {
            Request::Change(_, target) => Some(&target.configuration),
            Request::Transfer(_) => None,
        }
    }

    /// Forgets the pending request, whose cluster was replaced.
    pub(crate) fn abandon_request(&mut self) {
        self.in_flight = None;
    }

    /// Counts `scenario` as observed when `slot` is decided.
    pub(crate) fn await_decision(&mut self, slot: Slot, scenario: Scenario) {
        self.open.push(Open { slot, scenario, removed: None });
    }

    /// Counts the scenarios whose slots are decided.
    pub(crate) fn settle_scenarios(
        &mut self,
        checks: &Checks,
        replicas: &[Replica],
        leader: Option<usize>,
        coverage: &mut Coverage,
    ) {
        let settled = checks.members.newest_finalized().map_or(0, |(slot, _)| slot);
        for open in std::mem::take(&mut self.open) {
            let over = match open.scenario {
                Scenario::LeaderRemovesItself => {
                    settled >= open.slot.0 && leader.is_some() && leader != open.removed
                }
                Scenario::ReplacementWithSlowMember => settled >= open.slot.0,
                _ => checks.committed >= open.slot.0,
            };
            if over {
                coverage.observe(open.scenario);
            } else {
                self.open.push(open);
            }
        }
        for node in std::mem::take(&mut self.replaced_voters) {
            // The replica must learn its cluster without voting.
            let votes = replicas[node].subject().map(|subject| subject.core.votes());
            match votes {
                Some(false) => coverage.observe(Scenario::EmptyDiskReusesNodeId),
                Some(true) => {}
                None => self.replaced_voters.push(node),
            }
        }
    }

    /// Records that a voter's disk was replaced by an empty one.
    pub(crate) fn await_replaced_voter(&mut self, node: usize) {
        self.replaced_voters.push(node);
    }
}

/// A replica that lacks more slots counts as slow.
const BEHIND_SLOTS: u64 = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Add,
    Hasty,
    Promote,
    Replace,
    Remove,
    RemoveLeader,
    Demote,
    Drop,
    Readmit,
    AnySet,
}

const STEPS: [(Step, u64); 10] = [
    (Step::Add, 5),
    (Step::Hasty, 1),
    (Step::Promote, 6),
    (Step::Replace, 4),
    (Step::Remove, 2),
    (Step::RemoveLeader, 2),
    (Step::Demote, 1),
    (Step::Drop, 1),
    (Step::Readmit, 6),
    (Step::AnySet, 1),
];

impl World {
    /// One step of the operator.
    pub(crate) fn operate(&mut self) {
        let Some(shape) = self.shape.members.clone() else { return };
        if !self.core.is_empty() {
            return;
        }

        let wait = self.operator.random.exponential(shape.step_mean) + MS;
        self.queue.schedule(self.now + wait, WorldEvent::Operate);
        let leader = self.leader();
        self.operator.settle_scenarios(&self.checks, &self.replicas, leader, &mut self.coverage);
        if !self.take_answer() {
            return;
        }
        if self.checks.members.newest().is_none() {
            return;
        }

        self.cycle_removed();
        self.reconnect_members();
        let in_flight = match self.operator.random.chance(shape.misdirect_chance) {
            true => Some(self.operator.random.below(self.shape.nodes as u64) as usize),
            false => self.leader(),
        };
        let in_flight = in_flight.filter(|node| self.replicas[*node].process.is_some());
        let Some(node) = in_flight else { return };

        if self.operator.random.chance(shape.transfer_chance) {
            self.request_transfer(node);
        } else {
            self.request_change(node, &shape);
        }
    }

    /// Reads the answer of `node` after its turn.
    pub(crate) fn poll_operator(&mut self, node: usize) {
        if self.operator.in_flight.as_ref().is_some_and(|in_flight| in_flight.node == node) {
            self.take_answer();
        }
    }

    fn request_transfer(&mut self, node: usize) {
        let random = &mut self.operator.random;
        let to = match random.percent(50) {
            true => None,
            false => Some(node_id(random.below(self.shape.nodes as u64) as usize)),
        };
        let Some(process) = &self.replicas[node].process else { return };
        let pending = process.handle.transfer(to);
        self.operator.in_flight = Some(InFlight { node, request: Request::Transfer(pending) });
        self.log(|| {
            format!("the operator asks replica {} to transfer leadership to {to:?}", node + 1)
        });
        self.wake(node);
    }

    fn request_change(&mut self, node: usize, shape: &MembersShape) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let current = current.clone();
        let Some((step, change)) = self.draw_change(&current, shape) else { return };

        let configuration = target_of(&current, &change, &self.replicas);
        let votes = |node: NodeId| configuration.voters.iter().any(|member| member.node == node);
        let left = current.voters.iter().copied().filter(|member| !votes(member.node));
        let dead = left.filter(|member| self.replicas[index_of(member.node)].process.is_none());

        let committed = self.checks.committed;
        let slow = current.voters.iter().any(|member| {
            let replica = &self.replicas[index_of(member.node)];
            let commit = replica.subject().map(|subject| subject.core.commit_slot());
            let behind = commit.is_some_and(|commit| commit.0 + BEHIND_SLOTS < committed);
            replica.slow > 1 || replica.stall > 0 || replica.paused || behind
        });

        let with_slow_member = dead.count() > 0 && slow;
        let early = step == Step::Hasty;
        if early {
            self.coverage.inject(Scenario::PrematureVoter);
        }

        let Some(process) = &self.replicas[node].process else { return };
        let pending = process.handle.change_members(change.clone());
        let target = Target { configuration, early, with_slow_member };
        self.operator.in_flight =
            Some(InFlight { node, request: Request::Change(pending, target) });
        self.log(|| format!("the operator asks replica {} to {step:?}: {change:?}", node + 1));
        self.wake(node);
    }

    fn draw_change(
        &mut self,
        current: &Configuration,
        shape: &MembersShape,
    ) -> Option<(Step, Change)> {
        let total = STEPS.iter().map(|(_, weight)| weight).sum();
        let mut left = self.operator.random.below(total);
        let mut step = Step::Add;
        for (candidate, weight) in STEPS {
            if left < weight {
                step = candidate;
                break;
            }
            left -= weight;
        }

        let nodes = |members: &[Member]| -> Vec<NodeId> {
            members.iter().map(|member| member.node).collect()
        };
        let voters = nodes(&current.voters);
        let learners = nodes(&current.learners);

        let replicas = 0..self.shape.nodes;
        let spares: Vec<NodeId> =
            replicas.map(node_id).filter(|node| !current.names(*node)).collect();

        let lost: Vec<NodeId> = current
            .voters
            .iter()
            .copied()
            .filter(|member| !self.budget().is_intact(*member))
            .map(|member| member.node)
            .collect();
        let dead: Vec<NodeId> = voters
            .iter()
            .copied()
            .filter(|node| self.replicas[index_of(*node)].process.is_none())
            .collect();

        let leader = self.leader().map(node_id);
        if self.shape.focus.bridges && self.operator.random.percent(70) {
            step = if learners.len() > 1 { Step::AnySet } else { Step::Add };
        }
        let prefers_dead = self.operator.random.percent(70);
        if !dead.is_empty() && self.operator.random.percent(40) {
            step = if learners.is_empty() { Step::Remove } else { Step::Replace };
        }

        let random = &mut self.operator.random;
        let mut one_of = |list: &[NodeId]| (!list.is_empty()).then(|| random.pick(list));
        let mut change =
            Change { voters: voters.clone(), learners: learners.clone(), ..Change::default() };
        let room = voters.len() < shape.voters_max;

        match step {
            Step::Add => {
                let spare = one_of(&spares)?;
                self.prepare(index_of(spare), &voters);
                change.learners.push(spare);
            }
            Step::Hasty if room => {
                let spare = one_of(&spares)?;
                self.prepare(index_of(spare), &voters);
                change.voters.push(spare);
            }
            Step::Promote if room => {
                let learner = one_of(&learners)?;
                change.voters.push(learner);
                change.learners.retain(|other| *other != learner);
            }
            Step::Replace => {
                let learner = one_of(&learners)?;
                let dead = if prefers_dead { one_of(&dead) } else { None };
                let old = one_of(&lost).or(dead).or_else(|| one_of(&voters))?;
                change.voters.retain(|other| *other != old);
                change.voters.push(learner);
                change.learners.retain(|other| *other != learner);
            }
            Step::Remove | Step::RemoveLeader | Step::Demote if voters.len() > 1 => {
                let old = match step {
                    Step::RemoveLeader => leader?,
                    _ if prefers_dead && !dead.is_empty() => one_of(&dead)?,
                    _ => one_of(&voters)?,
                };
                change.voters.retain(|other| *other != old);
                if step == Step::Demote {
                    change.learners.push(old);
                }
            }
            Step::Drop => {
                let learner = one_of(&learners)?;
                change.learners.retain(|other| *other != learner);
            }
            Step::Readmit => change.readmit.push(one_of(&lost)?),
            Step::AnySet => {
                let mut all = [voters.clone(), learners].concat();
                random.shuffle(&mut all);
                let size = random.between(1, shape.voters_max.min(all.len()) as u64) as usize;
                change.learners = all.split_off(size);
                change.voters = all;
            }
            _ => return None,
        }

        Some((step, change))
    }

    /// Starts a future member with the addresses of some current members.
    fn prepare(&mut self, node: usize, members: &[NodeId]) {
        if self.replicas[node].process.is_some()
            && self.replicas[node].has_contact_among(members, &self.shape)
        {
            return;
        }
        if self.replicas[node].process.is_some() {
            self.stop(node);
        }
        let again = self.replicas[node].incarnation.is_some();
        if again && self.operator.random.percent(50) && self.budget().may_lose(node) {
            self.wipe(node);
        }
        self.start_with_contacts(node, members);
    }

    /// Starts the replica at `node` with the addresses of some of `members`.
    fn start_with_contacts(&mut self, node: usize, members: &[NodeId]) {
        let mut contacts: Vec<usize> = members.iter().map(|node| index_of(*node)).collect();
        let random = &mut self.operator.random;
        random.shuffle(&mut contacts);
        contacts.truncate(random.between(1, contacts.len() as u64) as usize);
        self.log(|| format!("the operator starts replica {} with contacts {contacts:?}", node + 1));
        self.replicas[node].contacts = Some(contacts);
        self.replicas[node].idle = false;
        self.restart(node);
    }

    /// Stops the process at `node`. Its disk remains, unless the log is in memory.
    fn stop(&mut self, node: usize) {
        if self.shape.profile.kind != StorageBackend::Memory {
            self.crash(node, Survival::Everything);
        } else if self.budget().may_lose(node) {
            self.wipe(node);
        }
    }

    /// Stops replicas that are no longer members, and later restarts some of them with their old
    /// state.
    fn cycle_removed(&mut self) {
        let node = self.operator.random.below(self.shape.nodes as u64) as usize;
        let named = self.budget().deciders().iter().any(|known| known.names(node_id(node)));
        if named || self.replicas[node].incarnation.is_none() {
            return;
        }
        let luck = self.operator.random.below(100);
        let runs = self.replicas[node].process.is_some();
        match luck {
            0..20 if runs => {
                self.log(|| format!("the operator stops replica {}", node + 1));
                self.stop(node);
                self.replicas[node].idle = self.replicas[node].process.is_none();
            }
            0..30 if self.replicas[node].idle => {
                self.log(|| format!("the operator restarts removed replica {}", node + 1));
                self.replicas[node].idle = false;
                self.restart(node);
            }
            _ => {}
        }
    }

    /// Restarts a member that has no address of a current voter.
    fn reconnect_members(&mut self) {
        let Some((_, current)) = self.checks.members.newest() else { return };
        let members: Vec<NodeId> = current.voters.iter().map(|member| member.node).collect();
        let all = current.members().map(|member| index_of(member.node));
        let mut lost: Vec<usize> = all
            .filter(|node| {
                let alone = members[..] == [node_id(*node)];
                !alone
                    && self.replicas[*node].process.is_some()
                    && !self.replicas[*node].has_contact_among(&members, &self.shape)
            })
            .collect();
        if self.shape.profile.kind == StorageBackend::Memory {
            lost.retain(|node| {
                current.learners.iter().any(|member| index_of(member.node) == *node)
            });
        }
        if let Some(node) = lost.into_iter().min() {
            self.stop(node);
            self.start_with_contacts(node, &members);
        }
    }

    /// Saves the configurations in the log of a process that has exited.
    pub(crate) fn save_configurations(&mut self, node: usize, process: &Process) {
        if self.shape.members.is_none() {
            return;
        }
        let Some(core) = process.node.core() else { return };
        // A replica that is repairing its log has not yet read the entries after the corruption. A
        // membership change among them is still on its disk, and a later leader may adopt it.
        let mut unread = std::mem::take(&mut self.replicas[node].known);
        let read_through = core.configurations().latest_slot().max(core.commit_slot());
        unread.retain(|(slot, _)| core.is_repairing() && *slot > read_through);
        let known = core.configurations().iter();
        let known = known.map(|(slot, configuration)| (slot, configuration.clone()));
        self.replicas[node].known = known.chain(unread).collect();
        self.replicas[node].known_durable = core.durable_slot();
        let open = !core.configurations().latest().finalized
            || core.configurations().latest_slot() > core.commit_slot();
        if core.is_leader() && open {
            let slot = core.configurations().latest_slot();
            self.coverage.inject(Scenario::CrashDuringMemberChange);
            self.operator.await_decision(slot, Scenario::CrashDuringMemberChange);
        }
    }

    /// Gives the members of `core` each other's addresses where they lack one.
    pub(crate) fn exchange_contacts(&mut self, core: &[usize]) {
        for node in self.lacking_contacts(core) {
            self.stop(node);
            self.replicas[node].contacts = Some(core.to_vec());
        }
    }

    /// Reads the answer to the pending request. Returns whether no request is pending.
    fn take_answer(&mut self) -> bool {
        let Some(in_flight) = &mut self.operator.in_flight else { return true };
        let mut context = Context::from_waker(Waker::noop());
        // The slot of a membership change; `None` for a transfer.
        let outcome = match &mut in_flight.request {
            Request::Transfer(pending) => Pin::new(pending).poll(&mut context).map_ok(|_| None),
            Request::Change(pending, _) => Pin::new(pending).poll(&mut context).map_ok(Some),
        };
        let Poll::Ready(outcome) = outcome else { return false };
        let Some(InFlight { node, request }) = self.operator.in_flight.take() else { return true };
        self.log(|| format!("replica {} answers the operator: {outcome:?}", node + 1));

        match (outcome, request) {
            (Ok(_), Request::Transfer(_)) => self.operator.transfers += 1,
            (Ok(Some(slot)), Request::Change(_, target)) => {
                self.on_proposed(node, slot, &target);
            }
            (Err(Failure::Rejected(Reason::Members(rejection))), Request::Change(_, target)) => {
                self.operator.refused += 1;
                let early = matches!(
                    rejection,
                    ReconfigurationError::NotReady { .. }
                        | ReconfigurationError::NotCaughtUp { .. }
                );
                if target.early && early {
                    self.coverage.observe(Scenario::PrematureVoter);
                }
            }
            _ => {}
        }
        true
    }

    /// Counts the scenarios that a proposed membership change exercises.
    fn on_proposed(&mut self, leader: usize, slot: Slot, target: &Target) {
        let mut scenarios = Vec::new();
        if self.is_partitioned() {
            scenarios.push((Scenario::MemberChangeInPartition, None));
        }
        if has_rival(leader, &self.replicas, &self.checks.members) {
            scenarios.push((Scenario::CompetingMemberChanges, None));
        }
        if !target.configuration.voters.iter().any(|member| index_of(member.node) == leader) {
            scenarios.push((Scenario::LeaderRemovesItself, Some(leader)));
        }
        if target.with_slow_member {
            scenarios.push((Scenario::ReplacementWithSlowMember, None));
        }
        for (scenario, removed) in scenarios {
            self.coverage.inject(scenario);
            self.operator.open.push(Open { slot, scenario, removed });
        }
        let leads = self.replicas[leader].subject().is_some_and(|subject| subject.core.is_leader());
        // A fault that starts in the liveness phase would never end.
        if leads && self.checks.committed < slot.0 && self.core.is_empty() {
            self.fail_on_change(leader, &target.configuration);
        }
    }

    /// Whether some members cannot reach each other.
    fn is_partitioned(&self) -> bool {
        let deciders = self.budget().deciders();
        let named = |node: usize| deciders.iter().any(|known| known.names(node_id(node)));
        let members: Vec<usize> = (0..self.shape.nodes).filter(|node| named(*node)).collect();
        let net = self.net.lock();
        members.iter().any(|a| members.iter().any(|b| a < b && net.is_cut(*a, *b)))
    }

    /// Counts a candidate that is no longer a member. It must not depose the leader.
    pub(crate) fn note_candidate(&mut self, node: usize) {
        let Some((_, settled)) = self.checks.members.newest_finalized() else { return };
        if self.shape.members.is_none() || settled.names(node_id(node)) {
            return;
        }
        if self.budget().deciders().iter().any(|known| known.names(node_id(node))) {
            return;
        }
        let Some((ballot, _)) = crate::run::leader(self) else { return };
        self.coverage.inject(Scenario::RemovedMemberCampaigns);
        let at = self.now + 2 * self.shape.election_max;
        self.queue.schedule(at, WorldEvent::CheckLeader(ballot));
    }

    /// Counts removed members that still campaign although the leader stayed.
    pub(crate) fn note_stable_leader(&mut self) {
        let Some((_, settled)) = self.checks.members.newest_finalized() else { return };
        let settled = settled.clone();
        for node in 0..self.shape.nodes {
            let stands = |subject: crate::checks::Subject<'_>| {
                subject.core.role() == RoleName::Candidate && !settled.names(subject.member.node)
            };
            if self.replicas[node].subject().is_some_and(stands) {
                self.coverage.inject_and_observe(Scenario::RemovedMemberCampaigns);
            }
        }
    }

    /// Counts the scenario if the leader with `ballot` still leads some time later.
    pub(crate) fn check_leader(&mut self, ballot: Ballot) {
        if crate::run::leader(self).is_some_and(|(still, _)| still == ballot) {
            self.coverage.observe(Scenario::RemovedMemberCampaigns);
        }
    }
}

/// The configuration that `change` makes of `current`, as far as the operator can predict it.
fn target_of(current: &Configuration, change: &Change, replicas: &[Replica]) -> Configuration {
    let member = |node: &NodeId| {
        let mut named = current.voters.iter().copied().filter(|_| !change.readmit.contains(node));
        let here = replicas[index_of(*node)].member();
        named.find(|member| member.node == *node).unwrap_or(here)
    };
    let voters: Vec<Member> = change.voters.iter().map(member).collect();
    let learner = |node: &NodeId| Member { node: *node, ..Member::default() };
    let mut learners: Vec<Member> = change.learners.iter().map(learner).collect();
    learners.sort_unstable();
    let finalized = false;
    Configuration {
        learners,
        protocol: current.protocol,
        application_version: current.application_version,
        finalized,
        ..Configuration::of_voters(current.id + 1, voters)
    }
}

/// Whether the log of another replica has a membership change that is neither chosen nor in the
/// log of `leader`.
fn has_rival(leader: usize, replicas: &[Replica], chosen: &Members) -> bool {
    let Some(subject) = replicas[leader].subject() else { return false };
    let ours: Vec<_> = subject.core.configurations().iter().collect();
    let others = replicas.iter().filter(|replica| replica.index != leader);
    others.into_iter().any(|replica| {
        let live = replica.subject().map(|subject| subject.core.configurations());
        let live = live.into_iter().flat_map(|known| known.iter());
        let dead = replica.known.iter().map(|(slot, known)| (*slot, known));
        let dead = dead.filter(|_| replica.process.is_none());
        let mut known = live.chain(dead).filter(|theirs| !ours.contains(theirs));
        known.any(|(slot, theirs)| !chosen.is_chosen(slot, theirs))
    })
}
