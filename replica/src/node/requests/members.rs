//! Runs multi-step membership changes, from any replica.
//!
//! The replica that got the request keeps resending it to the leader until its own configuration
//! shows the result. The leader keeps no state for the request: it either proposes the next step or
//! says why it cannot. A leader change therefore never loses a request. Each retry includes the
//! configuration that the sender has seen, so a delayed retry cannot undo a later change.

use crate::client::outcome::{Failure, Reason};
use crate::client::pending::ReplySender;
use crate::client::request::Terms;
use bytes::Bytes;
use quorate_consensus::ReconfigurationError;
use quorate_consensus::{
    Address, Change, Configuration, ConfigurationError, Member, MemberChange, Nanos, NodeId, Slot,
};
use std::collections::BTreeMap;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

/// The time between retries.
pub(crate) const REPEAT_INTERVAL: Nanos = Nanos::from_millis(100);

fn nodes(members: &[Member]) -> Vec<NodeId> {
    members.iter().map(|member| member.node).collect()
}

/// The voter that is being re-added with a new disk, if any.
pub(crate) fn readmitted(goal: &MemberChange) -> Option<NodeId> {
    goal.leaving().filter(|old| goal.staying().is_some_and(|new| new.node == *old))
}

/// The replica that is being made a voter, if any.
fn promoted(goal: &MemberChange) -> Option<NodeId> {
    match goal {
        MemberChange::Voter(new) | MemberChange::Replace { new, .. } => Some(new.node),
        MemberChange::Learner(_) | MemberChange::Move(_) | MemberChange::Remove(_) => None,
    }
}

/// Returns `given`, with its empty fields filled in from `known`.
pub(crate) fn completed(given: &Address, known: Option<&Address>) -> Address {
    let Some(known) = known else { return given.clone() };
    let or = |given: &String, known| if given.is_empty() { known } else { given }.clone();
    let (peer, client) = (or(&given.peer, &known.peer), or(&given.client, &known.client));
    Address { node: given.node, peer, client }
}

/// Rejects goals that cannot be reached from `latest`, or that look like a mistake.
fn check_goal(
    goal: &MemberChange,
    latest: &Configuration,
    is_connected: impl Fn(Member) -> bool,
) -> Result<(), Reason> {
    let invalid = |error| Err(Reason::Members(ReconfigurationError::Invalid(error)));
    let Some(address) = goal.staying() else {
        let is_last = latest.voters.iter().all(|voter| Some(voter.node) == goal.leaving());
        return if is_last { invalid(ConfigurationError::NoVoters) } else { Ok(()) };
    };
    let node = address.node;
    if node.0 == 0 {
        return invalid(ConfigurationError::Members);
    }
    if address.peer.len().max(address.client.len()) > Configuration::ADDRESS_BYTES_MAX {
        return invalid(ConfigurationError::TooLarge);
    }
    if matches!(goal, MemberChange::Move(_)) || readmitted(goal).is_some() {
        return if latest.names(node) { Ok(()) } else { Err(Reason::NotMember(node)) };
    }

    // Retrying a call that has already succeeded finds the new voter but not the old one.
    let peer = completed(address, latest.address(node)).peer;
    let is_elsewhere = latest.address(node).is_some_and(|known| known.peer != peer);
    let has_old = goal.leaving().is_some_and(|old| latest.names(old));
    match (latest.voters.iter().find(|voter| voter.node == node), goal.leaving()) {
        (Some(_), _) if is_elsewhere || has_old => Err(Reason::AlreadyVoter(node)),
        (Some(voter), _) if !is_connected(*voter) => Err(Reason::VoterAbsent(node)),
        (None, Some(old)) if !has_old => Err(Reason::NotMember(old)),
        _ => Ok(()),
    }
}

/// The address that the next change must publish, if the goal requires that first.
///
/// The first configuration has no addresses, because each replica still uses its own list at that
/// point. We don't count that as a difference, unless the address is all that the caller asked for.
fn due_address(goal: &MemberChange, latest: &Configuration) -> Option<Address> {
    let given = goal.staying()?;
    let address = completed(given, latest.address(given.node));
    let is_due = match latest.address(address.node) {
        Some(known) if latest.names(address.node) => *known != address,
        _ => !latest.names(address.node) || matches!(goal, MemberChange::Move(_)),
    };
    is_due.then_some(address)
}

