//! Builds this replica's row, the small status block with its vote, commit slot and heartbeat that
//! it publishes to each peer.

use super::Paxos;
use super::peers::Peer;
use super::state::State;
use super::timers::Timers;
use crate::trace::trace;
use crate::{NodeId, Row, RowFlags, Slot, ensures};

impl Paxos {
    /// Whether `peer`'s completed writes count as this replica's votes. That requires `peer` to own
    /// the current promise, and to have write access until its channel closes (rule B1).
    pub(super) fn is_passive_for(&self, peer: NodeId) -> bool {
        self.state.acceptor.promised().node == peer
            && self.fence.allows_counting(peer)
            && self.state.has_valid_votes()
    }

    /// Whether the leader learns of this replica's new votes without needing a row (rule B8).
    #[inline]
    pub(super) fn is_vote_implied(&self) -> bool {
        let ballot = self.state.acceptor.accepted_ballot();
        let is_counting = |leader: &Peer| {
            leader.row.flags.has(RowFlags::COUNTING_WRITES)
                && leader.row_is_current
                && leader.row.promised == ballot
        };
        self.state.peers.get(ballot.node).is_some_and(is_counting)
            && self.is_passive_for(ballot.node)
    }

    /// Sets an application-defined tag, which this replica's rows carry to its peers.
    pub fn set_app_tag(&mut self, app_tag: u32) {
        if self.timers.own_row.app_tag != app_tag {
            self.timers.own_row.app_tag = app_tag;
            self.state.peers.mark_rows_due();
        }
    }

    /// Sets [`RowFlags::CHECKPOINTING`], and sends a change to the peers at once.
    pub fn set_checkpointing(&mut self, is_checkpointing: bool) {
        if self.timers.own_row.is_checkpointing != is_checkpointing {
            self.timers.own_row.is_checkpointing = is_checkpointing;
            self.state.peers.mark_rows_due();
        }
    }

    /// The current row for `peer`.
    #[must_use]
    pub fn row(&self, peer: NodeId) -> Row {
        let (accepted_ballot, accepted_slot) = self.state.acceptor.vote();
        ensures!(
            checked,
            A6,
            self.state.acceptor.promised() >= self.state.acceptor.vote().0,
            "a row contains no vote above its promise"
        );

        let receiver = self.state.peers.get(peer);
        Row {
            promised: self.state.acceptor.promised(),
            accepted_ballot,
            accepted_slot,
            commit_slot: self.state.commit_slot,
            applied_slot: self.state.applied_slot,
            heartbeat: self.timers.own_row.heartbeat,
            // Keep sending this after stepping down, because a row's fields must never decrease.
            ping: self.reads.lease.newest_ping,
            pong: receiver.map_or(0, |peer| peer.ping_seen),
            lease_asked: self.reads.lease.requested_lease(&self.state),
            lease_granted: receiver.map_or(0, |peer| peer.lease_granted),
            clock_ms: 0,
            flags: self.row_flags(peer),
            incarnation: self.state.me().incarnation,
            versions: self.state.settings.versions,
        }
    }

    fn row_flags(&self, peer: NodeId) -> RowFlags {
        let flag = |flag: u64, is_set: bool| if is_set { flag } else { 0 };
        let log_failed = self.state.eligibility.log_failed;
        let flags = flag(RowFlags::LEADING, self.state.is_leader())
            | flag(RowFlags::QUORUM_CONNECTED, self.state.is_quorum_connected())
            | flag(RowFlags::STATE_LOST, !log_failed && !self.state.has_valid_votes())
            | flag(RowFlags::LOG_FAILED, log_failed)
            | flag(RowFlags::NOT_ELIGIBLE, !self.state.eligibility.may_lead)
            | flag(RowFlags::PASSIVE, self.is_passive_for(peer))
            | flag(RowFlags::COUNTING_WRITES, self.state.counts_writes_to(peer))
            | flag(RowFlags::FOLLOWING, self.state.other_leader().is_some())
            | flag(RowFlags::CHECKPOINTING, self.timers.own_row.is_checkpointing)
            | flag(RowFlags::QUIESCENT, self.is_quiescent())
            | flag(RowFlags::PROBE_REQUESTED, self.timers.needs_probe(&self.state));

        // Version 1 is encoded as 0, because that is what rows contained before there was a second
        // version.
        let protocol = self.state.settings.protocol;
        let protocol = if protocol > crate::PROTOCOL_FIRST { protocol as u8 } else { 0 };
        RowFlags(
            flags
                | u64::from(self.state.settings.priority) << RowFlags::PRIORITY_SHIFT
                | u64::from(protocol) << RowFlags::PROTOCOL_SHIFT
                | u64::from(self.timers.own_row.app_tag) << RowFlags::APP_TAG_SHIFT,
        )
    }

    /// Reports that the row was sent to `peer`.
    pub fn row_published(&mut self, peer: NodeId) {
        if self.state.settings.trace.is_on() && self.state.acceptor.vote().0.node == peer {
            let row = self.row(peer);
            let is_valid = row.flags.0 & (RowFlags::STATE_LOST | RowFlags::LOG_FAILED) == 0;
            let Row { promised, accepted_ballot, accepted_slot, .. } = row;
            trace!(
                self.state.settings.trace,
                "row {promised} {accepted_ballot} {accepted_slot} {is_valid}"
            );
        }
        if self.is_passive_for(peer) {
            trace!(self.state.settings.trace, "passive {}", self.state.acceptor.promised());
            self.fence.start_counting(peer);
        }
        if let Some(peer) = self.state.peers.get_mut(peer) {
            peer.row_due = false;
            peer.commit_due = false;
            peer.heartbeat_due = false;
            peer.unanswered_heartbeats = 0;
        }
    }
}

impl Timers {
    /// Tells the followers that the leader's commit slot has advanced from `before` (rule L2).
    pub(super) fn announce_commit(&mut self, state: &mut State, before: Slot) {
        if !state.peers.iter().any(Peer::awaits_commit_notice) {
            self.own_row.commit_notice_at = state.now + state.settings.commit_notice_delay;
        }
        state.peers.mark_commit_due(before, state.commit_slot);
        self.send_commit_notices(state);
    }

    /// Schedules rows for the peers that did not learn the commit slot from a record in time.
    pub(super) fn send_commit_notices(&mut self, state: &mut State) {
        if state.now >= self.own_row.commit_notice_at {
            state.peers.mark_commit_notices_due();
        }
    }
}

impl State {
    /// Whether the row for `peer` should be published now. After publishing it, call
    /// [`Paxos::row_published`].
    #[must_use]
    pub fn row_due(&self, peer: NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.row_due || peer.heartbeat_due)
    }

    /// Whether the row for `peer` is urgent, because it contains a new heartbeat or announces a new
    /// leader. If so, publish it before any records, which may take a long time to write.
    #[must_use]
    pub fn heartbeat_due(&self, peer: NodeId) -> bool {
        let is_new_leader = self.is_leader() && !self.has_committed_barrier();
        self.peers.get(peer).is_some_and(|peer| peer.heartbeat_due || peer.row_due && is_new_leader)
    }
}
