//! Tests that run on every medium, including the simulated ones. `dax` requires a suitable file
//! system.

use crate::support::*;
use quorate_consensus::{Entry, Incarnation, NodeId, Slot, Value};
use quorate_ffi::cache;
use quorate_pmem_log::{
    Boot, Durability, End, Fault, Log, LogError, LogOptions, Lsn, MappedMedium, Medium, OpenError,
    Record, Recovered, StorageBackend, open_medium,
};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tempfile::TempDir;

/// A location where a log can be reopened.
enum Place {
    Directory(TempDir, StorageBackend),
    Memory(Arc<MappedMedium>),
    Simulated(Arc<Disk>),
}

impl Place {
    fn all() -> Vec<Self> {
        let directory = |kind| Self::Directory(directory_for(kind), kind);
        let mut places: Vec<_> = directory_kinds().into_iter().map(directory).collect();
        places.push(Self::Memory(Arc::new(MappedMedium::memory())));
        places.extend(PROFILES.map(|profile| Self::Simulated(Disk::new(profile))));
        places
    }

    fn try_open(&self, node: NodeId) -> Result<(Log, Recovered), OpenError> {
        let options = LogOptions { node, ..options() };
        let medium: Arc<dyn Medium> = match self {
            Self::Directory(directory, kind) => open_medium(*kind, directory.path())?,
            Self::Memory(medium) => Arc::clone(medium) as _,
            Self::Simulated(medium) => Arc::clone(medium) as _,
        };
        Log::open_on(medium, &options, FRESH, Arc::new(|| {}))
    }

    fn open(&self) -> (Log, Recovered) {
        self.try_open(NODE).unwrap()
    }

    /// The number of areas.
    fn files(&self) -> usize {
        match self {
            Self::Directory(directory, _) => std::fs::read_dir(directory.path()).unwrap().count(),
            Self::Memory(medium) => medium.names().unwrap().len(),
            Self::Simulated(medium) => medium.names().unwrap().len(),
        }
    }
}

fn append_durably(log: &mut Log, record: Record, commit: u64) {
    let lsn = log.append(&record, Slot(commit)).unwrap();
    log.wait_durable(lsn).unwrap();
}

#[test]
fn records_are_readable_before_and_after_a_flush_and_after_reopening() {
    for place in Place::all() {
        let (mut log, recovered) = place.open();
        assert_eq!((recovered.first_slot, recovered.last_slot), (Slot(1), Slot::ZERO));
        assert_eq!(recovered.identity.incarnation, FRESH);
        let entries: Vec<_> = (1..=20).map(|slot| entry(slot, 7, slot as usize * 13)).collect();
        log.append(&Record::Promise(ballot(7)), Slot::ZERO).unwrap();
        for entry in &entries {
            log.append(&Record::Entry(entry.clone()), entry.slot.previous()).unwrap();
        }

        assert_eq!(read_all(&log, 1), entries);
        log.wait_durable(Lsn(21)).unwrap();
        assert_eq!(log.durable().unwrap(), Lsn(21));
        assert_eq!(read_all(&log, 5), entries[4..]);
        drop(log);
        let (log, recovered) = place.open();
        assert_eq!((recovered.first_slot, recovered.last_slot), (Slot(1), Slot(20)));
        assert_eq!((recovered.promised, recovered.commit_slot), (ballot(7), Slot(19)));
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
        assert!(!recovered.end_lost);
        assert_eq!(read_all(&log, 1), entries);
    }
}

#[test]
fn the_newest_record_of_a_slot_is_read_also_after_reopening() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        for (slots, round) in [(1..=30, 1), (10..=20, 2), (15..=40, 3), (12..=12, 4)] {
            for slot in slots {
                log.append(&Record::Entry(entry(slot, round, 100)), Slot::ZERO).unwrap();
            }
            log.flush().unwrap();
        }

        log.wait_durable(log.appended()).unwrap();
        let round = |slot| match slot {
            12 => 4,
            1..=9 => 1,
            10..=14 => 2,
            _ => 3,
        };

        let expected: Vec<_> = (1..=40).map(|slot| entry(slot, round(slot), 100)).collect();
        assert_eq!(read_all(&log, 1), expected);
        drop(log);
        let (log, recovered) = place.open();
        assert_eq!(read_all(&log, 1), expected);
        assert_eq!(recovered.promised, ballot(4));
    }
}

