//! Fuzzes recovery of the durable log from corrupt or forged files.

mod corrupted;
mod forged;
mod format;

pub use corrupted::log_recovery;
pub(crate) use corrupted::seeds as recovery_seeds;
pub use forged::log_forged;
pub(crate) use forged::seeds as forged_seeds;

use crate::Input;
use crate::medium::{Disk, Image, PROFILES, disk};
use bytes::Bytes;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{
    Log, LogError, LogOptions, Medium, OpenError, Profile, Record, Recovered, StorageBackend,
};
use std::path::PathBuf;
use std::sync::Arc;

const INCARNATION: Incarnation = Incarnation(0xfeed_beef_0bad_cafe);
const NODE: NodeId = NodeId(3);
const SEGMENT_BYTES: u64 = 16 << 10;
/// Maximum number of records per log, which keeps executions short.
const RECORDS_MAX: usize = 96;
const BOOTSTRAP_RECORD: &[u8] = b"the bootstrap record of a cluster of three";

/// Opens the log on a medium.
fn open(medium: &Arc<Disk>) -> Result<(Log, Recovered), OpenError> {
    let options = LogOptions {
        directory: PathBuf::new(),
        medium: StorageBackend::Memory,
        node: NODE,
        segment_bytes: SEGMENT_BYTES,
    };
    let medium: Arc<dyn Medium> = Arc::<Disk>::clone(medium);
    Log::open_on(medium, &options, INCARNATION, Arc::new(|| {}))
}

/// The newest entry of a slot, or `None` for a gap. Fails if the entry is corrupt.
fn read(log: &Log, slot: Slot) -> Result<Option<Entry>, LogError> {
    let mut entries = Vec::new();
    log.read(slot, 0, &mut entries)?;
    Ok(entries.into_iter().next())
}

/// A log written by a script, with everything that was appended to it.
struct WrittenLog {
    profile: Profile,
    image: Image,
    /// An earlier state of the files.
    earlier: Image,
    appended: Vec<Entry>,
    promised: Ballot,
    commit: Slot,
}

struct Writer {
    medium: Arc<Disk>,
    log: Log,
    written: WrittenLog,
    last: Slot,
    ballot: Ballot,
}

impl WrittenLog {
    /// Runs a script: appends entries in order or again from the first uncommitted slot, promises,
    /// flushes, process crashes and trims. The script begins with its length.
    fn write(input: &mut Input<'_>) -> Self {
        let mode = input.u8();
        let profile = PROFILES[usize::from(mode & 1)];

        let medium = disk(profile, &Image::new());
        let (log, _) = open(&medium).expect("an empty medium is formatted");
        let written = Self {
            profile,
            image: Image::new(),
            earlier: Image::new(),
            appended: Vec::new(),
            promised: Ballot::ZERO,
            commit: Slot::ZERO,
        };

        let ballot = Ballot { round: 1, node: NODE };
        let mut writer = Writer { medium, log, written, last: Slot::ZERO, ballot };

        let steps = usize::from(input.u8());
        for _ in 0..steps {
            if writer.written.appended.len() < RECORDS_MAX {
                writer.step(input);
            }
        }
        writer.finish(mode)
    }
}

impl Writer {
    fn step(&mut self, input: &mut Input<'_>) {
        match input.u8() % 16 {
            0..8 => self.append(self.last.next(), input),
            8 => {
                // A new leader proposes uncommitted slots again.
                self.promise();
                let uncommitted = (self.last.0 - self.written.commit.0) as usize;
                let slot = Slot(self.written.commit.0 + 1 + input.below(uncommitted + 1) as u64);
                self.append(slot, input);
            }
            9 => self.promise(),
            10..13 => self.log.flush().expect("the medium does not fail"),
            13 => {
                let below = Slot(input.below(self.written.commit.0 as usize + 1) as u64);
                self.log.trim(below).expect("the medium does not fail");
            }
            14 => {
                let record = Bytes::from_static(BOOTSTRAP_RECORD);
                self.log.set_bootstrap_record(record).expect("the bootstrap record never changes");
                self.written.earlier = self.medium.image();
            }
            _ => self.crash(),
        }
    }

    fn append(&mut self, slot: Slot, input: &mut Input<'_>) {
        // Long values fill segments quickly.
        let length =
            if input.u8().is_multiple_of(4) { input.below(6000) } else { input.below(200) };

        let text = format!("{slot} under {} ", self.ballot);
        let bytes: Bytes = text.bytes().cycle().take(length).collect::<Vec<_>>().into();
        let kind = if length == 0 { ValueKind::Noop } else { ValueKind::Commands };
        let value = Value::new(kind, bytes);
        let entry = Entry { slot, ballot: self.ballot, value };
        // Only slots of earlier records can be committed.
        let uncommitted = slot.previous().0.saturating_sub(self.written.commit.0) as usize;
        let commit = Slot(self.written.commit.0 + input.below(uncommitted + 1) as u64);

        self.put(&Record::Entry(entry.clone()), commit);
        self.last = slot;
        self.written.commit = commit;
        self.written.appended.push(entry);
    }

    fn promise(&mut self) {
        self.ballot.round += 1;
        self.put(&Record::Promise(self.ballot), self.written.commit);
    }

    fn put(&mut self, record: &Record, commit: Slot) {
        self.log.append(record, commit).expect("the log has space");
        self.written.promised = self.ballot;
    }

    /// Simulates a process crash and restart.
    fn crash(&mut self) {
        // Flush first: an unflushed entry may or may not survive, which the oracle does not model.
        self.log.flush().expect("the medium does not fail");
        self.medium = disk(self.written.profile, &self.medium.image());
        let (log, _) = open(&self.medium).expect("an intact log opens");
        self.log = log;
    }

    fn finish(self, mode: u8) -> WrittenLog {
        let Self { medium, mut log, mut written, .. } = self;
        log.flush().expect("the medium does not fail");
        written.image = medium.image();

        if mode & 2 != 0 {
            log.close().expect("the medium does not fail");
            written.image = medium.image();
        }

        if written.earlier.is_empty() {
            written.earlier = written.image.clone();
        }
        written
    }
}
