//! Faults of persistent memory. These tests fill `/dev/pmem0` and add bad blocks to it, so only
//! `.ci/soft-roce dax` runs them, in a virtual machine.

use crate::support::*;
use quorate_consensus::{Incarnation, NodeId, Slot};
use quorate_pmem_log::{Log, LogOptions, Record, Recovered, StorageBackend};
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

fn open(directory: &Path) -> (Log, Recovered) {
    let options = LogOptions {
        directory: directory.into(),
        medium: StorageBackend::Dax,
        node: NodeId(1),
        segment_bytes: 64 << 10,
    };
    let (log, recovered) = Log::open(&options, Incarnation(7), Arc::new(|| {})).unwrap();
    log.prefault();
    (log, recovered)
}

fn append(log: &mut Log, slots: impl IntoIterator<Item = u64>) {
    for slot in slots {
        log.append(&Record::Entry(entry(slot, 1, 3000)), Slot(slot - 1)).unwrap();
        log.wait_durable(log.appended()).unwrap();
    }
}

/// Adds a sector of this page to the kernel's list of bad blocks.
fn poison(file: &Path, page: u64) {
    let output = Command::new("filefrag").arg("-v").arg(file).output().unwrap();
    let block = String::from_utf8_lossy(&output.stdout).lines().find_map(|extent| {
        let numbers: Vec<u64> =
            extent.split([':', '.']).filter_map(|it| it.trim().parse().ok()).collect();
        let [_, first, last, physical, ..] = numbers[..] else { return None };
        (first..=last).contains(&page).then(|| physical + page - first)
    });
    fs::write("/sys/block/pmem0/badblocks", format!("{} 1\n", block.unwrap() * 8)).unwrap();
    fs::read(file).expect_err("the block is bad");
}

#[test]
#[ignore = "needs a disposable /dev/pmem0"]
fn a_full_device_does_not_prevent_a_restart() {
    let directory = directory_for(StorageBackend::Dax);
    append(&mut open(directory.path()).0, 1..=30);
    let mut ballast = tempfile::tempfile_in(directory.path()).unwrap();
    for bytes in [1 << 20, 4096] {
        while ballast.write_all(&vec![1; bytes]).is_ok() {}
    }

    let (mut log, _) = open(directory.path());
    append(&mut log, [31]);
    assert_eq!(read_all(&log, 1).len(), 31);
}

#[test]
#[ignore = "needs a disposable /dev/pmem0"]
fn bad_blocks_are_reported_and_never_accessed_through_a_mapping() {
    for (name, page, is_loss) in [
        ("segment-0000000000000001", 3, true),
        ("segment-0000000000000002", 2, true),
        ("segment-0000000000000002", 14, true),
        ("spare-", 0, false),
        ("spare-", 5, false),
        ("superblock", 0, false),
        ("superblock", 15, false),
    ] {
        let directory = directory_for(StorageBackend::Dax);
        append(&mut open(directory.path()).0, 1..=30);
        drop(open(directory.path()));
        let mut files = fs::read_dir(directory.path()).unwrap().map(Result::unwrap);
        let file = files.find(|file| file.file_name().to_string_lossy().starts_with(name));
        poison(&file.unwrap().path(), page);

        let (mut log, recovered) = open(directory.path());
        assert_eq!(!recovered.corrupted.is_empty(), is_loss, "{name} {page}: {recovered:?}");

        // Repair the log, and continue until every file would have been reused.
        append(&mut log, 1..=30);
        log.mark_repaired(Slot(30)).unwrap();
        for slot in 31..=200 {
            append(&mut log, [slot]);
            log.trim(Slot(slot - 10)).unwrap();
        }
        drop(log);
        let (log, recovered) = open(directory.path());
        assert!(recovered.corrupted.is_empty(), "{name} {page}: {recovered:?}");
        assert_eq!(read_all(&log, 191).len(), 10);
    }
}
