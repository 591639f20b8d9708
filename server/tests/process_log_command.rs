//! Tests `quorate log` on logs that are intact, torn, corrupt or lost in a reboot, and checks that
//! it never modifies them.

use crate::process::{Directory, quorate};
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{
    Boot, CheckpointId, CheckpointStore, Log, LogOptions, MappedMedium, Medium, Record,
    StorageBackend, open_medium,
};
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

const SEGMENT_BYTES: u64 = 64 << 10;
const FIRST_SEGMENT: &str = "segment-0000000000000001";
/// Alignment of a batch in a segment.
const PAGE: usize = 4096;

fn write(medium: Arc<dyn Medium>, records: &[Record]) -> Log {
    let options = LogOptions {
        directory: PathBuf::new(),
        medium: StorageBackend::File,
        node: NodeId(3),
        segment_bytes: SEGMENT_BYTES,
    };
    let opened = Log::open_on(medium, &options, Incarnation(0xfeed), Arc::new(|| {}));
    let (mut log, _) = opened.expect("a log opens");
    for record in records {
        let lsn = log.append(record, Slot::ZERO).expect("disk space");
        log.wait_durable(lsn).expect("the disk works");
    }
    log
}

const BALLOT: Ballot = Ballot { round: 7, node: NodeId(3) };

fn records(last: u64) -> Vec<Record> {
    let entry = |slot: u64| {
        let bytes: bytes::Bytes = format!("value {slot}").into_bytes().into();
        let value = Value::new(ValueKind::Commands, bytes);
        Record::Entry(Entry { slot: Slot(slot), ballot: BALLOT, value })
    };
    [Record::Promise(BALLOT)].into_iter().chain((1..=last).map(entry)).collect()
}

fn image(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(directory).expect("it is there").map(|file| file.expect("a file"));
    files.map(|file| (file.path(), fs::read(file.path()).expect("it reads"))).collect()
}

fn log(command: &str, directory: &Path) -> (Output, String) {
    let before = image(directory);
    let output = quorate(&["log", command, &directory.to_string_lossy()]);
    assert_eq!(image(directory), before, "looking changes nothing");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    (output, printed)
}

/// A log with `file` storage, closed or as after a crash.
fn on_file(root: &Directory, last: u64, closes: bool) -> PathBuf {
    let directory = root.path().join("log");
    let log = write(open_medium(StorageBackend::File, &directory).expect("a disk"), &records(last));
    if closes {
        log.close().expect("the disk works");
        return directory;
    }
    let left = root.path().join("left");
    fs::create_dir(&left).expect("disk space");
    for (path, bytes) in image(&directory) {
        let name = path.file_name().expect("a file has a name");
        fs::write(left.join(name), bytes).expect("disk space");
    }
    left
}

#[test]
fn export_prints_one_line_per_record_and_a_summary() {
    let root = Directory::new("log-export");
    let directory = on_file(&root, 5, true);
    let (output, printed) = log("export", &directory);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    let lines: Vec<Json> =
        printed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(lines.len(), 7, "{printed}");
    assert_eq!((&lines[0]["record"], &lines[0]["ballot"]), (&"promise".into(), &"7.3".into()));
    for (line, slot) in lines[1..6].iter().zip(1u64..) {
        let value = format!("value {slot}");
        let hex: String = value.bytes().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((&line["record"], &line["slot"]), (&"commands".into(), &slot.into()), "{line}");
        assert_eq!(line["value"], Json::from(hex), "{line}");
        assert_eq!(line["offset"], Json::from((slot + 1) * PAGE as u64), "{line}");
        let checksum = format!("{:016x}", quorate_consensus::checksum::of(value.as_bytes()));
        assert_eq!(line["xxh3"], Json::from(checksum), "{line}");
    }
    let last = &lines[6];
    assert_eq!((&last["log"], &last["records"]), (&3.into(), &6.into()), "{last}");
    assert_eq!((&last["corrupted"], &last["lost_by_reboot"]), (&0.into(), &false.into()), "{last}");
    assert_eq!(last["durable"], last["ends_at"], "{last}");
}

#[test]
fn torn_tail_and_corruption_are_distinguished() {
    let root = Directory::new("log-truncate");
    let directory = on_file(&root, 5, false);
    let segment = directory.join(FIRST_SEGMENT);
    let (output, printed) = log("truncate-report", &directory);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    assert!(printed.contains("nothing would be truncated"), "{printed}");
    // The last batch is incomplete: its value does not match its checksum.
    let mut bytes = fs::read(&segment).expect("it reads");
    let whole = bytes.clone();
    bytes[6 * PAGE + 72] ^= 1;
    fs::write(&segment, &bytes).expect("it writes");
    let (output, printed) = log("truncate-report", &directory);
    assert_eq!(output.status.code(), Some(1), "the watermark covers it: {printed}");
    let earlier = Directory::new("log-truncate-earlier");
    let superblock = on_file(&earlier, 4, false).join("superblock");
    fs::copy(superblock, directory.join("superblock")).expect("it writes");
    let (output, printed) = log("truncate-report", &directory);
    assert_eq!(output.status.code(), Some(0), "nothing acknowledged is lost: {printed}");
    let from = 6 * PAGE;
    assert!(
        printed.contains(&format!("would truncate {} from byte {from}", segment.display())),
        "{printed}"
    );
    assert!(printed.contains("slot 5, ballot 7.3, 7 bytes"), "{printed}");
    // The same mismatch in the previous batch is corruption, because the last batch confirms that
    // it was durable.
    let mut bytes = whole;
    bytes[5 * PAGE + 72] ^= 1;
    fs::write(&segment, &bytes).expect("it writes");
    let (output, printed) = log("truncate-report", &directory);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("is corrupt, not an incomplete write"), "{printed}");
    let (output, printed) = log("verify", &directory);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("CORRUPT") && printed.contains(", slot 4: "), "{printed}");
    let (output, printed) = log("export", &directory);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    let corruption =
        printed.lines().find(|line| line.contains("\"corruption\"")).expect("a line for it");
    let corruption: Json = serde_json::from_str(corruption).expect("JSON");
    assert_eq!(
        (&corruption["slots"], &corruption["exact"]),
        (&vec![4, 4].into(), &true.into()),
        "{corruption}"
    );

    // The replica fetches the entry, and writes it again.
    let medium = open_medium(StorageBackend::File, &directory).expect("a disk");
    write(medium, &records(4)[4..]).close().expect("the disk works");
    let (output, printed) = log("verify", &directory);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    assert!(printed.contains("repaired: ") && !printed.contains("CORRUPT"), "{printed}");
}

