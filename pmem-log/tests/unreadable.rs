//! Devices with unreadable ranges (`EIO`), and mappings that fail (`SIGBUS`).

use crate::support::*;
use quorate_consensus::Slot;
use quorate_pmem_log::{
    Fault, Log, LogError, LogOptions, OpenError, Record, Recovered, StorageBackend, open_medium,
    verify,
};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

const PAGE: u64 = 4096;
const SLOTS: u64 = 60;
const BYTES: usize = 1500;

fn append(log: &mut Log, slot: u64) {
    log.append(&Record::Entry(entry(slot, 1, BYTES)), Slot(slot / 2)).unwrap();
}

/// Writes three segments of entries, all acknowledged, in small batches.
fn written(medium: &Arc<Disk>) -> Log {
    let (mut log, _) = open(medium).unwrap();
    log.append(&Record::Promise(ballot(1)), Slot::ZERO).unwrap();
    for slot in 1..=SLOTS {
        append(&mut log, slot);
        if slot % 3 == 0 {
            log.wait_durable(log.appended()).unwrap();
        }
    }
    log
}

/// Checks that every readable entry is correct and every missing one is reported. Returns the
/// number of missing entries.
fn check(log: &Log, recovered: &Recovered, what: &str) -> u64 {
    let mut missing = 0;
    for slot in 1..=SLOTS {
        let mut out = Vec::new();
        if log.read(Slot(slot), 0, &mut out).is_ok() && !out.is_empty() {
            assert_eq!(out, [entry(slot, 1, BYTES)], "{what}");
            continue;
        }
        missing += 1;
        let told = recovered.corrupted.iter().any(|corruption| match corruption.slots {
            Some((first, last)) => first.0 <= slot && (slot <= last.0 || !corruption.exact),
            None => true,
        });
        assert!(told, "{what}: slot {slot} is missing without a word: {recovered:?}");
    }

    assert!(recovered.promised >= ballot(1), "{what}");
    missing
}

#[test]
#[ignore = "slow"]
fn an_unreadable_range_is_corruption_and_never_a_clean_end() {
    for profile in PROFILES {
        let medium = Disk::new(profile);
        let log = written(&medium);
        let unsealed = medium.copy();
        let end = log.disk_bytes();
        drop(log);
        let segments = medium.segment_names();
        assert!(segments.len() >= 3, "{segments:?} of {end} bytes");
        let mut lost_some = 0;
        for (source, sealed) in [(&unsealed, false), (&medium.copy(), true)] {
            for name in &segments {
                for page in 0..SEGMENT / PAGE {
                    let what = format!("{profile:?}, sealed: {sealed}, {name}, page {page}");
                    let device = source.copy();
                    let range = page * PAGE..(page + 1) * PAGE;
                    let used = device.area(name).image()[range.start as usize..range.end as usize]
                        .iter()
                        .any(|byte| *byte != 0);
                    device.area(name).lose(range);
                    let (log, recovered) = open(&device).unwrap();
                    let missing = check(&log, &recovered, &what);
                    // Each used page contains a part of a record, except a page with a segment
                    // header only: its loss has no effect.
                    let header_alone = page == 0 && profile.alignment == PAGE;
                    assert!(missing > 0 || !used || header_alone, "{what}");
                    lost_some += u64::from(missing > 0);
                    // When the page is readable again, it must not hide records that were written
                    // since.
                    let mut log = log;
                    let newer = entry(SLOTS + 1, 2, 40);
                    log.append(&Record::Entry(newer.clone()), Slot(1)).unwrap();
                    log.close().unwrap();
                    let (log, again) = open(&device.copy()).unwrap();
                    check(&log, &again, &what);
                    let mut out = Vec::new();
                    log.read(newer.slot, 0, &mut out).unwrap();
                    assert_eq!(out, [newer], "{what}");
                }
            }
        }

        assert!(lost_some > 20, "void: {lost_some}");
    }
}

