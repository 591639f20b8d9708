//! The latest changes below watched prefixes, and the connections that watch them.
//!
//! # Why a watch goes through the log
//!
//! `QUORATE WATCH` is a command of the log, so all replicas begin the history of a prefix at the
//! same revision, and a client can continue at any of them. Without a watch, a write only checks
//! that there is none.
//!
//! The revision is the store's count of modifications, which checkpoints contain. A slot would not
//! identify a change, because it holds a batch.

use super::mailbox::{Delivery, Mailbox};
use bytes::Bytes;
use quorate_store::Change;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// Maximum size of all changes. A connection that resumes receives them at once, so this must be
/// less than the maximum size of a mailbox.
pub(super) const HISTORY_BYTES_MAX: usize = 16 << 20;
/// What a change counts for besides its data.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// The history of this replica does not reach back to the requested revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the history of this replica does not reach back to this revision")]
pub(crate) struct Compacted;

#[derive(Debug, Default)]
struct Prefix {
    /// The history has every change below this prefix with a higher revision than this.
    complete_after: u64,
    watchers: Vec<Arc<Mailbox>>,
}

/// Changes in the order of the log.
#[derive(Debug, Default)]
pub(super) struct History {
    bytes_max: usize,
    changes: VecDeque<Change>,
    bytes: usize,
    prefixes: BTreeMap<Bytes, Prefix>,
}

fn is_below(change: &Change, prefix: &[u8]) -> bool {
    change.key.as_ref().is_none_or(|key| key.starts_with(prefix))
}

impl History {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Begins to keep the changes below a prefix.
    pub(super) fn begin(&mut self, prefix: Bytes, revision: u64) {
        let new = Prefix { complete_after: revision, watchers: Vec::new() };
        self.prefixes.entry(prefix).or_insert(new);
    }

    /// Ends the history of a prefix, and disconnects its watchers.
    pub(super) fn end(&mut self, prefix: &Bytes, mailbox_bytes: &AtomicUsize) {
        let watchers = self.prefixes.remove(prefix).unwrap_or_default().watchers;
        watchers.iter().for_each(|mailbox| mailbox.disconnect(mailbox_bytes));
    }

    /// Ends the history of all prefixes.
    pub(super) fn clear(&mut self, mailbox_bytes: &AtomicUsize) {
        let all = std::mem::replace(self, Self::new(self.bytes_max));
        let watchers = all.prefixes.values().flat_map(|prefix| &prefix.watchers);
        watchers.for_each(|mailbox| mailbox.disconnect(mailbox_bytes));
    }

    /// Adds a change, and sends it to its watchers.
    pub(super) fn push(&mut self, change: Change, mailbox_bytes: &AtomicUsize) {
        for (name, prefix) in &mut self.prefixes {
            if is_below(&change, name) {
                let send = |mailbox: &Arc<Mailbox>| {
                    mailbox.push(Delivery::Change(change.clone()), mailbox_bytes)
                };
                prefix.watchers.retain(send);
            }
        }

        self.bytes += change.bytes() + CHANGE_OVERHEAD_BYTES;
        self.changes.push_back(change);
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= oldest.bytes() + CHANGE_OVERHEAD_BYTES;
            for (name, prefix) in &mut self.prefixes {
                if is_below(&oldest, name) {
                    prefix.complete_after = prefix.complete_after.max(oldest.revision);
                }
            }
        }
    }

    /// Sends the changes after a revision, and all later ones.
    pub(super) fn watch(
        &mut self,
        name: &Bytes,
        after: u64,
        mailbox: Arc<Mailbox>,
        mailbox_bytes: &AtomicUsize,
    ) -> Result<(), Compacted> {
        let prefix = self.prefixes.get_mut(name).ok_or(Compacted)?;
        if after < prefix.complete_after {
            return Err(Compacted);
        }

        let start = self.changes.partition_point(|change| change.revision <= after);
        for change in self.changes.range(start..).filter(|change| is_below(change, name)) {
            mailbox.push(Delivery::Change(change.clone()), mailbox_bytes);
        }
        // Connections that were closed in the meantime, and an earlier watch of this one.
        prefix.watchers.retain(|other| !other.is_closed() && !Arc::ptr_eq(other, &mailbox));
        prefix.watchers.push(mailbox);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64, key: &'static str, length: usize) -> Change {
        Change { revision, key: Some(key.into()), value: Some(vec![0; length].into()) }
    }

    fn revisions(mailbox: &Mailbox, bytes: &AtomicUsize) -> Vec<u64> {
        let taken =
            std::iter::from_fn(|| mailbox.take(0, bytes).ok().filter(|taken| !taken.is_empty()));
        let revision = |delivery| match delivery {
            Delivery::Change(change) => change.revision,
            Delivery::Message { .. } => panic!("a message"),
        };
        taken.flatten().map(revision).collect()
    }

    #[test]
    fn history_is_complete_or_reports_that_it_is_not() {
        let mut history = History::new(HISTORY_BYTES_MAX);
        let bytes = AtomicUsize::new(0);
        history.begin("a/".into(), 10);
        history.begin("b/".into(), 10);
        history.push(change(11, "a/x", 5), &bytes);
        history.push(change(12, "b/x", 5), &bytes);
        history.push(change(13, "a/x", 5), &bytes);
        let watch = |history: &mut History, prefix: &'static str, after| {
            let mailbox = Arc::<Mailbox>::default();
            let result = history.watch(&prefix.into(), after, Arc::clone(&mailbox), &bytes);
            result.map(|()| revisions(&mailbox, &bytes))
        };
        assert_eq!(watch(&mut history, "a/", 10), Ok(vec![11, 13]));
        assert_eq!(watch(&mut history, "a/", 11), Ok(vec![13]));
        assert_eq!(watch(&mut history, "a/", 9), Err(Compacted), "before the first watch");
        assert_eq!(watch(&mut history, "c/", 13), Err(Compacted), "never watched");

        // Many changes below one prefix do not affect the others.
        for revision in 14..40 {
            history.push(change(revision, "a/y", 1 << 20), &bytes);
        }
        assert_eq!(watch(&mut history, "a/", 13), Err(Compacted));
        assert_eq!(watch(&mut history, "b/", 10), Err(Compacted));
        assert_eq!(watch(&mut history, "b/", 12), Ok(vec![]));
        assert_eq!(watch(&mut history, "a/", 38), Ok(vec![39]));

        // After a gap, as when a checkpoint is restored, a new history begins.
        history.clear(&bytes);
        history.begin("a/".into(), 50);
        history.push(change(51, "a/x", 5), &bytes);
        assert_eq!(watch(&mut history, "a/", 50), Ok(vec![51]));
    }
}
