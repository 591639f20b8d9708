//! `readmit = true`: a voter that has lost its disk asks for its vote back.
//!
//! This is the membership change of `quorate member replace N N`, with all of its checks. It needs
//! a quorum of the remaining voters, so it never hides the loss of a majority.

use quorate::Handle;
use quorate::status::Problem;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// Watches the replica until it stops.
pub(super) async fn run(replica: Handle) {
    while !replica.is_stopped() {
        tokio::time::sleep(INTERVAL).await;
        // In both problems, `node` is this replica. A volume that was restored from a snapshot
        // lacks later promises just as an empty one does, and has the same remedy.
        let problem = replica.status().problem;
        let Some(Problem::VoteLost { node } | Problem::RolledBack { node, .. }) = problem else {
            continue;
        };
        // An empty address keeps the one that the member has.
        match replica.replace_member(node, node, "").await {
            Ok(members) => tracing::info!(configuration = members.id, "this replica votes again"),
            Err(failure) => tracing::info!(%failure, "this replica is not readmitted yet"),
        }
    }
}
