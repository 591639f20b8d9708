//! Detects divergence by comparing the replicas' digests at the same slots (rules D1 and D2).
//!
//! A digest chains together every value and reply up to its slot, so once two replicas differ, they
//! differ at all later slots. Each replica sends two digests: its latest, and the latest on which a
//! majority of the voters agree. If the receiver's own digest differs from the majority's at that
//! slot, the receiver has diverged. If it only differs from the sender's newest digest, one of the
//! two is wrong, but we cannot tell which (see `concession.rs`).

use super::concession::{Concession, Difference};
use super::state_digests::StateDigests;
use quorate_consensus::{Configuration, Message, Nanos, NodeId, Slot};
use std::collections::{BTreeMap, VecDeque};

/// Minimum time between two messages to the peers.
const SEND_INTERVAL: Nanos = Nanos::from_millis(100);
/// How long a majority has to settle a difference before we report it as unsettled.
pub(super) const SETTLE_TIMEOUT: Nanos = Nanos::from_millis(1_000);
/// How many digests we keep below the confirmed slot, and in total. A peer's messages refer to
/// slots that are up to two intervals old.
const HISTORY_MIN: usize = 1 << 10;
const HISTORY_MAX: usize = 1 << 16;

/// The digest after a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) slot: Slot,
    pub(crate) digest: u64,
}

#[derive(Debug, Default)]
struct Peer {
    /// The peer's samples for slots that this replica has not applied yet. We keep the oldest ones,
    /// because a lagging replica would never reach the newest.
    newest: Option<Sample>,
    confirmed: Option<Sample>,
    /// The highest slot at which the peer's digest matched ours.
    agreed: Slot,
    /// The first later slot at which its digest differed, and when we noticed.
    differs: Option<Difference>,
}

impl Peer {
    /// A peer that has replayed its log can differ at a slot where it agreed before.
    fn on_difference(&mut self, slot: Slot) {
        if slot <= self.agreed {
            self.agreed = Slot::ZERO;
        }
    }
}

/// This replica's digests, and what it knows about its peers' digests.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    /// The digests of consecutive slots up to `last`.
    history: VecDeque<u64>,
    last: Slot,
    confirmed: Sample,
    peers: BTreeMap<NodeId, Peer>,
    /// The lowest slot for which a peer's sample is waiting to be compared.
    awaited: Option<Slot>,
    /// The slots in the last message, and its time.
    sent: [Slot; 3],
    sent_at: Nanos,
    /// A slot at which a majority has a different digest.
    diverged_at: Option<Slot>,
    concession: Concession,
    /// The digests of whole states, which are sent in the same messages.
    pub(crate) states: StateDigests,
}

impl Digests {
    /// Starts over after the state was restored from a checkpoint. Only a rebuild clears a
    /// divergence, because any other checkpoint may be this replica's own.
    pub(crate) fn on_state_replaced(&mut self, Sample { slot, digest }: Sample, is_rebuilt: bool) {
        let Self { diverged_at, concession, states, .. } = std::mem::take(self);
        self.history.push_back(digest);
        self.last = slot;
        self.diverged_at = diverged_at.filter(|_| !is_rebuilt);
        self.concession.slot = concession.slot.filter(|_| !is_rebuilt);
        self.states = states;
        self.states.on_state_replaced(is_rebuilt);
    }

    pub(crate) fn diverged_at(&self) -> Option<Slot> {
        self.diverged_at.or(self.states.diverged_at())
    }

    /// Treats the state as diverged until a majority confirms it at `slot` or later.
    pub(crate) fn suspect(&mut self, slot: Slot) {
        self.diverged_at = Some(slot);
    }

    /// The newest digest up to `slot` that a replay is sure to reproduce, or the default if we have
    /// none. Once replicas differ, that is only one that a majority has confirmed.
    pub(crate) fn reproducible(&self, slot: Slot) -> Sample {
        let is_disputed = self.diverged_at().or(self.yielded_at()).is_some()
            || self.peers.values().any(|peer| peer.differs.is_some());
        let slot =
            slot.min(if is_disputed { self.advertised_confirmation().slot } else { self.last });
        let digest = digest_at(&self.history, self.last, slot).filter(|_| slot > Slot::ZERO);
        digest.map_or_else(Sample::default, |digest| Sample { slot, digest })
    }

    /// The slot at which this replica differs from the leader, if it yields to it (rule D6).
    pub(crate) fn yielded_at(&self) -> Option<Slot> {
        self.concession.slot.or(self.states.yielded_at())
    }

