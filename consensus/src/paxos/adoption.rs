//! Adoption, the last step of an election. Once a candidate has a quorum of promises, it fetches
//! every value that may already have been chosen, so that it can propose it again.

use super::catch_up::CatchUp;
use super::read_index::Reads;
use super::replication::Replication;
use super::state::State;
use super::timers::Timers;
use super::transitions::Transitions;
use crate::buggify::Point;
use crate::role::{Adopting, Adoption, Candidate, ReceivedPromise, Role};
use crate::trace::{Word, trace};
use crate::{
    Ballot, Configuration, Configurations, Entry, Member, Message, NodeId, Slot, ValueKind,
    requires,
};
use alloc::vec::Vec;

/// Payload bytes per reply to a candidate.
const VALUES_BYTES_MAX: usize = 1 << 20;

/// Values to request from one replica.
struct Fetch {
    holder: NodeId,
    first: Slot,
    last: Slot,
}

impl Adopting {
    /// The next run of consecutive missing values above `commit_slot` that a single replica holds.
    fn next_fetch(&self, commit_slot: Slot) -> Option<Fetch> {
        let known = self.known_slots(commit_slot);
        let missing = self.plan.iter().enumerate().skip(known).find_map(|(index, adoption)| {
            let Adoption::Missing { holder, .. } = adoption else { return None };
            Some((index, *holder))
        });
        let (index, holder) = missing?;

        let is_held_there = |adoption: &&Adoption| match adoption {
            Adoption::Missing { holder: other, .. } => *other == holder,
            _ => false,
        };
        let count = self.plan[index..].iter().take_while(is_held_there).count() as u64;
        let first = Slot(self.chosen_through.0 + 1 + index as u64);
        Some(Fetch { holder, first, last: Slot(first.0 + count - 1) })
    }

    /// How many slots at the front of the plan we have learned to be chosen since making it.
    pub(super) fn known_slots(&self, commit_slot: Slot) -> usize {
        (commit_slot.0 - self.chosen_through.0) as usize
    }

    /// The value for `slot`, if it was fetched under `accepted` or a higher ballot.
    fn fetched(&self, slot: Slot, accepted: Ballot) -> Option<Adoption> {
        let index = slot.0.checked_sub(self.chosen_through.0 + 1)?;
        match self.plan.get(index as usize)? {
            Adoption::Held { ballot, value } if *ballot >= accepted => {
                Some(Adoption::Held { ballot: *ballot, value: value.clone() })
            }
            _ => None,
        }
    }
}

/// For each slot above `chosen_through`, returns the highest reported ballot and a replica that
/// reported it. Slots that nobody reported get ballot zero.
fn newest_reports(
    promises: &[ReceivedPromise],
    chosen_through: Slot,
    own: NodeId,
) -> Vec<(Ballot, NodeId)> {
    let mut best: Vec<(Ballot, NodeId)> = Vec::new();
    for promise in promises {
        let node = promise.member.node;
        for run in &promise.runs {
            let first = run.first.max(chosen_through.next());
            for slot in first.0..=run.last.0 {
                let index = (slot - chosen_through.0 - 1) as usize;
                if best.len() <= index {
                    best.resize(index + 1, (Ballot::ZERO, own));
                }
                // Equal ballots imply equal values, so prefer the local copy, which needs no
                // fetching.
                let is_better =
                    run.ballot > best[index].0 || (run.ballot == best[index].0 && node == own);
                if is_better {
                    best[index] = (run.ballot, node);
                }
            }
        }
    }
    best
}

/// A candidate that has a quorum of promises, but is not the leader yet.
pub(super) struct Adopter<'a> {
    pub(super) state: &'a mut State,
    pub(super) timers: &'a mut Timers,
    pub(super) reads: &'a mut Reads,
    pub(super) catch_up: &'a mut CatchUp,
}

