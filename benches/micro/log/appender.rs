//! Writes to the log the way a replica does.

use super::{CYCLE_BYTES, SEGMENT_BYTES};
use bytes::Bytes;
use quorate_consensus::{Ballot, Entry, Incarnation, NodeId, Slot, Value, ValueKind};
use quorate_pmem_log::{Log, LogOptions, Record, Recovered, StorageBackend};
use std::path::Path;
use std::sync::Arc;

const NODE: NodeId = NodeId(1);
const BALLOT: Ballot = Ballot { round: 1, node: NODE };
/// A larger batch is split into several entries.
const ENTRY_BYTES_MAX: usize = 1 << 20;

pub(super) fn open(backend: StorageBackend, directory: &Path) -> (Log, Recovered) {
    let options = LogOptions {
        directory: directory.to_owned(),
        medium: backend,
        node: NODE,
        segment_bytes: SEGMENT_BYTES,
    };
    Log::open(&options, Incarnation(1), Arc::new(|| {}))
        .unwrap_or_else(|error| panic!("cannot open the log: {error}"))
}

/// Splits `bytes` of payload into values of at most `value_bytes`.
fn values(bytes: usize, value_bytes: usize) -> Vec<Value> {
    let value = |chunk| Value::new(ValueKind::Commands, Bytes::copy_from_slice(chunk));
    vec![0xa5; bytes].chunks(value_bytes).map(value).collect()
}

/// Writes a log with `bytes` of payload, and returns its last slot.
pub(super) fn write_log(
    backend: StorageBackend,
    directory: &Path,
    bytes: usize,
    entry_bytes: usize,
) -> Slot {
    let mut appender = Appender::new(backend, directory, values(ENTRY_BYTES_MAX, entry_bytes));
    for _ in 0..bytes / ENTRY_BYTES_MAX {
        appender.append_durably();
    }
    appender.log.close().expect("the disk works");
    appender.last_slot
}

/// Appends the same batch again and again.
pub(super) struct Appender {
    log: Log,
    batch: Vec<Value>,
    last_slot: Slot,
    bytes_since_trim: usize,
    last_slot_at_trim: Slot,
}

impl Appender {
    fn new(backend: StorageBackend, directory: &Path, batch: Vec<Value>) -> Self {
        let (log, _) = open(backend, directory);
        Self { log, batch, last_slot: Slot(0), bytes_since_trim: 0, last_slot_at_trim: Slot(0) }
    }

    /// Fills all segments once. From then on they are recycled, as in a replica that has been
    /// running for a while.
    pub(super) fn warmed_up(backend: StorageBackend, directory: &Path, batch_bytes: usize) -> Self {
        let mut appender = Self::new(backend, directory, values(ENTRY_BYTES_MAX, ENTRY_BYTES_MAX));
        for _ in 0..=CYCLE_BYTES / ENTRY_BYTES_MAX {
            appender.commit();
        }
        Self { batch: values(batch_bytes, ENTRY_BYTES_MAX), ..appender }
    }

    /// Makes one batch durable, and trims the log when a segment is full.
    pub(super) fn commit(&mut self) {
        self.append_durably();
        if self.bytes_since_trim >= SEGMENT_BYTES as usize {
            // Keep one segment, as after a checkpoint.
            self.log.trim(self.last_slot_at_trim).expect("the disk works");
            self.bytes_since_trim = 0;
            self.last_slot_at_trim = self.last_slot;
        }
    }

    fn append_durably(&mut self) {
        let chosen = self.last_slot;
        for value in &self.batch {
            self.last_slot = self.last_slot.next();
            self.bytes_since_trim += value.bytes.len();
            let entry = Entry { slot: self.last_slot, ballot: BALLOT, value: value.clone() };
            self.log.append(&Record::Entry(entry), chosen).expect("the log has space");
        }
        self.log.wait_durable(self.log.appended()).expect("the disk works");
    }
}
