//! [`Receivers`] tracks the peers that have chosen this replica as their snapshot source.

use super::fetch::bytes_in;
use crate::status::SnapshotTransfer;
use quorate_consensus::{Nanos, NodeId};
use std::collections::BTreeMap;

/// A peer that has sent no request for this long has finished, failed or chosen another source.
const REQUEST_TIMEOUT: Nanos = Nanos::from_millis(2_000);

#[derive(Default)]
pub(super) struct Receivers(BTreeMap<NodeId, Receiver>);

struct Receiver {
    stage: Stage,
    began_at: Nanos,
    active_at: Nanos,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// We had no snapshot for the peer.
    Waiting,
    /// We have sent the first `sent` of `blocks` blocks.
    Reading { sent: u64, blocks: u64 },
}

impl Receivers {
    pub(super) fn update(&mut self, peer: NodeId, stage: Stage, now: Nanos) {
        let began_at = self.0.get(&peer).map_or(now, |receiver| receiver.began_at);
        self.0.insert(peer, Receiver { stage, began_at, active_at: now });
    }

    pub(super) fn expire(&mut self, now: Nanos) {
        self.0.retain(|_, receiver| now.since(receiver.active_at) < REQUEST_TIMEOUT);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_waiting(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_some_and(|receiver| receiver.stage == Stage::Waiting)
    }

    pub(super) fn is_any_waiting(&self) -> bool {
        self.0.values().any(|receiver| receiver.stage == Stage::Waiting)
    }

    /// The unfinished transfers. `prepared_bytes` is `None` if we cannot prepare a snapshot.
    pub(super) fn status(&self, prepared_bytes: Option<u64>, now: Nanos) -> Vec<SnapshotTransfer> {
        let transfer = |(peer, receiver): (&NodeId, &Receiver)| {
            let (bytes, total_bytes) = match receiver.stage {
                Stage::Waiting => (prepared_bytes?, None),
                Stage::Reading { sent, blocks } if sent >= blocks => return None,
                Stage::Reading { sent, blocks } => (bytes_in(sent), Some(bytes_in(blocks))),
            };
            let elapsed_ms = now.since(receiver.began_at).0 / 1_000_000;
            Some(SnapshotTransfer { peer: *peer, bytes, total_bytes, elapsed_ms })
        };
        self.0.iter().filter_map(transfer).collect()
    }
}
