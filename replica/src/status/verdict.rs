//! Judges a replica's health from its status. Every health check, probe and metric comes from here,
//! so they can't disagree.
//!
//! The absence of errors proves little. For example, a hung disk causes no errors while the cluster
//! is idle. A [`Verdict`] therefore requires a recent write that is committed and durable.
//! `client/health_check.rs` collects that evidence.

use crate::status::{Availability, PeerStatus, Problem, Severity, Status};
use quorate_consensus::{LATE_SLOTS, NodeId, Slot};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A commit counts as evidence for this many milliseconds, so that frequent checks can share a
/// probe. This is shorter than the one second that `quorate status` waits for a hung replica, so
/// whatever that command reports about the other replicas happened after the hang began.
const RECENT_MS: u64 = 750;

/// How long a replica waits for its probe write to commit and replicate. This allows for a slow
/// fsync. It is half the timeout of the Helm chart's readiness probe, so that Kubernetes gets a
/// reason instead of a timeout.
pub const EVIDENCE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A replica's health. A field is only `true` if a write that just committed confirms it; the mere
/// absence of errors is never enough. The default value is the verdict when there is no such
/// evidence.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Verdict {
    /// A write from this replica has just committed, and no problem keeps clients from connecting
    /// or writing.
    pub accepts_writes: bool,
    /// This replica serves clients, votes, and has made a recent write durable.
    pub ready: bool,
    /// This replica is ready, and every voter is connected to all others, has applied a recent
    /// write and reports nothing worse than a warning. With at least three voters, stopping one
    /// therefore still leaves a majority.
    pub safe_to_stop: bool,
    /// Why `ready` or `safe_to_stop` is false, and what to do. Empty if both are true.
    pub reason: String,
    /// Problems that need attention but don't make a restart unsafe.
    pub warnings: Vec<String>,
    /// Problems that don't make a restart unsafe but do affect clients, for example because
    /// they cannot connect, or writes are rejected.
    pub degradations: Vec<String>,
}

impl Verdict {
    /// Whether there is nothing to report.
    pub(crate) fn is_flawless(&self) -> bool {
        self.safe_to_stop && self.warnings.is_empty() && self.degradations.is_empty()
    }
}

/// What a check waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// [`Verdict::ready`], so that a voter that is down does not delay the answer.
    Replica,
    /// [`Verdict::safe_to_stop`].
    Cluster,
}

/// The slot that a check waits for: the newest committed one if that is recent, or else the next.
pub(crate) fn evidence_slot(status: &Status) -> Slot {
    let commits = status.peers.iter().filter(|peer| !peer.outdated).map(|peer| peer.commit_slot);
    let newest = commits.fold(status.commit_slot, Slot::max);
    if status.last_commit_ms.is_some_and(|age| age <= RECENT_MS) { newest } else { newest.next() }
}

/// Whether this replica has applied `slot` and has completed a write of its own that was recent
/// `ago`, or later. Other replicas' commits say nothing about the path from this replica to the
/// leader.
pub(crate) fn has_own_write(status: &Status, slot: Slot, ago: Duration) -> bool {
    status.applied_slot >= slot
        && status.availability == Availability::Serving
        && status.last_reply_ms.is_some_and(|age| age <= RECENT_MS + ago.as_millis() as u64)
}

pub(super) fn blocks_writes(problem: &Problem) -> bool {
    problem.severity() == Severity::WritesRejected
        || matches!(problem, Problem::CertificateExpires { seconds_left: ..0, .. })
}

/// The first problem that fails a check of this scope.
pub(crate) fn first_obstacle(problems: &[Problem], scope: Scope) -> Option<&Problem> {
    let least = match scope {
        Scope::Replica => Severity::NotReady,
        Scope::Cluster => Severity::UnsafeToRestart,
    };
    problems.iter().find(|problem| problem.severity() >= least)
}

/// The verdict on a replica with these `problems`. The voters must have `slot`.
pub(crate) fn judge(status: &Status, problems: &[Problem], slot: Slot, has_write: bool) -> Verdict {
    let seconds = EVIDENCE_TIMEOUT.as_secs();
    let describe = |problem: &Problem| problem.describe(status);
    // A committed slot stays committed, so we can use a peer's report here no matter how old it is.
    let commits = status.peers.iter().map(|peer| peer.commit_slot);
    let unready = if let Some(problem) = first_obstacle(problems, Scope::Replica) {
        // If a broken link is why this replica has no leader, the operator needs to hear that.
        let is_leaderless = *problem == Problem::NoLeader;
        match unavailable_voter(status, slot) {
            Some(link @ Problem::VoterUnreachable { .. }) if is_leaderless => Some(describe(&link)),
            _ => Some(describe(problem)),
        }
    } else if commits.fold(status.commit_slot, Slot::max) < slot {
        Some(describe(&Problem::NoCommit { seconds }))
    } else if !status.votes {
        Some(
            "this replica is a learner, so it does not vote. To make it a voter, run `quorate \
             member promote ID`"
                .into(),
        )
    } else if status.applied_slot.min(status.durable_slot) < slot {
        Some(describe(&Problem::VoterBehind { node: status.node, slot }))
    } else {
        (!has_write).then(|| describe(&Problem::NoReply { seconds }))
    };

    let ready = unready.is_none();
    let reason = unready
        .or_else(|| first_obstacle(problems, Scope::Cluster).map(describe))
        .or_else(|| unavailable_voter(status, slot).as_ref().map(describe));
    let texts = |is_degradation| {
        let selected = |it: &&Problem| it.is_warning() && it.is_degradation() == is_degradation;
        problems.iter().filter(selected).map(describe).collect()
    };
    Verdict {
        // Even if the replica's own write succeeded, clients can't write if the load balancer has
        // dropped this replica, or if they can't connect.
        accepts_writes: has_write
            && first_obstacle(problems, Scope::Replica).is_none()
            && !problems.iter().any(blocks_writes),
        ready,
        safe_to_stop: reason.is_none(),
        reason: reason.unwrap_or_default(),
        warnings: texts(false),
        degradations: texts(true),
    }
}

