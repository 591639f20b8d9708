//! [`Paxos`], the protocol state machine for one replica.
//!
//! `Paxos` itself only coordinates its components. This file handles the events that involve
//! several components, and calls them in the right order. `interface.rs` forwards all other events.
//! There are three layers underneath:
//!
//! 1. [`State`] holds what every component reads, such as the role, the commit slot and the peers.
//! 2. Some components own their data and take the state as an argument: `Reads` with its `Lease`,
//!    `CatchUp` and `Timers`.
//! 3. The rest, such as `Election` and `Replication`, borrow several of the above for the duration
//!    of one event. Their fields list everything that they can touch. They can only call components
//!    that they can construct, so the call graph has no cycles:
//!
//! ```text
//! Repairer           -> Learner
//! Learner            -> Adopter, Members, Transitions
//! Follower           -> Members, Transitions
//! Election           -> Adopter, Transitions
//! Adopter            -> Replication, Transitions
//! Replication        -> LeadershipTransfer, Members, Readiness, Transitions
//! LeadershipTransfer -> Transitions
//! ```

mod activation;
mod adoption;
mod catch_up;
mod checkpoint;
mod decision;
mod election;
mod follower;
mod interface;
mod leadership_transfer;
mod learner;
mod lease;
mod membership;
pub(super) mod outbox;
mod peers;
mod quiescence;
mod read_index;
mod reconfiguration;
mod repair;
mod replication;
mod row;
mod source_rates;
mod state;
mod status;
mod timers;
mod transitions;

use crate::acceptor::{Persist, PersistNumber};
use crate::buggify::Point;
use crate::fence::{Fence, HeldEvent};
use crate::role::{ReceivedPromise, Role};
use crate::{
    Ballot, Member, Message, Nanos, NodeId, Row, RowFlags, Settings, Slot, invariant, requires,
};
use adoption::Adopter;
use election::Election;
use follower::Follower;
use leadership_transfer::LeadershipTransfer;
use learner::Learner;
use membership::Members;
use quiescence::Idleness;
use repair::Repairer;
use replication::Replication;
use transitions::Transitions;

pub use activation::ActivationError;
pub use decision::Decision;
pub use election::LATE_SLOTS;
pub use follower::Gap;
pub use leadership_transfer::TransferError;
pub use outbox::{LogRead, Notice};
pub use read_index::ReadReady;
pub use reconfiguration::{Change, MemberChange, ReconfigurationError};
pub use replication::{Lag, Shipment};

pub use state::{Repair, Restored, State, chosen_by_finalization};

use catch_up::CatchUp;
use peers::Peer;
use read_index::Reads;
use timers::{ElectionTimer, OwnRow, Quiescence, RoundLimit, StallMonitor, Timers};

/// One replica of multi-Paxos.
///
/// Feed events in through the `on_…` methods, passing the current time. Then call the `poll_…`
/// methods until they return nothing, to collect the effects. The caller must follow two rules,
/// plus a third ([`Paxos::fence_due`]) if it grants rings for a single epoch of a channel:
///
/// * **Drain rule:** after each event, and before the thread blocks, call [`Paxos::poll_persist`]
///   and [`Paxos::poll_message`] until they return nothing.
/// * **Durability rule:** make persists durable in the order in which they are polled, and only
///   then report them with [`Paxos::on_persisted`]. If the log lives in this process's memory, a
///   persist is durable as soon as it is emitted. The core holds back messages that depend on a
///   persist until you report it, so you may send everything that you poll right away. A log record
///   must carry [`State::log_commit_slot`], never a higher commit slot.
///
/// Read-only queries such as [`State::commit_slot`] are defined on [`State`], which this type
/// dereferences to.
#[derive(Clone, Debug)]
pub struct Paxos {
    state: State,
    timers: Timers,
    reads: Reads,
    catch_up: CatchUp,
    fence: Fence,
}

