//! An in-memory disk that can lose, corrupt or delay data on request, and crash at a given
//! operation. It is only for tests, so it panics on errors.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use quorate_pmem_log::{Area, Medium, Profile, StorageBackend, UnsafeShutdowns};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// The contents of all areas, by name.
pub type Image = BTreeMap<String, Vec<u8>>;

/// A mapped medium.
pub const DIRECT: Profile =
    Profile { kind: StorageBackend::Emulated, alignment: 8, sync_thread: false, zero_fill: false };
/// A file that is synced on the caller's thread.
pub const PAGED: Profile =
    Profile { kind: StorageBackend::File, alignment: 4096, sync_thread: false, zero_fill: false };
/// A file with a sync thread, as in production.
pub const GROUPED: Profile =
    Profile { kind: StorageBackend::File, alignment: 4096, sync_thread: true, zero_fill: true };
/// All three.
pub const PROFILES: [Profile; 3] = [DIRECT, PAGED, GROUPED];

/// The faults to inject, and counters.
#[derive(Debug)]
pub struct Control {
    /// The number of operations that changed the medium.
    pub operations: AtomicU64,
    /// The machine crashes at this operation: it and all later ones fail.
    pub crash_at: AtomicU64,
    /// No space: creating and writing fail.
    pub full: AtomicBool,
    /// Creating fails for some reason other than a lack of resources.
    pub fail_create: AtomicBool,
    /// Opening an area fails with this OS error code, unless it is 0.
    pub open_error: AtomicI32,
    /// The number of areas that fit the medium.
    pub areas_max: AtomicUsize,
    /// Size of the largest area that fits the medium.
    pub area_bytes_max: AtomicU64,
    /// Persisting fails.
    pub fail_persist: AtomicBool,
    /// Persisting panics.
    pub panic_in_persist: AtomicBool,
    /// The number of successful persists.
    pub persists: AtomicU64,
    /// The sum of all writes.
    pub bytes_written: AtomicU64,
    /// The number of persists that were blocked by a closed gate.
    pub blocked: AtomicU64,
    /// Persisting blocks while this is closed.
    gate: Mutex<bool>,
    gate_changed: Condvar,
}

impl Control {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            operations: AtomicU64::new(0),
            crash_at: AtomicU64::new(u64::MAX),
            full: AtomicBool::new(false),
            fail_create: AtomicBool::new(false),
            open_error: AtomicI32::new(0),
            areas_max: AtomicUsize::new(usize::MAX),
            area_bytes_max: AtomicU64::new(u64::MAX),
            fail_persist: AtomicBool::new(false),
            panic_in_persist: AtomicBool::new(false),
            persists: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            blocked: AtomicU64::new(0),
            gate: Mutex::new(false),
            gate_changed: Condvar::new(),
        })
    }

    /// Blocks every persist until [`Control::open_gate`].
    pub fn close_gate(&self) {
        *self.gate.lock().unwrap() = true;
    }

    /// Lets blocked and later persists continue.
    pub fn open_gate(&self) {
        *self.gate.lock().unwrap() = false;
        self.gate_changed.notify_all();
    }

    fn pass_gate(&self) {
        let mut closed = self.gate.lock().unwrap();
        self.blocked.fetch_add(u64::from(*closed), Ordering::SeqCst);
        while *closed {
            closed = self.gate_changed.wait(closed).unwrap();
        }
    }

    fn operation(&self) -> io::Result<()> {
        let number = self.operations.fetch_add(1, Ordering::SeqCst);
        if number >= self.crash_at.load(Ordering::SeqCst) {
            return Err(io::Error::other("the machine is gone"));
        }
        Ok(())
    }

    fn room(&self) -> io::Result<()> {
        match self.full.load(Ordering::SeqCst) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }
}

/// A [`Medium`] with faults.
#[derive(Debug)]
pub struct Disk {
    /// What the device reports about unsafe shutdowns.
    pub unsafe_shutdowns: Mutex<Option<UnsafeShutdowns>>,
    profile: Profile,
    /// Its faults and counters.
    pub control: Arc<Control>,
    areas: Mutex<BTreeMap<String, Arc<DiskArea>>>,
}

/// A file of a [`Disk`].
#[derive(Debug)]
pub struct DiskArea {
    unit: u64,
    control: Arc<Control>,
    bytes: Mutex<Contents>,
    /// The unreadable ranges.
    lost: Mutex<Vec<Range<u64>>>,
}

