//! Passive followers: completed writes into their rings count as their votes (rules B1 to B7).
//!
//! The argument is in `docs/decisions/0023-what-a-write-completion-may-count-for.md`. The
//! follower's rows allow the leader to count completed writes. [`Fence`](crate::fence::Fence)
//! protects the promise.

use super::{Gap, Paxos};
use crate::fence::HeldEvent;
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::{Ballot, Member, Nanos, NodeId, Row, RowFlags, Slot, requires};

impl Paxos {
    /// `peer` can write into its ring until its data channel closes. Not reported where write
    /// access outlasts the channel.
    pub fn on_ring_granted(&mut self, peer: NodeId) {
        self.fence.grant(peer);
        self.peers.mark_row_due(peer);
    }

    /// `peer` lost its write access, and its ring was read to the end: its channel closed (rule
    /// B4), or it is no longer a peer.
    pub fn on_ring_closed(&mut self, peer: NodeId) {
        if self.fence.is_counting(peer) {
            trace!(self.settings.trace, "fenced");
        }
        self.fence.close(peer);
    }

    /// The peer whose ring must be fenced now.
    ///
    /// *Fence rule*: if this returns a peer after an event, the caller revokes its write access,
    /// reads its ring to the end ([`Paxos::on_accept`]) and calls [`Paxos::on_fenced`], before any
    /// other event.
    #[must_use]
    pub fn fence_due(&self) -> Option<NodeId> {
        self.fence.due()
    }

    /// The ring of `peer` is fenced and was read to the end. Continues the event that waited.
    ///
    /// # Errors
    /// As [`Paxos::on_accept`], with the peer whose channel must be reset.
    pub fn on_fenced(&mut self, now: Nanos, peer: NodeId) -> Result<(), (NodeId, Gap)> {
        self.advance_clock(now);
        self.on_ring_closed(peer);

        match self.fence.take_held() {
            Some(HeldEvent::Accept { from, mut accept }) => {
                self.on_accept(now, from, &mut accept).map_err(|gap| (from, gap))?;
            }
            Some(HeldEvent::LeaderRow { from, row }) if self.peers.get(from).is_some() => {
                self.on_leader_row(from, row);
            }
            Some(HeldEvent::Prepare { from, ballot, first, released }) => {
                self.on_prepare(from, ballot, first, released);
            }
            Some(HeldEvent::Learned { ballot }) => {
                self.promise_learned_ballot(ballot);
            }
            // The ring may have contained a record of a higher ballot.
            Some(HeldEvent::Campaign { ballot, released }) if ballot > self.acceptor.promised() => {
                self.begin_phase_one(ballot, released);
            }
            _ => {}
        }
        Ok(())
    }

    /// A record of this leader was written into the ring of `peer` in the current epoch of the
    /// channel. It was sent under `ballot` and ends at `slot` (rule B1). Not reported for
    /// witnesses.
    pub fn on_write_completed(&mut self, peer: NodeId, ballot: Ballot, slot: Slot) {
        let Some(receiver) = self.peers.get_mut(peer) else { return };
        let written = &mut receiver.written;
        *written = (*written).max((ballot, slot));
        if self.count_written(peer) {
            self.continue_transfer();
            self.advance_commit();
        }
    }

    /// A row of `peer`, which votes if `counts`, arrived at this leader.
    pub(super) fn update_passive(&mut self, peer: NodeId, row: &Row, counts: bool) {
        if let Role::Leader(leader) = &mut self.role {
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
        let Some(receiver) = self.peers.get(peer) else { return false };
        let ((ballot, slot), is_witness) = (receiver.written, receiver.is_witness());
        let Role::Leader(leader) = &mut self.role else { return false };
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
        trace!(self.settings.trace, "written {} {ballot} {slot}", Word(&member));
        true
    }
}
