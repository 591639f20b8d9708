//! `quorate reset-time`: moves replicated time back to match a majority's clocks.

use crate::admin::{self, Poll};
use crate::arguments::ClusterAddressArgs;
use anyhow::{Context, Result, bail};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// If replicated time is ahead by less than this, it corrects itself within ten seconds.
const AHEAD_MS_MIN: i64 = 1_000;
/// This is long because every replica has to shift all deadlines before it reports the new time.
const RESET_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the command.
///
/// # Errors
/// When there is no leader, it rejects the request, or a replica is still ahead after the timeout.
pub fn run(cluster: &ClusterAddressArgs) -> Result<ExitCode> {
    let addresses = cluster.addresses()?;
    let mut polls = admin::poll_members(&addresses);
    admin::leader(&polls).with_context(|| admin::missing_leader(&polls))?;
    let Some(ahead_ms) = lead_ms(&polls) else {
        println!("replicated time is not ahead of the clocks: nothing to reset");
        return Ok(ExitCode::SUCCESS);
    };

    let deadline = Instant::now() + RESET_TIMEOUT;
    let mut asked = None;
    while polls.iter().all(|poll| poll.reachable().is_none()) || lead_ms(&polls).is_some() {
        if Instant::now() >= deadline {
            bail!(
                "timed out waiting for the time reset: check `quorate status`. It is safe to run \
                 this command again"
            );
        }
        // The request can be lost in a leader change, so we send it once to each new leader.
        if let Some((address, leader)) = admin::leader(&polls)
            && asked.replace(leader.ballot) != Some(leader.ballot)
        {
            admin::begin_time_reset(address).with_context(|| {
                format!("cannot reset the time through replica {} at {address}", leader.node)
            })?;
        }
        std::thread::sleep(POLL_INTERVAL);
        polls = admin::poll_members(&addresses);
    }
    println!(
        "replicated time was {} s ahead and now matches the clocks again. Every key keeps its \
         remaining time to live",
        ahead_ms / 1_000
    );
    Ok(ExitCode::SUCCESS)
}

/// The furthest that any reachable replica's time is ahead, or `None` if that is too little to need
/// a reset.
fn lead_ms(polls: &[Poll]) -> Option<i64> {
    let statuses = polls.iter().filter_map(Poll::reachable);
    statuses.map(|status| status.time_skew_ms).max().filter(|lead_ms| *lead_ms >= AHEAD_MS_MIN)
}
