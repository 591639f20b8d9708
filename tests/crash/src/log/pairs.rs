//! Corrupts two locations on the same disk. This tests what recovery does when it loses both some
//! data and the metadata that would reveal the loss, which a single fault cannot do.

use super::LogSubject;
use super::flips::{FRESH, check, write_log};
use super::run::options;
use crate::disk::{Image, WATERMARKS};
use crate::explore::{Subject, medium};
use crate::recorder::Recorder;
use quorate_consensus::Entry;
use quorate_pmem_log::{Log, OpenError, SyncSteps};
use std::ops::Range;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;
/// Offsets of the superblock's copies.
const COPIES: [usize; 2] = [0, 32 << 10];

#[derive(Clone, Copy, Debug)]
enum Kind {
    FlippedBit,
    Zeroed,
    Unreadable,
    Truncated,
}

#[derive(Clone, Debug)]
struct Fault {
    file: String,
    ranges: Vec<Range<usize>>,
    kind: Kind,
}

impl Fault {
    fn apply(&self, image: &mut Image) {
        let area = image.names[&self.file];
        let Some(bytes) = image.areas.get_mut(&area).map(Arc::make_mut) else { return };
        for range in &self.ranges {
            let range = range.start..range.end.min(bytes.len());
            match self.kind {
                _ if range.is_empty() => {}
                Kind::FlippedBit => bytes[range.start] ^= 4,
                Kind::Zeroed => bytes[range].fill(0),
                Kind::Unreadable => image.unreadable.push((area, range)),
                Kind::Truncated => bytes.truncate(range.start),
            }
        }
    }

    fn destroys_superblock_at(&self, offset: usize) -> bool {
        let start = self.ranges[0].start;
        let is_cut_off = matches!(self.kind, Kind::Truncated) && start < offset;
        self.file == "superblock" && (start == offset || is_cut_off)
    }
}

/// Every kind of fault at each piece of metadata, at each page of records, and at each segment's
/// end. The watermark's two copies also fail together, as one location.
fn faults(image: &Image) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut add = |file: &str, starts: &[usize], length: usize| {
        for kind in [Kind::FlippedBit, Kind::Zeroed, Kind::Unreadable, Kind::Truncated] {
            let ranges = starts.iter().map(|start| *start..start + length).collect();
            faults.push(Fault { file: file.to_owned(), ranges, kind });
        }
    };

    for offset in COPIES.into_iter().chain(WATERMARKS) {
        add("superblock", &[offset], PAGE_BYTES);
    }
    add("superblock", &WATERMARKS, PAGE_BYTES);
    for (name, area) in image.names.iter().filter(|(name, _)| name.starts_with("segment-")) {
        let last = image.areas[area].iter().rposition(|byte| *byte != 0).unwrap_or(0);
        (0..last).step_by(PAGE_BYTES).for_each(|page| add(name, &[page], PAGE_BYTES));
        add(name, &[last], 1);
        add(name, &[last / 2], last);
    }
    faults
}

/// Writes `records` entries, and recovers the log with each pair of faults, after a process crash
/// and after a clean stop. Returns the number of cases.
///
/// # Errors
/// The first pair with which the log returned wrong data, lost an entry without reporting it, or
/// did not open although a copy of its superblock was intact.
pub fn corrupt_pairs(subject: &LogSubject, records: u64) -> Result<u64, String> {
    let written = write_log(subject, records).map_err(|error| error.to_string())?;
    let mut cases = 0;
    for (stop, image) in [("crash", &written.crashed), ("clean stop", &written.closed)] {
        let faults = faults(image);
        for (index, first) in faults.iter().enumerate() {
            for second in &faults[index + 1..] {
                cases += 1;
                recover(subject, image.clone(), [first, second], &written.entries)
                    .map_err(|what| format!("{first:?} and {second:?} after a {stop}: {what}"))?;
            }
        }
    }
    Ok(cases)
}

fn recover(
    subject: &LogSubject,
    mut image: Image,
    faults: [&Fault; 2],
    entries: &[Entry],
) -> Result<(), String> {
    faults.iter().for_each(|fault| fault.apply(&mut image));
    let is_destroyed = |copy| faults.iter().any(|fault| fault.destroys_superblock_at(copy));
    let recorder = Recorder::<()>::new(subject.profile(), image, false);

    // The first opening rewrites the metadata. That must not hide the loss from the second one.
    for _ in 0..2 {
        match Log::open_stepped(medium(&recorder), &options(subject), FRESH, &SyncSteps::default())
        {
            Ok((log, recovered)) => check(&log, &recovered, entries)?,
            Err(OpenError::SuperblockCorrupt { .. }) if COPIES.into_iter().all(is_destroyed) => {}
            Err(error) => return Err(format!("cannot open the log: {error}")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn no_pair_of_corruptions_loses_an_entry_silently() {
        assert!(corrupt_pairs(&LogSubject::FILE, 70).unwrap() > 1_000);
        assert!(corrupt_pairs(&LogSubject::PMEM, 160).unwrap() > 1_000);
    }
}
