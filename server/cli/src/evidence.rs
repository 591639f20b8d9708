//! What `/ready` and `quorate status` accept as evidence that a cluster works: a recent commit that
//! is durable at every voter. In an idle cluster, the check itself starts a write, a *probe*.

use quorate::Slot;
use quorate::status::{Problem, Status};
use std::time::Duration;

/// A commit counts as evidence for this long.
pub const RECENT_MS: u64 = 1_000;
/// How long a check waits for its evidence.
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
pub fn missing_evidence(status: &Status, slot: Slot) -> Vec<Problem> {
    let commits = status.peers.iter().map(|peer| peer.commit_slot);
    if commits.fold(status.commit_slot, Slot::max) < slot {
        return vec![Problem::NoCommit { seconds: EVIDENCE_TIMEOUT.as_secs() }];
    }

    let has_slot = |node| match status.peers.iter().find(|peer| peer.node == node) {
        Some(peer) => {
            let is_up = peer.link.data_up && peer.votes && !peer.log_failed;
            // A vote is a ballot and a slot. A peer votes only for what is durable in its log.
            is_up && peer.vote.1 >= slot
        }
        None => node == status.node && status.durable_slot >= slot,
    };
    let voters = status.configuration.iter().flat_map(|members| &members.voters);
    let behind = voters.filter(|voter| !has_slot(voter.node));
    behind.map(|voter| Problem::VoterBehind { node: voter.node, slot }).collect()
}
