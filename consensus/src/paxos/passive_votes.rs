//! Passive followers: completed writes into their rings count as their votes (rules B1 to B7).
//!
//! The argument is in `docs/decisions/0023-what-a-write-completion-may-count-for.md`. A follower
//! announces in its rows that the leader may count completed writes. [`Fence`](crate::fence::Fence)
//! delays a higher promise until the follower has read every write that may have been counted.

use super::parts::Replication;
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::{Ballot, Member, NodeId, Row, RowFlags, Slot, requires};

impl Replication<'_> {
    /// See [`Paxos::on_write_completed`](super::Paxos::on_write_completed).
    pub(super) fn on_write_completed(&mut self, peer: NodeId, ballot: Ballot, slot: Slot) {
        let Some(receiver) = self.state.peers.get_mut(peer) else { return };
        let written = &mut receiver.written;
        *written = (*written).max((ballot, slot));
        if self.count_written(peer) {
            self.leadership_transfer().continue_transfer();
            self.advance_commit();
        }
    }

    /// A row of `peer`, which votes if `counts`, arrived at this leader.
    pub(super) fn update_passive(&mut self, peer: NodeId, row: &Row, counts: bool) {
        if let Role::Leader(leader) = &mut self.state.role {
            let ballot = leader.ballot;
            if let Some(progress) = leader.progress_mut(peer) {
                let passive = counts && row.flags.has(RowFlags::PASSIVE);
                progress.passive = passive && row.promised == ballot;
            }
        }
        self.count_written(peer);
    }

    /// Counts completed writes to `peer` as its vote, if its row allows it. Returns whether the
    /// vote advanced.
    fn count_written(&mut self, peer: NodeId) -> bool {
        let Some(receiver) = self.state.peers.get(peer) else { return false };
        let (ballot, slot) = receiver.written;
        let is_witness = receiver.is_witness();
        let Role::Leader(leader) = &mut self.state.role else { return false };
        if ballot != leader.ballot {
            return false;
        }
        let last = leader.newest_slot();
        let Some(progress) = leader.progress_mut(peer) else { return false };
        if !progress.passive || is_witness || slot <= progress.matched {
            return false;
        }
        requires!(always, B1, slot <= last, "only proposed slots are written");
        progress.matched = slot;
        let member = Member { node: peer, incarnation: progress.incarnation };
        trace!(self.state.settings.trace, "written {} {ballot} {slot}", Word(&member));
        true
    }
}
