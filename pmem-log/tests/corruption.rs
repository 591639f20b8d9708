//! Regression tests for corruption recovery bugs that fuzzing found.

use crate::support::*;
use quorate_consensus::{Entry, Slot, Value, ValueKind};
use quorate_pmem_log::{End, Log, Medium, Record};

const FIRST_SEGMENT: &str = "segment-0000000000000001";

fn append(log: &mut Log, slot: u64, round: u64, bytes: usize) {
    log.append(&Record::Entry(entry(slot, round, bytes)), Slot::ZERO).unwrap();
}

/// The offset of a record in the first batch of the first segment, after entries of these sizes.
fn offset_after(payloads: &[usize]) -> usize {
    payloads.iter().fold(HEADER, |offset, payload| offset + HEADER + payload.next_multiple_of(8))
}

#[test]
fn records_after_a_truncated_tail_replace_it() {
    for (profile, first_offset) in [(DIRECT, HEADER), (PAGED, 4096)] {
        let medium = Disk::new(profile);
        let (mut log, _) = open(&medium).unwrap();
        for slot in 1..=4 {
            append(&mut log, slot, 1, 100);
        }

        log.flush().unwrap();

        // With pages, the truncated bytes remain up to the next page.
        let crashed = medium.unacknowledged();
        let torn = first_offset - HEADER + offset_after(&[100, 100]) + HEADER;
        crashed.area(FIRST_SEGMENT).tamper(|bytes| bytes[torn] ^= 1);
        let (mut log, recovered) = open(&crashed).unwrap();
        assert!(matches!(recovered.end, End::TornTail { .. }), "{recovered:?}");
        let first = recovered.last_slot.0 + 1;
        for slot in first..first + 3 {
            append(&mut log, slot, 2, 40);
        }

        let expected: Vec<_> = (first..first + 3).map(|slot| entry(slot, 2, 40)).collect();
        assert_eq!(read_all(&log, first), expected, "before the flush");
        log.flush().unwrap();
        assert_eq!(read_all(&log, first), expected);
    }
}

#[test]
fn records_after_a_short_segment_without_a_header_survive_reopening() {
    // In the first segment, and in a later one.
    for before in [0, 5] {
        let medium = Disk::new(DIRECT);
        let (mut log, _) = open(&medium).unwrap();
        for slot in 1..=before {
            append(&mut log, slot, 1, SEGMENT as usize / 5 - 100);
            log.flush().unwrap();
        }

        append(&mut log, before + 1, 1, 3000);
        log.flush().unwrap();
        let crashed = medium.copy();
        let names = crashed.segment_names();
        assert_eq!(names.len(), if before == 0 { 1 } else { 2 });
        let area = crashed.area(names.last().unwrap());
        area.tamper(|bytes| bytes[0] ^= 1);
        area.shorten(136);
        let (mut log, recovered) = open(&crashed).unwrap();
        assert!(recovered.end_lost, "{recovered:?}");
        for slot in before + 1..before + 4 {
            append(&mut log, slot, 2, 40);
        }

        log.flush().unwrap();
        let (log, recovered) = open(&crashed.copy()).unwrap();
        assert_eq!(recovered.last_slot, Slot(before + 3), "{recovered:?}");
        assert_eq!(read_all(&log, before + 1).len(), 3);
        assert_eq!(recovered.promised.round, 2);
    }
}

#[test]
fn an_empty_value_is_readable_at_the_end_of_its_segment() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    let filler = SEGMENT as usize - HEADER - HEADER - HEADER;
    append(&mut log, 1, 1, filler);
    append(&mut log, 2, 1, 0);
    assert_eq!(read_all(&log, 2), [entry(2, 1, 0)]);
    log.flush().unwrap();
    let (log, _) = open(&medium.copy()).unwrap();
    assert_eq!(read_all(&log, 2), [entry(2, 1, 0)], "no segment is behind it");
}

