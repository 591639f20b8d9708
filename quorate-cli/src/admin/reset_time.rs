//! `quorate reset-time`: moves replicated time back to match a majority's clocks.

use crate::admin::{self, AdminError, Cluster};
use crate::arguments::ClusterAddressArgs;
use crate::server::Server;
use anyhow::{Context, Result, bail};
use quorate::admin::{Error, Request, TIME_AHEAD_MS_MIN};
use std::process::ExitCode;
use std::time::Duration;

/// This is long because a replica has to shift all deadlines before it reports the new time.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the command.
///
/// # Errors
/// When there is no leader, or the time is still ahead after the timeout.
pub fn run(args: &ClusterAddressArgs, server: &dyn Server) -> Result<ExitCode> {
    let cluster = Cluster::select(args, &[], server)?;
    let polls = cluster.poll_members();
    let (address, status) =
        admin::coordinator(&polls).with_context(|| admin::missing_leader(&polls))?;
    let ahead_ms = status.time_skew_ms;
    if ahead_ms < TIME_AHEAD_MS_MIN {
        println!("replicated time is not ahead of the clocks: nothing to reset");
        return Ok(ExitCode::SUCCESS);
    }

    match cluster.access.request(address, &Request::ResetTime, TIMEOUT) {
        Ok(_) => {}
        Err(AdminError::Failed(Error::InProgress(_))) => bail!(
            "timed out waiting for the time reset: check `quorate status`. It is safe to run this \
             command again"
        ),
        Err(error) => bail!(
            "cannot reset the time through replica {} at {address}: {error}. It is safe to run \
             this command again",
            status.node
        ),
    }
    // Any other service decides for itself what happens to its deadlines.
    let has_keys = polls.iter().flat_map(|poll| &poll.status).any(|it| it.server.keys.is_some());
    let keys = if has_keys { ". Every key keeps its remaining time to live" } else { "" };
    let seconds = ahead_ms / 1_000;
    println!("replicated time was {seconds} s ahead and now matches the clocks again{keys}");
    Ok(ExitCode::SUCCESS)
}
