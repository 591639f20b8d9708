//! Metadata that is lost or has changed: the watermark, and the unsafe shutdown count.

use crate::support::*;
use quorate_consensus::Slot;
use quorate_consensus::buggify::{Buggify, Point};
use quorate_pmem_log::{
    Log, LogReader, Profile, Record, StorageBackend, SyncSteps, UnsafeShutdowns,
};
use std::sync::Arc;

/// A disk with one acknowledged entry, after a process crash.
fn crashed(disk: &Arc<Disk>) -> Arc<Disk> {
    let (mut log, _) = open(disk).unwrap();
    log.append(&Record::Entry(entry(1, 1, 100)), Slot::ZERO).unwrap();
    log.wait_durable(log.appended()).unwrap();
    disk.copy()
}

fn lose_watermark(disk: &Disk, copy: u64) {
    let offset = (28 + 32 * copy) << 10;
    disk.area("superblock").lose(offset..offset + 4096);
}

#[test]
fn one_lost_watermark_is_rewritten_and_two_make_the_end_unknown() {
    for profile in PROFILES {
        let disk = crashed(&Disk::new(profile));
        for copy in [0, 1] {
            lose_watermark(&disk, copy);
            let (_, recovered) = open(&disk).unwrap();
            assert!(!recovered.end_lost && recovered.corrupted.is_empty(), "{recovered:?}");
        }

        lose_watermark(&disk, 0);
        lose_watermark(&disk, 1);
        let (mut log, recovered) = open(&disk).unwrap();
        assert!(recovered.end_lost && recovered.corrupted[0].what.contains("watermark"));
        log.mark_repaired(Slot(1)).unwrap();
        log.append(&Record::Entry(entry(2, 1, 100)), Slot(1)).unwrap();
        log.close().unwrap();
        assert!(!open(&disk).unwrap().1.end_lost);
    }
}

// Rule A10.
#[test]
fn a_gap_is_bounded_even_if_the_disk_was_full() {
    let disk = crashed(&Disk::new(DIRECT));
    lose_watermark(&disk, 0);
    lose_watermark(&disk, 1);
    let mut steps = SyncSteps::default();
    steps.buggify = Buggify::new(1, Point::ALL.map(|point| u64::from(point == Point::StagedFull)));
    let (mut log, recovered) = Log::open_stepped(disk.clone(), &options(), FRESH, &steps).unwrap();
    assert_eq!(recovered.intact_through, Slot(1));

    steps.buggify.stop();
    log.append(&Record::Promise(ballot(2)), Slot::ZERO).unwrap();
    log.close().unwrap();
    assert_eq!(open(&disk).unwrap().1.intact_through, Slot(1));
}

// Rule A11.
#[test]
fn an_unsafe_shutdown_keeps_the_entries_and_gives_up_the_votes() {
    let profile =
        Profile { kind: StorageBackend::Dax, alignment: 8, sync_thread: false, zero_fill: false };
    let counter = |dimms, count| Some(UnsafeShutdowns { dimms, count });
    let disk = crashed(&Disk::new(profile));
    let mut identity = open(&disk).unwrap().1.identity;

    for (now, is_safe) in [
        (counter(1, 3), true),
        (counter(1, 3), true),
        (counter(1, 4), false),
        (counter(1, 4), true),
        (counter(2, 4), false),
        (None, false),
        (None, true),
    ] {
        *disk.unsafe_shutdowns.lock().unwrap() = now;
        let offline = LogReader::open_on(disk.clone()).unwrap().recovered().identity.clone();
        let (log, recovered) = open(&disk).unwrap();
        assert_eq!(recovered.identity == identity, is_safe, "{now:?}");
        assert_eq!((recovered.identity, read_all(&log, 1).len()), (offline.clone(), 1));
        identity = offline;
    }
}
