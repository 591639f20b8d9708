//! Learns chosen values that arrive through catch-up or a checkpoint, rather than in the leader's
//! records.

use super::adoption::Adopter;
use super::catch_up::CatchUp;
use super::membership::Members;
use super::read_index::Reads;
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::buggify::Point;
use crate::fence::{Fence, HeldEvent};
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::{Ballot, Entry, NodeId, Slot};
use alloc::vec::Vec;

/// Once the window exceeds this size, we evict values that all peers have committed. Their memory
/// is then reused while it is still in the CPU cache.
const SETTLED_BYTES_MAX: usize = 1 << 20;

/// Learns chosen values that did not come in a leader's records.
pub(super) struct Learner<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
    pub(super) fence: &'a mut Fence,
}

impl Learner<'_> {
    /// Handles chosen entries from a peer whose log begins at `log_first`.
    ///
    /// We promise their highest ballot before we learn them (rule L7). The rest of this function
    /// decides whom to ask next. If we asked the peer for the next slot and got nothing, we note
    /// that it does not have that slot. A candidate that is fetching chosen values restarts its
    /// election timer for as long as they keep arriving.
    pub(super) fn on_catch_up_reply(
        &mut self,
        from: NodeId,
        first: Slot,
        commit_slot: Slot,
        log_first: Slot,
        entries: Vec<Entry>,
    ) {
        if self.state.eligibility.log_failed || matches!(self.state.role, Role::Leader(_)) {
            return;
        }
        let newest = entries.iter().map(|entry| entry.ballot).max().unwrap_or_default();
        if !self.promise_learned_ballot(newest) {
            return;
        }

        let before = self.state.commit_slot;
        let bytes = entries.iter().map(|entry| entry.value.bytes.len()).sum();
        self.learn_entries(entries);
        let advanced = self.state.commit_slot > before;

        self.catch_up.raise_target(self.state.now, self.state.commit_slot, commit_slot);
        if let Some(peer) = self.state.peers.get_mut(from) {
            peer.log_first = log_first;
        }
        let answers_next = first == before.next();
        if !advanced && answers_next {
            self.state.note_lacking(from, first);
        }
        if self.catch_up.awaits(from, first) {
            if advanced {
                self.catch_up.on_values(bytes, self.state.now);
            }
            let is_useful = advanced || answers_next && log_first <= first;
            self.catch_up.continue_catch_up(self.state, from, advanced, is_useful);
        }

        if let Role::Adopting(_) = self.state.role {
            if advanced {
                self.timers.restart_election_timer(self.state);
            }
            self.adopter().continue_adoption();
        }
    }

    /// Promises the ballot of the values that this replica is about to learn (rule L7). Returns
    /// `false` if the promise has to wait for the fence, in which case the values are requested
    /// again.
    ///
    /// Without this promise, a replica could know about a membership change and yet campaign below
    /// the ballot that chose it. The new members may never have promised that ballot, so the
    /// replica could win. Entries that the higher ballot left open would then later replace what it
    /// commits.
    pub(super) fn promise_learned_ballot(&mut self, ballot: Ballot) -> bool {
        if ballot <= self.state.acceptor.promised() {
            return true;
        }
        let Some(cleared) = self.fence.clear(|| HeldEvent::Learned { ballot }) else {
            return false;
        };
        self.state.acceptor.promise(ballot, cleared);
        self.timers.election.observe_round(ballot.round);
        if self.state.leader.ballot.is_none_or(|followed| followed < ballot) {
            self.transitions().step_down("a value was chosen under a higher ballot");
        }
        true
    }

    /// Stores chosen values that continue the committed slots.
    fn learn_entries(&mut self, entries: Vec<Entry>) {
        let before = self.state.commit_slot;
        for mut entry in entries {
            if entry.slot != self.state.commit_slot.next() {
                continue;
            }
            let told = entry.ballot;
            // The chosen value may already be stored under a higher ballot, which must not
            // decrease.
            if let Some((held, _)) = self.state.acceptor.window.get(entry.slot) {
                entry.ballot = entry.ballot.max(*held);
            }
            self.state.commit_slot = entry.slot;
            self.state.note_value(entry.slot, &entry.value);
            trace!(self.state.settings.trace, "learn {} {told}", Word(&entry));
            self.state.acceptor.learn(entry);
        }

        if self.state.commit_slot > before {
            self.on_values_learned();
        }
    }

    /// Called when the commit slot has advanced over values that did not come in a leader's
    /// records.
    pub(super) fn on_values_learned(&mut self) {
        self.state.acceptor.chosen_through(self.state.commit_slot);
        self.state.acceptor.mark();
        self.members().on_commit_moved();
        self.catch_up.note_progress(self.state.now);
        self.state.peers.mark_rows_due();
    }

    /// Called when the applied slot has moved. Frees memory, and resumes whatever was waiting for
    /// it.
    pub(super) fn after_apply(&mut self) {
        let evict_all = self.state.settings.buggify.has(Point::EagerEviction);
        let bytes_max = if evict_all { 0 } else { self.state.settings.cache_bytes_max };
        let slots_max = (self.state.settings.window_slots_max * 4) as usize;
        self.state.acceptor.window.shrink(self.state.applied_slot, bytes_max, slots_max);
        if self.state.acceptor.window.bytes() > SETTLED_BYTES_MAX {
            let commits = self.state.peers.iter().map(|peer| peer.row.commit_slot);
            let everywhere = commits.fold(self.state.applied_slot, Slot::min);
            self.state.acceptor.window.shrink(everywhere, SETTLED_BYTES_MAX, slots_max);
        }
        self.state.configurations.forget_below(self.state.applied_slot);
        self.catch_up.resume_catch_up(self.state);
        self.reads.confirm_reads(self.state);
    }

    pub(super) fn adopter(&mut self) -> Adopter<'_> {
        Adopter {
            state: self.state,
            timers: self.timers,
            reads: self.reads,
            catch_up: self.catch_up,
        }
    }

    pub(super) fn members(&mut self) -> Members<'_> {
        Members { state: self.state, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}