#[test]
fn a_read_stops_at_a_gap_and_at_the_size_limit() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        for slot in (1..=5).chain(7..=9) {
            log.append(&Record::Entry(entry(slot, 1, 100)), Slot::ZERO).unwrap();
        }

        let read = |first, limit| {
            let mut out = Vec::new();
            log.read(Slot(first), limit, &mut out).unwrap();
            out.iter().map(|entry| entry.slot.0).collect::<Vec<_>>()
        };

        assert_eq!(read(1, usize::MAX), [1, 2, 3, 4, 5]);
        assert_eq!(read(6, usize::MAX), [0; 0]);
        assert_eq!(read(7, 0), [7]);
        assert_eq!(read(1, 299), [1, 2]);
        assert_eq!(read(1, 300), [1, 2, 3]);
        assert_eq!(read(10, 300), [0; 0]);
    }
}

/// Values from a file are not copied again: they are slices of the read-ahead window.
#[test]
fn values_from_a_file_share_the_read_ahead_window() {
    let place = Place::Directory(directory_for(StorageBackend::File), StorageBackend::File);
    let (mut log, _) = place.open();
    for slot in 1..=20 {
        log.append(&Record::Entry(entry(slot, 1, 104)), Slot::ZERO).unwrap();
    }

    log.wait_durable(log.appended()).unwrap();
    let entries = read_all(&log, 1);
    let places: Vec<_> = entries.iter().map(|it| it.value.bytes.as_ptr() as usize).collect();
    assert!(places.windows(2).all(|two| two[1] == two[0] + HEADER + 104), "{places:x?}");

    // They do not change when the log continues.
    for slot in 21..=40 {
        append_durably(&mut log, Record::Entry(entry(slot, 1, 104)), 0);
    }

    log.trim(Slot(20)).unwrap();
    drop(log);
    assert_eq!(entries, (1..=20).map(|slot| entry(slot, 1, 104)).collect::<Vec<_>>());
}

#[test]
fn segments_roll_over_and_reopen() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        let entries: Vec<_> = (1..=60).map(|slot| entry(slot, 1, 3000)).collect();
        for entry in &entries {
            append_durably(&mut log, Record::Entry(entry.clone()), 0);
        }
        assert_eq!(read_all(&log, 1), entries);
        drop(log);
        let (mut log, recovered) = place.open();
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
        assert_eq!(read_all(&log, 1), entries);
        append_durably(&mut log, Record::Entry(entry(61, 1, 3000)), 0);
        assert_eq!(read_all(&log, 60).len(), 2);
    }
}

#[test]
fn values_larger_than_a_segment_are_stored_and_trimmed() {
    let segment = SEGMENT as usize;
    // Around the sizes at which a record needs one, two and three segments, with either alignment.
    let edges = [2 * HEADER, 4096 + HEADER]
        .into_iter()
        .flat_map(|headers| [segment - headers, 2 * segment - headers]);
    let lengths = edges.flat_map(|edge| [edge + 1, edge, 7]).chain([9 * segment]);
    let entries: Vec<_> = lengths.zip(1..).map(|(bytes, slot)| entry(slot, 1, bytes)).collect();
    for place in Place::all() {
        let (mut log, _) = place.open();
        let above = Record::Entry(Entry { value: oversized(&log), ..entry(1, 1, 0) });
        assert!(matches!(log.append(&above, Slot::ZERO), Err(LogError::TooLarge { .. })));
        for (count, entry) in (1..).zip(&entries) {
            log.append(&Record::Entry(entry.clone()), Slot::ZERO).unwrap();
            assert_eq!(read_all(&log, 1), entries[..count], "before the flush");
            if count % 2 == 1 {
                log.close().unwrap();
                let recovered;
                (log, recovered) = place.open();
                assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
            }
        }
        assert_eq!(read_all(&log, 1), entries);

        let last = Slot(entries.len() as u64);
        log.trim(last).unwrap();
        assert_eq!((log.first_slot(), log.disk_bytes()), (last, 10 * SEGMENT));
    }
}

