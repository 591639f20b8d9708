//! Repairs a corrupt log, so that the replica can vote again (rule A10).
//!
//! If a replica's log has lost acknowledged records, the replica starts with only the entries
//! before the first lost one, and follows the leader without voting (rule A8). It then rebuilds its
//! window (the recent entries that it keeps in memory) in slot order. Intact entries come from its
//! own log. A lost entry comes from a peer, either as a chosen value through catch-up, or as a copy
//! of an entry whose ballot is at least as high as the lost entry's.
//!
//! None of this needs a leader, so replicas can repair each other even if all their logs are
//! corrupt (Alagappan and others, "Protocol-Aware Recovery for Consensus-Based Storage", FAST
//! 2018). A leader is only needed if the end of the log is lost, or if no peer has a copy. In that
//! case the leader tells the replica the highest slot that it might have voted for.
//!
//! The safety argument is in `docs/internals/design.md`.
//!
//! A passive follower (whose leader counts completed writes as votes) recovers the same way after
//! its NIC is reset. The reset can destroy writes that were already counted, which amounts to
//! losing the end of the log (rule B9). The entries in the follower's own log are still there, so
//! its votes still count, and a leader can repair all of its followers at once. Until it is
//! repaired, the follower ignores all candidates except the leader that sent the lost writes,
//! because that leader still has them all. Without this exception, no new leader could ever be
//! elected if the old one stepped down while a majority's NICs were being reset.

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

