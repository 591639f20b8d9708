//! Tests many logs that share a few sync threads. This is a separate test binary because it counts
//! its process's threads.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate::Bytes;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{
    Log, LogOptions, Lsn, Medium, Needed, Record, StorageBackend, SyncDriver, open_medium,
};
use quorate_shards::SyncPool;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const FRESH: Incarnation = Incarnation(7);

fn medium(options: &LogOptions) -> Arc<dyn Medium> {
    open_medium(options.medium, &options.directory).unwrap()
}

fn options(directory: PathBuf) -> LogOptions {
    LogOptions { directory, medium: StorageBackend::File, node: NodeId(1), segment_bytes: 64 << 10 }
}

fn entry(slot: u64, length: usize) -> Record {
    let bytes = Bytes::from(vec![slot as u8; length]);
    let value = Value::new(ValueKind::Commands, bytes);
    Record::Entry(Entry { slot: Slot(slot), ballot: Ballot { round: 1, node: NodeId(1) }, value })
}

/// The number of sync threads in this process that belong to a single log.
fn own_threads() -> usize {
    let name = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm")).ok();
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    tasks
        .filter_map(|task| name(task.unwrap()))
        .filter(|name| name.trim() == "quorate-sync")
        .count()
}

#[test]
fn forty_logs_share_two_threads() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let pool = SyncPool::start(2).unwrap();
    let woken = Arc::new(AtomicUsize::new(0));
    let open = |number: usize| {
        let options = options(home.path().join(number.to_string()));
        let woken = Arc::clone(&woken);
        let wake = Arc::new(move || {
            woken.fetch_add(1, Ordering::Relaxed);
        });
        Log::open_with(
            medium(&options),
            &options,
            FRESH,
            wake,
            SyncDriver::Executor(&pool),
            Needed::ALL,
        )
        .unwrap()
    };

    let mut logs: Vec<Log> = (0..40).map(|number| open(number).0).collect();
    assert_eq!(own_threads(), 0);
    for round in 1..=60u64 {
        let mut last = Vec::new();
        for (number, log) in logs.iter_mut().enumerate() {
            let record = entry(round, 2_000 + number);
            last.push(log.append(&record, Slot(round - 1)).unwrap());
            log.flush().unwrap();
        }
        // In a different order than the flushes, so that some logs wait for others.
        for (log, lsn) in logs.iter_mut().zip(&last).rev() {
            log.wait_durable(*lsn).unwrap();
        }
        if round % 20 == 0 {
            logs.iter_mut().for_each(|log| log.trim(Slot(round - 5)).unwrap());
        }
    }

    // A wait can return just before the corresponding wake-up.
    assert!(woken.load(Ordering::Relaxed) >= 40 * 59);
    assert_eq!(logs[7].durable().unwrap(), Lsn(60));
    logs.drain(..20).for_each(|log| log.close().unwrap());
    drop(logs);
    for number in 0..40 {
        let (log, recovered) = open(number);
        assert_eq!((recovered.last_slot, recovered.corrupted.len()), (Slot(60), 0), "{number}");
        assert!(recovered.first_slot > Slot(1), "it was trimmed");
        let mut entries = Vec::new();
        log.read(Slot(60), 1 << 20, &mut entries).unwrap();
        assert_eq!(entries[0].value.bytes.len(), 2_000 + number);
    }
}

#[test]
fn pool_threads_end_with_the_last_log() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let options = options(home.path().join("log"));
    let pool = SyncPool::start(1).unwrap();
    let (mut log, _) = Log::open_with(
        medium(&options),
        &options,
        FRESH,
        Arc::new(|| {}),
        SyncDriver::Executor(&pool),
        Needed::ALL,
    )
    .unwrap();
    drop(pool);
    let lsn = log.append(&entry(1, 100), Slot(0)).unwrap();
    log.wait_durable(lsn).unwrap();
    log.close().unwrap();
}