fn oversized(log: &Log) -> Value {
    Value { bytes: vec![0; log.value_bytes_max() + 1].into(), ..Value::noop() }
}

#[test]
fn trimming_removes_whole_segments_and_keeps_the_promise() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        append_durably(&mut log, Record::Promise(ballot(99)), 0);
        for round in 0..10 {
            for slot in round * 30 + 1..=round * 30 + 30 {
                append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
            }
            log.trim(Slot(round * 30 + 25)).unwrap();
        }

        drop(log);
        let (log, recovered) = place.open();
        assert_eq!((recovered.promised, recovered.commit_slot), (ballot(99), Slot(299)));
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
        assert_eq!(recovered.last_slot, Slot(300));
        let first = recovered.first_slot.0;
        assert!((250..=295).contains(&first), "kept from {first}");
        assert_eq!(read_all(&log, first).len() as u64, 301 - first);
        assert!(place.files() <= 12, "{} files are left", place.files());
    }
}

/// Maintenance removes trimmed segments, and the next opening removes the rest.
#[test]
fn maintenance_removes_trimmed_segments_one_by_one() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        let told = Arc::new(AtomicUsize::new(0));
        let tell = Arc::clone(&told);
        let maintenance = log.maintenance(Arc::new(move || {
            tell.fetch_add(1, Ordering::SeqCst);
        }));
        for slot in 1..=300 {
            append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
        }

        maintenance.prepare();
        assert!(!maintenance.is_due() && maintenance.remove_one().is_none());
        let before = place.files();
        let so_far = told.load(Ordering::SeqCst);
        log.trim(Slot(295)).unwrap();
        eventually("all notifications arrived", || told.load(Ordering::SeqCst) >= so_far + 7);
        assert_eq!(place.files(), before, "none is gone yet");
        // The first ones become spares.
        let freed = std::iter::from_fn(|| maintenance.remove_one()).find(|bytes| *bytes > 0);
        assert_eq!(freed, Some(options().segment_bytes));
        assert_eq!(place.files(), before - 1);
        assert!(maintenance.is_due());
        let first = log.first_slot().0;
        drop((log, maintenance));
        let (log, recovered) = place.open();
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
        assert_eq!(recovered.first_slot, Slot(first));
        assert_eq!(read_all(&log, first).len() as u64, 301 - first);
        assert!(place.files() <= 12, "{} files are left", place.files());
    }
}

#[test]
fn trimmed_segments_are_kept_for_reuse_until_the_limit_is_lowered() {
    for place in Place::all() {
        let (mut log, _) = place.open();
        let maintenance = log.maintenance(Arc::new(|| {}));
        let mut slots = 1..;
        let mut append_and_trim = |log: &mut Log| {
            for slot in slots.by_ref().take(300) {
                append_durably(log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
            }
            log.trim(Slot(slots.start - 5)).unwrap();
            eventually("the segments are queued", || maintenance.is_due());
            // A sync thread retires the segments before it writes the next group.
            let slot = slots.next().unwrap();
            append_durably(log, Record::Entry(entry(slot, 1, 8)), slot - 1);
            std::iter::from_fn(|| maintenance.remove_one()).sum::<u64>()
        };

        log.keep_spares(u64::MAX);
        assert_eq!(append_and_trim(&mut log), 0, "nothing is removed");
        let files = place.files();
        assert_eq!(append_and_trim(&mut log), 0);
        assert!(place.files() <= files + 1, "the second round has reused the segments");

        log.keep_spares(0);
        assert!(maintenance.is_due());
        while maintenance.remove_one().is_some() {}
        maintenance.prepare();
        assert!(!maintenance.is_due());
        assert!(place.files() <= files - 7, "{} of {files} files are left", place.files());
        let first = log.first_slot().0;
        drop((log, maintenance));
        let (log, recovered) = place.open();
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]));
        assert_eq!(read_all(&log, first).len() as u64, slots.start - first);
    }
}

