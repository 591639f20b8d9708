//! A simulated disk. Synced data survives a crash, while any subset of the unsynced units may be
//! lost. The simulator can also make operations fail and corrupt durable data.

use crate::coverage::Scenario;
use crate::random::{Random, percent};
use parking_lot::{Mutex, MutexGuard};
use quorate_pmem_log::{Area, Medium, Profile};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The disk of one replica during one process.
#[derive(Debug)]
pub(crate) struct SimMedium {
    profile: Profile,
    control: Arc<Control>,
    areas: Mutex<BTreeMap<String, Arc<Mutex<Contents>>>>,
}

/// Fault injection for one disk.
#[derive(Debug, Default)]
pub(crate) struct Control {
    state: Mutex<ControlState>,
    /// Copy of `ControlState::dead`, read after every turn.
    dead: AtomicBool,
}

#[derive(Debug, Default)]
struct ControlState {
    dead: bool,
    crashes_after: Option<u64>,
    full: bool,
    /// The free space that the disk reports unless it is full. By default it is unknown.
    free_bytes: Option<u64>,
    fail_sync: bool,
    fail_read: bool,
    /// Number of changes before one fails.
    fails_after: Option<u64>,
    failed: Failed,
    /// Scenario of the change during which the machine crashed.
    crash_scenario: Option<Scenario>,
}

/// The failures that a process has run into.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Failed {
    pub(crate) sync: bool,
    pub(crate) read: bool,
    pub(crate) change: bool,
}

/// Kind of a change to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    /// A file name.
    Name,
    /// Contents of the superblock.
    Superblock,
    /// Contents of the log.
    Log,
}

impl Control {
    fn lock(&self) -> MutexGuard<'_, ControlState> {
        self.state.lock()
    }

    /// Crashes the machine: every later operation fails.
    pub(crate) fn kill(&self) {
        self.lock().dead = true;
        self.dead.store(true, Ordering::Relaxed);
    }

    /// Crashes the machine after this many changes.
    pub(crate) fn kill_after(&self, operations: u64) {
        self.lock().crashes_after = Some(operations);
    }

    /// Whether the machine has crashed.
    pub(crate) fn is_dead(&self) -> bool {
        self.dead.load(Ordering::Relaxed)
    }

    /// Makes writes fail for lack of space.
    pub(crate) fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    pub(crate) fn report_free_bytes(&self, bytes: u64) {
        self.lock().free_bytes = Some(bytes);
    }

    /// Cancels all planned failures.
    pub(crate) fn calm(&self) {
        let mut state = self.lock();
        state.crashes_after = None;
        state.full = false;
        state.fail_sync = false;
        state.fail_read = false;
        state.fails_after = None;
    }

    /// Whether an injected fault explains why a process failed.
    pub(crate) fn excuses(&self) -> bool {
        let state = self.lock();
        state.dead || state.full || state.failed != Failed::default()
    }

    /// The failures that a process has run into.
    pub(crate) fn failed(&self) -> Failed {
        self.lock().failed
    }

    /// Scenario of the change during which the machine crashed, if the catalogue has one.
    pub(crate) fn crash_scenario(&self) -> Option<Scenario> {
        self.lock().crash_scenario
    }

    /// Makes the next read fail.
    pub(crate) fn fail_next_read(&self) {
        self.lock().fail_read = true;
    }

    /// Makes one change fail after this many.
    pub(crate) fn fail_after(&self, operations: u64) {
        self.lock().fails_after = Some(operations);
    }

    /// Cancels a planned crash.
    pub(crate) fn cancel_crash(&self) {
        self.lock().crashes_after = None;
    }

    /// Whether the disk is full.
    pub(crate) fn is_full(&self) -> bool {
        self.lock().full
    }

    /// Makes the next sync fail. Its data may be lost.
    pub(crate) fn fail_next_sync(&self) {
        self.lock().fail_sync = true;
    }

    fn operation(&self, change: Change) -> io::Result<()> {
        let mut state = self.lock();
        match state.crashes_after {
            Some(AT_A_NAME) if change != Change::Name => {}
            Some(0 | AT_A_NAME) if !state.dead => {
                state.dead = true;
                self.dead.store(true, Ordering::Relaxed);
                state.crash_scenario = match change {
                    Change::Name => Some(Scenario::CrashDuringSegmentSwitch),
                    Change::Superblock => Some(Scenario::CrashBetweenFiles),
                    Change::Log => None,
                };
            }
            Some(left) => state.crashes_after = Some(left.saturating_sub(1)),
            None => {}
        }

        if state.dead {
            return Err(io::Error::other("the machine is gone"));
        }

        if let Some(left) = &mut state.fails_after {
            if *left == 0 {
                state.fails_after = None;
                state.failed.change = true;
                return Err(io::Error::other("the device failed"));
            }
            *left -= 1;
        }
        Ok(())
    }

    fn check_space(&self) -> io::Result<()> {
        if self.lock().full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

/// Contents as the process reads them, and the old bytes under each unsynced write.
#[derive(Clone, Debug, Default)]
struct Contents {
    /// Shared between copies of the disk until one of them is written.
    seen: Arc<Vec<u8>>,
    /// In write order.
    unsynced: Vec<Replaced>,
    /// Range of the newest sync. Corruption there is indistinguishable from a torn tail.
    newest_sync: Range<u64>,
}

#[derive(Clone, Debug)]
struct Replaced {
    offset: u64,
    old: Vec<u8>,
}

#[derive(Debug)]
struct SimArea {
    control: Arc<Control>,
    contents: Arc<Mutex<Contents>>,
    unit: u64,
    change: Change,
}

/// Unsynced data that survives a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Survival {
    /// All, still unsynced: the process crashed, the machine did not.
    Everything,
    /// None.
    Nothing,
    /// Any subset of units.
    Subset,
    /// Any subset of cache lines, where units are smaller.
    Lines,
}

