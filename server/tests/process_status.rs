//! Tests `quorate status` against healthy and degraded clusters.

use crate::process::client::Client;
use crate::process::{self, Cluster, quorate};
use quorate::Slot;
use quorate::status::{RoleName, Status};
use quorate_cli::admin::{Poll, status};
use serde_json::Value;
use std::process::Output;

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn json(cluster: &Cluster) -> (Vec<Value>, Option<i32>) {
    let output = cluster.status(true);
    let reports = serde_json::from_slice(&output.stdout).expect("a JSON array");
    (reports, output.status.code())
}

#[test]
fn healthy_cluster_has_one_leader_in_the_table_and_exit_code_zero() {
    let cluster = Cluster::start("status-well", "file");
    Client::new(&cluster.address(1)).insist("SET key value");
    cluster.converged();
    let printed = without_problems(&cluster);
    assert_eq!(printed.matches("leader").count(), 1, "{printed}");
    assert_eq!(printed.matches("follower").count(), 2, "{printed}");
    assert_eq!(printed.matches(env!("CARGO_PKG_VERSION")).count(), 3, "{printed}");
    assert_eq!(printed.matches(" B  file      tcp\n").count(), 3, "{printed}");
    assert!(printed.contains("any point since the cluster was created"), "{printed}");
    assert!(printed.ends_with("It is safe to stop one replica.\n"), "{printed}");
    // A health check may commit an entry of its own, so a report can lie between two known states.
    let (known, reports, code) = cluster.wait("a report of a known state", || {
        let before = cluster.converged();
        let (reports, code) = json(&cluster);
        let known = [before, cluster.converged()].map(|it| (it.applied_slot.0, it.digest));
        let is_known = |slot| reports.iter().any(|report| report["applied_slot"] == slot);
        known.iter().any(|&(slot, _)| is_known(slot)).then_some((known, reports, code))
    });
    assert_eq!(code, Some(0));
    for report in &reports {
        assert_eq!(report["reachable"], true);
        let applied = report["applied_slot"].as_u64().unwrap();
        assert!((known[0].0..=known[1].0).contains(&applied), "{report}");
        for (_, digest) in known.iter().filter(|(slot, _)| *slot == applied) {
            assert_eq!(report["digest"], format!("{digest:016x}"));
        }
        assert_eq!(report["unhealthy_reason"], "");
        assert_eq!(report["storage_backend"], "file");
        assert_eq!(report["server"]["keys"], 1);
        assert_eq!(report["verdict"]["safe_to_stop"], true);
    }

    // Membership commands point out an address that cannot be what the operator meant.
    let (peer, client) = (cluster.ports.peer(2), cluster.address(2));
    assert!(cluster.member(&["add", "2", &peer, &client]).status.success());
    for (arguments, expected) in
        [(["add", "2", "127.0.0.1:9"], "member move"), (["move", "2", &client], "client address")]
    {
        let error = String::from_utf8(cluster.member(&arguments).stderr).expect("text");
        assert!(error.contains(expected), "{error}");
    }

    // This command may reach the followers only.
    let mut reports: Vec<Status> = cluster.reports().into_iter().flatten().collect();
    reports.retain(|report| report.role != RoleName::Leader);
    let printed = output_for(&reports);
    assert!(!printed.contains("NO LEADER"), "{printed}");
}

#[test]
fn killed_replica_is_reported_and_the_others_continue() {
    let mut cluster = Cluster::start("status-dead", "file");
    let victim = cluster.follower(&[]);
    cluster.kill(victim);
    let output = cluster.status(false);
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    let problem = format!("! {} is unreachable", cluster.address(victim));
    assert!(printed.contains(&problem), "{printed}");
    assert!(printed.contains("The other replicas continue without it"), "{printed}");
    assert!(printed.contains("restart it with its existing data directory"), "{printed}");
    assert!(!printed.contains("NO LEADER"), "{printed}");
    let (reports, code) = json(&cluster);
    assert_eq!(code, Some(1));
    let unreachable: Vec<_> = reports.iter().filter(|it| it["reachable"] == false).collect();
    assert_eq!(unreachable.len(), 1);
    assert_eq!(unreachable[0]["address"], cluster.address(victim));
    assert!(unreachable[0]["error"].as_str().is_some_and(|error| !error.is_empty()));
}

