//! Tests `quorate backup` and `quorate restore`. A backup must contain every acknowledged write,
//! and a partial one must never be used.

use crate::process::client::{Client, Reply};
use crate::process::{Cluster, QUORATE, quorate};
use crate::process_monitoring::{get, start_with_endpoints};
use quorate::status::{Problem, Status};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(crate) fn ran(arguments: &[&str], code: i32) -> String {
    let output = quorate(arguments);
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(!text.contains("panicked"), "{text}");
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
    text
}

pub(crate) fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Writes numbered keys to the leader until `stop`. Returns the thread.
fn write(address: &str, acknowledged: &Arc<AtomicU64>, stop: &Arc<AtomicBool>) -> Writer {
    let mut client = Client::new(address);
    let count = Arc::clone(acknowledged);
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            let number = count.load(Ordering::Relaxed);
            assert!(client.insist(&format!("SET key-{number} {number}")).is_ok());
            count.store(number + 1, Ordering::Relaxed);
        }
    })
}

type Writer = std::thread::JoinHandle<()>;

#[test]
#[ignore = "very slow"]
fn long_backup_contains_all_earlier_writes_and_becomes_a_new_cluster() {
    let mut cluster = Cluster::start("backup", "file");
    let leader = cluster.leader();
    let follower = cluster.follower(&[]);
    let mut client = Client::new(&cluster.address(leader));
    assert!(client.insist("SET soon gone PX 1000").is_ok());
    assert!(client.insist("SET later there EX 100000").is_ok());

    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let writer = write(&cluster.address(leader), &acknowledged, &stop);
    cluster.wait("some writes", || (acknowledged.load(Ordering::Relaxed) > 200).then_some(()));

    let before = acknowledged.load(Ordering::Relaxed);
    let file = cluster.root.path().join("backup");
    let printed = ran(&["backup", &cluster.address(follower), &text(&file)], 0);
    stop.store(true, Ordering::Relaxed);
    writer.join().expect("all writes are acknowledged");
    assert!(printed.contains("all writes up to slot"), "{printed}");
    let old = cluster.report(follower).and_then(|report| report.cluster);
    cluster.kill_all();

    // Without a quorum there is no backup, and the previous one remains.
    cluster.restart(follower);
    cluster.wait("its answer", || cluster.report(follower));
    let printed = ran(&["backup", &cluster.address(follower), &text(&file)], 2);
    assert!(printed.contains("no leader"), "{printed}");
    cluster.kill(follower);

    // One replica has the state. The others join it with empty directories.
    for replica in &cluster.replicas {
        fs::remove_dir_all(&replica.config.replica.directory).expect("it is there");
    }
    let config = text(&cluster.replica(2).file);
    let printed = ran(&["restore", &text(&file), "--config", &config], 0);
    assert!(printed.contains("start all replicas"), "{printed}");
    let printed = ran(&["restore", &text(&file), "--config", &config], 2);
    assert!(printed.contains("already contains a log"), "{printed}");
    assert!(printed.contains("`directory` under [replica]"), "{printed}");
    cluster.start_all();
    cluster.init();
    assert!(Client::new(&cluster.address(2)).insist("SET first write").is_ok());
    cluster.kill(2);
    assert_eq!(
        Client::new(&cluster.address(cluster.leader())).insist("GET first"),
        Reply::text("write")
    );
    cluster.restart(2);

    let report = cluster.converged();
    assert!(report.cluster.is_some() && report.cluster != old, "{report:?}");
    assert!(cluster.reports().iter().flatten().all(|report| report.checkpoints.failed == 0));
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        for number in 0..before {
            let reply = client.insist(&format!("GET key-{number}"));
            assert_eq!(reply, Reply::text(&number.to_string()), "key {number} of {before}");
        }
        assert_eq!(client.insist("GET soon"), Reply::Bulk(None), "it has expired");
        assert_eq!(client.insist("GET later"), Reply::text("there"));
    }
    assert!(Client::new(&cluster.address(1)).insist("SET after restore").is_ok());
}

#[test]
fn incomplete_backup_is_rejected_and_leaves_nothing() {
    let cluster = Cluster::start("backup-cut", "memory");
    assert!(Client::new(&cluster.address(1)).insist("SET key value").is_ok());
    let root = cluster.root.path();
    let file = root.join("backup");
    ran(&["backup", &cluster.address(1), &text(&file)], 0);

    let bytes = fs::read(&file).expect("the backup");
    let cut: PathBuf = root.join("cut");
    fs::write(&cut, &bytes[..bytes.len() - 1]).expect("a file");
    let directory = root.join("new").join("cluster");
    let printed = ran(&["restore", &text(&cut), "--dir", &text(&directory)], 2);
    assert!(printed.contains("the backup is incomplete"), "{printed}");
    let printed = ran(&["restore", &text(root), "--dir", &text(&directory)], 2);
    assert!(printed.contains(&format!("cannot read {}: Is a directory", text(root))), "{printed}");
    assert!(!root.join("new").exists(), "it was created for the restore");

    ran(&["restore", &text(&file), "--dir", &text(&directory)], 0);
    let printed = ran(&["restore", &text(&file), "--dir", &text(&directory)], 2);
    assert!(printed.contains("there is already a cluster in"), "{printed}");
}