/// The next change towards `goal`. A new voter first catches up as a learner.
pub(crate) fn next_step(goal: &MemberChange, latest: &Configuration) -> Change {
    let mut change = Change {
        voters: nodes(&latest.voters),
        learners: nodes(&latest.learners),
        ..Change::default()
    };
    if let Some(address) = due_address(goal, latest) {
        change.learners.extend((!latest.names(address.node)).then_some(address.node));
        change.addresses.push(address);
        return change;
    }

    for list in [&mut change.voters, &mut change.learners] {
        list.retain(|node| ![goal.leaving(), promoted(goal)].contains(&Some(*node)));
    }
    change.voters.extend(promoted(goal));
    change.readmit.extend(readmitted(goal));
    change
}

/// A [`DiskTest`] restarts if no request has asked about it for this long.
const DISK_TEST_LIFETIME: Nanos = Nanos::from_millis(2_000);

/// Checks that every disk that a voter change depends on has made a new slot durable (rule C5).
///
/// A replica with a stalled disk still looks healthy: it stays connected, learns what is chosen,
/// and applies it. In an idle cluster not even that replica knows about the fault, and the
/// membership change would be the first write to need the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskTest {
    /// The configuration that is to be changed, and the slot that the disks must have.
    begun: Option<(u64, Slot)>,
    asked_at: Nanos,
    /// Like `begun`, but for the configuration's first test.
    first: Option<(u64, Slot)>,
    /// The last slot that each new voter had stored when it was last asked about.
    stored: BTreeMap<NodeId, Slot>,
}

impl DiskTest {
    /// The slot that the disks must have. A new test asks for the one after `last_slot`.
    pub(crate) fn slot(&mut self, configuration: u64, last_slot: Slot, now: Nanos) -> Slot {
        let is_recent = now.since(std::mem::replace(&mut self.asked_at, now)) < DISK_TEST_LIFETIME;
        self.begun.take_if(|(id, _)| *id != configuration || !is_recent);
        self.begun.get_or_insert((configuration, last_slot.next())).1
    }

    /// The slot that a new voter must have applied, given the one that the disks must have. It does
    /// not move when the test restarts, so that a busy learner reaches it however far it lags.
    pub(crate) fn slot_to_apply(&mut self, configuration: u64, slot: Slot) -> Slot {
        self.first.take_if(|(id, _)| *id != configuration);
        self.first.get_or_insert((configuration, slot)).1
    }

    /// Records that `node` has stored the slots up to `stored`. Returns whether it has come closer
    /// to `slot` since the last call, and has yet to reach it.
    pub(crate) fn is_approaching(&mut self, node: NodeId, stored: Slot, slot: Slot) -> bool {
        self.stored.insert(node, stored).is_some_and(|before| before < stored && stored < slot)
    }

    /// Checks that the new voters of `next`, and a quorum of all its voters, have that slot.
    pub(crate) fn check(
        latest: &Configuration,
        next: &Configuration,
        has_slot: impl Fn(NodeId) -> bool,
    ) -> Result<(), ReconfigurationError> {
        let mut failed = next.voters.iter().filter(|voter| !has_slot(voter.node));
        let ready = next.voters.len() - failed.clone().count();
        match failed.find(|voter| !latest.voters.contains(voter)) {
            Some(new) => Err(ReconfigurationError::NotReady { node: new.node }),
            None if ready >= next.quorum() => Ok(()),
            None => Err(ReconfigurationError::QuorumUnavailable { ready, needed: next.quorum() }),
        }
    }
}

/// The outcome of a read barrier, which is a linearizable read without queries.
pub(crate) type Barrier = Receiver<Result<Bytes, Failure>>;

