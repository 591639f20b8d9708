//! The methods of [`Paxos`] that concern only one part of the protocol. Each delegates to that
//! part. Events that concern several parts are in `mod.rs`.

use super::{Change, Gap, LogRead, Paxos, ReadReady, ReconfigurationError, Repair, TransferError};
use crate::role::Role;
use crate::trace::trace;
use crate::{
    Accept, Ballot, Configuration, Configurations, Entry, Incarnation, Nanos, NodeId, Slot, Value,
};
use alloc::vec::Vec;

impl Paxos {
    /// Requests a linearizable read. [`Paxos::poll_read`] releases the returned ticket. While no
    /// leader is known the read waits.
    pub fn read_index(&mut self, now: Nanos) -> u64 {
        self.wake_up(now);
        self.reads.add_read(&self.state)
    }

    /// Starts the reads requested by [`Paxos::read_index`]. Called once for all reads of a turn.
    #[inline]
    pub fn start_reads(&mut self) {
        self.reads.start_reads(&mut self.state);
    }

    /// The next release of local reads.
    pub fn poll_read(&mut self) -> Option<ReadReady> {
        self.reads.ready.pop_front()
    }

    /// Whether [`Paxos::poll_read`] returns something.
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

    /// Whether a message, a read of the log or a notice waits, also one that is held back.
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

    /// Proposes a value for the next slot. It is persisted here and sent to the followers at the
    /// same time. None if [`State::can_propose`](super::State::can_propose) is false; then nothing
    /// happened.
    #[inline]
    pub fn propose(&mut self, value: Value) -> Option<Slot> {
        self.replication().propose(value)
    }

    /// The record up to `last` was sent to `peer`, with our commit slot.
    pub fn shipped(&mut self, peer: NodeId, last: Slot) {
        self.replication().shipped(peer, last);
    }

    /// A record arrived on the data channel. Takes the values out of `accept`.
    ///
    /// # Errors
    /// [`Gap`]: reset the channel.
    pub fn on_accept(&mut self, now: Nanos, from: NodeId, accept: &mut Accept) -> Result<(), Gap> {
        self.advance_clock(now);
        self.follower().on_accept(from, accept)
    }

    /// `peer` can write into its ring until its data channel closes. Not reported where write
    /// access outlasts the channel.
    pub fn on_ring_granted(&mut self, peer: NodeId) {
        self.fence.grant(peer);
        self.state.peers.mark_row_due(peer);
    }

    /// `peer` lost its write access, and its ring was read to the end: its channel closed (rule
    /// B4), or it is no longer a peer.
    pub fn on_ring_closed(&mut self, peer: NodeId) {
        if self.fence.is_counting(peer) {
            trace!(self.state.settings.trace, "fenced");
        }
        self.fence.close(peer);
    }

    /// `peer` lost its write access by a reset of the device, which may have destroyed writes that
    /// it had acknowledged (rule B9). Must precede the end of the fence or of the epoch.
    pub fn on_writes_lost(&mut self, peer: NodeId) {
        if self.fence.is_counting(peer) {
            self.repairer().on_writes_lost();
        }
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

    /// A record of this leader was written into the ring of `peer` in the current epoch of the
    /// channel. It was sent under `ballot` and ends at `slot` (rule B1).
    pub fn on_write_completed(&mut self, peer: NodeId, ballot: Ballot, slot: Slot) {
        self.replication().on_write_completed(peer, ballot, slot);
    }

    /// The log was read for a peer. `entries` are consecutive from `read.first`, and may be empty.
    pub fn on_log_read(&mut self, read: LogRead, entries: Vec<Entry>) {
        self.catch_up.on_log_read(&mut self.state, read, entries);
    }

    /// A peer sends a snapshot with its [`State::snapshot_ballot`](super::State::snapshot_ballot).
    /// Promises that ballot, and returns whether the promise is durable. Only then may the snapshot
    /// be written (rule L7).
    pub fn on_snapshot_ballot(&mut self, now: Nanos, ballot: Ballot) -> bool {
        self.advance_clock(now);
        self.learner().on_snapshot_ballot(ballot)
    }

    /// The state machine was restored from a durable checkpoint of `slot`: a local one after a
    /// start, or the snapshot of a peer.
    ///
    /// A checkpoint covers chosen slots only, so every slot up to `slot` is known chosen (rules K1,
    /// K3). The promise and the accepted slots above it are unchanged. If `slot` was not known
    /// chosen before, the log need not contain the chosen values up to it, and is no longer read
    /// for peers.
    ///
    /// # Panics
    /// If the state machine has applied more already.
    pub fn on_checkpoint(&mut self, now: Nanos, slot: Slot, configurations: Configurations) {
        self.learner().on_checkpoint(now, slot, configurations);
    }

    /// The applied values may differ from those of the other replicas (rule D3): no peer receives
    /// them from this replica any longer.
    pub fn discard_applied_values(&mut self) {
        self.state.acceptor.window.begin_at(self.state.applied_slot.next());
        self.catch_up.trim_log(self.state.applied_slot.next());
    }

    /// The log was trimmed, and starts at `first`.
    pub fn on_log_trimmed(&mut self, first: Slot) {
        self.catch_up.trim_log(first);
    }

    /// The first slot that the log can deliver.
    #[must_use]
    pub fn log_first(&self) -> Slot {
        self.catch_up.log_first
    }

    /// The minimum slot of the snapshot that this replica needs. None while a log may still deliver
    /// the next slot (rule K6).
    #[must_use]
    pub fn snapshot_needed(&self) -> Option<Slot> {
        self.catch_up.snapshot_needed(&self.state)
    }

    /// Reports, right after [`Paxos::new`], that the state of this replica was lost by damage of
    /// its log, and not with its disk. The vote returns after the repair, for which the caller
    /// serves [`State::next_to_salvage`](super::State::next_to_salvage).
    pub fn repair(&mut self, log: Repair) {
        self.repairer().repair(log);
    }

    /// The log contains these consecutive entries from
    /// [`State::next_to_salvage`](super::State::next_to_salvage) on; none if that slot is lost or
    /// behind the end.
    pub fn on_salvaged(&mut self, entries: Vec<Entry>) {
        self.repairer().on_salvaged(entries);
    }

    /// Whether this replica leads and holds a lease as of the last clock reading. No other replica
    /// has then proposed a chosen value, and reads that arrived before that reading may be answered
    /// (rule R9).
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        self.reads.lease.holds_lease(&self.state)
    }

