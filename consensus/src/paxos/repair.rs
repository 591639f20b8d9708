//! Repair of a damaged log: how a replica regains its vote (rule A10).
//!
//! A replica whose log lost acknowledged records starts below the first of them, and follows
//! without a vote (rule A8). It then rebuilds its window in slot order. Intact entries come from
//! its own log. A lost one comes from a peer: as a chosen value by catch-up, or as the copy of an
//! entry whose ballot is not below that of the lost one. None of this needs a leader, so replicas
//! that are all damaged repair each other (Alagappan and others, "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018). A leader is needed only if the end of the log is lost, or
//! if no peer has a copy. The leader then provides an upper bound on what the replica can have
//! voted for.
//!
//! The argument is in `docs/decisions/0019-a-repaired-log-votes-again.md`.
//!
//! A passive follower whose card was reset has lost the end of its log in the same sense (rule B9),
//! and takes the same way back. Its own entries are all there, so its votes still count, and a
//! leader can cure all of its followers at once. It answers no candidate but the one whose writes
//! it has lost, which has them all. Without that exception, a leader that steps down while the
//! cards of a majority are reset could never be followed by another.

use super::catch_up::CatchUp;
use super::learner::Learner;
use super::outbox::Notice;
use super::read_index::Reads;
use super::state::{Repair, RepairState, State};
use super::timers::Timers;
use crate::fence::Fence;
use crate::trace::{Word, trace};
use crate::{Ballot, Entry, Message, NodeId, Slot, ValueKind};
use alloc::vec::Vec;

/// Rebuilds the window of a damaged log.
pub(super) struct Repairer<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Repairer<'_> {
    /// See [`Paxos::repair`](super::Paxos::repair).
    pub(super) fn repair(&mut self, log: Repair) {
        if self.state.eligibility.state_intact {
            return;
        }
        let last = log.last.map_or(-1, |last| last.0 as i64);
        trace!(
            self.state.settings.trace,
            "damage {last} {} {}",
            log.commit_slot,
            Word(&log.lost[..])
        );
        self.begin(log, None);
    }

    /// See [`Paxos::on_writes_lost`](super::Paxos::on_writes_lost).
    pub(super) fn on_writes_lost(&mut self) {
        trace!(self.state.settings.trace, "writes_lost");
        if self.state.eligibility.state_intact {
            let promised = self.state.acceptor.promised();
            // After a second reset the candidate must cover both losses. The earlier ballot asks
            // for that if the writer is the same. Of two writers, neither is sure to have it all.
            let doubted = match &self.state.eligibility.repair {
                Some(earlier) => earlier.doubted.filter(|ballot| ballot.node == promised.node),
                None => Some(promised),
            };
            // An answer to an earlier question may predate these writes, so the repair starts anew.
            self.begin(Repair { last: None, commit_slot: Slot::ZERO, lost: Vec::new() }, doubted);
            self.timers.leave_quiescence(self.state);
        }
    }

    fn begin(&mut self, log: Repair, doubted: Option<Ballot>) {
        self.state.eligibility.repair = Some(RepairState {
            log,
            promised: self.state.acceptor.promised(),
            doubted,
            hole: Slot::ZERO,
            proposed: None,
            asked: None,
            ticket: None,
            complete_with: None,
        });
    }

    /// See [`Paxos::on_salvaged`](super::Paxos::on_salvaged).
    pub(super) fn on_salvaged(&mut self, entries: Vec<Entry>) {
        let Some(repair) = &mut self.state.eligibility.repair else { return };
        if entries.is_empty() {
            repair.hole = self.state.acceptor.window.last().next();
        }
        for Entry { slot, ballot, value } in entries {
            self.state.note_value(slot, &value);
            self.state.acceptor.window.put(slot, ballot, value);
        }
        self.continue_repair();
    }

    pub(super) fn continue_repair(&mut self) {
        if !self.state.is_repairing() || self.state.eligibility.log_failed {
            return;
        }
        self.recall_commit_slot();

        let last = self.state.acceptor.window.last();
        let Some(repair) = &mut self.state.eligibility.repair else { return };
        let has_all_entries = repair.log.last.is_some_and(|highest| highest <= last);
        let has_all_proposals =
            repair.proposed.is_some_and(|newest| newest <= self.state.commit_slot);
        if has_all_entries || has_all_proposals {
            let number = *repair.complete_with.get_or_insert(self.state.acceptor.emitted());
            if number <= self.state.acceptor.durable_through() {
                self.finish_repair();
            }
            return;
        }

        if repair.hole == last.next() && repair.log.last.is_some() {
            for peer in self.state.peers.iter().filter(|peer| peer.linked) {
                self.state.outbox.send(peer.node, Message::CopyRequest { slot: repair.hole });
            }
        }
        self.ask_leader_for_newest_slot();
    }

    /// The window has reached slots that the log had marked as chosen.
    fn recall_commit_slot(&mut self) {
        let Some(repair) = &self.state.eligibility.repair else { return };
        let known = repair.log.commit_slot.min(self.state.acceptor.window.last());
        if known > self.state.commit_slot {
            trace!(self.state.settings.trace, "recall {known}");
            self.state.commit_slot = known;
            self.learner().on_values_learned();
        }
    }

    fn finish_repair(&mut self) {
        trace!(self.state.settings.trace, "repaired");
        self.state.eligibility.repair = None;
        if !core::mem::replace(&mut self.state.eligibility.state_intact, true) {
            self.state.outbox.notify(Notice::LogRepaired);
        }
        self.timers.restart_election_timer(self.state);
        self.state.peers.mark_rows_due();
    }

    /// Each leader is asked: the slots that an earlier one proposed may never be chosen.
    fn ask_leader_for_newest_slot(&mut self) {
        let leader = self.state.leader.ballot;
        let Some(repair) = &self.state.eligibility.repair else { return };
        let mut ticket = repair.ticket;
        if leader.is_some() && leader != repair.asked {
            self.timers.leave_quiescence(self.state);
            ticket = Some(self.reads.add_read(self.state));
        }
        if let Some(repair) = &mut self.state.eligibility.repair {
            repair.asked = leader.or(repair.asked);
            repair.ticket = ticket;
        }
        if ticket.is_some() {
            self.reads.start_reads(self.state);
        }
    }

    /// A peer has lost the entry of `slot`. If that is known chosen here, the peer catches up.
    pub(super) fn on_copy_request(&mut self, from: NodeId, slot: Slot) {
        if slot <= self.state.commit_slot {
            return;
        }
        let entries = self.state.acceptor.window.entries(slot, slot, 0);
        if !entries.is_empty() {
            trace!(self.state.settings.trace, "offer {}", Word(&entries[..]));
            self.state.outbox.send(from, Message::Copies { entries });
        }
    }

    pub(super) fn on_copies(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.replaces_lost_entry(&entry) {
                self.state.note_value(entry.slot, &entry.value);
                trace!(self.state.settings.trace, "copy {}", Word(&entry));
                self.state.acceptor.learn(entry);
            }
        }
    }

    /// Whether a peer's `entry` may stand for the next one that the log has lost.
    fn replaces_lost_entry(&self, entry: &Entry) -> bool {
        let Some(repair) = &self.state.eligibility.repair else { return false };
        // A finalizing entry is evidence about the entries below it (rule C7) only in a log that
        // accepted it in order. A copy must be at least as new as the lost entry, or a promise
        // would report less than this replica has voted for. It must not be above the own promise,
        // since no acceptor holds an entry under a ballot that it has not promised.
        entry.slot == repair.hole
            && entry.slot == self.state.acceptor.window.last().next()
            && (repair.lost_ballot(entry.slot)..=self.state.acceptor.promised())
                .contains(&entry.ballot)
            && matches!(entry.value.kind, ValueKind::Noop | ValueKind::Commands)
            && !self.state.eligibility.log_failed
    }

    pub(super) fn learner(&mut self) -> Learner<'_> {
        Learner {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
            fence: self.fence,
        }
    }
}