/// A local caller's request. There is at most one at a time.
pub(crate) struct MembersRequest {
    pub(crate) goal: MemberChange,
    reply: ReplySender<Configuration>,
    /// Until this barrier has passed, this replica's configuration may be stale.
    barrier: Option<Barrier>,
    /// The member to remove, with the disk that it had after the read barrier.
    leaving: Option<Member>,
    /// Whether the replica being added or changed has been a member at any time since the read
    /// barrier.
    has_joined: bool,
    /// The newest configuration so far.
    configuration: u64,
    progressed_at: Nanos,
    /// The request fails after this time without progress.
    patience: Nanos,
    deadline: Nanos,
    repeat_at: Nanos,
    /// Why the last step was not proposed.
    obstacle: Reason,
}

impl MembersRequest {
    pub(crate) fn new(
        goal: MemberChange,
        reply: ReplySender<Configuration>,
        barrier: Barrier,
        terms: Terms,
    ) -> Self {
        Self {
            goal,
            reply,
            barrier: Some(barrier),
            leaving: None,
            has_joined: false,
            configuration: 0,
            progressed_at: Nanos(0),
            patience: Nanos(terms.timeout.0.saturating_mul(2)),
            deadline: terms.long_deadline(),
            repeat_at: Nanos(0),
            obstacle: Reason::NoLeader,
        }
    }

