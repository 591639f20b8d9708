//! [`Paxos`]: the protocol state machine of one replica.
//!
//! This file contains the state, and the events that concern several parts. Each other file owns
//! one part of the protocol.

mod adoption;
mod catch_up;
mod checkpoint;
mod election;
mod eligibility;
mod follower;
mod leadership_transfer;
mod lease;
mod membership;
mod outbox;
mod passive_votes;
mod peers;
mod quiescence;
mod read_index;
mod reconfiguration;
mod repair;
mod replication;
mod row;
mod state_digest;
mod status;
mod witness;

use crate::acceptor::{Acceptor, Persist, PersistNumber};
use crate::buggify::Point;
use crate::fence::Fence;
use crate::role::{ReceivedPromise, Role};
use crate::trace::{Word, trace};
use crate::window::Window;
use crate::{
    Ballot, Configurations, Entry, Member, Message, Nanos, NodeId, Settings, Slot, Value,
    ValueKind, invariant, requires,
};
use alloc::vec::Vec;

pub use election::LATE_SLOTS;
pub use follower::Gap;
pub use leadership_transfer::TransferError;
pub use outbox::LogRead;
pub use read_index::ReadReady;
pub use reconfiguration::{Change, ReconfigurationError};
pub use repair::Repair;
pub use replication::{Lag, Shipment};

use catch_up::CatchUp;
use election::{ElectionTimer, KnownLeader};
use eligibility::Eligibility;
use leadership_transfer::StallMonitor;
use lease::Lease;
use membership::Membership;
use outbox::Outbox;
use peers::{Peer, Peers};
use quiescence::Quiescence;
use read_index::Reads;
use row::OwnRow;

/// Size of the window above which values that all peers have committed leave it. Their memory is
/// then reused while it is still in the processor's cache.
const SETTLED_BYTES_MAX: usize = 1 << 20;

/// The state of a replica as its log restores it.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The highest promised ballot.
    pub promised: Ballot,
    /// The highest slot known to be chosen.
    pub commit_slot: Slot,
    /// The first slot that the log can deliver.
    pub log_first: Slot,
    /// Accepted entries in slot order, from `commit_slot + 1` up to the first gap. No vote ever
    /// covered entries behind a gap.
    pub accepted: Vec<Entry>,
    /// The configurations in force at `commit_slot`. The core finds later ones among `accepted`.
    pub configurations: Configurations,
    /// Whether every promise and vote of this storage incarnation is known. If not, this replica
    /// does not vote (rule A8). A new disk has another incarnation.
    pub state_intact: bool,
}

/// An event for the operator or the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// This replica leads under this ballot.
    Leading(Ballot),
    /// This replica no longer leads, for this reason.
    SteppedDown(Ballot, &'static str),
    /// This replica follows the owner of this ballot.
    Following(Ballot),
    /// This leader transfers leadership to that replica.
    Transferring(NodeId),
    /// The leadership transfer to that replica timed out. This replica still leads.
    TransferFailed(NodeId),
    /// No leader is known.
    Leaderless,
    /// This replica started an election under this ballot.
    Campaigning(Ballot),
    /// This configuration is in force at the commit slot of this replica.
    Configured {
        /// The ID of the configuration.
        id: u64,
        /// Whether the change is complete, so that removed members can be shut down.
        finalized: bool,
    },
    /// This candidate waits for another voter: only a witness reports a value that may have been
    /// chosen, and too few voters promised this ballot to rule that out (rule W4).
    AwaitsDataCopy(Ballot),
    /// The log of this replica is repaired, and it votes again.
    LogRepaired,
    /// The configuration in this slot needs a newer release. This replica no longer votes.
    UnsupportedConfiguration(Slot),
}

