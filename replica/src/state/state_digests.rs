//! Compares the states of the replicas themselves (rule D4).
//!
//! The digest of rule D1 shows a difference only when a reply depends on it. A value that has
//! changed in memory, and that is only read, would be served for good, and enter every checkpoint
//! and backup of its replica.
//!
//! # Why a command in the log starts the comparison
//!
//! States are comparable at equal slots only, but each replica takes its checkpoints when its own
//! disk and clock demand them, and must be able to without a quorum. So a checkpoint only causes
//! the command [`quorate_consensus::batch::CompareStates`]. Every replica takes a view of its state
//! after that slot, and its checkpoint worker computes the checksum without writing anything. A
//! digest that commands kept up to date would cost each of them, and miss faulty memory.
//!
//! Only the leader's checkpoints cause the command by themselves. Otherwise each replica would read
//! its whole state once for each checkpoint of each of its peers.

use super::digests::SETTLE_TIMEOUT;
use quorate_consensus::{Configuration, Nanos, NodeId, Slot};
use std::collections::BTreeMap;

/// Pause between the last sample and the next request. Only the newest samples are compared, so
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

/// Whether two samples prove that the states differ. Those of different formats prove nothing: they
/// meet during a rolling upgrade.
fn contradict(one: StateSample, other: StateSample) -> bool {
    one.slot == other.slot && one.format == other.format && one.digest != other.digest
}

/// The newest digest of the state at each replica. The default sample stands for none.
#[derive(Debug, Default)]
pub(crate) struct StateDigests {
    own: StateSample,
    peers: BTreeMap<NodeId, StateSample>,
    /// The slot of the newest view. It is above that of `own` while the worker reads the view.
    begun: Slot,
    /// The last new sample or request.
    changed_at: Nanos,
    is_wanted: bool,
    /// Set until a majority has the state of this replica, or a rebuild has replaced that state.
    diverged_at: Option<Slot>,
    /// Whether the present samples show a majority with another state.
    is_outvoted: bool,
    /// Whether they show a majority with this state.
    is_confirmed: bool,
}

impl StateDigests {
    pub(crate) fn own(&self) -> StateSample {
        self.own
    }

    pub(crate) fn diverged_at(&self) -> Option<Slot> {
        self.diverged_at
    }

    /// The state counts as diverged until a comparison clears it. After a restart rule D1 cannot do
    /// that: the replica may have restored the difference from its own checkpoint.
    pub(crate) fn suspect(&mut self, slot: Slot) {
        self.diverged_at = Some(slot);
        self.is_wanted = true;
    }

    /// The state was restored from a checkpoint, which ends the computation of its digest.
    ///
    /// A rebuild (rule D3) has taken that checkpoint from a peer, so the verdict on the old state
    /// no longer applies. An own checkpoint may contain the difference, and the verdict remains.
    pub(crate) fn on_state_replaced(&mut self, is_rebuilt: bool) {
        self.own = StateSample::default();
        self.begun = Slot::ZERO;
        self.diverged_at.take_if(|_| is_rebuilt);
    }

    /// Asks for a comparison.
    pub(crate) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// The leader takes a checkpoint at `slot`. If that is the slot of a comparison, another one
    /// would add a slot, which would make another checkpoint due, and an idle cluster never rest.
    pub(crate) fn on_checkpoint(&mut self, slot: Slot) {
        self.is_wanted |= slot > self.begun;
    }

    /// Whether to send the command that starts a comparison. If it is lost, the next checkpoint
    /// repeats it; only a replica that is out of service cannot wait for that.
    pub(crate) fn is_request_due(&self, now: Nanos) -> bool {
        let pause = now.since(self.changed_at);
        (self.is_wanted && pause >= REQUEST_DELAY) || (self.is_undecided() && pause >= RETRY_DELAY)
    }

    /// Whether a suspect replica needs another comparison. One whose digest is being computed does
    /// not: the worker's result wakes it.
    fn is_undecided(&self) -> bool {
        self.diverged_at.is_some() && !self.is_outvoted && self.begun == self.own.slot
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.is_wanted && !self.is_undecided()
    }

    pub(crate) fn on_requested(&mut self, now: Nanos) {
        self.is_wanted = false;
        self.changed_at = now;
    }

    /// The worker has got the view at `slot`.
    pub(crate) fn on_begun(&mut self, slot: Slot) {
        self.begun = slot;
    }

    pub(crate) fn on_computed(&mut self, sample: StateSample, now: Nanos) {
        self.own = sample;
        self.changed_at = now;
    }

    pub(crate) fn on_sample(&mut self, from: NodeId, sample: StateSample, now: Nanos) {
        if self.peers.insert(from, sample) != Some(sample) {
            self.changed_at = now;
        }
    }

    /// Decides by the present samples whether this replica, `own`, has diverged.
    pub(crate) fn compare(&mut self, own: NodeId, members: &Configuration) {
        self.peers.retain(|node, _| members.names(*node));
        let has_majority = |sample: StateSample| {
            let has_it = |node: NodeId| {
                // This counts without a digest, too. It then is a majority only as the sole voter,
                // whose state is by definition that of the cluster.
                if node == own {
                    return self.own == sample;
                }
                sample != StateSample::default() && self.peers.get(&node) == Some(&sample)
            };
            let voters = &members.voters;
            2 * voters.iter().filter(|voter| has_it(voter.node)).count() > voters.len()
        };

        let mut others = self.peers.values().filter(|other| contradict(**other, self.own));
        self.is_outvoted = others.any(|other| has_majority(*other));
        self.is_confirmed = has_majority(self.own);
        if self.is_outvoted {
            self.diverged_at = Some(self.own.slot);
        } else if self.is_confirmed {
            self.diverged_at = None;
        }
    }

    /// A peer that has had another state for a while, with no majority for this replica.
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

    /// Replica 1 of as many voters as there are samples gets them.
    fn compare(digests: &mut StateDigests, samples: &[StateSample]) {
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        let members = Configuration::of_voters(1, (1..=samples.len() as u16).map(member).collect());
        digests.on_begun(samples[0].slot);
        digests.on_computed(samples[0], Nanos(0));
        for (node, sample) in (2..).zip(&samples[1..]) {
            digests.on_sample(NodeId(node), *sample, Nanos(0));
        }
        digests.compare(NodeId(1), &members);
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
        compare(&mut digests, &[sample(12, 1, 3), sample(12, 1, 3), sample(9, 1, 2)]);
        assert!(digests.diverged_at().is_none() && digests.is_idle());
    }
}
