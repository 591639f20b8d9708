//! Derives the membership from the log: which configurations are in force, which peers to connect
//! to, and who has been removed.
//!
//! This implements rules C1 to C11. Changes are requested in `reconfiguration.rs`.

use super::outbox::Notice;
use super::read_index::Reads;
use super::state::State;
use crate::role::{Adopting, Progress, Role};
use crate::{
    Address, Configuration, Configurations, Nanos, NodeId, Slot, Value, ValueKind, ensures,
};
use alloc::vec::Vec;

/// For how many election timeouts we keep sending records to a removed peer, so that it learns of
/// its removal. We don't drop it as soon as it knows, because commands that it forwarded just
/// before come later in the log, and their callers would never get a reply.
const REMOVAL_TIMEOUTS: u64 = 10;

/// Tracks the configurations as the commit slot moves.
pub(super) struct Members<'a> {
    pub(super) state: &'a mut State,
    pub(super) reads: &'a mut Reads,
}

impl Members<'_> {
    /// Restores the membership history from a checkpoint at `slot`, which is known to be chosen and
    /// contains the configurations in force there. This only works if no configurations above
    /// `slot` may be missing as well.
    pub(super) fn restore_history(&mut self, slot: Slot, configurations: &Configurations) {
        if self.state.membership.history_lost_below.is_none_or(|first| slot.next() < first) {
            return;
        }
        self.state.membership.history_lost_below = None;
        let known = core::mem::replace(&mut self.state.configurations, configurations.clone());
        for (at, configuration) in known.iter().filter(|(at, _)| *at > slot) {
            self.state.configurations.note(at, Some(configuration.clone()));
        }
        self.state.peers.version += 1;
        self.state.refresh_peers();
        self.on_commit_moved();
    }

    /// A checkpoint above the commit slot replaces all configurations up to `slot`. Accepted slots
    /// above it may contain more (rule C1).
    pub(super) fn adopt_configurations(&mut self, slot: Slot, configurations: Configurations) {
        self.state.membership.history_lost_below = None;
        self.state.configurations = configurations;
        self.state.peers.version += 1;
        if self.state.configurations.latest().protocol > self.state.settings.protocol {
            self.state.on_unsupported_configuration(slot);
        }
        let accepted = self.state.acceptor.window.entries(slot.next(), Slot(u64::MAX), usize::MAX);
        for entry in accepted.iter().filter(|entry| entry.value.kind == ValueKind::Configuration) {
            self.state.note_value(entry.slot, &entry.value);
        }
        self.state.refresh_peers();
        self.on_commit_moved();
    }

    /// Called when the commit slot has moved, which makes the configurations up to it certain.
    pub(super) fn on_commit_moved(&mut self) {
        let current = self.state.configurations.at(self.state.commit_slot.next());
        let id = current.id;
        let finalized = current.finalized;
        if self.state.membership.announced != (id, finalized) {
            self.state.membership.announced = (id, finalized);
            self.state.outbox.notify(Notice::Configured { id, finalized });
            self.state.refresh_peers();
            self.reads.lease.restart_lease(self.state);
            self.state.peers.mark_rows_due();
        }
    }
}

impl State {
    /// Records that `slot` now holds `value`. If that is a configuration, it is in force from the
    /// next slot on (rule C1).
    #[inline]
    pub(super) fn note_value(&mut self, slot: Slot, value: &Value) {
        let is_configuration = value.kind == ValueKind::Configuration;
        if !is_configuration && slot > self.configurations.latest_slot() {
            return;
        }

        let configuration =
            if is_configuration { Configuration::decode(&value.bytes) } else { None };
        let is_supported = |known: &Configuration| known.protocol <= self.settings.protocol;
        if is_configuration && !configuration.as_ref().is_some_and(is_supported) {
            self.on_unsupported_configuration(slot);
        }

        let known = configuration.is_some();
        if self.configurations.note(slot, configuration) {
            self.peers.version += 1;
            self.refresh_peers();
        }
        ensures!(
            checked,
            C1,
            !known || self.configurations.iter().any(|(at, _)| at == slot),
            "a configuration is in force as soon as it is accepted"
        );
    }

    /// Handles a configuration written by a newer release. This replica can no longer work out
    /// quorums, so it stops voting.
    fn on_unsupported_configuration(&mut self, slot: Slot) {
        self.eligibility.state_intact = false;
        self.eligibility.repair = None;
        self.outbox.notify(Notice::UnsupportedConfiguration(slot));
        self.peers.mark_rows_due();
    }

