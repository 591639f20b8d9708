//! Checks the protocol's invariants after every event.
//!
//! The ledger records everything that the replicas make durable, and works out from that which
//! values are chosen. It goes through the slots in order. A value is chosen once a quorum has
//! accepted it under the same ballot. The quorum is taken from the last configuration that precedes
//! the slot in that ballot's log (I11). The numbers in method names refer to invariants I1 to I13.

use quorate_consensus::{
    Ballot, Configuration, Entry, Member, Message, NodeId, Repair, Row, Slot, Value, ValueKind,
};
use std::collections::{BTreeMap, BTreeSet};

/// The contents of a replica's disk.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The highest durable promise.
    pub promised: Ballot,
    /// The newest durable record of each slot.
    pub log: BTreeMap<Slot, Entry>,
    /// The highest commit slot in a durable record.
    pub commit_slot: Slot,
    /// Whether all promises and votes are intact.
    pub state_intact: bool,
    /// The repair that restores the replica's vote after its log was corrupted.
    pub repair: Option<Repair>,
}

impl Disk {
    /// The empty disk of an initial member.
    #[must_use]
    pub fn fresh() -> Self {
        Self {
            promised: Ballot::ZERO,
            log: BTreeMap::new(),
            commit_slot: Slot::ZERO,
            state_intact: true,
            repair: None,
        }
    }

    /// The consecutive entries from `first` on.
    pub fn entries_from(&self, first: Slot) -> impl Iterator<Item = &Entry> {
        (first.0..).map_while(|slot| self.log.get(&Slot(slot)))
    }
}

/// The history of a cluster.
#[derive(Clone, Debug)]
pub struct Ledger {
    bootstrap: Configuration,
    proposed: BTreeMap<(Slot, Ballot), Value>,
    /// Slots for which any ballot proposed a configuration.
    configured: BTreeSet<Slot>,
    votes: BTreeMap<(Slot, Ballot), BTreeSet<Member>>,
    chosen: BTreeMap<Slot, (Ballot, Value)>,
    leaders: BTreeMap<Ballot, NodeId>,
    promise_told: BTreeMap<(NodeId, u64), Ballot>,
    digests: BTreeMap<Slot, u64>,
    commit_max: Slot,
    violations: Vec<String>,
}

impl Ledger {
    /// An empty history. `bootstrap` decides the first slot.
    #[must_use]
    pub fn new(bootstrap: Configuration) -> Self {
        Self {
            bootstrap,
            proposed: BTreeMap::new(),
            configured: BTreeSet::new(),
            votes: BTreeMap::new(),
            chosen: BTreeMap::new(),
            leaders: BTreeMap::new(),
            promise_told: BTreeMap::new(),
            digests: BTreeMap::new(),
            commit_max: Slot::ZERO,
            violations: Vec::new(),
        }
    }

    /// Takes the violations.
    pub fn take_violations(&mut self) -> Vec<String> {
        std::mem::take(&mut self.violations)
    }

    /// Records a violation.
    pub fn violation(&mut self, what: String) {
        self.violations.push(what);
    }

    /// The chosen values, by slot.
    #[must_use]
    pub fn chosen(&self) -> &BTreeMap<Slot, (Ballot, Value)> {
        &self.chosen
    }

    /// The highest commit slot of any replica: clients may have received acknowledgements up to it.
    #[must_use]
    pub fn commit_max(&self) -> Slot {
        self.commit_max
    }

