//! Tests full disks. Commands that add data must fail, while everything that frees space keeps
//! working.

use crate::process::client::{Client, Outcome, Reply};
use crate::process::{Cluster, PATIENCE};
use crate::process_backup::{ran, text};
use quorate_pmem_log::StorageBackend;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
static VALUE: [u8; 200_000] = [b'v'; 200_000];

/// A fixed-size file system. It is unmounted once no process is using it.
struct Disk(PathBuf);

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Starts a cluster whose replicas have disks of these sizes. It uses the default checkpoint
/// policy, which on its own would need much larger disks. Returns `None` if we can't mount file
/// systems.
fn start(name: &str, sizes_mib: [u64; 3]) -> Option<(Cluster, Vec<Disk>)> {
    let mut cluster = Cluster::prepare(name, "emulated", |config| {
        config.unstable.segment_bytes = Some(2 * MIB);
        config.client.value_bytes_max = Some(MIB as usize);
        config.replica.directory.push("data");
    });
    let mut disks = Vec::new();
    for (replica, size) in cluster.replicas.iter().zip(sizes_mib) {
        let disk = Disk(replica.config.replica.directory.parent().unwrap().to_owned());
        fs::create_dir(&disk.0).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}m"), "none"]).arg(&disk.0);
        if !mount.status().is_ok_and(|status| status.success()) {
            quorate_support::skip("no mounts here");
            return None;
        }
        disks.push(disk);
    }
    cluster.start_all();
    cluster.leader();
    Some((cluster, disks))
}

fn client(cluster: &Cluster, node: u16) -> Client {
    Client::new(&cluster.address(node)).timeout(PATIENCE)
}

fn is_disk_low(outcome: &Outcome) -> bool {
    format!("{outcome:?}").contains("OOM command not allowed when disk space is low")
}

/// Pushes jobs until the cluster rejects one for lack of disk space. Returns how many were pushed.
fn fill(client: &mut Client) -> i64 {
    let mut jobs = 0;
    loop {
        match client.call(&[b"RPUSH", b"jobs", &VALUE]) {
            Outcome::Reply(Reply::Integer(count)) => jobs = count,
            outcome => {
                assert!(is_disk_low(&outcome), "after {jobs} jobs: {outcome:?}");
                return jobs;
            }
        }
    }
}

fn wait_for_problem(cluster: &Cluster, node: u16, is_it: impl Fn(&Value) -> bool) {
    cluster.wait("a status", || {
        is_it(&serde_json::to_value(cluster.report(node)?.problem).unwrap()).then_some(())
    });
}

// Rule K15.
#[test]
#[ignore = "very slow"]
fn long_one_small_disk_rejects_data_at_every_replica_and_deletions_end_that() {
    let Some((cluster, _disks)) = start("space-small", [300, 300, 48]) else { return };
    let mut client = client(&cluster, 1);
    client.insist("EVAL return 0");
    let jobs = fill(&mut client);
    assert!(jobs >= 30, "only {jobs} jobs");
    for node in 1..=3 {
        wait_for_problem(&cluster, node, |it| it["kind"] == "disk_low" && it["node"] == 3);
    }

    // These reach the log before they are refused, and together exceed the small disk.
    let script = b"return redis.call('rpush', 'jobs', ARGV[1])";
    assert!(is_disk_low(&client.call(&[b"EVAL", script, b"0", &VALUE])));
    for _ in 0..300 {
        client.reply("MULTI");
        client.call(&[b"RPUSH", b"jobs", &VALUE]);
        assert!(is_disk_low(&client.words("EXEC")));
    }
    // A plain command does not.
    let before = cluster.converged().counters.commands_applied;
    (0..100).for_each(|_| assert!(is_disk_low(&client.call(&[b"SET", b"key", &VALUE]))));
    assert!(cluster.converged().counters.commands_applied < before + 100);

    assert_eq!(client.reply("LLEN jobs"), Reply::Integer(jobs));
    ran(&["checkpoint", &cluster.address(3)], 0);
    assert_eq!(client.reply("LPOP jobs"), Reply::Bulk(Some(VALUE.into())));
    ran(&["backup", &cluster.address(3), &text(&cluster.root.path().join("backup"))], 0);

    assert_eq!(client.reply("DEL jobs"), Reply::Integer(1));
    (1..=3).for_each(|node| wait_for_problem(&cluster, node, |problem| problem.is_null()));
    assert!(fill(&mut self::client(&cluster, 2)) >= 30);
    cluster.converged();
    assert_eq!(cluster.report(3).unwrap().checkpoints.failed, 0);
}

#[test]
#[ignore = "very slow"]
fn long_a_small_disk_limits_the_data_while_its_replica_is_down_until_that_is_removed() {
    let Some((mut cluster, _disks)) = start("space-absent", [300, 300, 48]) else { return };
    let mut client = client(&cluster, 1);
    client.insist("EVAL return 0");
    let jobs = fill(&mut client);
    cluster.kill(3);
    client.insist("DEL jobs");
    std::thread::sleep(Duration::from_millis(quorate_store::DISK_LIMIT_LIFETIME_MS + 1_000));
    assert!(fill(&mut client) < 2 * jobs);

    assert!(cluster.member(&["remove", "3"]).status.success());
    wait_for_problem(&cluster, 1, |it| it["kind"] != "disk_low");
    assert!(fill(&mut client) > 2 * jobs);
}

