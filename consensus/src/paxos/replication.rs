//! The leader's side of phase 2. It proposes values, sends them to the followers and counts their
//! votes.

use super::leadership_transfer::LeadershipTransfer;
use super::membership::Members;
use super::outbox::Notice;
use super::read_index::Reads;
use super::reconfiguration::{Change, Readiness, ReconfigurationError};
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::buggify::Point;
use crate::role::{Adopting, Adoption, Leader, Progress, Role};
use crate::trace::{Word, trace};
use crate::{
    Ballot, Configuration, Member, Message, NodeId, Row, RowFlags, Slot, Value, ensures, requires,
};
use alloc::collections::vec_deque;
use alloc::vec::Vec;

/// Upper bound for the header of a value in a record.
const VALUE_OVERHEAD_BYTES: usize = 32;
/// The maximum number of values in one record.
const SHIPMENT_SLOTS_MAX: u64 = 1024;

/// A record to send to one follower.
#[derive(Clone, Debug)]
pub struct Shipment<'a> {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The first slot.
    pub first: Slot,
    /// The last slot, inclusive.
    pub last: Slot,
    /// The leader's commit slot.
    pub commit_slot: Slot,
    entries: vec_deque::Iter<'a, (Ballot, Value)>,
}

impl Shipment<'_> {
    /// The values, in slot order.
    pub fn values(&self) -> impl Iterator<Item = &Value> + Clone {
        self.entries.clone().map(|(_, value)| value)
    }
}

/// How far a follower is behind its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lag {
    /// The follower.
    pub node: NodeId,
    /// The number of proposed slots that the follower has not stored yet.
    pub slots: u64,
    /// How many of those slots have already been sent to the follower.
    pub in_flight: u64,
    /// Whether completed writes to the follower count as its votes (rule B1).
    pub passive: bool,
}

impl Progress {
    /// Applies a row from the follower. `counts` says whether its votes count. Returns whether the
    /// row answers a ping from this leadership.
    fn update(&mut self, row: &Row, counts: bool, ballot: Ballot, ping: u64) -> bool {
        if self.incarnation != row.incarnation {
            self.reset_votes(row.incarnation);
        }
        if counts && row.accepted_ballot == ballot {
            self.matched = self.matched.max(row.accepted_slot);
        }
        let answers = counts && row.promised <= ballot;
        if answers {
            self.pong = self.pong.max(row.pong.min(ping));
        }
        answers
    }

    /// Resumes sending after the position in `row`. Returns whether the follower needs slots below
    /// `first_available`, which it has to fetch from a log.
    fn advance_next(&mut self, row: &Row, ballot: Ballot, first_available: Slot) -> bool {
        let position = if row.accepted_ballot == ballot {
            row.accepted_slot.max(row.commit_slot)
        } else {
            row.commit_slot
        };
        let next = self.next.map_or(position.next(), |next| next.max(position.next()));
        self.next = Some(next);
        next < first_available
    }
}

/// The leader: proposes values and counts votes.
pub(super) struct Replication<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
}

