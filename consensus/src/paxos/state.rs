//! [`State`]: what all parts of the protocol share.
//!
//! Its queries are in `status.rs`, or in the file of the subject that they belong to.

use super::election::KnownLeader;
use super::eligibility::Eligibility;
use super::membership::Membership;
use super::outbox::Outbox;
use super::peers::Peers;
use super::reconfiguration;
use crate::acceptor::Acceptor;
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::window::Window;
use crate::{Ballot, Configurations, Entry, Member, Nanos, Settings, Slot, Value, ValueKind};
use alloc::vec::Vec;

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

/// What a replica knows of itself, its log and its peers. [`Paxos`](super::Paxos) dereferences to
/// it.
#[derive(Clone, Debug)]
pub struct State {
    pub(super) settings: Settings,
    pub(super) configurations: Configurations,
    pub(super) membership: Membership,
    pub(super) eligibility: Eligibility,
    pub(super) acceptor: Acceptor,
    /// The highest slot up to which every slot is known chosen.
    pub(super) commit_slot: Slot,
    /// The last slot that the state machine has applied.
    pub(super) applied_slot: Slot,
    pub(super) role: Role,
    pub(super) leader: KnownLeader,
    pub(super) peers: Peers,
    /// The last clock reading.
    pub(super) now: Nanos,
    pub(super) outbox: Outbox,
}

impl State {
    /// The state of a follower whose log has restored this.
    pub(super) fn new(mut settings: Settings, restored: Restored, now: Nanos) -> Self {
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

        let Restored { promised, accepted, configurations, state_intact, .. } = restored;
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

        let mut state = Self {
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
            outbox: Outbox::default(),
            settings,
        };
        for (slot, value) in found {
            state.note_value(slot, &value);
        }
        state.refresh_peers();
        state
    }
}

#[cfg(test)]
impl State {
    /// Replica 1 of three, with an empty log, for the tests of single parts.
    pub(super) fn of_three() -> Self {
        use crate::{Configuration, Incarnation, NodeId};
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(7) };
        let voters = Configuration::of_voters(1, (1..=3).map(member).collect());
        let restored = Restored {
            promised: Ballot::ZERO,
            commit_slot: Slot::ZERO,
            log_first: Slot(1),
            accepted: Vec::new(),
            configurations: Configurations::new(voters),
            state_intact: true,
        };
        Self::new(Settings::new(NodeId(1), Incarnation(7)), restored, Nanos(0))
    }
}