impl SimMedium {
    /// Creates an empty disk.
    #[must_use]
    pub(crate) fn new(profile: Profile) -> Arc<Self> {
        Arc::new(Self { profile, control: Arc::default(), areas: Mutex::default() })
    }

    pub(crate) fn control(&self) -> &Control {
        &self.control
    }

    fn area(&self, name: &str, contents: Arc<Mutex<Contents>>) -> Arc<dyn Area> {
        let change = if name.starts_with(SUPERBLOCK) { Change::Superblock } else { Change::Log };
        let control = Arc::clone(&self.control);
        Arc::new(SimArea { control, contents, unit: self.unit(), change })
    }

    /// Size of the units that survive a crash completely or not at all.
    fn unit(&self) -> u64 {
        self.profile.alignment.min(512)
    }

    /// The disk as the next process finds it.
    #[must_use]
    pub(crate) fn after_crash(&self, survival: Survival, random: &mut Random) -> Arc<Self> {
        let mut areas = BTreeMap::new();
        for (name, contents) in self.areas.lock().iter() {
            let mut contents = contents.lock().clone();
            match survival {
                Survival::Everything => {}
                Survival::Nothing => contents.revert_unsynced(self.unit(), |_| false),
                Survival::Subset | Survival::Lines => {
                    let kept = percent(random.pick(&[10, 50, 90]));
                    let lines = if survival == Survival::Lines { LINE } else { 0 };
                    contents.revert_unsynced(self.unit().max(lines), |_| random.chance(kept));
                }
            }
            areas.insert(name.clone(), Arc::new(Mutex::new(contents)));
        }
        Arc::new(Self { profile: self.profile, control: Arc::default(), areas: Mutex::new(areas) })
    }

    /// Whether the two copies of the superblock have the same bytes, as after each complete write.
    pub(crate) fn has_equal_superblocks(&self) -> bool {
        self.areas.lock().get(SUPERBLOCK).is_none_or(|contents| {
            let contents = contents.lock();
            let (first, second) = contents.seen.split_at(contents.seen.len() / 2);
            // The watermark is at the end of each half.
            second.starts_with(&first[..first.len() / 2])
        })
    }