impl Adopter<'_> {
    /// Called once a quorum has promised. For each open slot, picks the value that was accepted
    /// under the highest ballot as the one to propose (rule P3).
    ///
    /// This is enough to preserve every chosen value. If a value was chosen for a slot under a
    /// lower ballot *b*, it was accepted by a quorum, and that quorum shares an acceptor with ours.
    /// This acceptor accepted the value before it promised to us, so it reports the value. By the
    /// same argument, every ballot between *b* and ours proposed the same value, so the highest
    /// reported ballot carries it.
    pub(super) fn begin_adoption(&mut self) {
        let (ballot, from, promises, found, previous) =
            match core::mem::replace(&mut self.state.role, Role::Follower) {
                Role::Candidate(Candidate { ballot, from, promises }) => {
                    (ballot, from, promises, Vec::new(), None)
                }
                Role::Adopting(mut adopting) => {
                    let promises = core::mem::take(&mut adopting.promises);
                    let found = core::mem::take(&mut adopting.found);
                    (adopting.ballot, adopting.from, promises, found, Some(adopting))
                }
                role => {
                    self.state.role = role;
                    return;
                }
            };
        let own = self.state.settings.node;
        requires!(
            checked,
            P2,
            promises.iter().any(|promise| promise.member.node == own),
            "a candidate adopts after its own promise"
        );

        let (chosen_through, chosen_source) = promises
            .iter()
            .map(|promise| (promise.commit_slot, promise.member.node))
            // The commit slot may have moved since we made our own promise.
            .chain([(self.state.commit_slot, own)])
            .max_by_key(|&(slot, node)| (slot, node == own))
            .unwrap_or((self.state.commit_slot, own));
        let best = newest_reports(&promises, chosen_through, own);

        let plan = best.into_iter().enumerate().map(|(index, (accepted, holder))| {
            let slot = Slot(chosen_through.0 + 1 + index as u64);
            match self.state.acceptor.window.get(slot) {
                _ if accepted == Ballot::ZERO => Adoption::Hole,
                Some((held, value)) if *held == accepted => {
                    Adoption::Held { ballot: accepted, value: value.clone() }
                }
                _ => previous
                    .as_ref()
                    .and_then(|previous| previous.fetched(slot, accepted))
                    .unwrap_or(Adoption::Missing { ballot: accepted, holder }),
            }
        });
        let plan = plan.collect();
        self.state.role = Role::Adopting(Adopting {
            ballot,
            from,
            promises,
            found,
            chosen_through,
            chosen_source,
            plan,
            received_at: previous.and_then(|previous| previous.received_at),
        });
        self.continue_adoption();
    }

    /// Takes the next step: catches up, requests the next missing values, or starts leading if
    /// nothing is missing.
    pub(super) fn continue_adoption(&mut self) {
        let Role::Adopting(adopting) = &self.state.role else { return };
        if self.state.commit_slot < adopting.chosen_through {
            let source = adopting.chosen_source;
            let through = adopting.chosen_through;
            self.catch_up.catch_up_from(self.state, source, through);
            return;
        }
        match adopting.next_fetch(self.state.commit_slot) {
            Some(Fetch { holder, first, last }) => {
                let ballot = adopting.ballot;
                self.state.outbox.send(holder, Message::Fetch { ballot, first, last });
            }
            None => self.finish_adoption(),
        }
    }

    /// Called once we hold all values. Starts leading, unless more promises are needed.
    ///
    /// This is the candidate's last chance to wait or give up. The adopted values may contain a
    /// configuration whose members have not been asked yet, or one in which this replica is not a
    /// voter. After these checks the plan is final, and the contracts compare it with the promises
    /// once more.
    fn finish_adoption(&mut self) {
        if self.ask_found_members() {
            return;
        }
        if !self.would_lead_as_voter() {
            self.transitions().step_down("it is no longer a voter");
            return;
        }

        let Role::Adopting(adopting) = core::mem::replace(&mut self.state.role, Role::Follower)
        else {
            return;
        };
        requires!(
            checked,
            P5,
            adopting
                .plan
                .iter()
                .skip(adopting.known_slots(self.state.commit_slot))
                .all(|adoption| !matches!(adoption, Adoption::Missing { .. })),
            "a leader holds every value that may have been chosen"
        );
        requires!(
            checked,
            P5,
            self.has_newest_values(&adopting),
            "a leader adopts the value with the highest reported ballot"
        );
        if self.state.settings.trace.is_on() {
            self.trace_adoption(&adopting);
        }
        self.replication().begin_leading(adopting);
    }

    fn trace_adoption(&self, adopting: &Adopting) {
        let trace = &self.state.settings.trace;
        for ReceivedPromise { member, commit_slot, runs } in &adopting.promises {
            let member = Word(member);
            let runs = Word(&runs[..]);
            trace!(trace, "received {} {member} {commit_slot} {runs}", adopting.ballot);
        }
        let slots = (adopting.chosen_through.next().0..).map(Slot);
        for (slot, adoption) in slots.zip(&adopting.plan) {
            if let Adoption::Held { ballot, value } = adoption {
                trace!(trace, "adopt {slot}@{ballot}={}", Word(value));
            }
        }
    }

    /// Checks that no promise reports a higher ballot than the adopted value's.
    fn has_newest_values(&self, adopting: &Adopting) -> bool {
        let known = adopting.known_slots(self.state.commit_slot);
        adopting.plan.iter().enumerate().skip(known).all(|(index, adoption)| {
            let slot = Slot(adopting.chosen_through.0 + 1 + index as u64);
            let runs = adopting.promises.iter().flat_map(|promise| &promise.runs);
            let reported = runs.filter(|run| run.first <= slot && slot <= run.last);
            let newest = reported.map(|run| run.ballot).max().unwrap_or(Ballot::ZERO);
            match adoption {
                Adoption::Held { ballot, .. } => *ballot >= newest,
                _ => newest == Ballot::ZERO,
            }
        })
    }

    /// The configurations that would decide the open slots if `adopting`'s plan were proposed.
    /// Returns `None` if one of them cannot be decoded, or needs a newer protocol version.
    fn configurations_after(&self, adopting: &Adopting) -> Option<Configurations> {
        let mut known = self.state.configurations.as_of(self.state.commit_slot);
        let slots = (adopting.chosen_through.next().0..).map(Slot);
        for (slot, adoption) in slots.zip(&adopting.plan) {
            if let Adoption::Held { value, .. } = adoption
                && value.kind == ValueKind::Configuration
                && slot > self.state.commit_slot
            {
                let configuration = Configuration::decode(&value.bytes)
                    .filter(|found| found.protocol <= self.state.settings.protocol)?;
                known.note(slot, Some(configuration));
            }
        }
        Some(known)
    }

    /// Requests promises from the members of any configurations found among the adopted values
    /// (rule C3). Returns whether the adoption has to wait for them.
    fn ask_found_members(&mut self) -> bool {
        let Role::Adopting(adopting) = &self.state.role else { return false };
        let Some(known) = self.configurations_after(adopting) else {
            self.transitions().step_down("it cannot decode a configuration");
            return true;
        };

        let open = self.state.commit_slot.next();
        let promised = |member| self.state.has_promised(member);
        if known.is_quorum_from(open, promised) {
            return false;
        }

        let found: Vec<Configuration> = known.deciding(open).cloned().collect();
        if found != adopting.found {
            let ballot = adopting.ballot;
            let from = adopting.from;
            let is_absent =
                |member: &&Member| member.node != self.state.settings.node && !promised(**member);
            let absent = found.iter().flat_map(|known| &known.voters).filter(is_absent);
            let mut nodes: Vec<NodeId> = absent.map(|member| member.node).collect();
            nodes.sort_unstable();
            nodes.dedup();

            if let Role::Adopting(adopting) = &mut self.state.role {
                adopting.found = found;
            }
            self.state.refresh_peers();
            let released = self.reads.lease.released_for(ballot);
            for node in nodes {
                self.state.outbox.send(node, Message::Prepare { ballot, from, released });
            }
        }
        true
    }

    /// Called when the link to `peer` comes up. Requests its promise if an adopted configuration
    /// lists it.
    pub(super) fn ask_found_member(&mut self, peer: NodeId) {
        let Role::Adopting(adopting) = &self.state.role else { return };
        let has_promised = adopting.promises.iter().any(|promise| promise.member.node == peer);
        let mut voters = adopting.found.iter().flat_map(|known| &known.voters);
        if !has_promised && voters.any(|voter| voter.node == peer) {
            let ballot = adopting.ballot;
            let from = adopting.from;
            let released = self.reads.lease.released_for(ballot);
            self.state.outbox.send(peer, Message::Prepare { ballot, from, released });
        }
    }

    /// Whether this replica is a voter for an open slot, given the values that it adopts. This is
    /// where a replica that was removed while offline learns of its removal, and leaves the
    /// election to the members (rule C8).
    fn would_lead_as_voter(&self) -> bool {
        let Role::Adopting(adopting) = &self.state.role else { return false };
        let Member { node, incarnation } = self.state.me();
        self.configurations_after(adopting).is_some_and(|known| {
            let mut open = known.deciding(self.state.commit_slot.next());
            open.any(|configuration| configuration.votes(node, incarnation))
        })
    }

    /// Answers a candidate's request for values that it must adopt.
    pub(super) fn on_fetch(&mut self, from: NodeId, ballot: Ballot, first: Slot, last: Slot) {
        if ballot != self.state.acceptor.promised() || first < self.state.acceptor.window.first() {
            return;
        }
        let is_short = self.state.settings.buggify.has(Point::ShortValues);
        let bytes_max = (self.state.settings.catch_up_bytes as usize).min(VALUES_BYTES_MAX);
        let bytes_max = if is_short { 1 } else { bytes_max };
        let entries = self.state.acceptor.window.entries(first, last, bytes_max);
        trace!(self.state.settings.trace, "offer {}", Word(&entries[..]));
        self.state.outbox.send(from, Message::Values { ballot, entries });
    }

    pub(super) fn on_values(&mut self, ballot: Ballot, entries: Vec<Entry>) {
        let Role::Adopting(adopting) = &mut self.state.role else { return };
        if adopting.ballot != ballot {
            return;
        }

        let mut adopted = false;
        for Entry { slot, ballot: accepted, value } in entries {
            let Some(index) = slot.0.checked_sub(adopting.chosen_through.0 + 1) else { continue };
            let Some(adoption) = adopting.plan.get_mut(index as usize) else { continue };
            // The ballot may be higher than the holder reported. That is fine, because since making
            // its promise the holder can only have learned the chosen value.
            if matches!(adoption, Adoption::Missing { ballot, .. } if accepted >= *ballot) {
                *adoption = Adoption::Held { ballot: accepted, value };
                adopted = true;
            }
        }
        // If we made no progress, asking again right away would get the same answer, so wait for
        // the timer.
        if adopted {
            adopting.received_at = Some(self.state.now);
            self.timers.restart_election_timer(self.state);
            self.continue_adoption();
        }
    }

    pub(super) fn replication(&mut self) -> Replication<'_> {
        Replication { state: self.state, timers: self.timers, reads: self.reads }
    }

    pub(super) fn transitions(&mut self) -> Transitions<'_> {
        Transitions { state: self.state, timers: self.timers, reads: self.reads }
    }
}
