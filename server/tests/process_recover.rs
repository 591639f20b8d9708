//! Tests `quorate recover` after three of five replicas lose their disks. A new cluster starts from
//! the surviving ones, grows again, and rejects replicas of the old cluster.
//!
//! Rule N7.

use crate::process::client::{Client, Reply};
use crate::process::load::Load;
use crate::process::{self, Cluster, PATIENCE, quorate, wait};
use quorate::status::{Problem, RoleName};
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Output;

fn text(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(!text.contains("panicked"), "{text}");
    text
}

fn ran(arguments: &[&str], code: i32) -> String {
    let output = quorate(arguments);
    let printed = text(&output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {printed}");
    printed
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory for the copy");
    for file in fs::read_dir(from).expect("the directory is there").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("it is copied");
    }
}

/// Waits until `node` is the leader.
fn leads(cluster: &Cluster, node: u16) {
    wait("it leads", PATIENCE, || {
        cluster.report(node).filter(|report| report.role == RoleName::Leader)
    });
}

#[test]
#[ignore = "slow"]
fn new_cluster_starts_from_two_of_five_replicas_and_rejects_the_old_one() {
    let mut cluster = Cluster::prepare_of(5, "recover", "file", |config| {
        config.client.value_bytes_max = Some(64 << 10);
        config.unstable.batch_bytes_max = Some(64 << 10);
        config.unstable.segment_bytes = Some(512 << 10);
        config.checkpoints.keep = Some(1);
        // A short log tail and a small cache, so that new members need a checkpoint.
        config.checkpoints.log_bytes = Some(1 << 20);
        config.unstable.window_bytes_max = Some(1 << 10);
    });
    cluster.start_all();
    cluster.leader();
    let load = Load::start(&cluster.addresses(), 1, 0);
    load.advance(200);
    ran(&["checkpoint", &cluster.addresses().join(",")], 0);
    load.advance(200);
    let account = load.stop();
    let before = cluster.converged();
    let file = cluster.replica(3).file.to_string_lossy().into_owned();
    let printed = ran(&["recover", "--config", &file], 2);
    assert!(printed.contains("is in use by process"), "{printed}");
    // Replicas 2 and 3 keep their disks. Replica 4's disk reappears later.
    cluster.kill_all();
    let directory = |cluster: &Cluster, node: u16| {
        cluster.replicas[usize::from(node) - 1].config.replica.directory.clone()
    };
    let old = cluster.root.path().join("old-4");
    copy(&directory(&cluster, 4), &old);
    for node in [1, 4, 5] {
        fs::remove_dir_all(directory(&cluster, node)).expect("its disk is lost");
    }
    let second = directory(&cluster, 2).to_string_lossy().into_owned();
    // A running replica without a quorum must be stopped first.
    cluster.restart(2);
    wait("it answers", PATIENCE, || cluster.report(2).filter(|report| report.cluster.is_some()));
    let printed = ran(&["recover", "--config", &file], 2);
    assert!(printed.contains("replica 2 of cluster") && printed.contains("stop it"), "{printed}");
    cluster.kill(2);
    // The same goes for a replica that is too busy to report its status.
    let busy = TcpListener::bind(cluster.address(2)).expect("the port is free");
    let reply = std::thread::spawn(move || {
        let (mut connection, _) = busy.accept()?;
        connection.write_all(b"-ERR max number of clients reached\r\n").map(|()| connection)
    });
    let printed = ran(&["recover", "--config", &file], 2);
    assert!(printed.contains("cannot check that all replicas are stopped"), "{printed}");
    reply.join().unwrap().expect("the reply was sent");

    let plan = ran(&["recover", "--config", &file, "--merge", &second], 1);
    let wanted = [
        "replicas 1, 2, 3, 4, 5; a quorum is 3",
        "missing: 1, 4, 5",
        "COMMITTED",
        "LOST       entries",
    ];
    for part in wanted {
        assert!(plan.contains(part), "{part}: {plan}");
    }
    let printed = ran(&["recover", "--config", &file, "--accept-loss", "0123456789abcdef"], 2);
    assert!(printed.contains("nothing was changed"), "{printed}");
    // Recovery is rejected if the surviving directories form a quorum.
    let fourth = old.to_string_lossy().into_owned();
    let printed = ran(&["recover", "--config", &file, "--merge", &second, "--merge", &fourth], 2);
    assert!(printed.contains("enough for a majority"), "{printed}");
    let lost = format!("{:016x}", before.cluster.expect("it has an ID"));
    let confirmed = ["recover", "--config", &file, "--merge", &second, "--accept-loss", &lost];
    let printed = ran(&confirmed, 0);
    assert!(printed.contains("replica 3 as its only member"), "{printed}");
    let printed = ran(&["recover", "--config", &file, "--accept-loss", &lost], 2);
    assert!(printed.contains(&format!("already recovered from cluster {lost}")), "{printed}");

    cluster.restart(3);
    leads(&cluster, 3);
    account.check(&cluster.address(3));
    let report = cluster.report(3).expect("it answers");
    assert_ne!(report.cluster, before.cluster);
    assert_eq!(report.recovered_from, before.cluster);
    assert_eq!(report.configuration.map(|it| process::voters(&it)), Some(Some(vec![3])));
    let mut client = Client::new(&cluster.address(3));
    assert!(client.words("SET after recovery").is_ok());
    // Two replicas of the old cluster restart with their old data. They retire (rule N11).
    fs::create_dir_all(directory(&cluster, 4)).expect("a disk");
    copy(&old, &directory(&cluster, 4));
    cluster.restart(2);
    cluster.restart(4);
    for node in [2, 4] {
        wait("the old replica to retire", PATIENCE, || {
            matches!(cluster.report(node)?.problem, Some(Problem::Retired { .. })).then_some(())
        });
    }
    wait("the remedy in the log of replica 4", PATIENCE, || {
        cluster.replica(4).logged().contains("then add it as a member").then_some(())
    });
    wait("a status that names replica 2 and the recovery", PATIENCE, || {
        let status = text(&cluster.status(false));
        let named = status.contains("replica 2 (") && status.contains("was recovered as cluster");
        named.then_some(())
    });
    for node in [2, 4] {
        cluster.kill(node);
        fs::remove_dir_all(directory(&cluster, node)).expect("its old disk goes");
    }
    // With empty disks they can join. Replica 3 has taken a new checkpoint for them, because the
    // old cluster's checkpoints are not valid in the new one.
    let report = wait("a checkpoint and a trimmed log", PATIENCE, || {
        cluster.report(3).filter(|it| it.checkpoints.taken > 0 && it.checkpoints.log_first.0 > 1)
    });
    assert!(report.checkpoints.newest_slot > before.commit_slot, "it names the lost members");
    for node in [2, 4] {
        cluster.restart(node);
        let peer = cluster.ports.peer(node);
        let at = cluster.address(node);
        let number = node.to_string();
        let ask = ["--addr", &cluster.address(3), "--timeout", "60"];
        ran(&[&["member", "add", &number, &peer, &at][..], &ask].concat(), 0);
        ran(&[&["member", "promote", &number][..], &ask].concat(), 0);
    }
    let received = cluster.report(2).expect("it answers").checkpoints.received;
    assert!(received > 0, "the log alone did not help");
    cluster.kill(3);
    let survivor = wait("a leader among the others", PATIENCE, || {
        [2, 4].into_iter().find(|node| {
            cluster.report(*node).is_some_and(|report| report.role == RoleName::Leader)
        })
    });
    account.check(&cluster.address(survivor));
    let mut client = Client::new(&cluster.address(survivor));
    assert_eq!(client.insist("GET after"), Reply::Bulk(Some(b"recovery".to_vec())));
}

