//! `quorate transfer`: transfers leadership to another replica.

use crate::admin::{self, Poll};
use crate::arguments::TransferArgs;
use anyhow::{Context, Result, bail};
use quorate::NodeId;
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
    let polls = admin::poll_members(&addresses);
    let (address, old) = leader(&polls).with_context(|| admin::missing_leader(&polls))?;
    if args.to == Some(old) {
        println!("replica {old} is already the leader");
        return Ok(ExitCode::SUCCESS);
    }
    let members = admin::status(&address).ok().and_then(|status| status.configuration.clone());
    if let Some((to, members)) = args.to.zip(members)
        && members.voters.iter().all(|voter| voter.node.0 != to)
    {
        let kind = if members.names(NodeId(to)) { "voter" } else { "member" };
        eprintln!(
            "error: replica {to} is not a {kind}, so it cannot become the leader: see `quorate \
             member list`"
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
        match leader(&admin::poll_members(&addresses)) {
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
    let polls = admin::poll_members(&addresses);
    let outcome = match leader(&polls) {
        Some((_, current)) if current == old => format!("replica {old} is still the leader"),
        Some((_, current)) => format!("replica {current} is now the leader"),
        None => "none of the reachable replicas is the leader".to_owned(),
    };
    let advice = match args.to {
        Some(to) if is_unreachable(&polls, NodeId(to)) => format!(
            "Replica {to} is unreachable: start it if it is down, otherwise check the network"
        ),
        Some(to) if !has_answered(&polls, NodeId(to)) => format!(
            "Replica {to} did not answer this command either: check whether its process is \
             suspended or its host is overloaded"
        ),
        _ => "To see why, check `quorate status` and the leader's log output".to_owned(),
    };
    eprintln!("error: leadership transfer timed out, and {outcome}. {advice}");
    Ok(ExitCode::from(1))
}

/// Whether neither this command nor the leader can reach `node`.
fn is_unreachable(polls: &[Poll], node: NodeId) -> bool {
    let Some((_, leader)) = admin::leader(polls) else { return false };
    !has_answered(polls, node)
        && leader.peers.iter().any(|peer| peer.node == node && !peer.link.control_up)
}

fn has_answered(polls: &[Poll], node: NodeId) -> bool {
    polls.iter().filter_map(Poll::reachable).any(|status| status.node == node)
}

/// Client address and ID of the leader.
pub(super) fn leader(polls: &[Poll]) -> Option<(String, u16)> {
    let (address, status) = admin::leader(polls)?;
    Some((address.to_owned(), status.node.0))
}