    /// Yields until a majority or the leader confirms the state at `slot` or later.
    pub(crate) fn yield_from(&mut self, slot: Slot) {
        self.concession.slot = Some(slot);
    }

    /// Decides whether this replica yields to `leader`.
    pub(crate) fn defer_to(&mut self, leader: Option<NodeId>, members: &Configuration, now: Nanos) {
        let confirmed = self.confirmed.slot;
        let mut cleared = confirmed;
        if let Some(leader) = leader.and_then(|node| self.peers.get_mut(&node)) {
            // A difference that is settled must not hide a later one.
            leader.differs.take_if(|(slot, _)| *slot <= confirmed);
            cleared = cleared.max(leader.agreed);
        }
        let unsettled = |node| self.peers.get(&node)?.differs.filter(|(slot, _)| *slot > confirmed);
        self.concession.update(leader, members, now, unsettled, |slot| slot <= cleared);
        self.states.defer_to(leader, members, now);
    }

    /// The next slot was applied.
    pub(crate) fn push(&mut self, Sample { slot, digest }: Sample, now: Nanos) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(digest);
        self.last = slot;
        if self.awaited.is_some_and(|awaited| awaited <= slot) {
            self.compare(now);
        }
    }

    /// A peer sent its newest digest, and its newest confirmed one.
    pub(crate) fn on_samples(
        &mut self,
        from: NodeId,
        newest: Sample,
        confirmed: Sample,
        now: Nanos,
    ) {
        let peer = self.peers.entry(from).or_default();
        peer.newest.get_or_insert(newest);
        // A lower slot means that the peer has withdrawn the confirmation that is still waiting.
        if peer.confirmed.is_none_or(|waiting| confirmed.slot < waiting.slot) {
            peer.confirmed = Some(confirmed);
        }
        self.compare(now);
    }

    fn compare(&mut self, now: Nanos) {
        let is_applied = |sample: &mut Sample| sample.slot <= self.last;
        let own = |slot| digest_at(&self.history, self.last, slot);
        for peer in self.peers.values_mut() {
            if let Some(Sample { slot, digest }) = peer.confirmed.take_if(is_applied) {
                match own(slot) {
                    Some(own) if own != digest => {
                        peer.on_difference(slot);
                        self.diverged_at = self.diverged_at.or(Some(slot));
                    }
                    Some(_) => peer.agreed = peer.agreed.max(slot),
                    None => {}
                }
            }
            if let Some(Sample { slot, digest }) = peer.newest.take_if(is_applied) {
                match own(slot) {
                    Some(own) if own != digest => {
                        peer.on_difference(slot);
                        peer.differs = peer.differs.or(Some((slot, now)));
                    }
                    Some(_) => {
                        peer.agreed = peer.agreed.max(slot);
                        peer.differs = None;
                    }
                    None => {}
                }
            }
        }
        let waiting = self.peers.values().flat_map(|peer| [peer.newest, peer.confirmed]);
        self.awaited = waiting.flatten().map(|sample| sample.slot).min();
    }

    /// The message for all peers, if it is due. `own` is this replica.
    pub(crate) fn poll_message(
        &mut self,
        own: NodeId,
        members: &Configuration,
        now: Nanos,
    ) -> Option<Message> {
        if now.since(self.sent_at) < SEND_INTERVAL {
            return None;
        }
        self.peers.retain(|node, _| members.names(*node));
        self.confirm(own, members);
        if self.sent == self.current_slots() {
            return None;
        }
        self.sent = self.current_slots();
        self.sent_at = now;
        self.message()
    }

    /// The current samples, or `None` before the first slot.
    pub(crate) fn message(&self) -> Option<Message> {
        let confirmed = self.advertised_confirmation();
        Some(Message::Digest {
            slot: self.last,
            digest: *self.history.back()?,
            confirmed_slot: confirmed.slot,
            confirmed_digest: confirmed.digest,
            state_slot: self.states.own().slot,
            state_format: self.states.own().format,
            state_digest: self.states.own().digest,
        })
    }

    /// A diverged replica confirms nothing (rule D2). The majority that once agreed with it may no
    /// longer exist, for example because a disk was replaced. Its old confirmation would then take
    /// the current majority out of service with every message.
    fn advertised_confirmation(&self) -> Sample {
        if self.diverged_at().is_some() { Sample::default() } else { self.confirmed }
    }

    /// Finds the highest slot at which a majority of the voters had the same digest as this
    /// replica.
    fn confirm(&mut self, own: NodeId, members: &Configuration) {
        let agreed = |node: NodeId| match self.peers.get(&node) {
            _ if node == own => self.last,
            peer => peer.map_or(Slot::ZERO, |peer| peer.agreed),
        };
        let slots = || members.voters.iter().map(|voter| agreed(voter.node));
        let is_majority =
            |slot: &Slot| 2 * slots().filter(|other| other >= slot).count() > slots().len();
        let slot = slots().filter(is_majority).max().unwrap_or_default();
        // The sample that showed the divergence came from an earlier majority.
        self.diverged_at.take_if(|diverged_at| *diverged_at <= slot);
        if slot < self.confirmed.slot {
            self.confirmed = Sample::default();
        }
        if slot > self.confirmed.slot
            && let Some(digest) = digest_at(&self.history, self.last, slot)
        {
            self.confirmed = Sample { slot, digest };
            let kept = HISTORY_MIN + (self.last.0 - slot.0) as usize;
            self.history.drain(..self.history.len().saturating_sub(kept));
        }
    }

    fn current_slots(&self) -> [Slot; 3] {
        [self.last, self.advertised_confirmation().slot, self.states.own().slot]
    }

    /// Whether the peers have received the current samples, and no request or decision is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.sent == self.current_slots() && !self.concession.is_pending && self.states.is_idle()
    }

    /// A peer that has differed for a while, at a slot for which no majority agrees with this
    /// replica.
    pub(crate) fn unsettled(&self, now: Nanos) -> Option<(NodeId, Slot)> {
        let by_replies = self.peers.iter().find_map(|(node, peer)| {
            let (slot, since) = peer.differs?;
            (slot > self.confirmed.slot && now.since(since) >= SETTLE_TIMEOUT)
                .then_some((*node, slot))
        });
        by_replies.or_else(|| self.states.unsettled(now))
    }
}

