//! Tests what the log tells an operator, and how to turn it up while the replica runs.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, quorate};

fn set_level(cluster: &Cluster, node: u16, level: &str) -> Reply {
    Client::new(&cluster.address(node)).reply(&format!("CONFIG SET loglevel {level}"))
}

#[test]
fn debug_log_explains_an_outage() {
    let mut cluster = Cluster::start("log-outage", "file");
    let survivor = cluster.follower(&[]);
    Client::new(&cluster.address(survivor)).insist("SET private-key private-value");
    (1..=3).filter(|node| *node != survivor).for_each(|node| cluster.kill(node));
    assert!(!cluster.logs().contains("DEBUG"));

    // The level can be changed without a quorum.
    assert!(!matches!(set_level(&cluster, survivor, "debug"), Reply::Error(_)));
    let span = format!("DEBUG replica{{id={survivor}}}: asking for pre-votes");
    let line = cluster.wait("a pre-vote", || {
        cluster.logs().lines().rfind(|line| line.contains(&span)).map(String::from)
    });
    assert!(line.contains("ballot=") && line.contains("is_quorum_connected="), "{line}");
    assert!(!cluster.logs().contains("private-"));
}

#[test]
fn debug_log_ignores_commands() {
    let mut cluster = Cluster::prepare_of(1, "log-quiet", "memory", |_| {});
    cluster.start_all();
    set_level(&cluster, 1, "debug");
    let mut client = Client::new(&cluster.address(1));
    for _ in 0..200 {
        client.insist("SET private-key private-value");
        client.insist("GET private-key");
    }
    client.insist("CONFIG RESETSTAT");
    cluster.wait("the last line", || cluster.logs().contains("RESETSTAT").then_some(()));
    let log = cluster.logs();
    assert!(log.matches("DEBUG").count() < 10 && !log.contains("private-"), "{log}");
}

#[test]
fn client_cannot_silence_the_audit_log() {
    let mut cluster = Cluster::prepare_of(1, "log-audit", "memory", |_| {});
    cluster.start_all();
    assert!(matches!(set_level(&cluster, 1, "debgu"), Reply::Error(_)));
    set_level(&cluster, 1, "nothing");
    let mut client = Client::new(&cluster.address(1));
    let level = client.reply("CONFIG GET loglevel");
    assert!(
        matches!(&level, Reply::Array(Some(it)) if it[1] == Reply::Bulk(Some("nothing".into())))
    );
    client.insist("FLUSHALL");
    cluster.wait("the audit line", || cluster.logs().contains("FLUSHALL").then_some(()));
}

#[test]
fn filter_must_match_a_crate() {
    let mut cluster = Cluster::prepare_of(1, "log-targets", "memory", |_| {});
    cluster.start_all();
    for filter in ["replica=debug", "quorate::replica=debug", "quorate_consensus=debug"] {
        assert!(matches!(set_level(&cluster, 1, filter), Reply::Error(_)), "{filter}");
        let output = quorate(&["--log", filter, "completions", "bash"]);
        assert!(String::from_utf8_lossy(&output.stderr).contains("No log line"), "{filter}");
    }
    for filter in ["quorate=debug", "quorate_replica::node=warning", "quorate_resp::audit=info"] {
        assert!(!matches!(set_level(&cluster, 1, filter), Reply::Error(_)), "{filter}");
    }
    cluster.wait("the warning", || cluster.logs().contains("names a module").then_some(()));
}

#[test]
fn startup_errors_can_be_json() {
    for filter in ["off", "debgu"] {
        let arguments = ["--log-format=json", "--log", filter, "serve", "--config", "/missing"];
        let output = quorate(&arguments);
        let line: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!(line["level"], "ERROR");
        assert!(line["fields"]["message"].is_string() && line["timestamp"].is_string());
    }
}
