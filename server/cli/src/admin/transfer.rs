//! `quorate transfer`: transfers leadership to another replica.

use crate::admin;
use crate::arguments::TransferArgs;
use anyhow::{Context, Result, bail};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The leader abandons a transfer after one election timeout, so we retry the request at this
/// interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the command.
///
/// # Errors
/// When there is no leader, or it rejects the transfer.
pub fn run(args: &TransferArgs) -> Result<ExitCode> {
    let addresses = args.cluster.addresses()?;
    let (address, old) = leader(&addresses).with_context(|| {
        let reason =
            "none of the reachable replicas is the leader: run `quorate status` to see why";
        admin::rejection(&admin::poll(&addresses)).unwrap_or_else(|| reason.into())
    })?;
    if args.to == Some(old) {
        println!("replica {old} is already the leader");
        return Ok(ExitCode::SUCCESS);
    }
    let members = admin::status(&address).ok().and_then(|status| status.configuration.clone());
    if let Some((to, members)) = args.to.zip(members)
        && members.voters.iter().all(|voter| voter.node.0 != to)
    {
        eprintln!(
            "replica {to} is not a voter, so it cannot become the leader: see `quorate member \
             list`"
        );
        return Ok(ExitCode::from(1));
    }
    if let Err(error) = admin::transfer(&address, args.to) {
        bail!("cannot transfer leadership from replica {old} at {address}: {error}");
    }

    let is_done = |leader: u16| args.to.map_or(leader != old, |to| leader == to);
    let deadline = Instant::now() + Duration::from_secs(args.timeout);
    let mut requested_at = Instant::now();
    let mut is_last = false;
    while !is_last {
        // Check the deadline first, because a slow poll reports the state from when it started.
        is_last = Instant::now() >= deadline;
        match leader(&addresses) {
            Some((_, new)) if is_done(new) => {
                println!("leadership transferred from replica {old} to replica {new}");
                return Ok(ExitCode::SUCCESS);
            }
            Some((address, _)) if requested_at.elapsed() >= RETRY_INTERVAL => {
                // The replica may have stepped down since the poll.
                let _ = admin::transfer(&address, args.to);
                requested_at = Instant::now();
            }
            _ => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let outcome = match leader(&addresses) {
        Some((_, current)) if current == old => format!("replica {old} is still the leader"),
        Some((_, current)) => format!("replica {current} is now the leader"),
        None => "none of the reachable replicas is the leader".to_owned(),
    };
    eprintln!(
        "leadership transfer timed out, and {outcome}. The target may be unreachable, lagging, \
         unable to vote or not eligible to lead: check `quorate status` and the leader's log output"
    );
    Ok(ExitCode::from(1))
}

/// Client address and ID of the leader.
fn leader(addresses: &[String]) -> Option<(String, u16)> {
    let polls = admin::poll_members(addresses);
    let (address, status) = admin::leader(&polls)?;
    Some((address.to_owned(), status.node.0))
}
