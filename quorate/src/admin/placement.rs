//! [`Placement`], which decides how a shard is created, moved, restored or deleted. It does no I/O,
//! so the simulator runs it too.
//!
//! # Why nothing records a call in progress
//!
//! Each call asks the hosts what they have, takes the steps that are due, and asks again. The
//! replicas themselves are therefore the only state, and a call that is repeated after any crash
//! continues where the last one stopped. A catalog would need its own shard, and could disagree
//! with the disks.

use super::host::Step;
use super::{Error, Reply, Request, Survey};
use crate::NodeId;
use crate::members::{Address, MemberChange};
use crate::status::ShardReport;
use std::collections::BTreeSet;

/// What a call should achieve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Goal {
    /// The shard exists, and began with the backup that has this digest, if any.
    Create(Option<u64>),
    /// The shard is on other hosts.
    Move,
    /// No host has a replica.
    Delete,
}

/// What to do after a survey.
#[derive(Debug)]
pub struct Plan {
    /// Send these to their hosts in order, and stop at the first error.
    pub requests: Vec<(NodeId, Request)>,
    /// The call's result if they all succeed: whether it has changed anything.
    /// [`Error::InProgress`] asks for another survey, and says what the call waits for.
    pub outcome: Result<bool, Error>,
}

/// One of the calls of [`super::Hosts`].
#[derive(Debug)]
pub struct Placement {
    id: u16,
    goal: Goal,
    /// The hosts that the shard should be on.
    wanted: BTreeSet<NodeId>,
    has_changed: bool,
    /// The newest configuration that a reply has named. Reports can be older for a moment.
    confirmed: Option<u64>,
    requests: Vec<(NodeId, Request)>,
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(ToString::to_string)).join(",")
}

fn wait(obstacle: impl Into<String>) -> Result<(), Error> {
    Err(Error::InProgress(obstacle.into()))
}

fn refuse(reason: impl Into<String>) -> Result<(), Error> {
    Err(Error::Rejected(reason.into()))
}

impl Placement {
    /// A call for shard `id`, which should end up on the `wanted` hosts.
    pub fn new(id: u16, goal: Goal, wanted: BTreeSet<NodeId>) -> Self {
        Self { id, goal, wanted, has_changed: false, confirmed: None, requests: Vec::new() }
    }

    /// Plans the next requests. All requests are for hosts that have answered `survey`.
    pub fn plan(&mut self, survey: &Survey) -> Plan {
        let outcome = match self.goal {
            Goal::Create(_) | Goal::Move if self.wanted.is_empty() => {
                refuse("a shard needs at least one host")
            }
            _ if survey.hosts.is_empty() => Err(survey.incomplete("no host answered".into())),
            Goal::Create(backup) => self.create(survey, backup),
            Goal::Move => self.relocate(survey),
            Goal::Delete => self.delete(survey),
        };
        let requests = std::mem::take(&mut self.requests);
        Plan { requests, outcome: outcome.map(|()| self.has_changed) }
    }

    /// Takes the outcome of a request to host `node`.
    ///
    /// # Errors
    /// The plan's new outcome, if the request has failed. Only a rejection ends the call.
    pub fn on_outcome(&mut self, node: NodeId, outcome: Result<Reply, Error>) -> Result<(), Error> {
        match outcome {
            Ok(Reply::Configuration(id)) => self.confirmed = Some(id),
            Ok(_) => {}
            Err(Error::Rejected(reason)) => return refuse(format!("host {node}: {reason}")),
            Err(other) => return wait(format!("host {node}: {other}")),
        }
        Ok(())
    }

    fn take(&mut self, node: NodeId, step: Step) {
        self.has_changed = true;
        self.requests.push((node, Request::Host(step)));
    }

    fn ask_replica(&mut self, node: NodeId, request: Request) {
        self.requests.push((node, Request::Shard { id: self.id, request: Box::new(request) }));
    }

    fn has_wanted_voters(&self, replica: &ShardReport) -> bool {
        replica.voters.iter().eq(&self.wanted)
    }

    fn create(&mut self, survey: &Survey, backup: Option<u64>) -> Result<(), Error> {
        let id = self.id;
        let peer = |node: &NodeId| survey.address(*node).map(|at| (at.node, at.peer));
        let members = self.wanted.iter().map(peer).collect::<Result<Vec<_>, _>>()?;
        if let Some((node, _)) = survey.replicas(id).find(|(_, it)| it.is_stopped) {
            return refuse(format!("host {node} has a replica of the shard that is not running"));
        }
        if let Some((_, shard)) = survey.newest(id) {
            return self.check_created(survey, shard, backup);
        }

        if survey.silent.len() > self.wanted.len() / 2 {
            return Err(survey.incomplete("the shard may exist on the silent hosts".into()));
        }
        // Restore the backup before opening other replicas, so that the shard cannot start empty.
        let found = Vec::from_iter(survey.replicas(id).map(|(_, replica)| replica));
        let backups = BTreeSet::from_iter(found.iter().filter_map(|it| it.backup));
        if !found.is_empty()
            && (!found.iter().all(|it| self.has_wanted_voters(it)) || !backups.iter().eq(&backup))
        {
            return refuse(format!(
                "another call began to create or restore the shard on the hosts {}: repeat that \
                 call, or delete the shard",
                list(&found[0].voters)
            ));
        }
        self.has_changed = true;
        let first = members[0].0;
        if backup.is_some() && found.is_empty() {
            self.take(first, Step::Restore { id, members: members.clone() });
        }
        for &(node, _) in members.iter().filter(|(node, _)| survey.replica(id, *node).is_none()) {
            self.take(node, Step::Open { id, members: members.clone() });
        }
        // The grace period detects an existing cluster. Skip it if every host has answered.
        self.ask_replica(first, Request::Init { skip_grace: survey.silent.is_empty() });
        wait("the shard has no leader yet")
    }