#[test]
fn an_invalid_copy_of_the_superblock_is_reported_until_the_next_start() {
    const COPY_BYTES: usize = 32 << 10;
    const GENERATION_OFFSET: usize = 16;
    let root = Directory::new("log-superblock");
    let directory = on_file(&root, 5, true);
    let assert_reported = |is_invalid: bool| {
        let (output, printed) = log("verify", &directory);
        assert_eq!(output.status.code(), Some(0), "nothing is lost: {printed}");
        assert_eq!(printed.contains("superblock copies is invalid"), is_invalid, "{printed}");
        let (_, printed) = log("export", &directory);
        assert!(
            printed.contains(&format!("\"superblock_copy_invalid\":{is_invalid}")),
            "{printed}"
        );
    };

    for copy in 0..2 {
        let file = directory.join("superblock");
        let mut bytes = fs::read(&file).expect("it reads");
        bytes[copy * COPY_BYTES + GENERATION_OFFSET] ^= 1;
        fs::write(&file, bytes).expect("it writes");
        assert_reported(true);

        let medium = open_medium(StorageBackend::File, &directory).expect("a disk");
        drop(write(medium, &[]));
        assert_reported(false);
    }
}

#[test]
fn verify_reports_a_checkpoint_that_is_corrupt_or_missing() {
    const CERTIFICATE: &str = "checkpoint-0000000000000009";
    const PART: &str = "checkpoint-0000000000000009-00000000";
    for (file, flipped_byte, expected) in [
        (PART, Some(70), "CORRUPT: the checkpoint at slot 9 is corrupt in block 0"),
        (PART, None, "CORRUPT: cannot read the checkpoint at slot 9"),
        (CERTIFICATE, Some(20), "CORRUPT: the certificate of the checkpoint at slot 9"),
        (CERTIFICATE, None, "MISSING: slots 1 to 9"),
    ] {
        let root = Directory::new("log-checkpoint");
        let directory = root.path().join("log");
        with_received_checkpoint(&directory, Slot(9));
        let (output, printed) = log("verify", &directory);
        assert_eq!(output.status.code(), Some(0), "{printed}");
        assert!(printed.contains("the checkpoint at slot 9 is intact"), "{printed}");

        let path = directory.join(file);
        if let Some(byte) = flipped_byte {
            let mut bytes = fs::read(&path).expect("it reads");
            bytes[byte] ^= 1;
            fs::write(&path, bytes).expect("disk space");
        } else {
            fs::remove_file(&path).expect("it is there");
        }
        // A corrupt certificate is also logged to standard error.
        let output = quorate(&["log", "verify", &directory.to_string_lossy()]);
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1), "{printed}");
        assert!(printed.contains(expected), "{printed}");
    }
}

/// A log that a checkpoint at `slot` has replaced.
fn with_received_checkpoint(directory: &Path, slot: Slot) {
    let mut log = write(open_medium(StorageBackend::File, directory).expect("a disk"), &records(2));
    let mut store = CheckpointStore::open(log.shared_medium(), 1).expect("it reads");
    let mut writer =
        store.create(CheckpointId { slot, digest: 1, cluster: 1 }).expect("disk space");
    writer.write(b"the state of a peer").expect("disk space");
    store.install(writer.finish().expect("disk space"), slot.next()).expect("disk space");
    log.supersede_below(slot.next()).expect("disk space");
    log.close().expect("the disk works");
}

#[test]
fn verify_reports_a_reboot_after_an_emulated_log_was_written() {
    for (boot, lost_by_reboot) in [(Boot(1), true), (Boot::current().expect("a boot ID"), false)] {
        let root = Directory::new("log-lost_by_reboot");
        let directory = root.path().join("log");
        let medium = MappedMedium::open_in(&directory, boot).expect("a directory");
        write(Arc::new(medium), &records(2)).close().expect("the disk works");
        let (output, printed) = log("verify", &directory);
        assert_eq!(
            printed.contains("LOST BY REBOOT: the host was rebooted"),
            lost_by_reboot,
            "{printed}"
        );
        assert!(printed.contains("all checksums in the log segments match"), "{printed}");
        assert_eq!(output.status.code(), Some(i32::from(lost_by_reboot)), "{printed}");
        let (_, printed) = log("export", &directory);
        assert!(printed.contains(&format!("\"lost_by_reboot\":{lost_by_reboot}")), "{printed}");
    }
}
