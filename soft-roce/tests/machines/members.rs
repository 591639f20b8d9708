//! Membership changes over RDMA.

use crate::REPLICAS;
use crate::cluster::Cluster;
use crate::redis::under_one_leader;
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Count, Lab};
use quorate_support::server::client::{Client, Reply};

/// Node ID of the new member.
const NEW: u16 = 4;
/// Writes of 1000 bytes, once with two of three replicas and once with the new member.
const WRITES: u64 = 200;

/// Replaces a dead replica by one with another ID and an empty disk. The new member receives the
/// log over RDMA and votes: after the failure of another replica, nothing can be chosen without it.
pub(crate) fn replaced(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));

        let dead = cluster.follower();
        cluster.kill_replica(dead);
        write(cluster, "before")?;
        cluster.replace(dead, NEW)?;

        let configuration = cluster.wait("the new member's configuration", || {
            let report = cluster.report(dead).filter(|report| report.votes)?;
            report.configuration.filter(|configuration| configuration.finalized)
        });

        let mut voters: Vec<u16> = (1..=REPLICAS).filter(|node| *node != dead).collect();
        voters.push(NEW);
        let nodes: Vec<u16> = configuration.voters.iter().map(|member| member.node.0).collect();
        assert_eq!(nodes, voters);

        cluster.wait_for_transports((6, 0));

        let (leader, rdma, tcp) = under_one_leader(cluster, |leader| {
            // If the new member leads, measure the traffic that it sends.
            let to = if leader == dead { cluster.follower() } else { dead };
            let before = lab.network().count(leader, to);
            write(cluster, "after")?;
            let after = lab.network().count(leader, to);
            let sent = |of: fn(&Count) -> u64| of(&after) - of(&before);
            Ok((leader, sent(|count| count.rdma_bytes), sent(|count| count.tcp_bytes)))
        })?;

        println!(
            "{WRITES} writes of 1000 bytes between leader and new member: {rdma} bytes over RDMA, \
             {tcp} bytes over TCP"
        );
        ensure!(rdma >= WRITES * 1000, "only {rdma} bytes over RDMA");
        ensure!(tcp < WRITES * 1000 / 10, "{tcp} bytes over TCP");

        cluster.converged();
        let third = (1..=REPLICAS).find(|number| *number != dead && *number != leader);
        cluster.kill_replica(third.context("no third replica")?);

        let mut client = Client::new(&cluster.address(dead));
        for phase in ["before", "after"] {
            let value = client.insist(&format!("GET {phase}-{}", WRITES - 1));
            assert_eq!(value, Reply::text(&"x".repeat(1000)), "write {phase} the change");
        }

        ensure!(client.insist("SET voted by-the-new-one").is_ok(), "write failed");
        Ok(())
    })
}

fn write(cluster: &Cluster<'_>, phase: &str) -> Result<()> {
    let mut client = Client::new(&cluster.address(cluster.leader()));
    let value = "x".repeat(1000);
    for number in 0..WRITES {
        ensure!(client.insist(&format!("SET {phase}-{number} {value}")).is_ok(), "write failed");
    }
    Ok(())
}