/// With maintenance, the next segment exists before it is needed, also without a sync thread.
#[test]
fn maintenance_prepares_the_next_segment() {
    let medium = Disk::new(DIRECT);
    let place = Place::Simulated(Arc::clone(&medium));
    let (mut log, _) = place.open();
    let maintenance = log.maintenance(Arc::new(|| {}));
    for slot in 1..=50 {
        let files = place.files();
        append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
        assert_eq!(place.files(), files, "the log has created a segment for slot {slot}");
        maintenance.prepare();
    }
    assert_eq!(medium.segment_names().len(), 5);
}

/// A rename can wait for the disk, so a trim leaves it to the maintenance.
#[test]
fn trim_renames_no_mapped_segment() {
    let medium = Disk::new(DIRECT);
    let (mut log, _) = open(&medium).unwrap();
    let _maintenance = log.maintenance(Arc::new(|| {}));
    for slot in 1..=50 {
        append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
    }

    let names = medium.names().unwrap();
    log.trim(Slot(45)).unwrap();
    assert_eq!((log.first_slot(), medium.names().unwrap()), (Slot(41), names));
}

/// A store to a hole would raise `SIGBUS` if the file system is full.
#[test]
fn mapped_segments_have_no_holes() {
    let directory = directory_for(StorageBackend::Emulated);
    let medium = open_medium(StorageBackend::Emulated, directory.path()).unwrap();
    let options = LogOptions { segment_bytes: 1 << 20, ..options() };
    let (mut log, _) = Log::open_on(Arc::clone(&medium), &options, FRESH, Arc::new(|| {})).unwrap();
    log.maintain_in_background();
    for (slot, bytes) in (1..).zip([600_000, 600_000, 1_500_000, 8]) {
        append_durably(&mut log, Record::Entry(entry(slot, 1, bytes)), slot - 1);
    }

    drop(log);
    for name in medium.names().unwrap() {
        let file = std::fs::metadata(medium.path(&name)).unwrap();
        assert!(file.blocks() * 512 >= file.len(), "{name}");
    }
}

/// The number of page faults of this thread.
#[cfg(target_os = "linux")]
fn faults() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    // proc(5): after the name in parentheses, `minflt` is the eighth field and `majflt` the tenth.
    let (_, fields) = stat.rsplit_once(')').unwrap();
    let number = |at| fields.split_whitespace().nth(at).unwrap().parse::<u64>().unwrap();
    number(7) + number(9)
}

/// Appends to a prepared segment cause no page faults.
#[cfg(target_os = "linux")]
#[test]
fn a_prepared_segment_causes_no_page_faults() {
    let directory = directory_for(StorageBackend::Emulated);
    let medium = open_medium(StorageBackend::Emulated, directory.path()).unwrap();
    let options = LogOptions { segment_bytes: 4 << 20, ..options() };
    let (mut log, _) = Log::open_on(medium, &options, FRESH, Arc::new(|| {})).unwrap();
    let maintenance = log.maintenance(Arc::new(|| {}));
    let mut slots = 1..;

    // 4 KiB per record, until the log uses the next segment.
    let mut fill = |log: &mut Log| {
        let mut append = |slot| append_durably(log, Record::Entry(entry(slot, 1, 4000)), slot - 1);
        slots.by_ref().take(1100).map(&mut append).find(|()| maintenance.is_due()).unwrap();
    };

    fill(&mut log);
    let prepare =
        || std::thread::scope(|scope| scope.spawn(|| maintenance.prepare()).join().unwrap());
    assert!(prepare());
    fill(&mut log);

    // Kernel writeback can write-protect a prepared segment again, so one clean attempt suffices.
    let attempts = (0..10).map(|_| {
        let before = faults();
        assert!(prepare());
        fill(&mut log);
        faults() - before
    });
    let failed: Vec<u64> = attempts.take_while(|pages| *pages >= 200).collect();
    assert!(failed.len() < 10, "page faults in segments of 1024 pages: {failed:?}");
}

