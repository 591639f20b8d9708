//! Tests of a recovery that skips the oldest segments.

use crate::support::*;
use quorate_consensus::Slot;
use quorate_pmem_log::{Log, LogError, Needed, Record, Recovered, SyncDriver};
use std::sync::Arc;

const LAST: u64 = 100;

/// A log of several segments. Slots 41 to 60 are written twice.
fn history() -> Arc<Disk> {
    let disk = Disk::new(DIRECT);
    let (mut log, _) = open(&disk).unwrap();
    let rounds = (1..=60).map(|slot| (slot, 1)).chain((41..=LAST).map(|slot| (slot, 2)));
    for (slot, round) in rounds {
        let commit_slot = Slot(if round == 1 { (slot - 1).min(40) } else { slot - 1 });
        log.append(&Record::Entry(entry(slot, round, 3000)), commit_slot).unwrap();
        log.flush().unwrap();
    }
    disk
}

fn open_from(disk: &Arc<Disk>, first: u64, tail_bytes: u64) -> (Log, Recovered) {
    let needed = Needed { first: Slot(first), tail_bytes };
    let wake = Arc::new(|| {});
    Log::open_with(disk.clone(), &options(), FRESH, wake, SyncDriver::Thread, needed).unwrap()
}

#[test]
fn needed_entries_are_the_newest() {
    let disk = history();
    let (full, expected) = open(&disk.copy()).unwrap();
    for first in 1..=LAST + 1 {
        let (mut log, recovered) = open_from(&disk.copy(), first, 0);
        assert!(recovered.first_slot <= Slot(first) && first < recovered.first_slot.0 + 32);
        assert_eq!(Recovered { first_slot: Slot(1), ..recovered }, expected);
        assert!(read_all(&log, first) == read_all(&full, first), "from {first}");

        log.index_history().unwrap();
        assert!(read_all(&log, 1) == read_all(&full, 1), "after skipping to {first}");
    }
}

#[test]
fn history_is_not_read() {
    let disk = history();
    disk.area(&disk.segment_names()[1]).lose(5000..SEGMENT);
    let (mut log, recovered) = open_from(&disk, 90, 0);
    assert_eq!(recovered.corrupted, []);
    assert!(log.is_skipped(Slot(15)) && !log.is_skipped(Slot(90)));

    log.index_history().unwrap();
    assert!(matches!(log.read(Slot(15), 0, &mut Vec::new()), Err(LogError::Corrupt { .. })));
    assert_eq!(log.first_slot(), Slot(21));
}

#[test]
fn tail_is_read() {
    let (log, _) = open_from(&history(), LAST, 3 * SEGMENT);
    assert_eq!(log.first_slot(), Slot(71));
}

#[test]
fn missing_segment_is_reported() {
    let disk = history();
    disk.forget(&disk.segment_names()[1]);
    assert_eq!(open_from(&disk, 90, 0).1.corrupted.len(), 1);
}

#[test]
fn history_is_kept_until_trimmed() {
    let disk = history();
    let (mut log, _) = open_from(&disk, 90, 0);
    assert_eq!((log.first_untrimmed_slot(), log.disk_bytes()), (Slot(1), 12 * SEGMENT));
    assert_eq!(log.bytes_between(Slot(11), Slot(31)), 2 * SEGMENT);

    log.trim(Slot(25)).unwrap();
    assert_eq!(log.first_untrimmed_slot(), Slot(21));
    drop(log);
    assert_eq!(open(&disk).unwrap().0.first_slot(), Slot(21));
}