impl State {
    /// Whether this replica will take part in elections again when its log is repaired.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        self.eligibility.repair.is_some()
    }

    /// Whether a leader may have counted writes as votes that this replica lacks (rule B9).
    #[must_use]
    pub fn has_writes_in_doubt(&self) -> bool {
        self.is_repairing() && self.eligibility.state_intact
    }

    /// Whether a promise of this replica would report all of its votes (rules A8 and B9).
    pub(super) fn knows_all_votes(&self) -> bool {
        self.has_valid_votes() && !self.is_repairing()
    }

    /// The ballot from which on a promise to `candidate` may lack votes, or [`Ballot::ZERO`] if it
    /// lacks none. `None` if this replica must not answer that candidate (rules A8 and B9).
    pub(super) fn doubt_towards(&self, candidate: NodeId) -> Option<Ballot> {
        let doubted = match &self.eligibility.repair {
            Some(repair) => repair.doubted.filter(|ballot| ballot.node == candidate)?,
            None => Ballot::ZERO,
        };
        self.has_valid_votes().then_some(doubted)
    }

    /// Whether the own promise of this candidate reports all that a promise with this doubt lacks.
    /// A leader ships an entry before it is durable, so only its process is sure to have it.
    /// Followers cannot see a restart, and keep promising to a leader that must then ignore them.
    pub(super) fn has_all_proposals_since(&self, doubted: Ballot) -> bool {
        doubted == Ballot::ZERO || self.eligibility.first_ballot.is_some_and(|it| it <= doubted)
    }

    /// The slot from which a repair needs the entries of this replica's own log. Answer with
    /// [`Paxos::on_salvaged`](super::Paxos::on_salvaged) before any other event.
    #[must_use]
    pub fn next_to_salvage(&self) -> Option<Slot> {
        let repair = self.eligibility.repair.as_ref().filter(|_| !self.has_writes_in_doubt())?;
        let next = self.acceptor.window.last().next();
        // As in a catch-up, memory is limited while the state machine lags.
        let is_full = self.acceptor.window.bytes() > self.settings.cache_bytes_max
            && self.applied_slot < self.commit_slot;
        (next != repair.hole && !is_full && !self.eligibility.log_failed).then_some(next)
    }

    /// The leader released the reads up to the ticket `through`, and has proposed the slots up to
    /// `newest`.
    pub(super) fn on_newest_slot_known(&mut self, through: u64, newest: Slot) {
        if let Some(repair) = &mut self.eligibility.repair
            && repair.ticket.is_some_and(|ticket| through >= ticket)
        {
            repair.ticket = None;
            // Each answer was given after the loss, so each alone bounds the lost votes. The lowest
            // one ends the repair first, also while a busy leader keeps proposing.
            repair.proposed = Some(repair.proposed.map_or(newest, |slot| slot.min(newest)));
        }
    }
}
