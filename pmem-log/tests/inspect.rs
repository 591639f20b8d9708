//! Offline inspection, and fixtures of each format version, which must remain readable.

use crate::support::*;
use quorate_consensus::{Incarnation, Slot, Value};
use quorate_pmem_log::{
    Boot, End, Log, LogOptions, Lsn, MappedMedium, Medium, OpenError, Record, Recovered,
    StorageBackend, export, inspect, open_medium, truncation, verify,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

const FIXTURE_SEGMENT: u64 = 16 << 10;
/// All format versions and their media.
const FIXTURES: [(u32, &[StorageBackend]); 1] =
    [(5, &[StorageBackend::File, StorageBackend::Emulated])];
/// The boot ID in the fixtures.
const FIXTURE_BOOT: Boot = Boot(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);

fn disk() -> TempDir {
    directory_for(StorageBackend::File)
}

fn open_at(directory: &Path, kind: StorageBackend) -> Log {
    open_in(directory, kind, FIXTURE_BOOT).0
}

fn open_in(directory: &Path, kind: StorageBackend, boot: Boot) -> (Log, Recovered) {
    let medium: Arc<dyn Medium> = match kind {
        StorageBackend::Emulated => Arc::new(MappedMedium::open_in(directory, boot).unwrap()),
        _ => open_medium(kind, directory).unwrap(),
    };
    let options = LogOptions { segment_bytes: FIXTURE_SEGMENT, ..options() };
    Log::open_on(medium, &options, FRESH, Arc::new(|| {})).unwrap()
}

/// The contents of the fixtures: two openings, a promise, slots written twice, a second segment.
fn write_history(directory: &Path, kind: StorageBackend) {
    let mut log = open_at(directory, kind);
    log.set_bootstrap_record("quorate fixture, format 1".into()).unwrap();
    log.append(&Record::Promise(ballot(5)), Slot::ZERO).unwrap();
    for slot in 1..=4 {
        log.append(&Record::Entry(entry(slot, 5, 1900)), Slot(slot - 1)).unwrap();
    }

    log.close().unwrap();
    let mut log = open_at(directory, kind);
    let mut noop = entry(3, 6, 0);
    noop.value = Value::noop();
    log.append(&Record::Entry(noop), Slot(3)).unwrap();
    for slot in 4..=8 {
        log.append(&Record::Entry(entry(slot, 6, 1900)), Slot(4)).unwrap();
    }

    log.append(&Record::Promise(ballot(9)), Slot(5)).unwrap();
    log.close().unwrap();
}

fn check_history(directory: &Path, kind: StorageBackend) {
    let report = verify(directory).unwrap();
    assert!(report.is_whole(), "{report:?}");
    assert_eq!((report.medium, report.openings, &report.end), (kind, 2, &End::Clean));
    assert_eq!((report.records, report.entries), (12, 10));
    assert_eq!((report.promised, report.commit_slot), (ballot(9), Slot(5)));
    assert_eq!(report.slots, Some((Slot(1), Slot(8))));
    let log = open_at(directory, kind);
    let mut expected: Vec<_> = (1..=8).map(|s| entry(s, if s < 3 { 5 } else { 6 }, 1900)).collect();
    expected[2].value = Value::noop();
    assert_eq!(read_all(&log, 1), expected);
}

#[test]
fn inspection_reports_the_contents_and_changes_nothing() {
    for kind in directory_kinds() {
        let directory = directory_for(kind);
        write_history(directory.path(), kind);
        let before = contents(directory.path());
        let mut records = Vec::new();
        let report = inspect(directory.path(), &mut |record| records.push(record.clone())).unwrap();
        assert_eq!(contents(directory.path()), before);
        assert_eq!(records.len() as u64, report.records);
        assert_eq!(report.identity.incarnation, FRESH);
        let slots: Vec<_> = records.iter().map(|record| record.slot.0).collect();
        assert_eq!(slots, [0, 1, 2, 3, 4, 3, 4, 5, 6, 7, 8, 8]);
        assert!(records[0].value_kind.is_none() && records[0].ballot == ballot(5));
        check_history(directory.path(), kind);
    }
}

#[test]
fn verify_reports_the_file_and_offset_of_corruption() {
    let directory = disk();
    write_history(directory.path(), StorageBackend::Emulated);
    let file = directory.path().join("segment-0000000000000001");
    let mut bytes = fs::read(&file).unwrap();
    bytes[3 * HEADER + 700] ^= 1; // In the value of slot 1.
    fs::write(&file, bytes).unwrap();
    let report = verify(directory.path()).unwrap();
    assert!(!report.is_whole());
    assert_eq!(report.corrupted[0].file, file);
    assert_eq!(report.corrupted[0].offset, 2 * HEADER as u64);
    assert_eq!(report.corrupted[0].slots, Some((Slot(1), Slot(1))));
}

#[test]
fn verify_distinguishes_corruption_that_was_repaired() {
    // In the header and in the value of slot 1.
    for offset in [2 * HEADER + 8, 3 * HEADER + 100] {
        let directory = disk();
        write_history(directory.path(), StorageBackend::Emulated);
        let file = directory.path().join("segment-0000000000000001");
        let mut bytes = fs::read(&file).unwrap();
        bytes[offset] ^= 1;
        fs::write(&file, bytes).unwrap();
        assert!(!verify(directory.path()).unwrap().is_whole());

        let mut log = open_at(directory.path(), StorageBackend::Emulated);
        for slot in 1..=8 {
            log.append(&Record::Entry(entry(slot, 9, 40)), Slot::ZERO).unwrap();
        }
        log.close().unwrap();
        let report = verify(directory.path()).unwrap();
        assert!(report.is_whole() && !report.corrupted.is_empty(), "{:?}", report.corrupted);
    }
}

#[test]
fn corruption_is_not_reported_again_after_its_repair() {
    let directory = disk();
    write_history(directory.path(), StorageBackend::Emulated);
    let file = directory.path().join("segment-0000000000000001");
    let mut bytes = fs::read(&file).unwrap();
    // The header of slot 1.
    bytes[2 * HEADER + 8] ^= 1;
    fs::write(&file, bytes).unwrap();
    let open = || open_in(directory.path(), StorageBackend::Emulated, FIXTURE_BOOT);
    let (mut log, recovered) = open();
    assert!(!recovered.corrupted.is_empty());
    for slot in 1..=8 {
        log.append(&Record::Entry(entry(slot, 9, 40)), Slot::ZERO).unwrap();
    }
    log.close().unwrap();

    // The new entries do not prove that no others were lost.
    let (mut log, recovered) = open();
    assert!(!recovered.corrupted.is_empty());
    log.mark_repaired(Slot(8)).unwrap();
    drop(log);
    let (_, recovered) = open();
    assert_eq!((recovered.corrupted, recovered.end_lost), (Vec::new(), false));
}

#[test]
fn inspection_rejects_a_log_in_use_and_other_directories() {
    let directory = disk();
    let refused = verify(directory.path()).unwrap_err();
    assert!(matches!(refused, OpenError::NotALog { .. }), "{refused}");
    let log = open_at(directory.path(), StorageBackend::File);
    let refused = verify(directory.path()).unwrap_err();
    assert!(matches!(refused, OpenError::Locked { holder: Some(_), .. }), "{refused}");
    drop(log);
    verify(directory.path()).unwrap();
    let refused = verify(&directory.path().join("nothing")).unwrap_err();
    assert!(matches!(refused, OpenError::Io { .. }), "{refused}");
}

#[test]
fn a_truncated_segment_file_is_reported_as_corruption() {
    for kind in directory_kinds() {
        for length in [0, 5, 64, 3001, 8200] {
            let directory = directory_for(kind);
            write_history(directory.path(), kind);
            let file = directory.path().join("segment-0000000000000001");

            fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(length).unwrap();
            assert!(!verify(directory.path()).unwrap().is_whole());
            let medium = open_medium(kind, directory.path()).unwrap();
            let (mut log, recovered) =
                Log::open_on(medium, &options(), Incarnation(1), Arc::new(|| {})).unwrap();
            assert!(!recovered.corrupted.is_empty(), "{kind} cut to {length}");
            let lsn = log.append(&Record::Entry(entry(9, 6, 1900)), Slot(5)).unwrap();
            log.wait_durable(lsn).unwrap();
            assert_eq!(read_all(&log, 9), [entry(9, 6, 1900)]);
        }
    }
}

fn contents(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(directory).unwrap();
    let mut files: Vec<_> = files
        .map(|file| file.unwrap())
        .map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap()))
        .collect();
    files.sort();
    files
}