/// Read-only access. All changes go through [`Paxos`] events.
impl core::ops::Deref for Paxos {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Paxos {
    /// Creates a follower from the state that was restored from its log.
    #[must_use]
    pub fn new(settings: Settings, restored: Restored, now: Nanos) -> Self {
        let Restored { promised, log_first, .. } = restored;
        let mut paxos = Self {
            timers: Timers {
                election: ElectionTimer::new(settings.seed, promised.round),
                rounds: RoundLimit::above(promised.round),
                own_row: OwnRow {
                    heartbeat: 0,
                    next_heartbeat: now,
                    commit_notice_at: now,
                    app_tag: 0,
                    is_checkpointing: false,
                },
                stall_monitor: StallMonitor::default(),
                quiescence: Quiescence::default(),
            },
            reads: Reads::new(settings.seed),
            catch_up: CatchUp::new(log_first, &settings),
            fence: Fence::default(),
            state: State::new(settings, restored, now),
        };
        // A replica that never promised anything has granted no lease either (rule R10).
        let is_fresh = promised == Ballot::ZERO;
        if !is_fresh {
            paxos.reads.lease.restore(now + paxos.state.settings.lease);
        }
        paxos.members().on_commit_moved();
        paxos.timers.restart_election_timer(&paxos.state);
        paxos
    }

    /// Handles a peer's row, which carries its vote, heartbeat, commit slot and read-index ping.
    pub fn on_row(&mut self, now: Nanos, from: NodeId, row: Row) {
        self.advance_clock(now);
        if !self.timers.rounds.admits(row.promised.round) {
            return;
        }
        let Some(peer) = self.state.peers.get_mut(from) else { return };
        let before = core::mem::replace(&mut peer.row, row);
        peer.row_is_current = true;
        peer.note_vote();
        peer.last_contact = Some(self.state.now);
        if row.heartbeat > before.heartbeat && !self.timers.quiescence.active {
            peer.on_heartbeat();
        }

        self.timers.election.observe_round(row.promised.round);
        self.election().revoke_pre_vote(from, row.promised);
        self.catch_up.raise_target(self.state.now, self.state.commit_slot, row.commit_slot);
        self.reads.lease.check_heartbeat_rate(&mut self.state, from, row.heartbeat);

        if row.flags.has(RowFlags::LEADING) {
            self.follower().on_leader_row(from, row);
        } else if before.flags.has(RowFlags::LEADING) && self.state.leader.node() == Some(from) {
            // The leader stepped down: no need to wait for an election timeout.
            self.transitions().on_leader_lost();
            let range = self.state.settings.election_timeout_min;
            self.election().hasten(range);
        }
        if let Role::Leader(_) = self.state.role {
            self.replication().on_follower_row(from, row);
        }
        self.idleness().update_quiescence(from, before, row);
    }

    /// Reports that part of a long record or message from `peer` has arrived. `is_message` is set
    /// for the control channel. On a slow link the peer's rows are queued behind that data, so this
    /// counts as contact (rule E12). It does not grant a lease or confirm a read.
    pub fn on_receiving(&mut self, now: Nanos, peer: NodeId, is_message: bool) {
        self.advance_clock(now);
        // The sender needs our heartbeats before the rest arrives.
        self.timers.leave_quiescence(&mut self.state);
        let now = self.state.now;
        let Some(sender) = self.state.peers.get_mut(peer).filter(|peer| peer.linked) else {
            return;
        };
        sender.last_contact = sender.last_contact.map(|_| now);

        let is_leader = sender.row.flags.has(RowFlags::LEADING) || !is_message;
        let is_followed = is_leader && self.state.leader.node() == Some(peer);
        if is_followed {
            self.state.leader.last_contact = Some(now);
            self.timers.restart_election_timer(&self.state);
        }
        if is_message && let Role::Adopting(adopting) = &mut self.state.role {
            adopting.received_at = Some(now);
            self.timers.restart_election_timer(&self.state);
        }
        if is_message {
            self.catch_up.on_receiving(peer, now);
        }
    }

    /// Drops removed peers that know of their removal or whose grace period is over.
    pub(super) fn drop_removed_peers(&mut self) {
        while let Some(node) = self.state.removed_peer() {
            self.drop_peer(node);
        }
    }

    fn drop_peer(&mut self, node: NodeId) {
        self.state.peers.remove(node);
        self.reads.forget_peer(node);
        self.catch_up.give_up(node, self.state.now);
        if let Role::Leader(leader) = &mut self.state.role {
            leader.progress.retain(|progress| progress.node != node);
        }
        if self.state.leader.node() == Some(node) {
            self.transitions().on_leader_lost();
        }
    }

