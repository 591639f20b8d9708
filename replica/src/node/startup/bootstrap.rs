//! Handles a replica that has no cluster yet, and the init request that creates one (rules N1, N2
//! and N8).
//!
//! An empty directory does not prove that no cluster exists. The replica may have lost its disk,
//! and all the members in its options may have been replaced since. It therefore never writes a
//! [`BootstrapRecord`] on its own initiative. Instead it announces itself as fresh, and joins the
//! cluster described by the first bootstrap record that a peer sends it. It only starts voting once
//! a configuration lists its storage incarnation (the random number that identifies its disk).
//!
//! Only an operator's [`Init`] request creates a cluster. The request is kept in memory until it
//! times out, and needs all members to be connected and fresh. The member with the lowest ID writes
//! the record, so running init on several members still creates just one cluster.

use crate::client::admin::INIT_GRACE;
use crate::client::operations::{Init, Initialized};
use crate::client::outcome::{Failure, Reason};
use crate::options::nanos;
use crate::status::Problem;
use bytes::Bytes;
use quorate_consensus::{
    BootstrapRecord, Configuration, Incarnation, Member, Message, Nanos, NodeId, Origin,
    PROTOCOL_NAMED_DATA,
};
use std::collections::BTreeMap;

/// How often a replica without a bootstrap record announces itself.
const ANNOUNCE_INTERVAL: Nanos = Nanos::from_millis(100);

/// The maximum number of init requests that may wait on one replica.
const INIT_REQUESTS_MAX: usize = 64;

/// What a replica without a bootstrap record announces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Candidate {
    pub(crate) incarnation: Incarnation,
    /// The backup in its directory, if any.
    pub(crate) origin: Option<Origin>,
    /// The cluster that this backup was taken from, or 0.
    pub(crate) source: u64,
    /// The newest protocol version that it supports.
    pub(crate) protocol: u16,
    /// The newest application version that it supports.
    pub(crate) version: u32,
}

/// A replica without a bootstrap record.
#[derive(Debug)]
pub(crate) struct Bootstrap {
    node: NodeId,
    members: Vec<NodeId>,
    /// Connected members that have no record.
    fresh: BTreeMap<NodeId, Candidate>,
    /// Peers that have connected to this replica although its options do not list them.
    pub(crate) unknown_peers: Vec<NodeId>,
    /// When the last member or unknown peer appeared. The grace period restarts at that point,
    /// because an existing cluster's members have not had time to reach the newcomer.
    changed_at: Nanos,
    /// The last sign of a cluster that this replica cannot join. That cluster's members keep
    /// repeating it.
    refusal: Option<(Problem, Nanos)>,
    init_requests: Vec<InitRequest>,
    announce_at: Nanos,
}

/// A pending [`Init`].
#[derive(Debug)]
struct InitRequest {
    init: Init,
    arrived_at: Nanos,
    /// The cluster ID that this request has proposed.
    proposed: Option<u64>,
}

impl Bootstrap {
    /// `members` includes this replica, `node`.
    pub(crate) fn new(node: NodeId, own: Candidate, members: Vec<NodeId>) -> Self {
        Self {
            node,
            members,
            fresh: BTreeMap::from([(node, own)]),
            unknown_peers: Vec::new(),
            changed_at: Nanos(0),
            refusal: None,
            init_requests: Vec::new(),
            announce_at: Nanos(0),
        }
    }

    /// The backup in this replica's directory, if any.
    pub(crate) fn own_origin(&self) -> Option<Origin> {
        self.fresh[&self.node].origin
    }

    /// A peer announced that it has no bootstrap record.
    pub(crate) fn on_fresh(&mut self, now: Nanos, from: NodeId, candidate: Candidate) {
        if self.members.contains(&from) && self.fresh.insert(from, candidate) != Some(candidate) {
            self.changed_at = now;
        }
    }

    /// A peer disconnected. It must announce itself again, since it may return with another disk.
    pub(crate) fn on_down(&mut self, peer: NodeId) {
        self.fresh.remove(&peer);
    }

    /// Called when a replica that the options do not list has become a peer.
    pub(crate) fn on_unknown_peer(&mut self, now: Nanos, peer: NodeId) {
        self.unknown_peers.push(peer);
        self.changed_at = now;
    }

    /// A cluster exists, and this replica cannot join it because of `problem`.
    pub(crate) fn refuse(&mut self, now: Nanos, problem: Problem) {
        if self.obstacle(now).as_ref() != Some(&problem) {
            tracing::error!("{problem}");
        }
        self.refusal = Some((problem, now));
    }

    /// What prevents a new cluster even if all members are fresh.
    fn obstacle(&self, now: Nanos) -> Option<Problem> {
        if let Some((problem, at)) = &self.refusal
            && now.since(*at) < nanos(INIT_GRACE)
        {
            return Some(problem.clone());
        }
        let mut backups = self.fresh.iter().filter_map(|(node, it)| Some((*node, it.origin?)));
        let (one, first) = backups.next()?;
        let (other, _) = backups.find(|(_, origin)| *origin != first)?;
        Some(Problem::BackupsDiffer { one, other, own: self.own_origin().map(|own| own.slot) })
    }

