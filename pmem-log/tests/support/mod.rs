//! What the tests of the log share: options, entries and directories.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    reason = "each test file uses a part of this"
)]

use bytes::Bytes;
use quorate_consensus::prng::Prng;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{Log, LogOptions, Medium, OpenError, Recovered, StorageBackend};
pub use quorate_support::disk::{DIRECT, Disk, GROUPED, PAGED, PROFILES};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub const SEGMENT: u64 = 32 << 10;
/// The size of a record header, and of a segment header.
pub const HEADER: usize = 72;
pub const FRESH: Incarnation = Incarnation(0xfeed_beef_0bad_cafe);
pub const NODE: NodeId = NodeId(3);

pub fn options() -> LogOptions {
    LogOptions {
        directory: PathBuf::new(),
        medium: StorageBackend::Memory,
        node: NODE,
        segment_bytes: SEGMENT,
    }
}

pub fn open(medium: &Arc<Disk>) -> Result<(Log, Recovered), OpenError> {
    let medium = Arc::clone(medium) as Arc<dyn Medium>;
    Log::open_on(medium, &options(), FRESH, Arc::new(|| {}))
}

pub fn ballot(round: u64) -> Ballot {
    Ballot { round, node: NODE }
}

/// An entry whose value contains its slot and round.
pub fn entry(slot: u64, round: u64, bytes: usize) -> Entry {
    let text = format!("slot {slot} under {round} ");
    let bytes: Bytes = text.bytes().cycle().take(bytes).collect::<Vec<_>>().into();
    let value = Value::new(ValueKind::Commands, bytes);
    Entry { slot: Slot(slot), ballot: ballot(round), value }
}

/// Reads all entries from `first`.
pub fn read_all(log: &Log, first: u64) -> Vec<Entry> {
    let mut entries = Vec::new();
    log.read(Slot(first), usize::MAX, &mut entries).expect("reads");
    entries
}

/// A directory on a DAX file system, for tests of the `dax` medium.
pub const DAX_DIRECTORY: &str = "QUORATE_DAX_DIR";

/// A directory on a disk, if the build directory is not on one.
pub const DISK_DIRECTORY: &str = "QUORATE_DISK_DIR";

/// The media that can be tested on this machine.
pub fn directory_kinds() -> Vec<StorageBackend> {
    let mut kinds = vec![StorageBackend::Emulated, StorageBackend::File];
    kinds.extend(std::env::var_os(DAX_DIRECTORY).map(|_| StorageBackend::Dax));
    kinds
}

/// An empty directory for a medium of this kind.
pub fn directory_for(kind: StorageBackend) -> TempDir {
    // The build directory is on a disk; the default directory for temporary files may not be.
    let disk = || env!("CARGO_TARGET_TMPDIR").into();
    let place = match kind {
        StorageBackend::Dax => std::env::var_os(DAX_DIRECTORY).expect("only where it is set"),
        _ => std::env::var_os(DISK_DIRECTORY).unwrap_or_else(disk),
    };
    TempDir::new_in(place).unwrap()
}

/// Reproducible random numbers.
pub struct Random(Prng);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(Prng::new(seed))
    }

    pub fn next(&mut self) -> u64 {
        self.0.word()
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }
}

/// Waits until the condition holds.
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        std::thread::yield_now();
    }
}
