//! Runs Valkey's unmodified command-line clients against a cluster over RDMA.

use crate::cluster::Cluster;
use crate::redis::under_one_leader;
use crate::{REPLICAS, STEP_TIMEOUT, client_port};
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::Lab;
use quorate_support::server::client::{Client, Reply};

/// The variable that points to the directory with `valkey-cli` and `valkey-benchmark`, which
/// `.ci/valkey` builds.
pub(crate) const DIRECTORY: &str = "QUORATE_VALKEY";

/// The command line of a program that connects to a replica over RDMA.
fn line(cluster: &Cluster<'_>, program: &str, replica: u16) -> Result<String> {
    let directory = std::env::var(DIRECTORY).context("run this test with .ci/soft-roce")?;
    let host = cluster.host(replica).address();
    Ok(format!("'{directory}/{program}' --rdma -h {host} -p {}", client_port(replica)))
}

/// Runs a program on a different host from the replica's.
fn run(cluster: &Cluster<'_>, program: &str, replica: u16, arguments: &str) -> Result<String> {
    let line = format!("{} {arguments}", line(cluster, program, replica)?);
    cluster.host(replica % REPLICAS + 1).shell(&line, STEP_TIMEOUT)
}

pub(crate) fn clients(lab: &Lab) -> Result<()> {
    Cluster::with(lab, "rdma", "file", |cluster| {
        under_one_leader(cluster, |leader| {
            ensure!(run(cluster, "valkey-cli", leader, "SET word here")?.trim() == "OK");
            for replica in 1..=REPLICAS {
                ensure!(run(cluster, "valkey-cli", replica, "GET word")?.trim() == "here");
            }

            // Together, the values are larger than the buffers at both ends.
            let value = "-t set,get -n 8 -c 1 -d 300000 --csv";
            let load = "-t set,get -n 2000 -c 10 -d 100 --csv";
            for arguments in [value, load, &format!("{load} -P 16")] {
                let said = run(cluster, "valkey-benchmark", leader, arguments)?;
                ensure!(said.contains("\"SET\"") && said.contains("\"GET\""), "{said}");
                println!("valkey-benchmark --rdma {arguments}:\n{said}");
            }
            Ok(())
        })?;

        // Acknowledged increments survive the leader.
        let leader = cluster.leader();
        let counted = run(cluster, "valkey-cli", leader, "-r 300 INCR counter")?;
        let last = counted.lines().filter_map(|line| line.parse::<u64>().ok()).next_back();
        let last = last.context("no increment was acknowledged")?;
        cluster.kill_replica(leader);
        let next = cluster.leader();
        let found: u64 = run(cluster, "valkey-cli", next, "GET counter")?.trim().parse()?;
        ensure!((last..=300).contains(&found), "{found} after {last} increments");

        // A client that is killed loses its connection.
        let clients = || match Client::new(&cluster.address(next)).insist("INFO clients") {
            Reply::Bulk(Some(text)) => String::from_utf8_lossy(&text).into_owned(),
            other => panic!("{other:?}"),
        };
        let subscribe = format!("exec {} SUBSCRIBE news", line(cluster, "valkey-cli", next)?);
        let has = |count| clients().contains(&format!("connected_clients:{count}\r\n"));
        cluster.wait("no other client", || has(1).then_some(()));
        let subscriber =
            cluster.host(leader).spawn(&quorate_soft_roce::Program::shell(subscribe))?;
        cluster.wait("the subscriber", || has(2).then_some(()));
        drop(subscriber);
        cluster.wait("the end of the subscriber", || has(1).then_some(()));
        Ok(())
    })
}