    /// Corrupts durable data, and returns a description. Data from the newest sync is hit only if
    /// `is_end_known`, because after a power failure, corruption there is indistinguishable from a
    /// torn tail.
    pub(crate) fn corruption(
        &self,
        kind: Corruption,
        is_end_known: bool,
        random: &mut Random,
    ) -> Option<String> {
        if kind == Corruption::EndAndWatermark {
            return self.corrupt_end_and_watermark(is_end_known, random);
        }
        let areas = self.areas.lock();
        if kind == Corruption::Superblock {
            let mut contents = areas.get(SUPERBLOCK)?.lock();
            let half = contents.seen.len() / 2;
            let start = if random.percent(50) { half } else { 0 };
            // The watermark is at the end of each half.
            let copy = &contents.seen[start..start + half / 2];
            let used = copy.iter().rposition(|byte| *byte != 0)?;
            let byte = start + random.below(used as u64 + 1) as usize;
            Arc::make_mut(&mut contents.seen)[byte] ^= 1 << random.below(8);
            return Some(format!("a bit of byte {byte} of the superblock"));
        }

        if kind == Corruption::Checkpoint {
            let names: Vec<_> = areas.keys().filter(|name| is_checkpoint(name)).collect();
            let name = names.get(random.below(names.len() as u64) as usize)?;
            let mut contents = areas[*name].lock();
            let used = contents.used(contents.seen.len() as u64);
            if used == 0 {
                return None;
            }
            let byte = random.below(used) as usize;
            Arc::make_mut(&mut contents.seen)[byte] ^= 1 << random.below(8);
            return Some(format!("a bit of byte {byte} of {name}"));
        }

        let names: Vec<_> = areas.keys().filter(|name| name.starts_with("segment-")).collect();

        // The newest sync ends in the newest segment. Earlier segments are completely durable.
        let (newest, old) = names.split_last()?;
        let whole = random.below(names.len() as u64) as usize;
        let name = old.get(whole).unwrap_or(newest);
        let mut contents = areas[*name].lock();
        let end = if name == newest && !is_end_known {
            contents.newest_sync.start.min(contents.seen.len() as u64)
        } else {
            contents.seen.len() as u64
        };

        // Corrupt the segment header only rarely, since it is one sector among many.
        let first = if random.percent(10) { 0 } else { 512 };
        let used = contents.used(end);
        if used <= first + 1024 {
            return None;
        }

        let mut sector = random.between(first, used - 513) / 512 * 512;
        let last = (used - 1) / 512 * 512;
        if is_end_known && last + 512 <= end && random.percent(30) {
            sector = last;
        }
        let at = sector as usize..sector as usize + 512;
        let seen = Arc::make_mut(&mut contents.seen);

        match kind {
            Corruption::Flip => {
                let byte = sector as usize + random.below(512) as usize;
                seen[byte] ^= 1 << random.below(8);
            }
            Corruption::LostSector => seen[at].fill(0),
            Corruption::Misdirected => {
                let other = (random.between(first, used - 513) / 512 * 512) as usize;
                let copy = seen[other..other + 512].to_vec();
                seen[at].copy_from_slice(&copy);
            }
            Corruption::Superblock | Corruption::Checkpoint | Corruption::EndAndWatermark => {}
        }
        Some(format!("{kind:?} at {sector} of {name}"))
    }
}

/// Faults of whole files.
impl SimMedium {
    /// The kernel has written all pages back, as it does within seconds after a process ends.
    pub(crate) fn write_back(&self) {
        self.areas.lock().values().for_each(|contents| contents.lock().unsynced.clear());
    }

    /// The records of the newest sync, or their first kilobyte.
    pub(crate) fn newest_records(&self) -> Vec<u8> {
        let areas = self.areas.lock();
        let Some((_, segment)) = areas.iter().rfind(|(name, _)| name.starts_with("segment-"))
        else {
            return Vec::new();
        };
        let Contents { seen, newest_sync, .. } = &*segment.lock();
        let end = newest_sync.end.min(newest_sync.start + 1024);
        seen.get(newest_sync.start as usize..end as usize).unwrap_or_default().to_vec()
    }

    /// Corrupts the watermark, and zeroes the newest segment from a random sector on. One copy of
    /// the watermark may be spared if it is exact (`is_end_known`).
    fn corrupt_end_and_watermark(&self, is_end_known: bool, random: &mut Random) -> Option<String> {
        let areas = self.areas.lock();
        let (name, segment) = areas.iter().rfind(|(name, _)| name.starts_with("segment-"))?;
        let mut superblock = areas.get(SUPERBLOCK)?.lock();
        let spared = (is_end_known && random.percent(30)).then(|| random.pick(&WATERMARKS));
        for offset in WATERMARKS.into_iter().filter(|offset| Some(*offset) != spared) {
            if let Some(word) = Arc::make_mut(&mut superblock.seen).get_mut(offset..offset + 8) {
                let garbage = if random.percent(50) { 0 } else { random.word() };
                word.copy_from_slice(&garbage.to_le_bytes());
            }
        }

        let mut segment = segment.lock();
        let from = random.below(segment.used(u64::MAX) + 1) as usize / 512 * 512;
        Arc::make_mut(&mut segment.seen)[from..].fill(0);
        Some(format!("the watermark (except at {spared:?}), and {name} from {from} on"))
    }

    /// The contents of the superblock's file.
    pub(crate) fn superblock(&self) -> Option<Arc<Vec<u8>>> {
        Some(Arc::clone(&self.areas.lock().get(SUPERBLOCK)?.lock().seen))
    }