/// One replica of multi-Paxos.
///
/// Events enter through the `on_…` methods, each with the current time. Effects leave through the
/// `poll_…` methods, until these return nothing. The caller follows two rules, and a third one
/// ([`Paxos::fence_due`]) if it grants rings for one epoch of a channel:
///
/// * *Drain rule*: after each event, call [`Paxos::poll_persist`] and [`Paxos::poll_message`] until
///   they return nothing, before the thread blocks.
/// * *Durability rule*: make persists durable in the order in which they are polled, and report
///   them with [`Paxos::on_persisted`] only then. Messages that depend on a persist are held back
///   until it is reported. All polled effects may be sent at once. A log record carries
///   [`Paxos::log_commit_slot`], and no higher commit slot.
#[derive(Clone, Debug)]
pub struct Paxos {
    settings: Settings,
    configurations: Configurations,
    membership: Membership,
    eligibility: Eligibility,
    acceptor: Acceptor,
    /// The highest slot up to which every slot is known chosen.
    commit_slot: Slot,
    /// The last slot that the state machine has applied.
    applied_slot: Slot,
    role: Role,
    leader: KnownLeader,
    peers: Peers,
    /// The last clock reading.
    now: Nanos,
    own_row: OwnRow,
    election: ElectionTimer,
    catch_up: CatchUp,
    reads: Reads,
    lease: Lease,
    stall_monitor: StallMonitor,
    quiescence: Quiescence,
    fence: Fence,
    outbox: Outbox,
}

impl Paxos {
    /// A follower with the state that a log restored.
    #[must_use]
    pub fn new(mut settings: Settings, restored: Restored, now: Nanos) -> Self {
        let member = Member { node: settings.node, incarnation: settings.incarnation };
        settings.trace = settings.trace.of(member);
        trace!(
            settings.trace,
            "start {} {} {} {} {} {} {} {}",
            restored.promised,
            restored.commit_slot,
            restored.log_first,
            restored.state_intact,
            settings.witness,
            now.0,
            settings.lease.0,
            Word(restored.configurations.at(restored.commit_slot.next()))
        );

        let Restored { promised, log_first, accepted, configurations, state_intact, .. } = restored;
        let entries = accepted.iter().map(|entry| (entry.slot, &entry.value));
        let commit_slot =
            restored.commit_slot.max(reconfiguration::chosen_by_finalization(entries.clone()));
        if commit_slot > restored.commit_slot {
            trace!(settings.trace, "finalized {commit_slot}");
        }
        let found: Vec<(Slot, Value)> = entries
            .filter(|(_, value)| value.kind == ValueKind::Configuration)
            .map(|(slot, value)| (slot, value.clone()))
            .collect();
        let membership = Membership::new(configurations.at(restored.commit_slot.next()));
        let mut window = Window::starting_at(restored.commit_slot.next());
        for entry in accepted {
            window.put(entry.slot, entry.ballot, entry.value);
        }

        let mut paxos = Self {
            configurations,
            membership,
            eligibility: Eligibility {
                state_intact,
                repair: None,
                log_failed: false,
                may_lead: true,
            },
            acceptor: Acceptor::restore(promised, commit_slot, window, settings.trace.clone()),
            commit_slot,
            applied_slot: Slot::ZERO,
            role: Role::Follower,
            leader: KnownLeader::none(now),
            peers: Peers::default(),
            now,
            own_row: OwnRow {
                heartbeat: 0,
                next_heartbeat: now,
                commit_notice_at: now,
                app_tag: 0,
            },
            election: ElectionTimer::new(settings.seed, promised.round),
            catch_up: CatchUp::new(log_first),
            reads: Reads::new(settings.seed),
            lease: Lease::default(),
            stall_monitor: StallMonitor::default(),
            quiescence: Quiescence::default(),
            fence: Fence::default(),
            outbox: Outbox::default(),
            settings,
        };
        // A replica that never promised anything has granted no lease either (rule R10).
        let is_fresh = paxos.acceptor.promised() == Ballot::ZERO;
        if !is_fresh {
            paxos.lease.restore(now + paxos.settings.lease);
        }
        for (slot, value) in found {
            paxos.note_value(slot, &value);
        }
        paxos.refresh_peers();
        paxos.on_commit_moved();
        paxos.restart_election_timer();
        paxos
    }

    /// Handles everything that is due at `now`. Call it at the time of [`Paxos::poll_timeout`] or
    /// earlier.
    pub fn on_time(&mut self, now: Nanos) {
        self.advance_clock(now);
        if self.is_quiescent() {
            return;
        }
        if self.now >= self.own_row.next_heartbeat {
            self.on_heartbeat();
        }
        self.send_commit_notices();
        if self.settings.buggify.has(Point::ExtraRows) {
            self.peers.mark_rows_due();
        }

        self.check_quorum();
        self.drop_removed_peers();
        self.continue_transfer();
        if self.now >= self.election.deadline {
            self.on_election_timer();
        }
        self.on_catch_up_timer();
        self.on_read_timer();
        self.continue_repair();
        if self.is_leader() {
            self.start_reads();
        }
    }

