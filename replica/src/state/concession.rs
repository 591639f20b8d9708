//! Decides which state is served if the replicas differ and no majority agrees (rule D6).
//!
//! Nobody can tell which state is right, but serving several of them would give clients
//! contradictory results. A replica therefore yields to the leader: it stops serving and no longer
//! campaigns, so every later leader has that leader's state too.
//!
//! Unlike a replica that was outvoted, one that yields may well be right. Its digests still count,
//! so that a majority can overrule the leader once a missing voter has returned.

use super::digests::SETTLE_TIMEOUT;
use quorate_consensus::{Configuration, Nanos, NodeId, Slot};

/// The slot at which a peer differs from this replica, and when we noticed.
pub(super) type Difference = (Slot, Nanos);

/// Whether this replica yields to the leader, according to one kind of digest.
#[derive(Debug, Default)]
pub(super) struct Concession {
    /// The slot at which this replica's state has to be confirmed before it serves again.
    pub(super) slot: Option<Slot>,
    /// Whether it differs from the leader, and is waiting for a majority to settle that.
    pub(super) is_pending: bool,
}

impl Concession {
    /// `unsettled` returns a peer's difference unless a majority has confirmed this replica, and
    /// `is_cleared` whether a majority or the leader agrees with this replica at a slot or later.
    pub(super) fn update(
        &mut self,
        leader: Option<NodeId>,
        members: &Configuration,
        now: Nanos,
        unsettled: impl Fn(NodeId) -> Option<Difference>,
        is_cleared: impl Fn(Slot) -> bool,
    ) {
        self.slot.take_if(|slot| is_cleared(*slot));
        let difference = leader.and_then(&unsettled);
        if let Some((slot, since)) = difference {
            let opponents = members.voters.iter().filter_map(|voter| unsettled(voter.node)).count();
            let is_hopeless = 2 * opponents >= members.voters.len();
            if is_hopeless || now.since(since) >= SETTLE_TIMEOUT {
                self.slot.get_or_insert(slot);
            }
        }
        self.is_pending = difference.is_some() && self.slot.is_none();
    }
}
