//! A simulated storage device. It tracks which bytes are durable and which are merely visible, and
//! works out what can survive a crash.

use crate::recorder::Event;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a storage backend guarantees in a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CrashModel {
    /// Size in bytes of the aligned units that survive completely or not at all: 8 for persistent
    /// memory, 512 for a disk.
    pub unit: usize,
    /// Whether opening an area makes the unpersisted writes of an earlier process durable.
    pub open_persists: bool,
}

/// All areas by name, as a starting process finds them. Clones share the bytes.
#[derive(Clone, Debug, Default)]
pub struct Image {
    pub(crate) names: BTreeMap<String, u32>,
    pub(crate) areas: BTreeMap<u32, Arc<Vec<u8>>>,
    pub(crate) next: u32,
    /// Ranges of areas whose reads fail with `EIO`.
    pub(crate) unreadable: Vec<(u32, std::ops::Range<usize>)>,
}

/// A create, rename or remove that is not durable yet. Only mutants leave these behind.
#[derive(Clone, Debug)]
enum NameChange {
    Add(String, u32),
    Move(String, String),
    Remove(String),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u32>) {
        match self {
            Self::Add(name, area) => {
                names.insert(name.clone(), *area);
            }
            Self::Move(from, to) => {
                if let Some(area) = names.remove(from) {
                    names.insert(to.clone(), area);
                }
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

/// Offsets of the watermark's copies in the superblock's file.
pub(crate) const WATERMARKS: [usize; 2] = [28 << 10, 60 << 10];

/// State of a device in the middle of a run.
#[derive(Clone, Debug)]
pub struct Disk {
    model: CrashModel,
    durable_names: BTreeMap<String, u32>,
    name_changes: Vec<NameChange>,
    pub(crate) names: BTreeMap<String, u32>,
    areas: BTreeMap<u32, Contents>,
}

#[derive(Clone, Debug)]
struct Contents {
    durable: Arc<Vec<u8>>,
    /// The values of each unit since it was last persisted, in order. The cache may have written
    /// back any of them.
    pending: BTreeMap<u32, Vec<Box<[u8]>>>,
}

impl Contents {
    /// The bytes that a reader on the same machine sees.
    fn seen(&self, unit: usize) -> Arc<Vec<u8>> {
        let mut bytes = Arc::clone(&self.durable);
        for (index, values) in &self.pending {
            if let Some(value) = values.last() {
                put(&mut bytes, *index as usize * unit, value);
            }
        }
        bytes
    }
}

fn put(bytes: &mut Arc<Vec<u8>>, at: usize, value: &[u8]) {
    Arc::make_mut(bytes)[at..at + value.len()].copy_from_slice(value);
}

/// A unit with several possible values after a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct VolatileUnit {
    area: u32,
    index: u32,
    /// Number of possible values in addition to the durable one.
    pub(crate) values: u32,
}

impl VolatileUnit {
    /// Distinguishes this unit from all others of the same moment.
    pub(crate) fn fingerprint(&self) -> u64 {
        u64::from(self.area) << 32 | u64::from(self.index)
    }
}

impl Disk {
    /// Creates a device that holds `image`, all of it durable.
    #[must_use]
    pub fn new(model: CrashModel, image: &Image) -> Self {
        let whole = |durable: &Arc<Vec<u8>>| Contents {
            durable: Arc::clone(durable),
            pending: BTreeMap::new(),
        };
        Self {
            model,
            durable_names: image.names.clone(),
            name_changes: Vec::new(),
            names: image.names.clone(),
            areas: image.areas.iter().map(|(area, bytes)| (*area, whole(bytes))).collect(),
        }
    }

    /// Applies an event. A `suppressed` event does not make anything durable.
    pub(crate) fn apply<M>(&mut self, event: &Event<M>, suppressed: bool) {
        match event {
            Event::Mark(_) => {}
            Event::Write { area, offset, bytes } => self.write(*area, *offset as usize, bytes),
            Event::Persist { area, offset, bytes } if !suppressed => {
                self.persist(*area, *offset as usize, *bytes as usize);
            }
            Event::Open { area, .. } if self.model.open_persists && !suppressed => {
                self.persist(*area, 0, usize::MAX / 2);
            }
            Event::Persist { .. } | Event::Open { .. } => {}
            Event::Create { name, area, bytes } => {
                let durable = Arc::new(vec![0; *bytes as usize]);
                self.areas.insert(*area, Contents { durable, pending: BTreeMap::new() });
                self.change_names(NameChange::Add(name.clone(), *area), suppressed);
            }
            Event::Rename { from, to } => {
                self.change_names(NameChange::Move(from.clone(), to.clone()), suppressed);
            }
            Event::Remove { name } => {
                self.change_names(NameChange::Remove(name.clone()), suppressed);
            }
        }
    }

    fn write(&mut self, area: u32, offset: usize, bytes: &[u8]) {
        let unit = self.model.unit;
        // A removed area may still be open, but no later process can see it.
        let Some(contents) = self.areas.get_mut(&area) else { return };

        let end = (offset + bytes.len()).next_multiple_of(8).min(contents.durable.len());
        for index in offset / unit..end.div_ceil(unit) {
            let from = index * unit;
            let to = (from + unit).min(contents.durable.len());
            let values = contents.pending.entry(index as u32).or_default();
            let before = values.last().map_or(&contents.durable[from..to], |last| last);

            let mut value: Box<[u8]> = before.into();
            for (at, byte) in (from..to).zip(&mut *value) {
                if at >= offset && at < end {
                    *byte = bytes.get(at - offset).copied().unwrap_or(0);
                }
            }

            let changed = *value != *before;
            if changed {
                values.push(value);
            } else if values.is_empty() {
                contents.pending.remove(&(index as u32));
            }
        }
    }

    fn persist(&mut self, area: u32, offset: usize, bytes: usize) {
        let unit = self.model.unit;
        let Some(contents) = self.areas.get_mut(&area) else { return };
        let last = (offset + bytes).div_ceil(unit).min(u32::MAX as usize) as u32;

        let mut covered = contents.pending.split_off(&((offset / unit) as u32));
        contents.pending.append(&mut covered.split_off(&last));
        if covered.is_empty() {
            return;
        }

        for (index, values) in covered {
            if let Some(value) = values.last() {
                put(&mut contents.durable, index as usize * unit, value);
            }
        }
    }

    fn change_names(&mut self, change: NameChange, suppressed: bool) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
        if !suppressed {
            for change in self.name_changes.drain(..) {
                change.apply(&mut self.durable_names);
            }
        }

        let names = [&self.durable_names, &self.names];
        self.areas.retain(|area, _| names.iter().any(|names| names.values().any(|a| a == area)));
    }

    /// The name of an area, or an empty string.
    pub(crate) fn name_of(&self, area: u32) -> &str {
        let mut names = self.names.iter();
        names.find(|(_, found)| **found == area).map_or("", |(name, _)| name)
    }

    /// The units of an area that hold a copy of the watermark.
    ///
    /// These units are rarely synced. Treating them like other volatile units would multiply every
    /// crash point's images by all their versions, so each just alternates between its oldest and
    /// newest version.
    fn watermark_units(&self, area: u32) -> Vec<u32> {
        let offsets = if self.name_of(area) == "superblock" { &WATERMARKS[..] } else { &[] };
        offsets.iter().map(|offset| (offset / self.model.unit) as u32).collect()
    }

    /// All units that can have several values after a crash, except the watermark's units.
    pub(crate) fn volatile(&self) -> Vec<VolatileUnit> {
        let mut volatile = Vec::new();
        for (area, contents) in &self.areas {
            let skipped = self.watermark_units(*area);
            for (index, values) in
                contents.pending.iter().filter(|(unit, _)| !skipped.contains(unit))
            {
                volatile.push(VolatileUnit {
                    area: *area,
                    index: *index,
                    values: values.len() as u32,
                });
            }
        }

        volatile
    }

    /// Number of possible sets of names after a crash. More than one only with a mutant.
    pub(crate) fn name_states(&self) -> usize {
        self.name_changes.len() + 1
    }

    /// The device after a power loss.
    ///
    /// `kept[i]` selects the value of `volatile[i]`: 0 is the durable one. Of the pending name
    /// changes, the first `changes` survive.
    pub(crate) fn after_power_loss(
        &self,
        volatile: &[VolatileUnit],
        kept: &[u32],
        changes: usize,
    ) -> Image {
        let mut names = self.durable_names.clone();
        for change in &self.name_changes[..changes] {
            change.apply(&mut names);
        }

        let mut areas: BTreeMap<_, _> = self
            .areas
            .iter()
            .map(|(area, contents)| (*area, Arc::clone(&contents.durable)))
            .collect();

        for (unit, kept) in volatile.iter().zip(kept) {
            if let (Some(kept), Some(bytes)) = (kept.checked_sub(1), areas.get_mut(&unit.area)) {
                let value = &self.areas[&unit.area].pending[&unit.index][kept as usize];
                put(bytes, unit.index as usize * self.model.unit, value);
            }
        }

        let choice: u32 = kept.iter().sum();
        for (area, bytes) in &mut areas {
            for (copy, index) in self.watermark_units(*area).into_iter().enumerate() {
                let newest = self.areas[area].pending.get(&index).and_then(|values| values.last());
                if let Some(value) = newest.filter(|_| choice >> copy & 1 == 1) {
                    put(bytes, index as usize * self.model.unit, value);
                }
            }
        }

        let mut image = Image { names, areas, next: self.next_area(), unreadable: Vec::new() };
        image.remove_unnamed();
        image
    }

    /// The device after a process crash: every write is still visible.
    pub(crate) fn after_process_crash(&self) -> Image {
        let unit = self.model.unit;
        let seen = self.areas.iter().map(|(area, contents)| (*area, contents.seen(unit)));
        let mut image = Image {
            names: self.names.clone(),
            areas: seen.collect(),
            next: self.next_area(),
            unreadable: Vec::new(),
        };
        image.remove_unnamed();
        image
    }

    fn next_area(&self) -> u32 {
        self.areas.last_key_value().map_or(0, |(area, _)| area + 1)
    }
}

impl Image {
    fn remove_unnamed(&mut self) {
        let Self { names, areas, .. } = self;
        areas.retain(|area, _| names.values().any(|named| named == area));
    }

    /// The image with the given bits of one byte flipped.
    pub(crate) fn flipped(&self, area: u32, offset: usize, bits: u8) -> Self {
        let mut image = self.clone();
        if let Some(bytes) = image.areas.get_mut(&area) {
            Arc::make_mut(bytes)[offset] ^= bits;
        }
        image
    }

    pub(crate) fn name_of(&self, area: u32) -> &str {
        let mut names = self.names.iter();
        names.find(|(_, found)| **found == area).map_or("", |(name, _)| name)
    }

    pub(crate) fn contents(&self, name: &str) -> Option<Arc<Vec<u8>>> {
        self.areas.get(self.names.get(name)?).cloned()
    }

    pub(crate) fn with_contents(&self, name: &str, contents: Arc<Vec<u8>>) -> Self {
        let mut image = self.clone();
        image.areas.extend(self.names.get(name).map(|area| (*area, contents)));
        image
    }

    /// The image with an area whose creation was interrupted: it has its name, but only its first
    /// bytes.
    pub(crate) fn truncated(&self, name: &str, bytes: usize) -> Self {
        let mut image = self.clone();
        if let Some(area) = image.names.get(name)
            && let Some(contents) = image.areas.get_mut(area)
        {
            *contents = Arc::new(contents[..bytes].to_vec());
        }
        image
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: CrashModel = CrashModel { unit: 8, open_persists: false };

    fn write(disk: &mut Disk, offset: u64, bytes: &[u8]) {
        disk.apply::<()>(&Event::Write { area: 0, offset, bytes: bytes.into() }, false);
    }

    fn disk() -> Disk {
        let mut disk = Disk::new(MODEL, &Image::default());
        disk.apply::<()>(&Event::Create { name: "a".into(), area: 0, bytes: 32 }, false);
        disk
    }

    #[test]
    fn a_unit_written_twice_has_three_possible_values() {
        let mut disk = disk();
        write(&mut disk, 8, &[1; 8]);
        write(&mut disk, 8, &[2; 8]);
        write(&mut disk, 16, &[0; 8]);

        let volatile = disk.volatile();
        assert_eq!(volatile, [VolatileUnit { area: 0, index: 1, values: 2 }]);
        for (kept, expected) in [(0, 0), (1, 1), (2, 2)] {
            assert_eq!(
                disk.after_power_loss(&volatile, &[kept], 0).areas[&0][8..16],
                [expected; 8]
            );
        }
        assert_eq!(disk.after_process_crash().areas[&0][8..16], [2; 8]);
    }

    #[test]
    fn a_persist_covers_its_range_and_a_suppressed_one_nothing() {
        let mut disk = disk();
        write(&mut disk, 0, &[7; 24]);
        disk.apply::<()>(&Event::Persist { area: 0, offset: 8, bytes: 3 }, true);
        assert_eq!(disk.volatile().len(), 3);

        disk.apply::<()>(&Event::Persist { area: 0, offset: 8, bytes: 3 }, false);
        let left: Vec<_> = disk.volatile().iter().map(|unit| unit.index).collect();
        assert_eq!(left, [0, 2]);

        assert_eq!(disk.after_power_loss(&disk.volatile(), &[0, 0], 0).areas[&0][..16], {
            let mut bytes = [0; 16];
            bytes[8..].fill(7);
            bytes
        });
    }

    #[test]
    fn a_name_is_durable_at_once_unless_its_sync_is_suppressed() {
        let mut disk = disk();
        let rename = Event::<()>::Rename { from: "a".into(), to: "b".into() };
        disk.apply(&rename, true);

        assert_eq!(disk.name_states(), 2);
        assert!(disk.after_power_loss(&[], &[], 0).names.contains_key("a"));
        assert!(disk.after_power_loss(&[], &[], 1).names.contains_key("b"));

        disk.apply::<()>(&Event::Create { name: "c".into(), area: 1, bytes: 8 }, false);
        assert_eq!(disk.name_states(), 1);
        assert!(disk.after_power_loss(&[], &[], 0).names.contains_key("b"));
    }
}
