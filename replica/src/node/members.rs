//! Membership changes that take several steps, from any replica.
//!
//! The replica that has the request repeats it to the leader until its own configuration shows the
//! result. The leader keeps nothing: it proposes the next step, or answers why it cannot. A change
//! of the leader therefore loses no request. Each repetition names the configuration that it has
//! seen, so that a delayed one cannot undo a later change.

use crate::client::operations::Goal;
use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use bytes::Bytes;
use quorate_consensus::ReconfigurationError;
use quorate_consensus::{
    Address, Change, Configuration, ConfigurationError, Member, Nanos, NodeId,
};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

/// Time between two repetitions.
pub(super) const REPEAT_INTERVAL: Nanos = Nanos::from_millis(100);

fn nodes(members: &[Member]) -> Vec<NodeId> {
    members.iter().map(|member| member.node).collect()
}

impl Goal {
    /// The voter that is to continue with another disk.
    pub(super) fn readmitted(&self) -> Option<NodeId> {
        let (node, _) = self.add.as_ref()?;
        self.remove.filter(|old| old == node)
    }

    fn is_readmission(&self) -> bool {
        self.readmitted().is_some()
    }

    /// Whether this removes the replica that `other` is to add.
    pub(super) fn cancels(&self, other: &Self) -> bool {
        self.add.is_none() && other.add.as_ref().map(|(node, _)| *node) == self.remove
    }

    /// Rejects what no step can reach from `latest`, and what looks like a mistake.
    fn check(
        &self,
        latest: &Configuration,
        is_connected: impl Fn(Member) -> bool,
    ) -> Result<(), Reason> {
        let invalid = |error| Err(Reason::Members(ReconfigurationError::Invalid(error)));
        let voters = nodes(&latest.voters);
        let Some((node, address)) = &self.add else {
            let is_last = voters.iter().all(|voter| Some(*voter) == self.remove);
            return if is_last { invalid(ConfigurationError::NoVoters) } else { Ok(()) };
        };
        if node.0 == 0 {
            return invalid(ConfigurationError::Members);
        }
        if address.len() > Configuration::ADDRESS_BYTES_MAX {
            return invalid(ConfigurationError::TooLarge);
        }

        // The repetition of a call that has succeeded finds the new voter, and not the old one.
        let is_elsewhere = latest.address(*node).is_some_and(|known| known.peer != *address);
        let has_old = self.remove.is_some_and(|old| latest.names(old));
        match (latest.voters.iter().find(|voter| voter.node == *node), self.remove) {
            (Some(_), _) if (is_elsewhere || has_old) && !self.is_readmission() => {
                Err(Reason::AlreadyVoter(*node))
            }
            (Some(voter), _) if !self.is_readmission() && !is_connected(*voter) => {
                Err(Reason::VoterAbsent(*node))
            }
            (None, Some(old)) if !has_old => Err(Reason::NotMember(old)),
            _ => Ok(()),
        }
    }

    /// The next change. A new voter first catches up as a learner.
    pub(super) fn step(&self, latest: &Configuration) -> Change {
        let mut change = Change {
            voters: nodes(&latest.voters),
            learners: nodes(&latest.learners),
            ..Change::default()
        };
        if let Some((node, peer)) = &self.add {
            let is_member = latest.members().any(|member| member.node == *node);
            let known = latest.address(*node);
            if !is_member || known.is_some_and(|known| known.peer != *peer) {
                let client = known.map(|known| known.client.clone()).unwrap_or_default();
                change.addresses.push(Address { node: *node, peer: peer.clone(), client });
                if !is_member {
                    change.learners.push(*node);
                }
                return change;
            }
        }

        let added = self.add.as_ref().map(|(node, _)| *node);
        for list in [&mut change.voters, &mut change.learners] {
            list.retain(|node| Some(*node) != self.remove && Some(*node) != added);
        }
        change.voters.extend(added);
        if self.is_readmission() {
            change.readmit.extend(added);
        }
        change
    }
}

/// The outcome of a linearizable read without queries.
pub(super) type Barrier = Receiver<Result<Bytes, Failure>>;