    /// Corrupts one or two files. `older` is an earlier state of this disk. Returns a description.
    pub(crate) fn corrupt_file(
        &self,
        kind: FileCorruption,
        older: &Self,
        random: &mut Random,
    ) -> Option<String> {
        let mut areas = self.areas.lock();
        let newest = areas
            .keys()
            .rfind(|name| name.starts_with("segment-") && areas[*name].lock().used(1 << 12) > 0);
        let names: Vec<&String> = areas.keys().collect();
        let any =
            |random: &mut Random| names.get(random.below(names.len() as u64) as usize).copied();
        // Favour the end of the log, the only part whose loss no later segment would reveal.
        let name = if random.percent(60) { newest } else { any(random) }?.clone();
        let other = any(random)?.clone();

        let seen = Arc::clone(&areas[&name].lock().seen);
        let file = |seen| Arc::new(Mutex::new(Contents { seen, ..Contents::default() }));
        let replacement = match kind {
            FileCorruption::Missing => None,
            FileCorruption::Empty => Some(Arc::default()),
            FileCorruption::Short => {
                let used = areas[&name].lock().used(seen.len() as u64);
                let unit = random.pick(&[1, 512]);
                let length = random.below(used + 1) / unit * unit;
                Some(Arc::new(seen[..length as usize].to_vec()))
            }
            FileCorruption::Exchanged => Some(Arc::clone(&areas[&other].lock().seen)),
            FileCorruption::Older => Some(Arc::clone(&older.areas.lock().get(&name)?.lock().seen)),
        };
        if replacement.as_ref() == Some(&seen) {
            return None;
        }

        let what = match &replacement {
            _ if kind == FileCorruption::Exchanged => format!("{name} is exchanged with {other}"),
            Some(bytes) => format!("{name} is {kind:?} ({} bytes)", bytes.len()),
            None => format!("{name} is missing"),
        };
        if kind == FileCorruption::Exchanged {
            areas.insert(other, file(seen));
        }
        match replacement {
            Some(bytes) => areas.insert(name, file(bytes)),
            None => areas.remove(&name),
        };
        Some(what)
    }
}

/// Ways to corrupt a whole file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileCorruption {
    /// Truncated at a random byte.
    Short,
    Missing,
    Empty,
    /// Two files have each other's contents.
    Exchanged,
    /// The contents of an earlier time.
    Older,
}

/// Whether a file is an installed checkpoint, or a part of one.
fn is_checkpoint(name: &str) -> bool {
    name.starts_with("checkpoint-") && !name.ends_with(".new")
}

/// Operation count that stands for the next change of a file name.
pub(crate) const AT_A_NAME: u64 = u64::MAX;
/// Number of unsynced versions of one range that a crash can return to.
const VERSIONS_MAX: usize = 8;
/// Offsets of the watermark's copies in the superblock's file.
const WATERMARKS: [usize; 2] = [28 << 10, 60 << 10];
/// Size of a cache line.
const LINE: u64 = 64;
/// File with the two copies of the superblock.
const SUPERBLOCK: &str = "superblock";

/// Ways to corrupt durable data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Corruption {
    /// One flipped bit.
    Flip,
    /// A sector of zeros.
    LostSector,
    /// A sector with the contents of another one.
    Misdirected,
    /// A flipped bit in one copy of the superblock.
    Superblock,
    /// A flipped bit in an installed checkpoint.
    Checkpoint,
    /// The end of the log, together with the watermark that would reveal its loss.
    EndAndWatermark,
}

