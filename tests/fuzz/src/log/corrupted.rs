//! Fuzzes recovery of a log whose storage has lost, delayed or corrupted writes.

use super::format::{COPY_BYTES, RecordHeader, durable_position, headers, superblocks};
use super::{BOOTSTRAP_RECORD, INCARNATION, NODE, WrittenLog, open, read};
use crate::Input;
use crate::medium::{Disk, Image, disk};
use quorate_consensus::{Ballot, Entry, Slot, Value};
use quorate_pmem_log::{Corruption, Log, LogError, Record, Recovered, verify};
use std::sync::Arc;

const SECTOR_BYTES: usize = 512;
/// Maximum number of changes per execution.
const CHANGES_MAX: usize = 8;

/// Writes a log and corrupts it. A recovery must return only written entries, never the older of
/// two values for a slot, and report the loss of every entry that was provably durable.
pub fn log_recovery(data: &[u8]) {
    let mut input = Input::new(data);
    let written = WrittenLog::write(&mut input);
    let before = Original::of(&written);

    let mut image = written.image.clone();
    let inspects = input.u8().is_multiple_of(16);
    for _ in 0..CHANGES_MAX {
        if !input.is_empty() {
            corruption(&mut image, &written, &mut input);
        }
    }

    if inspects {
        inspect(&image);
    }

    let medium = disk(written.profile, &image);
    let (log, recovered) = match open(&medium) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(
                superblocks(&image).is_empty(),
                "the log does not open despite a valid superblock: {error}"
            );
            return;
        }
    };

    let found = check_recovered(&written, &before, &image, &log, &recovered);
    check_reuse(&written, &found, &medium, log, &recovered);
}

/// The log's contents before it was corrupted.
struct Original {
    /// The newest entry of each slot, with its record.
    newest: Vec<(Entry, RecordHeader)>,
    headers: Vec<RecordHeader>,
}

impl Original {
    fn of(written: &WrittenLog) -> Self {
        let headers = headers(&written.image);
        let medium = disk(written.profile, &written.image);
        let (log, recovered) = open(&medium).expect("an intact log opens");
        assert!(recovered.corrupted.is_empty(), "unexpected corruption: {:?}", recovered.corrupted);
        assert_eq!((recovered.promised, recovered.end_lost), (written.promised, false));
        assert_eq!(recovered.commit_slot, written.commit);
        let mut newest = Vec::new();
        for slot in (recovered.first_slot.0..=recovered.last_slot.0).map(Slot) {
            let Some(entry) = read(&log, slot).expect("an intact log is readable") else {
                continue;
            };
            let latest = written.appended.iter().rev().find(|appended| appended.slot == slot);
            assert_eq!(latest, Some(&entry), "not the newest entry of the slot");

            let record = headers.iter().rev().find(|header| is_record_of(header, &entry));
            newest.push((entry, record.expect("an entry has a record").clone()));
        }
        Self { newest, headers }
    }
}

fn is_record_of(header: &RecordHeader, entry: &Entry) -> bool {
    let named = header.is_entry && header.slot == entry.slot && header.ballot == entry.ballot;
    named && header.value_checksum == entry.value.checksum
}

fn corruption(image: &mut Image, written: &WrittenLog, input: &mut Input<'_>) {
    let names: Vec<String> = image.keys().cloned().collect();
    let name = &names[input.below(names.len())];
    let choice = input.u8();
    let bytes = image.get_mut(name).expect("a name of the image");
    let at = match bytes.len() {
        0 => return,
        // Concentrate on the fields at the start of either copy.
        _ if name == "superblock" => usize::from(choice >> 7) * COPY_BYTES + input.below(256),
        length => input.below(length),
    };
    let sector = at / SECTOR_BYTES * SECTOR_BYTES;
    let end = (sector + SECTOR_BYTES).min(bytes.len());
    if sector >= end || at >= end {
        return;
    }

    match choice % 8 {
        0 | 1 => bytes[at] ^= 1 << (input.u8() % 8),
        2 => crate::input::overwrite(bytes, at, input.bytes(8)),
        3 => bytes[sector..end].fill(0),
        // Revert the whole file: both copies of the superblock are valid but stale.
        4 if choice >= 128 => {
            if let Some(earlier) = written.earlier.get(name) {
                bytes.clone_from(earlier);
            }
        }
        // Lose a write, or replace it by a write to another sector.
        4 if name != "superblock" => {
            if let Some(earlier) = written.earlier.get(name).and_then(|old| old.get(sector..end)) {
                bytes[sector..end].copy_from_slice(earlier);
            }
        }
        5 if name != "superblock" => {
            let other = &written.image[&names[input.below(names.len())]];
            let from = input.below(other.len().max(1)) / SECTOR_BYTES * SECTOR_BYTES;
            if let Some(stray) = other.get(from..from + (end - sector)) {
                bytes[sector..end].copy_from_slice(stray);
            }
        }
        6 if name != "superblock" => bytes.truncate(at),
        7 if name != "superblock" && choice >= 224 => drop(image.remove(name)),
        _ => bytes[at] = bytes[at].wrapping_add(1),
    }
}