    /// Members that have not announced themselves.
    fn missing(&self) -> Vec<NodeId> {
        self.members.iter().copied().filter(|node| !self.fresh.contains_key(node)).collect()
    }

    /// Why this replica has no cluster.
    pub(crate) fn problem(&self, now: Nanos) -> Problem {
        self.obstacle(now).unwrap_or_else(|| Problem::NoCluster { missing: self.missing() })
    }

    /// The member that writes the record of a new cluster.
    pub(crate) fn writer(&self) -> NodeId {
        self.members.iter().copied().min().unwrap_or(self.node)
    }

    /// The record of the cluster that the members could form now.
    fn record(&self, now: Nanos) -> Option<BootstrapRecord> {
        if self.obstacle(now).is_some() || !self.missing().is_empty() {
            return None;
        }
        let voters =
            self.fresh.iter().map(|(&node, it)| Member { node, incarnation: it.incarnation });
        let voters: Vec<Member> = voters.collect();

        // The incarnations are random, so a hash of them identifies these disks.
        let cluster = voters.iter().fold(0x51ab_3ad5_5c8e_27d1_u64, |hash, member| {
            (hash ^ member.incarnation.0).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        });
        let origin = self.fresh.values().find_map(|it| it.origin);
        let mut configuration = Configuration::of_voters(1, voters);
        let newest = self.fresh.values().map(|it| it.version).min()?;
        configuration.application_version = origin.map_or(newest, |it| it.application_version);
        let source = self.fresh.values().map(|it| it.source).find(|source| *source != 0);

        // Older releases read the record only if it starts with their first protocol version.
        let protocol = self.fresh.values().map(|it| it.protocol).min();
        if let Some(protocol @ PROTOCOL_NAMED_DATA..) = protocol {
            configuration.protocol = protocol;
        }
        Some(BootstrapRecord {
            cluster: cluster | 1,
            configuration,
            recovered_from: None,
            lost_earlier: Vec::from_iter(source),
            origin,
        })
    }

    /// Returns the record to write when an init request asks for `cluster`. The ID proves that the
    /// request saw the same members with the same disks as this replica does, so a delayed request
    /// cannot create a cluster from disks that the operator did not intend.
    pub(crate) fn record_to_write(&self, now: Nanos, cluster: u64) -> Option<BootstrapRecord> {
        self.record(now).filter(|record| record.cluster == cluster && self.writer() == self.node)
    }

    /// Queues an operator's init request.
    pub(crate) fn on_init(&mut self, now: Nanos, init: Init) {
        if self.init_requests.len() == INIT_REQUESTS_MAX {
            return init.reply(Err(Failure::Rejected(Reason::Busy)));
        }
        self.init_requests.push(InitRequest { init, arrived_at: now, proposed: None });
    }

    /// Fails the init requests that have timed out or were abandoned. Returns the cluster that one
    /// of the remaining requests asks for, once its grace period is over. `link_error` returns the
    /// last error on the link to a peer.
    pub(crate) fn poll_init_requests(
        &mut self,
        now: Nanos,
        link_error: impl Fn(NodeId) -> String,
    ) -> Option<u64> {
        let has_expired = |request: &mut InitRequest| {
            request.init.reply.is_closed()
                || now.since(request.arrived_at) >= nanos(request.init.timeout)
        };
        for request in self.init_requests.extract_if(.., has_expired).collect::<Vec<_>>() {
            let mut reason = self.why_not_created(now);
            let mut errors = self.missing().into_iter().map(|peer| (peer, link_error(peer)));
            if let Some((peer, error)) = errors.find(|(_, error)| !error.is_empty()) {
                reason += &format!(". Last error on the link to replica {peer}: {error}");
            }
            request.fail(Reason::NotInitialized(reason));
        }

        let cluster = self.record(now)?.cluster;
        let mut proposed = None;
        for request in &mut self.init_requests {
            if now.since(request.arrived_at.max(self.changed_at)) >= nanos(request.init.grace) {
                proposed = Some(cluster);
                request.proposed = proposed;
            }
        }
        proposed
    }

    fn why_not_created(&self, now: Nanos) -> String {
        let missing: Vec<String> = self.missing().iter().map(ToString::to_string).collect();
        match self.obstacle(now) {
            Some(problem) => problem.to_string(),
            None if missing.is_empty() => {
                "the members have only just connected, or they do not all have the same member \
                 list and reach each other. Check that, then retry"
                    .into()
            }
            None => format!(
                "cannot reach replica{} {}. All members must be running and connected to each other",
                if missing.len() == 1 { "" } else { "s" },
                missing.join(", ")
            ),
        }
    }