    /// Reports that `peer`'s ring has been fenced and read to the end, and resumes the event that
    /// was waiting for that.
    ///
    /// # Errors
    /// Same as [`Paxos::on_accept`], together with the peer whose channel must be reset.
    pub fn on_fenced(&mut self, now: Nanos, peer: NodeId) -> Result<(), (NodeId, Gap)> {
        self.advance_clock(now);
        self.on_ring_closed(peer);

        match self.fence.take_held() {
            Some(HeldEvent::Accept { from, mut accept }) => {
                self.follower().on_accept(from, &mut accept).map_err(|gap| (from, gap))?;
            }
            Some(HeldEvent::LeaderRow { from, row }) if self.state.peers.get(from).is_some() => {
                self.follower().on_leader_row(from, row);
            }
            Some(HeldEvent::Prepare { from, ballot, first, released }) => {
                self.election().on_prepare(from, ballot, first, released);
            }
            Some(HeldEvent::Learned { ballot }) => {
                self.learner().promise_learned_ballot(ballot);
            }
            // The ring may have contained a record of a higher ballot.
            Some(HeldEvent::Campaign { ballot, released })
                if ballot > self.state.acceptor.promised() =>
            {
                self.election().begin_phase_one(ballot, released);
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles everything that is due at `now`. Call it at the time of [`Paxos::poll_timeout`] or
    /// earlier.
    pub fn on_time(&mut self, now: Nanos) {
        self.advance_clock(now);
        if self.is_quiescent() {
            return;
        }
        if self.state.now >= self.timers.own_row.next_heartbeat {
            self.on_heartbeat();
        }
        self.timers.send_commit_notices(&mut self.state);
        if self.state.settings.buggify.has(Point::ExtraRows) {
            self.state.peers.mark_rows_due();
        }

        self.transitions().check_quorum();
        self.drop_removed_peers();
        self.leadership_transfer().continue_transfer();
        if self.state.now >= self.timers.election.deadline {
            self.election().on_election_timer();
        }
        self.catch_up.on_catch_up_timer(&mut self.state);
        self.reads.on_read_timer(&mut self.state);
        self.repairer().continue_repair();
        if self.state.is_leader() {
            self.reads.start_reads(&mut self.state);
        }
    }

    fn on_heartbeat(&mut self) {
        self.timers.own_row.heartbeat += 1;
        self.timers.rounds.on_heartbeat();
        self.timers.own_row.next_heartbeat =
            self.state.now + self.state.settings.heartbeat_interval;
        self.state.peers.mark_heartbeats_due();
        self.reads.lease.request_lease(&mut self.state);
        self.leadership_transfer().check_progress();
        self.replication().raise_protocol();
        self.idleness().count_idle_heartbeat();
    }

    /// Records the current time without running timers. Call it before methods that take no time
    /// argument, such as [`Paxos::propose`], because the last known time is stale after a quiescent
    /// period.
    #[inline]
    pub fn update_time(&mut self, now: Nanos) {
        self.advance_clock(now);
    }

    #[inline]
    fn advance_clock(&mut self, now: Nanos) {
        if now <= self.state.now {
            return;
        }
        self.state.now = now;
        self.reads.lease.on_time(now, &self.state.settings.trace);
        if self.state.is_leader() {
            self.reads.age();
        }
    }

    /// The deadline for the next call to [`Paxos::on_time`].
    #[inline]
    #[must_use]
    pub fn poll_timeout(&self) -> Nanos {
        if self.reads.do_reads_need_clock(&self.state) {
            return self.state.now + Nanos(1);
        }
        // A late message can restart a timer. `on_time` would ignore it, and the caller would spin.
        if self.is_quiescent() {
            return Nanos::MAX;
        }
        let timeout = self.timers.own_row.next_heartbeat.min(self.timers.election.deadline);
        if self.state.peers.iter().any(Peer::awaits_commit_notice) {
            return timeout.min(self.timers.own_row.commit_notice_at);
        }
        timeout
    }

    /// Reports that the persists up to `number` are durable.
    pub fn on_persisted(&mut self, number: PersistNumber) {
        if number <= self.state.acceptor.durable_through() {
            return;
        }
        if self.state.acceptor.persisted(number) {
            match &self.state.role {
                Role::Leader(_) => self.replication().advance_commit(),
                _ if self.is_vote_implied() => {}
                _ => self.state.mark_row_due_to_leader(),
            }
        }
        invariant!(
            checked,
            A5,
            self.state.outbox.is_ordered(),
            "held messages are in the order of their persists"
        );
        self.state.outbox.release(number);
        self.election().on_own_promise_durable();
        self.catch_up.resume_catch_up(&mut self.state);
    }

    /// Reports that the log has failed, or was closed for good. This replica stops voting and
    /// leading. The caller knows the cause, and should log it.
    pub fn on_log_failure(&mut self) {
        if self.state.eligibility.log_failed {
            return;
        }
        self.timers.leave_quiescence(&mut self.state);
        self.state.eligibility.log_failed = true;
        self.state.eligibility.state_intact = false;
        self.state.outbox.on_log_failure();
        if !matches!(self.state.role, Role::Follower) {
            self.transitions().step_down("it has stopped voting");
        }
        self.state.peers.mark_rows_due();
    }

    /// Handles a message that arrived on the control channel.
    pub fn on_message(&mut self, now: Nanos, from: NodeId, message: Message) {
        self.advance_clock(now);
        if self.state.peers.get(from).is_none() || !self.timers.rounds.admits(message.round()) {
            return;
        }
        self.timers.leave_quiescence(&mut self.state);

        match message {
            Message::PreVote { ballot, commit_slot } => {
                self.election().on_pre_vote(from, ballot, commit_slot)
            }
            Message::PreVoteReply { ballot, granted, promised, incarnation } => {
                let member = Member { node: from, incarnation };
                self.election().on_pre_vote_reply(member, ballot, granted, promised);
            }
            Message::Prepare { ballot, from: first, released } => {
                self.election().on_prepare(from, ballot, first, released);
            }
            Message::Lead { ballot, newest } => self.election().on_lead(from, ballot, newest),
            Message::Promise { ballot, from: first, commit_slot, runs, incarnation, doubted } => {
                let member = Member { node: from, incarnation };
                if self.state.has_all_proposals_since(doubted) {
                    let promise = ReceivedPromise { member, commit_slot, runs };
                    self.election().on_promise(promise, ballot, first);
                }
            }
            Message::Nack { ballot, promised } => self.transitions().on_nack(ballot, promised),
            Message::Fetch { ballot, first, last } => {
                self.adopter().on_fetch(from, ballot, first, last)
            }
            Message::Values { ballot, entries } => self.adopter().on_values(ballot, entries),
            Message::Behind { ballot, first_available, commit_slot } => {
                self.catch_up.on_behind(
                    &mut self.state,
                    from,
                    ballot,
                    first_available,
                    commit_slot,
                );
            }
            Message::CatchUpRequest { first, bytes_max } => {
                self.catch_up.on_catch_up_request(&mut self.state, from, first, bytes_max);
            }
            Message::CatchUpReply { first, commit_slot, log_first, entries } => {
                self.learner().on_catch_up_reply(from, first, commit_slot, log_first, entries);
            }
            Message::ReadIndex { id } => self.reads.on_read_index(&mut self.state, from, id),
            Message::ReadIndexReply { id, slot, newest } => {
                self.reads.on_read_index_reply(&mut self.state, id, slot, newest);
            }
            Message::CopyRequest { slot } => self.repairer().on_copy_request(from, slot),
            Message::Copies { entries } => self.repairer().on_copies(entries),
            // The surrounding replica handles these.
            Message::Forward { .. }
            | Message::Fresh { .. }
            | Message::Init { .. }
            | Message::BootstrapRecord { .. }
            | Message::ClientAddress { .. }
            | Message::Lineage(_)
            | Message::SnapshotRequest { .. }
            | Message::SnapshotStatus { .. }
            | Message::SnapshotReply { .. }
            | Message::VoteSeen { .. }
            | Message::MembersRequest { .. }
            | Message::MembersRefusal { .. }
            | Message::Activate { .. }
            | Message::Digest { .. }
            | Message::Goodbye { .. } => {}
        }
    }

    /// Reports that a replica that is not a peer has tried to connect, and returns whether it is a
    /// peer now.
    ///
    /// If this replica has no vote or has lost its membership history, it may not know any of the
    /// current members. In that case it adds the other replica as an extra contact.
    pub fn on_unknown_peer(&mut self, now: Nanos, peer: NodeId) -> bool {
        self.advance_clock(now);
        let is_lost = !self.votes() || !self.is_membership_history_complete();
        if is_lost && !self.state.settings.contacts.contains(&peer) {
            self.state.settings.contacts.push(peer);
            self.state.refresh_peers();
        }
        self.state.peers.get(peer).is_some()
    }

    /// Reports that the data channel to `peer` came up in a new epoch.
    pub fn on_link_up(&mut self, now: Nanos, peer: NodeId) {
        self.advance_clock(now);
        if self.state.peers.get(peer).is_none() {
            return;
        }
        self.timers.leave_quiescence(&mut self.state);
        if let Some(peer) = self.state.peers.get_mut(peer) {
            peer.on_link_up();
        }
        self.reads.forget_peer(peer);
        if let Some(progress) =
            self.state.role.leader_mut().and_then(|leader| leader.progress_mut(peer))
        {
            progress.next = None;
            progress.passive = false;
            progress.behind_reported = false;
        }
        self.adopter().ask_found_member(peer);
    }

    /// Reports that the data channel to `peer` has failed. Data in flight may be lost.
    pub fn on_link_down(&mut self, now: Nanos, peer: NodeId) {
        self.advance_clock(now);
        self.timers.leave_quiescence(&mut self.state);
        if let Some(peer) = self.state.peers.get_mut(peer) {
            peer.on_link_down();
        }
        self.reads.forget_peer(peer);
        self.catch_up.give_up(peer, self.state.now);
        if let Some(leader) = self.state.role.leader_mut()
            && let Some(progress) = leader.progress_mut(peer)
        {
            progress.next = None;
            progress.passive = false;
        }
    }

    /// Reports that both channels to `peer` are down, which suggests that its process has exited
    /// (rule E5). Losing a single channel does not suggest that, because a channel is also reset
    /// when it switches transports, while the other one stays up.
    pub fn on_disconnected(&mut self, now: Nanos, peer: NodeId) {
        self.advance_clock(now);
        if !self.state.is_leader() && self.state.leader.node() == Some(peer) {
            self.timers.leave_quiescence(&mut self.state);
            self.election().on_leader_disconnected();
        }
    }

    /// The next message for the control channel.
    pub fn poll_message(&mut self) -> Option<(NodeId, Message)> {
        self.state.outbox.poll_message()
    }

    /// The next record for the log. Append it together with [`State::log_commit_slot`].
    #[inline]
    pub fn poll_persist(&mut self) -> Option<Persist> {
        self.state.acceptor.poll_persist(self.state.commit_slot)
    }

    /// The next log read that a peer has requested. Answer it with [`Paxos::on_log_read`].
    pub fn poll_log_read(&mut self) -> Option<LogRead> {
        self.state.outbox.poll_log_read()
    }

    /// The next notice.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.state.outbox.poll_notice()
    }

    /// Reports that the state machine has applied every slot up to `slot`.
    ///
    /// # Panics
    /// If `slot` is not known to be chosen, or is below a slot that was reported earlier.
    pub fn on_applied(&mut self, slot: Slot) {
        requires!(
            always,
            L5,
            slot >= self.state.applied_slot && slot <= self.state.commit_slot,
            "applied ⊆ chosen"
        );
        self.state.applied_slot = slot;
        self.learner().after_apply();
    }

    /// Frees the chosen values up to `through` in memory, although they aren't applied yet. The
    /// state machine must have failed, or must be able to read them from the log.
    pub fn release_chosen_values(&mut self, through: Slot) {
        let through = through.min(self.state.commit_slot);
        let slots_max = self.state.settings.window_slots_max as usize;
        let bytes_max = self.state.settings.cache_bytes_max;
        self.state.acceptor.window.shrink(through, bytes_max, slots_max);
    }
}

impl Paxos {
    fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
        }
    }

    fn election(&mut self) -> Election<'_> {
        Election {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    fn follower(&mut self) -> Follower<'_> {
        Follower {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    fn idleness(&mut self) -> Idleness<'_> {
        Idleness {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
        }
    }

    fn leadership_transfer(&mut self) -> LeadershipTransfer<'_> {
        LeadershipTransfer {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
        }
    }

    fn learner(&mut self) -> Learner<'_> {
        Learner {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    fn members(&mut self) -> Members<'_> {
        Members { state: &mut self.state, reads: &mut self.reads }
    }

    fn repairer(&mut self) -> Repairer<'_> {
        Repairer {
            state: &mut self.state,
            timers: &mut self.timers,
            reads: &mut self.reads,
            catch_up: &mut self.catch_up,
            fence: &mut self.fence,
        }
    }

    fn replication(&mut self) -> Replication<'_> {
        Replication { state: &mut self.state, timers: &mut self.timers, reads: &mut self.reads }
    }

    fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: &mut self.state, timers: &mut self.timers, reads: &mut self.reads }
    }
}
