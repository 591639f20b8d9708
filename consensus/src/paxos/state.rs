//! [`State`], the data that all components of the protocol share.
//!
//! Its query methods are in `status.rs`, or in the file for the topic that they belong to.

use super::outbox::Outbox;
use super::peers::Peers;
use crate::acceptor::Acceptor;
use crate::role::Role;
use crate::trace::{Word, trace};
use crate::window::Window;
use crate::{
    Ballot, Configuration, Configurations, Entry, Member, Nanos, NodeId, PersistNumber, Run,
    Settings, Slot, Value, ValueKind,
};
use alloc::vec::Vec;

/// A replica's state, as restored from its log.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The highest promised ballot.
    pub promised: Ballot,
    /// The highest slot known to be chosen.
    pub commit_slot: Slot,
    /// The first slot that the log can deliver.
    pub log_first: Slot,
    /// The accepted entries in slot order, from `commit_slot + 1` up to the first gap. Entries
    /// after a gap were never covered by a vote.
    pub accepted: Vec<Entry>,
    /// The configurations in force at `commit_slot`. The core finds later ones among `accepted`.
    pub configurations: Configurations,
    /// Whether we still know every promise and vote made under this storage incarnation. If not,
    /// this replica does not vote (rule A8). A new disk is a different case, because it has a new
    /// incarnation.
    pub state_intact: bool,
}

/// The state of a replica, its log and its peers. [`Paxos`](super::Paxos) dereferences to this
/// type.
#[derive(Clone, Debug)]
pub struct State {
    pub(super) settings: Settings,
    pub(super) configurations: Configurations,
    pub(super) membership: Membership,
    pub(super) eligibility: Eligibility,
    pub(super) acceptor: Acceptor,
    /// The highest slot up to which every slot is known to be chosen.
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
    /// Creates a follower's state from what its log restored.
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
            now.0,
            settings.lease.0,
            settings.clock_drift_ppm,
            Word(restored.configurations.at(restored.commit_slot.next()))
        );

        let Restored { promised, accepted, configurations, state_intact, .. } = restored;
        let entries = accepted.iter().map(|entry| (entry.slot, &entry.value));
        let commit_slot = restored.commit_slot.max(chosen_by_finalization(entries.clone()));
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
                first_ballot: None,
                log_failed: false,
                may_lead: true,
                has_diverged: false,
                is_unfit: false,
                knows_first_round: true,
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
    /// Replica 1 of three, with an empty log, for unit tests of individual components.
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

/// The leader that this replica follows, or this replica itself.
#[derive(Clone, Debug)]
pub(super) struct KnownLeader {
    /// None while no leader is known.
    pub(super) ballot: Option<Ballot>,
    /// When we last heard from the leader. If this replica is the leader, when it started leading.
    pub(super) last_contact: Option<Nanos>,
    /// When this replica started.
    started_at: Nanos,
}

impl KnownLeader {
    pub(super) fn none(started_at: Nanos) -> Self {
        Self { ballot: None, last_contact: None, started_at }
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        self.ballot.map(|ballot| ballot.node)
    }

    pub(super) fn is_silent_for(&self, now: Nanos, timeout: Nanos) -> bool {
        now.since(self.last_contact.unwrap_or(self.started_at)) >= timeout
    }
}

/// Whether this replica may vote and lead, apart from what the configurations determine.
#[derive(Clone, Debug)]
pub(super) struct Eligibility {
    /// Whether every promise and vote of this storage incarnation is known (rule A8).
    pub(super) state_intact: bool,
    /// The repair that will restore `state_intact` after log corruption.
    pub(super) repair: Option<RepairState>,
    /// The first ballot under which this process has campaigned (rule B9).
    pub(super) first_ballot: Option<Ballot>,
    /// Whether the log failed. This is permanent.
    pub(super) log_failed: bool,
    /// Whether the application allows this replica to lead.
    pub(super) may_lead: bool,
    /// Whether this replica should only lead while no other can.
    pub(super) is_unfit: bool,
    /// Whether the state machine differs from the majority's (rule D2).
    pub(super) has_diverged: bool,
    /// Whether it knows where its rounds begin (rule N12).
    pub(super) knows_first_round: bool,
}

/// What a corrupt log knows about its own contents. Its promise is always intact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Repair {
    /// The highest slot that the log ever contained. None if the end of the log is lost.
    pub last: Option<Slot>,
    /// The highest commit slot in an intact record.
    pub commit_slot: Slot,
    /// The lost slots. Each range has the highest ballot that its entries can have had. For any
    /// other missing slot, that bound is the promise.
    pub lost: Vec<Run>,
}

/// Progress of a repair.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RepairState {
    pub(super) log: Repair,
    /// The promise when the repair began.
    pub(super) promise_at_start: Ballot,
    /// If the only thing lost is one replica's writes, the lowest ballot of those writes (rule B9).
    pub(super) lost_writes_ballot: Option<Ballot>,
    /// The slot that our own log most recently failed to deliver.
    pub(super) missing_slot: Slot,
    /// Each leader that we ask reports its newest slot. This is the lowest answer since the repair
    /// began.
    pub(super) leader_newest_slot: Option<Slot>,
    /// The newest leader that was asked for its newest slot.
    pub(super) queried_leader: Option<Ballot>,
    /// The ticket of the read that carries that query, until it is answered.
    pub(super) query_ticket: Option<u64>,
    /// Set once nothing is missing any more. We vote again when this persist is durable.
    pub(super) final_persist: Option<PersistNumber>,
}

impl RepairState {
    /// The highest ballot that the lost entry of `slot` can have had.
    pub(super) fn lost_ballot(&self, slot: Slot) -> Ballot {
        let covering = self.log.lost.iter().filter(|run| run.first <= slot && slot <= run.last);
        covering.map(|run| run.ballot).max().unwrap_or(self.promise_at_start)
    }
}

/// Membership state other than the configurations.
#[derive(Clone, Debug)]
pub(super) struct Membership {
    /// The configuration in the last [`Notice::Configured`]: its ID, and whether it was finalized.
    pub(super) announced: (u64, bool),
    /// Whether this replica has led, or followed a leader that its configuration lists. Until then
    /// it also connects to [`Settings::contacts`](crate::Settings::contacts).
    pub(super) met_leader: bool,
    /// Configurations below this slot may be missing, because neither a readable checkpoint nor the
    /// log covers them.
    pub(super) history_lost_below: Option<Slot>,
}

impl Membership {
    pub(super) fn new(current: &Configuration) -> Self {
        let announced = (current.id, current.finalized);
        Self { announced, met_leader: false, history_lost_below: None }
    }
}

/// Returns the highest slot that `entries` prove to be chosen (rule C7).
///
/// When an acceptor accepts a finalizing entry, it has already accepted all earlier slots under the
/// same ballot, or learned that they are chosen. The slots up to the one that the entry refers to
/// therefore hold the chosen values. The entry has to refer to that slot by number, because
/// matching on content would be ambiguous. An operator may retry a change, and a later leader may
/// put the copy that was not chosen below the finalizing entry.
#[must_use]
pub fn chosen_by_finalization<'a>(entries: impl Iterator<Item = (Slot, &'a Value)>) -> Slot {
    let configurations = entries.filter(|(_, value)| value.kind == ValueKind::Configuration);
    let named = configurations.filter_map(|(slot, value)| {
        Some(Configuration::decode(&value.bytes)?.change_slot.min(slot))
    });
    named.max().unwrap_or(Slot::ZERO)
}