impl Replication<'_> {
    /// Finishes phase 1 and takes over as leader (rule P6).
    ///
    /// The caller has fetched every value that an earlier ballot may have chosen. We propose those
    /// values again under our ballot, and fill the holes with no-ops. One more no-op follows,
    /// called the barrier. Once it commits, the commit slot covers every earlier leader's writes,
    /// and reads may start.
    pub(super) fn begin_leading(&mut self, adopting: Adopting) {
        let Adopting { ballot, chosen_through, mut plan, .. } = adopting;
        requires!(
            always,
            P6,
            ballot == self.state.acceptor.promised(),
            "a leader leads under its promise"
        );
        requires!(
            always,
            P4,
            chosen_through <= self.state.commit_slot,
            "a leader has all chosen values that were reported"
        );

        // Skip the slots in the plan that we have since learned to be chosen.
        let known = (self.state.commit_slot.0 - chosen_through.0) as usize;
        plan.drain(..known.min(plan.len()));
        let chosen_through = self.state.commit_slot;
        let barrier = Slot(chosen_through.0 + plan.len() as u64 + 1);

        trace!(self.state.settings.trace, "lead {ballot} {chosen_through} {barrier}");

        let progress = self.state.peers.iter().map(|peer| Progress {
            // Values that the follower accepted above its commit slot are sent again under our
            // ballot.
            next: peer.row_is_current.then(|| peer.row.commit_slot.next()),
            ..Progress::unknown(peer.node)
        });
        self.state.role = Role::Leader(Leader {
            ballot,
            barrier,
            next_slot: chosen_through.next(),
            bytes_in_flight: 0,
            progress: progress.collect(),
            // Ping numbers keep increasing across leaderships for as long as the process runs.
            ping: self.reads.lease.newest_ping,
            since: self.state.now,
            transfer: None,
        });
        self.reads.lease.reset();
        self.state.leader.ballot = Some(ballot);
        self.state.leader.last_contact = Some(self.state.now);

        self.state.acceptor.begin(ballot, chosen_through);
        self.state.acceptor.window.truncate(barrier);
        self.state.configurations.truncate(barrier);
        for adoption in plan {
            let value = match adoption {
                Adoption::Held { value, .. } => value,
                Adoption::Hole | Adoption::Missing { .. } => Value::noop(),
            };
            self.append(value);
        }
        let last = self.append(Value::noop());
        ensures!(
            checked,
            P6,
            last == barrier,
            "a new leader proposes a no-op after the adopted values"
        );

        self.state.membership.met_leader = true;
        self.state.refresh_peers();
        self.state.acceptor.mark();
        self.state.outbox.notify(Notice::Leading(ballot));
        self.state.peers.mark_rows_due();
        self.advance_commit();
        self.reads.retry_forwarded_reads(self.state);
    }

    /// See [`Paxos::propose`](super::Paxos::propose).
    #[inline]
    pub(super) fn propose(&mut self, value: Value) -> Option<Slot> {
        if !self.state.can_propose() {
            return None;
        }
        let slot = self.append(value);
        self.state.acceptor.mark();
        Some(slot)
    }

    /// Proposes a value for the next slot. This replica must be the leader.
    pub(super) fn append(&mut self, value: Value) -> Slot {
        self.timers.leave_quiescence(self.state);
        let Role::Leader(leader) = &mut self.state.role else {
            unreachable!("only a leader appends: the callers checked it")
        };
        let slot = leader.next_slot;
        leader.next_slot = slot.next();
        leader.bytes_in_flight += value.bytes.len();
        let ballot = leader.ballot;

        self.state.note_value(slot, &value);
        self.state.acceptor.accept(slot, value);
        ensures!(
            checked,
            P7,
            self.state.acceptor.accepted_slot() == slot
                && self.state.acceptor.accepted_ballot() == ballot,
            "a leader proposes one value per slot, in order, under its ballot"
        );
        slot
    }

    /// See [`Paxos::shipped`](super::Paxos::shipped).
    #[inline]
    pub(super) fn shipped(&mut self, peer: NodeId, last: Slot) {
        let Role::Leader(leader) = &mut self.state.role else { return };
        let ping = leader.ping;
        let Some(progress) = leader.progress_mut(peer) else { return };
        progress.next = Some(last.next());
        let Some(peer) = self.state.peers.get_mut(peer) else { return };
        peer.commit_due = false;
        // The record replaces a row, unless the row has to carry a ping. Heartbeats remain due.
        if progress.pong >= ping {
            peer.row_due = false;
        }
    }

    /// Handles a follower's row on the leader.
    pub(super) fn on_follower_row(&mut self, from: NodeId, row: Row) {
        let Some(peer) = self.state.peers.get(from) else { return };
        let counts = peer.has_valid_votes();
        let Role::Leader(leader) = &mut self.state.role else { return };
        let ballot = leader.ballot;
        let ping = leader.ping;
        if counts && row.promised > ballot {
            self.transitions().step_down("a voter promised a higher ballot");
            return;
        }

        let first_available = self.state.acceptor.window.first();
        let Some(progress) = leader.progress_mut(from) else { return };
        let answers_ping = progress.update(&row, counts, ballot, ping);
        let is_behind = progress.advance_next(&row, ballot, first_available);
        let report = is_behind && !progress.behind_reported;
        progress.behind_reported = is_behind;
        if report {
            let commit_slot = self.state.commit_slot;
            self.state.outbox.send(from, Message::Behind { ballot, first_available, commit_slot });
        }

        self.update_passive(from, &row, counts);
        if answers_ping {
            self.reads.lease.on_lease_granted(self.state, from, &row);
        }
        self.leadership_transfer().continue_transfer();
        self.advance_commit();
    }

    /// Commits every slot that a quorum of its configuration has durably accepted under the
    /// leader's ballot (rule C2).
    ///
    /// A vote covers all slots up to its own, so we only need to know how far each member has
    /// voted. The leader's own vote is treated like any other, and counts once its log is durable.
    /// A vote does not count if it comes from a different disk than the one in the configuration.
    /// We always check waiting reads too, because the answer to a ping arrives in the same row as a
    /// vote.
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.state.role else { return };
        if leader.newest_slot() == self.state.commit_slot {
            return self.reads.confirm_reads(self.state);
        }

        let (own_ballot, own_slot) = self.state.acceptor.vote();
        let own = if own_ballot == leader.ballot { own_slot } else { Slot::ZERO };
        let chosen = self.state.configurations.chosen_through(self.state.commit_slot, |member| {
            if member.node == self.state.settings.node {
                return if self.state.is_me(member) { own } else { Slot::ZERO };
            }
            let Some(progress) = leader.progress(member.node) else { return Slot::ZERO };
            let same_disk = progress.incarnation == member.incarnation;
            if same_disk { progress.matched } else { Slot::ZERO }
        });

        if chosen > self.state.commit_slot {
            requires!(always, P8, chosen < leader.next_slot, "only proposed slots are chosen");
            requires!(
                checked,
                C2,
                self.state.configurations.at(chosen).is_quorum(|member| {
                    let matched =
                        leader.progress_of(member).map_or(Slot::ZERO, |peer| peer.matched);
                    let reached = if self.state.is_me(member) { own } else { matched };
                    reached >= chosen
                }),
                "a quorum of the configuration of the newest chosen slot voted for it"
            );
            self.commit_through(chosen);
        }
        self.reads.confirm_reads(self.state);
    }

    /// Called when the leader has learned that the slots up to `chosen` are chosen.
    fn commit_through(&mut self, chosen: Slot) {
        trace!(self.state.settings.trace, "count {chosen}");
        let committed = self.state.acceptor.window.values(self.state.commit_slot.next(), chosen);
        let bytes: usize = committed.map(|value| value.bytes.len()).sum();
        let before = core::mem::replace(&mut self.state.commit_slot, chosen);
        if let Role::Leader(leader) = &mut self.state.role {
            leader.bytes_in_flight -= bytes;
            for progress in &mut leader.progress {
                progress.is_spare = progress.matched < chosen;
            }
        }
        self.timers.announce_commit(self.state, before);
        self.members().on_commit_moved();
        self.finalize_change();
        self.leadership_transfer().step_down_if_removed();
    }

    /// See [`Paxos::on_forwarded`](super::Paxos::on_forwarded).
    pub(super) fn on_forwarded(&mut self, peer: NodeId) {
        let Some(leader) = self.state.role.leader() else { return };
        let next_slot = leader.next_slot;
        if let Some(peer) = self.state.peers.get_mut(peer) {
            peer.awaited_slot = next_slot;
        }
    }

    pub(super) fn leadership_transfer(&mut self) -> LeadershipTransfer<'_> {
        LeadershipTransfer { state: self.state, timers: self.timers, reads: self.reads }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn readiness(&self) -> Readiness<'_> {
        Readiness { state: self.state }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}

