//! Builds the `INFO` reply. Tools such as `redis-cli --stat` and Prometheus exporters parse it.

use crate::Memory;
use crate::backend::Backend;
use crate::commands::table;
use crate::pubsub::Kind;
use crate::session::RedisSession;
use crate::statistics::Statistics;
use crate::wire::keyword::is;
use quorate_ffi::process::{Usage, peak_resident_bytes};
use quorate_store::Args;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};

/// The Redis version that this front end is compatible with. Clients use it to decide which
/// features to enable.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

/// Returns the requested sections, with the front end's sections first and then the backend's.
pub(crate) fn text<B: Backend>(session: &RedisSession, wanted: Args<'_>, backend: &B) -> String {
    let mut text = front_end(session, backend);
    text.push_str(&process(backend.memory()));
    text.push_str(&backend.info());

    let names =
        |sections: &[&str]| wanted.iter().any(|word| sections.iter().any(|it| is(word, it)));
    if names(&["all", "everything", "commandstats"]) {
        text.push_str(&commands(&session.statistics));
    }
    if wanted.is_empty() || names(&["all", "everything", "default"]) {
        return text;
    }

    let mut chosen = String::new();
    let mut keep = false;
    for line in text.split_inclusive("\r\n") {
        if let Some(section) = line.strip_prefix("# ") {
            keep = wanted.iter().any(|word| is(word, section.trim_end()));
        }
        if keep {
            chosen.push_str(line);
        }
    }
    chosen
}

/// The sections `Server`, `Clients`, `Stats` and `Cluster`.
fn front_end(session: &RedisSession, backend: &impl Backend) -> String {
    let statistics = &session.statistics;
    let broker = backend.broker();
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let uptime_seconds = statistics.since.elapsed().as_secs();
    let server = [
        ("arch_bits", usize::BITS.into()),
        ("process_id", std::process::id().into()),
        ("tcp_port", session.client.local.get().map_or(0, |address| address.port().into())),
        ("uptime_in_seconds", uptime_seconds),
        ("uptime_in_days", uptime_seconds / 86_400),
    ];
    let clients = [
        ("connected_clients", load(&statistics.connected)),
        ("blocked_clients", broker.blocked() as u64),
        ("maxclients", session.settings.max_clients as u64),
    ];
    let counters = [
        ("total_connections_received", load(&statistics.accepted)),
        ("total_commands_processed", load(&statistics.commands)),
        ("total_net_input_bytes", load(&statistics.input_bytes)),
        ("total_net_output_bytes", load(&statistics.output_bytes)),
        ("rejected_connections", load(&statistics.rejected)),
        ("expired_keys", backend.expired_keys().saturating_sub(load(&statistics.expired_before))),
        ("evicted_keys", 0),
        ("keyspace_hits", load(&statistics.hits)),
        ("keyspace_misses", load(&statistics.misses)),
        ("total_error_replies", load(&statistics.errors)),
        ("acl_access_denied_auth", load(&statistics.denied)),
        ("pubsub_channels", broker.local_count(Kind::Channel) as u64),
        ("pubsub_patterns", broker.local_count(Kind::Pattern) as u64),
    ];

    let lines = |fields: &[(&str, u64)]| -> String {
        fields.iter().map(|(name, number)| format!("{name}:{number}\r\n")).collect()
    };
    format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\n\
         quorate_version:{}\r\nos:{} {}\r\n{}\r\n# Clients\r\n{}\r\n# Stats\r\n{}\r\n\
         # Cluster\r\ncluster_enabled:0\r\n\r\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        std::env::consts::ARCH,
        lines(&server),
        lines(&clients),
        lines(&counters),
    )
}

/// The section `Commandstats`.
fn commands(statistics: &Statistics) -> String {
    let mut text = String::from("\r\n# Commandstats\r\n");
    for (spec, counters) in table().iter().zip(&statistics.by_command) {
        let [calls, nanoseconds] = counters.each_ref().map(|it| it.load(Ordering::Relaxed));
        if calls > 0 {
            let total_us = nanoseconds / 1_000;
            let mean_us = total_us as f64 / calls as f64;
            // Writing into a String cannot fail.
            let _ = write!(
                text,
                "cmdstat_{}:calls={calls},usec={total_us},usec_per_call={mean_us:.2}\r\n",
                spec.name
            );
        }
    }
    text
}

/// This process's memory usage and CPU time. The values are zero if `/proc` is not available.
fn process(memory: Memory) -> String {
    let Usage { user, system, resident_bytes, .. } = Usage::of(None).unwrap_or_default();
    let (user_seconds, system_seconds) = (user.as_secs_f64(), system.as_secs_f64());
    let peak_bytes = peak_resident_bytes().unwrap_or(0);
    format!(
        "# Memory\r\nused_memory:{}\r\nused_memory_human:{:.2}M\r\n\
         used_memory_rss:{resident_bytes}\r\nused_memory_peak:{peak_bytes}\r\n\
         used_memory_peak_human:{:.2}M\r\nmaxmemory:{}\r\n\
         maxmemory_policy:noeviction\r\nmem_fragmentation_ratio:{:.2}\r\n\r\n\
         # CPU\r\nused_cpu_sys:{system_seconds:.6}\r\nused_cpu_user:{user_seconds:.6}\r\n\r\n",
        memory.used,
        memory.used as f64 / f64::from(1 << 20),
        peak_bytes as f64 / f64::from(1 << 20),
        memory.max,
        resident_bytes as f64 / memory.used.max(1) as f64,
    )
}
