//! Tests a host's admin and monitoring ports.

use quorate::admin::{self, Error, Reply, Request};
use quorate::options::StorageBackend;
use quorate::status::{Problem, Severity};
use quorate::{Client, ClientOptions, NodeId, Replica, Secret};
use quorate_rig::machines::Counter;
use quorate_rig::{TIMEOUT, init, loopback_addresses, until};
use quorate_shards::Host;
use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

const SECRET: &str = "the secret of the operators";
const SHARDS: u16 = 12;

/// Three hosts whose shards have each applied one command.
fn start() -> Vec<Host> {
    let addresses = loopback_addresses(6);
    let start = |(node, admin): (u16, _)| {
        let builder = Replica::builder(node).members(&addresses[..3]).admin(admin, SECRET);
        let builder = builder.monitoring("127.0.0.1:0").clients("127.0.0.1:0");
        let host = Host::start(builder.storage_backend(StorageBackend::Memory)).unwrap();
        (0..SHARDS).for_each(|id| init(&host.open(id, Counter::default()).unwrap()));
        host
    };
    let hosts: Vec<_> = (1..).zip(&addresses[3..]).map(start).collect();
    for (_, shard) in hosts[0].shards() {
        shard.with_timeout(TIMEOUT).propose(b"+").wait().unwrap();
    }
    hosts
}

fn get(host: &Host, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(host.monitoring_address().unwrap()).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\n\r\n").unwrap();
    let reply = io::read_to_string(stream).unwrap();
    let (head, text) = reply.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), text.into())
}

#[tokio::main(flavor = "current_thread")]
async fn ask(host: &Host, request: Request) -> Result<Reply, Error> {
    let stream = tokio::net::TcpStream::connect(host.admin_address().unwrap()).await.unwrap();
    admin::call(stream, &Secret::new(SECRET), &request, TIMEOUT).await.unwrap()
}

fn in_shard(id: u16, request: Request) -> Request {
    Request::Shard { id, request: Box::new(request) }
}

/// The event loop iterations of each of the host's shards.
fn steps(host: &Host) -> Vec<u64> {
    host.shards().iter().map(|(_, shard)| shard.status().counters.steps).collect()
}

fn until_idle(host: &Host) -> Vec<u64> {
    until("the shards are idle", || {
        let before = steps(host);
        std::thread::sleep(Duration::from_millis(700));
        before == steps(host)
    });
    steps(host)
}

#[test]
fn request_reaches_the_leader_of_its_shard() {
    let hosts = start();
    let leader = hosts[0].handle(3).unwrap().leader().unwrap();
    let follower = NodeId(leader.0 % 3 + 1);
    let host = &hosts[usize::from(follower.0) - 1];
    until("all are healthy", || get(host, "/ready/cluster").0 == 200);
    let reply = ask(host, in_shard(3, Request::Transfer { to: Some(follower) }));
    assert!(matches!(reply, Ok(Reply::Leader(new)) if new == follower), "{reply:?}");

    let Ok(Reply::Host(report)) = ask(host, Request::Health) else { panic!() };
    assert_eq!((report.shards.len(), report.shard(3).unwrap().commands), (12, 1));
}

#[test]
fn request_needs_an_open_shard() {
    let hosts = start();
    let refusal = |request| ask(&hosts[0], request).unwrap_err().to_string();
    assert!(refusal(Request::Checkpoint).contains("--shard"));
    assert!(refusal(in_shard(99, Request::Status)).contains("shard 99 is not open"));
    assert!(refusal(in_shard(1, in_shard(2, Request::Status))).contains("single replica"));
}

#[test]
fn metrics_are_sums_and_wake_no_shard() {
    let hosts = start();
    let mut options = ClientOptions::new([hosts[0].clients_address().unwrap().to_string()]);
    options.shard = Some(5);
    Client::with_options(options).unwrap().propose(b"+").wait().unwrap();
    for (_, shard) in hosts[0].shards() {
        shard.add_metrics(|page, _| page.gauges([("files", "Files.", 2.0)]));
    }

    let before = until_idle(&hosts[0]);
    let (page, own) = (get(&hosts[0], "/metrics").1, hosts[0].handle(5).unwrap().metrics());
    assert_eq!(until_idle(&hosts[0]), before);
    for sample in [
        "quorate_safe_to_stop 1",
        "quorate_shards 12",
        "quorate_commands_applied_total 13",
        "quorate_shard_commands_total{shard=\"5\"} 2",
        "quorate_peer_up{peer=\"2\"} 1",
        "files 24",
    ] {
        assert!(page.lines().any(|line| line == sample), "no {sample} in {page}");
    }
    assert!(!page.contains("quorate_client_commands_total 0"), "{page}");
    assert!(
        own.lines().all(|line| line.starts_with('#') || line.contains("{shard=\"5\"")),
        "{own}"
    );
}

#[test]
fn probe_wakes_one_shard() {
    let hosts = start();
    let before = until_idle(&hosts[0]);
    assert_eq!(get(&hosts[0], "/ready/cluster"), (200, "ready\n".into()));
    let after = until_idle(&hosts[0]);
    assert!(after[0] > before[0] && after[1..] == before[1..], "{before:?} {after:?}");
}

#[test]
fn probes_name_the_shards() {
    let hosts = start();
    [4, 5, 6, 9].into_iter().for_each(|id| hosts[2].close(id));
    let names = |text: &str| text.starts_with("shards 4-6, 9: replica 1 has no connection");
    until("the probe fails", || names(&get(&hosts[0], "/ready/cluster").1));
    until("the host stays ready", || get(&hosts[0], "/ready").0 == 200);
    assert!(hosts[0].metrics().contains("\nquorate_shards_troubled 4\n"));
}

#[test]
fn probes_include_the_hosts_own_problems() {
    let hosts = start();
    hosts[0].report_problems("test", [Problem::application("hot", Severity::NotReady, "too hot")]);
    let (code, text) = get(&hosts[0], "/ready");
    assert!(code == 503 && text.starts_with("too hot\n"), "{text}");
}
