//! Tests passive followers on a real device. A completed RDMA write counts as the follower's vote,
//! and killing leaders must not lose any acknowledged write.

use crate::cluster::Cluster;
use crate::linearizable::{check_history, operations};
use crate::{REPLICAS, STEP_TIMEOUT};
use anyhow::{Result, ensure};
use quorate_linearizability::History;
use quorate_soft_roce::{Lab, Program};
use quorate_support::server::client::{Client, Reply};
use quorate_support::server::history::Clients;
use std::time::{Duration, Instant};

const CLIENTS: usize = 6;
/// Mean time between two operations of a client.
const PACE: Duration = Duration::from_millis(10);
/// Operations after each fault.
const BETWEEN: u64 = 200;
/// Minimum number of leaders to kill.
const KILLS_MIN: u32 = 3;

/// Output of `quorate doctor` for a device whose fence holds.
pub(crate) fn doctor(lab: &Lab) -> Result<()> {
    let program = Program::new(crate::built("quorate")?.display().to_string()).arg("doctor");
    let said = lab.host(1).run(&program, STEP_TIMEOUT)?.success()?;
    let line = said.lines().find(|line| line.contains("passive followers: ")).unwrap_or_default();
    println!("{line}");
    ensure!(line.contains("supported by rxe0, with storage backend memory"), "{said}");
    let last = said.lines().last().unwrap_or_default();
    ensure!(last.ends_with("followers active, passive"), "{said}");
    Ok(())
}

/// Kills leaders. They lose their memory and are readmitted as voters. Meanwhile clients record a
/// history.
pub(crate) fn linearizable(lab: &Lab) -> Result<()> {
    Cluster::in_memory(lab, "passive", |cluster| {
        cluster.wait_for_transports((6, 0));
        check_fence_proofs(cluster)?;
        wait_for_votes_by_completion(cluster);

        let mut before = Client::new(&cluster.address(cluster.leader()));
        for number in 0..50 {
            ensure!(
                before.insist(&format!("SET before-{number} {number}")).is_ok(),
                "write failed"
            );
        }

        let wanted = operations(2_000);
        let clients = Clients::start(&cluster.addresses(), CLIENTS, PACE, 23);
        let begin = Instant::now();
        let mut kills = 0;
        while kills < KILLS_MIN || clients.answered() < wanted {
            let leader = cluster.leader();
            clients.advance(BETWEEN);
            cluster.kill_replica(leader);
            kills += 1;
            clients.advance(BETWEEN);
            cluster.start_replica(leader)?;
            cluster.readmit(leader)?;
        }

        println!(
            "{} operations answered in {:.0} s under {kills} kills of the leader",
            clients.answered(),
            begin.elapsed().as_secs_f64()
        );

        let history = History::merge(clients.stop());
        cluster.converged();
        cluster.wait_for_transports((6, 0));
        wait_for_votes_by_completion(cluster);

        let mut after = Client::new(&cluster.address(cluster.leader()));
        for number in 0..50 {
            let value = after.insist(&format!("GET before-{number}"));
            assert_eq!(value, Reply::text(&number.to_string()), "an acknowledged write is lost");
        }
        check_history(&history)
    })
}

/// Waits until all followers vote by completed writes, as reported by the status.
pub(crate) fn wait_for_votes_by_completion(cluster: &Cluster<'_>) {
    cluster.wait("votes by completion of all followers", || {
        let leader = cluster.leader();
        let peers = cluster.report(leader)?.peers;
        peers.iter().all(|peer| peer.passive).then_some(())
    });
}

/// Each replica has stored the proof that its fence holds.
fn check_fence_proofs(cluster: &Cluster<'_>) -> Result<()> {
    for number in 1..=REPLICAS {
        let file = format!("{}/fence.proof", cluster.directory(number));
        let text = cluster.host(number).shell(&format!("cat {file}"), STEP_TIMEOUT)?;
        ensure!(text.contains("device rxe0"), "{text}");
    }
    Ok(())
}
