//! Flips a bit in every byte of a log, and corrupts each of its files as a whole. Every such
//! corruption must be either detected or harmless.

use super::LogSubject;
use super::run::{entry, options};
use crate::disk::Image;
use crate::explore::{Subject, medium};
use crate::recorder::Recorder;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot};
use quorate_pmem_log::{Log, Lsn, OpenError, Record, Recovered, SyncSteps};
use std::sync::Mutex;

pub(super) const FRESH: Incarnation = Incarnation(0xfeed_beef_0bad_cafe);

/// Counters of bit flips by effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flips {
    /// Bytes in which one bit was flipped.
    pub bytes: u64,
    /// Flips reported as corruption.
    pub corruption: u64,
    /// Flips that were detected and repaired: in one copy of the superblock, or a segment's header.
    pub survived: u64,
    /// Flips in unused bytes: the complete log was recovered.
    pub unused: u64,
}

/// Writes `records` entries in batches. Then flips one bit of each byte in turn and recovers the
/// log each time: after a clean stop, and after a crash of the process.
///
/// # Errors
/// The first flip after which the log returned wrong data, or lost an entry without reporting it.
pub fn flip_every_byte(subject: &LogSubject, records: u64, jobs: usize) -> Result<Flips, String> {
    let Written { closed, crashed, entries, .. } =
        write_log(subject, records).map_err(|error| format!("{error}"))?;
    let mut positions: Vec<(&Image, u32, usize)> = Vec::new();
    for image in [&closed, &crashed] {
        for (area, bytes) in &image.areas {
            positions.extend((0..bytes.len()).map(|offset| (image, *area, offset)));
        }
    }

    let sum = Mutex::new(Flips::default());
    std::thread::scope(|scope| {
        let share = |job: usize| positions.iter().skip(job).step_by(jobs);
        let threads: Vec<_> = (0..jobs)
            .map(|job| {
                let entries = &entries;
                let sum = &sum;
                scope.spawn(move || {
                    let mut flips = Flips::default();
                    for &(image, area, offset) in share(job) {
                        flip(subject, image, entries, area, offset, &mut flips)?;
                    }
                    let mut sum = sum.lock().map_err(|_| "a thread panicked".to_owned())?;
                    sum.bytes += flips.bytes;
                    sum.corruption += flips.corruption;
                    sum.survived += flips.survived;
                    sum.unused += flips.unused;
                    Ok::<_, String>(())
                })
            })
            .collect();

        for thread in threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok::<_, String>(())
    })?;
    sum.into_inner().map_err(|_| "a thread panicked".to_owned())
}

/// Writes `records` entries in batches. Then makes each file short, empty, missing, older, or
/// exchanges it with another one, after a crash of the process and after a clean stop. Returns the
/// number of these cases.
///
/// # Errors
/// The first case in which the log returned wrong data, or lost an entry without reporting it.
pub fn corrupt_every_file(subject: &LogSubject, records: u64) -> Result<u64, String> {
    let written = write_log(subject, records).map_err(|error| format!("{error}"))?;
    let mut cases = 0;
    for (stop, image) in [("crash", &written.crashed), ("clean stop", &written.closed)] {
        for name in image.names.keys() {
            for (how, corrupted) in variants(image, name, &written.earlier) {
                cases += 1;
                let wrong = |what| format!("{name} is {how} after a {stop}: {what}");
                match open(subject, corrupted) {
                    Ok((log, recovered)) => {
                        check(&log, &recovered, &written.entries).map_err(wrong)?
                    }
                    // A log refuses to open without its superblock, so nothing is lost silently.
                    Err(_) if name == "superblock" || how.contains("superblock") => {}
                    Err(error) => return Err(wrong(error)),
                }
            }
        }
    }
    Ok(cases)
}

fn variants(image: &Image, name: &str, earlier: &[Image]) -> Vec<(String, Image)> {
    let bytes = image.contents(name).unwrap_or_default();
    let mut missing = image.clone();
    missing.names.remove(name);
    let mut variants = vec![("missing".to_owned(), missing)];
    // The step is prime, so that the cuts fall on all parts of a record.
    let cuts = (0..bytes.len()).step_by(61).chain((0..bytes.len()).step_by(512));
    variants.extend(cuts.map(|length| (format!("cut at {length}"), image.truncated(name, length))));
    for (batch, older) in earlier.iter().enumerate() {
        let older = older.contents(name).map(|older| image.with_contents(name, older));
        variants.extend(older.map(|image| (format!("as after batch {batch}"), image)));
    }
    for other in image.names.keys().filter(|other| other.as_str() > name) {
        let theirs = image.contents(other).unwrap_or_default();
        let exchanged = image.with_contents(name, theirs).with_contents(other, bytes.clone());
        variants.push((format!("exchanged with {other}"), exchanged));
    }
    variants
}

