//! Detects divergence by comparing the replicas' entire states (rule D4).
//!
//! The running digest of commands and replies (rule D1) only detects diverged state once that state
//! affects a command's reply. Without this module, a value that was corrupted in memory and is only
//! ever read would be served indefinitely, and would end up in all of that replica's checkpoints
//! and backups.
//!
//! # Why a command in the log starts the comparison
//!
//! States can only be compared at the same slot. But each replica takes checkpoints on its own
//! schedule, and must be able to do so without a quorum. A checkpoint therefore only triggers the
//! command [`quorate_consensus::batch::CompareStates`]. Every replica takes a view of its state
//! after that command's slot, and its checkpoint worker computes a checksum of the view without
//! writing anything. Maintaining a digest incrementally would slow down every command, and would
//! not catch faulty memory.
//!
//! Only the leader's checkpoints trigger the command automatically. Otherwise every replica would
//! read its whole state for each checkpoint that any peer takes.

use super::concession::{Concession, Difference};
use super::digests::SETTLE_TIMEOUT;
use quorate_consensus::{Configuration, Nanos, NodeId, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// The pause between the last sample and the next request. We only compare the newest samples, so
/// they need time to reach all replicas, however frequent checkpoints are.
const REQUEST_DELAY: Nanos = Nanos::from_millis(250);
/// Time after which a replica that waits for a verdict on its state requests another comparison.
const RETRY_DELAY: Nanos = Nanos::from_millis(10_000);

/// The digest of the whole state after a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct StateSample {
    pub(crate) slot: Slot,
    /// See [`crate::StateMachine::checkpoint_format`].
    pub(crate) format: u32,
    /// The checksum of the state's view.
    pub(crate) digest: u64,
}

/// Whether two samples prove that the states differ. Samples with different formats, as during a
/// rolling upgrade, prove nothing.
fn contradict(one: StateSample, other: StateSample) -> bool {
    one.slot == other.slot && one.format == other.format && one.digest != other.digest
}

/// Whether a peer's sample can outvote other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    Trusted,
    /// The peer has diverged, or no majority has confirmed its replies yet.
    Doubted,
}

/// The newest state digest from each replica. The default sample means that there is none.
#[derive(Debug, Default)]
pub(crate) struct StateDigests {
    own: StateSample,
    peers: BTreeMap<NodeId, StateSample>,
    /// The peers whose standing is [`Standing::Trusted`].
    trusted: BTreeSet<NodeId>,
    /// The newest view's slot. It is above `own`'s slot while the worker is reading the view.
    begun: Slot,
    /// The last new sample or request.
    changed_at: Nanos,
    is_wanted: bool,
    /// Stays set until a majority has the same state as this replica, or a rebuild has replaced the
    /// state.
    diverged_at: Option<Slot>,
    /// Whether the current samples show a majority with a different state.
    is_outvoted: bool,
    /// Whether they show a majority with this state.
    is_confirmed: bool,
    /// The peers whose state has differed since a majority last confirmed this one. We remember
    /// them, because frequent comparisons replace the samples before [`SETTLE_TIMEOUT`] is over.
    unsettled: BTreeMap<NodeId, Difference>,
    concession: Concession,
}

impl StateDigests {
    pub(crate) fn own(&self) -> StateSample {
        self.own
    }

    pub(crate) fn diverged_at(&self) -> Option<Slot> {
        self.diverged_at
    }

    /// Treats the state as diverged until a comparison clears it. After a restart, rule D1 cannot
    /// clear it, because the replica may have restored the difference from its own checkpoint.
    pub(crate) fn suspect(&mut self, slot: Slot) {
        self.diverged_at = Some(slot);
        self.is_wanted = true;
    }

    pub(crate) fn yielded_at(&self) -> Option<Slot> {
        self.concession.slot
    }

    /// Like [`Self::suspect`], for a replica that had yielded to the leader (rule D6).
    pub(crate) fn yield_from(&mut self, slot: Slot) {
        self.concession.slot = Some(slot);
        self.is_wanted = true;
    }

    /// Called when the state was restored from a checkpoint, which cancels the computation of its
    /// digest.
    ///
    /// In a rebuild (rule D3) the checkpoint came from a peer, so the verdict on the old state no
    /// longer applies. This replica's own checkpoint may still contain the difference, so in that
    /// case the verdict stands.
    pub(crate) fn on_state_replaced(&mut self, is_rebuilt: bool) {
        self.own = StateSample::default();
        self.begun = Slot::ZERO;
        self.diverged_at.take_if(|_| is_rebuilt);
        self.concession.slot.take_if(|_| is_rebuilt);
        self.unsettled.clear();
    }

    /// Asks for a comparison.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Called when the leader takes a checkpoint at `slot`. If that slot was itself a comparison,
    /// we don't start another. It would add a slot, which would make another checkpoint due, and an
    /// idle cluster would never settle.
    pub(crate) fn on_checkpoint(&mut self, slot: Slot) {
        self.is_wanted |= slot > self.begun;
    }

