//! Checks that a recovery which skips old segments finds the same log as a complete one.

use super::LogSubject;
use super::model::Mark;
use super::run::{FRESH, options};
use crate::explore::medium;
use crate::recorder::Recorder;
use quorate_consensus::Slot;
use quorate_pmem_log::{Log, Needed, Recovered, SyncDriver, SyncSteps};
use std::sync::Arc;

/// Recovers two copies of the medium. One skips as much as it can.
pub(super) fn check(subject: &LogSubject, recorder: &Recorder<Mark>) -> Result<(), String> {
    let open = |first| {
        let (medium, needed) = (medium(&recorder.copy()), Needed { first, tail_bytes: 0 });
        let driver = SyncDriver::Steps(&SyncSteps::default());
        Log::open_with(medium, &options(subject), FRESH, Arc::new(|| {}), driver, needed)
            .map_err(|error| format!("cannot open the log from slot {first}: {error}"))
    };
    let (complete, expected) = open(Slot::ZERO)?;
    let first = expected.commit_slot.next();
    let (mut log, recovered) = open(first)?;
    if expected != (Recovered { first_slot: expected.first_slot, ..recovered.clone() }) {
        return Err(format!("skipping the history gives {recovered:?}, not {expected:?}"));
    }

    let compare = |log: &Log, first: Slot| {
        let [entries, expected] = [log, &complete].map(|log| {
            let mut entries = Vec::new();
            log.read(first, usize::MAX, &mut entries).ok().map(|()| entries)
        });
        match entries == expected {
            true => Ok(()),
            false => Err(format!("skipping the history changes the entries from slot {first} on")),
        }
    };
    compare(&log, first)?;
    log.index_history().map_err(|error| format!("cannot read the history: {error}"))?;
    compare(&log, complete.first_slot())
}
