//! Tests on a full disk: a small file system on a loop device. They need root to mount it.

use crate::support::*;
use quorate_consensus::Slot;
use quorate_pmem_log::{Log, LogError, LogOptions, Record, Recovered, StorageBackend, open_medium};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const IMAGE_BYTES: u64 = 16 << 20;
const SEGMENT_BYTES: u64 = 1 << 20;

/// A mounted image, which is unmounted and deleted when it is dropped.
struct Disk {
    root: TempDir,
}

impl Disk {
    /// Returns `None`, and prints a line that CI counts, where mounting is not possible.
    fn mount(file_system: &str) -> Option<Self> {
        let root = directory_for(StorageBackend::File);
        let disk = Self { root };
        let image = disk.root.path().join("image");
        File::create(&image).unwrap().set_len(IMAGE_BYTES).unwrap();
        fs::create_dir(disk.root()).unwrap();
        let made = run(Command::new(format!("mkfs.{file_system}")).args(["-q", "-F"]).arg(&image));
        let mounted = made.and_then(|()| {
            run(Command::new("mount")
                .args(["-t", file_system, "-o", "loop"])
                .arg(&image)
                .arg(disk.root()))
        });

        let Err(why) = mounted else { return Some(disk) };

        quorate_support::skip(format!(
            "this needs root, loop devices and mkfs.{file_system} ({why})"
        ));
        None
    }

    fn root(&self) -> PathBuf {
        self.root.path().join("root")
    }

    /// Fills the file system to the last block.
    fn fill(&self) -> PathBuf {
        let path = self.root().join("filler");
        let mut file = File::create(&path).unwrap();
        for bytes in [1 << 20, 4096, 512] {
            let piece = vec![7; bytes];
            loop {
                match file.write(&piece) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("filling the disk: {error}"),
                }
            }
        }

        // Delayed allocation ends here at the latest.
        let _ = file.sync_all();
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg(self.root()));
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

fn open_at(directory: &Path, kind: StorageBackend) -> (Log, Recovered) {
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..options() };
    let medium = open_medium(kind, directory).unwrap();
    Log::open_on(medium, &options, FRESH, Arc::new(|| {})).unwrap()
}

const ENTRY_BYTES: usize = 50_000;

/// Appends and flushes until the log is full; returns the first slot that was rejected.
fn fill_log(log: &mut Log, mut slot: u64) -> u64 {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match log.append(&Record::Entry(entry(slot, 1, ENTRY_BYTES)), Slot(slot - 1)) {
            Ok(_) => slot += 1,
            Err(LogError::Full { .. }) => return slot,
            Err(error) => panic!("a full disk is no failure: {error}"),
        }
        match log.wait_durable(log.appended()) {
            Ok(()) => {}
            Err(LogError::Full { .. }) => return slot,
            Err(error) => panic!("a full disk is no failure: {error}"),
        }
        assert!(Instant::now() < deadline, "the disk never fills");
    }
}

fn full_and_free_again(file_system: &str, kind: StorageBackend) {
    let Some(disk) = Disk::mount(file_system) else { return };
    let place = disk.root().join("log");
    let (mut log, _) = open_at(&place, kind);
    let lsn = log.append(&Record::Entry(entry(1, 1, ENTRY_BYTES)), Slot::ZERO).unwrap();
    log.wait_durable(lsn).unwrap();
    let filler = disk.fill();

    // Records in allocated space still become durable. Then the log is full.
    let stopped = fill_log(&mut log, 2);
    assert!(stopped > 2, "{file_system}, {kind}: the segment at hand has room");
    assert!(log.full(), "{file_system}, {kind}: the log is full");
    let durable = log.durable().unwrap();
    let before: Vec<_> = (1..=durable.0).map(|slot| entry(slot, 1, ENTRY_BYTES)).collect();
    assert_eq!(read_all(&log, 1)[..before.len()], before, "reads fail");
    assert!(fs::metadata(&filler).unwrap().len() > 1 << 20, "void: the filler took nothing");

    // Once space is free again, the log resumes automatically.
    fs::remove_file(filler).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut slot = log.appended().0 + 1;
    let until = slot + 30;
    while slot < until || log.durable().unwrap() < log.appended() {
        if slot < until
            && log.append(&Record::Entry(entry(slot, 1, ENTRY_BYTES)), Slot(slot - 1)).is_ok()
        {
            slot += 1;
        }
        log.flush().unwrap();
        assert!(Instant::now() < deadline, "{file_system}, {kind}: the log does not continue");
        std::thread::yield_now();
    }

    assert!(!log.full());
    drop(log);
    let (log, recovered) = open_at(&place, kind);
    assert_eq!(recovered.corrupted, [], "{file_system}, {kind}");
    let expected: Vec<_> = (1..until).map(|slot| entry(slot, 1, ENTRY_BYTES)).collect();
    assert!(read_all(&log, 1) == expected, "{file_system}, {kind}: everything is there");
}

#[test]
#[ignore = "needs root, for mounts"]
fn the_log_continues_when_a_full_disk_has_space_again() {
    for kind in [StorageBackend::File, StorageBackend::Emulated] {
        full_and_free_again("ext4", kind);
    }
}

/// This file system cannot reserve blocks: when the disk is full, a write to a new segment is cut
/// short, and the next write fails.
#[test]
#[ignore = "needs root, for mounts"]
fn a_short_write_on_a_full_disk_is_not_corruption() {
    full_and_free_again("ext2", StorageBackend::File);
}
