//! Tests the monitoring port, and the files in `deploy/` that depend on the metrics.

use super::{Cluster, wait};
use quorate::metrics::{Kind, Page};
use quorate::options::StorageBackend;
use quorate::status::{Problem, Severity};
use quorate::{BytesMut, CheckpointView, Client, ClientOptions, Context, NodeId};
use quorate::{Replica, StartError, StateMachine};
use quorate_rig::machines::Counter;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::TcpStream;

/// The status code and the text at `path`.
fn get(replica: &Replica, path: &str) -> (u16, String) {
    request(replica, "GET", path)
}

fn request(replica: &Replica, method: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(replica.monitoring_address().unwrap()).unwrap();
    write!(stream, "{method} {path} HTTP/1.1\r\n\r\n").unwrap();
    let reply = io::read_to_string(stream).unwrap();
    let (head, text) = reply.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), text.into())
}

fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("quorate_") || word.starts_with("process_")).collect()
}

fn shows(page: &str, samples: &[&str]) -> Option<()> {
    samples.iter().all(|sample| page.lines().any(|line| line == *sample)).then_some(())
}

const HEALTHY: [&str; 3] =
    ["quorate_accepts_writes 1", "quorate_ready 1", "quorate_safe_to_stop 1"];

/// `process_monitoring.rs` compares the server with the same page, and C calls `Handle::metrics`.
#[test]
fn metrics_match_the_server() {
    let cluster = Cluster::start();
    let (served, returned) = (get(cluster.replica(1), "/metrics").1, cluster.replica(1).metrics());
    let exported = names(&served);
    assert_eq!(exported, names(&returned));

    // The first two belong to the Redis server, the third needs TLS, and the last a host.
    let absent =
        ["quorate_store_", "quorate_users_differ", "quorate_certificate_", "quorate_shard"];
    let script = get(cluster.replica(1), "/page/metrics.js").1;
    let documented = include_str!("../../../docs/reference/metrics.md");
    for text in [
        documented,
        include_str!("../../../deploy/alerts.yml"),
        include_str!("../../../deploy/dashboard.json"),
        &script,
    ] {
        let mut missing = &names(text) - &exported;
        missing.retain(|name| !absent.iter().any(|prefix| name.starts_with(prefix)));
        assert!(missing.is_empty(), "{missing:?}");
    }
    for name in served.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(names(documented).contains(name), "{name} is not documented");
    }
}

#[test]
fn probes_and_metrics_follow_the_cluster() {
    let mut cluster = Cluster::start();
    assert!(get(cluster.replica(1), "/").1.contains("<title>Quorate</title>"));
    assert_eq!(get(cluster.replica(1), "/other").0, 404);
    wait("readiness", || (get(cluster.replica(1), "/ready/cluster").0 == 200).then_some(()));
    wait("the metrics", || shows(&get(cluster.replica(1), "/metrics").1, &HEALTHY));
    wait("a plain page", || shows(&Page::new(&cluster.replica(1).status()).into_text(), &HEALTHY));

    cluster.replicas.pop();
    let degraded = ["quorate_accepts_writes 1", "quorate_ready 1", "quorate_safe_to_stop 0"];
    wait("the metrics", || shows(&cluster.replica(1).metrics(), &degraded));
    wait("readiness", || (get(cluster.replica(1), "/ready").0 == 200).then_some(()));
    assert_eq!(get(cluster.replica(1), "/ready/cluster").0, 503);

    cluster.replicas.pop();
    let down = ["quorate_accepts_writes 0", "quorate_ready 0"];
    wait("the metrics", || shows(&cluster.replica(1).metrics(), &down));
    assert_eq!(get(cluster.replica(1), "/ready").0, 503);
    assert_eq!(get(cluster.replica(1), "/healthz").0, 200, "a restart would not help");
}

/// HAProxy's `option httpchk /ready` sends OPTIONS.
#[test]
fn probes_answer_options() {
    let mut cluster = Cluster::start();
    let probe = |cluster: &Cluster, method| request(cluster.replica(1), method, "/ready").0;
    wait("readiness", || (probe(&cluster, "OPTIONS") == 200).then_some(()));
    assert_eq!(probe(&cluster, "POST"), 405);
    cluster.replicas.truncate(1);
    wait("the outage", || (probe(&cluster, "OPTIONS") == 503).then_some(()));
}

/// Nothing is wrong with the status of an idle cluster, until somebody tries to write.
#[test]
fn metrics_alone_reveal_a_silent_voter() {
    let cluster = Cluster::start();
    let [leader, silent, _] = cluster.roles();
    cluster.network.stall(NodeId(silent), NodeId(leader));
    wait("the metrics", || shows(&cluster.replica(leader).metrics(), &["quorate_safe_to_stop 0"]));
}

#[test]
fn application_adds_problems_and_metrics() {
    let cluster = Cluster::of(1);
    let handle = cluster.handle(1);
    handle
        .report_problems("jobs", [Problem::application("slow", Severity::Warning, "add workers")]);
    for queue in ["a", "b"] {
        handle.add_metrics(move |page, _| {
            page.family(Kind::Gauge, "jobs", "Jobs.", [(format!("queue=\"{queue}\""), 7.0)]);
        });
    }
    handle.describe_service(|service| service.data_bytes = Some(8));

    let expected = (200, "ready\nwarning: add workers\n".into());
    wait("the warning", || (get(cluster.replica(1), "/ready") == expected).then_some(()));
    let page = get(cluster.replica(1), "/metrics").1;
    let jobs = "# HELP jobs Jobs.\n# TYPE jobs gauge\njobs{queue=\"a\"} 7\njobs{queue=\"b\"} 7\n";
    assert!(page.ends_with(jobs) && page.contains("\nquorate_healthy 0\n"), "{page}");
    let service = handle.report().server;
    assert_eq!((service.data_bytes, service.keys), (Some(8), None));
    assert_eq!(service.directory, cluster.directory(1).to_str().unwrap());
}