#[test]
#[ignore = "very slow"]
fn long_paused_replica_is_unreachable_and_catches_up_after_it_resumes() {
    let mut cluster = Cluster::start("status-lagging", "file");
    let victim = cluster.follower(&[]);
    let leader = cluster.leader();
    cluster.pause(victim);
    let mut client = Client::new(&cluster.address(leader));
    for number in 0..1_500 {
        client.insist(&format!("SET key-{number} {number}"));
    }
    let output = cluster.status(false);
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(
        printed.contains(&format!("! {} is unreachable", cluster.address(victim))),
        "{printed}"
    );
    let (reports, _) = json(&cluster);
    let leading = reports.iter().find(|report| report["role"] == "leader").expect("a leader");
    let peers = leading["peers"].as_array().expect("peers");
    let peer = peers.iter().find(|peer| peer["node"] == victim).expect("the victim");
    assert!(peer["lag"].as_u64().is_some_and(|lag| lag >= 1_000), "{peer}");
    cluster.resume(victim);
    cluster.converged();
    without_problems(&cluster);

    // The replica's own commit slot may be newer than the one at the leader. The newer one counts.
    let mut reports: Vec<Status> = cluster.reports().into_iter().flatten().collect();
    for report in &mut reports {
        report.commit_slot = Slot(5_000);
        report.applied_slot = Slot(5_000);
        report.last_slot = Slot(5_000);
        for peer in &mut report.peers {
            (peer.commit_slot, peer.applied_slot) = (Slot(3_000), Slot(3_000));
            peer.lag = peer.lag.map(|_| 2_000);
        }
    }
    assert!(!output_for(&reports).contains("2000"), "{}", output_for(&reports));
    for report in reports.iter_mut().filter(|report| report.node.0 == victim) {
        (report.commit_slot, report.applied_slot) = (Slot(3_500), Slot(3_500));
    }
    let printed = output_for(&reports);
    assert!(printed.contains(&format!("replica {victim} is 1500 slots behind")), "{printed}");
    assert_eq!(printed.matches("1500").count(), 2, "in the table too: {printed}");

    // A replica whose state machine hangs has every slot, but still lags.
    for report in &mut reports {
        report.commit_slot = Slot(5_000);
        report.peers.iter_mut().for_each(|peer| peer.lag = peer.lag.map(|_| 0));
        report.ballot.round = 1_799_400_933_408;
    }
    let printed = output_for(&reports);
    assert!(printed.contains(" 3500  1500 "), "{printed}");
    // The long ballot of a restored cluster widens its column.
    let column = |text: &str| printed.lines().find_map(|line| Some(line.find(text)? + text.len()));
    assert_eq!(column(" commit"), column(" 5000"), "{printed}");
}

/// Waits for a table without problems. This needs polling because statuses lag slightly.
fn without_problems(cluster: &Cluster) -> String {
    cluster.wait("a table without problems", || {
        let output = cluster.status(false);
        let printed = text(&output);
        let well = printed.contains("All replicas are up");
        assert_eq!(output.status.code(), Some(i32::from(!well)), "{printed}");
        well.then_some(printed)
    })
}

/// The output of the command for these replicas.
fn output_for(replicas: &[Status]) -> String {
    let poll = |one: &Status| Poll {
        address: one.node.to_string(),
        status: Ok(one.clone().into()),
        access: Default::default(),
    };
    status::text(&replicas.iter().map(poll).collect::<Vec<_>>())
}

/// Exit code and output for the replicas at these addresses.
fn status_at(addresses: &str) -> (Option<i32>, String) {
    let output = quorate(&["status", "--addr", addresses]);
    (output.status.code(), text(&output))
}

#[test]
fn current_members_are_judged_whichever_replicas_are_asked() {
    let mut cluster = Cluster::start("status-members", "memory");
    let four = cluster.join();
    let old = cluster.follower(&[]);
    let peer = cluster.ports.peer(four);
    let client = cluster.address(four);
    let output = cluster.member(&["replace", &old.to_string(), &four.to_string(), &peer, &client]);
    assert!(output.status.success(), "{}", text(&output));
    cluster.kill(old);

    // The replaced replica is gone for good, and asking any of the others finds all members.
    let all = cluster.addresses().join(",");
    // The new member may lead, which `Cluster::follower` would not notice.
    let follows = |node: &u16| cluster.report(*node).is_some_and(|it| it.role != RoleName::Leader);
    let follower = cluster.address(cluster.wait("a follower", || (1..=3).find(follows)));
    for addresses in [&all, &follower, &client] {
        let printed = cluster.wait("a healthy cluster", || {
            let (code, printed) = status_at(addresses);
            (code == Some(0)).then_some(printed)
        });
        assert!(printed.contains("All replicas are up"), "{printed}");
        assert!(printed.contains(&client), "the new member is polled: {printed}");
        assert!(!printed.contains("unreachable"), "{printed}");
    }

    cluster.kill(four);
    for addresses in [&all, &follower] {
        let (code, printed) = status_at(addresses);
        assert_eq!(code, Some(1), "{printed}");
        assert!(printed.contains(&format!("! {client} is unreachable")), "{printed}");
        assert!(!printed.contains("NO LEADER"), "{printed}");
        let old = format!("! {} is unreachable", cluster.address(old));
        assert!(!printed.contains(&old), "{printed}");
    }
}