#[test]
fn status_names_the_survivor_and_recover_refuses_a_replacement_disk() {
    let mut cluster = Cluster::start("recover-replaced", "file");
    assert!(Client::new(&cluster.address(3)).insist("SET key value").is_ok());
    cluster.converged();
    cluster.kill_all();
    for node in [1, 2] {
        fs::remove_dir_all(&cluster.replica(node).config.replica.directory).unwrap();
    }
    cluster.start_all();
    for node in [1, 2] {
        cluster.wait("it joins", || cluster.report(node)?.cluster);
    }
    let printed = ran(&["status", "--addr", &cluster.addresses().join(",")], 1);
    assert!(printed.contains("recover from replica 3"), "{printed}");
    assert!(!printed.contains("member replace"), "{printed}");
    cluster.kill_all();

    let [new, old] = [1, 3].map(|node| cluster.replica(node).file.to_string_lossy().into_owned());
    let printed = ran(&["recover", "--config", &new], 2);
    assert!(printed.contains("is not a voter's directory"), "{printed}");
    let printed = ran(&["recover", "--config", &new, "--from-non-voter"], 1);
    assert!(printed.contains("surviving: no voter; missing: 1, 2, 3"), "{printed}");
    let printed = ran(&["recover", "--config", &old], 1);
    assert!(printed.contains("surviving: replica 3; missing: 1, 2."), "{printed}");

    // A recovered cluster reports its missing voters until they are back.
    let id = printed.split_whitespace().last().expect("the ID to confirm");
    ran(&["recover", "--config", &old, "--accept-loss", id], 0);
    for node in [1, 2] {
        fs::remove_dir_all(&cluster.replica(node).config.replica.directory).unwrap();
    }
    cluster.spawn_all();
    let problem = || Some(cluster.report(3)?.problem?.to_string());
    let unfinished = "the recovery is not finished: the cluster has 1 voter(s), and the configuration file also lists replicas 1, 2";
    cluster.wait("the report", || problem().filter(|text| text.contains(unfinished)));
    let printed = ran(&["status", "--addr", &cluster.address(3), "--require", "safe-to-stop"], 1);
    assert_eq!(printed.matches(unfinished).count(), 1, "{printed}");
    ran(&["member", "ensure", &old, "--timeout", "60"], 0);
    cluster.wait("no problem", || problem().is_none().then_some(()));
}
