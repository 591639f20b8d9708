//! The core's explanations for what it does not do. It cannot log, so it hands them to its caller.

use crate::{Ballot, NodeId, Slot};

/// A rare decision and the values behind it, for a debug log. Nothing has to be done about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Decision {
    /// The election timer has expired, but this replica does not campaign, for this `reason`.
    NotCampaigning { reason: &'static str },
    /// This replica asks for pre-votes, and says whether it is in contact with a quorum.
    PreVoteRequested { ballot: Ballot, commit_slot: Slot, is_quorum_connected: bool },
    /// The replica `by`, which has `promised` that ballot, refused this replica's pre-vote.
    PreVoteLost { by: NodeId, ballot: Ballot, promised: Ballot },
    /// This replica, which has `promised` that ballot, refused a pre-vote for `ballot`.
    PreVoteRefused { ballot: Ballot, promised: Ballot, reason: &'static str },
    /// Likewise for a promise.
    PromiseRefused { ballot: Ballot, promised: Ballot, reason: &'static str },
    /// This replica now fetches the slots from `first` to `target` from `source`.
    CatchUpSourceChosen { source: NodeId, previous: Option<NodeId>, first: Slot, target: Slot },
    /// `source` has not answered the request for the slots from `first` on.
    CatchUpTimedOut { source: NodeId, first: Slot },
}
