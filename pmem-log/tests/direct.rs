//! Tests of small batches that bypass the sync thread.

use crate::support::*;
use quorate_consensus::Slot;
use quorate_pmem_log::{
    End, Log, LogError, LogOptions, Lsn, Record, StorageBackend, SyncSteps, open_medium,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A log with a durable promise, whose sync thread only runs when it is stepped.
fn open_stepped() -> (Arc<Disk>, Log, SyncSteps) {
    let (disk, steps) = (Disk::new(GROUPED), SyncSteps::default());
    let (mut log, _) = Log::open_stepped(disk.clone(), &options(), FRESH, &steps).unwrap();
    log.write_directly(|_| Ok(())).unwrap();
    let lsn = log.append(&Record::Promise(ballot(1)), Slot::ZERO).unwrap();
    log.wait_durable(lsn).unwrap();
    (disk, log, steps)
}

/// Appends and flushes an entry, and returns whether it becomes durable without the sync thread.
fn is_direct(log: &mut Log, slot: u64, round: u64, bytes: usize) -> Result<bool, LogError> {
    let lsn = log.append(&Record::Entry(entry(slot, round, bytes)), Slot::ZERO)?;
    log.flush()?;
    assert!(log.durable()? < lsn, "the write is still in flight");
    Ok(log.durable()? == lsn)
}

#[test]
fn small_batch_needs_no_sync_thread() {
    let (disk, mut log, _steps) = open_stepped();
    assert!(is_direct(&mut log, 1, 1, 100).unwrap());
    assert_eq!(read_all(&open(&disk.crashed(|| false)).unwrap().0, 1), [entry(1, 1, 100)]);

    // The watermark proves that the batch was acknowledged.
    let lost = disk.abandoned();
    lost.area(&lost.segment_names()[0]).tamper(|bytes| bytes[2 * 4096..].fill(0));
    assert!(open(&lost).unwrap().1.end_lost);
}

#[test]
fn sync_thread_writes_the_rest() {
    let (_, mut log, _steps) = open_stepped();
    assert!(!is_direct(&mut log, 1, 2, 100).unwrap(), "a new promise");
    log.wait_durable(Lsn(2)).unwrap();
    assert!(!is_direct(&mut log, 2, 2, 10_000).unwrap(), "a large batch");
    log.wait_durable(Lsn(3)).unwrap();
    read_all(&log, 1);
    assert!(!is_direct(&mut log, 3, 2, 100).unwrap(), "a reader needs the page cache");
}

#[test]
fn failed_write_poisons_the_log() {
    let (disk, mut log, _steps) = open_stepped();
    disk.control.fail_persist.store(true, Ordering::SeqCst);
    assert!(matches!(is_direct(&mut log, 1, 1, 100), Err(LogError::Poisoned { .. })));
    disk.control.fail_persist.store(false, Ordering::SeqCst);
    assert!(matches!(log.durable(), Err(LogError::Poisoned { .. })));
}

#[test]
fn full_disk_is_temporary() {
    let (disk, mut log, _steps) = open_stepped();
    disk.control.full.store(true, Ordering::SeqCst);
    assert!(!is_direct(&mut log, 1, 1, 100).unwrap());
    assert!(matches!(log.wait_durable(Lsn(2)), Err(LogError::Full { .. })));

    disk.control.full.store(false, Ordering::SeqCst);
    eventually("the retry succeeds", || log.wait_durable(Lsn(2)).is_ok());
    assert!(is_direct(&mut log, 2, 1, 100).unwrap());
}

#[test]
fn both_routes_share_a_real_file() {
    let directory = directory_for(StorageBackend::File);
    let options = LogOptions { segment_bytes: 256 << 10, ..options() };
    let wakes = Arc::new(AtomicU64::new(0));
    let open = || {
        let medium = open_medium(StorageBackend::File, directory.path()).unwrap();
        let wakes = Arc::clone(&wakes);
        let wake = Arc::new(move || _ = wakes.fetch_add(1, Ordering::SeqCst));
        Log::open_on(medium, &options, FRESH, wake).unwrap()
    };
    let (mut log, _) = open();
    if log.write_directly(|_| Ok(())).is_err() {
        return quorate_support::skip("io_uring or direct I/O is not available");
    }

    let entries: Vec<_> =
        (1..=200).map(|slot| entry(slot, 1, if slot % 7 == 0 { 40_000 } else { 100 })).collect();
    for entry in &entries {
        let lsn = log.append(&Record::Entry(entry.clone()), Slot::ZERO).unwrap();
        log.wait_durable(lsn).unwrap();
    }
    assert!(read_all(&log, 1) == entries);
    drop(log);
    assert!(wakes.load(Ordering::SeqCst) < 200, "the sync thread has written everything");

    let (log, recovered) = open();
    assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
    assert!(read_all(&log, 1) == entries);
}