/// The verdict on a shard from its status alone, because a write would wake it on every host. The
/// voters only have to be close to the end of the log, which they reach at different times.
pub(crate) fn judge_at_rest(status: &Status, problems: &[Problem]) -> Verdict {
    let commits = status.peers.iter().map(|peer| peer.commit_slot);
    let slot = Slot(commits.fold(status.commit_slot, Slot::max).0.saturating_sub(LATE_SLOTS));
    judge(status, problems, slot, status.availability != Availability::Unavailable)
}

/// The first other voter that `status` does not show to be connected, healthy and at `slot`.
fn unavailable_voter(status: &Status, slot: Slot) -> Option<Problem> {
    let peers = || other_voters(status).map(|node| (node, connected_peer(status, node)));
    if let Some((node, _)) = peers().find(|(_, peer)| peer.is_none()) {
        return Some(lost_connection(status, node));
    }

    // All voters are running, so a missing connection is a broken link. If two peers each lack one,
    // we report that first, because it probably explains their other problems. It is unsafe even if
    // both are healthy, since followers that reach only the leader could not elect its successor.
    let peers = || peers().filter_map(|(_, peer)| peer);
    let mut cut_off = peers().filter(|peer| !peer.fully_connected).map(|peer| peer.node);
    let (one, other) = (cut_off.next(), cut_off.next());
    if let (Some(one), Some(other)) = (one, other) {
        return Some(Problem::VotersPartitioned { one, other });
    }
    for peer in peers() {
        if !peer.healthy {
            return Some(Problem::VoterUnhealthy { node: peer.node });
        }
        if !has_slot(status, peer, slot) {
            return Some(Problem::VoterBehind { node: peer.node, slot });
        }
    }
    one.map(|node| Problem::VoterCutOff { node })
}

/// Tells a broken link from a stopped replica, by whether another voter can still reach `node`.
fn lost_connection(status: &Status, node: NodeId) -> Problem {
    let from = status.node;
    match connected_voters(status).find(|peer| peer.fully_connected) {
        Some(witness) => Problem::VoterUnreachable { from, node, witness: witness.node },
        None => Problem::VoterDisconnected { from, node },
    }
}

fn other_voters(status: &Status) -> impl Iterator<Item = NodeId> {
    let voters = status.configuration.iter().flat_map(|members| &members.voters);
    voters.map(|voter| voter.node).filter(|node| *node != status.node)
}

fn connected_peer(status: &Status, node: NodeId) -> Option<&PeerStatus> {
    let peer = status.peers.iter().find(|peer| peer.node == node)?;
    peer.is_connected().then_some(peer)
}

fn has_slot(status: &Status, peer: &PeerStatus, slot: Slot) -> bool {
    // A peer only votes for what is durable in its log. But a vote under an earlier ballot may
    // be for a different value than the committed one, for example on a former leader.
    let (ballot, voted_slot) = peer.vote;
    let has_same_value = ballot >= status.ballot || peer.commit_slot >= slot;
    // A peer that is still fetching a checkpoint may vote, but could not serve as leader.
    voted_slot >= slot && has_same_value && peer.applied_slot >= slot
}

fn connected_voters(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    other_voters(status).filter_map(|node| connected_peer(status, node))
}

/// The number of other voters about which [`unavailable_voter`] has no complaint.
pub(crate) fn available_voters(status: &Status, slot: Slot) -> usize {
    let is_available =
        |peer: &&PeerStatus| peer.healthy && peer.fully_connected && has_slot(status, peer, slot);
    connected_voters(status).filter(is_available).count()
}

/// Whether this replica is connected to every other voter.
pub(crate) fn is_fully_connected(status: &Status) -> bool {
    connected_voters(status).count() == other_voters(status).count()
}

/// Whether a majority of the voters is connected and healthy, not counting this replica.
pub(crate) fn has_healthy_majority(status: &Status) -> bool {
    let quorum = status.configuration.as_ref().map_or(1, |members| members.quorum());
    connected_voters(status).filter(|peer| peer.healthy).count() >= quorum
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replica 1 of three healthy voters, which have all committed and applied slot 5.
    fn healthy() -> Status {
        let recorded = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/formats/6/status.json");
        let text = std::fs::read_to_string(recorded).unwrap();
        let mut status: Status = serde_json::from_str(&text).unwrap();
        for peer in &mut status.peers {
            (peer.healthy, peer.fully_connected) = (true, true);
        }
        status
    }

    /// Such a vote may be for another value, unless the voter knows that the slot is committed.
    #[test]
    fn earlier_ballot_is_no_evidence() {
        let (mut status, slot) = (healthy(), Slot(5));
        let behind = Some(Problem::VoterBehind { node: NodeId(2), slot });
        assert_eq!(unavailable_voter(&status, slot), None);

        status.ballot.round += 1;
        status.peers[0].commit_slot = Slot::ZERO;
        assert_eq!(unavailable_voter(&status, slot), behind);
        assert_eq!(available_voters(&status, slot), 1);

        status.peers[0].vote = (status.ballot, slot);
        assert_eq!(unavailable_voter(&status, slot), None);

        // A voter that is still fetching the state.
        status.peers[0].applied_slot = Slot::ZERO;
        assert_eq!(unavailable_voter(&status, slot), behind);
    }
}