#[test]
fn quorum_loss_is_reported_with_the_number_of_missing_replicas() {
    let mut cluster = Cluster::start("status-leaderless", "file");
    cluster.kill(2);
    cluster.kill(3);
    let is_leaderless = |output: &_| text(output).contains("NO LEADER");
    let output = cluster.wait("the report", || Some(cluster.status(false)).filter(is_leaderless));
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("NO LEADER: 1 of 3 replicas answered"), "{printed}");
    assert!(printed.contains("a quorum is 2"), "{printed}");
    assert!(printed.contains("back with their existing data"), "{printed}");
    assert!(!printed.contains("The other replicas continue"), "{printed}");

    // The survivor knows the members, and their addresses although no change has replicated them.
    let output = quorate(&["member", "list", "--addr", &cluster.address(1)]);
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("no leader is responding"), "{printed}");
    assert_eq!(printed.matches(" voter ").count(), 3, "{printed}");
    assert!(printed.contains(&cluster.address(3)), "{printed}");

    let output = quorate(&["init", "--timeout", "0", "--addr", &cluster.address(1)]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(text(&output).contains("NO LEADER"), "{}", text(&output));
}

#[test]
fn a_write_from_before_a_majority_hung_is_no_evidence() {
    let mut cluster = Cluster::start("status-hung", "file");
    let leader = cluster.leader();
    Client::new(&cluster.address(leader)).insist("SET key value");
    (1..=3).filter(|node| *node != leader).for_each(|node| cluster.pause(node));

    let printed = text(&cluster.status(false));
    assert!(printed.contains("is unreachable (timed out waiting for a reply)"), "{printed}");
    assert!(printed.contains("check whether it is hung"), "{printed}");
    assert!(!printed.contains("The other replicas continue"), "{printed}");
}

#[test]
fn unreachable_replicas_and_missing_addresses_are_different_errors() {
    let ports = process::Ports::reserve();
    let addresses = (1..=3).map(|node| ports.client(node)).collect::<Vec<_>>().join(",");
    let output = quorate(&["status", "--addr", &addresses]);
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("the cluster's state is unknown"), "{printed}");
    assert!(!printed.contains("NO LEADER") && !printed.contains("recover"), "{printed}");
    let root = process::Directory::new("status-nowhere");
    let directory = root.path().to_string_lossy();
    let output = quorate(&["status", "--dir", &directory]);
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(printed.contains("there is no cluster in"), "{printed}");
    assert!(printed.contains("--addr HOST:PORT"), "{printed}");
}

#[test]
fn a_server_problem_keeps_its_kind_and_its_hint_in_json() {
    let cluster = Cluster::start("status-server-problem", "memory");
    let address = cluster.address(1);
    let mut client = Client::new(&address);
    client.insist("SET key value");
    client.insist("CONFIG SET maxmemory 1");

    let replica = cluster.wait("the problem", || {
        let output = quorate(&["status", "--json", "--addr", &address]);
        let replicas: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        replicas.into_iter().find(|replica| replica["problem"]["kind"] == "memory_full")
    });
    assert_eq!(replica["problem"]["bytes"], 1);
    let reason = replica["unhealthy_reason"].as_str().unwrap();
    assert_eq!(reason.matches("`CONFIG SET maxmemory`").count(), 1, "{reason}");

    // Clients are affected, but a rolling restart can go ahead, and may be how the operator adds
    // memory.
    cluster
        .wait("a safe restart", || (require(&cluster, "safe-to-stop").0 == Some(0)).then_some(()));
    let (code, printed) = require(&cluster, "healthy");
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.contains("! replicas 1, 2, 3 each report: the data set has reached"),
        "{printed}"
    );
    assert!(!printed.contains("serves reads and writes"), "{printed}");
    assert!(json(&cluster).0.iter().all(|replica| replica["verdict"]["accepts_writes"] == false));
}

fn require(cluster: &Cluster, level: &str) -> (Option<i32>, String) {
    let output = quorate(&["status", "--require", level, "--addr", &cluster.address(1)]);
    (output.status.code(), text(&output))
}

#[test]
fn a_warning_does_not_block_a_rolling_restart() {
    let cluster = Cluster::start("status-warning", "memory");
    let passes = |level| Some(require(&cluster, level)).filter(|(code, _)| *code == Some(0));
    cluster.wait("no warnings", || passes("no-warnings"));

    Client::new(&cluster.address(2)).insist("ACL SETUSER report on >password ~* +@read");
    cluster.wait("the warning", || passes("no-warnings").is_none().then_some(()));
    let (_, printed) = cluster.wait("a healthy cluster", || passes("healthy"));
    assert!(printed.contains("Warning: replica 2 ("), "{printed}");
    assert!(printed.contains("It is safe to stop one replica"), "{printed}");
}
