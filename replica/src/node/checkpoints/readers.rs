//! [`Readers`] tracks the peers that will need the log because they are catching up from a
//! checkpoint (rule K5).
//!
//! If the log were trimmed while a peer fetches or restores a checkpoint, the peer would have to
//! fetch the next one, and might never finish. But a peer only holds the log while it makes
//! progress. One that is merely alive could otherwise fill every healthy replica's disk.

use crate::checkpoint::READER_TIMEOUT;
use quorate_consensus::{Nanos, NodeId, Row, RowFlags, Slot};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Readers(BTreeMap<NodeId, Reader>);

#[derive(Default)]
struct Reader {
    /// The slot of the checkpoint that it has read from this replica, and how many blocks of that.
    read: (Slot, u64),
    commit_slot: Slot,
    /// When either of these last grew.
    progressed_at: Nanos,
}

impl Readers {
    /// `peer` has read the first `blocks` blocks of the checkpoint at `slot`.
    pub(super) fn on_read(&mut self, peer: NodeId, slot: Slot, blocks: u64, now: Nanos) {
        let reader = self.0.entry(peer).or_default();
        if (slot, blocks) > reader.read {
            reader.progressed_at = now;
        }
        if (slot, blocks) > reader.read || slot < reader.read.0 {
            reader.read = (slot, blocks);
        }
    }

    /// Forgets all readers. Returns whether there were any.
    pub(super) fn clear(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }

    /// Adds and removes readers, given each peer's newest row and its age. A peer stops being a
    /// reader when it reaches `newest`, the newest checkpoint's slot, or fails, or stops making
    /// progress. Returns whether any has stopped.
    pub(super) fn update(
        &mut self,
        peers: impl Iterator<Item = NodeId>,
        row_of: impl Fn(NodeId) -> Option<(Row, Nanos)>,
        newest: Slot,
        now: Nanos,
    ) -> bool {
        let lagging_row = |peer| {
            let (row, age) = row_of(peer)?;
            let has_failed = row.flags.has(RowFlags::STATE_MACHINE_FAILED)
                || row.flags.has(RowFlags::LOG_FAILED);
            (age < READER_TIMEOUT && row.commit_slot < newest && !has_failed).then_some(row)
        };

        // A peer can switch to this replica as its source, and the leader measures the peer's
        // progress in its own log.
        for peer in peers {
            if lagging_row(peer).is_some_and(|row| row.flags.has(RowFlags::CATCHING_UP)) {
                self.0.entry(peer).or_insert(Reader { progressed_at: now, ..Reader::default() });
            }
        }

        let before = self.0.len();
        self.0.retain(|peer, reader| {
            let Some(row) = lagging_row(*peer) else { return false };
            if row.commit_slot > std::mem::replace(&mut reader.commit_slot, row.commit_slot) {
                reader.progressed_at = now;
            }
            // Only the peer can see its progress with another source, or in a restore.
            row.flags.has(RowFlags::CATCHING_UP) || now.since(reader.progressed_at) < READER_TIMEOUT
        });
        self.0.len() < before
    }

    /// The first slot that a reader needs, and that reader.
    pub(super) fn first_needed(&self) -> Option<(Slot, NodeId)> {
        self.0.iter().map(|(peer, it)| (it.commit_slot.max(it.read.0).next(), *peer)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixtures::seconds;

    const PEER: NodeId = NodeId(2);

    /// The second in which a peer that has read a checkpoint stops holding the log, if it does in
    /// the first five minutes. `act` changes the peer's row in each second.
    fn released_at(act: impl Fn(u64, &mut Row, &mut Readers)) -> Option<u64> {
        let (mut readers, mut row) = (Readers::default(), Row::default());
        readers.on_read(PEER, Slot(10), 1, seconds(0));
        (0..300).find(|second| {
            act(*second, &mut row, &mut readers);
            let row_of = |_| Some((row, Nanos(0)));
            readers.update([PEER].into_iter(), row_of, Slot(1_000), seconds(*second));
            readers.first_needed().is_none()
        })
    }

    // Rule K5.
    #[test]
    fn stuck_peer_releases_the_log() {
        assert_eq!(released_at(|_, _, _| {}), Some(30));
        assert_eq!(released_at(|now, _, it| it.on_read(PEER, Slot(10), 1, seconds(now))), Some(30));
        for flag in [RowFlags::STATE_MACHINE_FAILED, RowFlags::LOG_FAILED] {
            let flags = RowFlags(flag | RowFlags::CATCHING_UP);
            assert_eq!(released_at(|_, row, _| row.flags = flags), Some(0));
        }
    }

    // Rule K5.
    #[test]
    fn slow_peer_holds_the_log() {
        assert_eq!(released_at(|now, row, _| row.commit_slot = Slot(now / 20)), None);
        assert_eq!(released_at(|now, _, it| it.on_read(PEER, Slot(10), now, seconds(now))), None);
        let restore = |now, row: &mut Row, _: &mut Readers| {
            row.flags = RowFlags(if now < 200 { RowFlags::CATCHING_UP } else { 0 });
        };
        assert_eq!(released_at(restore), Some(200));
    }
}