fn digest_at(history: &VecDeque<u64>, last: Slot, slot: Slot) -> Option<u64> {
    let age = usize::try_from(last.0.checked_sub(slot.0)?).ok()?;
    history.iter().rev().nth(age).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::{Incarnation, Member};

    /// Replicas whose digest of a slot is `digest(replica, slot)` apply 50 slots per interval, each
    /// `lag` slots behind the one before it. Returns them after 20 intervals.
    fn run(count: u16, lag: u64, digest: impl Fn(u16, u64) -> u64) -> Vec<Digests> {
        resume((0..count).map(|_| Digests::default()).collect(), 1..=20, lag, digest)
    }

    fn voters(count: u16) -> Configuration {
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        Configuration::of_voters(1, (1..=count).map(member).collect())
    }

    fn resume(
        mut all: Vec<Digests>,
        rounds: std::ops::RangeInclusive<u64>,
        lag: u64,
        digest: impl Fn(u16, u64) -> u64,
    ) -> Vec<Digests> {
        let count = all.len() as u16;
        let members = voters(count);
        for round in rounds {
            let now = Nanos(round * SEND_INTERVAL.0);
            for node in 1..=count {
                let own = &mut all[usize::from(node) - 1];
                for slot in own.last.0 + 1..=(round * 50).saturating_sub(lag * u64::from(node)) {
                    own.push(Sample { slot: Slot(slot), digest: digest(node, slot) }, now);
                }
                let message = own.poll_message(NodeId(node), &members, now);
                let Some(Message::Digest {
                    slot, digest, confirmed_slot, confirmed_digest, ..
                }) = message
                else {
                    continue;
                };
                let confirmed = Sample { slot: confirmed_slot, digest: confirmed_digest };
                for (_, peer) in (1..).zip(&mut all).filter(|(other, _)| *other != node) {
                    peer.on_samples(NodeId(node), Sample { slot, digest }, confirmed, now);
                }
            }
        }
        all
    }

    // Rules D1, D2.
    #[test]
    fn only_the_replica_that_differs_from_a_majority_has_diverged() {
        for (odd, lag) in [(1, 0), (1, 70), (2, 70), (3, 70)] {
            let all = run(3, lag, |node, slot| slot + u64::from(node == odd && slot > 100));
            for (node, digests) in (1..).zip(&all) {
                assert_eq!(digests.diverged_at().is_some(), node == odd, "{node} of {odd}, {lag}");
                assert!(node == odd || digests.unsettled(Nanos::MAX).is_none());
            }
        }
    }

    #[test]
    fn a_majority_that_has_changed_its_state_overrules_the_earlier_one() {
        let mut all = run(3, 0, |_, slot| slot);
        all[1..].fill_with(Digests::default);
        let all = resume(all, 21..=30, 0, |node, slot| slot + u64::from(node > 1));
        let diverged: Vec<_> = all.iter().map(|digests| digests.diverged_at().is_some()).collect();
        assert_eq!(diverged, [true, false, false]);
    }

    /// Replicas 1 and 2 outvote replica 3. Then replica 2 gets a new disk, and agrees with 3 from
    /// then on (rule D2).
    #[test]
    fn diverged_replica_confirms_nothing() {
        let mut all = run(3, 0, |node, slot| slot + u64::from(node == 3));
        all[1] = Digests::default();
        let digest = |node, slot| slot + u64::from(node > 1);
        let mut all = resume(all, 21..=25, 0, digest);
        assert!(all[0].diverged_at().is_some());

        let Some(Message::Digest { confirmed_slot, .. }) = all[0].message() else { panic!() };
        assert_eq!(confirmed_slot, Slot::ZERO);
        all = resume(all, 26..=30, 0, digest);
        assert!(all[1..].iter().all(|digests| digests.diverged_at().is_none()));
    }

    // Rule D2.
    #[test]
    fn lagging_replica_drops_withdrawn_confirmation() {
        let mut digests = Digests::default();
        let theirs = Sample { slot: Slot(1), digest: 1 };
        digests.on_samples(NodeId(2), theirs, theirs, Nanos(0));
        digests.on_samples(NodeId(2), theirs, Sample::default(), Nanos(0));

        digests.push(Sample { slot: Slot(1), digest: 2 }, Nanos(0));
        assert_eq!(digests.diverged_at(), None);
    }

    /// Which replicas yield to `leader` at `now`.
    fn yielding(all: &mut [Digests], leader: u16, now: Nanos) -> Vec<bool> {
        let members = voters(all.len() as u16);
        all.iter_mut().for_each(|digests| digests.defer_to(Some(NodeId(leader)), &members, now));
        all.iter().map(|digests| digests.yielded_at().is_some()).collect()
    }

    // Rule D6.
    #[test]
    fn only_the_leaders_state_is_served() {
        for (states, leader) in [(&[1, 2][..], 2), (&[1, 2, 3], 1), (&[1, 1, 2, 2, 3], 4)] {
            let state = |node: u16| states[usize::from(node) - 1];
            let count = states.len() as u16;
            let mut all = run(count, 7, |node, slot| if slot > 100 { state(node) } else { 0 });
            let expected: Vec<_> = states.iter().map(|other| *other != state(leader)).collect();
            // No majority can form any more, so nobody waits for one.
            assert_eq!(yielding(&mut all, leader, Nanos(0)), expected, "{states:?}");
        }
    }

    /// The third voter is down at first, and then agrees with the follower (rule D6).
    #[test]
    fn late_majority_overrules_the_leader() {
        let digest = |node, slot| slot + u64::from(node == 1);
        let mut all = [Digests::default(), Digests::default()];
        for (own, peer) in [(1, 2), (2, 1)] {
            let sample = |node| Sample { slot: Slot(1), digest: digest(node, 1) };
            let digests = &mut all[usize::from(own) - 1];
            digests.push(sample(own), Nanos(0));
            digests.on_samples(NodeId(peer), sample(peer), Sample::default(), Nanos(0));
        }
        let mut all: Vec<_> = all.into_iter().chain([Digests::default()]).collect();
        assert_eq!(yielding(&mut all, 1, Nanos(0)), [false; 3]);
        assert_eq!(yielding(&mut all, 1, SETTLE_TIMEOUT), [false, true, false]);

        let mut all = resume(all, 11..=20, 0, digest);
        assert_eq!(yielding(&mut all, 1, Nanos::MAX), [false; 3]);
        assert!(all[0].diverged_at().is_some());
    }

    // Rule D2.
    #[test]
    fn without_a_majority_a_difference_is_reported_and_no_replica_has_diverged() {
        for count in [2, 3] {
            for digests in
                run(count, 7, |node, slot| slot * u64::from(if slot > 100 { node } else { 1 }))
            {
                assert_eq!(digests.diverged_at(), None);
                assert!(digests.unsettled(Nanos::MAX).is_some());
            }
        }
    }
}