impl State {
    /// Whether [`Paxos::propose`](super::Paxos::propose) would accept a value now. A leader refuses
    /// values while its barrier is not chosen yet, its window is full, or it is transferring
    /// leadership. Try again after the next commit.
    ///
    /// We wait for the barrier because each slot survives a leader change independently of the
    /// others. If a value could follow a barrier that is still open, a later leader could keep that
    /// value but overwrite the barrier, and nothing in the log would show where the leadership
    /// changed (rules P6, S11).
    #[must_use]
    pub fn can_propose(&self) -> bool {
        self.role.leader().is_some_and(|leader| {
            let in_flight = leader.next_slot.0 - self.commit_slot.0 - 1;
            let is_closing = leader.transfer.is_some_and(|transfer| transfer.closing);
            !is_closing
                && leader.barrier <= self.commit_slot
                && in_flight < self.settings.window_slots_max
                && leader.bytes_in_flight < self.settings.window_bytes_max
        })
    }

    /// Returns the next record for `peer`, or `None` if nothing is due. The record has about
    /// `bytes_max` of payload, but always at least one value. After sending it, call
    /// [`Paxos::shipped`](super::Paxos::shipped).
    #[inline(always)]
    #[must_use]
    pub fn next_shipment(&self, peer: NodeId, bytes_max: usize) -> Option<Shipment<'_>> {
        let leader = self.role.leader()?;
        let first = leader.progress(peer)?.next?;
        let window = &self.acceptor.window;
        if first < window.first() || first > window.last() {
            return None;
        }