/// The entry of each slot, or `None` if it is corrupt or missing.
type Slots = Vec<(Slot, Option<Entry>)>;

/// Checks what the recovery of a corrupt log returned.
fn check_recovered(
    written: &WrittenLog,
    before: &Original,
    image: &Image,
    log: &Log,
    recovered: &Recovered,
) -> Slots {
    assert_eq!((recovered.identity.incarnation, recovered.identity.node), (INCARNATION, NODE));
    let record = recovered.identity.bootstrap_record.as_deref();
    assert!(record.is_none_or(|record| record == BOOTSTRAP_RECORD));
    assert!(recovered.promised <= written.promised && recovered.commit_slot <= written.commit);
    let durable_below = durable_position(image);
    let durable = before.headers.iter().filter(|h| h.position + h.length as u64 <= durable_below);
    let promised = durable.map(|header| header.promised).max().unwrap_or(Ballot::ZERO);
    // An older superblock and a lost end together can lose a promise.
    if !recovered.end_lost {
        assert!(recovered.promised >= promised, "lost promise: {promised}, {recovered:?}");
    }

    let mut slots = Slots::new();
    let highest = written.appended.iter().map(|entry| entry.slot.0).max().unwrap_or(0);
    for slot in (1..=highest + 2).map(Slot) {
        let got = read(log, slot);
        if let Ok(Some(entry)) = &got {
            assert!(written.appended.contains(entry), "never appended: {entry:?}");
        }

        if let Some((entry, record)) = before.newest.iter().find(|(entry, _)| entry.slot == slot) {
            let durable = record.position + record.length as u64 <= durable_below;
            if durable {
                check_durable(entry, record, written, image, &got, recovered);
            }
        }

        slots.push((slot, got.ok().flatten()));
    }
    slots
}

/// Checks the result for an entry that was provably durable.
fn check_durable(
    entry: &Entry,
    record: &RecordHeader,
    written: &WrittenLog,
    image: &Image,
    got: &Result<Option<Entry>, LogError>,
    recovered: &Recovered,
) {
    let slot = entry.slot;
    // Corruption of unknown extent affects higher slots too.
    let covers = |corruption: &Corruption| {
        corruption
            .slots
            .is_none_or(|(first, last)| first <= slot && (!corruption.exact || slot <= last))
    };
    match got {
        Ok(Some(read)) if read == entry => return,
        Ok(Some(older)) => {
            panic!("recovered an older value: {older:?} instead of {entry:?}; {recovered:?}")
        }
        Ok(None) => assert!(
            recovered.corrupted.iter().any(covers),
            "slot {slot} is lost but not reported: {recovered:?}"
        ),
        Err(LogError::Corrupt { .. }) => {}
        Err(error) => panic!("slot {slot}: {error}"),
    }
    assert!(slot > recovered.intact_through, "slot {slot} was reported as intact: {recovered:?}");
    // The loss must have a reason: the record changed, or later corruption may hide a newer one.
    let range = record.offset..record.offset + record.length;
    let now = image.get(&record.name).and_then(|bytes| bytes.get(range.clone()));
    let whole = now == written.image[&record.name].get(range);
    let behind = |corruption: &Corruption| {
        let file = corruption.file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        (file, corruption.offset as usize + corruption.length as usize)
            > (&record.name, record.offset)
    };

    let hidden = recovered.corrupted.iter().any(behind);
    assert!(!whole || hidden, "slot {slot} is durable and intact, but lost: {recovered:?}");
}

