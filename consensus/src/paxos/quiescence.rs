//! Quiescence lets an idle replica stop its timers once its peers are up to date.
//!
//! A process may host many state machines, most of which are idle. A quiescent replica sends no
//! heartbeats and no rows (the status blocks that replicas publish to each other). The trade-off is
//! that a failed leader is only detected on the next request, or when the link to its process
//! breaks. Safety does not depend on any of this.
//!
//! * A leader becomes quiescent when all its proposals are chosen and applied, every connected peer
//!   reports the same, and nothing has changed for a few heartbeats. It announces this in its last
//!   row.
//! * A follower becomes quiescent when the leader's row announces it and both have the same state.
//! * Any request or event wakes a replica up. The exception is a row with nothing new in it, which
//!   may have crossed the leader's last row in flight.
//! * If a follower is awake while its leader is quiescent, it sets a flag in its rows (a probe
//!   request) that wakes the leader. It doesn't set the flag while the leader is awake, because the
//!   two would then keep each other awake.
//! * A lagging replica requests values or a snapshot even from quiescent peers. This is the only
//!   way for a learner to wake them if it has no link to the leader.
//! * All timers restart on wake-up.

use super::catch_up::CatchUp;
use super::peers::HeartbeatRate;
use super::read_index::Reads;
use super::state::State;
use super::timers::{Quiescence, Timers};
use crate::role::Role;
use crate::{Nanos, NodeId, Row, RowFlags};

impl Timers {
    /// Whether this follower's rows should request a probe from its quiescent leader. Without one,
    /// the leader would appear to have failed.
    pub(super) fn needs_probe(&self, state: &State) -> bool {
        !self.quiescence.active && !state.is_leader() && state.is_leader_quiescent()
    }

    pub(super) fn leave_quiescence(&mut self, state: &mut State) {
        self.quiescence.idle_heartbeats = 0;
        if !self.quiescence.active {
            return;
        }
        self.quiescence.active = false;
        self.quiescence.skip_heartbeat = true;
        self.own_row.next_heartbeat = state.now;
        // Only a connected peer was silent on purpose.
        for peer in state.peers.iter_mut().filter(|peer| peer.linked) {
            peer.last_contact = peer.last_contact.map(|_| state.now);
            peer.heartbeat_rate = HeartbeatRate::default();
        }
        if state.leader.ballot.is_some() {
            state.leader.last_contact = Some(state.now);
        }
        self.stall_monitor.restart();
        self.restart_election_timer(state);
        state.peers.mark_rows_due();
    }
}

/// Decides when this replica becomes quiescent.
pub(super) struct Idleness<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
}