    /// Whether to send the command that starts a comparison. If the command is lost, the next
    /// checkpoint sends it again. Only a replica that is out of service cannot wait that long.
    pub(crate) fn is_request_due(&self, now: Nanos) -> bool {
        let pause = now.since(self.changed_at);
        (self.is_wanted && pause >= REQUEST_DELAY) || (self.is_undecided() && pause >= RETRY_DELAY)
    }

    /// Whether a suspect replica needs another comparison. It does not while its digest is being
    /// computed, because the worker's result will wake it.
    fn is_undecided(&self) -> bool {
        let awaits_sample = self.concession.slot.is_some_and(|slot| self.own.slot < slot);
        (self.diverged_at.is_some() || awaits_sample)
            && !self.is_outvoted
            && self.begun == self.own.slot
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.is_wanted && !self.is_undecided() && !self.concession.is_pending
    }

    pub(crate) fn on_requested(&mut self, now: Nanos) {
        self.is_wanted = false;
        self.changed_at = now;
    }

    /// Records that the worker has received the view at `slot`.
    pub(crate) fn on_begun(&mut self, slot: Slot) {
        self.begun = slot;
    }

    pub(crate) fn on_computed(&mut self, sample: StateSample, now: Nanos) {
        self.own = sample;
        self.changed_at = now;
    }

    pub(crate) fn on_sample(
        &mut self,
        from: NodeId,
        sample: StateSample,
        standing: Standing,
        now: Nanos,
    ) {
        match standing {
            Standing::Trusted => self.trusted.insert(from),
            Standing::Doubted => self.trusted.remove(&from),
        };
        if self.peers.insert(from, sample) != Some(sample) {
            self.changed_at = now;
        }
    }

    /// Uses the current samples to decide whether this replica, `own`, has diverged.
    pub(crate) fn compare(
        &mut self,
        own: NodeId,
        members: &Configuration,
        is_reachable: impl Fn(NodeId) -> bool,
    ) {
        self.peers.retain(|node, _| members.names(*node));
        self.trusted.retain(|node| members.names(*node));
        let voters = || members.voters.iter().map(|voter| voter.node);
        let is_majority = |count: usize| 2 * count > members.voters.len();
        let trusted_sample = |node| self.peers.get(&node).filter(|_| self.trusted.contains(&node));
        let trusted_with = |sample: &StateSample| {
            voters().filter(|node| trusted_sample(*node) == Some(sample)).count()
        };
        let is_outvoted = self
            .peers
            .values()
            .any(|other| contradict(*other, self.own) && is_majority(trusted_with(other)));

        // This replica counts even without a digest. It can then only be a majority as the sole
        // voter, whose state is the cluster's state by definition.
        let has_sample = self.own != StateSample::default();
        let agrees = |node: &NodeId| {
            let counts = self.diverged_at.is_some() || self.trusted.contains(node);
            *node == own || counts && has_sample && self.peers.get(node) == Some(&self.own)
        };
        // Diverged replicas must be able to clear each other, because they may be the majority. But
        // two that have the same bug must not do so against a replica that is still trusted.
        let may_object = |node| {
            let differs =
                |other: &StateSample| other.slot != self.own.slot || contradict(*other, self.own);
            is_reachable(node) && trusted_sample(node).is_some_and(differs)
        };
        let is_contested = self.diverged_at.is_some()
            && voters().any(may_object)
            && !(has_sample && is_majority(trusted_with(&self.own)));

        self.is_confirmed = is_majority(voters().filter(agrees).count()) && !is_contested;
        self.is_outvoted = is_outvoted;
        if self.is_outvoted {
            self.diverged_at = Some(self.own.slot);
        } else if self.is_confirmed {
            self.diverged_at = None;
        }
    }

    /// Decides whether this replica yields to `leader`, after [`Self::compare`].
    pub(super) fn defer_to(&mut self, leader: Option<NodeId>, members: &Configuration, now: Nanos) {
        let own = self.own;
        for (node, sample) in &self.peers {
            if contradict(*sample, own) {
                self.unsettled.entry(*node).or_insert((own.slot, now));
            } else if *sample == own || *sample == StateSample::default() {
                // The peer agrees, or has replaced the state that differed.
                self.unsettled.remove(node);
            }
        }
        self.unsettled.retain(|node, _| !self.is_confirmed && members.names(*node));

        let is_like_leader = leader.and_then(|node| self.peers.get(&node)) == Some(&own);
        // A sole voter cannot compare before it leads again, and has no need to.
        let is_cleared = |slot| {
            self.is_confirmed && members.voters.len() == 1
                || (self.is_confirmed || is_like_leader) && slot <= own.slot
        };
        let unsettled = |node| self.unsettled.get(&node).copied();
        self.concession.update(leader, members, now, unsettled, is_cleared);
    }