/// Appends an entry, simulates a process crash and recovers again: no other slot may change.
fn check_reuse(
    written: &WrittenLog,
    slots: &Slots,
    medium: &Arc<Disk>,
    mut log: Log,
    found: &Recovered,
) {
    let ballot = Ballot { round: written.promised.round + 1, ..written.promised };
    let entry = Entry { slot: found.last_slot.next(), ballot, value: Value::noop() };
    log.append(&Record::Entry(entry.clone()), found.commit_slot).expect("the log has space");
    assert_eq!(
        read(&log, entry.slot).ok().flatten().as_ref(),
        Some(&entry),
        "the entry was just appended"
    );
    log.flush().expect("the medium does not fail");

    let again = disk(written.profile, &medium.image());
    let (log, recovered) = open(&again).expect("it opened before");
    assert_eq!(recovered.promised, ballot, "{found:?}, {recovered:?}");
    assert_eq!(read(&log, entry.slot).ok().flatten().as_ref(), Some(&entry));

    for (slot, known) in slots.iter().filter(|(slot, _)| *slot != entry.slot) {
        let now = read(&log, *slot);
        // The new record is the first one after the lost tail. Because its promise is higher, the
        // lost records may have replaced more slots.
        if found.end_lost && matches!(now, Err(LogError::Corrupt { .. })) {
            continue;
        }
        assert_eq!(
            &now.ok().flatten(),
            known,
            "slot {slot} changed in the second recovery; {found:?}, {recovered:?}"
        );
    }
}

/// Inspects the log offline, which must not change it.
fn inspect(image: &Image) {
    let directory = Directory::holding(image);
    // Any result is valid, including an error.
    let _ = verify(&directory.0);
    assert_eq!(&directory.image(), image, "the inspection changed the log");
}

/// A temporary directory, removed on drop.
pub(super) struct Directory(pub(super) std::path::PathBuf);

impl Directory {
    pub(super) fn holding(image: &Image) -> Self {
        let memory = std::path::Path::new("/dev/shm");
        let top = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let path = top.join(format!("quorate-fuzz-{}", std::process::id()));
        let directory = Self(path);
        std::fs::create_dir_all(&directory.0).expect("a temporary directory can be created");
        for (name, bytes) in image {
            std::fs::write(directory.0.join(name), bytes)
                .expect("the directory has space for a few segments");
        }
        directory
    }

    pub(super) fn image(&self) -> Image {
        let entries = std::fs::read_dir(&self.0).expect("the directory exists");
        let mut image = Image::new();
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            image.insert(name, std::fs::read(entry.path()).unwrap_or_default());
        }
        image
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // A leftover directory is harmless.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Logs on both media, closed and not, short and with several segments, with one change each.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for mode in 0..4u8 {
        let short = [0, 1, 80, 0, 0, 0, 0, 1, 90, 0, 1, 0, 10, 0, 1, 70, 0, 1, 0, 10];
        let mut plain = vec![mode, 6];
        plain.extend_from_slice(&short);
        let mut long = vec![mode, 60];
        for at in 0..12u8 {
            long.extend_from_slice(&[0, 0, 0x80, 15, 1, 0, 10, 0, 1, at, 0, 1, 0]);
            long.extend_from_slice(&[8, 0, 0, 1, 50, 0, 0, 0, 10]);
            long.extend_from_slice(if at == 5 { &[14] } else { &[15] });
            long.extend_from_slice(if at == 9 { &[13, 9, 0] } else { &[9] });
        }
        for change in 0..8u8 {
            for (script, at) in [(&plain, 300u16), (&long, 5000), (&long, 70)] {
                let mut seed = script.clone();
                seed.extend_from_slice(&[change, 0, 0, change]);
                seed.extend_from_slice(&at.to_le_bytes());
                seed.push(1);
                seeds.push(seed);
            }
        }
    }
    seeds
}
