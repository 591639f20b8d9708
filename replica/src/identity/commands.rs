//! Looks for the commands in a log, which tie a typed state machine to their type (rule V8).

use quorate_consensus::batch::{BATCH_HEADER_BYTES, CONTROL_SESSION, take_group, take_item};
use quorate_consensus::{Entry, Slot, ValueKind};
use quorate_pmem_log::{CheckpointStore, LogError, Medium, Recovered};
use std::sync::Arc;

pub(super) const READ_BYTES: usize = 1 << 20;

/// The client commands in `entry`.
pub(super) fn of_entry(entry: &Entry) -> impl Iterator<Item = &[u8]> {
    let batch = entry.value.bytes.get(BATCH_HEADER_BYTES..);
    let mut groups = batch.filter(|_| entry.value.kind == ValueKind::Commands).unwrap_or_default();
    let groups = std::iter::from_fn(move || take_group(&mut groups));
    let groups = groups.filter(|group| group.header.session != CONTROL_SESSION);
    groups.flat_map(|mut group| std::iter::from_fn(move || take_item(&mut group.commands)))
}

/// The slot of the newest checkpoint, if that is intact and no command follows it in the log, which
/// `read` reads. Without a checkpoint, this is zero if the log has no commands.
pub(crate) fn covered_through(
    medium: Arc<dyn Medium>,
    recovered: &Recovered,
    read: impl Fn(Slot, usize, &mut Vec<Entry>) -> Result<(), LogError>,
) -> Option<Slot> {
    let store = CheckpointStore::open_read_only(medium).ok()?;
    let covered = match store.installed().last() {
        Some(newest) => store.verify(newest).ok().map(|()| newest.id.slot)?,
        None => Slot::ZERO,
    };

    let mut through = covered;
    while through < recovered.last_slot {
        let mut entries = Vec::new();
        read(through.next(), READ_BYTES, &mut entries).ok()?;
        if entries.iter().flat_map(of_entry).next().is_some() {
            return None;
        }
        through = entries.last()?.slot;
    }
    Some(covered)
}
