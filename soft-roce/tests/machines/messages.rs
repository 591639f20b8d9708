//! Tests that messages between replicas use RDMA, going by the switch's counters.

use crate::REPLICAS;
use crate::cluster::Cluster;
use crate::redis::under_one_leader;
use anyhow::{Result, ensure};
use quorate_soft_roce::{Count, Lab, Traffic};
use quorate_support::server::client::{Client, Reply};
use std::time::{Duration, Instant};

/// Number of writes of each phase.
const WRITES: u64 = 100;
const VALUE_BYTES: u64 = 20_000;
/// The bytes of these values. Keepalive probes and the setup of a new member take a few kilobytes.
pub(crate) const LOAD_BYTES: u64 = WRITES * VALUE_BYTES;
/// More than twice the time after which a silent TCP connection would be closed.
const PARTITION: Duration = Duration::from_secs(6);

/// Returns how many bytes all hosts exchanged during `action`, over RDMA and over TCP.
pub(crate) fn traffic(lab: &Lab, action: impl FnOnce() -> Result<()>) -> Result<(u64, u64)> {
    let sum = |of: fn(Count) -> u64| -> u64 {
        let directions = (1..=REPLICAS).flat_map(|from| (1..=REPLICAS).map(move |to| (from, to)));
        let counts = |(from, to)| lab.networks().iter().map(move |it| of(it.count(from, to)));
        directions.flat_map(counts).sum()
    };
    let bytes = || (sum(|count| count.rdma_bytes), sum(|count| count.tcp_bytes));
    let before = bytes();
    action()?;
    let after = bytes();
    Ok((after.0 - before.0, after.1 - before.1))
}

pub(crate) fn write_at(cluster: &Cluster<'_>, number: u16) -> Result<()> {
    let mut client = Client::new(&cluster.address(number));
    let value = "x".repeat(VALUE_BYTES as usize);
    for key in 0..WRITES {
        ensure!(client.insist(&format!("SET key-{key} {value}")).is_ok(), "write failed");
    }
    Ok(())
}

/// Waits until all links use RDMA, and both of their channels are up.
fn wait_for_links(cluster: &Cluster<'_>) {
    cluster.wait_for_transports((6, 0));
    for number in 1..=REPLICAS {
        cluster.wait("control channels", || {
            let peers = cluster.report(number)?.peers;
            let mut links = peers.iter().map(|peer| &peer.link);
            links.all(|link| link.control_up).then_some(())
        });
    }
}

/// Neither forwarded commands nor the catch-up of a new member use TCP.
pub(crate) fn use_rdma(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        wait_for_links(cluster);
        let (rdma, tcp) = under_one_leader(cluster, |_| {
            let follower = cluster.follower();
            traffic(lab, || write_at(cluster, follower))
        })?;
        println!("{LOAD_BYTES} bytes through a follower: {rdma} over RDMA, {tcp} over TCP");
        ensure!(rdma >= 3 * LOAD_BYTES, "only {rdma} bytes over RDMA");
        ensure!(tcp < LOAD_BYTES / 20, "{tcp} bytes over TCP");

        let dead = cluster.follower();
        cluster.kill_replica(dead);
        let (rdma, tcp) = traffic(lab, || {
            cluster.replace(dead, REPLICAS + 1)?;
            cluster.converged();
            Ok(())
        })?;
        println!("{LOAD_BYTES} bytes to a new member: {rdma} over RDMA, {tcp} over TCP");
        ensure!(rdma >= LOAD_BYTES, "only {rdma} bytes over RDMA");
        ensure!(tcp < LOAD_BYTES / 20, "{tcp} bytes over TCP");
        Ok(())
    })
}

/// TCP fails between all hosts while RDMA works: commands, reads and an election need no TCP.
pub(crate) fn tcp_lost(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        wait_for_links(cluster);
        for host in 1..=REPLICAS {
            lab.network().isolate(host, Traffic::Tcp);
        }

        let follower = cluster.follower();
        let mut client = Client::new(&cluster.address(follower));
        let start = Instant::now();
        while start.elapsed() < PARTITION {
            ensure!(client.insist("SET without tcp").is_ok(), "write failed");
        }
        let request = quorate::admin::Request::Transfer { to: Some(follower.into()) };
        let leader = cluster.address(cluster.leader());
        quorate_server::admin::at(&[&leader]).access.request(
            &leader,
            &request,
            Duration::from_secs(10),
        )?;
        assert_eq!(client.insist("GET without"), Reply::text("tcp"));
        ensure!(cluster.transports() == Some((6, 0)), "a channel was closed");

        lab.network().heal();
        write_at(cluster, cluster.follower())?;
        cluster.converged();
        Ok(())
    })
}
