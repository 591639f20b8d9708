//! Appending and flushing allocate no memory per record in the steady state.

use crate::support::*;
use quorate_consensus::Slot;
use quorate_pmem_log::{Log, LogOptions, Record, StorageBackend};
use std::sync::Arc;

const RECORDS: u64 = 6400;
/// The index needs one entry per 64 slots, and one tree node per six entries or so.
const ALLOCATIONS_MAX: u64 = RECORDS / 64;

#[test]
fn appending_and_flushing_allocate_nothing_per_record() {
    let kinds = directory_kinds().into_iter().chain([StorageBackend::Memory]);
    for kind in kinds {
        let directory = directory_for(kind);
        let options = LogOptions {
            directory: directory.path().to_owned(),
            medium: kind,
            node: NODE,
            segment_bytes: 16 << 20,
        };

        let (mut log, _) = Log::open(&options, FRESH, Arc::new(|| {})).unwrap();
        let records: Vec<_> =
            (1..=RECORDS + 100).map(|s| Record::Entry(entry(s, 1, 256))).collect();
        let (warm, steady) = records.split_at(100);
        let mut run = |records: &[Record]| {
            for batch in records.chunks(64) {
                for record in batch {
                    log.append(record, Slot(1)).unwrap();
                    log.flush().unwrap();
                }
                log.wait_durable(log.appended()).unwrap();
            }
        };

        run(warm);
        let counted = allocation_counter::measure(|| run(steady));
        assert!(counted.count_total <= ALLOCATIONS_MAX, "{kind}: {counted:?}");
    }
}
