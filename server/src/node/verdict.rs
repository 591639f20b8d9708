//! Computes a server's health [`Verdict`].
//!
//! The absence of errors proves little. For example, a hung disk causes no errors while the cluster
//! is idle. A health check therefore requires a recent write that is committed and durable. If
//! clients haven't sent one, the check proposes a no-op write, which we call a probe.

use super::health::{CONNECTED, Health, SOUND};
use bytes::BytesMut;
use quorate::status::{Availability, PeerStatus, Problem, Status};
use quorate::{NodeId, Slot};
use quorate_cli::problem::ServerProblem;
use quorate_cli::verdict::{EVIDENCE_TIMEOUT, Verdict};
use quorate_store::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A commit counts as evidence for this many milliseconds, so that frequent checks can share a
/// probe. This is shorter than the one second that `quorate status` waits for a hung replica, so
/// whatever that command reports about the other replicas happened after the hang began.
const RECENT_MS: u64 = 750;
/// How often a check looks at the status.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Minimum time between two probes. We rate-limit them because unauthenticated HTTP requests can
/// trigger them.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The age at which a verdict for the metrics is renewed in the background.
const REFRESH_AFTER: Duration = Duration::from_secs(3);
/// The age at which a scrape waits for a new verdict instead.
const EXPIRE_AFTER: Duration = Duration::from_secs(10);

/// What a check waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// [`Verdict::ready`], so that a voter that is down does not delay the answer.
    Replica,
    /// [`Verdict::safe_to_stop`].
    Cluster,
}

/// State shared by all health checks on one server.
#[derive(Debug, Default)]
pub(super) struct Checks {
    probed_at: Option<Instant>,
    /// When the latest cluster-wide check started.
    started_at: Option<Instant>,
    /// The newest verdict about the cluster, and when it was reached.
    newest: Option<(Verdict, Instant)>,
}

impl Health {
    /// Collects evidence for at most [`EVIDENCE_TIMEOUT`], and returns what it shows.
    pub(crate) async fn check(&self, scope: Scope) -> Verdict {
        let start = Instant::now();
        if scope == Scope::Cluster {
            self.checks.lock().started_at = Some(start);
        }
        let slot = evidence_slot(&self.replica_status().0);
        let verdict = loop {
            let (status, problems) = self.examine();
            let has_write = has_own_write(&status, slot) && !self.replica.absences().is_recent();
            let verdict = judge(&status, &problems, slot, has_write);

            let is_reached = match scope {
                Scope::Replica => verdict.ready,
                Scope::Cluster => verdict.safe_to_stop,
            };
            // Waiting won't turn a learner into a voter or clear an obstacle, so we stop as soon as
            // we know whether writes work. If there is no leader we keep waiting, because an
            // election takes less time than the timeout.
            let is_unfit = !status.votes || first_obstacle(&problems, scope).is_some();
            let has_failed = status.availability == Availability::Unavailable;
            let is_final = is_unfit && status.leader.is_some() && (has_write || has_failed);
            if is_reached || is_final || start.elapsed() >= EVIDENCE_TIMEOUT {
                break verdict;
            }
            if status.leader.is_some() {
                self.probe();
            }
            sleep(POLL_INTERVAL).await;
        };
        if scope == Scope::Cluster {
            self.checks.lock().newest = Some((verdict.clone(), Instant::now()));
        }
        verdict
    }

    /// Returns a cluster-wide verdict that is at most 10 s old. Caching it means that frequent
    /// scrapes don't each wait for evidence or cause a write.
    pub(crate) async fn recent_verdict(self: &Arc<Self>) -> Verdict {
        let known = {
            let mut checks = self.checks.lock();
            let known = checks.newest.clone().filter(|(_, at)| at.elapsed() < EXPIRE_AFTER);
            let is_due = checks.started_at.is_none_or(|at| at.elapsed() >= REFRESH_AFTER);
            if known.is_some() && is_due {
                checks.started_at = Some(Instant::now());
                let health = Arc::clone(self);
                tokio::spawn(async move { health.check(Scope::Cluster).await });
            }
            known
        };
        match known {
            Some((verdict, _)) => verdict,
            None => self.check(Scope::Cluster).await,
        }
    }

    /// Proposes a no-op write, unless one was proposed just before.
    fn probe(&self) {
        let mut checks = self.checks.lock();
        if checks.probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            checks.probed_at = Some(Instant::now());
            let mut command = BytesMut::new();
            Command::NOTHING.encode(&mut command);
            drop(self.replica.propose(&command));
        }
    }
}

/// The slot that a check waits for: the newest committed one if that is recent, or else the next.
fn evidence_slot(status: &Status) -> Slot {
    let commits = status.peers.iter().filter(|peer| !peer.outdated).map(|peer| peer.commit_slot);
    let newest = commits.fold(status.commit_slot, Slot::max);
    if status.last_commit_ms.is_some_and(|age| age <= RECENT_MS) { newest } else { newest.next() }
}

/// Whether this replica has applied `slot` and has just completed a write of its own. Other
/// replicas' commits say nothing about the path from this replica to the leader.
fn has_own_write(status: &Status, slot: Slot) -> bool {
    status.applied_slot >= slot
        && status.availability == Availability::Serving
        && status.last_reply_ms.is_some_and(|age| age <= RECENT_MS)
}

fn keeps_clients_out(problem: &ServerProblem) -> bool {
    use ServerProblem::{CertificateExpires, ClientsLockedOut};
    matches!(
        problem,
        CertificateExpires { seconds_left: ..0, .. } | ClientsLockedOut { is_outage: true, .. }
    )
}