    /// Succeeds if the existing `shard` is the one that the call would create, and works.
    fn check_created(
        &self,
        survey: &Survey,
        shard: &ShardReport,
        backup: Option<u64>,
    ) -> Result<(), Error> {
        if backup.is_some() && shard.backup != backup {
            return refuse("the shard exists with other data: delete it first");
        }
        if !self.has_wanted_voters(shard) {
            return refuse(format!("the shard exists on the hosts {}", list(&shard.voters)));
        }
        for &node in &self.wanted {
            let Some(replica) = survey.replica(self.id, node) else {
                return refuse(format!(
                    "the shard exists, but host {node} has no replica of it: move the shard to \
                     repair it, or finish deleting it"
                ));
            };
            if !replica.votes || replica.leader.is_none() {
                return wait(format!("host {node} has no vote or no leader"));
            }
        }
        Ok(())
    }

    fn relocate(&mut self, survey: &Survey) -> Result<(), Error> {
        let id = self.id;
        let Some((reporter, shard)) = survey.newest(id) else {
            return Err(survey.incomplete("no host has created the shard".into()));
        };
        let is_foreign = |it: &ShardReport| it.cluster.is_some() && it.cluster != shard.cluster;
        if let Some((node, _)) = survey.replicas(id).find(|(_, it)| is_foreign(it)) {
            return refuse(format!(
                "the replicas on the hosts {reporter} and {node} belong to different clusters: \
                 stop the host with the outdated one, and move its directory `shard-{id}` away"
            ));
        }
        // Prefer a voter that will remain a member, since a removed one may miss the result.
        let voters = survey.replicas(id).filter(|(_, it)| it.votes && it.leader.is_some());
        let rank = |node: &NodeId| (self.wanted.contains(node), shard.leader == Some(*node));
        let Some(asked) = voters.map(|(node, _)| node).max_by_key(rank) else {
            return wait("the shard has no leader");
        };
        if Some(shard.configuration) < self.confirmed {
            return wait("no host reports the last change of members yet");
        }

        let known = survey.hosts[&reporter].1.addresses.iter();
        let known = known.filter(|at| shard.voters.contains(&at.node));
        let members = Vec::from_iter(known.map(|at| (at.node, at.peer.clone())));
        // A voter that is down can stay.
        let is_absent = |node: &NodeId| {
            survey.replica(id, *node).is_none_or(|it| it.is_stopped)
                && (survey.hosts.contains_key(node) || !shard.voters.contains(node))
        };
        if let Some(node) = self.wanted.iter().copied().find(is_absent) {
            survey.address(node)?;
            self.take(node, Step::Open { id, members });
            return wait(format!("host {node} is opening its replica"));
        }
        if let Some(change) = self.next_change(survey, shard)? {
            self.has_changed = true;
            self.ask_replica(asked, Request::ChangeMember(change));
            return wait("the members are changing");
        }
        let (kept, left): (Vec<_>, Vec<_>) =
            survey.replicas(id).partition(|(node, _)| self.wanted.contains(node));
        if let Some((node, _)) = kept.iter().find(|(_, it)| !it.votes) {
            return wait(format!("host {node} does not vote yet"));
        }

        if self.confirmed != Some(shard.configuration) {
            // This changes nothing, but proves that the reported members are current and final.
            let own = Address { node: asked, peer: String::new(), client: String::new() };
            self.ask_replica(asked, Request::ChangeMember(MemberChange::Voter(own)));
            return wait("the shard has not confirmed its members");
        }
        for (node, ShardReport { cluster, .. }) in left {
            self.take(node, Step::Delete { id, cluster: *cluster, removed_in: self.confirmed });
        }
        Ok(())
    }

    /// The changes that restore the shard's redundancy come first.
    fn next_change(
        &self,
        survey: &Survey,
        shard: &ShardReport,
    ) -> Result<Option<MemberChange>, Error> {
        let mut replicas = survey.replicas(self.id).filter(|(node, _)| self.wanted.contains(node));
        let is_lost =
            |it: &ShardReport| it.has_lost_vote && it.configuration >= shard.configuration;
        if let Some((old, _)) = replicas.find(|(_, it)| is_lost(it)) {
            return Ok(Some(MemberChange::Replace { old, new: survey.address(old)? }));
        }
        let is_unwanted = |node: &NodeId| !self.wanted.contains(node);
        let is_working = |node: &NodeId| survey.replica(self.id, *node).is_some_and(|it| it.votes);
        let old = shard.voters.iter().copied().filter(is_unwanted).min_by_key(is_working);
        let new = self.wanted.iter().find(|node| !shard.voters.contains(node));
        Ok(match (old, new.map(|node| survey.address(*node)).transpose()?) {
            (Some(old), Some(new)) => Some(MemberChange::Replace { old, new }),
            (None, Some(new)) => Some(MemberChange::Voter(new)),
            (old, None) => old.or(shard.members().find(is_unwanted)).map(MemberChange::Remove),
        })
    }

    fn delete(&mut self, survey: &Survey) -> Result<(), Error> {
        let id = self.id;
        for (node, ShardReport { cluster, .. }) in survey.replicas(id) {
            self.take(node, Step::Delete { id, cluster: *cluster, removed_in: None });
        }
        let has_answered = |node| survey.hosts.contains_key(&node);
        let is_complete = match survey.newest(id) {
            Some((_, shard)) => shard.members().all(has_answered),
            None => survey.silent.is_empty(),
        };
        let what = "a silent host may still have a replica, so repeat this when it is back";
        if is_complete { Ok(()) } else { Err(survey.incomplete(what.into())) }
    }
}