/// The files of a log at several times, and its entries.
pub(super) struct Written {
    /// After each batch but the last.
    earlier: Vec<Image>,
    pub(super) crashed: Image,
    pub(super) closed: Image,
    pub(super) entries: Vec<Entry>,
}

pub(super) fn write_log(subject: &LogSubject, records: u64) -> Result<Written, OpenError> {
    let recorder = Recorder::<()>::new(subject.profile(), Image::default(), false);
    let steps = SyncSteps::default();
    let (mut log, _) = Log::open_stepped(medium(&recorder), &options(subject), FRESH, &steps)?;
    let ballot = Ballot { round: 1, node: NodeId(3) };

    let mut entries = Vec::new();
    let mut earlier = Vec::new();

    let mut write = || {
        log.append(&Record::Promise(ballot), Slot::ZERO)?;
        for slot in 1..records {
            let entry = entry(Slot(slot), ballot, 0, (slot * 7 % 120) as usize);
            log.append(&Record::Entry(entry.clone()), Slot(slot / 2))?;
            entries.push(entry);
            // Batches of this size fill a page well, which leaves less padding to flip.
            if slot % 30 == 0 {
                log.wait_durable(Lsn(u64::MAX))?;
                earlier.push(recorder.image());
            }
        }
        log.wait_durable(Lsn(u64::MAX))
    };

    write().unwrap_or_else(|error| panic!("unexpected error: {error}"));
    let crashed = recorder.image();
    drop(log);
    Ok(Written { earlier, crashed, closed: recorder.image(), entries })
}

fn flip(
    subject: &LogSubject,
    image: &Image,
    entries: &[Entry],
    area: u32,
    offset: usize,
    flips: &mut Flips,
) -> Result<(), String> {
    flips.bytes += 1;
    let image = image.flipped(area, offset, 1 << ((offset * 5 + offset / 8) % 8));
    let name = image.name_of(area).to_owned();
    let wrong = |what: String| format!("{name}, byte {offset}: {what}");
    let (log, recovered) = open(subject, image).map_err(wrong)?;
    check(&log, &recovered, entries).map_err(wrong)?;
    match (recovered.corrupted.is_empty(), name.starts_with("superblock")) {
        (false, _) => flips.corruption += 1,
        (true, true) => flips.survived += 1,
        (true, false) => flips.unused += 1,
    }
    Ok(())
}

fn open(subject: &LogSubject, image: Image) -> Result<(Log, Recovered), String> {
    let recorder = Recorder::<()>::new(subject.profile(), image, false);
    Log::open_stepped(medium(&recorder), &options(subject), FRESH, &SyncSteps::default())
        .map_err(|error| format!("cannot open the log: {error}"))
}

pub(super) fn check(log: &Log, recovered: &Recovered, entries: &[Entry]) -> Result<(), String> {
    let missing = check_entries(log, entries)?;

    // Missing entries must be reported as corrupt. If the extent of the corruption is unknown, it
    // may have hidden entries in higher slots too.
    let is_reported = |slot: &Slot| {
        recovered.corrupted.iter().any(|corruption| match corruption.slots {
            Some((first, last)) => first <= *slot && (*slot <= last || !corruption.exact),
            None => true,
        })
    };
    if let Some(silent) = missing.iter().find(|slot| !is_reported(slot)) {
        return Err(format!("slot {silent} is missing but not reported: {recovered:?}"));
    }
    if recovered.last_slot.0 < entries.len() as u64 && !recovered.end_lost {
        return Err(format!(
            "the tail of the log is lost, but this is not reported: {recovered:?}"
        ));
    }
    if recovered.promised.round != 1 {
        return Err("the promise is lost".to_owned());
    }
    Ok(())
}

/// Checks that every readable entry is the one written. Returns the slots that cannot be read.
fn check_entries(log: &Log, entries: &[Entry]) -> Result<Vec<Slot>, String> {
    let mut missing = Vec::new();
    let mut slot = Slot(1);
    while slot.0 <= entries.len() as u64 {
        let mut read = Vec::new();
        let done = log.read(slot, usize::MAX, &mut read);
        if done.is_err() || read.is_empty() {
            missing.push(slot);
            slot = slot.next();
            continue;
        }

        for entry in &read {
            if *entry != entries[slot.0 as usize - 1] {
                return Err(format!("slot {slot} has a wrong entry"));
            }
            slot = slot.next();
        }
    }

    let mut above = Vec::new();
    let read = log.read(Slot(entries.len() as u64 + 1), usize::MAX, &mut above);
    if read.is_err() || !above.is_empty() {
        return Err("the log has an entry that was never written".to_owned());
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn no_corrupt_file_loses_an_entry_silently() {
        assert!(corrupt_every_file(&LogSubject::FILE, 100).unwrap() > 1_000);
    }
}
