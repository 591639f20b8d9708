//! Tests network partitions that drop packets silently, as real ones do. Service must return within
//! two seconds after a partition heals, no matter how long it lasted. Set `PARTITION_SECONDS=120`
//! for longer partitions.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, PATIENCE, environment, wait};
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Time to the first write after a partition.
const RESUMED_MAX: Duration = Duration::from_secs(2);

/// Waits until one of the replicas accepts a write; fails the test if this takes too long.
fn assert_resumes(cluster: &Cluster, nodes: &[u16], after: &str) {
    let healed = Instant::now();
    let timeout = Duration::from_millis(300);
    let mut clients: Vec<Client> =
        nodes.iter().map(|node| Client::new(&cluster.address(*node)).timeout(timeout)).collect();
    wait(&format!("service after {after}"), PATIENCE, || {
        clients.iter_mut().any(|client| client.words("SET probe 1").is_ok()).then_some(())
    });
    let elapsed = healed.elapsed();
    println!("service after {after}: {} ms", elapsed.as_millis());
    assert!(elapsed < RESUMED_MAX, "service after {after}: {elapsed:?}");
}

/// The requests wait in the sockets of a paused leader, or in its listener's backlog (rule S18).
#[test]
fn abandoned_writes_do_not_overwrite_later_ones() {
    let mut cluster = Cluster::start("abandoned-writes", "memory");
    let leader = cluster.leader();
    let mut other = Client::new(&cluster.address(cluster.follower(&[])));
    let address = cluster.address(leader);
    let connect = || TcpStream::connect(&address).unwrap();
    let established = [connect(), connect()];
    Client::new(&address).insist("SET accepted both");

    cluster.pause(leader);
    let requests = ["SET a old", "MULTI\r\nSET b old\r\nEXEC", "SET c old"];
    for (mut stream, request) in established.into_iter().chain([connect()]).zip(requests) {
        stream.write_all(format!("{request}\r\n").as_bytes()).unwrap();
    }
    other.insist("MSET a new b new c new");
    // This sleep sets the length of the pause.
    std::thread::sleep(Duration::from_millis(500));
    cluster.resume(leader);

    let mut client = Client::new(&address);
    client.insist("SET behind the-others");
    cluster.wait("closed connections", || {
        let Reply::Bulk(Some(info)) = client.reply("INFO clients") else { panic!() };
        String::from_utf8_lossy(&info).contains("connected_clients:1\r").then_some(())
    });
    assert_eq!(client.insist("MGET a b c"), Reply::Array(Some(vec![Reply::text("new"); 3])));
}

#[test]
#[ignore = "very slow"]
fn long_service_returns_after_partitions() {
    let Some(mut cluster) = Cluster::prepare_on_network("partitions", "emulated") else { return };
    cluster.start_all();
    cluster.leader();
    let all = [1, 2, 3];
    assert_resumes(&cluster, &all, "the start");

    // Cut all links for `PARTITION_SECONDS`.
    let lasted = Duration::from_secs(environment("PARTITION_SECONDS", 5));
    cluster.network().cut(&all, lasted);
    assert_resumes(&cluster, &all, &format!("{lasted:?} without any link"));

    // A follower returns, and the leader fails half a second later, while connections are made.
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    cluster.network().cut(&[follower], lasted * 2);
    std::thread::sleep(Duration::from_millis(500));
    cluster.kill(leader);
    let left: Vec<u16> = all.into_iter().filter(|node| *node != leader).collect();
    assert_resumes(&cluster, &left, "the return of a follower and the end of the leader");
    cluster.restart(leader);
    cluster.converged();

    // Flapping links: first one at a time, which leaves a majority, then two alternately.
    for round in 0..30 {
        let hosts = [all[round % 3], all[(round + 1) % 3]];
        cluster.network().cut(&hosts[..1 + round % 2], Duration::from_millis(150));
    }
    assert_resumes(&cluster, &all, "flapping links");
    cluster.converged();
}

#[test]
#[ignore = "very slow"]
fn long_requests_that_have_waited_in_a_paused_process_take_no_effect() {
    let mut cluster = Cluster::start("paused", "file");
    let mut client = Client::new(&cluster.address(cluster.leader()));
    let paused = cluster.follower(&[]);
    let connect = || TcpStream::connect(cluster.address(paused)).unwrap();
    let (mut worker, mut writer) = (connect(), connect());
    worker.write_all(b"BRPOP jobs 0\r\n").unwrap();
    let mut observer = Client::new(&cluster.address(paused));
    cluster.wait("a blocked worker", || {
        let Reply::Bulk(Some(info)) = observer.insist("INFO clients") else { return None };
        String::from_utf8_lossy(&info).contains("blocked_clients:1").then_some(())
    });
    observer.insist("SET key first");

    let process = cluster.report(paused).unwrap().process;
    cluster.pause(paused);
    // The signal takes a moment to reach all threads. A stopped one has the state `T`.
    cluster.wait("the pause", || {
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let mut states = threads.flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        states.all(|state| state.contains(") T ")).then_some(())
    });
    writer.write_all(b"SET key old\r\n").unwrap();
    drop((worker, writer));
    // This is the length of the fault. The server treats a gap of more than 5 s as a pause.
    std::thread::sleep(Duration::from_secs(6));
    client.insist("SET key new");
    client.insist("LPUSH jobs job");
    cluster.resume(paused);

    observer.insist("SET served again");
    assert_eq!(client.insist("GET key"), Reply::text("new"));
    assert_eq!(client.insist("LLEN jobs"), Reply::Integer(1));
}

#[test]
#[ignore = "needs root"]
fn the_leader_is_not_safe_to_stop_while_its_followers_cannot_reach_each_other() {
    let Some(mut cluster) = Cluster::prepare_on_network("followers", "memory") else { return };
    cluster.start_all();
    let leader = cluster.leader();
    let says = |text: &str| {
        let reply = Client::new(&cluster.address(leader)).insist("QUORATE HEALTH");
        let Reply::Bulk(Some(json)) = reply else { panic!("{reply:?}") };
        String::from_utf8_lossy(&json).contains(text).then_some(())
    };
    cluster.wait("a healthy cluster", || says("\"safe_to_stop\":true"));

    let followers: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    cluster.network().separate(followers[0], followers[1]);
    cluster.wait("the leader's warning", || says("is not connected to all other voters"));
}