fn fixture(format: u32, kind: StorageBackend) -> PathBuf {
    let name = format!("tests/fixtures/format-{format}-{kind}");
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// A writable copy of a fixture.
fn copy_of_fixture(format: u32, kind: StorageBackend) -> TempDir {
    let directory = directory_for(kind);
    for (name, bytes) in contents(&fixture(format, kind)) {
        fs::write(directory.path().join(name), bytes).unwrap();
    }
    directory
}

#[test]
fn every_format_version_opens() {
    let here = directory_kinds();
    for (format, kinds) in FIXTURES {
        for kind in kinds.iter().filter(|kind| here.contains(kind)) {
            check_history(copy_of_fixture(format, *kind).path(), *kind);
        }
        // Inspection works on any file system.
        for kind in kinds {
            assert!(verify(&fixture(format, *kind)).unwrap().is_whole());
        }
    }
}

#[test]
fn an_emulated_log_is_intact_only_in_its_boot() {
    for (boot, lost_by_reboot) in [(FIXTURE_BOOT, false), (Boot(7), true)] {
        let directory = copy_of_fixture(5, StorageBackend::Emulated);
        let (_, recovered) = open_in(directory.path(), StorageBackend::Emulated, boot);
        assert_eq!(recovered.lost_by_reboot, lost_by_reboot);
    }
}

#[test]
#[ignore = "writes the fixtures of a format version, once"]
fn write_the_fixtures() {
    let Some((format, kinds)) = FIXTURES.last() else { return };
    for kind in directory_kinds().into_iter().filter(|kind| kinds.contains(kind)) {
        let directory = directory_for(kind);
        write_history(directory.path(), kind);
        fs::create_dir_all(fixture(*format, kind)).unwrap();
        for (name, bytes) in contents(directory.path()) {
            if !name.starts_with("spare-") {
                fs::write(fixture(*format, kind).join(name), bytes).unwrap();
            }
        }
    }
}

#[test]
fn export_returns_the_appended_records() {
    let disk = disk();
    write_history(disk.path(), StorageBackend::Emulated);
    let before = contents(disk.path());
    let mut values = 0;
    let mut payload = 0;
    let report = export(disk.path(), &mut |record, value| {
        assert_eq!(quorate_consensus::checksum::of(value), record.value_checksum);
        assert_eq!(value.len(), record.payload_bytes);
        assert!(record.promised >= record.ballot && record.durable <= report_position(record));
        values += u64::from(record.value_kind.is_some());
        payload += value.len() as u64;
    })
    .unwrap();

    assert_eq!((values, payload), (report.entries, report.payload_bytes));
    assert!(values > 0 && report.durable == report.ends_at, "{report:?}");
    assert_eq!(contents(disk.path()), before, "exporting writes nothing");
}

fn report_position(record: &quorate_pmem_log::RecordSummary) -> u64 {
    record.segment * FIXTURE_SEGMENT + record.offset
}

#[test]
fn truncation_predicts_what_opening_removes() {
    for kind in [StorageBackend::Emulated, StorageBackend::File] {
        let disk = disk();
        let mut log = open_at(disk.path(), kind);
        for slot in 1..=3 {
            log.append(&Record::Entry(entry(slot, 1, 100)), Slot::ZERO).unwrap();
        }

        log.wait_durable(Lsn(u64::MAX)).unwrap();
        let sealed = contents(disk.path());
        log.append(&Record::Entry(entry(4, 1, 100)), Slot::ZERO).unwrap();
        log.append(&Record::Entry(entry(5, 1, 100)), Slot::ZERO).unwrap();
        log.wait_durable(Lsn(u64::MAX)).unwrap();
        drop(log);

        // The process crashes before it closes the log. In the last batch only the second record is
        // complete.
        let name = "segment-0000000000000001";

        let (_, superblock) = &sealed[sealed.iter().position(|(n, _)| n == "superblock").unwrap()];
        fs::write(disk.path().join("superblock"), superblock).unwrap();
        let mut segment = fs::read(disk.path().join(name)).unwrap();
        let slot_4 = find_record(&segment, 4);
        segment[slot_4 + HEADER] ^= 1;
        fs::write(disk.path().join(name), &segment).unwrap();
        let before = contents(disk.path());
        let told = truncation(disk.path()).unwrap();
        assert_eq!(contents(disk.path()), before, "reporting writes nothing");
        let cut = told.cut.unwrap();
        assert_eq!((cut.from, cut.file.file_name().unwrap().to_str()), (slot_4 as u64, Some(name)));
        let slots: Vec<_> = cut.records.iter().map(|record| record.slot.0).collect();
        assert_eq!(slots, [4, 5], "{kind}");
        assert!(told.removed.is_empty() && told.report.is_whole());
        let log = open_at(disk.path(), kind);
        let mut entries = Vec::new();
        log.read(Slot(1), usize::MAX, &mut entries).unwrap();
        assert_eq!(entries.len(), 3, "{kind}: opening removes the reported tail");
        drop(log);
        assert_eq!(truncation(disk.path()).unwrap().cut, None, "{kind}: once");
    }
}

/// The offset of a slot's record.
fn find_record(segment: &[u8], slot: u64) -> usize {
    let is_it = |at: &usize| {
        segment[*at..].starts_with(b"QREC") && segment[at + 16..at + 24] == slot.to_le_bytes()
    };
    (HEADER..segment.len() - HEADER).step_by(8).find(is_it).unwrap()
}
