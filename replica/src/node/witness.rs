//! What a witness does instead of serving clients and fetching checkpoints (rules W1 to W6).
//!
//! A witness that no log can catch up needs no state, only the membership as of a committed slot. A
//! voter sends it in reply to the witness's request for a checkpoint.

use super::Node;
use crate::checkpoint::{Head, Source};
use crate::client::outcome::{Failure, Reason};
use crate::client::request::Request;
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

impl Node {
    /// Rejects a client's request at a witness, and names a replica that serves clients.
    pub(super) fn reject_at_witness(&mut self, request: Request) {
        self.metrics.counters.requests_failed += 1;
        let ask = self.serving_replica().unwrap_or_else(|| "a voter of its cluster".into());
        request.fail(Failure::Rejected(Reason::Witness { ask }));
    }

    /// The leader, else a voter, with its address if that is known.
    fn serving_replica(&self) -> Option<String> {
        let core = self.core.as_ref()?;
        let voter = core.configurations().latest().voters.first().map(|voter| voter.node);
        let node = core.leader().or(voter)?;

        let configured = self.options.addresses.iter().find(|at| at.node == node);
        let address = core.address(node).or(configured).map(|at| at.client.as_str());
        Some(match address.filter(|address| !address.is_empty()) {
            Some(address) => format!("replica {node} at {address}"),
            None => format!("replica {node}"),
        })
    }

    /// Sends the current membership to `peer`, if it is a witness. Returns whether it is one.
    pub(super) fn send_membership(&mut self, peer: NodeId, at_least: Slot) -> bool {
        let Some(core) = self.core.as_ref().filter(|core| core.is_witness_peer(peer)) else {
            return false;
        };
        let slot = core.commit_slot();
        if slot >= at_least {
            let bytes = core.configurations().as_of(slot).encode();
            let ballot = core.snapshot_ballot();
            let reply =
                Message::SnapshotReply { slot, digest: 0, blocks: 0, first: 0, ballot, bytes };
            self.links.post(peer, &reply);
        }
        true
    }

    /// A voter sent this witness the membership as of `slot`. It takes effect once it is durable
    /// (rule K3).
    pub(super) fn on_membership(&mut self, slot: Slot, bytes: &Bytes) {
        let (Some(core), Some(record)) = (&self.core, &self.record) else { return };
        let Some(configurations) = Configurations::decode(bytes) else { return };
        if slot <= core.commit_slot() || self.checkpoints.is_taking() {
            return;
        }

        let id = CheckpointId { slot, digest: 0, cluster: record.cluster };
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
        self.checkpoints.take_membership(membership, id, source, self.clock.now);
    }

    /// The membership that a voter sent is durable.
    pub(super) fn adopt_membership(&mut self, membership: MembershipSnapshot) {
        let MembershipSnapshot { slot, configurations } = membership;
        let Some(core) = &mut self.core else { return };
        if slot > core.applied_slot() {
            core.on_checkpoint(self.clock.now, slot, configurations);
        }
    }
}