/// The visible bytes, the durable bytes, and the units in which they differ.
#[derive(Debug)]
struct Contents {
    seen: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<u64>,
}

impl Disk {
    /// An empty disk.
    pub fn new(profile: Profile) -> Arc<Self> {
        Arc::new(Self {
            profile,
            control: Control::new(),
            areas: Mutex::default(),
            unsafe_shutdowns: Mutex::default(),
        })
    }

    /// A disk whose areas have these durable contents.
    pub fn holding(profile: Profile, image: &Image) -> Arc<Self> {
        let disk = Self::new(profile);
        for (name, bytes) in image {
            let area = DiskArea::with(bytes.clone(), disk.unit(), &disk.control);
            disk.areas.lock().unwrap().insert(name.clone(), Arc::new(area));
        }
        disk
    }

    /// All written bytes, durable or not.
    pub fn image(&self) -> Image {
        let areas = self.areas.lock().unwrap();
        areas.iter().map(|(name, area)| (name.clone(), area.image())).collect()
    }

    /// The unit that survives a crash completely or not at all.
    fn unit(&self) -> u64 {
        self.profile.alignment.min(512)
    }

    /// The medium after a power failure: everything that was persisted, and those other units that
    /// `keep` selects.
    pub fn crashed(&self, mut keep: impl FnMut() -> bool) -> Arc<Self> {
        let control = Control::new();
        let mut areas = BTreeMap::new();
        for (name, area) in self.areas.lock().unwrap().iter() {
            let bytes = area.bytes.lock().unwrap();
            let mut image = bytes.durable.clone();
            for unit in &bytes.dirty {
                let range = (unit * area.unit) as usize..((unit + 1) * area.unit) as usize;
                if keep() {
                    image[range.clone()].copy_from_slice(&bytes.seen[range]);
                }
            }
            areas.insert(name.clone(), Arc::new(DiskArea::with(image, area.unit, &control)));
        }
        Arc::new(Self {
            profile: self.profile,
            control,
            areas: Mutex::new(areas),
            unsafe_shutdowns: Mutex::default(),
        })
    }

    /// The medium after a crash of the process: all written bytes are visible, and those that were
    /// not persisted can still be lost.
    pub fn abandoned(&self) -> Arc<Self> {
        let control = Control::new();
        let mut areas = BTreeMap::new();
        for (name, area) in self.areas.lock().unwrap().iter() {
            let bytes = area.bytes.lock().unwrap();
            let contents = Contents {
                seen: bytes.seen.clone(),
                durable: bytes.durable.clone(),
                dirty: bytes.dirty.clone(),
            };
            let area = DiskArea {
                unit: area.unit,
                control: Arc::clone(&control),
                bytes: Mutex::new(contents),
                lost: Mutex::default(),
            };
            areas.insert(name.clone(), Arc::new(area));
        }

        Arc::new(Self {
            profile: self.profile,
            control,
            areas: Mutex::new(areas),
            unsafe_shutdowns: Mutex::default(),
        })
    }

    /// A copy with all written bytes.
    pub fn copy(&self) -> Arc<Self> {
        self.crashed(|| true)
    }

    /// A copy with an outdated watermark, as if the power had failed during the last sync.
    pub fn unacknowledged(&self) -> Arc<Self> {
        let copy = self.copy();
        let synced = self.crashed(|| false).area("superblock").image();
        copy.area("superblock").tamper(|bytes| bytes.copy_from_slice(&synced));
        copy
    }

    /// An area that must exist.
    pub fn area(&self, name: &str) -> Arc<DiskArea> {
        Arc::clone(&self.areas.lock().unwrap()[name])
    }

    /// The names of the log's segments, oldest first.
    pub fn segment_names(&self) -> Vec<String> {
        let names = self.areas.lock().unwrap();
        names.keys().filter(|name| name.starts_with("segment-")).cloned().collect()
    }

    /// Removes an area without the log's knowledge.
    pub fn forget(&self, name: &str) {
        self.areas.lock().unwrap().remove(name);
    }
}

impl DiskArea {
    fn with(image: Vec<u8>, unit: u64, control: &Arc<Control>) -> Self {
        let bytes = Contents { durable: image.clone(), seen: image, dirty: BTreeSet::new() };
        let control = Arc::clone(control);
        Self { unit, control, bytes: Mutex::new(bytes), lost: Mutex::default() }
    }

