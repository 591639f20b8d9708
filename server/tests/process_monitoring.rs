//! Tests the HTTP endpoint, and the files in `deploy/` that depend on its metrics.

use crate::process::client::Client;
use crate::process::{self, Cluster, wait};
use crate::process_backup::ran;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Sends a GET request, without waiting for the reply.
pub(crate) fn send_get(address: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the endpoint listens");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("open");
    stream
}

/// Head and body of a reply over HTTP.
pub(crate) fn get_with_head(address: &str, path: &str) -> (String, String) {
    let mut reply = String::new();
    send_get(address, path).read_to_string(&mut reply).expect("a reply");
    let (head, text) = reply.split_once("\r\n\r\n").expect("a head");
    (head.to_owned(), text.to_owned())
}

/// Status code and text of a reply over HTTP.
pub(crate) fn get(address: &str, path: &str) -> (u16, String) {
    let (head, text) = get_with_head(address, path);
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.expect("a status code"), text)
}

/// A cluster that is ready, and the HTTP addresses of its replicas.
pub(crate) fn start_with_endpoints(name: &str) -> (Cluster, Vec<String>) {
    let ports = process::Ports::reserve();
    let endpoints: Vec<_> = (1..=3).map(|node| ports.client(node)).collect();
    let mut cluster = Cluster::prepare(name, "file", |config| {
        config.metrics.listen = Some(ports.client(config.replica.node).parse().unwrap());
    });
    cluster.start_all();
    for endpoint in &endpoints {
        cluster.wait("the endpoint", || TcpStream::connect(endpoint).ok());
        cluster.wait("readiness", || (get(endpoint, "/ready/cluster").0 == 200).then_some(()));
    }
    (cluster, endpoints)
}

/// The path of a file in the repository.
fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(repository(path)).expect("a file of the repository")
}