impl Contents {
    /// Reverts the unsynced units that `keep` rejects, newest write first.
    fn revert_unsynced(&mut self, unit: u64, mut keep: impl FnMut(u64) -> bool) {
        let mut kept: BTreeMap<u64, bool> = BTreeMap::new();
        if self.unsynced.is_empty() {
            return;
        }
        let seen = Arc::make_mut(&mut self.seen);
        for replaced in std::mem::take(&mut self.unsynced).into_iter().rev() {
            let end = replaced.offset + replaced.old.len() as u64;
            for unit_index in replaced.offset / unit..end.div_ceil(unit) {
                let stays = kept.get(&unit_index).copied().unwrap_or(false) || keep(unit_index);
                kept.insert(unit_index, stays);
                if !stays {
                    let from = (unit_index * unit).max(replaced.offset);
                    let to = ((unit_index + 1) * unit).min(end);
                    let old = (from - replaced.offset) as usize..(to - replaced.offset) as usize;
                    seen[from as usize..to as usize].copy_from_slice(&replaced.old[old]);
                }
            }
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let range = offset as usize..offset as usize + bytes.len();
        let old = self.seen[range.clone()].to_vec();
        // The watermark is rewritten constantly and rarely synced, so keep only a few of its
        // versions.
        if self.unsynced.len() >= 2 * VERSIONS_MAX
            && self.unsynced.iter().all(|was| WATERMARKS.contains(&(was.offset as usize)))
        {
            self.unsynced.drain(VERSIONS_MAX..VERSIONS_MAX + 2);
        }
        self.unsynced.push(Replaced { offset, old });
        Arc::make_mut(&mut self.seen)[range].copy_from_slice(bytes);
    }

    /// Makes `range`, widened to whole units, durable.
    fn sync(&mut self, range: &Range<u64>, unit: u64) {
        let start = range.start / unit * unit;
        let end = range.end.div_ceil(unit) * unit;
        let before = std::mem::take(&mut self.unsynced);
        for Replaced { offset, mut old } in before {
            let old_end = offset + old.len() as u64;
            if old_end > end && offset < end {
                let tail = old.split_off((end.max(offset) - offset) as usize);
                self.unsynced.push(Replaced { offset: end.max(offset), old: tail });
            } else if offset >= end {
                self.unsynced.push(Replaced { offset, old });
                continue;
            }
            if offset < start {
                old.truncate((start - offset) as usize);
                self.unsynced.push(Replaced { offset, old });
            }
        }
    }

    /// End of the last byte before `end` that is not zero.
    fn used(&self, end: u64) -> u64 {
        let seen = &self.seen[..self.seen.len().min(end as usize)];
        seen.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
    }
}

impl Medium for SimMedium {
    fn profile(&self) -> Profile {
        self.profile
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("sim").join(name)
    }

    /// A simulated disk has no size. It is either full or has unlimited space.
    fn free_bytes(&self) -> Option<u64> {
        let state = self.control().lock();
        if state.full { Some(0) } else { state.free_bytes }
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.areas.lock().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        let contents = self.areas.lock().get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(self.area(name, contents))
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        self.control.operation(Change::Name)?;
        self.control.check_space()?;
        let contents = Contents { seen: Arc::new(vec![0; bytes as usize]), ..Contents::default() };
        let contents = Arc::new(Mutex::new(contents));
        self.areas.lock().insert(name.to_owned(), Arc::clone(&contents));
        Ok(self.area(name, contents))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.control.operation(Change::Name)?;
        let mut areas = self.areas.lock();
        let area = areas.remove(from).ok_or(io::ErrorKind::NotFound)?;
        areas.insert(to.to_owned(), area);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.control.operation(Change::Name)?;
        let removed = self.areas.lock().remove(name);
        removed.map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Area for SimArea {
    fn bytes(&self) -> u64 {
        self.contents.lock().seen.len() as u64
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if std::mem::take(&mut self.control.lock().fail_read) {
            self.control.lock().failed.read = true;
            return Err(io::Error::other("the device failed to read"));
        }
        let contents = self.contents.lock();
        let from = contents.seen.get(offset as usize..offset as usize + into.len());
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.control.operation(self.change)?;
        self.control.check_space()?;
        // Like a mapped file, the area cannot grow.
        if offset + bytes.len() as u64 > self.bytes() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.contents.lock().write(offset, bytes);
        Ok(())
    }

    fn persist(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.control.operation(self.change)?;
        if std::mem::take(&mut self.control.lock().fail_sync) {
            self.control.lock().failed.sync = true;
            return Err(io::Error::other("the device failed to sync"));
        }
        let range = offset..offset + bytes;
        let mut contents = self.contents.lock();
        contents.sync(&range, self.unit);
        contents.newest_sync = range;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pmem_log::StorageBackend;

    fn medium() -> Arc<SimMedium> {
        SimMedium::new(Profile {
            kind: StorageBackend::Emulated,
            alignment: 8,
            sync_thread: false,
            zero_fill: false,
        })
    }

    fn read(medium: &SimMedium, bytes: usize) -> Vec<u8> {
        let mut into = vec![0; bytes];
        medium.open("a").unwrap().read(0, &mut into).unwrap();
        into
    }

    #[test]
    fn only_synced_bytes_must_survive_a_crash() {
        let medium = medium();
        let area = medium.create("a", 64).unwrap();
        area.write(0, &[1; 32]).unwrap();
        area.persist(8, 16).unwrap();
        area.write(16, &[2; 16]).unwrap();
        let after = medium.after_crash(Survival::Nothing, &mut Random::new(1));
        let mut expected = [0; 32];
        expected[8..24].fill(1);
        assert_eq!(read(&after, 32), expected);
        let whole = medium.after_crash(Survival::Everything, &mut Random::new(1));
        assert_eq!(read(&whole, 32), read(&medium, 32));
    }
}