#[test]
fn a_corrupt_promise_before_a_torn_record_is_kept() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    append(&mut log, 1, 1, 100);
    log.append(&Record::Promise(ballot(5)), Slot::ZERO).unwrap();
    log.flush().unwrap();
    append(&mut log, 2, 5, 100);
    log.flush().unwrap();
    let crashed = medium.copy();
    crashed.area(FIRST_SEGMENT).tamper(|bytes| {
        bytes[..offset_after(&[100])].fill(0);
        bytes[offset_after(&[100])..][..HEADER].fill(0);
        bytes[offset_after(&[100, 0]) + HEADER] ^= 1;
    });

    let (_, recovered) = open(&crashed).unwrap();
    assert_eq!(recovered.promised, ballot(5), "{recovered:?}");
    assert!(!recovered.corrupted.is_empty());
}

#[test]
fn a_record_without_its_trailing_zeros_in_a_short_file_is_readable() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    append(&mut log, 1, 1, 40);
    let zeros = Entry {
        value: Value::new(ValueKind::Commands, bytes::Bytes::from(vec![0; 8])),
        ..entry(2, 1, 0)
    };
    log.append(&Record::Entry(zeros.clone()), Slot::ZERO).unwrap();
    log.flush().unwrap();
    let crashed = medium.copy();
    crashed.area(FIRST_SEGMENT).shorten(offset_after(&[40, 8]) - 2);
    let (log, recovered) = open(&crashed).unwrap();
    assert_eq!((recovered.last_slot, recovered.end_lost), (Slot(2), true));
    assert_eq!(read_all(&log, 1), [entry(1, 1, 40), zeros]);
}

#[test]
fn the_scrub_finds_a_corrupt_entry() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    (1..=3).for_each(|slot| append(&mut log, slot, 1, 100));
    log.flush().unwrap();
    let scrub = |log: &Log| log.scrub_piece(Slot(1), Slot(3)).unwrap().verify();
    assert_eq!(scrub(&log), Ok(Slot(4)));
    medium.area(FIRST_SEGMENT).tamper(|bytes| bytes[offset_after(&[100]) + HEADER] ^= 1);
    assert_eq!(scrub(&log), Ok(Slot(2)));
    assert_eq!(log.scrub_piece(Slot(2), Slot(3)).unwrap().verify(), Err(Slot(2)));
}

#[test]
fn a_superblock_truncated_before_both_watermarks_leaves_the_end_unknown() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    append(&mut log, 1, 1, 100);
    log.flush().unwrap();
    let crashed = medium.copy();
    crashed.area("superblock").shorten(20_000);
    for _ in 0..2 {
        assert!(open(&crashed).unwrap().1.end_lost);
    }
}

#[test]
fn entries_above_the_end_of_a_repair_stay_away() {
    for (profile, first_offset) in [(DIRECT, HEADER), (PAGED, 4096)] {
        let medium = Disk::new(profile);
        let (mut log, _) = open(&medium).unwrap();
        (1..=6).for_each(|slot| append(&mut log, slot, 1, 100));
        log.close().unwrap();
        let fourth = first_offset - HEADER + offset_after(&[100; 3]);
        medium.area(FIRST_SEGMENT).tamper(|bytes| bytes[fourth + HEADER] ^= 1);

        // A new leader has proposed nothing above slot 2, so slot 4 is never written again.
        let (mut log, recovered) = open(&medium).unwrap();
        assert_eq!((recovered.intact_through, recovered.last_slot), (Slot(3), Slot(6)));
        log.mark_repaired(Slot(2)).unwrap();
        log.flush().unwrap();
        while log.unsynced_bytes() > Some(0) {
            log.durable().unwrap();
        }

        let (mut log, recovered) = open(&medium.copy()).unwrap();
        assert_eq!((recovered.intact_through, recovered.last_slot), (Slot(2), Slot(2)));
        assert_eq!(recovered.corrupted, []);
        append(&mut log, 3, 2, 40);
        assert_eq!(read_all(&log, 1), [entry(1, 1, 100), entry(2, 1, 100), entry(3, 2, 40)]);
    }
}