impl Idleness<'_> {
    /// Runs on every heartbeat. Makes a leader quiescent once it has been idle for long enough.
    pub(super) fn count_idle_heartbeat(&mut self) {
        let skipped = core::mem::take(&mut self.timers.quiescence.skip_heartbeat);
        if skipped || self.state.settings.quiesce_after_heartbeats == 0 || !self.state.is_leader() {
            return;
        }
        let last = self.state.last_slot();
        if last != self.timers.quiescence.last_slot
            || !self.is_idle()
            || !self.are_peers_up_to_date()
        {
            self.timers.quiescence.last_slot = last;
            self.timers.quiescence.idle_heartbeats = 0;
            return;
        }
        self.timers.quiescence.idle_heartbeats += 1;
        if self.timers.quiescence.idle_heartbeats >= self.state.settings.quiesce_after_heartbeats {
            self.enter_quiescence();
        }
    }

    fn enter_quiescence(&mut self) {
        let last_slot = self.timers.quiescence.last_slot;
        self.timers.quiescence = Quiescence { active: true, last_slot, ..Quiescence::default() };
        self.timers.own_row.next_heartbeat = Nanos::MAX;
        self.timers.election.deadline = Nanos::MAX;
        self.state.peers.mark_rows_due();
    }

    /// Whether the promised ballot has slots that are not known to be chosen.
    ///
    /// The log may also end with slots from an earlier ballot that the current leader did not
    /// adopt. They stay there until proposals replace them, and no timer could change that.
    fn has_open_slots(&self) -> bool {
        let acceptor = &self.state.acceptor;
        acceptor.accepted_ballot() >= acceptor.promised()
            && acceptor.accepted_slot() > self.state.commit_slot
    }

    /// Whether all proposals are chosen and applied, and no request is pending.
    fn is_idle(&self) -> bool {
        !self.has_open_slots()
            && self.state.applied_slot == self.state.commit_slot
            && self
                .state
                .role
                .leader()
                .is_none_or(|leader| leader.barrier <= self.state.commit_slot)
            && self.state.configurations.latest().finalized
            // Dropping a removed peer needs a timer.
            && self.state.peers.iter().all(|peer| peer.removal_deadline.is_none())
            && self.state.acceptor.vote().1 >= self.state.commit_slot
            && self.state.outbox.is_idle()
            && !self.reads.is_pending()
            && !self.catch_up.is_behind(self.state.commit_slot)
            // Completing a repair needs a timer, even after the last entry has arrived.
            && !self.state.is_repairing()
            && !self.state.eligibility.log_failed
            && (self.state.eligibility.may_lead || !self.state.is_leader())
            && !self.state.is_transfer_likely()
    }

    fn are_peers_up_to_date(&self) -> bool {
        // Compare the promise, not the vote's ballot. A follower that learned the last slots by
        // catching up will not vote under this ballot until the next proposal.
        let is_up_to_date = |row: &Row| {
            row.promised == self.state.acceptor.promised()
                && row.accepted_slot >= self.state.commit_slot
                && row.commit_slot >= self.state.commit_slot
                && row.applied_slot >= self.state.commit_slot
        };
        // We ignore disconnected peers, because we are woken up when their link comes back.
        self.state.is_quorum_connected()
            && self
                .state
                .peers
                .iter()
                .all(|peer| !peer.linked || peer.row_is_current && is_up_to_date(&peer.row))
    }

    /// Called when a row has replaced `before`. Wakes up if the row contains anything new. Becomes
    /// quiescent if the leader is quiescent and this replica is idle.
    ///
    /// A quiescent replica has no timers, so a row must wake it whenever a timer might be needed. A
    /// leader wakes on any change in a follower. A follower wakes if it sees an active leader, a
    /// rival, or a commit that it has missed. A follower that cannot become quiescent along with
    /// its leader says so in its own row.
    pub(super) fn update_quiescence(&mut self, from: NodeId, before: Row, row: Row) {
        let is_leading = row.flags.has(RowFlags::LEADING);
        if self.state.is_leader() {
            let needs_probe = row.flags.has(RowFlags::PROBE_REQUESTED);
            if news(&before) != news(&row) || needs_probe || is_leading {
                self.timers.leave_quiescence(self.state);
            }
            return;
        }

        let is_from_leader = self.state.leader() == Some(from);
        let is_news = if is_from_leader {
            !row.flags.has(RowFlags::QUIESCENT) || !is_leading
        } else {
            is_leading || row.promised > self.state.acceptor.promised()
        };
        if is_news || row.commit_slot > self.state.commit_slot {
            self.timers.leave_quiescence(self.state);
        }
        if !is_from_leader || !self.state.is_leader_quiescent() || self.timers.quiescence.active {
            return;
        }

        if self.state.settings.quiesce_after_heartbeats > 0
            && matches!(self.state.role, Role::Follower)
            && row.commit_slot == self.state.commit_slot
            && self.is_idle()
        {
            self.enter_quiescence();
        } else {
            // This follower is active. Tell the leader soon, because it has to stay active too.
            self.state.peers.mark_row_due(from);
        }
    }
}

impl State {
    /// Whether the last row of the followed leader announces that it is quiescent.
    fn is_leader_quiescent(&self) -> bool {
        let Some(ballot) = self.leader.ballot else { return false };
        self.peers.get(ballot.node).is_some_and(|peer| {
            let flags = RowFlags::LEADING | RowFlags::QUIESCENT;
            peer.row.promised == ballot && peer.row.flags.has(flags)
        })
    }
}

/// The part of a follower's row that wakes a leader when it changes.
fn news(row: &Row) -> impl PartialEq + use<> {
    let flags = row.flags.0 & (RowFlags::STATE_LOST | RowFlags::LOG_FAILED);
    let vote = (row.accepted_ballot, row.accepted_slot);
    (row.promised, vote, row.commit_slot, row.applied_slot, row.incarnation, flags)
}
