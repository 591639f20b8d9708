//! Tests files that change while their replica is stopped, and replicas whose state has diverged.

use crate::process::Cluster;
use crate::process::client::{Client, Outcome, Reply};
use crate::process_backup::{ran, text};
use quorate::status::{Problem, Status};
use std::fs::{self, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const FIRST_SEGMENT: &str = "segment-0000000000000001";

fn directory(cluster: &mut Cluster, node: u16) -> PathBuf {
    cluster.replica(node).config.replica.directory.clone()
}

fn write(cluster: &Cluster, keys: Range<u32>) {
    let mut client = Client::new(&cluster.address(cluster.leader()));
    for key in keys {
        assert!(client.insist(&format!("SET key-{key} value-{key}.")).is_ok());
    }
}

fn assert_present(cluster: &Cluster, keys: Range<u32>) {
    for node in 1..=3 {
        let mut client = Client::new(&cluster.address(node));
        for key in keys.clone() {
            let value = Reply::text(&format!("value-{key}."));
            assert_eq!(client.insist(&format!("GET key-{key}")), value, "at replica {node}");
        }
    }
}

fn report_that(cluster: &Cluster, node: u16, holds: impl Fn(&Status) -> bool) -> Status {
    cluster.wait("the expected status", || cluster.report(node).filter(&holds))
}

/// The offset of a key's value in a segment. An election can write an entry again, and then only
/// the last copy counts.
fn offset_of(segment: &Path, key: u32) -> u64 {
    let value = format!("value-{key}.");
    let bytes = fs::read(segment).unwrap();
    bytes.windows(value.len()).rposition(|found| found == value.as_bytes()).unwrap() as u64
}

/// Only replica 2 and the leader have the last writes, and then replica 2's log loses them.
fn loses_its_end(name: &str, corruption: impl Fn(&Path)) {
    let mut cluster = Cluster::start(name, "file");
    write(&cluster, 0..10);
    cluster.converged();
    cluster.kill(3);
    write(&cluster, 10..30);
    cluster.kill_all();
    corruption(&directory(&mut cluster, 2).join(FIRST_SEGMENT));

    cluster.restart(2);
    cluster.restart(3);
    let report = report_that(&cluster, 2, |report| report.cluster.is_some());
    assert!(!report.votes, "{report:?}");
    cluster.restart(1);
    report_that(&cluster, 2, |report| report.votes);
    assert_present(&cluster, 0..30);
}

// Rule A8.
#[test]
#[ignore = "slow"]
fn a_short_segment_loses_no_write() {
    loses_its_end("storage-short", |segment| {
        let length = offset_of(segment, 15) / 4096 * 4096;
        OpenOptions::new().write(true).open(segment).unwrap().set_len(length).unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_missing_segment_loses_no_write() {
    loses_its_end("storage-missing", |segment| fs::remove_file(segment).unwrap());
}

// Rule A10.
#[test]
#[ignore = "slow"]
fn replicas_that_are_all_corrupted_repair_each_other() {
    let mut cluster = Cluster::start("storage-all", "file");
    write(&cluster, 0..40);
    cluster.converged();
    cluster.kill_all();
    for node in 1..=3 {
        let segment = directory(&mut cluster, node).join(FIRST_SEGMENT);
        let offset = offset_of(&segment, 10 * u32::from(node));
        OpenOptions::new().write(true).open(segment).unwrap().write_all_at(b"?", offset).unwrap();
    }
    cluster.start_all();
    (1..=3).for_each(|node| drop(report_that(&cluster, node, |report| report.votes)));
    assert_present(&cluster, 0..40);
}

// Rule A11.
#[test]
#[ignore = "slow"]
fn a_rolled_back_directory_loses_its_vote() {
    let mut cluster = Cluster::start("storage-rollback", "file");
    write(&cluster, 0..10);
    let node = cluster.follower(&[]);
    let current = directory(&mut cluster, node);
    let copy = cluster.root.path().join("copy");
    cluster.kill(node);
    fs::create_dir(&copy).unwrap();
    for file in fs::read_dir(&current).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), copy.join(file.file_name())).unwrap();
    }
    cluster.restart(node);
    write(&cluster, 10..20);
    cluster.converged();
    write(&cluster, 20..30);
    cluster.kill(node);

    fs::remove_dir_all(&current).unwrap();
    fs::rename(&copy, &current).unwrap();
    cluster.restart(node);
    let is_noticed = |report: &Status| matches!(report.problem, Some(Problem::RolledBack { .. }));
    assert!(!report_that(&cluster, node, is_noticed).votes);
    cluster.converged();
    let number = node.to_string();
    assert!(cluster.member(&["replace", &number, &number]).status.success());
    report_that(&cluster, node, |report| report.votes);
    assert_present(&cluster, 0..30);
}

// Rules D1 to D3.
#[test]
#[ignore = "slow"]
fn a_replica_that_differs_stops_serving_until_it_is_rebuilt() {
    let mut cluster = Cluster::start("storage-diverged", "file");
    // The slot that activates the protocol has no command to skip.
    report_that(&cluster, 3, |report| report.protocol > 1);
    write(&cluster, 0..5);
    let slot = cluster.converged().applied_slot.to_string();
    write(&cluster, 5..10);
    cluster.converged();
    cluster.kill(3);
    ran(&["log", "skip", &text(&directory(&mut cluster, 3)), &slot, "--accept-loss"], 0);
    cluster.restart(3);

    let report = report_that(&cluster, 3, |report| report.diverged);
    assert!(
        matches!(report.problem, Some(Problem::Diverged { can_rebuild: true, .. })),
        "{report:?}"
    );
    let rejection = Client::new(&cluster.address(3)).words("GET key-4");
    assert!(
        matches!(&rejection, Outcome::Rejected(text) if text.contains("differs")),
        "{rejection:?}"
    );
    ran(&["rebuild", &cluster.address(1)], 2);

    // The replica remembers that it has diverged, even without a majority to compare with.
    cluster.kill(2);
    cluster.kill(3);
    cluster.restart(3);
    assert!(report_that(&cluster, 3, |report| report.applied_slot.0 > 5).diverged);
    cluster.restart(2);

    ran(&["rebuild", &cluster.address(3)], 0);
    assert_present(&cluster, 0..10);
    cluster.kill(3);
    cluster.restart(3);
    assert_present(&cluster, 0..10);
}