#[test]
fn a_higher_promise_after_a_lost_end_does_not_invalidate_earlier_entries() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    (1..=4).for_each(|slot| append(&mut log, slot, 1, 100));
    log.close().unwrap();
    medium.area(FIRST_SEGMENT).tamper(|bytes| bytes[offset_after(&[100; 3]) + 20] ^= 1);

    let (mut log, recovered) = open(&medium).unwrap();
    assert!(recovered.end_lost && recovered.intact_through == Slot(3), "{recovered:?}");
    log.append(&Record::Promise(entry(1, 2, 0).ballot), Slot::ZERO).unwrap();
    log.flush().unwrap();
    log.mark_repaired(Slot(3)).unwrap();

    let (_, recovered) = open(&medium.copy()).unwrap();
    assert!(!recovered.end_lost && recovered.intact_through == Slot(3), "{recovered:?}");
    assert_eq!(recovered.corrupted, []);
}

#[test]
fn an_earlier_repair_does_not_excuse_a_lost_end() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    (1..=2).for_each(|slot| append(&mut log, slot, 1, 100));
    log.flush().unwrap();
    log.mark_repaired(Slot(2)).unwrap();
    let crashed = medium.copy();
    crashed.area(FIRST_SEGMENT).tamper(|bytes| bytes[offset_after(&[100])..].fill(0));
    let (_, recovered) = open(&crashed).unwrap();
    assert!(recovered.end_lost && !recovered.corrupted.is_empty(), "{recovered:?}");
}

#[test]
fn a_truncated_extended_segment_is_corrupt_even_without_the_watermark() {
    for length in [SEGMENT, 2 * SEGMENT + 8, 3 * SEGMENT] {
        let medium = Disk::new(DIRECT);
        let (mut log, _) = open(&medium).unwrap();
        append(&mut log, 1, 1, 3 * SEGMENT as usize);
        log.flush().unwrap();

        let crashed = medium.unacknowledged();
        crashed.area(crashed.segment_names().last().unwrap()).shorten(length as _);
        let (mut log, recovered) = open(&crashed).unwrap();
        assert!(recovered.end_lost, "{recovered:?}");
        append(&mut log, 1, 2, 2 * SEGMENT as usize);
        log.flush().unwrap();
        let (log, _) = open(&crashed.copy()).unwrap();
        assert_eq!(read_all(&log, 1), [entry(1, 2, 2 * SEGMENT as usize)]);
    }
}

#[test]
fn lost_segments_are_trimmed_only_with_their_slots() {
    for (position, is_deleted) in [(0, false), (1, false), (0, true), (1, true)] {
        let medium = Disk::new(DIRECT);
        let (mut log, _) = open(&medium).unwrap();
        // Five entries in each segment.
        for slot in 1..=20 {
            append(&mut log, slot, 1, SEGMENT as usize / 5 - 100);
            log.flush().unwrap();
        }
        let corrupted = medium.copy();
        let name = &corrupted.segment_names()[position];
        match is_deleted {
            true => corrupted.remove(name).unwrap(),
            false => corrupted.area(name).tamper(|bytes| bytes.fill(0xff)),
        }

        let last_lost = Slot(5 * position as u64 + 5);
        let (mut log, _) = open(&corrupted).unwrap();
        log.trim(last_lost).unwrap();
        let (reopened, _) = open(&corrupted.copy()).unwrap();
        assert_eq!(reopened.first_corrupt_above(last_lost.previous()), Some(last_lost), "{name}");

        log.trim(Slot(11)).unwrap();
        let (_, recovered) = open(&corrupted.copy()).unwrap();
        assert_eq!((recovered.first_slot, recovered.corrupted.len()), (Slot(11), 0), "{name}");
    }
}
