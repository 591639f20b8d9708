//! What the server adds to its replica's metrics and reports.

use crate::node::health::Health;
use quorate::metrics::Page;
use quorate::status::ServiceInfo;
use quorate_machine::Keyspace;
use quorate_resp::Statistics;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Registers the server's figures with its replica. `docs/reference/metrics.md` lists them.
pub(super) fn export(health: &Arc<Health>) {
    let server = Arc::clone(health);
    health.replica.add_metrics(move |page, status| {
        page.gauges([(
            "quorate_users_differ",
            "1 if this replica's ACL users differ from its leader's or from a follower's.",
            f64::from(server.peer_with_other_users(status).is_some()),
        )]);
        store(page, &server.keyspace);
    });
    let server = Arc::clone(health);
    health.replica.describe_service(move |service| {
        let memory = server.keyspace.memory();
        service.keys = Some(server.keyspace.counts().map(|[keys, ..]| keys).sum());
        (service.data_bytes, service.data_bytes_max) = (Some(memory.used), Some(memory.max));
        // `quorate cluster` recognizes its replicas by their directories, even if they are unused.
        let directory = server.checked.directory.iter().flat_map(std::path::absolute);
        service.directory = directory.map(|it| it.display().to_string()).collect();
        clients(service, &server.checked.statistics);
    });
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

fn clients(service: &mut ServiceInfo, statistics: &Statistics) {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    service.clients += load(&statistics.connected);
    service.traffic.accepted += load(&statistics.accepted);
    service.traffic.rejected += load(&statistics.rejected);
    service.traffic.failed_handshakes += load(&statistics.failed_handshakes);
    service.traffic.failed_logins += load(&statistics.denied);
    service.traffic.commands += load(&statistics.commands);
    service.traffic.errors += load(&statistics.errors);
}