/// The log removes trimmed segments itself when the medium is full.
#[test]
fn a_full_medium_removes_trimmed_segments_at_once() {
    for profile in PROFILES {
        let medium = Disk::new(profile);
        let place = Place::Simulated(Arc::clone(&medium));
        let (mut log, _) = place.open();
        let maintenance = log.maintenance(Arc::new(|| {}));
        for slot in 1..=300 {
            append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
        }

        log.trim(Slot(295)).unwrap();
        eventually("trimmed segments are queued", || maintenance.is_due());
        medium.control.areas_max.store(place.files(), Ordering::SeqCst);
        for slot in 301..=500 {
            append_durably(&mut log, Record::Entry(entry(slot, 1, 3000)), slot - 1);
        }

        assert!(!log.full());
    }
}

#[test]
fn bootstrap_record_is_set_once() {
    for place in Place::all() {
        let (mut log, recovered) = place.open();
        assert_eq!(recovered.identity.bootstrap_record, None);
        log.set_bootstrap_record("three bootstrapped it".into()).unwrap();
        log.set_bootstrap_record("three bootstrapped it".into()).unwrap();
        let refused = log.set_bootstrap_record("four bootstrapped it".into()).unwrap_err();

        assert!(matches!(refused, LogError::OtherBootstrapRecord));
        let refused = log.set_bootstrap_record(vec![0; 40_000].into()).unwrap_err();
        assert!(matches!(refused, LogError::BootstrapRecordTooLarge { .. }));
        log.replace_bootstrap_record(vec![0; 1 << 20].into()).unwrap_err();
        // This writes the superblock.
        log.supersede_below(Slot(1)).unwrap();
        drop(log);
        let (_log, recovered) = place.open();
        assert_eq!(
            recovered.identity.bootstrap_record.as_deref(),
            Some(b"three bootstrapped it".as_slice())
        );
    }
}

#[test]
fn the_directory_of_another_replica_is_rejected() {
    for place in Place::all() {
        drop(place.open());
        let refused = place.try_open(NodeId(4)).unwrap_err();
        assert!(matches!(refused, OpenError::OtherNode { found: NODE, .. }), "{refused}");
    }
}

#[test]
fn a_locked_directory_is_rejected_with_the_process_id_of_the_holder() {
    for place in Place::all() {
        let Place::Directory(directory, kind) = &place else { continue };
        let held = place.open();
        let refused = place.try_open(NODE).unwrap_err();
        let OpenError::Locked { holder, .. } = refused else { panic!("{refused}") };
        assert_eq!(holder, Some(std::process::id()));
        drop(held);
        let _ = open_medium(*kind, directory.path()).unwrap();
    }
}

#[test]
fn foreign_directories_other_media_and_invalid_sizes_are_rejected() {
    let directory = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    std::fs::write(directory.path().join("thesis.tex"), "x").unwrap();
    let place = Place::Directory(directory, StorageBackend::File);
    let refused = place.try_open(NODE).unwrap_err();

    assert!(matches!(&refused, OpenError::NotALog { found, .. } if found == "thesis.tex"));
    let Place::Directory(directory, _) = place else { unreachable!() };
    std::fs::remove_file(directory.path().join("thesis.tex")).unwrap();
    let place = Place::Directory(directory, StorageBackend::File);
    drop(place.open());
    let Place::Directory(directory, _) = place else { unreachable!() };
    let place = Place::Directory(directory, StorageBackend::Emulated);
    let refused = place.try_open(NODE).unwrap_err();
    assert!(matches!(refused, OpenError::OtherStorageBackend { .. }), "{refused}");
    for segment_bytes in [0, 1000, 4096, 33_000, 1 << 31] {
        let options = LogOptions {
            directory: PathBuf::new(),
            medium: StorageBackend::Memory,
            node: NODE,
            segment_bytes,
        };
        let opened = Log::open(&options, Incarnation(1), Arc::new(|| {}));
        let accepted = segment_bytes == 33_000;
        assert_eq!(opened.is_ok(), accepted, "{segment_bytes}");
    }
}