    /// Makes a range unreadable.
    pub fn lose(&self, range: Range<u64>) {
        self.lost.lock().unwrap().push(range);
    }

    /// Changes bytes without the log's knowledge.
    pub fn tamper(&self, act: impl FnOnce(&mut [u8])) {
        let mut bytes = self.bytes.lock().unwrap();
        act(&mut bytes.seen);
        bytes.durable = bytes.seen.clone();
    }

    /// Truncates an area without the log's knowledge.
    pub fn shorten(&self, length: usize) {
        let mut bytes = self.bytes.lock().unwrap();
        bytes.seen.truncate(length);
        bytes.durable.truncate(length);
        bytes.dirty.clear();
    }

    /// All written bytes, durable or not.
    pub fn image(&self) -> Vec<u8> {
        self.bytes.lock().unwrap().seen.clone()
    }
}

impl Medium for Disk {
    fn profile(&self) -> Profile {
        self.profile
    }

    fn unsafe_shutdowns(&self) -> io::Result<Option<UnsafeShutdowns>> {
        Ok(*self.unsafe_shutdowns.lock().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("sim").join(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.areas.lock().unwrap().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Area>> {
        if let code @ 1.. = self.control.open_error.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(code));
        }
        let area = self.areas.lock().unwrap().get(name).cloned();
        Ok(area.ok_or(io::ErrorKind::NotFound)?)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn Area>> {
        self.control.operation()?;
        self.control.room()?;
        if self.control.fail_create.load(Ordering::SeqCst) {
            return Err(io::Error::other("cannot create a file"));
        }
        if self.areas.lock().unwrap().len() >= self.control.areas_max.load(Ordering::SeqCst)
            || bytes > self.control.area_bytes_max.load(Ordering::SeqCst)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let area = DiskArea::with(vec![0; bytes as usize], self.unit(), &self.control);
        let area = Arc::new(area);
        self.areas.lock().unwrap().insert(name.to_owned(), Arc::clone(&area));
        Ok(area)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.control.operation()?;
        let mut areas = self.areas.lock().unwrap();
        let area = areas.remove(from).ok_or(io::ErrorKind::NotFound)?;
        areas.insert(to.to_owned(), area);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.control.operation()?;
        let removed = self.areas.lock().unwrap().remove(name);
        removed.map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Area for DiskArea {
    fn bytes(&self) -> u64 {
        self.bytes.lock().unwrap().seen.len() as u64
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let end = offset.saturating_add(into.len() as u64);
        let met = |lost: &Range<u64>| lost.start < end && offset < lost.end;
        if self.lost.lock().unwrap().iter().any(met) {
            return Err(rustix::io::Errno::IO.into());
        }
        let bytes = self.bytes.lock().unwrap();
        let from = bytes.seen.get(offset as usize..end as usize);
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.control.operation()?;
        self.control.room()?;
        assert!(offset.is_multiple_of(8), "a write at {offset} is not aligned");
        self.control.bytes_written.fetch_add(data.len() as u64, Ordering::SeqCst);
        let mut bytes = self.bytes.lock().unwrap();
        let end = offset.saturating_add(data.len() as u64);
        let target = bytes.seen.get_mut(offset as usize..end as usize);
        target.ok_or(io::ErrorKind::UnexpectedEof)?.copy_from_slice(data);
        bytes.dirty.extend(offset / self.unit..end.div_ceil(self.unit));
        Ok(())
    }

    fn persist(&self, offset: u64, length: u64) -> io::Result<()> {
        self.control.pass_gate();
        self.control.operation()?;
        assert!(!self.control.panic_in_persist.load(Ordering::SeqCst), "an injected bug");
        if self.control.fail_persist.load(Ordering::SeqCst) {
            return Err(io::Error::other("the device failed to sync"));
        }

        self.control.persists.fetch_add(1, Ordering::SeqCst);
        let mut bytes = self.bytes.lock().unwrap();
        let Contents { seen, durable, dirty } = &mut *bytes;
        let units = offset / self.unit..(offset + length).div_ceil(self.unit);
        dirty.retain(|unit| {
            let persisted = units.contains(unit);
            if persisted {
                let end = seen.len().min(((unit + 1) * self.unit) as usize);
                let range = (unit * self.unit) as usize..end;
                durable[range.clone()].copy_from_slice(&seen[range]);
            }
            !persisted
        });

        Ok(())
    }
}
