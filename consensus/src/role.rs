//! The current role of a replica. Each variant owns the data that only this role needs.
//!
//! ```text
//!              election timer              quorum of pre-votes
//!   Follower ----------------> PreCandidate ----------------> Candidate
//!      ^                            |                             | quorum of promises
//!      | leader found,              | leader found,               v
//!      | rejected, timed out        | timed out                Adopting
//!      +----------------------------+                             | all values fetched
//!      ^                                                          v
//!      +---------- higher promise seen, or quorum lost -------- Leader
//! ```

use crate::{Ballot, Configuration, Incarnation, Member, Nanos, NodeId, Run, Slot, Value};
use alloc::vec::Vec;

#[derive(Clone, Debug)]
pub(crate) enum Role {
    Follower,
    PreCandidate(PreCandidate),
    Candidate(Candidate),
    Adopting(Adopting),
    Leader(Leader),
}

/// A replica that is asking whether an election could succeed. It has not promised anything yet.
#[derive(Clone, Debug)]
pub(crate) struct PreCandidate {
    /// The ballot of the planned election.
    pub(crate) ballot: Ballot,
    /// The pre-votes granted so far, including our own, each with the voter's promise at the time.
    pub(crate) granted: Vec<(Member, Ballot)>,
}

/// A promise received in phase 1.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedPromise {
    pub(crate) member: Member,
    pub(crate) commit_slot: Slot,
    pub(crate) runs: Vec<Run>,
}

/// A replica that is collecting promises.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) ballot: Ballot,
    /// The first slot of phase 1.
    pub(crate) from: Slot,
    /// At most one per node. This replica's promise is added when it is durable.
    pub(crate) promises: Vec<ReceivedPromise>,
}

/// A candidate that has a quorum of promises, and is fetching the values that it must propose
/// again.
#[derive(Clone, Debug)]
pub(crate) struct Adopting {
    pub(crate) ballot: Ballot,
    /// The first slot of phase 1.
    pub(crate) from: Slot,
    /// Grows when a fetched configuration adds members (rule C3).
    pub(crate) promises: Vec<ReceivedPromise>,
    /// Fetched configurations whose members were asked for promises.
    pub(crate) found: Vec<Configuration>,
    /// The highest commit slot reported in a promise. The candidate catches up to it first.
    pub(crate) chosen_through: Slot,
    /// The replica that reported `chosen_through`.
    pub(crate) chosen_source: NodeId,
    /// The value to propose for each slot above `chosen_through`.
    pub(crate) plan: Vec<Adoption>,
    /// When a missing value, or part of a long message, last arrived (rule E2).
    pub(crate) received_at: Option<Nanos>,
}

/// What a new leader proposes for a slot above the commit slot.
#[derive(Clone, Debug)]
pub(crate) enum Adoption {
    /// No promise reports a value. The leader proposes a no-op.
    Hole,
    /// The value accepted under the highest ballot.
    Held { ballot: Ballot, value: Value },
    /// Like `Held`, but the value still has to be fetched from `holder`.
    Missing { ballot: Ballot, holder: NodeId },
}

/// The leader's replication state for one follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) node: NodeId,
    /// The next slot to send. None while the follower's position is unknown: its channel is down,
    /// or no row has arrived since it came up.
    pub(crate) next: Option<Slot>,
    /// The storage incarnation to which `matched` and `pong` belong.
    pub(crate) incarnation: Incarnation,
    /// The follower's durable vote under the leader's ballot.
    pub(crate) matched: Slot,
    /// Whether the last commit succeeded without this follower's vote.
    pub(crate) is_spare: bool,
    /// Whether completed writes to the follower count as its votes (rule B1).
    pub(crate) passive: bool,
    /// The newest read-index ping that the follower answered under the leader's ballot.
    pub(crate) pong: u64,
    /// The send time of the newest ping that the follower answered with a lease.
    pub(crate) leased_at: Option<Nanos>,
    /// Whether we have told the follower that the slots it needs are no longer in the leader's
    /// memory.
    pub(crate) behind_reported: bool,
}

impl Progress {
    /// The state of a follower before its first row in this leadership.
    pub(crate) fn unknown(node: NodeId) -> Self {
        Self {
            node,
            next: None,
            incarnation: Incarnation(0),
            matched: Slot::ZERO,
            is_spare: false,
            passive: false,
            pong: 0,
            leased_at: None,
            behind_reported: false,
        }
    }

    /// Called when the follower has a new disk. Votes from its previous disk do not count (rule
    /// C6).
    pub(crate) fn reset_votes(&mut self, incarnation: Incarnation) {
        self.incarnation = incarnation;
        self.matched = Slot::ZERO;
        self.pong = 0;
        self.leased_at = None;
        self.passive = false;
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) ballot: Ballot,
    /// The no-op after the adopted values. Reads wait until it is chosen.
    pub(crate) barrier: Slot,
    /// The next slot to propose.
    pub(crate) next_slot: Slot,
    /// Payload bytes that have been proposed, but are not known to be chosen yet.
    pub(crate) bytes_in_flight: usize,
    pub(crate) progress: Vec<Progress>,
    /// The newest read-index ping.
    pub(crate) ping: u64,
    /// When this leadership began.
    pub(crate) since: Nanos,
    /// The leadership transfer in progress.
    pub(crate) transfer: Option<Transfer>,
}

/// A leadership transfer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) deadline: Nanos,
    /// Whether proposals are paused because the successor has almost caught up.
    pub(crate) closing: bool,
    /// Whether the successor was asked to campaign.
    pub(crate) requested: bool,
    /// Whether the leader steps down if the transfer times out.
    pub(crate) resigns: bool,
}

impl Role {
    pub(crate) fn leader(&self) -> Option<&Leader> {
        match self {
            Self::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    pub(crate) fn leader_mut(&mut self) -> Option<&mut Leader> {
        match self {
            Self::Leader(leader) => Some(leader),
            _ => None,
        }
    }
}

impl Leader {
    pub(crate) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.progress.iter_mut().find(|progress| progress.node == node)
    }

    pub(crate) fn progress(&self, node: NodeId) -> Option<&Progress> {
        self.progress.iter().find(|progress| progress.node == node)
    }

    /// `member`'s progress, or `None` if that node now has a different disk (rule C6).
    pub(crate) fn progress_of(&self, member: Member) -> Option<&Progress> {
        self.progress(member.node).filter(|progress| progress.incarnation == member.incarnation)
    }

    /// The newest proposed slot.
    pub(crate) fn newest_slot(&self) -> Slot {
        self.next_slot.previous()
    }
}

/// The public name of a role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "lowercase"))]
pub enum RoleName {
    /// Votes, and follows a leader or waits for one.
    Follower,
    /// Runs an election.
    Candidate,
    /// Proposes values.
    Leader,
    /// Receives the log without voting.
    Learner,
}

impl core::fmt::Display for RoleName {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Learner => "learner",
        })
    }
}