/// Runs `promtool` with `input`. Returns `None` where it is not installed.
fn promtool(arguments: &[&str], input: &str) -> Option<(bool, String)> {
    let command = Command::new("promtool")
        .args(arguments)
        .current_dir(repository("deploy"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = match command {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            quorate_support::skip("no promtool here");
            return None;
        }
        child => child.expect("promtool runs"),
    };
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("promtool reads its input");
    drop(stdin);
    let output = child.wait_with_output().expect("it ends");
    let text = [output.stdout, output.stderr].concat();
    Some((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// Value of a metric without labels.
fn value(page: &str, name: &str) -> f64 {
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {page}"))
}

/// The names of this server's metrics that occur in `text`.
pub(crate) fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("quorate_") || word.starts_with("process_")).collect()
}

#[test]
#[ignore = "slow"]
fn probes_and_metrics_follow_the_state_of_the_cluster() {
    let ports = process::Ports::reserve();
    let endpoint = ports.client(1);
    let mut cluster = Cluster::prepare("monitoring-http", "memory", |config| {
        config.metrics.listen = (config.replica.node == 1).then(|| endpoint.parse().unwrap());
    });
    cluster.restart(1);
    wait("the endpoint", process::PATIENCE, || TcpStream::connect(&endpoint).ok());
    let (code, reason) = get(&endpoint, "/ready");
    assert_eq!(code, 503, "one of three replicas cannot serve: {reason}");
    assert_eq!(get(&endpoint, "/healthz").0, 200);
    assert_eq!(get(&endpoint, "/other").0, 404);

    cluster.restart(2);
    cluster.restart(3);
    cluster.init();
    cluster.leader();
    wait("readiness", process::PATIENCE, || (get(&endpoint, "/ready").0 == 200).then_some(()));
    let shows_replica_3 = || get(&endpoint, "/metrics").1.contains("quorate_peer_up{peer=\"3\"} ");
    assert!(shows_replica_3());
    let mut client = Client::new(&cluster.address(1));
    assert!(client.words("SET key value").is_ok());
    assert!(get(&endpoint, "/metrics").1.contains("quorate_store_keys 1\n"));

    // A removed replica must not leave metrics behind, because they would trigger alerts forever.
    let removed = cluster.member(&["remove", "3"]);
    assert!(removed.status.success(), "{removed:?}");
    cluster.kill(3);
    wait("metrics without replica 3", process::PATIENCE, || (!shows_replica_3()).then_some(()));

    wait("a leader among the others", process::PATIENCE, || {
        let leader = value(&get(&endpoint, "/metrics").1, "quorate_leader");
        [1.0, 2.0].contains(&leader).then_some(())
    });
    cluster.kill(2);
    wait("a replica without a majority", process::PATIENCE, || {
        let is_ready = get(&endpoint, "/ready").0 == 200;
        let page = get(&endpoint, "/metrics").1;
        let are_zero =
            ["quorate_leader", "quorate_accepts_writes"].map(|it| value(&page, it) == 0.0);
        (!is_ready && are_zero == [true; 2]).then_some(())
    });
    assert_eq!(get(&endpoint, "/ready").0, 503);
    assert_eq!(get(&endpoint, "/healthz").0, 200, "a restart would not help");
}

/// The metrics page of a new replica, after checking that it has counted a few requests.
fn page_after_requests() -> String {
    let ports = process::Ports::reserve();
    let endpoint = ports.client(1);
    let mut cluster = Cluster::prepare_of(1, "monitoring-metrics", "file", |config| {
        config.metrics.listen = Some(endpoint.parse().unwrap());
    });
    cluster.start_all();
    cluster.leader();
    let mut client = Client::new(&cluster.address(1));
    client.insist("SET key value");
    let before = wait("the end of the connections for the status", process::PATIENCE, || {
        let page = get(&endpoint, "/metrics").1;
        (value(&page, "quorate_client_connections") <= 1.0).then_some(page)
    });

    // Cause a front-end error, a store error and a failed login.
    let _other = TcpStream::connect(cluster.address(1)).expect("a connection");
    assert!(!client.words("UNKNOWN").is_ok());
    assert!(!client.words("INCR key").is_ok());
    assert!(!client.words("AUTH unknown wrong").is_ok());
    client.insist("PING");
    let page = wait("counters", process::PATIENCE, || {
        let page = get(&endpoint, "/metrics").1;
        let grew = |name, by| value(&page, name) - value(&before, name) >= by;
        let all = grew("quorate_client_connections", 1.0)
            && grew("quorate_client_connections_accepted_total", 1.0)
            && grew("quorate_client_commands_total", 4.0)
            && value(&page, "quorate_request_duration_seconds_count") > 0.0;
        all.then(|| page.clone())
    });
    let grown = |name| value(&page, name) - value(&before, name);
    assert_eq!(grown("quorate_client_errors_total"), 3.0);
    assert_eq!(grown("quorate_client_logins_failed_total"), 1.0);
    assert!(value(&page, "quorate_disk_available_bytes") > 0.0);
    page
}

#[test]
fn metrics_count_clients_and_match_the_documentation_alerts_and_dashboard() {
    let page = page_after_requests();
    let typed = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let metrics: BTreeSet<_> = typed.collect();
    let documented = read("docs/reference/metrics.md");
    let missing: Vec<_> = metrics.difference(&names(&documented)).copied().collect();
    assert!(missing.is_empty(), "not in docs/reference/metrics.md: {missing:?}");

    // The samples of a histogram have suffixes.
    let samples = names(&page);
    for file in ["docs/reference/metrics.md", "deploy/alerts.yml", "deploy/dashboard.json"] {
        let text = read(file);
        let unknown: Vec<_> = names(&text).difference(&samples).copied().collect();
        assert!(unknown.is_empty(), "{file} names unknown metrics: {unknown:?}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_metrics() {
    if let Some((is_valid, complaints)) = promtool(&["check", "metrics"], &page_after_requests()) {
        assert!(is_valid && complaints.is_empty(), "{complaints}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_and_queries_of_the_dashboard_are_valid() {
    let Some((is_valid, printed)) = promtool(&["test", "rules", "alerts_test.yml"], "") else {
        return;
    };
    assert!(is_valid, "{printed}");

    // `promtool` checks the queries as rules.
    let dashboard: Value = serde_json::from_str(&read("deploy/dashboard.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().expect("queries"));
    let queries = targets.map(|target| target["expr"].as_str().expect("a query"));
    let rules: Vec<Value> = queries
        .enumerate()
        .map(|(number, query)| {
            let query = query.replace("$__rate_interval", "1m");
            serde_json::json!({ "record": format!("query_{number}"), "expr": query })
        })
        .collect();
    assert!(rules.len() >= panels.len());
    let groups = serde_json::json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    let directory = process::Directory::new("monitoring-dashboard");
    let file = directory.path().join("rules.yml");
    fs::write(&file, groups.to_string()).expect("a file");
    let file = file.to_string_lossy();
    let (is_valid, printed) = promtool(&["check", "rules", &file], "").expect("it ran before");
    assert!(is_valid, "{printed}");
}

#[test]
fn silent_sockets_do_not_block_the_probes() {
    let (_cluster, endpoints) = start_with_endpoints("silent-sockets");
    let _silent: Vec<_> = (0..200).map(|_| TcpStream::connect(&endpoints[0]).unwrap()).collect();
    assert_eq!(get(&endpoints[0], "/healthz").0, 200);
}

#[test]
fn a_replica_without_its_directory_is_not_ready_and_can_be_backed_up() {
    let (mut cluster, endpoints) = start_with_endpoints("directory-gone");
    let directory = cluster.replica(1).config.replica.directory.clone();
    fs::remove_dir_all(&directory).unwrap();
    let (code, reason) = get(&endpoints[0], "/ready");
    assert!(code == 503 && reason.contains("were removed"), "{code}: {reason}");
    assert!(reason.contains("`quorate backup`"), "{reason}");
    let output = cluster.status(false);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("Replica 2's log allows a restore"), "{printed}");

    // Its peers come to the same verdict, although it still votes and applies.
    let (_, reason) = cluster
        .wait("a refusal", || Some(get(&endpoints[1], "/ready/cluster")).filter(|it| it.0 == 503));
    assert!(reason.contains("replica 1 is starting or has a problem"), "{reason}");
    let page = get(&endpoints[1], "/metrics").1;
    let verdict = ["quorate_accepts_writes", "quorate_ready", "quorate_safe_to_stop"];
    assert_eq!(verdict.map(|name| value(&page, name)), [1.0, 1.0, 0.0]);

    // Writes continue for as long as a majority can still persist them.
    let address = cluster.address(1);
    let set = || {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(b"SET key value\r\nQUIT\r\n").unwrap();
        std::io::read_to_string(stream).unwrap_or_default()
    };
    cluster.wait("a write", || set().starts_with("+OK").then_some(()));
    let second = cluster.replica(2).config.replica.directory.clone();
    fs::rename(&second, second.with_extension("moved")).unwrap();
    cluster.wait("a rejected write", || set().contains("would not be durable").then_some(()));
    fs::rename(second.with_extension("moved"), &second).unwrap();
    cluster.wait("writes to resume", || set().starts_with("+OK").then_some(()));

    // Follow the suggested remedy, writing the backup to a pipe.
    fs::create_dir(&directory).unwrap();
    let output = process::quorate(&["backup", &cluster.address(1), "-"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(!output.stdout.is_empty());
}

#[test]
fn an_idle_cluster_with_a_stopped_voter_is_not_ready_as_a_whole() {
    let (mut cluster, endpoints) = start_with_endpoints("stopped-voter");
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    cluster.pause(follower);
    let endpoint = &endpoints[usize::from(leader) - 1];
    let (_, reason) = cluster
        .wait("a refusal", || Some(get(endpoint, "/ready/cluster")).filter(|it| it.0 == 503));
    assert!(
        reason.contains(&format!("replica {follower} has not persisted or applied slot")),
        "{reason}"
    );
    cluster.wait("a ready leader", || (get(endpoint, "/ready").0 == 200).then_some(()));
}

/// `process_library.rs` tests these commands with sessions, which Redis clients don't open.
#[test]
fn client_port_carries_the_session_commands() {
    let mut cluster = Cluster::prepare_of(1, "sessions", "file", |_| {});
    cluster.start_all();
    let address = cluster.address(1);
    Client::new(&address).insist("SET a 1");
    assert_eq!(ran(&["sessions", "list", "--json", "--addr", &address], 0).trim(), "[]");
    let printed = ran(&["sessions", "end", "a b", "--addr", &address], 2);
    assert!(printed.contains("no open session is named `a b`"), "{printed}");
}
