//! Fuzzes the log with forged headers that have valid checksums.

use super::corrupted::Directory;
use super::format::{COPY_BYTES, HEADER_BYTES, RecordHeader, checksum, headers, number, u32_at};
use super::{SEGMENT_BYTES, WrittenLog, open, read};
use crate::Input;
use crate::input::overwrite;
use crate::medium::{Image, disk};
use quorate_consensus::{Entry, Slot, Value};
use quorate_pmem_log::{Record, Recovered, inspect};

/// Maximum number of changes per execution.
const CHANGES_MAX: usize = 8;
/// Offset and width of the fields in a record's header.
const RECORD_FIELDS: [(usize, usize); 11] = [
    (8, 1),
    (9, 1),
    (12, 4),
    (16, 8),
    (24, 8),
    (32, 8),
    (40, 8),
    (48, 8),
    (56, 8),
    (4, 4),
    (10, 2),
];
/// Offset and width of the fields in a segment's header.
const SEGMENT_FIELDS: [(usize, usize); 3] = [(16, 8), (24, 8), (32, 1)];
/// Offset and width of the fields in a superblock, without its checksum.
const SUPERBLOCK_FIELDS: [(usize, usize); 20] = [
    (16, 8),
    (24, 2),
    (26, 1),
    (27, 1),
    (28, 4),
    (32, 8),
    (40, 8),
    (48, 8),
    (56, 8),
    (64, 8),
    (72, 4),
    (76, 4),
    (80, 8),
    (96, 8),
    (104, 8),
    (112, 8),
    (120, 8),
    (128, 4),
    (132, 1),
    (133, 1),
];
/// The bootstrap record follows the fields.
const SUPERBLOCK_BYTES: usize = 160;

/// Writes a log and forges fields of it. Opening, reading, appending, trimming and inspecting must
/// terminate without a panic, and allocate no more memory than the files justify.
pub fn log_forged(data: &[u8]) {
    let mut input = Input::new(data);
    let written = WrittenLog::write(&mut input);
    let mut image = written.image.clone();
    let inspects = input.u8().is_multiple_of(4);

    for _ in 0..CHANGES_MAX {
        if !input.is_empty() {
            forge(&mut image, &mut input);
        }
    }

    if inspects {
        let directory = Directory::holding(&image);
        let mut records = 0u64;
        // Any result is valid, including an error.
        if let Ok(report) = inspect(&directory.0, &mut |_| records += 1) {
            assert_eq!(report.records, records);
        }
    }

    let medium = disk(written.profile, &image);
    let Ok((mut log, recovered)) = open(&medium) else { return };
    for slot in slots(&recovered, &image) {
        // Any result is valid, including an error.
        let _ = read(&log, slot);
    }

    let ballot = recovered.promised;
    let slot = Slot(recovered.last_slot.0.saturating_add(1));
    let entry = Entry { slot, ballot, value: Value::noop() };
    if log.append(&Record::Entry(entry.clone()), recovered.commit_slot).is_ok()
        && log.flush().is_ok()
    {
        assert_eq!(read(&log, slot).ok().flatten(), Some(entry), "the entry was just written");
    }
    let _ = log.trim(recovered.commit_slot);
    drop(log);
    let _ = open(&disk(written.profile, &medium.image()));
}

/// Slots to read: the first and last ones, and those in the headers.
fn slots(recovered: &Recovered, image: &Image) -> Vec<Slot> {
    let ends = [Slot::ZERO, recovered.first_slot, recovered.last_slot, Slot(u64::MAX)];
    ends.into_iter().chain(headers(image).into_iter().map(|header| header.slot)).collect()
}