#[test]
#[ignore = "needs a DAX file system"]
fn persistent_memory_is_tested_where_available() {
    let directory = std::env::var_os(DAX_DIRECTORY).expect(DAX_DIRECTORY);
    let refused =
        || open_medium(StorageBackend::Dax, directory.as_ref()).map(|medium| medium.durability());
    assert_eq!(refused().expect("MAP_SYNC is granted"), Durability::PowerFailure);
    let suite = Place::all();
    let is_dax = |place: &&Place| matches!(place, Place::Directory(_, StorageBackend::Dax));
    assert_eq!(suite.iter().filter(is_dax).count(), 1);
}

#[test]
fn dax_without_persistent_memory_fails_with_advice() {
    let disk = directory_for(StorageBackend::File);
    let mut places = vec![(disk.path(), "ext")];
    let memory = TempDir::new_in("/dev/shm").ok();

    places.extend(memory.as_ref().map(|memory| (memory.path(), "tmpfs")));
    for (place, filesystem) in places {
        let opened = open_medium(StorageBackend::Dax, place).map(|_| ());
        let refused = opened.expect_err("this is no persistent memory");
        let OpenError::NotDax { filesystem: named, why, .. } = &refused else {
            panic!("{refused}")
        };
        assert!(named.contains(filesystem) || filesystem == "ext", "{refused}");
        assert!(why.contains("MAP_SYNC"), "{refused}");
        let said = refused.to_string();
        assert!(said.contains("-o dax") && said.contains("'file'"), "{said}");
        assert_eq!(refused.fault(), Fault::Operator);
        // The directory is unlocked and empty, so that another medium can use it.
        let names: Vec<_> =
            std::fs::read_dir(place).unwrap().map(|it| it.unwrap().file_name()).collect();
        assert!(names.is_empty(), "{names:?}");
        open_medium(StorageBackend::Emulated, place).unwrap();
    }
}

/// Opens an emulated log in a given boot.
fn open_in_boot(directory: &Path, boot: u128) -> (Log, Recovered) {
    let medium = MappedMedium::open_in(directory, Boot(boot)).unwrap();
    Log::open_on(Arc::new(medium), &options(), FRESH, Arc::new(|| {})).unwrap()
}

#[test]
fn an_emulated_log_is_never_intact_after_a_reboot() {
    let directory = directory_for(StorageBackend::Emulated);
    let (mut log, recovered) = open_in_boot(directory.path(), 1);
    assert!(!recovered.lost_by_reboot, "nothing is forgotten yet");
    append_durably(&mut log, Record::Entry(entry(1, 1, 100)), 0);
    drop(log);
    let (log, recovered) = open_in_boot(directory.path(), 1);
    assert!(!recovered.lost_by_reboot, "the machine runs on");
    drop(log);

    // This remains so when the log is opened again, in the same boot and in later ones.
    for boot in [2, 2, 3, 3] {
        let (log, recovered) = open_in_boot(directory.path(), boot);
        assert!(recovered.lost_by_reboot, "boot {boot}");
        assert_eq!((recovered.end, recovered.corrupted), (End::Clean, vec![]), "it looks whole");
        assert_eq!(read_all(&log, 1), [entry(1, 1, 100)]);
        log.close().unwrap();
    }
}