    fn on_heartbeat(&mut self) {
        self.own_row.heartbeat += 1;
        self.own_row.next_heartbeat = self.now + self.settings.heartbeat_interval;
        self.peers.mark_heartbeats_due();
        self.request_lease();
        self.check_progress();
        self.watch_voters();
        self.raise_protocol();
        self.count_idle_heartbeat();
    }

    /// Records the current time without handling timers. Call it before methods that take no time,
    /// such as [`Paxos::propose`]: after a quiescent period the last known time is old.
    pub fn update_time(&mut self, now: Nanos) {
        self.advance_clock(now);
    }

    fn advance_clock(&mut self, now: Nanos) {
        if now <= self.now {
            return;
        }
        self.now = now;
        self.lease.on_time(now);
        if self.is_leader() {
            self.reads.age();
        }
    }

    /// The latest time for the next call of [`Paxos::on_time`].
    #[must_use]
    pub fn poll_timeout(&self) -> Nanos {
        if self.do_reads_need_clock() {
            return self.now + Nanos(1);
        }
        let timeout = self.own_row.next_heartbeat.min(self.election.deadline);
        if self.peers.iter().any(Peer::awaits_commit_notice) {
            return timeout.min(self.own_row.commit_notice_at);
        }
        timeout
    }

    /// The persists up to `number` are durable.
    pub fn on_persisted(&mut self, number: PersistNumber) {
        if number <= self.acceptor.durable_through() {
            return;
        }
        if self.acceptor.persisted(number) {
            match &self.role {
                Role::Leader(_) => self.advance_commit(),
                _ => self.mark_row_due_to_leader(),
            }
        }
        invariant!(
            checked,
            A5,
            self.outbox.is_ordered(),
            "held messages are in the order of their persists"
        );
        self.outbox.release(number);
        self.on_own_promise_durable();
    }

    /// The log failed permanently. This replica stops voting and leading.
    pub fn on_log_failure(&mut self) {
        if self.eligibility.log_failed {
            return;
        }
        self.leave_quiescence();
        self.eligibility.log_failed = true;
        self.eligibility.state_intact = false;
        self.outbox.on_log_failure();
        if !matches!(self.role, Role::Follower) {
            self.step_down("its log failed");
        }
        self.peers.mark_rows_due();
    }

    /// A message arrived on the control channel.
    pub fn on_message(&mut self, now: Nanos, from: NodeId, message: Message) {
        self.advance_clock(now);
        if self.peers.get(from).is_none() {
            return;
        }
        self.leave_quiescence();

        match message {
            Message::PreVote { ballot, commit_slot } => self.on_pre_vote(from, ballot, commit_slot),
            Message::PreVoteReply { ballot, granted, promised, incarnation } => {
                let member = Member { node: from, incarnation };
                self.on_pre_vote_reply(member, ballot, granted, promised);
            }
            Message::Prepare { ballot, from: first, released } => {
                self.on_prepare(from, ballot, first, released);
            }
            Message::Lead { ballot, newest } => self.on_lead(from, ballot, newest),
            Message::Promise { ballot, from: first, commit_slot, runs, incarnation } => {
                let member = Member { node: from, incarnation };
                self.on_promise(ReceivedPromise { member, commit_slot, runs }, ballot, first);
            }
            Message::Nack { ballot, promised } => self.on_nack(ballot, promised),
            Message::Fetch { ballot, first, last } => self.on_fetch(from, ballot, first, last),
            Message::Values { ballot, entries } => self.on_values(ballot, entries),
            Message::Behind { ballot, first_available, commit_slot } => {
                self.on_behind(from, ballot, first_available, commit_slot);
            }
            Message::CatchUpRequest { first, bytes_max } => {
                self.on_catch_up_request(from, first, bytes_max);
            }
            Message::CatchUpReply { first, commit_slot, log_first, entries } => {
                self.on_catch_up_reply(from, first, commit_slot, log_first, entries);
            }
            Message::ReadIndex { id } => self.on_read_index(from, id),
            Message::ReadIndexReply { id, slot, newest } => {
                self.on_read_index_reply(id, slot, newest);
            }
            Message::CopyRequest { slot } => self.on_copy_request(from, slot),
            Message::Copies { entries } => self.on_copies(entries),
            // The replica around the core handles these.
            Message::Forward { .. }
            | Message::Fresh { .. }
            | Message::BootstrapRecord { .. }
            | Message::SnapshotRequest { .. }
            | Message::SnapshotReply { .. }
            | Message::VoteSeen { .. }
            | Message::Digest { .. }
            | Message::Goodbye { .. } => {}
        }
    }

