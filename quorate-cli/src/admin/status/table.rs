//! The table of `quorate status`, with a row for each replica.

use super::{findings, is_member};
use crate::admin::{self, AdminError, Poll};
use crate::output::or_dash;
use bytesize::ByteSize;
use quorate::status::{self, Status};
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// The table, and below it the problems.
#[must_use]
pub fn text(polls: &[Poll]) -> String {
    let width = admin::column_width(polls.iter().map(|poll| &poll.address));
    // The rounds of a restored cluster start at a timestamp.
    let ballots = polls.iter().filter_map(Poll::reachable).map(|it| it.ballot.to_string().len());
    let ballot_width = ballots.fold(7, usize::max);
    let mut out = String::new();
    // Writing to a string cannot fail.
    let _ = writeln!(
        out,
        "{:<width$} {:>4} {:<9} {:<7} {:>ballot_width$} {:>10} {:>10} {:>5} {:>9} {:>10}  storage   transport",
        "address", "node", "role", "version", "ballot", "commit", "applied", "lag", "keys", "data"
    );
    let leader = admin::leader(polls).map(|(_, status)| status);
    let newest = admin::newest(polls);
    for poll in polls {
        let _ = match &poll.status {
            Ok(status) => {
                writeln!(out, "{:<width$} {}", poll.address, row(status, leader, ballot_width))
            }
            // A configuration file may still list a replica that was removed and shut down.
            Err(error) if !is_member(poll, newest) => {
                writeln!(out, "{:<width$}    - not the address of a member: {error}", poll.address)
            }
            Err(error) if error.is_rejection() => {
                writeln!(out, "{:<width$}    - no access (see below)", poll.address)
            }
            Err(error @ (AdminError::NotAReplica(_) | AdminError::Reply(_))) => {
                writeln!(out, "{:<width$}    - {error}", poll.address)
            }
            Err(error) => writeln!(out, "{:<width$}    - unreachable: {error}", poll.address),
        };
    }

    let devices = BTreeSet::from_iter(polls.iter().filter_map(Poll::reachable).flat_map(devices));
    if !devices.is_empty() {
        let _ = writeln!(out, "\nRDMA devices: {}", Vec::from_iter(devices).join(", "));
    }
    for status in polls.iter().filter_map(Poll::reachable) {
        for peer in status.peers.iter().filter(|peer| !peer.link.corruption.is_empty()) {
            let (node, from, what) = (status.node, peer.node, &peer.link.corruption);
            let _ = writeln!(out, "Warning: replica {node} got wrong bytes from {from}: {what}.");
        }
    }
    out.push('\n');
    out.push_str(&findings(polls));
    out
}

/// How many committed slots the replica has not applied. `None` for the leader.
pub(crate) fn lag(status: &Status, leader: &Status) -> Option<u64> {
    let peer = leader.peers.iter().find(|peer| peer.node == status.node)?;
    // Either report may be the newer one.
    let reported = if peer.outdated { status.applied_slot } else { peer.applied_slot };
    Some(leader.commit_slot.0.saturating_sub(status.applied_slot.max(reported).0))
}

/// A row of the table, without the address.
fn row(status: &status::Report, leader: Option<&Status>, ballot_width: usize) -> String {
    let lag = or_dash(leader.and_then(|leader| lag(status, leader)));
    let mut peers = leader.iter().flat_map(|leader| &leader.peers);
    let is_passive = peers.any(|peer| peer.node == status.node && peer.passive);
    let passive = if is_passive { " (passive follower)" } else { "" };

    format!(
        "{:>4} {:<9} {:<7} {:>ballot_width$} {:>10} {:>10} {lag:>5} {:>9} {:>10}  {:<8}  {}{passive}",
        status.node.0,
        status.role.to_string(),
        status.server.version,
        status.ballot.to_string(),
        status.commit_slot.0,
        status.applied_slot.0,
        or_dash(status.server.keys),
        or_dash(status.server.data_bytes.map(ByteSize)),
        status.storage_backend.to_string(),
        transports(status),
    )
}

/// The RDMA devices of a replica's links, each with its provider.
fn devices(status: &Status) -> impl Iterator<Item = String> {
    let links = status.peers.iter().map(|peer| &peer.link);
    let links =
        links.filter(|link| link.configured_transport == "rdma" && !link.provider.is_empty());
    links.map(|link| format!("{} ({}) on {}", link.device, link.provider, status.node))
}

/// The transports that this replica is using now, such as `rdma`, or `rdma+tcp` after a partial
/// fallback.
fn transports(status: &Status) -> String {
    let links = status.peers.iter().map(|peer| &peer.link);
    let channels =
        links.flat_map(|it| [(it.data_up, it.transport), (it.control_up, it.control_transport)]);
    let names: BTreeSet<_> = channels.filter_map(|(is_up, name)| is_up.then_some(name)).collect();
    if names.is_empty() { "-".into() } else { Vec::from_iter(names).join("+") }
}