/// The request of a caller at this replica. There is at most one.
pub(crate) struct MembersRequest {
    pub(super) goal: Goal,
    reply: ReplySender<Configuration>,
    /// Until it has passed, the configuration of this replica may be outdated.
    barrier: Option<Barrier>,
    /// The member to remove, with the disk that it had after the barrier.
    leaving: Option<Member>,
    /// The newest configuration so far.
    configuration: u64,
    progressed_at: Nanos,
    repeat_at: Nanos,
    /// Why the last step was not proposed.
    obstacle: Reason,
}

impl MembersRequest {
    pub(super) fn new(goal: Goal, reply: ReplySender<Configuration>, barrier: Barrier) -> Self {
        Self {
            goal,
            reply,
            barrier: Some(barrier),
            leaving: None,
            configuration: 0,
            progressed_at: Nanos(0),
            repeat_at: Nanos(0),
            obstacle: Reason::NoLeader,
        }
    }

    /// Whether the request has begun: its barrier has passed, and `latest` admits it.
    fn begin(
        &mut self,
        latest: &Configuration,
        is_connected: impl Fn(Member) -> bool,
    ) -> Result<bool, Reason> {
        let Some(barrier) = &mut self.barrier else { return Ok(true) };
        match barrier.try_recv() {
            Ok(Ok(_)) => self.barrier = None,
            Ok(Err(Failure::Rejected(reason) | Failure::Unknown(reason))) => return Err(reason),
            Err(TryRecvError::Empty) => return Ok(false),
            Err(TryRecvError::Closed) => return Err(Reason::Stopped),
        }
        self.leaving =
            latest.voters.iter().copied().find(|member| Some(member.node) == self.goal.remove);
        self.goal.check(latest, is_connected).map(|()| true)
    }

    fn is_reached(&self, latest: &Configuration) -> bool {
        let is_added = |(node, _): &(NodeId, String)| nodes(&latest.voters).contains(node);
        let has_left = match self.goal.is_readmission() {
            true => latest.voters.iter().all(|member| Some(*member) != self.leaving),
            false => latest.members().all(|member| Some(member.node) != self.goal.remove),
        };
        self.goal.add.as_ref().is_none_or(is_added) && has_left
    }

    /// Replies if the goal is reached, or after `patience` without progress. Returns the request
    /// otherwise. `is_final` states whether `latest` is the only configuration in force.
    pub(super) fn check(
        mut self,
        latest: &Configuration,
        is_connected: impl Fn(Member) -> bool,
        is_final: bool,
        now: Nanos,
        patience: Nanos,
    ) -> Option<Self> {
        match self.begin(latest, is_connected) {
            Ok(true) => {}
            Ok(false) => return Some(self),
            Err(reason) => {
                let _ = self.reply.send(Err(Failure::Rejected(reason)));
                return None;
            }
        }
        if latest.id != self.configuration {
            self.configuration = latest.id;
            self.progressed_at = now;
            self.repeat_at = now;
            self.obstacle = Reason::TimedOut;
        }
        let outcome = if is_final && self.is_reached(latest) {
            Ok(latest.clone())
        } else if self.reply.is_closed() || now.since(self.progressed_at) >= patience {
            Err(Failure::Unknown(self.obstacle))
        } else {
            return Some(self);
        };
        let _ = self.reply.send(outcome);
        None
    }

    /// Whether the leader is to be asked now. If so, the next interval begins.
    pub(super) fn begin_repetition(&mut self, now: Nanos) -> bool {
        let is_due = self.barrier.is_none() && now >= self.repeat_at;
        if is_due {
            self.repeat_at = now + REPEAT_INTERVAL;
        }
        is_due
    }

    /// The leader has not proposed the step after `configuration`.
    pub(super) fn on_refusal(
        &mut self,
        configuration: u64,
        is_catching_up: bool,
        reason: Reason,
        now: Nanos,
    ) {
        if configuration == self.configuration {
            self.obstacle = reason;
            if is_catching_up {
                self.progressed_at = now;
            }
        }
    }

    pub(super) fn fail(self, reason: Reason) {
        let _ = self.reply.send(Err(Failure::Unknown(reason)));
    }
}