/// Rebuilds the window from a corrupt log.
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
            // After a second reset, the candidate must cover both losses. If the writer is the
            // same, keeping the earlier ballot requires exactly that. If there were two writers,
            // neither is sure to have everything.
            let doubted = match &self.state.eligibility.repair {
                Some(earlier) => {
                    earlier.lost_writes_ballot.filter(|ballot| ballot.node == promised.node)
                }
                None => Some(promised),
            };
            // A leader's answer to an earlier query may predate these writes, so the repair starts
            // over.
            self.begin(Repair { last: None, commit_slot: Slot::ZERO, lost: Vec::new() }, doubted);
            self.timers.leave_quiescence(self.state);
        }
    }

    fn begin(&mut self, log: Repair, doubted: Option<Ballot>) {
        self.state.eligibility.repair = Some(RepairState {
            log,
            promise_at_start: self.state.acceptor.promised(),
            lost_writes_ballot: doubted,
            missing_slot: Slot::ZERO,
            leader_newest_slot: None,
            queried_leader: None,
            query_ticket: None,
            final_persist: None,
        });
    }

    /// See [`Paxos::on_salvaged`](super::Paxos::on_salvaged).
    pub(super) fn on_salvaged(&mut self, entries: Vec<Entry>) {
        let Some(repair) = &mut self.state.eligibility.repair else { return };
        if entries.is_empty() {
            repair.missing_slot = self.state.acceptor.window.last().next();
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
            repair.leader_newest_slot.is_some_and(|newest| newest <= self.state.commit_slot);
        if has_all_entries || has_all_proposals {
            let number = *repair.final_persist.get_or_insert(self.state.acceptor.emitted());
            if number <= self.state.acceptor.durable_through() {
                self.finish_repair();
            }
            return;
        }

        if repair.missing_slot == last.next() && repair.log.last.is_some() {
            for peer in self.state.peers.iter().filter(|peer| peer.linked) {
                self.state
                    .outbox
                    .send(peer.node, Message::CopyRequest { slot: repair.missing_slot });
            }
        }
        self.ask_leader_for_newest_slot();
    }

    /// Advances the commit slot once the window has reached slots that the log had marked as
    /// chosen.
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

    /// We ask every new leader, because the slots that an earlier leader proposed may never be
    /// chosen.
    fn ask_leader_for_newest_slot(&mut self) {
        let leader = self.state.leader.ballot;
        let Some(repair) = &self.state.eligibility.repair else { return };
        let mut ticket = repair.query_ticket;
        if leader.is_some() && leader != repair.queried_leader {
            self.timers.leave_quiescence(self.state);
            ticket = Some(self.reads.add_read(self.state));
        }
        if let Some(repair) = &mut self.state.eligibility.repair {
            repair.queried_leader = leader.or(repair.queried_leader);
            repair.query_ticket = ticket;
        }
        if ticket.is_some() {
            self.reads.start_reads(self.state);
        }
    }

    /// Answers a peer that has lost its entry for `slot`. If we know that the slot is chosen, the
    /// peer gets it through catch-up instead.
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

    /// Whether a peer's `entry` may replace the next entry that our log has lost.
    fn replaces_lost_entry(&self, entry: &Entry) -> bool {
        let Some(repair) = &self.state.eligibility.repair else { return false };
        // A finalizing entry only proves something about the entries below it (rule C7) in a log
        // that accepted it in order. A copy must be at least as new as the lost entry, or a promise
        // would report less than this replica has voted for. It must not be above our own promise,
        // because no acceptor holds an entry under a ballot that it has not promised.
        entry.slot == repair.missing_slot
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

    /// Whether a leader may have counted writes as our votes that we never received (rule B9).
    #[must_use]
    pub fn has_writes_in_doubt(&self) -> bool {
        self.is_repairing() && self.eligibility.state_intact
    }

    /// Whether a promise from this replica would report all of its votes (rules A8 and B9).
    pub(super) fn knows_all_votes(&self) -> bool {
        self.has_valid_votes() && !self.is_repairing()
    }

    /// Returns the lowest ballot for which our promise to `candidate` may be missing votes, or
    /// [`Ballot::ZERO`] if none are missing. Returns `None` if we must not answer that candidate at
    /// all (rules A8 and B9).
    pub(super) fn doubt_towards(&self, candidate: NodeId) -> Option<Ballot> {
        let doubted = match &self.eligibility.repair {
            Some(repair) => repair.lost_writes_ballot.filter(|ballot| ballot.node == candidate)?,
            None => Ballot::ZERO,
        };
        self.has_valid_votes().then_some(doubted)
    }

    /// Whether this candidate's own promise reports every vote that may be missing from a promise
    /// with this `doubted` ballot.
    ///
    /// A leader ships an entry before it is durable, so only the process that proposed it is sure
    /// to have it. Followers cannot tell that the leader has restarted, so they keep sending it
    /// such promises, and it must ignore them.
    pub(super) fn has_all_proposals_since(&self, doubted: Ballot) -> bool {
        doubted == Ballot::ZERO || self.eligibility.first_ballot.is_some_and(|it| it <= doubted)
    }

    /// The slot from which the repair needs entries from this replica's own log. Answer with
    /// [`Paxos::on_salvaged`](super::Paxos::on_salvaged) before any other event.
    #[must_use]
    pub fn next_to_salvage(&self) -> Option<Slot> {
        let repair = self.eligibility.repair.as_ref().filter(|_| !self.has_writes_in_doubt())?;
        let next = self.acceptor.window.last().next();
        // As in a catch-up, memory is limited while the state machine lags.
        let is_full = self.acceptor.window.bytes() > self.settings.cache_bytes_max
            && self.applied_slot < self.commit_slot;
        (next != repair.missing_slot && !is_full && !self.eligibility.log_failed).then_some(next)
    }

    /// Called when the leader has released the reads up to ticket `through`, and told us that it
    /// has proposed the slots up to `newest`.
    pub(super) fn on_newest_slot_known(&mut self, through: u64, newest: Slot) {
        if let Some(repair) = &mut self.eligibility.repair
            && repair.query_ticket.is_some_and(|ticket| through >= ticket)
        {
            repair.query_ticket = None;
            // Every answer was given after the loss, so any one of them bounds the lost votes. We
            // keep the lowest, which lets the repair finish soonest, even while a busy leader keeps
            // proposing.
            repair.leader_newest_slot =
                Some(repair.leader_newest_slot.map_or(newest, |slot| slot.min(newest)));
        }
    }
}