#[test]
fn backup_skips_a_stopped_replica_and_records_only_a_stored_backup() {
    let (mut cluster, endpoints) = start_with_endpoints("backup-any");
    let stopped = cluster.follower(&[]);
    let follower = cluster.follower(&[stopped]);
    assert!(Client::new(&cluster.address(follower)).insist("SET key value").is_ok());
    cluster.kill(stopped);
    let has_succeeded = || {
        let (_, page) = get(&endpoints[usize::from(follower) - 1], "/metrics");
        let line = page.lines().find(|line| line.starts_with("quorate_backup_last_success"));
        !line.expect("the metric").ends_with(" 0")
    };

    // The replica sends all of this backup, but it is not stored.
    let printed = ran(&["backup", &cluster.address(follower), "/dev/full"], 2);
    assert!(printed.contains("No space left") && !has_succeeded(), "{printed}");
    assert!(!printed.contains("cannot back up from"), "{printed}");
    let printed = ran(&["backup", &cluster.address(follower)], 2);
    assert!(printed.contains("looks like an address"), "{printed}");
    let printed = ran(&["backup", "nightly.backup", &cluster.address(follower)], 2);
    assert!(printed.contains("put the address first"), "{printed}");
    let printed = ran(&["backup", &cluster.address(follower), "."], 2);
    assert!(printed.contains("add a file name"), "{printed}");

    let file = text(&cluster.root.path().join("backup"));
    let list = [stopped, follower].map(|node| cluster.address(node)).join(",");
    ran(&["backup", &list, &file], 0);
    assert!(has_succeeded());
    ran(&["backup", "--addr", &list, &file], 0);

    let config = text(&cluster.replica(1).file);
    let directory = text(&cluster.root.path().join("restored"));
    let pipeline = r#""$0" backup --config "$1" - | "$0" restore - --dir "$2""#;
    let output = Command::new("sh").args(["-c", pipeline, QUORATE, &config, &directory]).output();
    let output = output.expect("a shell");
    assert!(String::from_utf8_lossy(&output.stdout).contains("restored 1 key as of"), "{output:?}");
}

// Rule N8.
#[test]
#[ignore = "slow"]
fn a_restore_on_every_replica_gives_one_cluster() {
    let mut cluster = Cluster::start("restore-all", "file");
    let files = ["older", "newer"].map(|name| text(&cluster.root.path().join(name)));
    let mut client = Client::new(&cluster.address(cluster.leader()));
    for (file, value) in files.iter().zip(["older", "newer"]) {
        assert!(client.insist(&format!("SET key {value}")).is_ok());
        ran(&["backup", &cluster.address(1), file], 0);
    }
    assert!(client.insist("SET key lost").is_ok());
    let restore = |cluster: &mut Cluster, node: u16, file: &str| {
        cluster.kill(node);
        fs::remove_dir_all(&cluster.replica(node).config.replica.directory).expect("it is there");
        ran(&["restore", file, "--config", &text(&cluster.replica(node).file)], 0);
    };

    for (node, file) in [(1, 1), (2, 1), (3, 0)] {
        restore(&mut cluster, node, &files[file]);
    }
    cluster.start_all();
    let refuses = |report: &Status| matches!(report.problem, Some(Problem::BackupsDiffer { .. }));
    cluster.wait("a rejection", || cluster.report(1).filter(refuses));
    assert!(cluster.reports().iter().flatten().all(|report| report.cluster.is_none()));

    restore(&mut cluster, 3, &files[1]);
    cluster.restart(3);
    cluster.init();
    cluster.converged();
    assert_eq!(Client::new(&cluster.address(3)).insist("GET key"), Reply::text("newer"));
    assert!(Client::new(&cluster.address(1)).insist("SET key after").is_ok());
    assert_eq!(Client::new(&cluster.address(2)).insist("GET key"), Reply::text("after"));
}

#[test]
#[ignore = "slow"]
fn rdb_file_becomes_a_new_cluster_unless_it_is_corrupt() {
    let old = Cluster::start("export", "file");
    let mut client = Client::new(&old.address(1));
    for command in ["SET later there EX 100000", "RPUSH jobs a b", "MOVE jobs 7"] {
        client.insist(command);
    }
    // What Redis stores for `GEOADD places 13.361389 38.115556 Palermo` and `PFADD visitors`.
    client.insist("ZADD places 3479099956230698 Palermo");
    client.insist("ZADD delayed 1801404300250 job");
    let empty_hyperloglog = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff";
    assert!(client.call(&[b"SET", b"visitors", empty_hyperloglog]).is_ok());
    let path = old.root.path().join("dump.rdb");
    ran(&["backup", "--rdb", &old.address(1), &text(&path)], 0);

    let mut cluster = Cluster::prepare("import", "file", |_| {});
    let replica = cluster.replica(1);
    let directory = replica.config.replica.directory.clone();
    let configs = [1, 2].map(|node| {
        let replica = cluster.replica(node);
        fs::write(&replica.file, toml::to_string(&replica.config).unwrap()).unwrap();
        text(&replica.file)
    });
    let restore = |config: &str, code| ran(&["restore", &text(&path), "--config", config], code);
    let file = fs::read(&path).unwrap();
    fs::write(&path, &file[..file.len() - 1]).unwrap();
    assert!(restore(&configs[0], 2).contains("corrupt"));
    assert_eq!(fs::read_dir(directory).into_iter().flatten().count(), 0);

    // Two machines import the file, and the third starts empty.
    fs::write(&path, file).unwrap();
    for printed in configs.iter().map(|config| restore(config, 0)) {
        for part in ["imported 5 keys", "1 key is a HyperLogLog", "1 key looks like a geo index"] {
            assert!(printed.contains(part), "{printed}");
        }
    }
    cluster.start_all();
    let mut client = Client::new(&cluster.address(3));
    assert!(matches!(client.insist("TTL later"), Reply::Integer(90_000..=100_000)));
    client.insist("SELECT 7");
    assert_eq!(client.insist("LPOP jobs"), Reply::text("a"));
    cluster.converged();
}