fn forge(image: &mut Image, input: &mut Input<'_>) {
    match input.u8() % 8 {
        0..4 => forge_record(image, input),
        4 => forge_segment(image, input),
        5 | 6 => forge_superblock(image, input),
        _ => {
            // Copy a file under another name.
            let name = format!("segment-{:016x}", input.edge());
            let from = image.keys().nth(input.below(image.len())).cloned();
            let bytes = from.and_then(|from| image.get(&from).cloned()).unwrap_or_default();
            let named = if input.u8() < 128 { name } else { name.replace("segment", "spare") };
            image.insert(named, bytes);
        }
    }
}

fn put_field(bytes: &mut [u8], (at, width): (usize, usize), input: &mut Input<'_>) {
    overwrite(bytes, at, &input.edge().to_le_bytes()[..width]);
}

fn forge_record(image: &mut Image, input: &mut Input<'_>) {
    let known: Vec<RecordHeader> = headers(image);
    if known.is_empty() {
        return;
    }

    let RecordHeader { name, offset, position, .. } = &known[input.below(known.len())];
    let bytes = image.get_mut(name).expect("a header of the image");
    let header = &mut bytes[*offset..*offset + HEADER_BYTES];

    put_field(header, RECORD_FIELDS[input.below(RECORD_FIELDS.len())], input);
    let checksum = checksum(*position, &header[..64]);
    overwrite(header, 64, &checksum.to_le_bytes());
}

fn forge_segment(image: &mut Image, input: &mut Input<'_>) {
    let numbered = image.iter_mut().filter_map(|(name, bytes)| Some((number(name)?, bytes)));
    let mut segments: Vec<(u64, &mut Vec<u8>)> =
        numbered.filter(|(_, bytes)| bytes.len() >= HEADER_BYTES).collect();
    if segments.is_empty() {
        return;
    }

    let chosen = input.below(segments.len());
    let (number, bytes) = &mut segments[chosen];
    let field = SEGMENT_FIELDS[input.below(SEGMENT_FIELDS.len())];
    put_field(bytes, field, input);
    let checksum = checksum(number.wrapping_mul(SEGMENT_BYTES), &bytes[..64]);
    overwrite(bytes, 64, &checksum.to_le_bytes());
}

fn forge_superblock(image: &mut Image, input: &mut Input<'_>) {
    let Some(bytes) = image.get_mut("superblock") else { return };

    let field = SUPERBLOCK_FIELDS[input.below(SUPERBLOCK_FIELDS.len())];
    let copies = 1 + input.u8() % 2;
    let copy = &mut bytes[..COPY_BYTES];

    put_field(copy, field, input);
    // Segments of up to a gigabyte are valid. Limit their size, since they are read completely.
    if let 65_536..=0x4000_0000 = super::format::u64_at(copy, 40) {
        overwrite(copy, 40, &SEGMENT_BYTES.to_le_bytes());
    }

    let used = SUPERBLOCK_BYTES + (u32_at(copy, 76) as usize).min(COPY_BYTES - SUPERBLOCK_BYTES);
    let checksum = super::format::superblock_checksum(&copy[..used]);
    overwrite(copy, 152, &checksum.to_le_bytes());
    if copies == 2 {
        bytes.copy_within(..COPY_BYTES, COPY_BYTES);
    }
}

/// A log with each kind of field forged.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for mode in 0..4u8 {
        let mut script = vec![mode, 24];
        for at in 0..6u8 {
            script.extend_from_slice(&[0, u8::from(at != 3), 0x50, at, 1, 0, 10, 9]);
            script.extend_from_slice(&[8, 0, 0, 1, 50, 0, 0, 0]);
        }
        for kind in [0u8, 4, 5, 7] {
            for field in 0..12u8 {
                let mut seed = script.clone();
                let width = if kind == 0 { vec![kind, field, 0] } else { vec![kind] };
                seed.extend_from_slice(&[field]);
                seed.extend_from_slice(&width);
                seed.extend_from_slice(&[field, 0, 1, 3, field % 7, 0, 1, 2, 3, 4, 5]);
                seeds.push(seed);
            }
        }
    }
    seeds
}