#[test]
fn member_without_clients_shows_its_peer_address() {
    let cluster = Cluster::with(1, |builder| builder);
    let member = r#"quorate_member_info{member="1",kind="voter",address="host-1:7101"} 1"#;
    wait("the member", || shows(&cluster.replica(1).metrics(), &[member]));
}

#[test]
fn client_port_is_counted() {
    let replica = Replica::builder(1)
        .members(["127.0.0.1:0"])
        .storage_backend(StorageBackend::Memory)
        .clients("127.0.0.1:0")
        .client_secret("the secret of the clients")
        .start(Counter::default())
        .inspect(crate::init)
        .unwrap();
    let connect = |secret: &str| {
        let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
        options.secret = Some(secret.into());
        Client::with_options(options).unwrap()
    };
    let client = connect("the secret of the clients");
    wait("a write", || client.propose(b"add").wait().ok());
    wait("the connection", || shows(&replica.metrics(), &["quorate_client_connections 1"]));
    assert!(replica.handle().report().server.traffic.commands > 0);
    drop(client);
    wait("its end", || shows(&replica.metrics(), &["quorate_client_connections 0"]));

    let stranger = connect("a secret that was rotated");
    let _waiting = stranger.with_timeout(quorate_rig::TIMEOUT).barrier();
    wait("the lockout", || shows(&replica.metrics(), &["quorate_clients_locked_out 1"]));
    let reason = replica.status().unhealthy_reason();
    assert!(reason.contains("a different client secret"), "{reason}");
}

#[test]
fn unusable_address_is_an_error() {
    let cluster = Cluster::of(1);
    let start = |address: String| {
        let builder = Replica::builder(1).members(["127.0.0.1:0"]).monitoring(address);
        builder.storage_backend(StorageBackend::Memory).start(Counter::default())
    };
    let taken = cluster.replica(1).monitoring_address().unwrap().to_string();
    assert!(matches!(start(taken.clone()), Err(StartError::MonitoringPort { .. })));
    assert!(matches!(start("9101".into()), Err(StartError::Options(_))));
    drop(cluster);
    start(taken).unwrap();
}

const FORGERY: &str = "hunter2\x1b[2J\nforged";
const ESCAPED: &str = r"hunter2\u{1b}[2J\nforged";

/// Quotes its data in every failure.
struct Indiscreet;

impl StateMachine for Indiscreet {
    fn apply(&mut self, _: &Context, command: &[u8], _: &mut BytesMut) {
        assert!(command.is_empty(), "{FORGERY}");
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {
        panic!("{FORGERY}");
    }

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Err(io::Error::other(FORGERY))))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn probes_hide_the_state_machines_text() {
    let directory = tempfile::tempdir().unwrap();
    let builder = Replica::builder(1).members(["127.0.0.1:0"]).directory(directory.path());
    let builder = builder.segment_bytes(1 << 20).monitoring("127.0.0.1:0");
    let replica = builder.start(Indiscreet).inspect(crate::init).unwrap();
    let handle = replica.handle();
    let check = |summary: &str| {
        wait(summary, || get(&replica, "/ready").1.contains(summary).then_some(()));
        for path in ["/ready", "/ready/cluster", "/healthz", "/metrics"] {
            let text = get(&replica, path).1;
            assert!(!text.contains("hunter2"), "{path}: {text}");
        }
        let report = handle.health().wait().unwrap();
        assert!(report.problem.as_ref().unwrap().to_string().contains(ESCAPED), "{report:?}");
        assert!(format!("{:?}", report.verdict).contains("hunter2"), "{report:?}");
    };

    handle.propose(b"").wait().unwrap();
    let failure = handle.query(b"", quorate::Consistency::Linearizable).wait().unwrap_err();
    assert!(failure.to_string().contains(ESCAPED), "{failure}");
    handle.checkpoint().wait().unwrap_err();
    check("the last checkpoint failed");
    handle.propose(b"poison").wait().unwrap_err();
    check("has stopped executing commands");
}

#[test]
fn reported_text_stays_on_its_line() {
    let cluster = Cluster::of(1);
    let problem = Problem::application("queue", Severity::Warning, FORGERY);
    assert_eq!(problem.to_string(), ESCAPED);
    cluster.handle(1).report_problems("jobs", [problem]);
    cluster.handle(1).add_metrics(|page, _| {
        page.family(Kind::Gauge, "jobs", FORGERY, [(format!("queue=\"{FORGERY}\""), 7.0)]);
    });

    let expected = (200, format!("ready\nwarning: {ESCAPED}\n"));
    wait("the warning", || (get(cluster.replica(1), "/ready") == expected).then_some(()));
    let page = get(cluster.replica(1), "/metrics").1;
    assert!(page.ends_with("\njobs{queue=\"hunter2 [2J forged\"} 7\n"), "{page}");
    assert!(!page.contains("\nforged"), "{page}");
}