#[test]
#[ignore = "very slow"]
fn long_neither_scripts_nor_one_large_step_fill_the_disks() {
    let Some((cluster, _disks)) = start("space-hard-limit", [48, 48, 48]) else { return };
    let mut client = client(&cluster, 1);
    client.insist("EVAL return 0");
    // The disks have reported their limits.
    fill(&mut client);
    assert_eq!(client.reply("DEL jobs"), Reply::Integer(1));

    let script = b"for key = 1, 4 do redis.call('setrange', key, 4000000, 'x') end";
    assert!(is_disk_low(&client.call(&[b"EVAL", script, b"0"])));
    client.reply("MULTI");
    (1..=4).for_each(|key| drop(client.reply(&format!("SETBIT {key} 32000000 1"))));
    assert!(is_disk_low(&client.words("EXEC")));
    assert_eq!(client.reply("DBSIZE"), Reply::Integer(0));

    for number in 0..300 {
        let source = [format!("return {number} --").as_bytes(), &VALUE].concat();
        let outcome = client.call(&[b"SCRIPT", b"LOAD", &source]);
        assert!(matches!(outcome, Outcome::Reply(Reply::Bulk(_))), "{number}: {outcome:?}");
    }
    assert!(fill(&mut client) >= 25);
    ran(&["backup", &cluster.address(3), &text(&cluster.root.path().join("backup"))], 0);
    assert_eq!(cluster.report(3).unwrap().checkpoints.failed, 0);
}

// Rule K15.
#[test]
#[ignore = "very slow"]
fn long_messages_do_not_fill_the_disks_while_the_leader_changes() {
    let Some((cluster, _disks)) = start("space-messages", [64, 64, 64]) else { return };
    fill(&mut client(&cluster, 1));
    let large = vec![b'm'; MIB as usize];
    let end = Instant::now() + Duration::from_secs(8);
    std::thread::scope(|scope| {
        for node in [1, 2, 3, 1, 2, 3] {
            let (mut client, large) = (client(&cluster, node), &large);
            scope.spawn(move || {
                while Instant::now() < end {
                    client.call(&[b"PUBLISH", b"channel", large]);
                }
            });
        }
        while Instant::now() < end {
            (1..=3).for_each(|node| drop(client(&cluster, node).words("QUORATE TRANSFER")));
            std::thread::sleep(Duration::from_millis(100));
        }
    });

    assert_eq!(client(&cluster, 1).insist("DEL none"), Reply::Integer(0));
    ran(&["backup", &cluster.address(3), &text(&cluster.root.path().join("backup"))], 0);
    assert!((1..=3).all(|node| cluster.report(node).unwrap().checkpoints.failed == 0));
}

#[test]
#[ignore = "very slow"]
fn long_other_files_limit_the_data_only_on_the_disks_of_a_majority() {
    let Some((cluster, disks)) = start("space-other-files", [100, 100, 100]) else { return };
    let mut client = client(&cluster, 1);
    (0..20).for_each(|_| assert!(client.call(&[b"RPUSH", b"jobs", &VALUE]).is_integer()));
    let ballast = |node: usize| disks[node - 1].0.join("ballast");
    let crowd = |node| fs::write(ballast(node), vec![0; 80 * MIB as usize]).unwrap();

    crowd(3);
    wait_for_problem(&cluster, 3, |it| it["kind"] == "disk_too_small");
    assert!(client.reply("SET key value").is_ok());

    crowd(2);
    cluster.wait("a rejection", || is_disk_low(&client.words("SET key value")).then_some(()));
    assert_eq!(client.reply("DEL key"), Reply::Integer(1));

    fs::remove_file(ballast(2)).unwrap();
    cluster.wait("a write", || client.words("SET key value").is_ok().then_some(()));
}

#[test]
#[ignore = "needs mounts"]
fn overlay_that_ignores_fsync_is_refused() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for name in ["lower", "upper", "work", "mounted"] {
        fs::create_dir(root.path().join(name)).unwrap();
    }
    let disk = Disk(root.path().join("mounted"));
    let mut mount = Command::new("mount");
    mount.args(["-t", "overlay", "-o", "lowerdir=lower,upperdir=upper,workdir=work,volatile"]);
    mount.args(["none", "mounted"]).current_dir(root.path());
    if !mount.status().is_ok_and(|status| status.success()) {
        return quorate_support::skip("no overlay mounts here");
    }
    let opened = quorate_pmem_log::open_medium(StorageBackend::File, &disk.0.join("log"));
    let error = opened.expect_err("it is refused").to_string();
    assert!(error.contains("ignores fsync"), "{error}");
}
