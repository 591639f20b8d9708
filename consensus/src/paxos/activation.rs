//! Decides when a new protocol version or application version may become active (rules V2 and V4).
//!
//! Both depend on what the members' rows report. The leader's code to propose the new version is in
//! `replication.rs`.

use super::state::State;
use crate::{Nanos, NodeId, PROTOCOL_NEWEST, Versions};

/// After this many heartbeat intervals without a row, a member may have been replaced by another
/// binary.
const CURRENT_HEARTBEATS: u64 = 4;

/// Why an application version cannot be activated now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ActivationError {
    /// This member is not in contact, so we don't know which binary it runs.
    NoContact(NodeId),
    /// This member only supports these versions.
    Unsupported(NodeId, Versions),
}

/// What a member's binary supports (rule V1).
struct Support {
    protocol: u16,
    versions: Versions,
}

impl State {
    /// The protocol version that is active at this replica's commit slot.
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.configurations.at(self.commit_slot.next()).protocol
    }

    /// The application version that is active at this replica's commit slot.
    #[must_use]
    pub fn application_version(&self) -> u32 {
        self.configurations.at(self.commit_slot.next()).application_version
    }

    /// Checks that every member, including the learners, is in contact and supports `version`.
    ///
    /// # Errors
    /// A member that lacks support takes priority over one that is out of contact, because waiting
    /// only helps with the latter.
    pub fn check_activation(&self, version: u32) -> Result<(), ActivationError> {
        let mut outcome = Ok(());
        for member in self.configurations.latest().members() {
            match self.support_of(member.node) {
                Some(Support { versions, .. }) if !versions.contains(version) => {
                    return Err(ActivationError::Unsupported(member.node, versions));
                }
                Some(_) => {}
                None => outcome = outcome.and(Err(ActivationError::NoContact(member.node))),
            }
        }
        outcome
    }

    /// The protocol version that the leader should activate with `application_version`, if any.
    pub(super) fn protocol_to_activate(&self, application_version: u32) -> Option<u16> {
        let latest = self.configurations.latest();
        let mut newest = PROTOCOL_NEWEST;
        for member in latest.members() {
            let support = self.support_of(member.node)?;
            // The release that is being tried may also contain a newer Quorate. Activating its
            // protocol would take away the rollback that the operator still counts on.
            if support.versions.newest > application_version {
                return None;
            }
            newest = newest.min(support.protocol);
        }
        (newest > latest.protocol).then_some(newest)
    }

    /// What `node` supports, or `None` unless it is connected and has sent a row recently.
    fn support_of(&self, node: NodeId) -> Option<Support> {
        let settings = &self.settings;
        if node == settings.node {
            return Some(Support { protocol: settings.protocol, versions: settings.versions });
        }
        let peer = self.peers.get(node)?;
        let within = Nanos(CURRENT_HEARTBEATS * settings.heartbeat_interval.0);
        if !peer.linked || !peer.row_is_current || !peer.is_alive(self.now, within) {
            return None;
        }
        Some(Support { protocol: peer.row.flags.protocol(), versions: peer.row.versions })
    }
}