        let end = window.last().min(Slot(first.0 + SHIPMENT_SLOTS_MAX - 1));
        let mut last = first;
        let mut bytes = 0;
        for value in window.values(first, end) {
            bytes += value.bytes.len() + VALUE_OVERHEAD_BYTES;
            if last > first && bytes > bytes_max {
                break;
            }
            last = last.next();
        }
        let last = last.previous();

        let ballot = leader.ballot;
        let commit_slot = self.commit_slot;

        let last = if self.settings.buggify.has(Point::ShortShipment) { first } else { last };
        let entries = window.range(first, last);
        Some(Shipment { ballot, first, last, commit_slot, entries })
    }

    /// Whether records for `peer` may be held back and batched until its next commit notice (rule
    /// L2). This is the case if the last quorum did not need its vote, and none of its clients is
    /// waiting.
    #[must_use]
    pub fn may_delay_shipment(&self, peer: NodeId) -> bool {
        let (Some(leader), Some(state)) = (self.role.leader(), self.peers.get(peer)) else {
            return false;
        };
        leader.transfer.is_none()
            && leader.progress(peer).is_some_and(|progress| progress.is_spare)
            && state.awaits_commit_notice()
            && state.awaited_slot <= self.commit_slot
    }

    /// Whether this replica is the leader and gets `peer`'s votes in the form of completed writes
    /// (rule B8). A leader that is not configured for passive followers gets no completions,
    /// whatever its peers offer.
    pub(super) fn counts_writes_to(&self, peer: NodeId) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        leader.progress(peer).is_some_and(|progress| progress.passive && !progress.behind_reported)
            && self.peers.get(peer).is_some_and(|peer| peer.written.0 == leader.ballot)
    }

    /// The last slot of this replica's durable vote.
    #[must_use]
    pub fn durable_slot(&self) -> Slot {
        self.acceptor.vote().1
    }

    /// Returns the newest slot that was sent to any follower, and the newest slot that any follower
    /// has voted for. Both are zero unless this replica is the leader.
    #[must_use]
    pub fn fastest_follower(&self) -> (Slot, Slot) {
        let followers = self.role.leader().into_iter().flat_map(|leader| &leader.progress);
        followers.fold((Slot::ZERO, Slot::ZERO), |(sent, voted), progress| {
            (sent.max(progress.next.unwrap_or(Slot::ZERO).previous()), voted.max(progress.matched))
        })
    }

    /// The newest slot that `node` has stored, either because it voted for the slot or because it
    /// learned that the slot is chosen. Never use this to count votes.
    ///
    /// Votes alone don't show whether a follower has caught up. A follower doesn't vote for the
    /// slots that it learns by catching up, and an idle cluster proposes nothing new to vote on.
    pub(super) fn replicated_slot(&self, node: NodeId) -> Slot {
        let progress = self.role.leader().and_then(|leader| leader.progress(node));
        let voted = progress.map_or(Slot::ZERO, |progress| progress.matched);
        // A follower's commit slot can run ahead of its disk, but its accepted slot is durable.
        let learned = self.peers.get(node).map(|it| it.row.commit_slot.min(it.row.accepted_slot));
        voted.max(learned.unwrap_or_default())
    }

    /// How far each follower is behind. Empty unless this replica is the leader.
    #[must_use]
    pub fn lags(&self) -> Vec<Lag> {
        let Some(leader) = self.role.leader() else { return Vec::new() };
        let newest = leader.newest_slot();
        let lag = |progress: &Progress| {
            let sent = progress.next.unwrap_or(Slot::ZERO).previous();
            let replicated = self.replicated_slot(progress.node);
            Lag {
                node: progress.node,
                slots: newest.0.saturating_sub(replicated.0),
                in_flight: sent.0.saturating_sub(replicated.0),
                passive: progress.passive,
            }
        };
        leader.progress.iter().map(lag).collect()
    }
}

/// Support for passive followers, whose vote is the completion of a write to their ring (rules B1
/// to B8).
///
/// The safety argument is in `docs/internals/design.md`. The follower's rows allow the leader to
/// count completed writes. [`Fence`](crate::fence::Fence) protects the promise.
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

    /// Updates whether `peer` is passive, based on its new row. `counts` says whether its votes
    /// count.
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
        let Role::Leader(leader) = &mut self.state.role else { return false };
        if ballot != leader.ballot {
            return false;
        }
        let last = leader.newest_slot();
        let Some(progress) = leader.progress_mut(peer) else { return false };
        if !progress.passive || slot <= progress.matched {
            return false;
        }
        requires!(always, B1, slot <= last, "only proposed slots are written");
        progress.matched = slot;
        let member = Member { node: peer, incarnation: progress.incarnation };
        trace!(self.state.settings.trace, "written {} {ballot} {slot}", Word(&member));
        true
    }
}

