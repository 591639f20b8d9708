//! Witnesses: replicas that vote, but do not store the bytes of commands (rules W1 to W7).
//!
//! The argument is in `docs/decisions/0022-what-a-witness-may-decide.md`. The settings of a replica
//! make it a witness from its first start on, and configurations must list it as one.

use super::peers::Peer;
use super::replication::Replication;
use super::state::State;
use crate::role::{ReceivedPromise, Role};
use crate::{Ballot, Configuration, Member, NodeId, Run, Slot, ValueKind};
use alloc::vec::Vec;

/// A voter that lacks more committed slots is catching up. Witnesses do not wait for it.
const CLOSE_SLOTS: u64 = 64;

/// The promises of a candidate, and the configurations that decide the open slots.
pub(super) struct Reports<'a> {
    promises: &'a [ReceivedPromise],
    deciding: Vec<&'a Configuration>,
}

impl<'a> Reports<'a> {
    pub(super) fn new(
        promises: &'a [ReceivedPromise],
        deciding: impl Iterator<Item = &'a Configuration>,
    ) -> Self {
        Self { promises, deciding: deciding.collect() }
    }

    fn is_witness(&self, member: Member) -> bool {
        self.deciding.iter().any(|configuration| configuration.witnesses.contains(&member))
    }

    /// The promises of members that store payloads.
    pub(super) fn of_voters(&self) -> impl Iterator<Item = &'a ReceivedPromise> + Clone {
        self.promises.iter().filter(|promise| !self.is_witness(promise.member))
    }

    /// Whether the reports of witnesses count, too (rule W4 a). They do not if enough voters
    /// promised to rule out a chosen value that only witnesses and absent voters hold. Always false
    /// without witnesses.
    pub(super) fn must_heed_witnesses(&self) -> bool {
        let promised =
            |member: Member| self.promises.iter().any(|promise| promise.member == member);
        let has_enough_voters = self
            .deciding
            .iter()
            .all(|configuration| configuration.intersects_data_copies(promised));
        !has_enough_voters
    }

    /// Whether a witness reports a slot above `chosen_through` that may have been chosen, with a
    /// value that no voter reports (rule W4 b). `best` contains the newest reports of the voters.
    pub(super) fn is_data_copy_missing(
        &self,
        chosen_through: Slot,
        best: &[(Ballot, NodeId)],
    ) -> bool {
        let first = chosen_through.next();
        let is_missing = |run: &Run| {
            (run.first.max(first).0..=run.last.0).any(|slot| {
                let index = (slot - first.0) as usize;
                best.get(index).is_none_or(|(ballot, _)| *ballot < run.ballot)
            })
        };
        let mut witnesses = self.promises.iter().filter(|promise| self.is_witness(promise.member));
        witnesses.any(|promise| {
            // These slots are chosen, but the witness no longer has their ballots.
            let reported_from = promise.runs.first().map_or(Slot(u64::MAX), |run| run.first);
            let is_forgotten = chosen_through < promise.commit_slot && reported_from > first;
            is_forgotten || promise.runs.iter().any(is_missing)
        })
    }
}

impl Replication<'_> {
    /// With each heartbeat: records which voters advance. A voter whose disk hangs must not keep
    /// witnesses from voting.
    pub(super) fn watch_voters(&mut self) {
        if self.state.configurations.latest().min_data_copies != 1 {
            return;
        }
        let now = self.state.now;
        let Role::Leader(leader) = &mut self.state.role else { return };
        let newest = leader.newest_slot();
        for progress in &mut leader.progress {
            if progress.matched != progress.last_advance.0 || progress.matched >= newest {
                progress.last_advance = (progress.matched, now);
            }
        }
    }
}

impl State {
    /// The last slot that a leader may send to witnesses (rule W6).
    ///
    /// Where one data copy commits, a witness receives a slot only after a second voter has it, as
    /// long as another voter works and keeps up. If only the witness and this leader had a
    /// slot, a successor would have to wait for this leader.
    pub(super) fn last_slot_for_witnesses(&self) -> Slot {
        let latest = self.configurations.latest();
        if latest.min_data_copies != 1 {
            return Slot(u64::MAX);
        }
        let Some(leader) = self.role.leader() else { return Slot(u64::MAX) };

        let timeout = self.settings.election_timeout_min;
        let keeps_up = |member: &Member| {
            let is_connected = |peer: &Peer| peer.linked && peer.is_alive(self.now, timeout);
            self.peers.voter(*member).is_some_and(is_connected)
                && leader.progress(member.node).is_some_and(|progress| {
                    self.commit_slot.0 <= progress.matched.0 + CLOSE_SLOTS
                        && self.now.since(progress.last_advance.1) < timeout
                })
        };
        let others = latest.voters.iter().filter(|member| member.node != self.settings.node);
        let matched =
            others.filter(|member| keeps_up(member)).map(|member| leader.matched(member.node));
        matched.max().unwrap_or(Slot(u64::MAX))
    }

    /// The slot that must be committed before this leader answers reads (rule W7).
    ///
    /// Without witnesses that is the barrier. With witnesses the barrier may lack data copies, and
    /// the last adopted batch of commands suffices: no other value can have been chosen before this
    /// leadership (rules P3 and W4), and values without commands change no state.
    pub(super) fn readable_from(&self, barrier: Slot) -> Slot {
        if self.configurations.at(self.commit_slot.next()).witnesses.is_empty() {
            return barrier;
        }
        let has_no_commands = |slot| {
            let held = self.acceptor.window.get(slot);
            held.is_some_and(|(_, value)| value.kind != ValueKind::Commands)
        };
        let mut slot = barrier.previous();
        while slot > self.commit_slot && has_no_commands(slot) {
            slot = slot.previous();
        }
        slot
    }

    /// The promises, with the configurations that decide open slots, and those in `found`.
    pub(super) fn reports<'a>(
        &'a self,
        promises: &'a [ReceivedPromise],
        found: &'a [Configuration],
    ) -> Reports<'a> {
        let deciding = self.configurations.deciding(self.commit_slot.next());
        Reports::new(promises, deciding.chain(found))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::tests::of;

    // Rule W4.
    #[test]
    fn report_of_a_witness_counts_if_its_value_may_be_chosen() {
        let mut configuration = of(3);
        configuration.witnesses = configuration.voters.split_off(2);
        let ballot = Ballot { round: 1, node: NodeId(1) };
        let run = Run { first: Slot(1), last: Slot(1), ballot };
        let promise = |member, runs| ReceivedPromise { member, commit_slot: Slot::ZERO, runs };
        let promises = [
            promise(configuration.voters[1], Vec::new()),
            promise(configuration.witnesses[0], alloc::vec![run]),
        ];

        // Voter 1 and the witness may have chosen a value, if one data copy suffices.
        for (copies, is_possible) in [(1, true), (2, false)] {
            configuration.min_data_copies = copies;
            let reports = Reports::new(&promises, core::iter::once(&configuration));
            assert_eq!(reports.must_heed_witnesses(), is_possible);
            assert_eq!(reports.of_voters().count(), 1);
            assert!(reports.is_data_copy_missing(Slot::ZERO, &[]));
            assert!(!reports.is_data_copy_missing(Slot::ZERO, &[(ballot, NodeId(2))]));
        }
    }
}
