//! The server's Prometheus metrics.

use crate::node::health::Health;
use quorate::metrics::{Kind, Page};
use quorate::status::{PeerStatus, Status};
use quorate_machine::Keyspace;
use quorate_resp::Statistics;
use quorate_resp::process_usage::ProcessUsage;
use quorate_resp::tls::Certificates;
use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum length of a label that contains an error message, in characters.
const MESSAGE_CHARS_MAX: usize = 300;

/// The parts of a server that have metrics.
#[derive(Clone, Debug)]
pub struct Monitored {
    /// The replica, its store and its certificates.
    pub health: Arc<Health>,
    /// Counters of the front end.
    pub statistics: Arc<Statistics>,
    /// Data directory of the replica.
    pub directory: PathBuf,
}

/// All metrics of a server. `docs/reference/metrics.md` lists them.
pub async fn text(server: &Monitored) -> String {
    let verdict = server.health.recent_verdict().await;
    let status = server.health.status();
    let mut page = Page::new(&status);
    page.gauges([
        (
            "quorate_accepts_writes",
            "1 if a write from this replica has just committed, the data set is below its memory \
             and disk limits, and clients can connect.",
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
        (
            "quorate_status_age_seconds",
            "Time since the event loop last updated these metrics.",
            server.health.replica_status().1.as_secs_f64(),
        ),
    ]);
    page.gauges([(
        "quorate_users_differ",
        "1 if this replica's ACL users differ from its leader's or from a follower's.",
        f64::from(server.health.peer_with_other_users(&server.health.replica.status()).is_some()),
    )]);
    let expiry = |certificates: &Certificates| {
        let key = certificates.port().setting("tls_certificate");
        (format!("key=\"{key}\""), certificates.first_to_expire().1.not_after as f64)
    };
    page.family(
        Kind::Gauge,
        "quorate_certificate_expiry_time_seconds",
        "Unix time at which the certificate in use, an intermediate or its CA expires.",
        server.health.checked.certificates.ports.iter().map(expiry),
    );
    page.gauges([(
        "quorate_backup_last_success_time_seconds",
        "Unix time of the last successful backup from this replica, or 0 if there was none since \
         it started.",
        server.statistics.last_backup_seconds.load(Ordering::Relaxed) as f64,
    )]);
    topology(&mut page, &status);
    store(&mut page, &server.health.keyspace);
    clients(&mut page, &server.statistics);
    disk(&mut page, &server.directory);
    process(&mut page);
    page.into_text()
}

/// Metrics about the members and the links to them.
fn topology(page: &mut Page, status: &Status) {
    page.gauges([("quorate_replica_id", "ID of this replica.", f64::from(status.node.0))]);

    let members = status.configuration.iter().flat_map(|it| {
        let voters = it.voters.iter().map(|member| (member.node, "voter"));
        voters.chain(it.learners.iter().map(|member| (member.node, "learner")))
    });
    page.family(
        Kind::Gauge,
        "quorate_member_info",
        "Always 1; one series for each member of the cluster.",
        members.map(|(node, kind)| {
            let address = status.client_addresses().find(|(member, _)| *member == node);
            let address = label_value(address.map_or("", |(_, address)| address));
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
    let printable = message.chars().map(|char| if char.is_control() { ' ' } else { char });
    let message: String = printable.take(MESSAGE_CHARS_MAX).collect();
    message.replace('\\', r"\\").replace('"', r#"\""#)
}

fn store(page: &mut Page, keyspace: &Keyspace) {
    let memory = keyspace.memory();
    page.gauges([
        ("quorate_store_keys", "Keys.", keyspace.counts().map(|it| it[0] as f64).sum()),
        (
            "quorate_store_bytes",
            "Size of the keys and values, as counted against maxmemory.",
            memory.used as f64,
        ),
        (
            "quorate_store_max_bytes",
            "The maxmemory limit, or 0 if there is none.",
            memory.max as f64,
        ),
    ]);
}

fn clients(page: &mut Page, statistics: &Statistics) {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    page.gauges([
        (
            "quorate_client_connections",
            "Open client connections.",
            load(&statistics.connected) as f64,
        ),
        (
            "quorate_clients_locked_out",
            "1 if new client connections keep failing, and none succeeds.",
            f64::from(statistics.lockout().is_some()),
        ),
    ]);
    page.counters([
        (
            "quorate_client_connections_accepted_total",
            "Accepted client connections.",
            load(&statistics.accepted),
        ),
        (
            "quorate_client_connections_rejected_total",
            "Client connections rejected because of the connection limit.",
            load(&statistics.rejected),
        ),
        (
            "quorate_client_handshakes_failed_total",
            "Client connections that failed their TLS handshake, or did not use the required TLS.",
            load(&statistics.failed_handshakes),
        ),
        (
            "quorate_client_commands_total",
            "Commands received from clients.",
            load(&statistics.commands),
        ),
        ("quorate_client_errors_total", "Error replies to clients.", load(&statistics.errors)),
        ("quorate_client_logins_failed_total", "Failed logins.", load(&statistics.denied)),
    ]);
}

/// Metrics about the data directory's file system. Omitted if it cannot be read.
fn disk(page: &mut Page, directory: &Path) {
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

/// The standard Prometheus process metrics, under their usual names. Omitted if `/proc` is not
/// available.
fn process(page: &mut Page) {
    let Ok(usage) = ProcessUsage::now() else { return };
    let files_max = getrlimit(Resource::Nofile).current.map_or(f64::INFINITY, |max| max as f64);
    let cpu_seconds = usage.user_seconds + usage.system_seconds;
    page.family(
        Kind::Counter,
        "process_cpu_seconds_total",
        "Total user and system CPU time.",
        [(String::new(), cpu_seconds)],
    );
    page.gauges([
        ("process_resident_memory_bytes", "Resident memory.", usage.resident_bytes as f64),
        ("process_open_fds", "Open file descriptors.", usage.open_files as f64),
        ("process_max_fds", "Maximum number of open file descriptors.", files_max),
        (
            "process_start_time_seconds",
            "Unix time at which the process started.",
            usage.started_at_seconds,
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
