//! The metrics about a replica's health, its cluster and the service around it.

use super::page::printable;
use super::{Kind, Page};
use crate::status::{PeerStatus, Problem, ServiceInfo, Status, Verdict};
use quorate_consensus::NodeId;
use rustix::fs::statvfs;
use std::path::Path;

/// Maximum length of a label that contains an error message, in characters.
const MESSAGE_CHARS_MAX: usize = 300;

pub(super) fn verdict(page: &mut Page, node: NodeId, is_healthy: bool, verdict: &Verdict) {
    let build = format!("version=\"{}\"", env!("CARGO_PKG_VERSION"));
    let help = "Always 1; the label holds the version.";
    page.family(Kind::Gauge, "quorate_build_info", help, [(build, 1.0)]);
    page.gauges([
        ("quorate_replica_id", "ID of this replica.", f64::from(node.0)),
        ("quorate_healthy", "1 if the status reports no problem.", f64::from(is_healthy)),
        (
            "quorate_accepts_writes",
            "1 if a write from this replica has just committed, and no problem keeps clients from \
             connecting or writing.",
            f64::from(verdict.accepts_writes),
        ),
        (
            "quorate_ready",
            "1 if this replica is ready to serve clients (/ready succeeds).",
            f64::from(verdict.ready),
        ),
        (
            "quorate_safe_to_stop",
            "1 if it is safe to stop one replica (/ready/cluster succeeds).",
            f64::from(verdict.safe_to_stop),
        ),
    ]);
}

/// Metrics about the members and the links to them.
pub(super) fn topology(page: &mut Page, status: &Status) {
    let members = status.configuration.iter().flat_map(|it| {
        let voters = it.voters.iter().map(|member| (member.node, "voter"));
        voters.chain(it.learners.iter().map(|member| (member.node, "learner")))
    });
    page.family(
        Kind::Gauge,
        "quorate_member_info",
        "Always 1; one series for each member of the cluster.",
        members.map(|(node, kind)| {
            let client = status.client_addresses().find(|(member, _)| *member == node);
            let peer = || status.addresses.iter().find(|it| it.node == node).map(|it| &*it.peer);
            let address =
                label_value(client.map(|(_, it)| it.as_str()).or_else(peer).unwrap_or_default());
            (format!("member=\"{node}\",kind=\"{kind}\",address=\"{address}\""), 1.0)
        }),
    );

    let link = |PeerStatus { node, link, .. }: &PeerStatus| {
        // Other errors are left out: they change often, and each text would be a new series.
        let reason = label_value(if link.is_fallback() { &link.last_error } else { "" });
        let transport = if link.data_up { link.transport } else { link.configured_transport };
        (format!("peer=\"{node}\",transport=\"{transport}\",fallback_reason=\"{reason}\""), 1.0)
    };
    page.family(
        Kind::Gauge,
        "quorate_peer_link_info",
        "Always 1. The labels show the transport used for log replication, and the reason for any \
         fallback to TCP.",
        status.peers.iter().map(link),
    );
}

/// Truncates and escapes a message, which may come from a peer, for use as a label's value.
fn label_value(message: &str) -> String {
    let message: String = printable(message).chars().take(MESSAGE_CHARS_MAX).collect();
    message.replace('\\', r"\\").replace('"', r#"\""#)
}

/// Metrics about the service and its clients.
pub(crate) fn clients(page: &mut Page, service: &ServiceInfo, problems: &[Problem]) {
    page.family(
        Kind::Gauge,
        "quorate_service_info",
        "Always 1; the label holds the name of the service, if it has one.",
        [(format!("name=\"{}\"", label_value(&service.name)), 1.0)],
    );
    let is_locked_out = problems.iter().any(|it| matches!(it, Problem::ClientsLockedOut { .. }));
    page.gauges([
        ("quorate_client_connections", "Open client connections.", service.clients as f64),
        (
            "quorate_clients_locked_out",
            "1 if new client connections keep failing, and none succeeds.",
            f64::from(is_locked_out),
        ),
    ]);
    let traffic = &service.traffic;
    page.counters([
        (
            "quorate_client_connections_accepted_total",
            "Accepted client connections.",
            traffic.accepted,
        ),
        (
            "quorate_client_connections_rejected_total",
            "Client connections rejected because of the connection limit.",
            traffic.rejected,
        ),
        (
            "quorate_client_handshakes_failed_total",
            "Client connections that failed their handshake, or did not use the required TLS.",
            traffic.failed_handshakes,
        ),
        ("quorate_client_commands_total", "Commands received from clients.", traffic.commands),
        ("quorate_client_errors_total", "Error replies to clients.", traffic.errors),
        ("quorate_client_logins_failed_total", "Failed logins.", traffic.failed_logins),
    ]);
}

/// Metrics about the data directory's file system. Omitted if it cannot be read.
pub(crate) fn disk(page: &mut Page, directory: &Path) {
    let Ok(disk) = statvfs(directory) else { return };
    let bytes = |blocks: u64| (blocks * disk.f_frsize) as f64;
    page.gauges([
        (
            "quorate_disk_available_bytes",
            "Free space on the data directory's file system.",
            bytes(disk.f_bavail),
        ),
        (
            "quorate_disk_size_bytes",
            "Size of the data directory's file system.",
            bytes(disk.f_blocks),
        ),
    ]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_cannot_end_its_label_or_its_line() {
        assert_eq!(label_value("a\\\"} 1\nquorate_leader 9"), r#"a\\\"} 1 quorate_leader 9"#);
        assert_eq!(label_value(&"\"".repeat(1000)), r#"\""#.repeat(MESSAGE_CHARS_MAX));
    }
}