    /// The data channel to `peer` came up in a new epoch.
    pub fn on_link_up(&mut self, now: Nanos, peer: NodeId) {
        self.advance_clock(now);
        if self.peers.get(peer).is_none() {
            return;
        }
        self.leave_quiescence();
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.on_link_up();
        }
        self.reads.forget_peer(peer);
        if let Some(progress) = self.role.leader_mut().and_then(|leader| leader.progress_mut(peer))
        {
            progress.next = None;
            progress.passive = false;
            progress.behind_reported = false;
        }
        self.ask_found_member(peer);
    }

    /// The data channel to `peer` failed. Data in flight may be lost.
    pub fn on_link_down(&mut self, now: Nanos, peer: NodeId) {
        self.advance_clock(now);
        self.leave_quiescence();
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.on_link_down();
        }
        self.reads.forget_peer(peer);
        self.catch_up.give_up(peer, self.now);
        if let Some(leader) = self.role.leader_mut() {
            if let Some(progress) = leader.progress_mut(peer) {
                progress.next = None;
                progress.passive = false;
            }
        } else if self.leader.node() == Some(peer) {
            // The leader may have failed: asks the others soon. Their pre-votes protect a leader
            // that they are still in contact with.
            self.leader.last_contact = None;
            self.election.expire_within(self.now, self.settings.heartbeat_interval);
        }
    }

    /// The next message for the control channel.
    pub fn poll_message(&mut self) -> Option<(NodeId, Message)> {
        self.outbox.poll_message()
    }

    /// The next record for the log. Append it together with [`Paxos::log_commit_slot`].
    pub fn poll_persist(&mut self) -> Option<Persist> {
        self.acceptor.poll_persist(self.commit_slot)
    }

    /// The commit slot for the log record that is being appended: every slot up to it is in earlier
    /// records.
    ///
    /// [`Paxos::commit_slot`] may cover records that are still queued. After a crash the log would
    /// then report older values in their slots as chosen.
    #[must_use]
    pub fn log_commit_slot(&self) -> Slot {
        self.acceptor.log_commit_slot()
    }

    /// The next read of the log for a peer. Answer it with [`Paxos::on_log_read`].
    pub fn poll_log_read(&mut self) -> Option<LogRead> {
        self.outbox.poll_log_read()
    }

    /// The next notice.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.outbox.poll_notice()
    }

    /// The next chosen value to apply, if it is in memory. After a restart the first values are
    /// not: the caller reads them from its log.
    #[must_use]
    pub fn next_to_apply(&self) -> Option<(Slot, &Value)> {
        if self.applied_slot >= self.commit_slot {
            return None;
        }
        let slot = self.applied_slot.next();
        self.acceptor.window.get(slot).map(|(_, value)| (slot, value))
    }

    /// The state machine has applied every slot up to `slot`.
    ///
    /// # Panics
    /// If `slot` is not known chosen, or is below an earlier one.
    pub fn on_applied(&mut self, slot: Slot) {
        requires!(
            always,
            L5,
            slot >= self.applied_slot && slot <= self.commit_slot,
            "applied ⊆ chosen"
        );
        self.applied_slot = slot;
        self.after_apply();
    }

    /// The applied slot moved: frees memory, and continues what waited for it.
    fn after_apply(&mut self) {
        let evict_all = self.settings.buggify.has(Point::EagerEviction);
        let bytes_max = if evict_all { 0 } else { self.settings.cache_bytes_max };
        let slots_max = (self.settings.window_slots_max * 4) as usize;
        self.acceptor.window.shrink(self.applied_slot, bytes_max, slots_max);
        if self.acceptor.window.bytes() > SETTLED_BYTES_MAX {
            let commits = self.peers.iter().map(|peer| peer.row.commit_slot);
            let everywhere = commits.fold(self.applied_slot, Slot::min);
            self.acceptor.window.shrink(everywhere, SETTLED_BYTES_MAX, slots_max);
        }
        self.configurations.forget_below(self.applied_slot);
        self.resume_catch_up();
        self.confirm_reads();
    }
}
