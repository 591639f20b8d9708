//! What a witness does instead of serving clients and fetching checkpoints (rules W1 to W6).
//!
//! A witness that no log can catch up needs no state, only the membership as of a committed slot. A
//! voter sends it in reply to the witness's request for a checkpoint.

use super::parts::Checkpointer;
use super::parts::Fetcher;
use crate::checkpoint::{Head, Source};
use crate::state::state_machine::StateMachine;
use crate::state::witness_machine::WitnessMachine;
use bytes::Bytes;
use quorate_consensus::session::SessionTable;
use quorate_consensus::{Configurations, Message, NodeId, Slot};
use quorate_pmem_log::CheckpointId;

/// The membership as of a committed slot.
#[derive(Debug)]
pub(crate) struct MembershipSnapshot {
    slot: Slot,
    configurations: Configurations,
}

impl Fetcher<'_> {
    /// Sends the current membership to `peer`, if it is a witness. Returns whether it is one.
    pub(super) fn send_membership(&mut self, peer: NodeId, at_least: Slot) -> bool {
        if !self.core.is_witness_peer(peer) {
            return false;
        }
        let slot = self.core.commit_slot();
        if slot >= at_least {
            let bytes = self.core.configurations().as_of(slot).encode();
            let ballot = self.core.snapshot_ballot();
            let reply =
                Message::SnapshotReply { slot, digest: 0, blocks: 0, first: 0, ballot, bytes };
            self.links.post(peer, &reply);
        }
        true
    }

    /// A voter sent this witness the membership as of `slot`. It takes effect once it is durable
    /// (rule K3).
    pub(super) fn on_membership(&mut self, slot: Slot, bytes: &Bytes) {
        let Some(configurations) = Configurations::decode(bytes) else { return };
        if slot <= self.core.commit_slot() || self.checkpoints.is_taking() {
            return;
        }

        let id = CheckpointId { slot, digest: 0, cluster: self.record.cluster };
        let head = Head {
            id,
            time_ms: 0,
            session_times: SessionTable::new().times(),
            entered: 0,
            configurations: configurations.clone(),
        };
        let Some(view) = WitnessMachine.checkpoint() else { return };
        let source = Source::new(head, SessionTable::new(), view);
        tracing::info!(%slot, "received the membership from a voter");
        let membership = MembershipSnapshot { slot, configurations };
        self.checkpoints.take_membership(membership, id, source, self.env.now());
    }
}

impl Checkpointer<'_> {
    /// The membership that a voter sent is durable.
    pub(super) fn adopt_membership(&mut self, membership: MembershipSnapshot) {
        let MembershipSnapshot { slot, configurations } = membership;
        if slot > self.core.applied_slot() {
            self.core.on_checkpoint(self.env.now(), slot, configurations);
        }
    }
}
