//! The [`Paxos`] methods that involve only one component of the protocol, and simply delegate to
//! it. Events that involve several components are in `mod.rs`.

use super::timers::FIRST_ROUND_MAX;
use super::{Change, Gap, LogRead, Paxos, ReadReady, ReconfigurationError, Repair, TransferError};
use crate::role::Role;
use crate::trace::trace;
use crate::{
    Accept, Ballot, Configuration, Configurations, Entry, FirstRound, Incarnation, Nanos, NodeId,
    Slot, Value,
};
use alloc::vec::Vec;

impl Paxos {
    /// Requests a linearizable read and returns a ticket for it. [`Paxos::poll_read`] tells you
    /// when the ticket is released. The read waits as long as no leader is known.
    pub fn read_index(&mut self, now: Nanos) -> u64 {
        self.wake_up(now);
        self.reads.add_read(&self.state)
    }

    /// Starts the reads requested with [`Paxos::read_index`]. Call it once per event loop
    /// iteration, so that the reads are batched.
    #[inline]
    pub fn start_reads(&mut self) {
        self.reads.start_reads(&mut self.state);
    }

    /// Returns the next batch of local reads that may proceed.
    pub fn poll_read(&mut self) -> Option<ReadReady> {
        self.reads.ready.pop_front()
    }

    /// Whether [`Paxos::poll_read`] would return something.
    #[must_use]
    pub fn has_ready_reads(&self) -> bool {
        !self.reads.ready.is_empty()
    }