impl Replication<'_> {
    /// See [`Paxos::check_configuration`](super::Paxos::check_configuration).
    pub(super) fn check_configuration(
        &self,
        change: &Change,
    ) -> Result<Configuration, ReconfigurationError> {
        let Role::Leader(leader) = &self.state.role else {
            return Err(ReconfigurationError::NotLeader);
        };
        let latest = self.state.configurations.latest();
        if self.state.commit_slot < leader.barrier {
            return Err(ReconfigurationError::LeaderNotReady);
        }
        if !self.state.configurations.is_final(self.state.commit_slot) {
            return Err(ReconfigurationError::InProgress { id: latest.id });
        }

        let next = self.readiness().configuration_after(latest, change);
        next.check().map_err(ReconfigurationError::Invalid)?;
        let keeps_voters = next.voters == latest.voters;
        if keeps_voters && next.learners == latest.learners && next.addresses == latest.addresses {
            return Err(ReconfigurationError::Unchanged);
        }
        if !keeps_voters {
            self.readiness().check_ready(latest, &next)?;
        }
        Ok(next)
    }

    /// See [`Paxos::propose_configuration`](super::Paxos::propose_configuration).
    pub(super) fn propose_configuration(
        &mut self,
        change: &Change,
    ) -> Result<Slot, ReconfigurationError> {
        let next = self.check_configuration(change)?;
        let latest = self.state.configurations.latest();
        requires!(
            checked,
            C4,
            latest.finalized && self.state.configurations.latest_slot() <= self.state.commit_slot,
            "a change begins after the previous one is finalized and chosen"
        );
        let slot = self.append(next.to_value());
        self.state.acceptor.mark();
        self.advance_commit();
        Ok(slot)
    }

    /// Once the newest configuration is chosen, records in the log that the change is final (rule
    /// C7).
    pub(super) fn finalize_change(&mut self) {
        let latest = self.state.configurations.latest();
        let chosen = self.state.configurations.latest_slot() <= self.state.commit_slot;
        if latest.finalized || !chosen {
            return;
        }
        requires!(
            checked,
            C7,
            self.state.configurations.latest_slot() <= self.state.commit_slot,
            "a change is finalized after its configuration is chosen"
        );
        let change_slot = self.state.configurations.latest_slot();
        let finalized = Configuration { finalized: true, change_slot, ..latest.clone() };
        self.append(finalized.to_value());
        self.state.acceptor.mark();
    }

    /// Activates the newest protocol version that all members support, if that is due (rule V2).
    pub(super) fn raise_protocol(&mut self) {
        // A release that cannot apply the log must not take away the rollback.
        let has_applied = matches!(&self.state.role, Role::Leader(leader) if self.state.applied_slot >= leader.barrier);
        if has_applied
            && self.may_change_version()
            && let latest = self.state.configurations.latest()
            && let Some(protocol) = self.state.protocol_to_activate(latest.application_version)
        {
            self.propose_versions(Configuration { protocol, ..latest.clone() });
        }
    }

    /// See [`Paxos::propose_activation`](super::Paxos::propose_activation).
    pub(super) fn propose_activation(&mut self, version: u32) -> Option<Slot> {
        let latest = self.state.configurations.latest();
        if version <= latest.application_version
            || !self.may_change_version()
            || self.state.check_activation(version).is_err()
        {
            return None;
        }
        // The new version may emit events from its first slot on, so it needs the protocol too.
        let protocol = self.state.protocol_to_activate(version).unwrap_or(latest.protocol);
        let next = Configuration { application_version: version, protocol, ..latest.clone() };
        Some(self.propose_versions(next))
    }

    /// Whether this replica leads, and may propose a new configuration now (rule C4).
    fn may_change_version(&self) -> bool {
        let Role::Leader(leader) = &self.state.role else { return false };
        self.state.configurations.is_final(self.state.commit_slot)
            && self.state.commit_slot >= leader.barrier
            && leader.transfer.is_none()
    }

    /// Proposes the latest configuration with new versions. The voters stay the same, so it is
    /// already finalized.
    fn propose_versions(&mut self, mut next: Configuration) -> Slot {
        next.id += 1;
        next.is_unversioned &=
            next.application_version == 1 && next.protocol < crate::PROTOCOL_NAMED_DATA;
        let slot = self.append(next.to_value());
        self.state.acceptor.mark();
        self.advance_commit();
        slot
    }
}