/// The first problem that fails a check of this scope.
fn first_obstacle(problems: &[ServerProblem], scope: Scope) -> Option<&ServerProblem> {
    problems.iter().find(|it| !it.is_warning() && (scope == Scope::Cluster || !it.is_latent()))
}

fn judge(status: &Status, problems: &[ServerProblem], slot: Slot, has_write: bool) -> Verdict {
    let seconds = EVIDENCE_TIMEOUT.as_secs();
    let describe = |problem: &ServerProblem| problem.describe(status);
    // A committed slot stays committed, so we can use a peer's report here no matter how old it is.
    let commits = status.peers.iter().map(|peer| peer.commit_slot);
    let unready = if let Some(problem) = first_obstacle(problems, Scope::Replica) {
        // If a broken link is why this replica has no leader, the operator needs to hear that.
        let is_leaderless = *problem == ServerProblem::Replica(Problem::NoLeader);
        match unavailable_voter(status, slot) {
            Some(link @ ServerProblem::VoterUnreachable { .. }) if is_leaderless => {
                Some(describe(&link))
            }
            _ => Some(describe(problem)),
        }
    } else if commits.fold(status.commit_slot, Slot::max) < slot {
        Some(describe(&Problem::NoCommit { seconds }.into()))
    } else if !status.votes {
        Some(
            "this replica is a learner, so it does not vote. To make it a voter, run `quorate \
             member promote ID`"
                .into(),
        )
    } else if status.applied_slot.min(status.durable_slot) < slot {
        Some(describe(&ServerProblem::VoterBehind { node: status.node, slot }))
    } else {
        (!has_write).then(|| describe(&Problem::NoReply { seconds }.into()))
    };

    let ready = unready.is_none();
    let reason = unready
        .or_else(|| first_obstacle(problems, Scope::Cluster).map(describe))
        .or_else(|| unavailable_voter(status, slot).as_ref().map(describe));
    let texts = |is_degradation| {
        let selected =
            |it: &&ServerProblem| it.is_warning() && it.is_degradation() == is_degradation;
        problems.iter().filter(selected).map(describe).collect()
    };
    Verdict {
        // Even if the replica's own write succeeded, clients can't write if the load balancer has
        // dropped this replica, or if they can't connect.
        accepts_writes: has_write
            && first_obstacle(problems, Scope::Replica).is_none()
            && !problems.iter().any(|it| it.rejects_writes() || keeps_clients_out(it)),
        ready,
        safe_to_stop: reason.is_none(),
        reason: reason.unwrap_or_default(),
        warnings: texts(false),
        degradations: texts(true),
    }
}

/// The first other voter that `status` does not show to be connected, healthy and at `slot`.
#[must_use]
pub fn unavailable_voter(status: &Status, slot: Slot) -> Option<ServerProblem> {
    let has_slot = |peer: &PeerStatus| {
        // A peer only votes for what is durable in its log. But a vote under an earlier ballot may
        // be for a different value than the committed one, for example on a former leader.
        let (ballot, voted_slot) = peer.vote;
        let has_same_value = ballot >= status.ballot || peer.commit_slot >= slot;
        // A peer that is still fetching a checkpoint may vote, but could not serve as leader.
        voted_slot >= slot && has_same_value && peer.applied_slot >= slot
    };
    let peers = || other_voters(status).map(|node| (node, connected_peer(status, node)));
    if let Some((node, _)) = peers().find(|(_, peer)| peer.is_none()) {
        return Some(lost_connection(status, node));
    }

    // All voters are running, so a missing connection is a broken link. If two peers each lack one,
    // we report that first, because it probably explains their other problems. It is unsafe even if
    // both are healthy, since followers that reach only the leader could not elect its successor.
    let peers = || peers().filter_map(|(_, peer)| peer);
    let mut cut_off = peers().filter(|peer| peer.app_tag & CONNECTED == 0).map(|peer| peer.node);
    let (one, other) = (cut_off.next(), cut_off.next());
    if let (Some(one), Some(other)) = (one, other) {
        return Some(ServerProblem::VotersPartitioned { one, other });
    }
    for peer in peers() {
        if !peer.votes || peer.log_failed || peer.app_tag & SOUND == 0 {
            return Some(ServerProblem::VoterUnhealthy { node: peer.node });
        }
        if !has_slot(peer) {
            return Some(ServerProblem::VoterBehind { node: peer.node, slot });
        }
    }
    one.map(|node| ServerProblem::VoterCutOff { node })
}

/// Tells a broken link from a stopped replica, by whether another voter can still reach `node`.
fn lost_connection(status: &Status, node: NodeId) -> ServerProblem {
    let mut peers = other_voters(status).filter_map(|other| connected_peer(status, other));
    let from = status.node;
    match peers.find(|peer| peer.app_tag & CONNECTED != 0) {
        Some(witness) => ServerProblem::VoterUnreachable { from, node, witness: witness.node },
        None => ServerProblem::VoterDisconnected { from, node },
    }
}

pub(super) fn other_voters(status: &Status) -> impl Iterator<Item = NodeId> {
    let voters = status.configuration.iter().flat_map(|members| &members.voters);
    voters.map(|voter| voter.node).filter(|node| *node != status.node)
}

/// The status of a peer, if both channels to it are up and it has reported over them.
pub(super) fn connected_peer(status: &Status, node: NodeId) -> Option<&PeerStatus> {
    let peer = status.peers.iter().find(|peer| peer.node == node)?;
    (peer.link.data_up && peer.link.control_up && !peer.outdated).then_some(peer)
}
