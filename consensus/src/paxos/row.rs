//! The row that this replica publishes to each peer.

use super::Paxos;
use super::peers::Peer;
use crate::trace::trace;
use crate::{Nanos, NodeId, Row, RowFlags, Slot, ensures};

/// The parts of this replica's rows that no other module owns.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnRow {
    pub(super) heartbeat: u64,
    pub(super) next_heartbeat: Nanos,
    /// When the peers that await a commit notice receive a row.
    pub(super) commit_notice_at: Nanos,
    /// Set by the application.
    pub(super) app_tag: u32,
}

impl Paxos {
    /// Sets the tag that the rows of this replica carry for the application.
    pub fn set_app_tag(&mut self, app_tag: u32) {
        if self.own_row.app_tag != app_tag {
            self.own_row.app_tag = app_tag;
            self.peers.mark_rows_due();
        }
    }

    /// Whether the row for `peer` should be published now. Report it with [`Paxos::row_published`].
    #[must_use]
    pub fn row_due(&self, peer: NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.row_due || peer.heartbeat_due)
    }

    /// Whether the row for `peer` should be published before any records, which may take long to
    /// write: it contains a new heartbeat, or announces a new leader.
    #[must_use]
    pub fn heartbeat_due(&self, peer: NodeId) -> bool {
        let is_new_leader = self.is_leader() && !self.has_committed_barrier();
        self.peers.get(peer).is_some_and(|peer| peer.heartbeat_due || peer.row_due && is_new_leader)
    }

    /// The current row for `peer`.
    #[must_use]
    pub fn row(&self, peer: NodeId) -> Row {
        let (accepted_ballot, accepted_slot) = self.acceptor.vote();
        ensures!(
            checked,
            A6,
            self.acceptor.promised() >= self.acceptor.vote().0,
            "a row contains no vote above its promise"
        );

        let receiver = self.peers.get(peer);
        Row {
            promised: self.acceptor.promised(),
            accepted_ballot,
            accepted_slot,
            commit_slot: self.commit_slot,
            applied_slot: self.applied_slot,
            heartbeat: self.own_row.heartbeat,
            // Also after this replica stepped down: the fields of a row never decrease.
            ping: self.reads.newest_ping,
            pong: receiver.map_or(0, |peer| peer.ping_seen),
            lease_asked: self.requested_lease(),
            lease_granted: receiver.map_or(0, |peer| peer.lease_granted),
            clock_ms: 0,
            flags: self.row_flags(peer),
            incarnation: self.me().incarnation,
        }
    }

    fn row_flags(&self, peer: NodeId) -> RowFlags {
        let flag = |flag: u64, is_set: bool| if is_set { flag } else { 0 };
        let log_failed = self.eligibility.log_failed;
        let flags = flag(RowFlags::LEADING, self.is_leader())
            | flag(RowFlags::QUORUM_CONNECTED, self.is_quorum_connected())
            | flag(RowFlags::STATE_LOST, !log_failed && !self.has_valid_votes())
            | flag(RowFlags::LOG_FAILED, log_failed)
            | flag(RowFlags::NOT_ELIGIBLE, !self.is_leader_eligible())
            | flag(RowFlags::WITNESS, self.settings.witness)
            | flag(RowFlags::PASSIVE, self.is_passive_for(peer))
            | flag(RowFlags::FOLLOWING, self.other_leader().is_some())
            | flag(RowFlags::QUIESCENT, self.is_quiescent())
            | flag(RowFlags::PROBE_REQUESTED, self.needs_probe());

        // Version 1 is encoded as 0, as it was before there was another version.
        let protocol = self.settings.protocol;
        let protocol = if protocol > crate::PROTOCOL_FIRST { protocol as u8 } else { 0 };
        RowFlags(
            flags
                | u64::from(self.settings.priority) << RowFlags::PRIORITY_SHIFT
                | u64::from(protocol) << RowFlags::PROTOCOL_SHIFT
                | u64::from(self.own_row.app_tag) << RowFlags::APP_TAG_SHIFT,
        )
    }

    /// The leader's commit slot grew from `before` (rule L2).
    pub(super) fn announce_commit(&mut self, before: Slot) {
        if !self.peers.iter().any(Peer::awaits_commit_notice) {
            self.own_row.commit_notice_at = self.now + self.settings.commit_notice_delay;
        }
        self.peers.mark_commit_due(before, self.commit_slot);
        self.send_commit_notices();
    }

    /// Makes rows due for the peers that no record has informed in time.
    pub(super) fn send_commit_notices(&mut self) {
        if self.now >= self.own_row.commit_notice_at {
            self.peers.mark_commit_notices_due();
        }
    }

    /// `peer` forwarded commands, which the next proposal contains: it learns of their commit at
    /// once.
    pub fn on_forwarded(&mut self, peer: NodeId) {
        let Some(leader) = self.role.leader() else { return };
        let next_slot = leader.next_slot;
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.awaited_slot = next_slot;
        }
    }

    /// The row was sent to `peer`.
    pub fn row_published(&mut self, peer: NodeId) {
        if self.settings.trace.is_on() && self.acceptor.vote().0.node == peer {
            let row = self.row(peer);
            let is_valid = row.flags.0 & (RowFlags::STATE_LOST | RowFlags::LOG_FAILED) == 0;
            let Row { promised, accepted_ballot, accepted_slot, .. } = row;
            trace!(
                self.settings.trace,
                "row {promised} {accepted_ballot} {accepted_slot} {is_valid}"
            );
        }
        if self.is_passive_for(peer) {
            trace!(self.settings.trace, "passive {}", self.acceptor.promised());
            self.fence.start_counting(peer);
        }
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.row_due = false;
            peer.commit_due = false;
            peer.heartbeat_due = false;
        }
    }
}
