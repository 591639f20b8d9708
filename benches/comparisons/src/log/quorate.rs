//! Runs the log workload on Quorate's log.

use super::{CYCLE_BYTES, Candidate, Clock, SEGMENT_BYTES};
use bytes::Bytes;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{Log, LogOptions, Record, StorageBackend};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const NODE: NodeId = NodeId(1);
const BALLOT: Ballot = Ballot { round: 1, node: NODE };
const WARM_UP_ENTRY_BYTES: usize = 1 << 20;

fn open(medium: StorageBackend, directory: &Path) -> Log {
    let options = LogOptions {
        directory: directory.to_owned(),
        medium,
        node: NODE,
        segment_bytes: SEGMENT_BYTES,
    };
    let opened = Log::open(&options, Incarnation(1), Arc::new(|| {}));
    opened.unwrap_or_else(|error| panic!("cannot open the log: {error}")).0
}

fn values(values: &[Bytes]) -> Vec<Value> {
    let value = |bytes: &Bytes| Value::new(ValueKind::Commands, bytes.clone());
    values.iter().map(value).collect()
}

#[derive(Debug)]
pub(super) struct QuorateLog {
    log: Log,
    values: Vec<Value>,
    commit_bytes: u64,
    slot: u64,
    /// Bytes appended since the last trim.
    untrimmed: u64,
    /// The last slot at the time of the last trim.
    trimmed: u64,
}

impl QuorateLog {
    pub(super) fn new(medium: StorageBackend, directory: &Path, payloads: &[Bytes]) -> Self {
        let commit_bytes = payloads.iter().map(|value| value.len() as u64).sum();
        let log = open(medium, directory);

        let whole = Bytes::from(vec![0xa5; WARM_UP_ENTRY_BYTES]);
        let mut this = Self {
            log,
            values: values(&[whole]),
            commit_bytes: WARM_UP_ENTRY_BYTES as u64,
            slot: 0,
            untrimmed: 0,
            trimmed: 0,
        };

        // Fill all segments once, whatever the commit size. From then on segments are recycled, as
        // in a replica that has been running for a while.

        for _ in 0..CYCLE_BYTES.div_ceil(WARM_UP_ENTRY_BYTES) + 1 {
            this.commit();
        }
        Self { values: values(payloads), commit_bytes, ..this }
    }
}

impl Candidate for QuorateLog {
    fn commit(&mut self) {
        let chosen = Slot(self.slot);
        for value in &self.values {
            self.slot += 1;
            let entry = Entry { slot: Slot(self.slot), ballot: BALLOT, value: value.clone() };
            self.log.append(&Record::Entry(entry), chosen).expect("the log has space");
        }
        self.log.wait_durable(self.log.appended()).expect("the disk works");

        self.untrimmed += self.commit_bytes;
        if self.untrimmed >= SEGMENT_BYTES {
            // Keep one segment, as after a checkpoint.
            self.log.trim(Slot(self.trimmed)).expect("the disk works");
            (self.untrimmed, self.trimmed) = (0, self.slot);
        }
    }
}

/// A log to recover repeatedly.
#[derive(Debug)]
pub struct Recovery {
    medium: StorageBackend,
    directory: std::path::PathBuf,
    entries: u64,
}

/// Writes a log with `bytes` of payload in entries of `entry_bytes`.
///
/// # Panics
/// If the log cannot be written.
#[must_use]
pub fn recovery_log(
    medium: StorageBackend,
    directory: &Path,
    bytes: u64,
    entry_bytes: usize,
) -> Recovery {
    let mut log = open(medium, directory);
    let payload = Bytes::from((0..entry_bytes).map(|at| at as u8).collect::<Vec<_>>());
    let value = values(&[payload]).remove(0);
    let entries = bytes / entry_bytes as u64;

    for slot in 1..=entries {
        let entry = Entry { slot: Slot(slot), ballot: BALLOT, value: value.clone() };
        log.append(&Record::Entry(entry), Slot(slot - 1)).expect("the log has space");
        if slot * entry_bytes as u64 % (1 << 20) < entry_bytes as u64 {
            log.wait_durable(log.appended()).expect("the disk works");
        }
    }
    log.close().expect("the disk works");
    Recovery { medium, directory: directory.to_owned(), entries }
}

impl Recovery {
    /// Recovers the log, which reads and checks every entry. Returns the elapsed time and the CPU
    /// time.
    ///
    /// # Panics
    /// If an entry is missing or corrupt.
    #[must_use]
    pub fn open(&self) -> (Duration, Duration) {
        let begin = [Clock::Wall, Clock::Thread].map(Clock::now);
        let options = LogOptions {
            directory: self.directory.clone(),
            medium: self.medium,
            node: NODE,
            segment_bytes: SEGMENT_BYTES,
        };
        let (_log, recovered) =
            Log::open(&options, Incarnation(1), Arc::new(|| {})).expect("the log opens");

        let spent = (Clock::Wall.now() - begin[0], Clock::Thread.now() - begin[1]);
        assert_eq!(recovered.last_slot, Slot(self.entries));
        assert!(recovered.corrupted.is_empty());
        spent
    }
}