    /// Whether every persist was reported as durable.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.state.acceptor.durable_through() >= self.state.acceptor.emitted()
    }

    /// The number of the only persist that is not durable yet, if there is exactly one.
    #[inline]
    #[must_use]
    pub fn sole_pending_persist(&self) -> Option<crate::PersistNumber> {
        let emitted = self.state.acceptor.emitted();
        (emitted.0 == self.state.acceptor.durable_through().0 + 1).then_some(emitted)
    }

    /// Whether any message, log read or notice is queued, including ones that are being held back.
    #[inline]
    #[must_use]
    pub fn has_rare_effects(&self) -> bool {
        !self.state.outbox.is_idle() || self.state.outbox.has_notices()
    }

    /// Whether a row is due for a peer whose data channel is up.
    #[inline]
    #[must_use]
    pub fn has_due_rows(&self) -> bool {
        self.state.peers.iter().any(|peer| (peer.row_due || peer.heartbeat_due) && peer.linked)
    }

    /// Proposes a value for the next slot. The value is persisted locally and sent to the followers
    /// in parallel. Does nothing and returns `None` if
    /// [`State::can_propose`](super::State::can_propose) is false.
    #[inline]
    pub fn propose(&mut self, value: Value) -> Option<Slot> {
        self.replication().propose(value)
    }

    /// Reports that a record up to `last` was sent to `peer`, along with our commit slot.
    pub fn shipped(&mut self, peer: NodeId, last: Slot) {
        self.replication().shipped(peer, last);
    }

    /// Handles a record that arrived on the data channel. The values are moved out of `accept`.
    ///
    /// # Errors
    /// Returns a [`Gap`] if the record skips slots. The caller must then reset the channel.
    pub fn on_accept(&mut self, now: Nanos, from: NodeId, accept: &mut Accept) -> Result<(), Gap> {
        self.advance_clock(now);
        self.follower().on_accept(from, accept)
    }

    /// Reports that `peer` can write to its ring until its data channel closes. Don't call this if
    /// write access outlasts the channel.
    pub fn on_ring_granted(&mut self, peer: NodeId) {
        self.fence.grant(peer);
        self.state.peers.mark_row_due(peer);
    }

    /// Reports that `peer` has lost its write access and that its ring has been read to the end,
    /// either because its channel closed (rule B4) or because it is no longer a peer.
    pub fn on_ring_closed(&mut self, peer: NodeId) {
        if self.fence.is_counting(peer) {
            trace!(self.state.settings.trace, "fenced");
        }
        self.fence.close(peer);
    }

    /// Reports that `peer` lost its write access through a device reset, which may have destroyed
    /// writes that the device had already acknowledged (rule B9). Call this before reporting the
    /// end of the fence or of the epoch.
    pub fn on_writes_lost(&mut self, peer: NodeId) {
        if self.fence.is_counting(peer) {
            self.repairer().on_writes_lost();
        }
    }

    /// The peer whose ring must be fenced now.
    ///
    /// **Fence rule:** if this returns a peer after an event, the caller must revoke that peer's
    /// write access, read its ring to the end ([`Paxos::on_accept`]) and call [`Paxos::on_fenced`],
    /// all before any other event.
    #[must_use]
    pub fn fence_due(&self) -> Option<NodeId> {
        self.fence.due()
    }

    /// Reports that one of this leader's records was written to `peer`'s ring in the channel's
    /// current epoch. The record was sent under `ballot` and ends at `slot` (rule B1).
    pub fn on_write_completed(&mut self, peer: NodeId, ballot: Ballot, slot: Slot) {
        self.replication().on_write_completed(peer, ballot, slot);
    }

    /// Delivers the result of a log read for a peer. `entries` must be consecutive from
    /// `read.first`, and may be empty.
    pub fn on_log_read(&mut self, read: LogRead, entries: Vec<Entry>) {
        self.catch_up.on_log_read(&mut self.state, read, entries);
    }

    /// Call this when a peer sends a snapshot with its
    /// [`State::snapshot_ballot`](super::State::snapshot_ballot). Promises that ballot, and returns
    /// whether the promise is durable. The snapshot may only be written once it is (rule L7).
    pub fn on_snapshot_ballot(&mut self, now: Nanos, ballot: Ballot) -> bool {
        self.advance_clock(now);
        self.learner().on_snapshot_ballot(ballot)
    }

    /// Reports that the state machine was restored from a durable checkpoint at `slot`, either a
    /// local one at startup or a peer's snapshot.
    ///
    /// A checkpoint only covers chosen slots, so every slot up to `slot` is now known to be chosen
    /// (rules K1, K3). The promise and the accepted slots above it are unchanged. If `slot` was not
    /// known to be chosen before, the log may not contain the chosen values up to it, so that part
    /// is no longer served to peers.
    ///
    /// # Panics
    /// If the state machine has already applied a later slot.
    pub fn on_checkpoint(&mut self, now: Nanos, slot: Slot, configurations: Configurations) {
        self.learner().on_checkpoint(now, slot, configurations);
    }

    /// Reports that the state machine has diverged from the majority's, or that it agrees with it
    /// again (rules D2, D3). In both cases the values applied so far are no longer served to peers,
    /// because they may differ from the other replicas' values. Later values come from the
    /// majority, and a candidate may need them.
    pub fn set_diverged(&mut self, has_diverged: bool) {
        self.state.eligibility.has_diverged = has_diverged;
        self.state.acceptor.window.begin_at(self.state.applied_slot.next());
        self.catch_up.trim_log(self.state.applied_slot.next());
    }

    /// Reports that the log was trimmed and now starts at `first`.
    pub fn on_log_trimmed(&mut self, first: Slot) {
        self.catch_up.trim_log(first);
    }

    /// Reports that the log can also deliver the entries from `first` on, which the restart has
    /// skipped. The effect is the same as if [`crate::Restored::log_first`] had included them.
    pub fn on_log_extended(&mut self, first: Slot) {
        self.catch_up.log_first = self.catch_up.log_first.min(first);
    }

    /// The first slot that the log can deliver.
    #[must_use]
    pub fn log_first(&self) -> Slot {
        self.catch_up.log_first
    }

    /// If this replica needs a snapshot, returns the lowest slot that would do. Returns `None` as
    /// long as some log may still have the next slot (rule K6).
    #[must_use]
    pub fn snapshot_needed(&self) -> Option<Slot> {
        self.catch_up.snapshot_needed(&self.state)
    }

    /// Reports that this replica lost state because its log is corrupt, as opposed to losing its
    /// whole disk. Call it right after [`Paxos::new`]. The replica votes again once the log is
    /// repaired, for which the caller must serve
    /// [`State::next_to_salvage`](super::State::next_to_salvage).
    pub fn repair(&mut self, log: Repair) {
        self.repairer().repair(log);
    }

    /// Delivers the consecutive entries that the log has from
    /// [`State::next_to_salvage`](super::State::next_to_salvage) on. Pass no entries if that slot
    /// is lost or past the end of the log.
    pub fn on_salvaged(&mut self, entries: Vec<Entry>) {
        self.repairer().on_salvaged(entries);
    }

    /// Whether this replica is the leader and held a lease at the last clock reading. If so, no
    /// other replica has proposed a value that was chosen, and reads that arrived before that
    /// reading may be answered (rule R9).
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        self.reads.lease.holds_lease(&self.state)
    }

    /// When this replica's lease expires. No other replica's proposal can be chosen before then,
    /// unless a later effect of this core shortens the lease (rule R8). Returns `None` if this
    /// replica is not the leader, or has not yet committed everything that was chosen earlier.
    #[must_use]
    pub fn lease_until(&self) -> Option<Nanos> {
        self.reads.lease.lease_until(&self.state)
    }

    /// Suspends leases for a while because a clock is unreliable. Call this when the monotonic
    /// clock disagrees with another clock.
    pub fn on_clock_anomaly(&mut self) {
        self.reads.lease.on_clock_anomaly(&self.state);
    }

    /// Whether leases are enabled, but suspended after a clock anomaly.
    #[must_use]
    pub fn is_lease_suspended(&self) -> bool {
        self.reads.lease.is_lease_suspended(&self.state)
    }

    /// Transfers leadership to `to`, or else to the best successor, which is chosen by highest
    /// priority and then by most complete log. Returns the successor. The outcome is reported
    /// later, as [`Notice::SteppedDown`](super::Notice::SteppedDown) or
    /// [`Notice::TransferFailed`](super::Notice::TransferFailed).
    ///
    /// # Errors
    /// [`TransferError`]. The replica keeps its current role.
    pub fn transfer(&mut self, now: Nanos, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.wake_up(now);
        self.leadership_transfer().begin_transfer(to, false)
    }

    /// Sets where the rounds of this replica's future ballots begin (rule N12).
    pub fn set_first_round(&mut self, first: FirstRound) {
        self.state.eligibility.knows_first_round = first != FirstRound::Unknown;
        if let FirstRound::Above(round) = first {
            self.timers.election.observe_round(round.min(FIRST_ROUND_MAX));
        }
    }

    /// Sets whether this replica is allowed to lead. If not, it hands over leadership and stops
    /// campaigning, but keeps voting.
    pub fn set_leader_eligible(&mut self, may_lead: bool) {
        self.leadership_transfer().set_leader_eligible(may_lead);
    }

    /// Sets whether this replica has a fault that makes any other a better leader. It still
    /// campaigns, but hands over leadership as soon as it has a successor (rule E8).
    pub fn set_unfit(&mut self, is_unfit: bool) {
        if core::mem::replace(&mut self.state.eligibility.is_unfit, is_unfit) != is_unfit {
            self.timers.leave_quiescence(&mut self.state);
        }
    }

    /// Reports whether the state machine is busy executing something, and if so, how long this
    /// leader may lag behind a possible successor. Large commands are equally slow on all replicas,
    /// so switching leaders would not help.
    pub fn set_executing(&mut self, executing: Option<Nanos>) {
        self.timers.stall_monitor.executing = executing;
    }

    /// Proposes a membership change (rules C4, C5). The cluster keeps committing in the meantime.
    /// The change is complete when [`Notice::Configured`](super::Notice::Configured) reports its
    /// configuration as finalized. From then on removed members can be shut down.
    ///
    /// # Errors
    /// [`ReconfigurationError`]. The membership is then unchanged.
    pub fn propose_configuration(&mut self, change: &Change) -> Result<Slot, ReconfigurationError> {
        self.replication().propose_configuration(change)
    }

    /// Proposes to activate an application version (rule V4), and returns the slot. Does nothing
    /// unless this replica leads, no other change is in progress, the version is newer than the
    /// active one, and [`State::check_activation`](super::State::check_activation) passes.
    pub fn propose_activation(&mut self, version: u32) -> Option<Slot> {
        self.replication().propose_activation(version)
    }

    /// The configuration that [`Paxos::propose_configuration`] would propose now.
    ///
    /// # Errors
    /// Same as [`Paxos::propose_configuration`].
    pub fn check_configuration(
        &mut self,
        change: &Change,
    ) -> Result<Configuration, ReconfigurationError> {
        self.replication().check_configuration(change)
    }

    /// Reports that the configurations between the newest readable checkpoint and slot `first` may
    /// be lost.
    ///
    /// This replica will not campaign until a later state restores them (rule C11), because it
    /// might count promises from former members. It keeps promising and voting, since it is the
    /// candidate that does the counting.
    pub fn on_membership_history_lost(&mut self, first: Slot) {
        self.state.membership.history_lost_below = Some(first);
    }

    /// Reports the `configurations` that are in force after the applied slot. If that slot is past
    /// the gap in the membership history, this restores the history.
    pub fn on_applied_configurations(&mut self, configurations: &Configurations) {
        let slot = self.state.applied_slot;
        self.members().restore_history(slot, configurations);
    }

    /// Gives this replica a new storage incarnation, because its log has lost promises or votes
    /// that peers have counted (rule A11). It continues as a different member, which no
    /// configuration lists yet. `incarnation` must already be durable.
    pub fn on_incarnation_renewed(&mut self, incarnation: Incarnation) {
        self.state.settings.incarnation = incarnation;
        self.state.outbox.drop_held();
        if !matches!(self.state.role, Role::Follower) {
            self.transitions().step_down("its data directory was rolled back");
        }
        self.timers.leave_quiescence(&mut self.state);
        self.state.peers.mark_rows_due();
    }

    /// Whether this replica is quiescent. If so, there is no need to call [`Paxos::on_time`] before
    /// the next event.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.timers.quiescence.active
    }

    /// Leaves the quiescent state. Call this for requests that the core does not see, such as a
    /// command on its way to the leader or a peer's request for a snapshot.
    pub fn wake_up(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.timers.leave_quiescence(&mut self.state);
    }

    /// Reports that the next proposal contains commands forwarded by `peer`, so that `peer` is told
    /// immediately when they commit.
    pub fn on_forwarded(&mut self, peer: NodeId) {
        self.replication().on_forwarded(peer);
    }
}