    fn require(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(what());
        }
    }

    /// A ballot proposes at most one value per slot.
    pub fn one_value_per_ballot(&mut self, slot: Slot, ballot: Ballot, value: &Value) {
        if value.kind == ValueKind::Configuration {
            self.configured.insert(slot);
        }
        let before = self.proposed.entry((slot, ballot)).or_insert_with(|| value.clone()).clone();
        self.require(before == *value, || {
            format!("two values for {slot:?} under {ballot:?}: {before:?} and {value:?}")
        });
    }

    /// I1 and I2: at most one value is chosen for a slot. Called for each durable entry.
    pub fn i1_i2_one_chosen_value(&mut self, member: Member, entry: &Entry) {
        self.votes.entry((entry.slot, entry.ballot)).or_default().insert(member);
        self.count(entry.slot, entry.ballot, &entry.value);
    }

    fn count(&mut self, slot: Slot, ballot: Ballot, value: &Value) {
        // A value cannot be chosen while the slot before it is not.
        if slot > Slot(1) && !self.chosen.contains_key(&slot.previous()) {
            return;
        }
        let Some(deciding) = self.deciding(slot, ballot) else { return };
        let votes = self.votes.get(&(slot, ballot));
        if !deciding.is_quorum(|member| votes.is_some_and(|votes| votes.contains(&member))) {
            return;
        }
        match self.chosen.get(&slot) {
            None => {
                self.chosen.insert(slot, (ballot, value.clone()));
                let next = slot.next();
                let waiting: Vec<_> = self
                    .proposed
                    .range((next, Ballot::ZERO)..(next.next(), Ballot::ZERO))
                    .map(|(&(slot, ballot), value)| (slot, ballot, value.clone()))
                    .collect();
                for (slot, ballot, value) in waiting {
                    self.count(slot, ballot, &value);
                }
            }
            Some((before, chosen)) if chosen != value => {
                let what = format!(
                    "I1: {slot:?} has two chosen values: {chosen:?} under {before:?} and {value:?} \
                     under {ballot:?}"
                );
                self.violations.push(what);
            }
            Some(_) => {}
        }
    }

    /// The configuration that decides `slot` under `ballot`. None if the log of the ballot differs
    /// from a chosen configuration.
    fn deciding(&self, slot: Slot, ballot: Ballot) -> Option<Configuration> {
        let mut newest = None;
        for at in self.configured.range(..slot).rev() {
            let chosen = self.chosen.get(at).map(|(_, value)| value);
            let proposed = self.proposed.get(&(*at, ballot));
            if proposed.is_some() && chosen.is_some() && proposed != chosen {
                return None;
            }
            let value = proposed.or(chosen).filter(|value| value.kind == ValueKind::Configuration);
            newest = newest.or(value.and_then(|value| Configuration::decode(&value.bytes)));
        }
        Some(newest.unwrap_or_else(|| self.bootstrap.clone()))
    }

    /// The configuration that decides the next slot.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        self.configuration_at(Slot(u64::MAX))
    }

    /// The configuration that decides `slot`, among the chosen ones.
    #[must_use]
    pub fn configuration_at(&self, slot: Slot) -> Configuration {
        let chosen = self.chosen.range(..slot).rev().map(|(_, (_, value))| value);
        let mut known = chosen.filter(|value| value.kind == ValueKind::Configuration);
        let known = known.find_map(|value| Configuration::decode(&value.bytes));
        known.unwrap_or_else(|| self.bootstrap.clone())
    }

    /// The last chosen slot with a finalized configuration; 0 for the bootstrap. Members that only
    /// earlier configurations contain can be shut down (rule C7).
    #[must_use]
    pub fn settled_at(&self) -> Slot {
        let settles = |value: &Value| {
            value.kind == ValueKind::Configuration
                && Configuration::decode(&value.bytes).is_some_and(|known| known.finalized)
        };
        let mut settled = self.chosen.iter().rev().filter(|(_, (_, value))| settles(value));
        settled.next().map_or(Slot::ZERO, |(slot, _)| *slot)
    }

    /// I3: promises never decrease, on the disk and across restarts.
    pub fn i3_promise_monotone(&mut self, node: NodeId, before: Ballot, after: Ballot) {
        self.require(after >= before, || {
            format!("I3: {node:?} promised {before:?} and went back to {after:?}")
        });
    }

    /// I4: nothing is accepted below the promise. Entries below it were learned, and are chosen.
    pub fn i4_no_acceptance_below_promise(
        &mut self,
        node: NodeId,
        entry: &Entry,
        promised: Ballot,
        commit_slot: Slot,
    ) {
        if entry.ballot >= promised {
            return;
        }
        let chosen = self.chosen.get(&entry.slot).is_some_and(|(_, value)| *value == entry.value);
        self.require(chosen && entry.slot <= commit_slot, || {
            format!("I4: {node:?} promised {promised:?} and accepted {entry:?}")
        });
    }

    /// I5: the commit slot covers chosen slots only, and never decreases between restarts.
    pub fn i5_commit_only_chosen(&mut self, node: NodeId, before: Slot, commit: Slot) {
        self.require(commit >= before, || {
            format!("I6: commit of {node:?} went back to {commit:?}")
        });
        for slot in before.0 + 1..=commit.0 {
            let chosen = self.chosen.contains_key(&Slot(slot));
            self.require(chosen, || {
                format!("I5: {node:?} considers {:?} chosen, but it is not", Slot(slot))
            });
        }
        self.commit_max = self.commit_max.max(commit);
    }

    /// I6: only committed slots are applied.
    pub fn i6_applied_within_commit(&mut self, node: NodeId, applied: Slot, commit: Slot) {
        self.require(applied <= commit, || {
            format!("I6: {node:?} applied {applied:?} above its commit {commit:?}")
        });
    }

    /// I7: replicas that applied the same slot have applied the same sequence.
    pub fn i7_equal_slot_equal_digest(
        &mut self,
        node: NodeId,
        slot: Slot,
        value: &Value,
        digest: u64,
    ) {
        let same = *self.digests.entry(slot).or_insert(digest) == digest;
        let chosen = self.chosen.get(&slot).is_some_and(|(_, chosen)| chosen == value);
        self.require(same && chosen, || {
            format!(
                "I7: {node:?} applied {value:?} at {slot:?}, but other replicas have a different \
                 value there"
            )
        });
    }

    /// A ballot has at most one leader.
    pub fn one_leader_per_ballot(&mut self, node: NodeId, ballot: Ballot) {
        let before = self.leaders.insert(ballot, node);
        self.require(before.is_none() && ballot.node == node, || {
            format!("{node:?} leads under {ballot:?}, but {before:?} already led under that ballot")
        });
    }

    /// I9, control channel: a message is sent after the persists that it depends on.
    pub fn i9_message_is_durable(&mut self, member: Member, disk: &Disk, message: &Message) {
        let node = member.node;
        match message {
            Message::Prepare { ballot, .. } => {
                self.require(disk.promised >= *ballot, || {
                    format!(
                        "I9: {node:?} sent a Prepare for {ballot:?} before the ballot was durable"
                    )
                });
            }
            Message::Promise { ballot, runs, .. } => {
                let epoch = (node, member.incarnation.0);
                let told = self.promise_told.get(&epoch).copied().unwrap_or_default();
                self.i3_promise_monotone(node, told, *ballot);
                self.promise_told.insert(epoch, *ballot);
                let held = runs.iter().all(|run| {
                    (run.first.0..=run.last.0).all(|slot| {
                        let entry = disk.log.get(&Slot(slot));
                        entry.is_some_and(|entry| entry.ballot >= run.ballot)
                    })
                });
                self.require(held && disk.promised >= *ballot, || {
                    format!("I9: {node:?} sent {message:?} before it was durable")
                });
            }
            _ => {}
        }
    }

    /// I9, data channel: a row contains durable votes only.
    pub fn i9_row_is_durable(&mut self, node: NodeId, disk: &Disk, commit: Slot, row: &Row) {
        for slot in 1..=row.accepted_slot.0 {
            let slot = Slot(slot);
            let entry = disk.log.get(&slot);
            let vote =
                entry.is_some_and(|entry| slot <= commit || entry.ballot >= row.accepted_ballot);
            self.require(vote, || {
                format!("I9: {node:?} votes for {slot:?} in {row:?}, and its disk has {entry:?}")
            });
        }
    }

    /// Within one epoch of a link the fields of a row never decrease.
    pub fn row_grows(&mut self, node: NodeId, before: &Row, row: &Row) {
        let vote = |row: &Row| (row.accepted_ballot, row.accepted_slot);
        let grows = row.promised >= before.promised
            && vote(row) >= vote(before)
            && row.commit_slot >= before.commit_slot
            && row.applied_slot >= before.applied_slot
            && row.heartbeat >= before.heartbeat
            && row.ping >= before.ping
            && row.pong >= before.pong;
        self.require(grows, || format!("the row of {node:?} shrank: {before:?} to {row:?}"));
    }

    /// A linearizable read includes every write that was acknowledged before it began.
    pub fn read_is_fresh(&mut self, node: NodeId, floor: Slot, slot: Slot) {
        self.require(slot >= floor, || {
            format!("a read at {node:?} saw {slot:?}; {floor:?} was acknowledged before it began")
        });
    }
}
