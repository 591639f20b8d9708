//! Runs the Redis command-line clients against a cluster, and checks which network path the records
//! take.

use crate::cluster::Cluster;
use crate::{REPLICAS, STEP_TIMEOUT};
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Count, Host, Lab, Traffic};
use quorate_support::server::client::{Client, Reply};
use std::process::Command;

/// How often we retry a load that was disturbed by an election before the test fails. A busy
/// machine causes occasional elections.
const ATTEMPTS_MAX: u32 = 3;
/// Number of writes of 1000 bytes to the leader.
const WRITES: u64 = 1_000;

/// Runs a Redis program against a replica.
fn redis(program: &str, address: &str, arguments: &[&str]) -> Result<String> {
    let (host, port) = address.rsplit_once(':').context("invalid address")?;
    let output = Command::new(program).args(["-h", host, "-p", port]).args(arguments).output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}: {errors}{text}", output.status);
    Ok(text)
}

/// Runs `action`, and retries it if the leader or a channel changed in the meantime.
pub(crate) fn under_one_leader<T>(
    cluster: &Cluster<'_>,
    action: impl Fn(u16) -> Result<T>,
) -> Result<T> {
    for attempt in 1.. {
        let leader = cluster.leader();
        let before = cluster.changes()?;
        let result = action(leader);
        // `redis-benchmark` stops at the first error, which an election may cause.
        if cluster.changes()? == before || attempt == ATTEMPTS_MAX {
            return result.context(format!("leader {leader}"));
        }
        println!("a leader or a channel changed meanwhile, retrying");
    }
    unreachable!("the last attempt returns")
}

/// Runs `redis-cli` and `redis-benchmark` from outside of the lab.
fn run_redis_clients(cluster: &Cluster<'_>) -> Result<()> {
    let follower = cluster.address(cluster.follower());
    under_one_leader(cluster, |leader| {
        let leader = cluster.address(leader);
        assert_eq!(redis("redis-cli", &leader, &["SET", "word", "here"])?, "OK\n");
        assert_eq!(redis("redis-cli", &follower, &["GET", "word"])?, "here\n");

        let load = ["-t", "set,get", "-n", "2000", "-c", "20", "-d", "100", "--csv"];
        let said = redis("redis-benchmark", &leader, &load)?;
        let figures: Vec<_> = said.lines().filter(|line| !line.starts_with("\"test\"")).collect();
        ensure!(figures.len() == 2, "{said}");
        println!("redis-benchmark: {}", figures.join(" "));
        Ok(())
    })
}

pub(crate) fn redis_tcp(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "tcp", "file", |cluster| {
        run_redis_clients(cluster)?;
        cluster.converged();
        Ok(())
    })
}

/// Number of packets that a device has sent (`rdma-statistic(8)`).
fn sent_packets(host: &Host) -> Result<u64> {
    let said = host.shell("rdma statistic show link rxe0/1", STEP_TIMEOUT)?;
    let mut words = said.split_whitespace().skip_while(|word| *word != "sent_pkts");
    words.nth(1).context("no packet counter")?.parse().context("invalid packet counter")
}

/// Three replicas share one device. Records use RDMA, and no acknowledged write is lost when the
/// leader is killed.
pub(crate) fn one_host_rdma(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));

        let batches = || {
            let reports = (1..=REPLICAS).filter_map(|number| cluster.report(number));
            reports.map(|report| report.counters.batches_proposed).sum::<u64>()
        };
        let before = (sent_packets(lab.host(1))?, batches());

        run_redis_clients(cluster)?;
        let packets = sent_packets(lab.host(1))? - before.0;
        let batches = batches() - before.1;
        println!("{batches} batches, {packets} RDMA packets");
        // For each of two followers there are a record, a row and their acknowledgements. But one
        // record or row may cover several batches.
        ensure!(packets >= 2 * batches, "only {packets} RDMA packets");

        let leader = cluster.leader();
        let mut client = Client::new(&cluster.address(leader));
        for number in 0..50 {
            ensure!(client.insist(&format!("SET kept-{number} {number}")).is_ok(), "write failed");
        }

        cluster.kill_replica(leader);
        let next = cluster.leader();
        ensure!(next != leader, "the killed replica {leader} still leads");

        let mut client = Client::new(&cluster.address(next));
        for number in 0..50 {
            let value = client.insist(&format!("GET kept-{number}"));
            assert_eq!(value, Reply::text(&number.to_string()), "an acknowledged write is lost");
        }

        cluster.start_replica(leader)?;
        cluster.wait_for_transports((6, 0));
        cluster.converged();
        Ok(())
    })
}