    /// A peer whose state has differed for a while, without a majority agreeing with this replica.
    pub(crate) fn unsettled(&self, now: Nanos) -> Option<(NodeId, Slot)> {
        let (peer, _) = self.peers.iter().find(|(_, other)| contradict(**other, self.own))?;
        let is_overdue = !self.is_confirmed && now.since(self.changed_at) >= SETTLE_TIMEOUT;
        is_overdue.then_some((*peer, self.own.slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::{Incarnation, Member};

    fn sample(slot: u64, format: u32, digest: u64) -> StateSample {
        StateSample { slot: Slot(slot), format, digest }
    }

    /// Gives the samples to replica 1, in a cluster with one voter per sample.
    fn compare(digests: &mut StateDigests, samples: &[StateSample]) {
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        let members = Configuration::of_voters(1, (1..=samples.len() as u16).map(member).collect());
        digests.on_begun(samples[0].slot);
        digests.on_computed(samples[0], Nanos(0));
        for (node, sample) in (2..).zip(&samples[1..]) {
            digests.on_sample(NodeId(node), *sample, Standing::Trusted, Nanos(0));
        }
        digests.compare(NodeId(1), &members, |_| true);
    }

    // Rule D4.
    #[test]
    fn only_a_majority_with_the_same_slot_and_format_outvotes_a_replica() {
        let own = sample(9, 1, 1);
        let other = sample(9, 1, 2);
        for (peers, is_diverged, is_unsettled) in [
            (&[other, other][..], true, true),
            (&[own, other], false, false),
            (&[other, sample(9, 1, 3)], false, true),
            (&[other], false, true),
            (&[sample(8, 1, 2); 2], false, false),
            (&[sample(9, 2, 2); 2], false, false),
        ] {
            let mut digests = StateDigests::default();
            compare(&mut digests, &[&[own], peers].concat());
            assert_eq!(digests.diverged_at().is_some(), is_diverged, "{peers:?}");
            assert_eq!(digests.unsettled(Nanos::MAX).is_some(), is_unsettled, "{peers:?}");
        }
    }

    // Rule D4.
    #[test]
    fn a_suspect_requests_comparisons_until_it_has_a_verdict() {
        let mut digests = StateDigests::default();
        digests.suspect(Slot(5));
        compare(&mut digests, &[StateSample::default(); 3]);
        assert!(digests.diverged_at().is_some() && digests.is_request_due(REQUEST_DELAY));
        digests.on_requested(Nanos(0));
        assert!(!digests.is_request_due(REQUEST_DELAY) && digests.is_request_due(RETRY_DELAY));

        compare(&mut digests, &[sample(9, 1, 1), sample(9, 1, 2), sample(9, 1, 2)]);
        assert!(digests.diverged_at().is_some() && digests.is_idle());
        compare(&mut digests, &[sample(12, 1, 3); 3]);
        assert!(digests.diverged_at().is_none() && digests.is_idle());
    }

    // Rule D4.
    #[test]
    fn diverged_replicas_outvote_nobody() {
        use Standing::{Doubted, Trusted};

        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        let members = Configuration::of_voters(1, (1..=3).map(member).collect());
        let (own, other, old) = (sample(9, 1, 1), sample(9, 1, 2), sample(5, 1, 7));
        for (was_diverged, peers, is_third_up, is_diverged) in [
            (false, [(other, Trusted), (other, Doubted)], true, false),
            (true, [(own, Trusted), (other, Trusted)], true, true),
            (true, [(own, Trusted), (old, Trusted)], true, true),
            (true, [(own, Trusted), (old, Trusted)], false, false),
            (true, [(own, Doubted), (other, Doubted)], true, false),
        ] {
            let mut digests = StateDigests::default();
            if was_diverged {
                digests.suspect(Slot(5));
            }
            digests.on_computed(own, Nanos(0));
            for (node, (sample, standing)) in (2..).zip(peers) {
                digests.on_sample(NodeId(node), sample, standing, Nanos(0));
            }
            digests.compare(NodeId(1), &members, |node| node.0 == 2 || is_third_up);
            assert_eq!(digests.diverged_at().is_some(), is_diverged, "{peers:?}");
        }
    }

    /// The third voter is down, and comparisons follow each other quickly (rule D6).
    #[test]
    fn new_samples_do_not_postpone_yielding() {
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        let members = Configuration::of_voters(1, (1..=3).map(member).collect());
        let mut digests = StateDigests::default();
        let mut yields = |slot, leaders_digest, third| {
            compare(&mut digests, &[sample(slot, 1, 1), sample(slot, 1, leaders_digest), third]);
            digests.defer_to(Some(NodeId(2)), &members, Nanos(slot * SETTLE_TIMEOUT.0 / 2));
            digests.yielded_at().is_some()
        };
        let none = StateSample::default();
        assert_eq!([1, 2, 3].map(|slot| yields(slot, 2, none)), [false, false, true]);
        assert!(!yields(4, 2, sample(4, 1, 1)), "a majority agrees with this replica");
    }
}
