//! [`Readers`] tracks the peers that will need the log because they are catching up from a
//! checkpoint.
//!
//! If the log were trimmed while a peer fetches or restores a checkpoint, the peer would have to
//! fetch the next one, and might never finish.

use crate::checkpoint::READER_TIMEOUT;
use quorate_consensus::{NodeId, Paxos, RowFlags, Slot};

/// Each peer with the slot of the checkpoint that it has read from this replica.
#[derive(Default)]
pub(super) struct Readers(Vec<(NodeId, Slot)>);

impl Readers {
    pub(super) fn on_read(&mut self, peer: NodeId, slot: Slot) {
        self.0.retain(|(reader, _)| *reader != peer);
        self.0.push((peer, slot));
    }

    /// Forgets all readers. Returns whether there were any.
    pub(super) fn clear(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }

    /// The first slot that a reader needs. A peer stops being a reader when it reaches `newest`,
    /// the newest checkpoint's slot, or when it goes silent.
    pub(super) fn first_needed(
        &mut self,
        core: &Paxos,
        peers: impl Iterator<Item = NodeId>,
        newest: Slot,
    ) -> Option<Slot> {
        // A peer can switch to this replica as its source, and the leader measures the peer's
        // progress in its own log.
        for peer in peers {
            let row = core.peer_row(peer).filter(|(row, _)| row.flags.has(RowFlags::CATCHING_UP));
            if row.is_some() && self.0.iter().all(|(reader, _)| *reader != peer) {
                self.0.push((peer, Slot::ZERO));
            }
        }

        self.0.retain(|(reader, _)| {
            core.peer_row(*reader)
                .is_some_and(|(row, age)| age < READER_TIMEOUT && row.commit_slot < newest)
        });
        let needed = |(reader, slot): &(NodeId, Slot)| {
            let (row, _) = core.peer_row(*reader)?;
            Some(row.commit_slot.max(*slot).next())
        };
        self.0.iter().filter_map(needed).min()
    }
}