/// Bytes that a host has sent to all others, over RDMA and over TCP.
fn sent(lab: &Lab, from: u16) -> (u64, u64) {
    let others = lab.hosts().iter().map(Host::number).filter(|to| *to != from);
    let counts: Vec<_> = others.map(|to| lab.network().count(from, to)).collect();
    let sum = |of: fn(&Count) -> u64| counts.iter().map(of).sum();
    (sum(|count| count.rdma_bytes), sum(|count| count.tcp_bytes))
}

fn write_load(cluster: &Cluster<'_>) -> Result<()> {
    let leader = cluster.address(cluster.leader());
    let load = ["-t", "set", "-n", "1000", "-c", "20", "-d", "1000", "-r", "1000", "--csv"];
    redis("redis-benchmark", &leader, &load).map(drop)
}

/// Records use RDMA and not TCP, as counted by the switch.
pub(crate) fn redis_rdma(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));
        run_redis_clients(cluster)?;

        let (rdma, tcp) = under_one_leader(cluster, |leader| {
            let before = sent(lab, leader);
            write_load(cluster)?;
            let after = sent(lab, leader);
            Ok((after.0 - before.0, after.1 - before.1))
        })?;

        println!(
            "leader to followers, {WRITES} writes of 1000 bytes: {rdma} bytes over RDMA, \
             {tcp} bytes over TCP"
        );
        ensure!(rdma >= 2 * WRITES * 1000, "only {rdma} bytes over RDMA");
        ensure!(tcp < WRITES * 1000 / 50, "{tcp} bytes over TCP");
        cluster.converged();
        Ok(())
    })
}

/// When one of the leader's queue pairs fails, its data channel closes. The channel must reconnect
/// over RDMA without losing any write.
pub(crate) fn pair_fails(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));
        let leader = cluster.leader();
        let follower = cluster.follower();
        let naks = || lab.network().count(follower, leader).naks;
        let naks_before = naks();
        let changes_before = cluster.changes()?;

        lab.network().fail_pair(follower, leader);
        // The queue pair fails at its next write. A client's write ensures that there is one soon.
        let mut client = Client::new(&cluster.address(leader));
        ensure!(client.insist("SET after failure").is_ok(), "write failed");
        cluster.wait("a NAK", || (naks() > naks_before).then_some(()));
        cluster.wait("the end of a channel", || {
            (cluster.changes().ok()? != changes_before).then_some(())
        });

        cluster.wait_for_transports((6, 0));
        let mut client = Client::new(&cluster.address(cluster.leader()));
        assert_eq!(client.insist("GET after"), Reply::text("failure"));
        cluster.converged();
        Ok(())
    })
}

/// RDMA fails while TCP works: the channels fall back to TCP, and return to RDMA afterwards.
pub(crate) fn rdma_lost(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));

        for host in 1..=3 {
            lab.network().isolate(host, Traffic::Rdma);
        }
        cluster.wait_for_transports((0, 6));

        let leader = cluster.leader();
        let before = sent(lab, leader);
        write_load(cluster)?;
        let tcp = sent(lab, leader).1 - before.1;
        ensure!(tcp >= 2 * WRITES * 1000, "only {tcp} bytes over TCP");

        lab.network().heal();
        cluster.wait_for_transports((6, 0));
        let leader = cluster.leader();
        let before = sent(lab, leader);
        write_load(cluster)?;
        let rdma = sent(lab, leader).0 - before.0;
        ensure!(rdma >= 2 * WRITES * 1000, "only {rdma} bytes over RDMA");
        cluster.converged();
        Ok(())
    })
}