    /// Whether the request has started, which requires that its read barrier has passed and
    /// `latest` permits it.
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
            latest.voters.iter().copied().find(|member| Some(member.node) == self.goal.leaving());
        check_goal(&self.goal, latest, is_connected).map(|()| true)
    }

    fn is_reached(&self, latest: &Configuration) -> bool {
        let goal = &self.goal;
        let has_left = match readmitted(goal) {
            Some(_) => latest.voters.iter().all(|member| Some(*member) != self.leaving),
            None => goal.leaving().is_none_or(|old| !latest.names(old)),
        };
        let votes = promoted(goal).is_none_or(|node| nodes(&latest.voters).contains(&node));
        has_left && votes && due_address(goal, latest).is_none()
    }

    /// Replies if the goal has been reached, or if there has been no progress for too long.
    /// Otherwise returns the request. `is_final` says whether `latest` is the only configuration in
    /// force.
    pub(crate) fn check(
        mut self,
        latest: &Configuration,
        is_connected: impl Fn(Member) -> bool,
        is_final: bool,
        now: Nanos,
    ) -> Option<Self> {
        match self.begin(latest, is_connected) {
            Ok(true) => {}
            Ok(false) => return Some(self),
            Err(reason) => {
                let _ = self.reply.send(Err(Failure::Rejected(reason)));
                return None;
            }
        }
        if let Some(Address { node, .. }) = self.goal.staying() {
            // Someone has removed the replica, and may be deleting its data.
            if self.has_joined && !latest.names(*node) {
                let _ = self.reply.send(Err(Failure::Unknown(Reason::NotMember(*node))));
                return None;
            }
            self.has_joined = latest.names(*node);
        }
        if latest.id != self.configuration {
            self.configuration = latest.id;
            self.progressed_at = now;
            self.repeat_at = now;
            self.obstacle = Reason::TimedOut;
        }
        let outcome = if is_final && self.is_reached(latest) {
            Ok(latest.clone())
        } else if now >= self.deadline && now.since(self.progressed_at).0 < self.patience.0 / 4 {
            // There was progress in the second half of the timeout, so nothing is blocking the
            // change.
            Err(Failure::Unknown(Reason::InProgress))
        } else if self.reply.is_closed()
            || now.since(self.progressed_at) >= self.patience
            || now >= self.deadline
        {
            Err(Failure::Unknown(self.obstacle))
        } else {
            return Some(self);
        };
        let _ = self.reply.send(outcome);
        None
    }

    /// Whether it is time to ask the leader again. If so, this starts the next retry interval.
    pub(crate) fn begin_retry(&mut self, now: Nanos) -> bool {
        let is_due = self.barrier.is_none() && now >= self.repeat_at;
        if is_due {
            self.repeat_at = now + REPEAT_INTERVAL;
        }
        is_due
    }

    /// Called when the leader has refused to propose the step after `configuration`.
    pub(crate) fn on_refusal(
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

    pub(crate) fn reject(self, reason: Reason) {
        let _ = self.reply.send(Err(Failure::Rejected(reason)));
    }

    pub(crate) fn fail(self, reason: Reason) {
        let _ = self.reply.send(Err(Failure::Unknown(reason)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(node: u16, peer: &str, client: &str) -> Address {
        Address { node: NodeId(node), peer: peer.into(), client: client.into() }
    }

    /// The voters 1 to 3, and the learner 4 with its addresses.
    fn members() -> Configuration {
        let member = |node| Member { node: NodeId(node), ..Member::default() };
        Configuration {
            learners: vec![member(4)],
            addresses: vec![address(4, "d:1", "d:2")],
            ..Configuration::of_voters(1, (1..=3).map(member).collect())
        }
    }

    #[test]
    fn a_replacement_makes_a_learner_first_and_keeps_the_other_members() {
        let replace = |new| next_step(&MemberChange::Replace { old: NodeId(2), new }, &members());
        let first = replace(address(5, "e:1", "e:2"));
        assert_eq!(first.voters, [1, 2, 3].map(NodeId));
        assert_eq!(first.learners, [4, 5].map(NodeId));
        assert_eq!(first.addresses, [address(5, "e:1", "e:2")]);

        let second = replace(address(4, "", ""));
        assert_eq!(second, Change { voters: [1, 3, 4].map(NodeId).into(), ..Change::default() });
    }

    #[test]
    fn a_move_keeps_what_it_does_not_name_and_adds_no_member() {
        let moved = next_step(&MemberChange::Move(address(4, "x:1", "")), &members());
        assert_eq!(moved.addresses, [address(4, "x:1", "d:2")]);
        assert_eq!(moved.learners, [NodeId(4)]);

        let outsider = MemberChange::Move(address(9, "x:1", ""));
        assert_eq!(check_goal(&outsider, &members(), |_| true), Err(Reason::NotMember(NodeId(9))));
    }

    #[test]
    fn a_change_of_the_voters_needs_the_disks_that_it_depends_on() {
        let check = |voters: &[u16], hanging: u16| {
            let member = |node: &u16| Member { node: NodeId(*node), ..Member::default() };
            let next = Configuration::of_voters(2, voters.iter().map(member).collect());
            DiskTest::check(&members(), &next, |node| node.0 != hanging)
        };
        assert_eq!(check(&[1, 2], 3), Ok(()));
        assert_eq!(check(&[1, 3, 4], 3), Ok(()));
        let no_quorum = ReconfigurationError::QuorumUnavailable { ready: 1, needed: 2 };
        assert_eq!(check(&[1, 3], 3), Err(no_quorum));
        assert_eq!(check(&[1, 2, 4], 4), Err(ReconfigurationError::NotReady { node: NodeId(4) }));
    }

    #[test]
    fn a_disk_test_keeps_its_slot_while_it_is_asked_about() {
        let mut test = DiskTest::default();
        let mut slot = |id, last, ms| test.slot(id, Slot(last), Nanos::from_millis(ms)).0;
        assert_eq!([slot(1, 10, 0), slot(1, 20, 1_500), slot(1, 30, 3_000)], [11; 3]);
        assert_eq!([slot(2, 40, 3_100), slot(2, 50, 9_000)], [41, 51]);
    }

    /// A request waits for as long as this holds, so it must end for a disk that hangs, and for a
    /// replica that has the slot but is refused for another reason.
    #[test]
    fn only_progress_counts_as_approaching() {
        let mut test = DiskTest::default();
        let is_approaching = |stored| test.is_approaching(NodeId(4), Slot(stored), Slot(10));
        assert_eq!([3, 5, 5, 9, 12].map(is_approaching), [false, true, false, true, false]);
    }

    #[test]
    fn slot_to_apply_outlasts_a_restart() {
        let mut test = DiskTest::default();
        let mut slot = |id, tested| test.slot_to_apply(id, Slot(tested)).0;
        assert_eq!([slot(1, 11), slot(1, 51), slot(2, 61)], [11, 11, 61]);
    }

    #[test]
    fn a_voter_is_not_demoted_to_a_learner() {
        let step = next_step(&MemberChange::Learner(address(2, "b:1", "")), &members());
        assert_eq!(step.voters, [1, 2, 3].map(NodeId));
    }
}