/// The last written page is unreadable: no later record can prove that it had been acknowledged.
#[test]
fn an_unreadable_tail_is_not_truncated_and_the_end_is_reported_lost() {
    for profile in PROFILES {
        let medium = Disk::new(profile);
        let log = written(&medium);
        let device = medium.copy();

        drop(log);
        let name = device.segment_names().pop().unwrap();
        let image = device.area(&name).image();
        let last = image.iter().rposition(|byte| *byte != 0).unwrap() as u64 / PAGE;
        device.area(&name).lose(last * PAGE..(last + 1) * PAGE);
        let (log, recovered) = open(&device).unwrap();
        assert!(check(&log, &recovered, "the end") > 0);
        assert!(recovered.end_lost, "{recovered:?}");
        let named =
            |corruption: &quorate_pmem_log::Corruption| corruption.what.contains("cannot read");
        assert!(recovered.corrupted.iter().any(named), "{recovered:?}");
    }
}

#[test]
fn one_unreadable_superblock_copy_is_tolerated_and_two_are_not() {
    let medium = Disk::new(GROUPED);
    drop(written(&medium));
    for copy in [0, 32 << 10] {
        let device = medium.copy();
        device.area("superblock").lose(copy..copy + 1);
        let (log, recovered) = open(&device).unwrap();
        assert_eq!(check(&log, &recovered, "a copy"), 0);
    }
    let device = medium.copy();
    device.area("superblock").lose(0..64 << 10);
    let refused = open(&device).map(|_| ()).unwrap_err();
    assert!(matches!(refused, OpenError::SuperblockCorrupt { .. }), "{refused}");
}

#[test]
fn a_failed_read_of_an_open_log_is_an_error() {
    for profile in PROFILES {
        let medium = Disk::new(profile);
        let log = written(&medium);
        let name = medium.segment_names().remove(0);
        medium.area(&name).lose(0..SEGMENT);
        let mut out = Vec::new();
        let failed = log.read(Slot(1), usize::MAX, &mut out).unwrap_err();
        assert!(matches!(&failed, LogError::Unreadable { what } if what.contains("os error 5")));
        assert_eq!((failed.fault(), out.len()), (Fault::Device, 0));
        let mut out = Vec::new();
        log.read(Slot(SLOTS), usize::MAX, &mut out).unwrap();
        assert_eq!(out, [entry(SLOTS, 1, BYTES)], "what is elsewhere can be read");
    }
}

const CHILD: &str = "QUORATE_TEST_MAPPED_CHILD";

fn open_mapped(directory: &Path) -> (Log, Recovered) {
    let options = LogOptions { segment_bytes: 1 << 20, ..options() };
    let medium = open_medium(StorageBackend::Emulated, directory).unwrap();
    Log::open_on(medium, &options, FRESH, Arc::new(|| {})).unwrap()
}

/// The child process of the next test. It appends for each line of input, and prints the durable
/// slot.
#[test]
fn child_with_a_truncated_mapping() {
    let Some(directory) = std::env::var_os(CHILD) else { return };
    let (mut log, _) = open_mapped(Path::new(&directory));
    for (slot, line) in (1..).zip(std::io::stdin().lines()) {
        line.unwrap();
        append(&mut log, slot);
        log.wait_durable(log.appended()).unwrap();
        println!("\ndurable {slot}");
        std::io::stdout().flush().unwrap();
    }
}

/// The kernel kills a process with a signal if a mapped page cannot be read, or if the mapped file
/// was truncated. This happens before the process can acknowledge a record.
#[test]
fn a_truncated_mapping_kills_the_process_before_it_acknowledges() {
    let directory = directory_for(StorageBackend::Emulated);
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture", "unreadable::child_with_a_truncated_mapping"])
        .env(CHILD, directory.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut orders = child.stdin.take().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    for slot in 1..=3 {
        writeln!(orders, "append").unwrap();
        let told = format!("durable {slot}");
        assert!(said.any(|line| line == told), "{told}");
    }

    let segment = directory.path().join("segment-0000000000000001");
    std::fs::OpenOptions::new().write(true).open(segment).unwrap().set_len(PAGE).unwrap();

    // Records in the remaining part are accepted. After that the process is killed.
    for _ in 0..3 {
        let _ = writeln!(orders, "append");
    }

    let later: Vec<_> = said.filter(|line| line.starts_with("durable")).collect();
    let ended = child.wait().unwrap();
    const SIGBUS: i32 = 7;
    assert_eq!(ended.signal(), Some(SIGBUS), "{ended}, {later:?}");
    assert_eq!(later, [""; 0], "nothing that is not there is acknowledged");

    // Inspection reports a short file, without a signal.
    let report = verify(directory.path()).unwrap();
    assert!(report.records <= 3, "{report:?}");
}