    /// The end of the lease that this replica holds. No other replica proposes a value that is
    /// chosen before it, unless a later effect of this core shortens the lease (rule R8). None if
    /// this replica does not lead, or has not yet committed everything that was chosen before.
    #[must_use]
    pub fn lease_until(&self) -> Option<Nanos> {
        self.reads.lease.lease_until(&self.state)
    }

    /// A clock is unreliable: suspends leases for a while. The caller reports it when the monotonic
    /// clock and another clock disagree.
    pub fn on_clock_anomaly(&mut self) {
        self.reads.lease.on_clock_anomaly(&self.state);
    }

    /// Whether leases are enabled, but suspended after a clock anomaly.
    #[must_use]
    pub fn is_lease_suspended(&self) -> bool {
        self.reads.lease.is_lease_suspended(&self.state)
    }

    /// Transfers leadership to `to`, or to the best successor: the one with the highest priority,
    /// then with the most complete log. Returns the successor. The outcome follows as
    /// [`Notice::SteppedDown`](super::Notice::SteppedDown) or
    /// [`Notice::TransferFailed`](super::Notice::TransferFailed).
    ///
    /// # Errors
    /// [`TransferError`]. This replica then remains what it was.
    pub fn transfer(&mut self, now: Nanos, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.wake_up(now);
        self.leadership_transfer().begin_transfer(to, false)
    }

    /// Sets whether this replica may lead. If not, it transfers leadership and does not campaign.
    /// It votes as before.
    pub fn set_leader_eligible(&mut self, may_lead: bool) {
        self.leadership_transfer().set_leader_eligible(may_lead);
    }

    /// Sets whether the state machine is executing something, and for how long a leader may then
    /// stay behind a successor. Large commands take long on all replicas alike, so that another
    /// leader would be no better.
    pub fn set_executing(&mut self, executing: Option<Nanos>) {
        self.timers.stall_monitor.executing = executing;
    }

    /// Proposes another membership (rules C4, C5). Commits continue meanwhile. The change is
    /// complete when [`Notice::Configured`](super::Notice::Configured) reports its configuration as
    /// finalized. From then on removed members can be shut down.
    ///
    /// # Errors
    /// [`ReconfigurationError`]. The membership is then unchanged.
    pub fn propose_configuration(&mut self, change: &Change) -> Result<Slot, ReconfigurationError> {
        self.replication().propose_configuration(change)
    }

    /// The configuration that [`Paxos::propose_configuration`] would propose now.
    ///
    /// # Errors
    /// Those of that method.
    pub fn check_configuration(
        &mut self,
        change: &Change,
    ) -> Result<Configuration, ReconfigurationError> {
        self.replication().check_configuration(change)
    }

    /// The configurations between the newest readable checkpoint and slot `first` may be lost. This
    /// replica does not campaign until a later state restores them (rule C11), since it
    /// would count the promises of former members. It promises and votes as before: the candidate
    /// counts.
    pub fn on_membership_history_lost(&mut self, first: Slot) {
        self.state.membership.history_lost_below = Some(first);
    }

    /// `configurations` are in force after the applied slot. They restore the membership history if
    /// that slot is beyond its gap.
    pub fn on_applied_configurations(&mut self, configurations: &Configurations) {
        let slot = self.state.applied_slot;
        self.members().restore_history(slot, configurations);
    }

    /// This replica continues as another member, whose disk no configuration names yet: its log has
    /// lost promises or votes that peers have counted (rule A11). `incarnation` must be durable.
    pub fn on_incarnation_renewed(&mut self, incarnation: Incarnation) {
        self.state.settings.incarnation = incarnation;
        self.state.outbox.drop_held();
        if !matches!(self.state.role, Role::Follower) {
            self.transitions().step_down("its data directory was rolled back");
        }
        self.timers.leave_quiescence(&mut self.state);
        self.state.peers.mark_rows_due();
    }

    /// Whether this replica is quiescent: [`Paxos::on_time`] need not be called before the next
    /// event.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.timers.quiescence.active
    }

    /// Leaves the quiescent state. Called for a request that the core does not see: a command on
    /// its way to the leader, or a peer's request for a snapshot.
    pub fn wake_up(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.timers.leave_quiescence(&mut self.state);
    }

    /// `peer` forwarded commands, which the next proposal contains: it learns of their commit at
    /// once.
    pub fn on_forwarded(&mut self, peer: NodeId) {
        self.replication().on_forwarded(peer);
    }
}