#[test]
fn the_boot_id_is_available_and_stable() {
    let boot = Boot::current().unwrap();
    assert_ne!(boot, Boot::default());
    assert_eq!(Boot::current().unwrap(), boot);
    let directory = directory_for(StorageBackend::Emulated);
    for _ in 0..2 {
        let medium = open_medium(StorageBackend::Emulated, directory.path()).unwrap();
        assert_eq!(medium.boot(), boot);
        let (_, recovered) = Log::open_on(medium, &options(), FRESH, Arc::new(|| {})).unwrap();
        assert!(!recovered.lost_by_reboot);
    }
    let (_, recovered) = open_in_boot(directory.path(), boot.0 + 1);
    assert!(recovered.lost_by_reboot);
}

#[test]
fn durable_media_ignore_the_boot_id() {
    for kind in directory_kinds().into_iter().filter(|kind| *kind != StorageBackend::Emulated) {
        let directory = directory_for(kind);
        assert_eq!(open_medium(kind, directory.path()).unwrap().boot(), Boot::default(), "{kind}");
    }
}

#[test]
fn a_commit_needs_one_fence_and_no_write_back() {
    for kind in directory_kinds().into_iter().filter(|kind| *kind != StorageBackend::File) {
        let directory = directory_for(kind);
        let place = Place::Directory(directory, kind);
        let (mut log, _) = place.open();
        append_durably(&mut log, Record::Entry(entry(1, 1, 1024)), 0);
        let before = cache::counts();
        for slot in 2..=12 {
            // One or two entries per commit, of sixteen 64-byte commands each.
            for slot in [slot * 2, slot * 2 + 1].into_iter().take(1 + slot as usize % 2) {
                log.append(&Record::Entry(entry(slot, 1, 1024)), Slot(1)).unwrap();
            }
            log.flush().unwrap();
            assert_eq!(log.durable().unwrap(), log.appended());
            let fences = cache::counts().fences - before.fences;
            assert_eq!(fences, slot - 1, "{kind}: fences after {} commits", slot - 1);
        }

        let stored = cache::counts().bytes_stored_through - before.bytes_stored_through;
        let payload = 16 * 1024;
        assert_eq!(log.statistics().payload_bytes, payload + 1024);
        assert!(stored * 100 <= payload * 125, "{kind}: {stored} bytes for {payload}");

        // On other architectures than x86-64 a store is followed by a write-back.
        if cfg!(target_arch = "x86_64") {
            assert_eq!(cache::counts().lines_written_back, before.lines_written_back, "{kind}");
        }
    }
}

#[test]
fn a_file_system_in_memory_is_rejected_for_the_file_medium() {
    let Ok(directory) = TempDir::new_in("/dev/shm") else { return };
    let opened = open_medium(StorageBackend::File, directory.path()).map(|_| ());
    let refused = opened.expect_err("/dev/shm does not survive power failure");
    assert!(matches!(refused, OpenError::WeakFileSystem { .. }), "{refused}");
    open_medium(StorageBackend::Emulated, directory.path()).unwrap();
}

#[test]
fn reads_without_waiting_load_entries_that_left_the_page_cache() {
    let home = directory_for(StorageBackend::File);
    let options = LogOptions {
        directory: home.path().join("log"),
        medium: StorageBackend::File,
        node: NODE,
        segment_bytes: 16 << 20,
    };
    let (mut log, _) = Log::open(&options, FRESH, Arc::new(|| ())).unwrap();
    let written = [entry(1, 1, 100), entry(2, 1, 9 << 20), entry(3, 1, 40_000)];
    for entry in &written {
        log.append(&Record::Entry(entry.clone()), Slot::ZERO).unwrap();
    }
    log.wait_durable(log.appended()).unwrap();

    let segment = std::fs::File::open(options.directory.join("segment-0000000000000001")).unwrap();
    rustix::fs::fadvise(segment, 0, None, rustix::fs::Advice::DontNeed).unwrap();

    let mut read = Vec::new();
    eventually("all entries", || {
        let result = log.try_read(Slot(read.len() as u64 + 1), 1 << 20, &mut read);
        assert!(matches!(result, Ok(()) | Err(LogError::WouldBlock)), "{result:?}");
        read.len() == written.len()
    });
    assert!(read == written);
}
