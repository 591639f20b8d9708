//! What `/ready` and `quorate status` accept as evidence that a cluster works: a recent commit that
//! is durable at every voter. In an idle cluster, the check itself starts a write, a *probe*.

use crate::problem::ServerProblem;
use quorate::Slot;
use quorate::status::{Problem, Status};
use std::time::Duration;

/// A commit counts as evidence for this long. So frequent checks of an idle cluster share their
/// probes, and a cluster that has stopped committing is noticed within a second.
pub const RECENT_MS: u64 = 1_000;
/// How long a check waits for its evidence. That allows for a slow fsync, and is half of the
/// timeout of the chart's readiness probe, which should get a reason and not a silence.
pub const EVIDENCE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Interval at which a check looks at the status.
pub const EVIDENCE_INTERVAL: Duration = Duration::from_millis(25);

/// The slot that a check which begins with `status` waits for: the newest committed one if that is
/// recent, else the next.
pub fn evidence_slot(status: &Status) -> Slot {
    let commits = status.peers.iter().filter(|peer| !peer.outdated).map(|peer| peer.commit_slot);
    let newest = commits.fold(status.commit_slot, Slot::max);
    if status.last_commit_ms.is_some_and(|age| age <= RECENT_MS) { newest } else { newest.next() }
}

/// What keeps `status` from showing that `slot` is committed, and durable at every voter.
pub fn missing_evidence(status: &Status, slot: Slot) -> Vec<ServerProblem> {
    // A slot stays committed, so here the report of a peer counts however old it is.
    let commits = status.peers.iter().map(|peer| peer.commit_slot);
    if commits.fold(status.commit_slot, Slot::max) < slot {
        return vec![Problem::NoCommit { seconds: EVIDENCE_TIMEOUT.as_secs() }.into()];
    }

    let has_slot = |node| match status.peers.iter().find(|peer| peer.node == node) {
        Some(peer) => {
            let is_up = peer.link.data_up && peer.votes && !peer.log_failed;
            // A peer votes only for what is durable in its log. But under an earlier ballot that
            // may be another value than the committed one, such as a former leader still holds.
            let (ballot, voted_slot) = peer.vote;
            let has_same_value = ballot >= status.ballot || peer.commit_slot >= slot;
            is_up && voted_slot >= slot && has_same_value
        }
        None => node == status.node && status.durable_slot >= slot,
    };
    let voters = status.configuration.iter().flat_map(|members| &members.voters);
    let behind = voters.filter(|voter| !has_slot(voter.node));
    behind.map(|voter| ServerProblem::VoterBehind { node: voter.node, slot }).collect()
}