    /// Makes every member of a relevant configuration a peer. Removed members remain peers for a
    /// limited time (rule C8).
    pub(super) fn refresh_peers(&mut self) {
        let own = self.settings.node;
        let known = self.configurations.deciding(self.commit_slot.next());
        let members = known.chain(self.found_configurations()).flat_map(Configuration::members);
        let mut wanted: Vec<NodeId> =
            members.map(|member| member.node).filter(|node| *node != own).collect();

        // A replica that was offline while others were replaced may not know any current member,
        // and a replica with a new disk only knows the initial members. In these cases we also try
        // the configured contacts.
        if !self.membership.met_leader || !self.configurations.latest().names(own) {
            wanted.extend(self.settings.contacts.iter().filter(|node| **node != own));
        }
        wanted.sort_unstable();
        wanted.dedup();

        for node in &wanted {
            if self.peers.add(*node)
                && let Role::Leader(leader) = &mut self.role
            {
                leader.progress.push(Progress::unknown(*node));
            }
        }
        let timeouts = self.settings.election_timeout_max.0 * REMOVAL_TIMEOUTS;
        let deadline = self.now + Nanos(timeouts);
        for peer in self.peers.iter_mut() {
            peer.removal_deadline = match wanted.binary_search(&peer.node) {
                Ok(_) => None,
                Err(_) => peer.removal_deadline.or(Some(deadline)),
            };
        }
    }

    /// Configurations among the values that this candidate adopts.
    fn found_configurations(&self) -> &[Configuration] {
        match &self.role {
            Role::Adopting(Adopting { found, .. }) => found,
            _ => &[],
        }
    }

    /// Called when this replica starts following `leader`. If our configuration lists that leader,
    /// we no longer need the configured contacts.
    pub(super) fn on_leader_known(&mut self, leader: NodeId) {
        if !self.membership.met_leader && self.configurations.latest().names(leader) {
            self.membership.met_leader = true;
            self.refresh_peers();
        }
    }

    pub(super) fn removed_peer(&self) -> Option<NodeId> {
        self.peers.iter().find(|peer| self.is_removal_complete(peer)).map(|peer| peer.node)
    }

    fn is_removal_complete(&self, peer: &super::peers::Peer) -> bool {
        let Some(deadline) = peer.removal_deadline else { return false };
        // A peer ahead of us may have been added again by a change that we have not learned yet.
        // Keep it: it may be the only source of that change.
        self.now >= deadline && peer.row.commit_slot <= self.commit_slot
    }

    /// The peers that this replica should connect to, in order of their IDs. They change with
    /// [`State::members_version`].
    pub fn peer_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.iter().map(|peer| peer.node)
    }

    /// Whether `node` is a peer whose data channel was reported to be up.
    #[must_use]
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.linked)
    }

    /// A counter that increases whenever [`State::peer_nodes`] or a known address changes.
    #[must_use]
    pub fn members_version(&self) -> u64 {
        self.peers.version
    }

    /// The address of `node` in the newest configuration that contains one.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&Address> {
        let known = self.configurations.iter().map(|(_, configuration)| configuration);
        let mut newest_first = self.found_configurations().iter().rev().chain(known.rev());
        newest_first.find_map(|configuration| configuration.address(node))
    }

    /// Whether this replica knows the configuration in force at its commit slot. See
    /// [`Paxos::on_membership_history_lost`](super::Paxos::on_membership_history_lost).
    #[must_use]
    pub fn is_membership_history_complete(&self) -> bool {
        self.membership.history_lost_below.is_none()
    }

    /// Whether this replica has learned that it was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        let mut deciding = self.configurations.deciding(self.commit_slot.next());
        let current = self.configurations.at(self.commit_slot.next());
        let is_member = deciding.any(|configuration| configuration.names(self.settings.node));
        current.id > 1 && current.finalized && !is_member
    }

    /// Whether this replica knows that it was removed, while a candidate with `commit_slot` does
    /// not know yet (rule C8). Such a candidate does not need our vote, and should learn of the
    /// removal instead. A candidate that is not behind us may know a later configuration that lists
    /// this replica again.
    pub(super) fn is_obsolete_for(&self, commit_slot: Slot) -> bool {
        let known = self.configurations.as_of(self.commit_slot);
        self.is_removed() && commit_slot < known.latest_slot()
    }
}