    /// Answers all init requests, now that this replica belongs to `cluster`.
    pub(crate) fn on_joined(&mut self, cluster: u64) {
        for InitRequest { init, proposed, .. } in self.init_requests.drain(..) {
            init.reply(Ok(Initialized { cluster, is_new: proposed == Some(cluster) }));
        }
    }

    /// Fails all init requests.
    pub(crate) fn fail_init_requests(&mut self, reason: &Reason) {
        for request in self.init_requests.drain(..) {
            request.fail(reason.clone());
        }
    }

    /// The announcement to all peers, if it is due.
    pub(crate) fn announcement(&mut self, now: Nanos, application: Bytes) -> Option<Message> {
        if now < self.announce_at {
            return None;
        }
        self.announce_at = now + ANNOUNCE_INTERVAL;
        Some(self.identification(application))
    }

    /// The message that says that this replica has no cluster.
    pub(crate) fn identification(&self, application: Bytes) -> Message {
        let Candidate { incarnation, origin, source, protocol, .. } = self.fresh[&self.node];
        Message::Fresh { incarnation, origin, source, protocol, application }
    }
}

impl InitRequest {
    fn fail(self, reason: Reason) {
        self.init.reply(Err(match self.proposed {
            Some(_) => Failure::Unknown(reason),
            None => Failure::Rejected(reason),
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Nanos = Nanos(0);

    fn member(node: u16) -> Member {
        Member { node: NodeId(node), incarnation: Incarnation(u64::from(node) * 11) }
    }

    fn candidate(node: u16, origin: Option<Origin>) -> Candidate {
        let incarnation = member(node).incarnation;
        Candidate { incarnation, origin, source: 0, protocol: PROTOCOL_NAMED_DATA, version: 3 }
    }

    /// Replica `node` of three, after all have announced themselves.
    fn complete(node: u16) -> Bootstrap {
        let mut bootstrap =
            Bootstrap::new(NodeId(node), candidate(node, None), (1..=3).map(NodeId).collect());
        for other in [1, 2, 3, 9] {
            bootstrap.on_fresh(NOW, NodeId(other), candidate(other, None));
        }
        bootstrap
    }

    // Rule N2.
    #[test]
    fn only_the_lowest_member_writes_and_only_for_the_disks_that_init_has_seen() {
        let record = complete(2).record(NOW).unwrap();
        assert_eq!(record.configuration.voters, [1, 2, 3].map(member));
        assert_eq!(complete(2).record_to_write(NOW, record.cluster), None);

        let mut first = complete(1);
        assert_eq!(first.record_to_write(NOW, record.cluster).as_ref(), Some(&record));
        first.on_down(NodeId(3));
        assert_eq!(first.record_to_write(NOW, record.cluster), None);
        first.on_fresh(NOW, NodeId(3), candidate(4, None));
        assert_eq!(first.record_to_write(NOW, record.cluster), None);
    }

    // Rule V2.
    #[test]
    fn every_member_supports_the_first_protocol() {
        let mut first = complete(1);
        assert_eq!(first.record(NOW).unwrap().configuration.protocol, PROTOCOL_NAMED_DATA);
        first.on_fresh(NOW, NodeId(3), Candidate { protocol: 2, ..candidate(3, None) });
        assert_eq!(first.record(NOW).unwrap().configuration.protocol, 1);
    }

    // Rule V4.
    #[test]
    fn first_version_is_the_newest_common_one() {
        let mut first = complete(1);
        assert_eq!(first.record(NOW).unwrap().configuration.application_version, 3);
        first.on_fresh(NOW, NodeId(3), Candidate { version: 2, ..candidate(3, None) });
        assert_eq!(first.record(NOW).unwrap().configuration.application_version, 2);
    }

    // Rule N8.
    #[test]
    fn a_backup_in_any_directory_is_the_origin_unless_another_one_differs() {
        let backup = |digest| {
            Some(Origin {
                slot: quorate_consensus::Slot(7),
                digest,
                protocol: 2,
                application_version: 1,
            })
        };
        let mut first = complete(1);
        first.on_fresh(NOW, NodeId(2), candidate(2, backup(1)));
        first.on_fresh(NOW, NodeId(3), candidate(3, backup(2)));
        assert_eq!(first.record(NOW), None);
        let differ = Problem::BackupsDiffer { one: NodeId(2), other: NodeId(3), own: None };
        assert_eq!(first.problem(NOW), differ);

        for third in [None, backup(1)] {
            first.on_fresh(NOW, NodeId(3), candidate(3, third));
            assert_eq!(first.record(NOW).unwrap().origin, backup(1));
        }
    }

    #[test]
    fn a_cluster_that_cannot_be_joined_prevents_a_new_one_until_it_is_gone() {
        let mut first = complete(1);
        first.refuse(NOW, Problem::BackupNotUsed);
        assert_eq!(first.record(NOW), None);
        assert!(first.record(NOW + nanos(INIT_GRACE)).is_some());
    }
}
