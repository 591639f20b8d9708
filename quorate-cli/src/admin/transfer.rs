//! `quorate transfer`: transfers leadership to another replica.

use crate::admin::access::unexpected;
use crate::admin::{self, AdminError, Cluster, Poll};
use crate::arguments::TransferArgs;
use crate::server::Server;
use anyhow::{Context, Result, bail};
use quorate::NodeId;
use quorate::admin::{Error, Reply, Request};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How long a replica waits for the outcome of one attempt. The leader itself abandons a transfer
/// after one election timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause after a failed attempt, for example because the successor is still catching up.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the command.
///
/// # Errors
/// When there is no leader, or the request fails.
pub fn run(args: &TransferArgs, server: &dyn Server) -> Result<ExitCode> {
    let cluster = Cluster::select(&args.cluster, &[], server)?;
    let deadline = Instant::now() + args.timeout;
    let to = args.to.map(NodeId);
    let mut polls = cluster.poll_members();
    let (_, old) = leader(&polls).with_context(|| admin::missing_leader(&polls))?;

    let is_done = |current| current != old && to.is_none_or(|to| to == current);
    let mut obstacle = String::new();
    let new = loop {
        if let Some((address, current)) = leader(&polls) {
            // An attempt with an unknown outcome may have succeeded, and must not be repeated then.
            if is_done(current) {
                break current;
            }
            match cluster.access.request(address, &Request::Transfer { to }, ATTEMPT_TIMEOUT) {
                Ok(Reply::Leader(new)) => break new,
                Ok(other) => bail!("{address}: {}", unexpected(&other)),
                Err(AdminError::Failed(Error::Rejected(reason))) => {
                    eprintln!("error: {reason}{}", explain_refusal(&polls, to));
                    return Ok(ExitCode::from(1));
                }
                Err(AdminError::Failed(Error::NotLeader(node))) if !has_answered(&polls, node) => {
                    bail!("{}", admin::missing_leader(&polls))
                }
                Err(
                    error @ (AdminError::Failed(_) | AdminError::Io(_) | AdminError::NoReply(_)),
                ) => {
                    if obstacle != error.to_string() {
                        obstacle = error.to_string();
                        println!("waiting: {obstacle}");
                    }
                }
                Err(error) => {
                    bail!("cannot transfer leadership from replica {old} at {address}: {error}")
                }
            }
        }
        std::thread::sleep(RETRY_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
        polls = cluster.poll_members();
        if Instant::now() >= deadline {
            if let Some((_, current)) = leader(&polls)
                && is_done(current)
            {
                break current;
            }
            eprintln!("error: {}", explain_timeout(&polls, old, to, &obstacle));
            return Ok(ExitCode::from(1));
        }
    };
    if new == old {
        println!("replica {old} is already the leader");
    } else {
        println!("leadership transferred from replica {old} to replica {new}");
    }
    Ok(ExitCode::SUCCESS)
}

/// What the wanted successor, or else each replica, says about itself.
fn explain_refusal(polls: &[Poll], to: Option<NodeId>) -> String {
    let replicas = polls.iter().filter_map(Poll::reachable);
    let problems: String = replicas
        .filter(|status| to.is_none_or(|to| to == status.node))
        .filter_map(|status| Some((status.node, status.problem.as_ref()?.with_hint())))
        .map(|(node, problem)| format!("\nReplica {node} reports: {problem}"))
        .collect();
    if problems.is_empty() { " (see `quorate member list`)".into() } else { problems }
}

fn explain_timeout(polls: &[Poll], old: NodeId, to: Option<NodeId>, obstacle: &str) -> String {
    let outcome = match leader(polls) {
        Some((_, current)) if current == old => format!("replica {old} is still the leader"),
        Some((_, current)) => format!("replica {current} is now the leader"),
        None => "none of the reachable replicas is the leader".to_owned(),
    };
    let advice = match to {
        Some(to) if is_unreachable(polls, to) => format!(
            "Replica {to} is unreachable: start it if it is down, otherwise check the network"
        ),
        Some(to) if !has_answered(polls, to) => format!(
            "Replica {to} did not answer this command either: check whether its process is \
             suspended or its host is overloaded"
        ),
        _ => format!("The last attempt ended with: {obstacle}"),
    };
    format!("leadership transfer timed out, and {outcome}. {advice}")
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

/// The address to send the request to, and the leader's ID.
fn leader(polls: &[Poll]) -> Option<(&str, NodeId)> {
    let (address, status) = admin::coordinator(polls)?;
    Some((address, status.leader?))
}
